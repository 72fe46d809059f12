//! What a command names, removes and writes. A client and the leader must agree on that.

use bytes::Bytes;

use crate::v1::{self, command::Op};

/// An open returns this many extents at most, and so does a lease that comes with a commit.
const LEASED_EXTENTS_MAX: usize = 64;

impl Op {
    /// The entries that a namespace operation adds, removes or replaces, as directory and name.
    /// That of a rename's source comes first. Other commands name none.
    #[doc(hidden)]
    pub fn entries(&self) -> Vec<(u64, &Bytes)> {
        match self {
            Self::Create(op) => vec![(op.parent, &op.name)],
            Self::Link(op) => vec![(op.parent, &op.name)],
            Self::Unlink(op) => vec![(op.parent, &op.name)],
            Self::Rename(op) => vec![(op.parent, &op.name), (op.new_parent, &op.new_name)],
            _ => Vec::new(),
        }
    }

    /// Whether the inode in the reply, if it is a directory, still exists with the same names.
    #[doc(hidden)]
    pub fn keeps_names_of_subject(&self) -> bool {
        matches!(
            self,
            Self::SetAttr(_) | Self::SetXattr(_) | Self::RemoveXattr(_) | Self::Rename(_)
        )
    }

    /// The inode that has lost its last name by this command, if the reply names one.
    #[doc(hidden)]
    pub fn orphan(&self, reply: &v1::Reply) -> Option<v1::Attr> {
        match self {
            _ if !reply.orphaned => None,
            Self::Unlink(_) | Self::RemoveTree(_) => reply.attr,
            Self::Put(put) if put.remove => reply.attr,
            Self::Rename(_) | Self::Put(_) => reply.replaced,
            _ => None,
        }
    }

    /// The only file of a commit, if a few extents write it from its start and without a gap. If
    /// the file then has the size `size_min`, they are all of its extents.
    #[doc(hidden)]
    pub fn written_from_start(&self) -> Option<&v1::FileCommit> {
        let Self::Commit(commit) = self else {
            return None;
        };
        let [file] = &commit.files[..] else {
            return None;
        };
        let follow =
            |end: u64, it: &v1::Extent| end.checked_add(it.length).filter(|_| it.offset == end);
        let is_few = (1..=LEASED_EXTENTS_MAX).contains(&file.extents.len());
        (is_few && file.extents.iter().try_fold(0, follow) == Some(file.size_min)).then_some(file)
    }
}
