//! What the kernel is to forget, and the threads that tell it.
//!
//! The kernel may have to wait while it forgets: for a page that a read fills just then, for a directory in which a request is
//! under way. So each inode has its turn by itself, and notices about names, which may wait for an answer of ours, never hold up
//! those about files, which answers wait for ([`Notices::told`]).

use std::collections::{HashMap, HashSet, VecDeque};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

/// What is outdated of one inode.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Outdated {
    /// Attributes and ACLs.
    pub(crate) attr: bool,
    /// Pages, and with them attributes.
    pub(crate) pages: bool,
    /// Names in this directory.
    pub(crate) names: HashSet<Bytes>,
}

impl Outdated {
    fn is_nothing(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Default)]
struct Inode {
    next: Outdated,
    /// Wait for `next`.
    waiting: Vec<oneshot::Sender<()>>,
    /// The kernel is being told; wait for that.
    telling: Option<Vec<oneshot::Sender<()>>>,
}

#[derive(Default)]
struct Queue {
    inodes: HashMap<u64, Inode>,
    /// Inodes of which something is outdated and nobody tells the kernel yet.
    ready: VecDeque<u64>,
    closed: bool,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Notices {
    queue: Mutex<Queue>,
    filled: Condvar,
}

impl Notices {
    /// Adds to what the kernel is to forget of `inos`. Many at once: one by one, the threads that tell would get in the caller's way.
    pub(crate) fn add(&self, inos: &[u64], outdate: impl Fn(&mut Outdated)) {
        let mut queue = self.queue.lock();
        if queue.closed {
            return;
        }
        for &ino in inos {
            let inode = queue.inodes.entry(ino).or_default();
            let is_new = inode.next.is_nothing();
            outdate(&mut inode.next);
            if is_new && inode.telling.is_none() {
                queue.ready.push_back(ino);
                self.filled.notify_one();
            }
        }
    }

    /// Returns when the kernel has forgotten all that was added about `ino` before the call.
    pub(crate) fn told(&self, ino: u64) -> impl Future<Output = ()> + Send + use<> {
        let told = self.queue.lock().inodes.get_mut(&ino).map(|inode| {
            let waiting = match &mut inode.telling {
                Some(telling) if inode.next.is_nothing() => telling,
                _ => &mut inode.waiting,
            };
            let (sender, told) = oneshot::channel();
            waiting.push(sender);
            told
        });
        async move {
            if let Some(told) = told {
                // The sender goes unused when the mount ends: the kernel is not told any more.
                let _: Result<(), _> = told.await;
            }
        }
    }

    /// The inodes about which the kernel is still to be told.
    pub(crate) fn pending(&self) -> Vec<u64> {
        self.queue.lock().inodes.keys().copied().collect()
    }

    /// Gives `tell` one inode after the other, until [`Notices::close`]. Several threads may do so.
    pub(crate) fn run(&self, tell: impl Fn(u64, Outdated)) {
        let mut queue = self.queue.lock();
        while !queue.closed {
            let Some(ino) = queue.ready.pop_front() else {
                self.filled.wait(&mut queue);
                continue;
            };
            let inode = queue
                .inodes
                .get_mut(&ino)
                .expect("what is ready has an entry");
            let outdated = std::mem::take(&mut inode.next);
            inode.telling = Some(std::mem::take(&mut inode.waiting));
            drop(queue);
            tell(ino, outdated);
            queue = self.queue.lock();
            let Some(inode) = queue.inodes.get_mut(&ino) else {
                continue;
            };
            // Dropped or used: both end the wait.
            inode.telling = None;
            if inode.next.is_nothing() {
                queue.inodes.remove(&ino);
            } else {
                queue.ready.push_back(ino);
                self.filled.notify_one();
            }
        }
    }

    /// Ends the threads and all waits; what is added later is dropped.
    pub(crate) fn close(&self) {
        let mut queue = self.queue.lock();
        queue.closed = true;
        queue.ready.clear();
        queue.inodes.clear();
        self.filled.notify_all();
    }

    /// What waits to be told.
    #[cfg(test)]
    pub(crate) fn waiting(&self) -> HashMap<u64, Outdated> {
        let queue = self.queue.lock();
        let inodes = queue.inodes.iter();
        inodes
            .map(|(ino, inode)| (*ino, inode.next.clone()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use super::*;

    /// A thread that tells a "kernel" which takes each notice when the test says so.
    struct Slow {
        notices: Arc<Notices>,
        told: mpsc::Receiver<(u64, Outdated)>,
        taken: mpsc::Sender<()>,
        thread: std::thread::JoinHandle<()>,
    }

    impl Slow {
        fn start(notices: Arc<Notices>) -> Self {
            let (tell, told) = mpsc::channel();
            let (taken, take) = mpsc::channel();
            let of_thread = notices.clone();
            let thread = std::thread::spawn(move || {
                of_thread.run(|ino, outdated| {
                    tell.send((ino, outdated)).unwrap();
                    take.recv().unwrap();
                });
            });
            Self {
                notices,
                told,
                taken,
                thread,
            }
        }

        fn end(self) {
            self.notices.close();
            self.thread.join().unwrap();
        }
    }

    fn is_ready(wait: &mut std::pin::Pin<Box<impl Future<Output = ()>>>) -> bool {
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        wait.as_mut().poll(&mut context).is_ready()
    }

    #[test]
    fn who_waits_for_an_inode_goes_on_when_the_kernel_has_forgotten_what_was_outdated_then() {
        let slow = Slow::start(Arc::default());
        let notices = slow.notices.clone();
        assert!(is_ready(&mut Box::pin(notices.told(7))), "nothing to tell");
        notices.add(&[7], |outdated| outdated.attr = true);
        let (ino, first) = slow.told.recv().unwrap();
        assert!(ino == 7 && first.attr && !first.pages);
        let mut during = Box::pin(notices.told(7));
        assert!(!is_ready(&mut during), "the kernel is being told");
        notices.add(&[7], |outdated| outdated.pages = true);
        let mut after = Box::pin(notices.told(7));
        assert!(!is_ready(&mut after));
        slow.taken.send(()).unwrap();
        let (_, second) = slow.told.recv().unwrap();
        assert!(second.pages);
        assert!(is_ready(&mut during) && !is_ready(&mut after));
        notices.add(&[7], |outdated| outdated.attr = true);
        slow.taken.send(()).unwrap();
        slow.told.recv().unwrap();
        assert!(is_ready(&mut after), "what came later is not waited for");
        slow.taken.send(()).unwrap();
        slow.end();
    }

    #[test]
    fn an_inode_that_the_kernel_is_slow_with_holds_up_no_other() {
        let notices = Arc::<Notices>::default();
        let slow = Slow::start(notices.clone());
        notices.add(&[7], |outdated| outdated.pages = true);
        assert_eq!(slow.told.recv().unwrap().0, 7);
        let other = Slow::start(notices.clone());
        notices.add(&[7], |outdated| outdated.attr = true);
        notices.add(&[8], |outdated| outdated.pages = true);
        assert_eq!(other.told.recv().unwrap().0, 8, "7 has its turn already");
        slow.taken.send(()).unwrap();
        assert_eq!(slow.told.recv().unwrap().0, 7);
        let wait = notices.told(8);
        other.taken.send(()).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        runtime.unwrap().block_on(wait);
        slow.taken.send(()).unwrap();
        slow.end();
        other.end();
    }

    #[test]
    fn the_end_of_the_mount_ends_waits() {
        let notices = Notices::default();
        notices.add(&[7], |outdated| outdated.attr = true);
        let mut wait = Box::pin(notices.told(7));
        assert!(!is_ready(&mut wait));
        notices.close();
        assert!(is_ready(&mut wait));
        notices.add(&[7], |outdated| outdated.attr = true);
        assert!(notices.waiting().is_empty());
    }
}
