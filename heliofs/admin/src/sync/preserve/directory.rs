//! A directory at both ends while its entries are being synchronised.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Once};

use super::attributes::Attributes;
use super::node::Node;
use super::{Change, Outcome, Run, doing};
use crate::sync::tree::TEMPORARY;

/// Each entry in progress holds a reference. The directory gets its attributes when the last one is
/// released, because a new entry would change its time and a read-only mode would prevent one.
pub(super) struct Directory {
    pub(super) parent: Option<Arc<Directory>>,
    /// Relative to both roots.
    pub(super) path: PathBuf,
    pub(super) source: Node,
    /// `None` if a dry run would have created it.
    pub(super) copy: Option<Node>,
    pub(super) outcome: Outcome,
    /// Complete once anything in the copy has been changed.
    pub(super) changed: Once,
}

impl Directory {
    /// Makes the copy writable, and notes that it needs an fsync.
    pub(super) fn begin_change(&self) {
        if let Some(copy) = &self.copy {
            self.changed.call_once(|| copy.allow_owner(0o700));
        }
    }

    /// The copy, ready for a change to its entries.
    pub(super) fn for_change(&self) -> &Node {
        self.begin_change();
        self.copy.as_ref().expect("only a dry run has no copy")
    }

    /// The entry `name` of the copy.
    pub(super) fn existing(&self, name: &OsStr) -> io::Result<Option<Node>> {
        let found = self.copy.as_ref().map(|copy| copy.child(name)).transpose();
        Ok(found.map_err(doing("open its copy"))?.flatten())
    }

    /// Lets `create` make an entry under a temporary name, and then renames it to `name`. An
    /// interruption therefore never leaves an incomplete file under a real name.
    pub(super) fn replace<T>(
        &self,
        name: &OsStr,
        create: impl FnOnce(&Node, &OsStr) -> io::Result<T>,
    ) -> io::Result<T> {
        let copy = self.for_change();
        let temporary = OsString::from(format!("{TEMPORARY}{:032x}", rand::random::<u128>()));
        let replaced = create(copy, &temporary).and_then(|created| {
            let renamed = copy.rename(&temporary, name);
            renamed.map_err(doing("rename its copy")).map(|()| created)
        });
        if replaced.is_err()
            && let Err(error) = copy.discard(&temporary)
        {
            tracing::warn!(%error, "the next run removes a temporary file");
        }
        replaced
    }

    /// Drops a reference, and finishes every directory that is no longer in use.
    pub(super) fn release(self: Arc<Self>, run: &Run) {
        let mut next = Some(self);
        while let Some(mut directory) = next.and_then(Arc::into_inner) {
            if let Err(error) = directory.finish(run) {
                directory.outcome.problems.push(error.to_string());
            }
            run.record(&directory.path, directory.outcome);
            next = directory.parent;
        }
    }

    fn finish(&mut self, run: &Run) -> io::Result<()> {
        let Some(copy) = &self.copy else {
            return Ok(());
        };
        let attributes = Attributes::of(&self.source, run.preserve)?;
        let differs = !attributes.are_on(copy)?;
        if run.options.dry_run {
            self.outcome.change = differs.then_some(Change::Update);
            return Ok(());
        }
        if !differs && !self.changed.is_completed() {
            return Ok(());
        }
        // The final mode may no longer allow this.
        let open = copy.open_to_flush().map_err(doing("open its copy"))?;
        if differs {
            let problems = attributes.apply(copy)?;
            if problems.is_empty() {
                self.outcome.change.get_or_insert(Change::Update);
            }
            self.outcome.problems.extend(problems);
        }
        open.map_or(Ok(()), |open| open.sync_all())
            .map_err(doing("flush its copy"))
    }
}
