//! Remembers the files with several names, so that each is copied once and then linked.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use super::node::Node;
use crate::sync::files::{Identity, Stat};

/// The first name of a source file that has a copy.
pub(super) struct FirstName {
    pub(super) path: PathBuf,
    pub(super) source: Stat,
    /// `None` if a dry run would have created the copy.
    pub(super) copy: Option<Identity>,
}

/// All names of one source file share this. Its lock is held while one of them is synchronised.
pub(super) type Group = Arc<Mutex<Option<FirstName>>>;

#[derive(Default)]
pub(super) struct Links {
    groups: Mutex<HashMap<Identity, Group>>,
    /// Destination files with several names, with the source file that each is a copy of.
    claims: Mutex<HashMap<Identity, Identity>>,
}

impl Links {
    /// The group of `source`, or `None` if it has one name.
    pub(super) fn group(&self, source: &Node) -> Option<Group> {
        if source.stat.nlink < 2 {
            return None;
        }
        let mut groups = self.groups.lock();
        Some(Arc::clone(groups.entry(source.identity()).or_default()))
    }

    /// Whether `copy` may remain the copy of `source`. It may not if it also serves as the copy of
    /// another file, which happens when a hard link was broken at the source.
    pub(super) fn claim(&self, copy: &Node, source: &Node) -> bool {
        if copy.stat.nlink < 2 {
            return true;
        }
        let mut claims = self.claims.lock();
        *claims.entry(copy.identity()).or_insert(source.identity()) == source.identity()
    }
}
