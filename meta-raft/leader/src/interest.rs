//! What which stream was told, so that changes by others invalidate it. Pure: no clock, no I/O.
//!
//! Told is remembered per inode (attributes, content, extended attributes) and per directory (entries: any name, found or
//! not). An inode's bit is dropped when its invalidation is sent; interest in a directory's entries stays, since an
//! invalidation names one entry and the others may still be cached. Memory is bounded: the inode that was longest not told
//! is forgotten, and everybody who was told hears that it is no longer tracked.
//!
//! A stream that resumes a session may follow everything for a while: what the session was told on an earlier stream, perhaps by
//! another node, is not known here, and a kernel behind it may still go by it.

use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_proto::v1;
use meta_core::Touched;

use crate::grants::table::{Holders, Table};

/// A stream: a session's attachment to this node.
pub type StreamId = u64;

/// Kinds of knowledge about an inode, as bits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct What(u8);

impl What {
    /// Attributes.
    pub const ATTR: Self = Self(1);
    /// Extents and inline data.
    pub const CONTENT: Self = Self(2);
    /// Extended attributes.
    pub const XATTR: Self = Self(4);
    /// Entries of the directory.
    pub const ENTRIES: Self = Self(8);
    pub(crate) const ALL: Self =
        Self(Self::ATTR.0 | Self::CONTENT.0 | Self::XATTR.0 | Self::ENTRIES.0);
    /// The read lease, which is recalled instead of invalidated.
    pub(crate) const LEASE: Self = Self(16);
    pub(crate) const ANY: Self = Self::ALL.and(Self::LEASE);
    pub(crate) const NONE: Self = Self(0);

    pub(crate) fn kind(bit: usize) -> Self {
        Self(1 << bit)
    }

    pub(crate) fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Both.
    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(crate) fn and_if(self, is_so: bool, other: Self) -> Self {
        if is_so { self.and(other) } else { self }
    }

    pub(crate) fn has(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

/// Something that a reply tells: about which inode, and what of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Told {
    /// The inode.
    pub ino: u64,
    /// What of it.
    pub what: What,
}

/// How an inode has been used lately. It decides only how much is sent, never whether.
#[derive(Default)]
pub(crate) struct Usage {
    /// Who was told last, and when by [`Interest::clock`], oldest first.
    askers: Vec<(StreamId, u32)>,
    /// Changes of entries that were sent to a crowd since it was last dropped.
    fanned_out: u8,
    /// All but the askers were sent "all names", and still count as told: the next change says that once more, and no more.
    has_dropped: bool,
}

impl Usage {
    fn asked_at(&self, stream: StreamId) -> Option<u32> {
        Some(self.askers.iter().find(|it| it.0 == stream)?.1)
    }

    /// Counts a change of entries. Returns whether all but the askers lose their interest with it.
    fn sheds(&mut self, holders: usize) -> bool {
        self.fanned_out += u8::from(holders > CROWD);
        let sheds = std::mem::take(&mut self.has_dropped) || self.fanned_out >= FAN_OUTS_MAX;
        if sheds {
            self.fanned_out = 0;
        }
        sheds
    }
}

/// The part of a command's effects that concerns one inode.
#[derive(Default, Clone)]
struct Effect {
    /// What is outdated as a whole.
    what: What,
    /// Single entries that changed.
    names: Vec<Bytes>,
    /// Its attributes after the command, if they may be sent along.
    current: Option<v1::Attr>,
}

/// What one command touched, by inode. A command touches a handful, so a list is searched faster than a map.
#[derive(Default, Clone)]
pub struct Effects(Vec<(u64, Effect)>);

impl Effects {
    /// Gathers by inode.
    pub fn of(touched: &[Touched]) -> Self {
        let mut effects = Self::default();
        for touched in touched {
            match touched {
                Touched::Inode {
                    ino,
                    attr,
                    content,
                    xattr,
                } => {
                    let effect = effects.entry(ino.0);
                    effect.what = effect
                        .what
                        .and_if(*attr, What::ATTR)
                        .and_if(*content, What::CONTENT)
                        .and_if(*xattr, What::XATTR);
                }
                Touched::Entry { parent, name } => {
                    // A clone would keep the whole frame or log entry in memory, with its inline
                    // data, and the effects of thousands of commands are remembered.
                    let name = Bytes::copy_from_slice(name);
                    effects.entry(parent.0).names.push(name);
                }
            }
        }
        effects
    }

    /// Of inodes that somebody has begun to hold: anything may change at any moment.
    pub fn held(inos: &[u64]) -> Self {
        let effect = Effect {
            what: What::ALL,
            ..Effect::default()
        };
        Self(inos.iter().map(|ino| (*ino, effect.clone())).collect())
    }

    /// Of the files that the delegation of their directory has begun to cover.
    pub(crate) fn covered(inos: impl Iterator<Item = u64>) -> Self {
        let effect = Effect {
            what: What::ATTR,
            ..Effect::default()
        };
        Self(inos.map(|ino| (ino, effect.clone())).collect())
    }

    /// The inodes that were given to [`Effects::held`]. No change outdates all entries at once.
    pub(crate) fn delegated(&self) -> impl Iterator<Item = u64> {
        let held = self.0.iter().filter(|(_, effect)| effect.what == What::ALL);
        held.map(|(ino, _)| *ino)
    }

    /// Lets the invalidation of a touched inode carry its new attributes.
    pub(crate) fn carry(&mut self, attr: v1::Attr) {
        if let Some((_, effect)) = self.0.iter_mut().find(|(ino, _)| *ino == attr.ino) {
            effect.current = Some(attr);
        }
    }

    pub(crate) fn inos(&self) -> impl Iterator<Item = u64> + Clone {
        self.0.iter().map(|(ino, _)| *ino)
    }

    /// The inodes of which neither the content nor an entry has changed.
    pub(crate) fn with_same_content(&self) -> impl Iterator<Item = u64> {
        let is_same = |it: &Effect| !it.what.has(What::CONTENT) && it.names.is_empty();
        self.0
            .iter()
            .filter(move |it| is_same(&it.1))
            .map(|it| it.0)
    }

    /// The entries that have changed in a directory.
    pub(crate) fn names(&self, directory: u64) -> impl Iterator<Item = &Bytes> {
        let effects = self.0.iter().filter(move |(ino, _)| *ino == directory);
        effects.flat_map(|(_, effect)| &effect.names)
    }

    fn entry(&mut self, ino: u64) -> &mut Effect {
        let found = self.0.iter().position(|(known, _)| *known == ino);
        let at = found.unwrap_or_else(|| {
            self.0.push((ino, Effect::default()));
            self.0.len() - 1
        });
        &mut self.0[at].1
    }
}

/// Who was told what, of one volume.
pub struct Interest {
    pub(crate) table: Table<Usage>,
    /// Streams that are sent every change until then.
    followers: Vec<(StreamId, Instant)>,
    /// Of the term, at the last [`Interest::tick`].
    age: Duration,
}

/// Clients of which it is remembered when they asked about an inode.
const ASKERS_MAX: usize = 8;

/// A directory with more holders than this sends each of them at most [`FAN_OUTS_MAX`] changes for
/// one request. Otherwise a fleet that publishes into one directory would cause quadratic traffic.
const CROWD: usize = 2 * ASKERS_MAX;
const FAN_OUTS_MAX: u8 = 16;

/// A client that was told of a directory within this time is at work in it.
const ACTIVE_MS: u32 = 1500;

impl Interest {
    /// Remembers at most `inodes_max` inodes.
    pub fn new(inodes_max: NonZeroUsize) -> Self {
        Self {
            table: Table::new(inodes_max),
            followers: Vec::new(),
            age: Duration::ZERO,
        }
    }

    /// The term has lasted so long.
    pub fn tick(&mut self, age: Duration) {
        self.age = self.age.max(age);
    }

    /// Milliseconds of the term. They wrap after 49 days, which can delay a grant by seconds.
    fn clock(&self) -> u32 {
        self.age.as_millis() as u32
    }

    /// Whether another stream than `by` was told of the inode `within` this time before the last tick.
    pub fn is_asked_about(&self, ino: u64, by: StreamId, within: Duration) -> bool {
        let mut askers = self.table.usage(ino).into_iter().flat_map(|it| &it.askers);
        askers.any(|&(stream, at)| {
            stream != by
                && self.table.get(stream, ino).has(What::ALL)
                && u128::from(self.clock().wrapping_sub(at)) <= within.as_millis()
        })
    }

    /// Everybody but `by` is to forget what he knows of the inode. They stay told: an answer that is on its way is
    /// corrected by the change that comes.
    pub fn drop_copies(
        &mut self,
        ino: u64,
        by: Option<StreamId>,
        mut send: impl FnMut(StreamId, v1::Invalidation),
    ) {
        let followers = self.followers.iter().map(|it| (it.0, What::ALL));
        for (stream, what) in followers.chain(self.table.holders(ino, What::ALL)) {
            if Some(stream) != by {
                send(stream, everything(ino, what));
            }
        }
        if let Some(usage) = self.table.usage_mut(ino) {
            usage.askers.retain(|it| Some(it.0) == by);
            usage.has_dropped = true;
        }
    }

    /// A stream begins.
    pub fn begin(&mut self, stream: StreamId) {
        self.table.begin(stream);
    }

    /// The stream is sent every change until then, whether it was told or not.
    pub fn follow_all(&mut self, stream: StreamId, until: Instant) {
        self.followers.retain(|it| it.0 != stream);
        self.followers.push((stream, until));
    }

    pub(crate) fn followers(&self) -> usize {
        self.followers.len()
    }

    pub(crate) fn expire_followers(&mut self, now: Instant) {
        self.followers.retain(|(_, until)| now < *until);
    }

    /// A stream ended. What it was told is dropped when it is met: walking through all inodes would hold up everybody.
    pub fn end(&mut self, stream: StreamId) {
        self.table.end(stream);
        self.followers.retain(|(follower, _)| *follower != stream);
    }

    /// `stream` is told. What has to be forgotten for it is invalidated through `send`.
    pub fn tell(
        &mut self,
        stream: StreamId,
        told: Told,
        mut send: impl FnMut(StreamId, v1::Invalidation),
    ) {
        let (ino, holders) = self.grant(stream, told).unwrap_or_default();
        for (holder, what) in holders {
            send(holder, untracked(ino, what));
        }
    }

    /// Like [`Interest::tell`], but returns what had to be forgotten.
    pub(crate) fn grant(&mut self, stream: StreamId, told: Told) -> Option<(u64, Holders)> {
        let clock = self.clock();
        let evicted = self.table.grant(stream, told.ino, told.what);
        if let Some(Usage { askers, .. }) = self.table.usage_mut(told.ino) {
            askers.retain(|it| it.0 != stream);
            if askers.len() == ASKERS_MAX {
                askers.remove(0);
            }
            askers.reserve_exact(1);
            askers.push((stream, clock));
        }
        evicted
    }

    /// Sends invalidations of a command's effects to all streams but `by`, which made the change. `crowded` streams are sent
    /// "all names" once instead of name after name, so that the queue of a client that does not read stays bounded.
    pub fn change(
        &mut self,
        by: Option<StreamId>,
        effects: &Effects,
        now: Instant,
        crowded: impl Fn(StreamId) -> bool,
        mut send: impl FnMut(StreamId, v1::Invalidation),
    ) {
        let clock = self.clock();
        self.expire_followers(now);
        for (ino, effect) in &effects.0 {
            for &(stream, _) in self.followers.iter().filter(|it| Some(it.0) != by) {
                if let Some((message, _)) = invalidate(*ino, effect, What::ALL, crowded(stream)) {
                    send(stream, message);
                }
            }
            let has_names = !effect.names.is_empty();
            let holders = self
                .table
                .holders(*ino, effect.what.and_if(has_names, What::ENTRIES));
            let Some(usage) = self.table.usage_mut(*ino) else {
                continue;
            };
            let sheds = has_names && usage.sheds(holders.len());
            let mut lost = Vec::new();
            for (stream, what) in holders.into_iter().filter(|it| Some(it.0) != by) {
                let asked = usage.asked_at(stream);
                let at_once = sheds && asked.is_none() || crowded(stream);
                let Some((mut message, mut outdated)) = invalidate(*ino, effect, what, at_once)
                else {
                    continue;
                };
                if self.followers.iter().any(|it| it.0 == stream) {
                    // It was sent the names above, and still caches the others.
                    outdated = outdated.without(What::ENTRIES);
                } else {
                    // A client that is at work in the directory would ask for them at once.
                    let is_active = asked.is_some_and(|at| clock.wrapping_sub(at) < ACTIVE_MS);
                    if is_active && message.attr && !message.all_names && effect.current.is_some() {
                        message.current = effect.current;
                        outdated = outdated.without(What::ATTR);
                    }
                    send(stream, message);
                }
                lost.push((stream, outdated));
            }
            self.table.revoke(*ino, lost);
        }
    }

    /// As [`Interest::change`], for one stream only: a change that happened between a read and the moment when its answer is
    /// told. The stream stays told: the change may be its own, whose answer is on its way and is no older than this.
    pub fn change_for(
        &self,
        stream: StreamId,
        effects: &Effects,
        mut send: impl FnMut(v1::Invalidation),
    ) {
        for (ino, effect) in &effects.0 {
            let what = self.table.get(stream, *ino);
            if let Some((message, _)) = invalidate(*ino, effect, what, false) {
                // Another reply may already have shown the client this change.
                send(v1::Invalidation {
                    exact: false,
                    ..message
                });
            }
        }
    }

    /// Number of inodes that somebody was told about.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Nobody was told anything.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// All that a holder was told about an inode.
pub fn everything(ino: u64, what: What) -> v1::Invalidation {
    v1::Invalidation {
        position: None,
        ino,
        attr: what.has(What::ATTR),
        content: what.has(What::CONTENT),
        names: Vec::new(),
        all_names: what.has(What::ENTRIES),
        xattr: what.has(What::XATTR),
        ..Default::default()
    }
}

/// Says that a holder will not hear of changes of the inode any more, although it has not changed.
pub(crate) fn untracked(ino: u64, what: What) -> v1::Invalidation {
    v1::Invalidation {
        untracked: true,
        ..everything(ino, what)
    }
}

/// What the holder of `what` has to be sent for the effect, if anything, and what it then forgets
/// as a whole. `at_once`: it is to drop all names instead of those that changed.
fn invalidate(
    ino: u64,
    effect: &Effect,
    what: What,
    at_once: bool,
) -> Option<(v1::Invalidation, What)> {
    let names = what.has(What::ENTRIES) && !effect.names.is_empty();
    let all_names = names && at_once;
    let outdated = What(what.0 & effect.what.0).and_if(all_names, What::ENTRIES);
    let mut message = everything(ino, outdated);
    if names && !all_names {
        message.names = effect.names.clone();
        message.exact = true;
    }
    (names || outdated != What::NONE).then_some((message, outdated))
}

#[cfg(test)]
pub(crate) mod tests {
    use heliofs_proto::ids::Ino;

    use super::*;

    type Sent = Vec<(StreamId, v1::Invalidation)>;

    fn interest(inodes_max: usize) -> Interest {
        let mut interest = Interest::new(NonZeroUsize::new(inodes_max).unwrap());
        (1..=3).for_each(|stream| interest.begin(stream));
        interest
    }

    fn tell(
        interest: &mut Interest,
        stream: StreamId,
        ino: u64,
        what: What,
    ) -> Vec<(StreamId, u64)> {
        let mut sent = Vec::new();
        interest.tell(stream, Told { ino, what }, |stream, message| {
            sent.push((stream, message.ino))
        });
        sent
    }

    fn change(interest: &mut Interest, by: Option<StreamId>, touched: &[Touched]) -> Sent {
        change_at(interest, by, touched, Instant::now(), false)
    }

    fn change_at(
        interest: &mut Interest,
        by: Option<StreamId>,
        touched: &[Touched],
        now: Instant,
        crowded: bool,
    ) -> Sent {
        let mut sent = Vec::new();
        let send = |stream, message| sent.push((stream, message));
        interest.change(by, &Effects::of(touched), now, |_| crowded, send);
        sent
    }

    fn streams(sent: &Sent) -> Vec<StreamId> {
        sent.iter().map(|(stream, _)| *stream).collect()
    }

    pub(crate) fn attr(ino: u64) -> Touched {
        Touched::Inode {
            ino: Ino(ino),
            attr: true,
            content: false,
            xattr: false,
        }
    }

    pub(crate) fn entry(parent: u64, name: &'static str) -> Touched {
        Touched::Entry {
            parent: Ino(parent),
            name: Bytes::from(name),
        }
    }

    #[test]
    fn a_remembered_name_does_not_keep_its_frame_in_memory() {
        let frame = Bytes::from(vec![b'a'; 1 << 20]);
        let effects = Effects::of(&[Touched::Entry {
            parent: Ino(5),
            name: frame.slice(..3),
        }]);
        assert!(frame.is_unique());
        assert_eq!(effects.0[0].1.names, [Bytes::from("aaa")]);
    }

    #[test]
    fn only_others_who_were_told_are_invalidated_and_only_once() {
        let mut interest = interest(10);
        tell(&mut interest, 1, 7, What::ATTR);
        tell(&mut interest, 2, 7, What::ATTR);
        tell(&mut interest, 3, 7, What::XATTR);
        let sent = change(&mut interest, Some(1), &[attr(7)]);
        assert_eq!(streams(&sent), [2]);
        assert!(sent[0].1.attr && !sent[0].1.content && !sent[0].1.xattr);
        assert!(change(&mut interest, Some(1), &[attr(7)]).is_empty());
        tell(&mut interest, 2, 7, What::ATTR);
        let sent = change(&mut interest, None, &[attr(7)]);
        assert_eq!(streams(&sent), [1, 2]);
    }

    #[test]
    fn a_resumed_stream_hears_of_everything_for_a_while() {
        let mut interest = interest(10);
        let now = Instant::now();
        let until = now + Duration::from_secs(1);
        interest.follow_all(1, until);
        interest.follow_all(2, until);
        tell(&mut interest, 1, 7, What::ATTR);
        let heard = |interest: &mut Interest, by, now| -> Vec<_> {
            let sent = change_at(interest, by, &[attr(7), entry(5, "a")], now, false);
            sent.iter().map(|(stream, it)| (*stream, it.ino)).collect()
        };
        let sent = heard(&mut interest, Some(2), now);
        assert_eq!(sent, [(1, 7), (1, 5)], "once each, and not by its own");
        interest.end(2);
        assert_eq!(heard(&mut interest, None, now), [(1, 7), (1, 5)]);
        assert_eq!(heard(&mut interest, None, until), []);
    }

    #[test]
    fn interest_in_entries_outlives_the_invalidation_of_one_name() {
        let mut interest = interest(10);
        tell(&mut interest, 1, 5, What::ENTRIES);
        for name in ["a", "b"] {
            let sent = change(&mut interest, None, &[entry(5, name), attr(5)]);
            assert_eq!(sent.len(), 1);
            assert_eq!(sent[0].1.names, [name]);
            assert!(!sent[0].1.attr);
        }
        let sent = change_at(&mut interest, None, &[entry(5, "c")], Instant::now(), true);
        assert!(sent[0].1.all_names && sent[0].1.names.is_empty());
        assert!(change(&mut interest, None, &[entry(5, "d")]).is_empty());
        assert!(interest.is_empty());
    }

    #[test]
    fn what_is_forgotten_for_lack_of_room_is_invalidated() {
        let mut interest = interest(2);
        assert_eq!(tell(&mut interest, 1, 10, What::ATTR), []);
        assert_eq!(tell(&mut interest, 2, 10, What::ENTRIES), []);
        assert_eq!(tell(&mut interest, 1, 11, What::ATTR), []);
        assert_eq!(tell(&mut interest, 1, 12, What::ATTR), [(1, 10), (2, 10)]);
        assert_eq!(tell(&mut interest, 1, 11, What::ATTR), []);
        assert_eq!(tell(&mut interest, 1, 13, What::ATTR), [(1, 12)]);
        assert_eq!(interest.len(), 2);
    }

    #[test]
    fn a_stream_that_ended_is_sent_nothing_and_forgotten() {
        let mut interest = interest(10);
        tell(&mut interest, 1, 7, What::ATTR);
        interest.end(1);
        assert!(change(&mut interest, None, &[attr(7)]).is_empty());
        assert!(interest.is_empty());
    }

    #[test]
    fn a_late_answer_is_followed_up_for_its_stream_alone() {
        let mut interest = interest(10);
        tell(&mut interest, 1, 7, What::ATTR.and(What::CONTENT));
        tell(&mut interest, 2, 7, What::ATTR);
        let mut sent = Vec::new();
        interest.change_for(1, &Effects::of(&[attr(7)]), |message| sent.push(message));
        assert_eq!(sent.len(), 1);
        assert!(sent[0].attr && !sent[0].content);
        let sent = change(&mut interest, None, &[attr(7)]);
        let streams = streams(&sent);
        assert_eq!(streams, [1, 2], "what changes later is told to it as well");
    }
}
