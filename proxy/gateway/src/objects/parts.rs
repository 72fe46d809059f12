//! Uploads in parts: each part is a file, and in the end their data becomes that of one. No byte is moved for it.
//!
//! They lie in the bucket's own directory, below [`name::UPLOADS`], so that every gateway sees them and quotas count them.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FileKind, FsError, command::Op};
use md5::{Digest, Md5};
use meta_client::ClientError;

use super::join::Joined;
use super::private::Private;
use super::put::{Condition, NO_BYTES};
use super::{Error, Key, New, Object, Objects, Written, name};

/// Least bytes of a part that is not the last. Source: the limit of S3.
pub const PART_BYTES_MIN: u64 = 5 << 20;

/// Most parts of an upload. Source: the limit of S3.
pub const PARTS_MAX: u32 = 10_000;

/// Which object an upload is to become: an attribute of its directory.
const KEY: &str = "object.key";

/// See [`Upload::sum`]; an attribute, too.
const SUM: &str = "object.sum";

/// Uploads that are looked at at once.
const AT_ONCE: usize = 32;

/// Parts in one answer of the cluster.
const PARTS: u32 = 1000;

/// An upload that has begun.
#[derive(Clone, Debug)]
pub struct Upload {
    /// Names it.
    pub id: String,
    /// What it is to become.
    pub key: String,
    /// Nanoseconds since 1970.
    pub begun: i64,
    /// Which checksum the object is to get, in the words of its protocol.
    pub sum: String,
    pub(super) ino: Ino,
    meta: BTreeMap<String, Bytes>,
}

impl Upload {
    /// Adds an extended attribute, without `user.`, to those that the object is to get.
    pub(crate) fn describe(&mut self, name: &str, value: Bytes) {
        self.meta.insert(name.to_owned(), value);
    }
}

/// A part that is there.
#[derive(Clone, Debug)]
pub struct Part {
    /// From 1.
    pub number: u32,
    /// Of its bytes.
    pub etag: String,
    /// See [`Object::sums`].
    pub sums: String,
    /// Of its file.
    pub attr: v1::Attr,
}

/// An upload that is gone shows as a directory that is.
pub(super) fn no_upload(error: ClientError) -> Error {
    match error {
        ClientError::Verdict(FsError::NotFound | FsError::Stale) => Error::NoUpload,
        error => error.into(),
    }
}

/// The ETag of an object that is made of parts with these.
pub fn joined_etag<'a>(parts: impl Iterator<Item = &'a str>) -> String {
    let (mut sum, mut count) = (Md5::new(), 0);
    for etag in parts {
        sum.update(
            u128::from_str_radix(etag, 16)
                .unwrap_or_default()
                .to_be_bytes(),
        );
        count += 1;
    }
    format!("{}-{count}", name::hex(&sum.finalize()))
}

/// Longest record of sizes; where they differ too often they are forgotten.
const SIZES_MAX: usize = 4096;

/// How long the parts are, as [`Object::sums`] keep it: `parts:SIZExCOUNT,…`.
fn sizes(parts: impl Iterator<Item = u64>) -> String {
    let mut runs: Vec<(u64, u32)> = Vec::new();
    for size in parts {
        match runs.last_mut() {
            Some((last, count)) if *last == size => *count += 1,
            _ => runs.push((size, 1)),
        }
    }
    let runs = runs.iter().map(|(size, count)| format!("{size}x{count}"));
    let line = format!("parts:{}", runs.collect::<Vec<_>>().join(","));
    match line.len() > SIZES_MAX {
        true => String::new(),
        false => line,
    }
}

impl Object {
    /// Where the parts lie that it was made of. Empty: it was not, or that was forgotten.
    pub fn parts(&self) -> Vec<Range<u64>> {
        let sizes = self
            .sums
            .split(' ')
            .find_map(|sum| sum.strip_prefix("parts:"));
        let runs = sizes.unwrap_or_default().split(',').filter_map(|run| {
            let (size, count) = run.split_once('x')?;
            Some((
                size.parse::<u64>().ok()?,
                count.parse::<usize>().ok()?.min(PARTS_MAX as usize),
            ))
        });
        let mut at = 0;
        let sizes = runs.flat_map(|(size, count)| std::iter::repeat_n(size, count));
        let parts = sizes.map(|size| {
            at += size;
            at - size..at
        });
        parts.collect()
    }
}

pub(super) fn random_name() -> String {
    format!("{:032x}", rand::random::<u128>())
}

impl Objects {
    /// Begins an upload; returns its id. Errors: `NoBucket`, `BadName`.
    pub async fn begin_upload(
        &self,
        bucket: &str,
        key: &str,
        meta: Vec<(String, Bytes)>,
        sum: String,
    ) -> Result<String, Error> {
        if Key::parse(key)?.is_directory {
            return Err(NO_BYTES);
        }
        let (id, base) = (random_name(), self.base(bucket)?);
        let own = [name::UPLOADS.into(), id.clone().into()];
        let meta = meta.into_iter().chain([
            (KEY.to_owned(), key.to_owned().into()),
            (SUM.to_owned(), sum.into()),
        ]);
        let xattr = |(name, value)| v1::Xattr {
            name: format!("user.{name}").into(),
            value,
        };
        let put = Op::Put(v1::Put {
            directory: Ino::ROOT.0,
            known_names: base.len() as u32,
            path: [&base[..], &own].concat(),
            kind: FileKind::Directory as i32,
            // The cluster knows an upload by this mode and by the name of its parent.
            mode: 0o700,
            xattrs: meta.map(xattr).collect(),
            ..v1::Put::default()
        });
        match self.change(put).await {
            Err(ClientError::Verdict(FsError::NotFound)) => Err(Error::NoBucket),
            put => Ok(put.map(|_| id)?),
        }
    }

    /// An upload of this key. Errors: `NoBucket`, `NoUpload`.
    pub async fn upload(&self, bucket: &str, key: &str, id: &str) -> Result<Upload, Error> {
        let upload = self.find_upload(bucket, id).await?;
        match upload.key == key {
            true => Ok(upload),
            false => Err(Error::NoUpload),
        }
    }

    pub(super) async fn find_upload(&self, bucket: &str, id: &str) -> Result<Upload, Error> {
        let is_id = id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        let base = self.base(bucket)?;
        let own = [Bytes::from(name::UPLOADS), id.to_owned().into()];
        let names = [&base[..], &own].concat();
        let found = self
            .session()
            .find(Ino::ROOT, names.join(&b'/').into(), 0)
            .await?;
        if found.attrs.len() <= base.len() {
            return Err(Error::NoBucket);
        }
        let attr = found
            .attrs
            .last()
            .filter(|_| is_id && found.attrs.len() > names.len());
        let attr = attr.ok_or(Error::NoUpload)?;
        let meta = found.xattrs.iter().filter_map(|xattr| {
            let name = std::str::from_utf8(&xattr.name)
                .ok()?
                .strip_prefix("user.")?;
            Some((name.to_owned(), xattr.value.clone()))
        });
        let mut meta: BTreeMap<String, Bytes> = meta.collect();
        let key = meta.remove(KEY).ok_or(Error::NoUpload)?;
        let upload = Upload {
            id: id.to_owned(),
            key: String::from_utf8_lossy(&key).into_owned(),
            begun: attr.btime,
            sum: String::from_utf8_lossy(&meta.remove(SUM).unwrap_or_default()).into_owned(),
            ino: Ino(attr.ino),
            meta,
        };
        // The cluster marks a completed upload so. Its gateway may have died before the cleanup.
        if found.etag.is_empty() {
            return Ok(upload);
        }
        if let Err(error) = self.remove_upload(bucket, &upload).await {
            // A read-only gateway cannot, and the next lookup tries again.
            tracing::debug!(%error, "cannot remove the parts of a completed upload");
        }
        Err(Error::NoUpload)
    }

    /// Puts a part, in the place of an earlier one of this number. Errors: `NoUpload`.
    pub async fn put_part(
        &self,
        upload: &Upload,
        number: u32,
        written: &Written,
        sums: &str,
    ) -> Result<(), Error> {
        let written = written.uploaded(&self.fs).await?;
        let (segments, extents) = written.name();
        let etag = format!("{} {sums}", written.etag());
        let put = v1::Put {
            segments,
            extents,
            etag: etag.trim_end().to_owned().into(),
            ..v1::Put::default()
        };
        let put = self.name_part(upload, number, put).await;
        if let Err(ClientError::Verdict(_) | ClientError::Unavailable { .. }) = &put {
            written.refused();
        }
        put.map(drop).map_err(no_upload)
    }

    async fn name_part(
        &self,
        upload: &Upload,
        number: u32,
        put: v1::Put,
    ) -> Result<v1::Reply, ClientError> {
        let put = Op::Put(v1::Put {
            directory: upload.ino.0,
            path: vec![format!("{number:05}").into()],
            kind: FileKind::File as i32,
            ..put
        });
        self.grow(put).await
    }

    /// Puts a part with some of the bytes of an object, none of which is moved; returns its ETag.
    pub async fn copy_part(
        &self,
        upload: &Upload,
        number: u32,
        source: &Object,
        range: Range<u64>,
    ) -> Result<String, Error> {
        let part = self.copy_part_with_sums(upload, number, (source, range), "");
        Ok(part.await?.etag)
    }

    /// Like [`Self::copy_part`], for a caller that has computed the checksums of these bytes.
    pub(crate) async fn copy_part_with_sums(
        &self,
        upload: &Upload,
        number: u32,
        (source, range): (&Object, Range<u64>),
        sums: &str,
    ) -> Result<Object, Error> {
        // Says of which bytes it is; nobody has read them.
        let of = (
            source.attr.ino,
            source.attr.data_seq,
            range.start,
            range.end,
        );
        let etag = name::hex(&Md5::digest(format!("{of:?}")));
        if let Some(private) = Private::of(&source.attr) {
            let note = Op::SetXattr(v1::SetXattr {
                ino: upload.ino.0,
                name: format!("user.{}", private.note()).into(),
                ..v1::SetXattr::default()
            });
            self.change(note).await.map_err(no_upload)?;
        }
        let joined = self
            .joined(upload.ino, "joined", &[(source.attr, range)])
            .await?;
        let record = format!("{etag} {sums}").trim_end().to_owned();
        let put = v1::Put {
            from_parent: upload.ino.0,
            from_name: joined,
            etag: record.clone().into(),
            ..v1::Put::default()
        };
        let named = self.name_part(upload, number, put).await;
        let attr = named.map_err(no_upload)?.attr.unwrap_or_default();
        Ok(Object::of(attr, record.as_bytes()))
    }

    /// The parts that are there, by number. Errors: `NoUpload`.
    pub async fn parts(&self, upload: &Upload) -> Result<Vec<Part>, Error> {
        let (mut parts, mut after) = (Vec::new(), Bytes::new());
        loop {
            let ask = v1::ListKeys {
                directory: upload.ino.0,
                after,
                keys_max: PARTS,
                ..v1::ListKeys::default()
            };
            let page = self.session().list_keys(ask).await.map_err(no_upload)?;
            for found in page.keys {
                let number = std::str::from_utf8(&found.key).unwrap_or_default().parse();
                // The rest is being joined.
                if let (Ok(number), Some(attr)) = (number, found.attr) {
                    let Object { etag, sums, .. } = Object::of(attr, &found.etag);
                    parts.push(Part {
                        number,
                        etag,
                        sums,
                        attr,
                    });
                }
            }
            if page.next.is_empty() {
                return Ok(parts);
            }
            after = page.next;
        }
    }

    /// The parts that a client names by number and ETag. Errors: `NoPart`, `SmallPart`.
    pub async fn named_parts(
        &self,
        upload: &Upload,
        wanted: &[(u32, String)],
    ) -> Result<Vec<Part>, Error> {
        let there = self.parts(upload).await?;
        let mut there: BTreeMap<u32, Part> =
            there.into_iter().map(|part| (part.number, part)).collect();
        let parts = wanted.iter().map(|(number, etag)| {
            let part = there.remove(number).filter(|part| part.etag == *etag);
            part.ok_or(Error::NoPart(*number))
        });
        let parts: Vec<Part> = parts.collect::<Result<_, _>>()?;
        match parts
            .iter()
            .rev()
            .skip(1)
            .find(|part| part.attr.size < PART_BYTES_MIN)
        {
            Some(small) => Err(Error::SmallPart(small.number)),
            None => Ok(parts),
        }
    }

    /// Makes the object of these parts, with these [`Object::sums`]. The upload is over then.
    ///
    /// Errors: as of [`Objects::put`].
    pub async fn complete_upload(
        &self,
        bucket: &str,
        upload: &Upload,
        parts: &[Part],
        sums: &str,
        only_if: Option<Condition<'_>>,
    ) -> Result<Object, Error> {
        let sources: Vec<_> = parts
            .iter()
            .map(|part| (part.attr, 0..part.attr.size))
            .collect();
        let sizes = sizes(parts.iter().map(|part| part.attr.size));
        let meta = upload.meta.clone().into_iter();
        let new = New {
            meta: meta
                .filter(|(name, _)| Private::noted(name).is_none())
                .collect(),
            sums: format!("{sizes} {sums}").trim().to_owned(),
            only_if,
        };
        let etag = joined_etag(parts.iter().map(|part| &part.etag[..]));
        // The cluster knows by this prefix that the file takes the place of the upload's parts.
        let whole = Joined {
            directory: upload.ino,
            name: self.joined(upload.ino, "whole", &sources).await?,
            private: upload
                .meta
                .keys()
                .filter_map(|name| Private::noted(name))
                .collect(),
        };
        let put = self.put_joined(bucket, &upload.key, whole, etag, &new);
        let object = put.await?;
        self.remove_upload(bucket, upload).await?;
        Ok(object)
    }

    /// Gives an upload up, with all its parts.
    pub async fn remove_upload(&self, bucket: &str, upload: &Upload) -> Result<(), Error> {
        let base = self.base(bucket)?;
        let uploads = [&base[..], &[name::UPLOADS.into()]].concat();
        let found = self
            .session()
            .find(Ino::ROOT, uploads.join(&b'/').into(), 0)
            .await?;
        let Some([top, above]) = found.attrs.get(base.len()..) else {
            return Ok(());
        };
        self.remove_tree(Ino(above.ino), upload.id.clone().into())
            .await?;
        // Programs see the directory only while there are uploads.
        let tidy = Op::Unlink(v1::Unlink {
            parent: top.ino,
            name: name::UPLOADS.into(),
            directory: true,
        });
        match self.change(tidy).await {
            Ok(_)
            | Err(ClientError::Verdict(FsError::NotEmpty | FsError::NotFound | FsError::Stale)) => {
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Gives all uploads of a bucket up.
    pub(super) async fn remove_uploads(&self, bucket: &str, top: Ino) -> Result<(), Error> {
        // One by one, since the directory of all uploads would take their parts to the trash.
        for upload in self.uploads(bucket).await? {
            self.remove_upload(bucket, &upload).await?;
        }
        self.remove_tree(top, name::UPLOADS.into()).await
    }

    /// Somebody else may have removed it.
    async fn remove_tree(&self, parent: Ino, name: Bytes) -> Result<(), Error> {
        let remove = Op::RemoveTree(v1::RemoveTree {
            parent: parent.0,
            name,
        });
        match self.change(remove).await.map_err(no_upload) {
            Ok(_) | Err(Error::NoUpload) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Uploads that have begun, by key and id. Errors: `NoBucket`.
    pub async fn uploads(&self, bucket: &str) -> Result<Vec<Upload>, Error> {
        let top = self.bucket(bucket).await?.ino;
        let prefix = Bytes::from(format!("{}/", name::UPLOADS));
        let (mut ids, mut after) = (Vec::new(), Bytes::new());
        loop {
            let ask = v1::ListKeys {
                directory: top,
                prefix: prefix.clone(),
                after,
                grouped: true,
                keys_max: PARTS,
                ..v1::ListKeys::default()
            };
            let page = self.session().list_keys(ask).await?;
            ids.extend(page.keys.iter().filter_map(|key| {
                let id = key.key.strip_prefix(&prefix[..])?.strip_suffix(b"/")?;
                String::from_utf8(id.to_vec()).ok()
            }));
            if page.next.is_empty() {
                break;
            }
            after = page.next;
        }
        let found = stream::iter(ids).map(|id| async move {
            match self.find_upload(bucket, &id).await {
                Ok(upload) => Ok(Some(upload)),
                Err(Error::NoUpload) => Ok(None),
                Err(error) => Err(error),
            }
        });
        let found: Vec<Option<Upload>> = found.buffered(AT_ONCE).try_collect().await?;
        let mut uploads: Vec<Upload> = found.into_iter().flatten().collect();
        uploads.sort_by(|one, other| {
            (&one.key, one.begun, &one.id).cmp(&(&other.key, other.begun, &other.id))
        });
        Ok(uploads)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_knows_its_parts() {
        let object = Object {
            sums: sizes([5, 5, 5, 2].into_iter()),
            ..Object::default()
        };
        assert_eq!(object.sums, "parts:5x3,2x1");
        assert_eq!(object.parts(), [0..5, 5..10, 10..15, 15..17]);
        assert!(Object::default().parts().is_empty());
        assert_eq!(sizes(0..10_000), "");
    }
}
