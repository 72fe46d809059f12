//! Raises the kernel's size of an open file that another mount has made longer.
//!
//! A reply must not do that. The thread that gets a different size sets it, clears the last page
//! from there on, and then drops all pages. It holds no lock of the file, and may wait for a read
//! in between. Other programs then see zeros as data, and a write that is on its way to the mount
//! is replaced by zeros. A notifier thread therefore drops the old pages first and then raises the
//! size, and the reply waits for that.

use std::io;
use std::time::Instant;

use heliofs_proto::ids::Position;
use heliofs_proto::v1;

use super::Coherence;
use super::erasures::Erasures;
use crate::invalidation::Device;
use crate::types::Entry;

/// A request of the kernel whose reply has attributes.
#[derive(Clone, Copy, Debug)]
pub struct Query {
    thread: u32,
    received: Instant,
}

impl Query {
    /// A request of `thread` that has just arrived.
    pub fn of(thread: u32) -> Self {
        Self {
            thread,
            received: Instant::now(),
        }
    }
}

/// The mode, owner and group of a file.
type Access = (u32, u32, u32);

fn access(attr: &v1::Attr) -> Access {
    (attr.mode, attr.uid, attr.gid)
}

/// What the kernel knows about the end of a file.
#[derive(Default)]
pub(crate) struct End {
    /// Its size is at least this. A reply does not raise it, because the kernel may ignore that.
    size: u64,
    /// What it checks permissions by. `None` before the first reply.
    access: Option<Access>,
    /// The offset from which a short read has left zeros in a page, and when that read arrived.
    padded: Option<(u64, Instant)>,
    /// The newest size and its position, while a notifier thread has yet to announce it.
    wanted: Option<(Position, u64)>,
    /// Only files that other mounts have changed need these.
    erasures: Option<Box<Erasures>>,
}

impl End {
    /// The kernel is about to get these attributes.
    pub(super) fn replied(&mut self, attr: &v1::Attr) {
        match self.access {
            None => (self.size, self.access) = (attr.size, Some(access(attr))),
            Some(_) => self.size = self.size.min(attr.size),
        }
    }

    /// A change by this mount or a notification raises the kernel's size to at least `size`.
    pub(crate) fn raised(&mut self, size: u64) {
        self.size = self.size.max(size);
    }

    /// This mount has set the size.
    pub(crate) fn truncated(&mut self, size: u64) {
        self.size = size;
    }

    /// The kernel is about to get a read that ends early, at `end`.
    pub(super) fn read_short(&mut self, end: u64, received: Instant) {
        self.size = self.size.min(end);
        self.padded = Some((end, received));
    }

    /// Another mount has changed the content.
    pub(super) fn changed_elsewhere(&mut self, now: Instant) {
        self.erasures.get_or_insert_default().changed_elsewhere(now);
    }

    /// Whether a write from the page cache has to be repeated. See [`Erasures::has_hit`].
    pub(crate) fn was_erased(&mut self, write: (u64, &[u8]), thread: u32) -> bool {
        self.erasures.as_mut().is_some_and(|it| {
            it.has_hit(
                write,
                rustix::param::page_size() as u64,
                thread,
                Instant::now(),
            )
        })
    }

    /// An invalidation has completed. It has waited for the reads that arrived before it began.
    pub(super) fn pages_dropped(&mut self, began: Instant) {
        self.padded.take_if(|(_, received)| *received < began);
    }

    /// Returns whether a reply has to wait for an announcement. `is_taken` means that the kernel
    /// will not ignore the reply otherwise.
    fn plan(&mut self, attr: &v1::Attr, at: Position, is_open: bool, is_taken: bool) -> bool {
        let size = Some((at, attr.size));
        if self.wanted.is_some() {
            // Another mount may have truncated the file since.
            self.wanted = self.wanted.max(size);
        }
        // The kernel ignores a reply that an announcement has overtaken, and would keep checking
        // permissions by the former mode for as long as the file grows.
        if self.access != Some(access(attr)) {
            self.access = self
                .access
                .map(|it| if is_taken { access(attr) } else { it });
            return false;
        }
        let has_grown = is_open && attr.size > self.size;
        if has_grown {
            self.wanted = self.wanted.max(size);
        }
        has_grown
    }

    fn would_show_zeros(&self, size: u64) -> bool {
        self.padded.is_some_and(|(end, _)| end < size)
    }
}

impl Coherence {
    /// Waits until a reply with `entry` does not raise the kernel's size of an open file.
    pub(crate) async fn announce_size(&self, entry: &Entry, query: Query) {
        let (attr, ino) = (&entry.attr, entry.attr.ino);
        if attr.kind() != v1::FileKind::File {
            return;
        }
        let (is_open, is_outdated) = (self.inodes.get(ino).is_some(), self.files.has(ino));
        {
            let mut dentries = self.dentries.lock();
            let is_taken = !is_outdated && dentries.disturbed(ino) < Some(query.received);
            let may_be_larger = dentries.disturbed_beyond(ino, attr.size).is_some();
            let Some(end) = dentries.end(ino) else {
                return;
            };
            if !end.plan(attr, entry.at, is_open, is_taken) {
                if let Some(erasures) = &mut end.erasures {
                    let differs = attr.size != end.size || may_be_larger;
                    erasures.replied(attr.size, differs, query.thread, Instant::now());
                }
                return;
            }
            // From now on, a short read from before the growth is repeated.
            dentries.keep_size(attr, Instant::now());
        }
        self.files.add(&[ino], |outdated| outdated.size = true);
        self.files.told(ino).await;
    }

    /// Takes the size that replies wait for, and says whether old pages must go first. Normally
    /// the invalidation for the change has dropped them already.
    fn take_size(&self, ino: u64) -> Option<(Position, u64, bool)> {
        let has_missed_changes = self.locked.lock().get(&ino) == Some(&true);
        let mut dentries = self.dentries.lock();
        let end = dentries.end(ino)?;
        let (at, size) = end.wanted.take()?;
        let has_old_pages = has_missed_changes || end.would_show_zeros(size);
        dentries.raise_size(ino, size);
        Some((at, size, has_old_pages))
    }

    /// Raises the kernel's size to the one that replies wait for.
    pub(super) fn tell_size(&self, device: &Device, ino: u64) -> io::Result<()> {
        let (Some((at, size, has_old_pages)), Some(inode)) =
            (self.take_size(ino), self.inodes.get(ino))
        else {
            return Ok(());
        };
        if has_old_pages {
            self.drop_pages(device, ino, Instant::now())?;
        }
        let (size, changed_at) = {
            let state = inode.lock();
            // This mount may have truncated the file since.
            let limit = (state.changed_at > at).then(|| state.size());
            (size.min(limit.unwrap_or(size)), state.changed_at)
        };
        device.raise_size(self.translate(ino), size)?;
        if inode.lock().changed_at != changed_at {
            // It may have done so just now, and the kernel has to ask again.
            self.tell_attr(ino);
        }
        if let Some(end) = self.dentries.lock().end(ino) {
            end.raised(size);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn sized(size: u64) -> v1::Attr {
        v1::Attr {
            size,
            mode: 0o644,
            ..Default::default()
        }
    }

    fn known(size: u64) -> End {
        let mut end = End::default();
        end.replied(&sized(size));
        end
    }

    fn announces(end: &mut End, attr: v1::Attr) -> bool {
        end.plan(&attr, Position::START, true, true)
    }

    #[test]
    fn growth_is_announced_until_the_kernel_certainly_knows_it() {
        let mut end = known(100);
        assert!(!announces(&mut end, sized(100)));
        assert!(!end.plan(&sized(200), Position::START, false, true));
        end.replied(&sized(200));
        assert!(announces(&mut end, sized(200)));
        end.raised(200);
        assert!(!announces(&mut end, sized(200)));
        end.truncated(0);
        assert!(announces(&mut end, sized(50)));
    }

    #[test]
    fn a_later_truncation_replaces_a_size_that_is_waiting() {
        let at = |seq| Position {
            seq,
            ..Position::START
        };
        let mut end = known(100);
        end.plan(&sized(200), at(5), true, true);
        end.plan(&sized(50), at(4), true, true);
        assert_eq!(end.wanted, Some((at(5), 200)));
        end.plan(&sized(0), at(6), true, true);
        assert_eq!(end.wanted, Some((at(6), 0)));
    }

    #[test]
    fn a_padded_page_stays_until_a_later_invalidation_has_dropped_it() {
        let base = Instant::now();
        let at = |ms| base + Duration::from_millis(ms);
        let mut end = known(100);
        end.read_short(150, at(10));
        end.pages_dropped(at(5));
        end.replied(&sized(180));
        assert!(!end.would_show_zeros(150) && end.would_show_zeros(200));
        end.pages_dropped(at(20));
        assert!(!end.would_show_zeros(200));
    }

    #[test]
    fn no_reply_is_overtaken_until_the_kernel_has_taken_a_new_mode() {
        let private = |size| v1::Attr {
            mode: 0o600,
            ..sized(size)
        };
        let mut end = known(100);
        assert!(!end.plan(&private(200), Position::START, true, false));
        end.replied(&private(200));
        assert!(!announces(&mut end, private(300)));
        assert!(announces(&mut end, private(400)));
    }
}
