//! The directory entries that a command names. A client and the leader must agree on them.

use bytes::Bytes;

use crate::v1::command::Op;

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
}
