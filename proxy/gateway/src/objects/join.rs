//! Makes one file of ranges of others, whose data it shares. It is prepared among the uploads, and gets its key when it is whole.

use std::ops::Range;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FileKind, command::Op};

use super::parts::{no_upload, random_name};
use super::private::Private;
use super::{Error, New, Object, Objects};

/// Ranges that are shared at once.
const AT_ONCE: usize = 32;

/// A file that has all its bytes, and no key yet.
pub(super) struct Joined {
    pub(super) directory: Ino,
    pub(super) name: Bytes,
    /// The private files among its sources.
    pub(super) private: Vec<Private>,
}

impl Objects {
    /// Puts an object of parts of others that are too many for one command.
    pub async fn join(
        &self,
        bucket: &str,
        key: &str,
        sources: &[(v1::Attr, Range<u64>)],
        etag: Option<String>,
        new: &New<'_>,
    ) -> Result<Object, Error> {
        let id = self
            .begin_upload(bucket, key, Vec::new(), String::new())
            .await?;
        let upload = self.find_upload(bucket, &id).await?;
        let etag = etag.unwrap_or_default();
        let put = async {
            let joined = self.joined(upload.ino, "joined", sources).await?;
            let file = Joined {
                directory: upload.ino,
                name: joined,
                private: sources
                    .iter()
                    .filter_map(|(source, _)| Private::of(source))
                    .collect(),
            };
            self.put_joined(bucket, key, file, etag, new).await
        };
        let put = put.await;
        self.remove_upload(bucket, &upload).await?;
        put
    }

    /// Gives a joined file its key.
    pub(super) async fn put_joined(
        &self,
        bucket: &str,
        key: &str,
        file: Joined,
        etag: String,
        new: &New<'_>,
    ) -> Result<Object, Error> {
        let put = v1::Put {
            from_parent: file.directory.0,
            from_name: file.name.clone(),
            etag: new.record(&etag),
            ..v1::Put::default()
        };
        let placed = self.place_copy(bucket, key, put, new, &file.private).await;
        if placed.is_err() {
            self.discard(file.directory, file.name).await;
        }
        Ok(placed?)
    }

    /// Removes a joined file that got no key, which would be charged beside the parts.
    async fn discard(&self, directory: Ino, name: Bytes) {
        let unlink = Op::Unlink(v1::Unlink {
            parent: directory.0,
            name,
            directory: false,
        });
        match self.change(unlink).await.map_err(no_upload) {
            Ok(_) | Err(Error::NoUpload) => {}
            Err(error) => tracing::warn!(%error, "a joined file stays until its upload ends"),
        }
    }

    /// Makes a file in `directory` that has these bytes, one after the other; returns its name.
    ///
    /// Errors: `Unavailable` if a source is not what it was when it was looked at.
    pub(super) async fn joined(
        &self,
        directory: Ino,
        prefix: &str,
        sources: &[(v1::Attr, Range<u64>)],
    ) -> Result<Bytes, Error> {
        let name = Bytes::from(format!("{prefix}-{}", random_name()));
        // Not `Create`: that opens the file, and the data of an open file is never freed.
        let create = Op::Put(v1::Put {
            directory: directory.0,
            path: vec![name.clone()],
            kind: FileKind::File as i32,
            ..v1::Put::default()
        });
        let made = self.change(create).await.map_err(no_upload)?;
        let target = made.attr.unwrap_or_default().ino;
        let mut offset = 0;
        let copies = sources.iter().map(|(source, range)| {
            let at = offset;
            offset += range.end - range.start;
            self.share(*source, range.clone(), target, at)
        });
        let copies: Vec<_> = copies.collect();
        let copies = stream::iter(copies).buffer_unordered(AT_ONCE);
        if let Err(error) = copies.try_collect::<()>().await {
            self.discard(directory, name).await;
            return Err(error);
        }
        Ok(name)
    }

    async fn share(
        &self,
        source: v1::Attr,
        range: Range<u64>,
        target: u64,
        to: u64,
    ) -> Result<(), Error> {
        let mut done = 0;
        while range.start + done < range.end {
            let copy = Op::CopyRange(v1::CopyRange {
                source: source.ino,
                source_offset: range.start + done,
                target,
                target_offset: to + done,
                length: range.end - range.start - done,
                kill_suidgid: false,
            });
            match self.grow(copy).await.map_err(no_upload)?.value {
                0 => return Err(Error::Unavailable("the source became shorter".to_owned())),
                copied => done += copied,
            }
        }
        // The pieces came one by one, and what they make gets the ETag of what was looked at.
        let (now, _) = self
            .session()
            .get_attr(Ino(source.ino))
            .await
            .map_err(no_upload)?;
        match now.data_seq == source.data_seq {
            true => Ok(()),
            false => Err(Error::Unavailable(
                "the source changed during the copy".to_owned(),
            )),
        }
    }
}
