//! The names, sizes and optional contents that the null file system keeps in memory.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::time::UNIX_EPOCH;

use fuser::{Errno, FileAttr, FileType, INodeNo};

pub(super) struct Node {
    kind: FileType,
    pub(super) size: u64,
    /// Empty unless the file system keeps data.
    pub(super) data: Vec<u8>,
    by_name: HashMap<OsString, u64>,
    /// Inode numbers only grow, so they also serve as stable directory offsets.
    pub(super) by_number: BTreeMap<u64, OsString>,
}

impl Node {
    pub(super) fn new(kind: FileType) -> Self {
        Self {
            kind,
            size: 0,
            data: Vec::new(),
            by_name: HashMap::new(),
            by_number: BTreeMap::new(),
        }
    }

    pub(super) fn attr(&self, ino: INodeNo) -> FileAttr {
        FileAttr {
            ino,
            size: self.size,
            blocks: self.size.div_ceil(512),
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: self.kind,
            perm: 0o755,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            flags: 0,
            blksize: 4096,
        }
    }
}

/// Inode `n` is at index `n - 1`. Removed inodes stay, because a run is short.
pub(super) struct Tree(Vec<Node>);

impl Tree {
    pub(super) fn new() -> Self {
        Self(vec![Node::new(FileType::Directory)])
    }

    pub(super) fn node(&self, ino: INodeNo) -> &Node {
        &self.0[ino.0 as usize - 1]
    }

    pub(super) fn node_mut(&mut self, ino: INodeNo) -> &mut Node {
        &mut self.0[ino.0 as usize - 1]
    }

    pub(super) fn attr(&self, ino: INodeNo) -> FileAttr {
        self.node(ino).attr(ino)
    }

    pub(super) fn find(&self, parent: INodeNo, name: &OsStr) -> Option<INodeNo> {
        self.node(parent).by_name.get(name).copied().map(INodeNo)
    }

    pub(super) fn add(
        &mut self,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
    ) -> Result<FileAttr, Errno> {
        if self.find(parent, name).is_some() {
            return Err(Errno::EEXIST);
        }
        self.0.push(Node::new(kind));
        let ino = self.0.len() as u64;
        let directory = self.node_mut(parent);
        directory.by_name.insert(name.to_owned(), ino);
        directory.by_number.insert(ino, name.to_owned());
        Ok(self.attr(INodeNo(ino)))
    }

    pub(super) fn remove(&mut self, parent: INodeNo, name: &OsStr) -> Result<(), Errno> {
        let ino = self.find(parent, name).ok_or(Errno::ENOENT)?;
        if !self.node(ino).by_name.is_empty() {
            return Err(Errno::ENOTEMPTY);
        }
        let directory = self.node_mut(parent);
        directory.by_name.remove(name);
        directory.by_number.remove(&ino.0);
        Ok(())
    }
}
