//! [`Tree`]: a directory of this machine or of a volume as a place of objects. Keys are paths.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use blockstore::object::{From, PlainObject};
use bytes::Bytes;
use heliofs_proto::names::describes_content;
use heliofs_proto::names::is_internal;
use parking_lot::Mutex;
use rustix::fs::FileType;

use super::detours::Detours;
use super::files::{File, Files, Identity, OF_THE_VOLUME, Stat, nanos, reserved};

/// Names of files that are being written begin so. They are locked; what a killed process left is not, and is removed.
pub(super) const TEMPORARY: &str = heliofs_proto::names::SYNC_PREFIX;

/// Why an entry with another internal name is not copied.
pub(super) const INTERNAL: &str = "an unfinished copy or upload of heliofs";

/// A directory, or one file, whose key is empty.
#[derive(Clone, Debug)]
pub(crate) struct Tree {
    files: Files,
    root: PathBuf,
    /// The directory that the first walk found at `root`.
    walked: Arc<OnceLock<Identity>>,
    detours: Arc<Detours>,
    /// The keys that walks have found to be symbolic links to files.
    links: Arc<Mutex<HashSet<String>>>,
}

/// What a walk hands out.
pub(crate) enum Seen {
    File(PlainObject),
    /// Not copied, and why.
    Ignored {
        key: String,
        why: &'static str,
    },
}

/// A file that is read.
#[derive(Debug)]
pub(crate) struct Reader {
    files: Files,
    file: File,
    pub(crate) bytes: u64,
    modified: i64,
}

/// A file that is written; it appears with [`Writer::commit`], or never.
#[derive(Debug)]
pub(crate) struct Writer {
    files: Files,
    file: File,
    temporary: Option<PathBuf>,
    path: PathBuf,
    offset: u64,
    /// Whether it replaces a directory that has no files. That may have a quota or a token.
    pub(super) may_delete: bool,
}

fn object(key: String, stat: &Stat) -> PlainObject {
    PlainObject {
        key,
        bytes: stat.len,
        modified: nanos(stat.modified),
    }
}

/// Whether `error` proves that a path leads nowhere.
pub(super) fn is_absent(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidFilename, NotADirectory, NotFound};
    matches!(error.kind(), NotFound | NotADirectory | InvalidFilename)
}

/// What a symbolic link on the way to a file stands for.
pub(super) enum Link {
    File,
    Directory { may_be_in_volume: bool },
}

impl Tree {
    pub(crate) fn new(files: Files, root: PathBuf) -> Self {
        Self {
            files,
            root,
            walked: Arc::default(),
            detours: Arc::default(),
            links: Arc::default(),
        }
    }

    /// Another path of the same file system.
    pub(crate) fn at(&self, root: PathBuf) -> Self {
        Self::new(self.files.clone(), root)
    }

    pub(crate) fn files(&self) -> &Files {
        &self.files
    }

    /// Whether this may be in a mounted volume.
    pub(crate) fn is_on_fuse(&self) -> bool {
        // The destination of a single file need not exist yet.
        let mut paths = self.root.ancestors();
        self.files.volume().is_none()
            && paths
                .find_map(|it| rustix::fs::statfs(it).ok())
                .is_some_and(|it| it.f_type == libc::FUSE_SUPER_MAGIC)
    }

    pub(crate) fn is_mount_root(&self) -> bool {
        self.is_on_fuse() && fs::metadata(&self.root).is_ok_and(|it| it.ino() == 1)
    }

    /// The attributes of what a key leads to.
    pub(crate) async fn stat(&self, key: &str) -> io::Result<Stat> {
        let path = self.path(key);
        self.files.run(move |files| files.stat(&path)).await
    }

    /// Fails if the tree is gone. An unmounted file system leaves an empty directory behind, which
    /// says nothing about its files.
    fn check_root(&self) -> io::Result<()> {
        let now = self.files.stat(&self.root)?.identity();
        if self.walked.get().is_some_and(|walked| *walked != now) {
            return Err(io::Error::other(
                "it was unmounted or replaced during the sync",
            ));
        }
        Ok(())
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    pub(super) fn path(&self, key: &str) -> PathBuf {
        match key {
            "" => self.root.clone(),
            key => self.root.join(key),
        }
    }

    /// Hands out all files in the order of the bytes of their keys until `see` says `false`. Directories that `enter` refuses are
    /// not looked into; of a tree that does not exist nothing is seen. `clean`: what killed processes left is removed.
    ///
    /// In memory: the names of one directory, and of those above it. Errors: a directory that cannot be read, with its path.
    pub(crate) fn walk(
        &self,
        from: Option<&From>,
        clean: bool,
        enter: &dyn Fn(&str) -> bool,
        see: &mut dyn FnMut(Seen) -> bool,
    ) -> Result<(), (PathBuf, io::Error)> {
        let early = |key: &str| {
            from.is_some_and(|from| match key.ends_with('/') {
                true => key < from.key.as_str() && !from.key.starts_with(key),
                false if from.inclusive => key < from.key.as_str(),
                false => key <= from.key.as_str(),
            })
        };
        // Each level's names, the next one last.
        let mut levels = vec![self.names("", clean, see)?];
        if let Ok(root) = self.files.stat(&self.root) {
            self.walked.get_or_init(|| root.identity());
        }
        while let Some(level) = levels.last_mut() {
            let Some(key) = level.pop() else {
                levels.pop();
                continue;
            };
            if early(&key) {
                continue;
            }
            if key.ends_with('/') {
                if enter(&key) {
                    levels.push(self.names(&key, clean, see)?);
                }
                continue;
            }
            let path = self.path(&key);
            match self.files.stat(&path) {
                Ok(stat) => {
                    if !see(Seen::File(object(key, &stat))) {
                        return Ok(());
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err((path, error)),
            }
        }
        if self.walked.get().is_some() {
            self.check_root()
                .map_err(|error| (self.root.clone(), error))?;
        }
        Ok(())
    }

    /// The keys of the symbolic links to files, in the directories that `enter` accepts.
    pub(super) fn find_links(&self, enter: &dyn Fn(&str) -> bool) -> io::Result<Vec<String>> {
        let mut directories = vec![String::new()];
        while let Some(directory) = directories.pop() {
            let names = match self.names(&directory, false, &mut |_| true) {
                // The listing reports this directory if the run reaches it.
                Err((_, error)) if error.kind() == io::ErrorKind::PermissionDenied => continue,
                names => names.map_err(|(_, error)| error)?.into_iter(),
            };
            directories.extend(names.filter(|key| key.ends_with('/') && enter(key)));
        }
        Ok(self.links.lock().iter().cloned().collect())
    }

    /// Whether a walk has found `key` to be a symbolic link.
    pub(super) fn was_link(&self, key: &str) -> bool {
        self.links.lock().contains(key)
    }

    /// The name of an attribute in which a gateway keeps a header that the file's content may need.
    pub(super) async fn object_header(&self, key: &str) -> io::Result<Option<String>> {
        let path = self.path(key);
        let find = move |files: &Files| {
            let names = files.list_xattrs(&path)?;
            let found = names.split(|it| *it == 0).find(|it| describes_content(it));
            Ok(found.map(|it| String::from_utf8_lossy(it).into_owned()))
        };
        self.files.run(find).await
    }

    /// Lets no symbolic link of this tree lead a write into the directory `source`.
    pub(super) fn spare(&self, source: &Self) {
        self.detours
            .spare(source.files.clone(), source.root.clone());
    }

    /// Fails if the links on the way to `key` make it the file of another key, or of the source.
    pub(super) async fn check_detours(&self, key: &str) -> io::Result<()> {
        let (path, root, detours) = (self.path(key), self.root.clone(), self.detours.clone());
        let check = move |files: &Files| detours.check(files, &root, &path);
        self.files.run(check).await
    }

    /// Keys right below a directory, in reverse order; those of directories end with `/`.
    fn names(
        &self,
        directory: &str,
        clean: bool,
        see: &mut dyn FnMut(Seen) -> bool,
    ) -> Result<Vec<String>, (PathBuf, io::Error)> {
        let path = self.path(directory);
        let fail = |error| (path.clone(), error);
        let entries = match self.files.list(&path) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(fail(error)),
        };
        let mut keys = Vec::new();
        for (name, kind) in entries {
            let mut ignore = |why| {
                let key = format!("{directory}{}", name.to_string_lossy());
                see(Seen::Ignored { key, why });
            };
            let Some(text) = name.to_str() else {
                ignore("its name is not UTF-8");
                continue;
            };
            if text.starts_with(TEMPORARY) {
                if clean && kind == FileType::RegularFile {
                    remove_left(&self.files, &path.join(&name));
                }
                continue;
            }
            if is_internal(text.as_bytes(), false) {
                ignore(INTERNAL);
            } else if kind == FileType::Directory {
                keys.push(format!("{directory}{text}/"));
            } else if kind == FileType::RegularFile {
                keys.push(format!("{directory}{text}"));
            } else if kind == FileType::Symlink {
                match self.files.stat(&path.join(&name)) {
                    Ok(target) if target.is_file() => {
                        let key = format!("{directory}{text}");
                        self.links.lock().insert(key.clone());
                        keys.push(key);
                    }
                    // A tree of links may have no end.
                    Ok(target) if target.is_dir() => ignore("a symbolic link to a directory"),
                    Ok(_) => ignore("a symbolic link to a special file"),
                    Err(error) if error.raw_os_error() == Some(libc::EIO) => {
                        return Err(fail(error));
                    }
                    Err(_) => ignore("a dangling symbolic link"),
                }
            } else {
                ignore("a special file");
            }
        }
        keys.sort_unstable_by(|a, b| b.cmp(a));
        // A name that is replaced during the listing can appear twice.
        keys.dedup();
        Ok(keys)
    }

    /// The file with this key. A tree that has itself disappeared is an error.
    pub(crate) async fn find(&self, key: &str) -> io::Result<Option<PlainObject>> {
        let (tree, key) = (self.clone(), key.to_owned());
        let find = move |files: &Files| match files.stat(&tree.path(&key)) {
            Ok(stat) => Ok(stat.is_file().then(|| object(key, &stat))),
            // A single file is its own root.
            Err(error) if is_absent(&error) && key.is_empty() => Ok(None),
            Err(error) if is_absent(&error) => tree.check_root().map(|()| None),
            Err(error) => Err(error),
        };
        self.files.run(find).await
    }

    /// The number of names of the file, if both keys lead to the same one. The device does not count,
    /// because each client and mirror of a volume has its own. No copy can be given a ctime.
    pub(crate) async fn shared_file(
        &self,
        key: &str,
        other: &Self,
        other_key: &str,
    ) -> io::Result<Option<u64>> {
        match futures::try_join!(self.stat(key), other.stat(other_key)) {
            Ok((a, b)) => Ok(((a.ino, a.changed) == (b.ino, b.changed)).then_some(a.nlink)),
            Err(error) if is_absent(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether symbolic links or a bind mount make this tree's file the very directory entry that
    /// `other` has under the key. Between local paths, a hard link is an entry of its own.
    pub(crate) async fn leads_to(&self, other: &Self, key: &str) -> io::Result<bool> {
        if self.files.volume().is_some() || other.files.volume().is_some() {
            return Ok(self.shared_file(key, other, key).await?.is_some());
        }
        let (ours, theirs) = (self.path(key), other.path(key));
        let entry = |path: &Path| {
            let directory = fs::metadata(path.parent().unwrap_or(path))?;
            io::Result::Ok((
                directory.dev(),
                directory.ino(),
                path.file_name().map(ToOwned::to_owned),
            ))
        };
        self.files
            .run(move |_| Ok(entry(&fs::canonicalize(ours)?)? == entry(&theirs)?))
            .await
    }

    /// The last symbolic link among the names of `key`.
    pub(super) async fn link(&self, key: &str) -> io::Result<Option<Link>> {
        let (file, names) = (self.at(self.path(key)), key.split('/').count());
        let check = move |files: &Files| {
            if files.is_link(&file.root)? {
                return Ok(Some(Link::File));
            }
            for path in file.root.ancestors().take(names).skip(1) {
                if files.is_link(path)? {
                    let may_be_in_volume = files.volume().is_some() || file.is_on_fuse();
                    return Ok(Some(Link::Directory { may_be_in_volume }));
                }
            }
            Ok(None)
        };
        self.files.run(check).await
    }

    /// The symbolic link among the names of `key` that leads nowhere.
    pub(super) async fn dangling_link(&self, key: &str) -> io::Result<Option<PathBuf>> {
        let (path, names) = (self.path(key), key.split('/').count());
        let find = move |files: &Files| {
            for path in path.ancestors().take(names) {
                match files.is_link(path) {
                    Err(error) if is_absent(&error) => {}
                    is_link => {
                        let dangles = is_link? && files.stat(path).is_err();
                        return Ok(dangles.then(|| path.to_owned()));
                    }
                }
            }
            Ok(None)
        };
        self.files.run(find).await
    }

    /// Opens a file.
    pub(crate) async fn open(&self, key: &str) -> io::Result<Reader> {
        let (tree, path) = (self.clone(), self.path(key));
        let open = move |files: &Files| {
            let file = files.open(&path);
            if file.is_err() && tree.walked.get().is_some() {
                tree.check_root().map_err(io::Error::other)?;
            }
            let file = file?;
            let stat = file.stat()?;
            if !stat.is_file() {
                return Err(io::Error::other("it is no longer a file"));
            }
            Ok(Reader {
                files: files.clone(),
                file,
                bytes: stat.len,
                modified: nanos(stat.modified),
            })
        };
        self.files.run(open).await
    }

    /// Begins a file, in the directory where it will be; directories above it are created.
    pub(crate) async fn create(&self, key: &str) -> io::Result<Writer> {
        self.create_copy(key, None).await
    }

    /// Like [`Tree::create`]. What is new admits no class of users that `source` keeps out.
    pub(super) async fn create_copy(&self, key: &str, source: Option<&Self>) -> io::Result<Writer> {
        let path = self.path(key);
        if self.files.volume().is_some_and(|it| it.is_volume_root())
            && let Some(top) = path.iter().nth(1)
            && OF_THE_VOLUME.iter().any(|it| top == *it)
        {
            return Err(reserved(top));
        }
        let (root, detours) = (self.root.clone(), self.detours.clone());
        let source = source.cloned();
        let create = move |files: &Files| {
            let allowed = |path: &Path| match (&source, path.strip_prefix(&root)) {
                (Some(source), Ok(below)) => source.allowed_mode(below),
                _ => Ok(0o777),
            };
            let directory = path.parent().unwrap_or(Path::new("/"));
            detours.check(files, &root, &path)?;
            files.create_directory_within(directory, &allowed)?;
            let (file, temporary) = files.create_beside(&path, allowed(&path)?)?;
            Ok(Writer {
                files: files.clone(),
                file,
                temporary,
                path,
                offset: 0,
                may_delete: false,
            })
        };
        self.files.run(create).await
    }

    /// The permission bits that a new copy of the entry `below` the root may have.
    pub(super) fn allowed_mode(&self, below: &Path) -> io::Result<u32> {
        match self.files.stat(&self.path(&below.to_string_lossy())) {
            // It was removed after it was opened.
            Err(error) if is_absent(&error) => Ok(0o700),
            stat => Ok(stat?.mode & 0o077 | 0o700),
        }
    }

    /// Makes a file durable that another program may have written. Reading it from a volume has
    /// already recalled its unflushed data.
    pub(crate) async fn flush(&self, key: &str) -> io::Result<()> {
        if self.files.volume().is_some() {
            return Ok(());
        }
        let path = self.path(key);
        let flush = move |files: &Files| {
            files.open(&path)?.sync_all()?;
            files.flush_name(&path)
        };
        self.files.run(flush).await
    }

    /// Deletes a file; one that does not exist is deleted already.
    pub(crate) async fn delete(&self, key: &str) -> io::Result<()> {
        let path = self.path(key);
        match self.files.run(move |files| files.remove(&path)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }
}

/// The directories below `path` and then that one, unless the tree has anything else.
fn empty_directories(files: &Files, path: &Path) -> io::Result<Option<Vec<PathBuf>>> {
    let (mut all, mut next) = (vec![path.to_owned()], 0);
    while let Some(directory) = all.get(next).cloned() {
        for (name, kind) in files.list(&directory)? {
            if kind != FileType::Directory {
                return Ok(None);
            }
            all.push(directory.join(name));
        }
        next += 1;
    }
    all.reverse();
    Ok(Some(all))
}

/// Removes a temporary file unless its writer lives.
fn remove_left(files: &Files, path: &Path) {
    let removed = files.open(path).and_then(|file| {
        if file.is_claimed() {
            Ok(())
        } else {
            files.remove(path)
        }
    });
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(path = %path.display(), %error, "cannot remove a temporary file of an interrupted sync");
        }
        _ => {}
    }
}

impl Reader {
    /// `length` bytes from `offset`; all of them, or an error.
    pub(crate) async fn read(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        let file = self.file.clone();
        self.files.run(move |_| file.read(offset, length)).await
    }

    /// Nanoseconds since 1970.
    pub(crate) fn modified(&self) -> i64 {
        self.modified
    }

    /// Whether it was not written to since it was opened.
    pub(crate) async fn unchanged(&self) -> io::Result<bool> {
        let file = self.file.clone();
        let now = self.files.run(move |_| file.stat()).await?;
        Ok((now.len, nanos(now.modified)) == (self.bytes, self.modified))
    }
}

impl Writer {
    /// Appends.
    pub(crate) async fn write(&mut self, bytes: Bytes) -> io::Result<()> {
        let (file, offset) = (self.file.clone(), self.offset);
        self.offset += bytes.len() as u64;
        self.files.run(move |_| file.write(offset, bytes)).await
    }

    /// The file appears durably, with the time of its source.
    pub(crate) async fn commit(self, modified: i64) -> io::Result<()> {
        let files = self.files.clone();
        files.run(move |_| self.publish(modified)).await
    }

    fn publish(mut self, modified: i64) -> io::Result<()> {
        self.file.set_modified(modified)?;
        self.file.sync_all()?;
        let temporary = self.temporary.as_deref();
        let publish = || self.files.publish(&self.file, temporary, &self.path);
        match publish() {
            // Deletions leave the directories behind.
            Err(error) if self.may_delete && error.kind() == io::ErrorKind::IsADirectory => {
                let Some(directories) = empty_directories(&self.files, &self.path)? else {
                    return Err(error);
                };
                for directory in directories {
                    self.files.remove_directory(&directory)?;
                }
                publish()?;
            }
            published => published?,
        }
        self.temporary = None;
        // The source may be deleted next.
        self.files.flush_name(&self.path)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some(temporary) = &self.temporary {
            self.files.discard(temporary);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn walk(tree: &Tree, from: Option<From>) -> (Vec<String>, Vec<String>) {
        let (mut files, mut ignored) = (Vec::new(), Vec::new());
        tree.walk(from.as_ref(), true, &|_| true, &mut |seen| {
            match seen {
                Seen::File(file) => files.push(file.key),
                Seen::Ignored { key, .. } => ignored.push(key),
            }
            true
        })
        .unwrap();
        (files, ignored)
    }

    #[test]
    fn files_come_in_the_order_of_bytes_from_any_key_on() {
        let scratch = tempfile::tempdir().unwrap();
        let tree = Tree::new(Files::Local, scratch.path().to_owned());
        let mut keys = ["d/a", "d/b/c", "d-x", "d.txt", "d0", "e", "é/ü"].map(str::to_owned);
        for key in &keys {
            let path = scratch.path().join(key);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, key).unwrap();
        }
        keys.sort();
        std::os::unix::fs::symlink("d", scratch.path().join("link")).unwrap();
        std::os::unix::fs::symlink("e", scratch.path().join("z")).unwrap();
        let mut all = keys.to_vec();
        all.insert(all.len() - 1, "z".to_owned());
        assert_eq!(walk(&tree, None), (all.clone(), vec!["link".to_owned()]));
        for (at, key) in all.iter().enumerate() {
            for inclusive in [true, false] {
                let key = key.clone();
                let (found, _) = walk(&tree, Some(From { key, inclusive }));
                assert_eq!(found, all[at + usize::from(!inclusive)..]);
            }
        }
        let nowhere = Tree::new(Files::Local, scratch.path().join("nowhere"));
        assert_eq!(walk(&nowhere, None).0, Vec::<String>::new());
    }

    #[tokio::test]
    async fn an_empty_directory_in_the_place_of_the_tree_proves_nothing() {
        let scratch = tempfile::tempdir().unwrap();
        let tree = Tree::new(Files::Local, scratch.path().join("tree"));
        tree.create("file").await.unwrap().commit(0).await.unwrap();
        assert_eq!(walk(&tree, None).0, ["file"]);
        fs::rename(tree.root(), scratch.path().join("away")).unwrap();
        fs::create_dir(tree.root()).unwrap();
        assert!(tree.find("file").await.is_err());
        assert!(!is_absent(&tree.open("file").await.unwrap_err()));
        assert!(tree.walk(None, false, &|_| true, &mut |_| true).is_err());
    }

    #[tokio::test]
    async fn a_file_appears_whole_or_not_at_all() {
        let scratch = tempfile::tempdir().unwrap();
        let tree = Tree::new(Files::Local, scratch.path().to_owned());
        let mut writer = tree.create("new/file").await.unwrap();
        writer.write(Bytes::from_static(b"one ")).await.unwrap();
        // A writer that lives keeps its file.
        assert_eq!(walk(&tree, None).0, Vec::<String>::new());
        writer.write(Bytes::from_static(b"two")).await.unwrap();
        writer.commit(1_000_000_000_000_000_123).await.unwrap();
        let reader = tree.open("new/file").await.unwrap();
        assert_eq!(reader.modified(), 1_000_000_000_000_000_123);
        assert_eq!(reader.read(4, 3).await.unwrap(), "two");
        assert!(reader.unchanged().await.unwrap());
        fs::write(scratch.path().join("new/file"), "three").unwrap();
        assert!(!reader.unchanged().await.unwrap());
        drop(tree.create("new/other").await.unwrap());
        // What a killed process left.
        let left = scratch.path().join(format!("new/{TEMPORARY}0"));
        fs::write(&left, "x").unwrap();
        assert_eq!(walk(&tree, None).0, ["new/file"]);
        assert!(!left.exists());
        assert_eq!(fs::read_dir(scratch.path().join("new")).unwrap().count(), 1);
    }
}
