//! Removes trees of directories that have no files. Deleting the keys below a directory that a
//! program has made leaves such a tree, which no listing shows.

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FileKind, FsError, command::Op};
use meta_client::ClientError;

use super::list::Ask;
use super::{ENTRIES, Error, Objects, name};

/// Directories, each as its parent and its name.
type Directories = Vec<(Ino, Bytes)>;

impl Objects {
    /// The directories below `top`, each after those in it. `None`: there is something else too.
    async fn directories_below(&self, top: Ino) -> Result<Option<Directories>, Error> {
        let (mut pending, mut directories) = (vec![top], Vec::new());
        while let Some(parent) = pending.pop() {
            let mut after = 0;
            loop {
                let page = match self.session().read_dir(parent, after, ENTRIES, false).await {
                    Err(ClientError::Verdict(FsError::NotFound | FsError::Stale)) => break,
                    page => page?.0,
                };
                for entry in &page.entries {
                    let is_uploads = parent == top && entry.name == name::UPLOADS;
                    if is_uploads || matches!(&entry.name[..], b"." | b"..") {
                        continue;
                    }
                    if entry.kind() != FileKind::Directory {
                        return Ok(None);
                    }
                    pending.push(Ino(entry.ino));
                    directories.push((parent, entry.name.clone()));
                }
                match page.entries.last() {
                    Some(last) if !page.end => after = last.cookie,
                    _ => break,
                }
            }
        }
        directories.reverse();
        Ok(Some(directories))
    }

    /// Removes the directories of a bucket that lists no key. Errors: `BucketNotEmpty`.
    pub(super) async fn remove_directories(&self, bucket: &str, top: Ino) -> Result<(), Error> {
        let first = Ask {
            max: 1,
            ..Ask::default()
        };
        if !self.list(bucket, &first).await?.is_empty() {
            return Err(Error::BucketNotEmpty);
        }
        let directories = self.directories_below(top).await?;
        self.remove_unused(directories.ok_or(Error::BucketNotEmpty)?)
            .await
    }

    /// The cluster keeps a directory that has an entry, a quota or a token.
    async fn remove_unused(&self, directories: Directories) -> Result<(), Error> {
        for (parent, name) in directories {
            let remove = Op::Put(v1::Put {
                directory: parent.0,
                path: vec![name],
                kind: FileKind::Directory as i32,
                ..super::put::removal()
            });
            match self.change(remove).await.map_err(Error::from) {
                // Another request has removed it, or has put an object in its place.
                Ok(_) | Err(Error::NotFound | Error::ParentIsObject) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Removes the directory at `path` if no listing shows it, so that an object can take its name.
    /// Directories with a file, a quota or a token stay. Returns whether the name may be free now.
    pub(super) async fn vacate(&self, path: &[Bytes]) -> Result<bool, Error> {
        let is_shared = self.shares.values().any(|it| it.starts_with(path));
        let (Some((name, way)), false) = (path.split_last(), is_shared) else {
            return Ok(false);
        };
        let session = self.session();
        let found = session.find(Ino::ROOT, path.join(&b'/').into(), 0).await?;
        // The root comes first. Another request may have removed the directory.
        let Some([parent, top]) = found.attrs.get(way.len()..) else {
            return Ok(true);
        };
        if top.kind() != FileKind::Directory {
            return Ok(top.kind() == FileKind::File);
        }
        let listed = session.list_keys(v1::ListKeys {
            directory: parent.ino,
            prefix: [name, &b"/"[..]].concat().into(),
            keys_max: 1,
            ..v1::ListKeys::default()
        });
        if !listed.await?.keys.is_empty() {
            return Ok(false);
        }
        let Some(mut directories) = self.directories_below(Ino(top.ino)).await? else {
            return Ok(false);
        };
        directories.push((Ino(parent.ino), name.clone()));
        self.remove_unused(directories).await?;
        Ok(true)
    }
}
