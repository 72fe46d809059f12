//! The inodes that a session has open. The server knows of each at most once, however often it is open here.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::state::Outcome;

#[derive(Default)]
struct OpenInode {
    count: u32,
    /// The server confirmed the registration.
    registered: bool,
    /// The last number that it gave the registration; 0: the stream's hello named it.
    number: u64,
    opening: Option<Opening>,
    /// Only a hello has registered it. Each further open is sent as an `Open`, because no other
    /// response has the file's version or a delegation, and staged data needs both.
    is_inherited: bool,
    /// A deferred create will register it. An `Open` could arrive before the file exists.
    is_expected: bool,
    /// One of its opens was for writing. That holds until the last one is released, or
    /// until [`Opens::end_writing`].
    may_write: bool,
}

/// An unanswered request to register an inode.
struct Opening {
    id: u64,
    /// Who opens it as well. Until the answer nobody knows whether it is there: they are dropped then, and ask again.
    others: Vec<oneshot::Sender<Outcome>>,
}

/// What one more open becomes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Ticket {
    /// `Open`: the first of this inode that the server hears of, which registers it ([`Opens::opening`]).
    Open,
    /// `GetExtents`: the inode is registered already.
    Read,
    /// Nothing yet: it is being registered ([`Opens::wait`]).
    Wait,
}

impl OpenInode {
    fn is_opening(&self, id: u64) -> bool {
        self.opening
            .as_ref()
            .is_some_and(|opening| opening.id == id)
    }
}

/// What the last change makes necessary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Need {
    /// Ask the server to register the inode, and say under which request ([`Opens::opening`]).
    Register,
    /// Tell the server that it is no longer open, by the registration of this number.
    Release(u64),
    /// It is no longer open, and the server never knew.
    Forget,
    /// Nothing.
    Nothing,
}

/// Counts per inode.
#[derive(Default)]
pub(super) struct Opens {
    inodes: HashMap<u64, OpenInode>,
    /// Those that were opened without a word to the server, and since when.
    untold: HashMap<u64, Instant>,
    /// Those that only a read lease protects from being deleted, and since when.
    leased: HashMap<u64, Instant>,
    /// Those that a removal is to open, and whether it has.
    removing: HashMap<u64, bool>,
}

impl Opens {
    pub(super) fn is_empty(&self) -> bool {
        self.inodes.is_empty()
    }

    /// One more open, unless it must wait.
    pub(super) fn add(&mut self, ino: u64) -> Ticket {
        let open = self.inodes.entry(ino).or_default();
        if open.opening.is_some() {
            return Ticket::Wait;
        }
        open.count += 1;
        match open.registered && !open.is_inherited && !self.untold.contains_key(&ino) {
            true => Ticket::Read,
            false => Ticket::Open,
        }
    }

    /// One open of another process, which the first hello registers.
    pub(super) fn restore(&mut self, ino: u64, is_inherited: bool) {
        let open = self.inodes.entry(ino).or_default();
        open.count += 1;
        (open.registered, open.is_inherited) = (true, is_inherited);
    }

    pub(super) fn is_inherited(&self, ino: u64) -> bool {
        self.inodes.get(&ino).is_some_and(|open| open.is_inherited)
    }

    /// One more open, of which the server hears with the next [`Ticket::Open`].
    pub(super) fn add_untold(&mut self, ino: u64, now: Instant) {
        self.inodes.entry(ino).or_default().count += 1;
        self.untold.entry(ino).or_insert(now);
    }

    /// One more open under a read lease, unless the server is being told of the inode anyway.
    pub(super) fn add_leased(&mut self, ino: u64, now: Instant) -> bool {
        let is_opening = self.inodes.get(&ino).is_some_and(|it| it.opening.is_some());
        if is_opening || self.untold.contains_key(&ino) {
            return false;
        }
        let open = self.inodes.entry(ino).or_default();
        open.count += 1;
        if !open.registered {
            self.leased.entry(ino).or_insert(now);
        }
        true
    }

    /// Whether the inode was opened without a word to the server. It may have lost its name since.
    pub(super) fn is_unreported(&self, ino: u64) -> bool {
        self.untold.contains_key(&ino) || self.leased.contains_key(&ino)
    }

    /// What it takes for the server to keep the inode without its read lease.
    pub(super) fn without_lease(&self, ino: u64) -> Need {
        let is_opening = self.inodes.get(&ino).is_some_and(|it| it.opening.is_some());
        match self.leased.contains_key(&ino) && !is_opening {
            true => Need::Register,
            false => Need::Nothing,
        }
    }

    /// The inodes that have been open under a read lease for at least `age`.
    pub(super) fn leased_for(&self, age: Duration, now: Instant) -> Vec<u64> {
        let old = self.leased.iter().filter(|(_, since)| **since + age <= now);
        old.map(|(ino, _)| *ino).collect()
    }

    /// Whether any file is open under a read lease alone.
    pub(super) fn has_leased(&self) -> bool {
        !self.leased.is_empty()
    }

    /// The stream has ended, so the next hello registers what is open under a read lease.
    pub(super) fn broke(&mut self) {
        for (ino, _) in self.leased.drain() {
            self.inodes.entry(ino).and_modify(|it| it.registered = true);
        }
    }

    /// What the server has yet to hear of, and since when.
    pub(super) fn untold(&self) -> &HashMap<u64, Instant> {
        &self.untold
    }

    /// The server has answered the request that registers the inode, in whichever way.
    pub(super) fn told(&mut self, ino: u64) {
        self.untold.remove(&ino);
    }

    /// Request `id` asks to register the inode.
    pub(super) fn opening(&mut self, ino: u64, id: u64) {
        if let Some(open) = self.inodes.get_mut(&ino) {
            let others = Vec::new();
            open.opening = Some(Opening { id, others });
        }
    }

    /// Drops `caller` when the request that registers the inode is answered, or of no use any more.
    pub(super) fn wait(&mut self, ino: u64, caller: oneshot::Sender<Outcome>) {
        let open = self.inodes.get_mut(&ino);
        if let Some(opening) = open.and_then(|open| open.opening.as_mut()) {
            opening.others.push(caller);
        }
    }

    /// Whether request `id` is the one that registers the inode.
    pub(super) fn is_opening(&self, ino: u64, id: u64) -> bool {
        let open = self.inodes.get(&ino);
        open.is_some_and(|open| open.is_opening(id))
    }

    /// Request `id` to register the inode was answered, with the registration's number, or given up (`!ok`).
    pub(super) fn opened(&mut self, ino: u64, id: u64, ok: bool, number: u64) -> Need {
        let is_unreported = self.is_unreported(ino);
        match self.inodes.get_mut(&ino) {
            Some(open) if open.is_opening(id) => {
                self.leased.remove(&ino);
                open.opening = None;
                open.registered = ok;
                open.number = open.number.max(number);
                Need::Nothing
            }
            // It was closed, and opened again without a request: the release is to come.
            Some(open) if open.opening.is_none() && is_unreported => {
                open.registered |= ok;
                open.number = open.number.max(number);
                Need::Nothing
            }
            // Registered by a later request, or about to be: a release would take that back.
            Some(_) => Need::Nothing,
            None if ok => Need::Release(number),
            None => Need::Nothing,
        }
    }

    /// A create of a regular file was answered, and with that the server registered the file under this number. It stays so when the
    /// caller goes on to use it, or when it is open here anyway.
    pub(super) fn created(&mut self, ino: u64, used: bool, number: u64) -> Need {
        if used {
            self.inodes.entry(ino).or_default().count += 1;
            self.note_writer(ino);
        }
        self.made(ino, number)
    }

    /// A removal of the file is to open it. Returns `false` if one is already.
    pub(super) fn await_removal(&mut self, ino: u64) -> bool {
        let is_new = !self.removing.contains_key(&ino);
        self.removing.entry(ino).or_default();
        is_new
    }

    pub(super) fn awaits_removal(&self) -> bool {
        !self.removing.is_empty()
    }

    /// The server has registered a file that this session has removed, under this number.
    pub(super) fn removed(&mut self, ino: u64, number: u64) -> Need {
        if let Some(is_open @ false) = self.removing.get_mut(&ino) {
            *is_open = true;
            self.inodes.entry(ino).or_default().count += 1;
        }
        self.made(ino, number)
    }

    /// Hands the removal's open to the caller, if there is one.
    pub(super) fn take_removed(&mut self, ino: u64) -> bool {
        self.removing.get_mut(&ino).is_some_and(std::mem::take)
    }

    /// Returns whether the removal's open is left to be released.
    pub(super) fn end_removal(&mut self, ino: u64) -> bool {
        self.removing.remove(&ino) == Some(true)
    }

    /// One open of a file that the server does not know yet; it registers the file when it makes it ([`Opens::made`]).
    pub(super) fn expect(&mut self, ino: u64) {
        let open = self.inodes.entry(ino).or_default();
        open.count += 1;
        (open.is_expected, open.may_write) = (true, true);
    }

    /// One more open of such a file, if it is still open and its create has no reply yet.
    pub(super) fn add_expected(&mut self, ino: u64) -> bool {
        let Some(open) = self.inodes.get_mut(&ino).filter(|it| it.is_expected) else {
            return false;
        };
        open.count += 1;
        true
    }

    /// What made the file was answered: the server registered it under this number.
    pub(super) fn made(&mut self, ino: u64, number: u64) -> Need {
        match self.inodes.get_mut(&ino) {
            Some(open) => {
                (open.registered, open.is_expected) = (true, false);
                open.number = number;
                Need::Nothing
            }
            None => Need::Release(number),
        }
    }

    /// A new stream begins: its hello has named what is registered, and numbers begin anew.
    pub(super) fn attached(&mut self) {
        for open in self.inodes.values_mut() {
            open.number = 0;
        }
    }

    /// One open less.
    pub(super) fn release(&mut self, ino: u64) -> Need {
        let Some(open) = self.inodes.get_mut(&ino) else {
            return Need::Nothing;
        };
        open.count -= 1;
        if open.count == 0 {
            let (number, registered) = (open.number, open.registered);
            // The reply to its create releases it.
            let is_expected = open.is_expected;
            self.inodes.remove(&ino);
            let (untold, leased) = (self.untold.remove(&ino), self.leased.remove(&ino));
            if (is_expected || untold.or(leased).is_some()) && !registered && number == 0 {
                return Need::Forget;
            }
            // If another registration is on its way, the server keeps that, and its answer finds no count and asks for another
            // release.
            Need::Release(number)
        } else if open.registered
            || open.is_expected
            || open.opening.is_some()
            || self.is_unreported(ino)
        {
            Need::Nothing
        } else {
            // The open that was to register the inode failed, and with it what a create had registered meanwhile.
            Need::Register
        }
    }

    /// The inode may be written from now on. Returns whether it is open and that is new.
    pub(super) fn note_writer(&mut self, ino: u64) -> bool {
        let open = self.inodes.get_mut(&ino);
        open.is_some_and(|open| !std::mem::replace(&mut open.may_write, true))
    }

    /// Nothing is written until the next open for writing. Returns whether that is new.
    pub(super) fn end_writing(&mut self, ino: u64) -> bool {
        let open = self.inodes.get_mut(&ino).filter(|it| !it.is_expected);
        open.is_some_and(|open| std::mem::take(&mut open.may_write))
    }

    pub(super) fn may_write(&self, ino: u64) -> bool {
        self.inodes.get(&ino).is_some_and(|open| open.may_write)
    }

    /// Whether it is open here.
    pub(super) fn has(&self, ino: u64) -> bool {
        self.inodes.contains_key(&ino)
    }

    /// Whether the server is known to have it registered.
    pub(super) fn is_registered(&self, ino: u64) -> bool {
        self.inodes.get(&ino).is_some_and(|open| open.registered)
    }

    /// All that the server is known to have registered, ascending.
    pub(super) fn registered(&self) -> Vec<u64> {
        let registered = self.inodes.iter().filter(|(_, open)| open.registered);
        let mut inos: Vec<u64> = registered.map(|(ino, _)| *ino).collect();
        inos.sort_unstable();
        inos
    }

    /// The session is over.
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn further_opens_of_an_expected_file_share_the_registration_of_its_create() {
        let mut opens = Opens::default();
        assert!(!opens.add_expected(7));
        opens.expect(7);
        assert!(opens.add_expected(7));
        assert_eq!(opens.release(7), Need::Nothing);
        assert_eq!(opens.made(7, 3), Need::Nothing);
        assert!(!opens.add_expected(7));
        assert_eq!(opens.release(7), Need::Release(3));
    }

    #[test]
    fn a_file_that_is_made_later_is_registered_or_released_then() {
        let mut opens = Opens::default();
        opens.expect(7);
        opens.expect(8);
        assert!(opens.registered().is_empty());
        assert_eq!(opens.release(8), Need::Forget);
        assert_eq!(
            (opens.made(7, 0), opens.made(8, 0)),
            (Need::Nothing, Need::Release(0))
        );
        assert_eq!(opens.registered(), [7]);
        assert_eq!(opens.release(7), Need::Release(0));
    }

    #[test]
    fn an_untold_open_is_released_only_if_the_server_has_heard_of_it() {
        let (mut opens, now) = (Opens::default(), Instant::now());
        opens.add_untold(7, now);
        opens.add_untold(7, now);
        assert_eq!(
            [7, 7].map(|it| opens.release(it)),
            [Need::Nothing, Need::Forget]
        );

        // An earlier open is answered when it is closed, and the file open again.
        opens.add(7);
        opens.opening(7, 1);
        opens.release(7);
        opens.add_untold(7, now);
        assert_eq!(opens.opened(7, 1, true, 3), Need::Nothing);
        assert_eq!(opens.release(7), Need::Release(3));
    }

    #[test]
    fn the_server_hears_of_a_leased_open_only_when_the_lease_ends() {
        let (mut opens, now) = (Opens::default(), Instant::now());
        for ino in [7, 8, 9] {
            assert!(opens.add_leased(ino, now));
        }
        assert_eq!(opens.release(7), Need::Forget);
        assert_eq!(opens.without_lease(7), Need::Nothing);

        assert_eq!(opens.without_lease(8), Need::Register);
        opens.opening(8, 1);
        assert_eq!(opens.without_lease(8), Need::Nothing);
        opens.opened(8, 1, true, 3);
        assert_eq!(opens.leased_for(Duration::ZERO, now), [9]);

        opens.broke();
        assert_eq!(opens.registered(), [8, 9]);
        assert_eq!(opens.release(8), Need::Release(3));
        assert_eq!(opens.release(9), Need::Release(0));
    }

    #[test]
    fn the_server_hears_of_the_first_open_and_of_the_last_release() {
        let mut opens = Opens::default();
        assert_eq!(opens.add(7), Ticket::Open);
        opens.opening(7, 1);
        assert!(opens.registered().is_empty(), "not before it was confirmed");
        assert_eq!(opens.opened(7, 1, true, 0), Need::Nothing);
        assert_eq!(opens.add(7), Ticket::Read);
        assert_eq!(opens.registered(), [7]);
        assert_eq!(opens.release(7), Need::Nothing);
        assert_eq!(opens.release(7), Need::Release(0));
        assert_eq!(opens.release(7), Need::Nothing);
    }

    #[test]
    fn an_open_that_is_answered_after_its_release_is_released_again() {
        let mut opens = Opens::default();
        opens.add(7);
        opens.opening(7, 1);
        assert_eq!(opens.release(7), Need::Release(0));
        assert_eq!(opens.opened(7, 1, true, 0), Need::Release(0));
        // Unless it was opened anew meanwhile.
        opens.add(8);
        opens.opening(8, 2);
        opens.release(8);
        assert_eq!(opens.add(8), Ticket::Open);
        opens.opening(8, 3);
        assert_eq!(opens.opened(8, 2, true, 0), Need::Nothing);
        assert!(!opens.is_registered(8));
        assert_eq!(opens.opened(8, 3, true, 0), Need::Nothing);
        assert!(opens.is_registered(8));
    }

    #[test]
    fn who_opens_what_is_being_opened_asks_again_when_that_is_answered_or_given_up() {
        let mut opens = Opens::default();
        let wait = |opens: &mut Opens| {
            assert_eq!(opens.add(7), Ticket::Wait);
            let (caller, answer) = oneshot::channel();
            opens.wait(7, caller);
            answer
        };
        opens.add(7);
        opens.opening(7, 1);
        let mut answer = wait(&mut opens);
        assert_eq!(answer.try_recv().unwrap_err(), TryRecvError::Empty);
        assert_eq!(opens.opened(7, 1, false, 0), Need::Nothing);
        assert_eq!(answer.try_recv().unwrap_err(), TryRecvError::Closed);
        assert_eq!(opens.release(7), Need::Release(0));

        assert_eq!(opens.add(7), Ticket::Open);
        opens.opening(7, 2);
        let mut answer = wait(&mut opens);
        assert_eq!(opens.release(7), Need::Release(0));
        assert_eq!(answer.try_recv().unwrap_err(), TryRecvError::Closed);
        assert_eq!(opens.add(7), Ticket::Open);
    }

    #[test]
    fn when_the_registering_open_fails_who_came_by_a_create_registers_anew() {
        let mut opens = Opens::default();
        opens.add(7);
        opens.opening(7, 1);
        opens.created(7, true, 0);
        assert_eq!(opens.opened(7, 1, false, 0), Need::Nothing);
        assert_eq!(opens.release(7), Need::Register);
    }

    #[test]
    fn a_release_names_the_last_registration_that_is_known() {
        let mut opens = Opens::default();
        opens.add(7);
        opens.opening(7, 1);
        opens.opened(7, 1, true, 3);
        assert_eq!(opens.release(7), Need::Release(3));
        assert_eq!(opens.created(7, true, 4), Need::Nothing);
        assert_eq!(opens.created(7, false, 5), Need::Nothing);
        assert_eq!(opens.release(7), Need::Release(5));
        assert_eq!(opens.created(7, false, 6), Need::Release(6));
        opens.created(8, true, 7);
        opens.attached();
        assert_eq!(opens.release(8), Need::Release(0));
    }

    #[test]
    fn a_created_file_that_nobody_uses_is_released() {
        let mut opens = Opens::default();
        assert_eq!(opens.created(7, false, 0), Need::Release(0));
        assert_eq!(opens.created(8, true, 0), Need::Nothing);
        assert_eq!(opens.created(8, false, 0), Need::Nothing, "it is open here");
        assert_eq!(opens.release(8), Need::Release(0));
    }
}
