//! Who waits for a time slice of a directory's delegation, and whose slice is running. Pure.
//!
//! All of it may be lost: a new leader grants slices in another order, and has their directories
//! listed again. See `docs/design/time-slices.md`.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use crate::recalls::Returned;

/// How long the next session lets the holder work. It has to outweigh the two commits of a
/// hand-over, and every other member waits this long.
pub(crate) const SLICE: Duration = Duration::from_millis(20);

/// One member works at a time, while synchronous creates of many sessions share their commits.
const MEMBERS_MAX: usize = 4;

/// A session counts as a member for this long after it has asked. This outlasts the time for which
/// its reads would keep the directory from being delegated.
const MEMBER_FOR: Duration = Duration::from_secs(10);

/// Bounds the memory that a faulty client can take.
const DIRECTORIES_MAX: usize = 4096;

/// The time slices of one volume.
#[derive(Default)]
pub(crate) struct Slices {
    directories: HashMap<u64, Rotation>,
}

#[derive(Default)]
struct Rotation {
    /// The sessions that have asked for a slice, and when they last did.
    members: HashMap<u64, Instant>,
    /// The sessions that wait, and since when.
    queue: VecDeque<(u64, Instant)>,
    /// The session that was granted the latest slice, and the end of that slice.
    latest: Option<(u64, Instant)>,
    wakers: Vec<oneshot::Sender<()>>,
    /// When a client that is no member last had to recall the directory.
    disturbed: Option<Instant>,
    /// After this seq, every new name has had a new cookie.
    unrenamed_since: u64,
}

/// What a session in the queue does next.
#[derive(Debug)]
pub(crate) enum Next {
    Begin,
    Deny,
    /// It looks again when it is woken, or at this time.
    Wait(Returned, Option<Instant>),
}

impl Slices {
    /// Queues a session until [`Slices::leave`]. Returns `false` if there is no place for it.
    /// `seen` is the seq of the last command that was applied.
    pub(crate) fn join(&mut self, ino: u64, session: u64, seen: u64, now: Instant) -> bool {
        if self.directories.len() >= DIRECTORIES_MAX && !self.directories.contains_key(&ino) {
            return false;
        }
        let rotation = self.directories.entry(ino).or_insert_with(|| Rotation {
            unrenamed_since: seen,
            ..Rotation::default()
        });
        let is_full = rotation.members.len() >= MEMBERS_MAX;
        if is_full && !rotation.members.contains_key(&session) || rotation.is_queued(session) {
            return false;
        }
        rotation.members.insert(session, now);
        rotation.queue.push_back((session, now));
        rotation.wakers.clear();
        true
    }

    /// Decides for a queued session. `wanting` are the sessions whose ordinary requests wait for
    /// the directory, or have just done so.
    pub(crate) fn next(&mut self, ino: u64, session: u64, wanting: &[u64], now: Instant) -> Next {
        let Some(rotation) = self.directories.get_mut(&ino) else {
            return Next::Deny;
        };
        let Some(&(_, queued)) = rotation.queue.front().filter(|(it, _)| *it == session) else {
            return rotation.wait(None);
        };
        let other = rotation.latest.filter(|(holder, _)| *holder != session);
        let due = other.map_or(queued, |(_, ends)| ends.max(queued));
        if now < due {
            return rotation.wait(Some(due));
        }
        // The ordinary requests of a session that takes turns pass during its own slice.
        let has_asked = |it: &u64| {
            rotation.is_queued(*it) || rotation.latest.is_some_and(|(holder, _)| holder == *it)
        };
        if wanting.iter().all(has_asked) {
            Next::Begin
        } else if now < due + SLICE {
            rotation.wait(Some(due + SLICE))
        } else {
            Next::Deny
        }
    }

    /// The session's slice begins.
    pub(crate) fn granted(&mut self, ino: u64, session: u64, now: Instant) {
        if let Some(rotation) = self.directories.get_mut(&ino) {
            rotation.latest = Some((session, now + SLICE));
        }
    }

    pub(crate) fn leave(&mut self, ino: u64, session: u64) {
        if let Some(rotation) = self.directories.get_mut(&ino) {
            rotation.queue.retain(|(it, _)| *it != session);
            rotation.wakers.clear();
        }
    }

    /// The session has returned a delegation, so nobody waits for the rest of its slice.
    pub(crate) fn returned(&mut self, ino: u64, session: u64, now: Instant) {
        if let Some(rotation) = self.directories.get_mut(&ino)
            && let Some((_, ends)) = rotation.latest.as_mut().filter(|it| it.0 == session)
        {
            *ends = now.min(*ends);
            rotation.wakers.clear();
        }
    }

    /// The command at `seq` may have given an entry another name under its old cookie.
    pub(crate) fn renamed(&mut self, ino: u64, seq: u64) {
        if let Some(rotation) = self.directories.get_mut(&ino) {
            rotation.unrenamed_since = seq;
        }
    }

    /// Whether the entries with later cookies have all names that a listing at `seq` lacks.
    pub(crate) fn continues_listing(&self, ino: u64, seq: u64) -> bool {
        let rotation = self.directories.get(&ino);
        rotation.is_some_and(|it| it.unrenamed_since <= seq)
    }

    /// A request of the session has to wait for the directory.
    pub(crate) fn recalled_by(&mut self, ino: u64, session: u64, now: Instant) {
        let rotation = self.directories.get_mut(&ino);
        if let Some(rotation) = rotation.filter(|it| !it.members.contains_key(&session)) {
            rotation.disturbed = Some(now);
        }
    }

    pub(crate) fn disturbed(&self, ino: u64) -> Option<Instant> {
        self.directories.get(&ino)?.disturbed
    }

    /// Makes the queue of a directory look again.
    pub(crate) fn wake(&mut self, ino: u64) {
        if let Some(rotation) = self.directories.get_mut(&ino) {
            rotation.wakers.clear();
        }
    }

    pub(crate) fn is_member(&self, ino: u64, session: u64) -> bool {
        let rotation = self.directories.get(&ino);
        rotation.is_some_and(|it| it.members.contains_key(&session))
    }

    pub(crate) fn members(&self, ino: u64) -> impl Iterator<Item = u64> {
        let rotation = self.directories.get(&ino).into_iter();
        rotation.flat_map(|it| it.members.keys().copied())
    }

    /// Forgets the sessions that have stopped asking.
    pub(crate) fn prune(&mut self, now: Instant) {
        self.directories.retain(|_, rotation| {
            rotation
                .members
                .retain(|_, asked| now < *asked + MEMBER_FOR);
            !(rotation.members.is_empty() && rotation.queue.is_empty())
        });
    }
}

impl Rotation {
    fn is_queued(&self, session: u64) -> bool {
        self.queue.iter().any(|(it, _)| *it == session)
    }

    fn wait(&mut self, until: Option<Instant>) -> Next {
        let (waker, woken) = oneshot::channel();
        self.wakers.push(waker);
        Next::Wait(woken, until)
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    const DIRECTORY: u64 = 7;
    const SEEN: u64 = 100;

    /// Session 1 has just been granted a slice, and session 2 waits.
    fn running(now: Instant) -> Slices {
        let mut slices = Slices::default();
        assert!(slices.join(DIRECTORY, 1, SEEN, now) && slices.join(DIRECTORY, 2, SEEN, now));
        assert!(matches!(slices.next(DIRECTORY, 1, &[], now), Next::Begin));
        assert!(matches!(
            slices.next(DIRECTORY, 2, &[], now),
            Next::Wait(_, None)
        ));
        slices.granted(DIRECTORY, 1, now);
        slices.leave(DIRECTORY, 1);
        slices
    }

    #[test]
    fn sessions_are_served_in_order_and_each_gets_a_whole_slice() {
        let now = Instant::now();
        let mut slices = running(now);
        assert!(slices.join(DIRECTORY, 3, SEEN, now));
        let next = slices.next(DIRECTORY, 2, &[], now);
        assert!(matches!(next, Next::Wait(_, until) if until == Some(now + SLICE)));
        let mut next = |session| slices.next(DIRECTORY, session, &[], now + SLICE);
        assert!(matches!(next(3), Next::Wait(_, None)));
        assert!(matches!(next(2), Next::Begin));
    }

    #[test]
    fn a_slice_that_is_returned_early_keeps_nobody_waiting() {
        let now = Instant::now();
        let mut slices = running(now);
        let Next::Wait(mut woken, _) = slices.next(DIRECTORY, 2, &[], now) else {
            panic!("the slice is running");
        };
        slices.returned(DIRECTORY, 3, now);
        assert_eq!(woken.try_recv(), Err(TryRecvError::Empty));
        slices.returned(DIRECTORY, 1, now);
        assert_eq!(woken.try_recv(), Err(TryRecvError::Closed));
        assert!(matches!(slices.next(DIRECTORY, 2, &[], now), Next::Begin));
    }

    #[test]
    fn an_ordinary_request_goes_first_until_its_session_asks_for_a_slice() {
        let now = Instant::now();
        let (mut slices, due) = (running(now), now + SLICE);
        assert!(matches!(slices.next(DIRECTORY, 2, &[1], due), Next::Begin));
        let mut next = |at| slices.next(DIRECTORY, 2, &[3], at);
        assert!(matches!(next(due), Next::Wait(..)));
        assert!(matches!(next(due + SLICE), Next::Deny));
        assert!(slices.join(DIRECTORY, 3, SEEN, due));
        assert!(matches!(slices.next(DIRECTORY, 2, &[3], due), Next::Begin));
    }

    #[test]
    fn only_recalls_by_other_clients_count_as_disturbances() {
        let now = Instant::now();
        let mut slices = running(now);
        slices.recalled_by(DIRECTORY, 2, now);
        assert_eq!(slices.disturbed(DIRECTORY), None);
        slices.recalled_by(DIRECTORY, 3, now);
        assert_eq!(slices.disturbed(DIRECTORY), Some(now));
    }

    #[test]
    fn a_listing_is_continued_only_if_no_rename_can_have_followed_it() {
        let mut slices = running(Instant::now());
        let continues = |slices: &Slices, seq| slices.continues_listing(DIRECTORY, seq);
        assert!(continues(&slices, SEEN) && !continues(&slices, SEEN - 1));
        slices.renamed(DIRECTORY, SEEN + 5);
        assert!(continues(&slices, SEEN + 5) && !continues(&slices, SEEN + 4));
        assert!(!continues(&Slices::default(), u64::MAX));
    }

    #[test]
    fn a_directory_has_few_members_and_forgets_those_that_stop_asking() {
        let (mut slices, now) = (Slices::default(), Instant::now());
        for session in 1..=MEMBERS_MAX as u64 {
            assert!(slices.join(DIRECTORY, session, SEEN, now));
            slices.leave(DIRECTORY, session);
        }
        assert!(!slices.join(DIRECTORY, 99, SEEN, now) && !slices.is_member(DIRECTORY, 99));
        assert!(slices.join(DIRECTORY, 1, SEEN, now + SLICE));
        assert!(
            !slices.join(DIRECTORY, 1, SEEN, now + SLICE),
            "it is queued"
        );
        slices.prune(now + MEMBER_FOR);
        assert!(slices.is_member(DIRECTORY, 1) && !slices.is_member(DIRECTORY, 2));
        assert!(slices.join(DIRECTORY, 99, SEEN, now + MEMBER_FOR));
    }
}
