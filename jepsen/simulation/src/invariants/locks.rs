//! Two mounts that are in touch with the cluster never have the same exclusive lock.

use std::cell::RefCell;
use std::rc::{Rc, Weak};

use meta_client::Session;

/// The sessions in which programs got the lock and have not begun to give it up.
#[derive(Default)]
pub(crate) struct Holders(RefCell<Vec<Weak<Session>>>);

impl Holders {
    /// A program has the lock for as long as the result lives.
    pub(crate) fn granted(&self, program: &str, session: Session) -> Rc<Session> {
        let mut holders = self.0.borrow_mut();
        holders.retain(|holder| holder.strong_count() > 0);
        let mut others = holders.iter().filter_map(Weak::upgrade);
        if session.lease_valid() && others.any(|other| other.lease_valid()) {
            super::broken("locks", format!("{program} got a lock that another has"));
        }
        let held = Rc::new(session);
        holders.push(Rc::downgrade(&held));
        held
    }
}
