//! The version of a file's content that a write is based on.

use heliofs_proto::ids::{MountId, Position};
use heliofs_proto::v1;

/// A file's content, as a mount knew it when it wrote over it. The later one is the greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Base {
    /// What other mounts did to it up to here came before the write.
    pub known_seq: u64,
    /// What identified it; 0: not known. Below core level 11 the cluster goes by this alone.
    pub data_seq: u64,
}

impl Base {
    /// That of `attr`, as of `at`.
    pub(crate) fn of(attr: &v1::Attr, at: Position) -> Self {
        Self {
            data_seq: attr.data_seq,
            known_seq: at.seq,
        }
    }

    /// Whether the cluster would take a commit of `mount` over it, when the file is as it was `opened`.
    pub(crate) fn stands(self, opened: &v1::Opened, mount: MountId) -> bool {
        let is_own = |version: v1::Version| version.last_by_others(mount) <= self.known_seq;
        let is_known = |it: v1::Attr| it.data_seq == self.data_seq || it.data_seq <= self.known_seq;
        opened.attr.is_some_and(is_known) || opened.version.is_some_and(is_own)
    }
}
