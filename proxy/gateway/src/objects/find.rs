//! One object: what its key names, also through symbolic links, which are followed as long as they stay in the bucket.

use std::collections::BTreeMap;

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FileKind};
use xxhash_rust::xxh3::xxh3_64;

use super::{Error, Key, Objects};
use crate::validators::parse_date;

/// Extents that come with an answer: of a file that was written in one go, a GiB.
const EXTENTS: u32 = 256;

/// Links on the way to one object.
const LINKS_MAX: usize = 8;

/// Of no bytes at all.
const EMPTY_MD5: &str = "d41d8cd98f00b204e9800998ecf8427e";

/// What there is under a key.
#[derive(Clone, Debug, Default)]
pub struct Object {
    /// Attributes of the file or directory; a directory's size is 0.
    pub attr: v1::Attr,
    /// Says which content it is: as it was put, the MD5 of its bytes, or of its parts' MD5s and how many those were.
    pub etag: String,
    /// More that is known of just this content, as it was put.
    pub sums: String,
    /// What is kept under `user.` in its extended attributes.
    pub meta: BTreeMap<String, Bytes>,
    /// Where its first bytes are.
    pub(crate) extents: v1::ExtentPage,
}

impl Object {
    /// Without metadata and extents. `record`: its ETag and sums, as the cluster keeps them.
    pub(super) fn of(mut attr: v1::Attr, record: &[u8]) -> Self {
        let record = String::from_utf8_lossy(record);
        let (etag, sums) = record.split_once(' ').unwrap_or((&record, ""));
        let etag = if attr.kind() == FileKind::Directory {
            attr.size = 0;
            EMPTY_MD5.to_owned()
        } else if etag.is_empty() {
            // Nobody takes this for an MD5. After a forced promotion a `data_seq` is given again, at another time.
            let content =
                [attr.data_seq, attr.size, attr.mtime.cast_unsigned()].map(u64::to_be_bytes);
            format!(
                "{:016x}{:016x}-0",
                attr.ino,
                xxh3_64(content.as_flattened())
            )
        } else {
            etag.to_owned()
        };
        Self {
            attr,
            etag,
            sums: sums.to_owned(),
            ..Self::default()
        }
    }

    /// Whether its ETag is the MD5 of its bytes.
    pub fn has_md5(&self) -> bool {
        !self.etag.contains('-')
    }

    /// Whether an `If-Range` header names this content, which is shown as `modified` at that time.
    pub(crate) fn is_resumable(&self, if_range: &[u8], modified: i64) -> bool {
        let text = String::from_utf8_lossy(if_range);
        match parse_date(&text) {
            Some(time) => time == modified,
            // A weak ETag keeps its prefix, and so never matches.
            None => text.trim().trim_matches('"') == self.etag,
        }
    }

    /// Names just this content of just this file.
    pub(super) fn version(&self) -> v1::Expected {
        v1::Expected {
            ino: self.attr.ino,
            data_seq: self.attr.data_seq,
        }
    }
}

impl Objects {
    /// Errors: `NoBucket`, `NotFound`.
    pub async fn find(&self, bucket: &str, key: &str) -> Result<Object, Error> {
        let found = self.find_with(bucket, key, Some(EXTENTS)).await;
        found?.ok_or(Error::NotFound)
    }

    /// Like [`Self::find`], for a caller that does not depend on the content. Asking for extents is
    /// an open, which waits for the file's writers and fails if they cannot flush.
    pub(crate) async fn look_up(&self, bucket: &str, key: &str) -> Result<Object, Error> {
        let found = self.find_with(bucket, key, None).await;
        found?.ok_or(Error::NotFound)
    }

    /// `None`: the key passes a link that leaves the bucket.
    pub(super) async fn find_with(
        &self,
        bucket: &str,
        key: &str,
        extents: Option<u32>,
    ) -> Result<Option<Object>, Error> {
        let base = self.base(bucket)?;
        let Ok(key) = Key::parse(key) else {
            self.bucket(bucket).await?;
            return Err(Error::NotFound);
        };
        let mut names = key.names;
        for _ in 0..=LINKS_MAX {
            let path = [&base[..], &names].concat().join(&b'/');
            let found = match extents {
                Some(max) => self.session().find(Ino::ROOT, path.into(), max).await?,
                None => self.session().find_listed(Ino::ROOT, path.into()).await?,
            };
            // The root comes first.
            let there = found.attrs.len().saturating_sub(1);
            let Some(last) = found.attrs.last().copied() else {
                return Err(Error::NoBucket);
            };
            if there < base.len() || (there == base.len() && last.kind() != FileKind::Directory) {
                return Err(Error::NoBucket);
            }
            if last.kind() == FileKind::Symlink {
                let target = self.session().read_link(Ino(last.ino)).await?;
                let at = there - base.len();
                let Some(followed) = follow(&names, at, &target) else {
                    return Ok(None);
                };
                names = followed;
                continue;
            }
            let expected = match key.is_directory {
                true => FileKind::Directory,
                false => FileKind::File,
            };
            if there < base.len() + names.len() || last.kind() != expected {
                return Err(Error::NotFound);
            }
            if key.is_directory && self.is_emptied(&last, &names).await? {
                return Err(Error::NotFound);
            }
            self.fs.store().note_elsewhere(match &found.extents {
                Some(extents) => &extents.elsewhere,
                None => &[],
            });
            let meta = found.xattrs.into_iter().filter_map(|xattr| {
                let name = std::str::from_utf8(&xattr.name).ok()?;
                Some((name.strip_prefix("user.")?.to_owned(), xattr.value))
            });
            return Ok(Some(Object {
                meta: meta.collect(),
                extents: found.extents.unwrap_or_default(),
                ..Object::of(last, &found.etag)
            }));
        }
        Err(Error::NotFound)
    }

    /// Whether listings leave out the directory at `names`, because its objects were deleted.
    async fn is_emptied(&self, directory: &v1::Attr, names: &[Bytes]) -> Result<bool, Error> {
        let Some(name) = names.last() else {
            return Ok(false);
        };
        let ask = v1::ListKeys {
            directory: directory.parent,
            prefix: [name, &b"/"[..]].concat().into(),
            grouped: true,
            keys_max: 1,
            ..v1::ListKeys::default()
        };
        Ok(self.session().list_keys(ask).await?.keys.is_empty())
    }
}

/// The names after the link, which is the `at`-th of them, was followed. `None`: it leads out of the bucket.
fn follow(names: &[Bytes], at: usize, target: &[u8]) -> Option<Vec<Bytes>> {
    if target.starts_with(b"/") {
        return None;
    }
    let mut followed = names[..at.checked_sub(1)?].to_vec();
    for name in target.split(|byte| *byte == b'/') {
        match name {
            b"" | b"." => {}
            b".." => drop(followed.pop()?),
            name => followed.push(Bytes::copy_from_slice(name)),
        }
    }
    followed.extend_from_slice(&names[at..]);
    Some(followed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_followed_within_the_bucket() {
        let names = |text: &str| -> Vec<Bytes> {
            text.split('/').map(|name| name.to_owned().into()).collect()
        };
        let through = |at, target: &str| follow(&names("a/link/b"), at, target.as_bytes());
        assert_eq!(through(2, "c/./d"), Some(names("a/c/d/b")));
        assert_eq!(through(2, "../c"), Some(names("c/b")));
        assert_eq!(through(2, "../../c"), None);
        assert_eq!(through(2, "/etc"), None);
    }

    #[test]
    fn content_that_nobody_has_named_has_an_etag_that_is_no_md5() {
        let attr = v1::Attr {
            ino: 5,
            kind: FileKind::File as i32,
            data_seq: 17,
            ..v1::Attr::default()
        };
        let made = Object::of(attr, b"");
        assert!(made.etag.len() == 34 && !made.has_md5());
        for other in [
            v1::Attr { ino: 6, ..attr },
            v1::Attr {
                data_seq: 18,
                ..attr
            },
            v1::Attr { mtime: 1, ..attr },
        ] {
            assert_ne!(Object::of(other, b"").etag, made.etag);
        }
        let put = Object::of(attr, b"abc crc32=x");
        assert_eq!((&put.etag[..], &put.sums[..]), ("abc", "crc32=x"));
    }
}
