//! Who watches what is applied on this node.

use std::sync::Arc;

use arc_swap::ArcSwap;
pub use meta_leader::observer::{AppliedItem, ApplyObserver};

/// The registered observers; cheap to clone.
#[derive(Clone, Default)]
pub struct Observers {
    list: Arc<ArcSwap<Vec<Arc<dyn ApplyObserver>>>>,
}

impl Observers {
    /// Adds one; it sees the groups applied from now on.
    pub fn register(&self, observer: Arc<dyn ApplyObserver>) {
        self.list.rcu(|list| {
            let mut list = Vec::clone(list);
            list.push(observer.clone());
            list
        });
    }

    pub(crate) fn each(&self, f: impl Fn(&dyn ApplyObserver)) {
        for observer in self.list.load().iter() {
            f(observer.as_ref());
        }
    }
}
