//! A write that was closed never comes to lie over one that began later.

use std::cell::Cell;
use std::rc::Rc;

use crate::mount::Mount;
use crate::programs::Moment;

/// One program has opened the file that all write to, and written its number among the writes there.
pub(crate) struct Write {
    pub(crate) mount: Rc<Mount>,
    pub(crate) begun: Moment,
    /// Or synced, if that came first.
    pub(crate) closed: Cell<Option<Moment>>,
    /// From here on every open must find it, or something later.
    pub(crate) confirmed: Cell<Option<Moment>>,
}

/// `reader` has opened the file after `begun`, and found this write in it; `None`: nothing.
pub(crate) fn check(writes: &[Rc<Write>], reader: &Rc<Mount>, begun: Moment, found: Option<usize>) {
    let over = match found.map(|found| &writes[found]) {
        // A mount shows its own write until it learns that it is refused.
        Some(write) if Rc::ptr_eq(&write.mount, reader) => return,
        Some(write) => write.closed.get(),
        None => Some(Moment::default()),
    };
    let is_covered = |write: &Rc<Write>| {
        over.is_some_and(|over| over < write.begun)
            && write.confirmed.get().is_some_and(|at| at < begun)
    };
    if let Some(covered) = writes.iter().position(is_covered) {
        super::broken(
            "covering",
            format!("write {found:?} is found after write {covered}, which came later"),
        );
    }
}
