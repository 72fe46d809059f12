use futures::{FutureExt, StreamExt};

use super::*;
use crate::interest::tests::{attr, entry};
use crate::outbox::{Frames, outbox};
use crate::volume_state::ClientFacts;

/// A session's lease with its slack.
const LEASE: Duration = Duration::from_millis(1250);
const WRITER: u64 = 9;

/// Sessions from 1 on that were last heard at `now`.
struct Scene {
    grants: Grants,
    sessions: Sessions,
    frames: Vec<Frames>,
    now: Instant,
}

impl Scene {
    fn new(clients: u64, inodes_max: usize) -> Self {
        let mut grants = Grants::new(NonZeroUsize::new(inodes_max).unwrap());
        let (mut sessions, mut frames, now) = (Sessions::default(), Vec::new(), Instant::now());
        for session in 1..=clients {
            let (outbox, sent) = outbox();
            let outbox = outbox.confirming(Duration::from_secs(1));
            sessions.attach(session, session, outbox, ClientFacts::default(), now);
            grants.interest.begin(session);
            frames.push(sent);
        }
        Self {
            grants,
            sessions,
            frames,
            now,
        }
    }

    fn grant(&mut self, session: u64, ino: u64, what: What) {
        let post = self.sessions.post(Position::START, self.now);
        self.grants
            .grant(session, Told { ino, what }, &Opens::default(), post);
    }

    fn change(&mut self, by: u64, inos: &[u64]) -> Barrier {
        let post = self.sessions.post(Position::START, self.now);
        self.grants
            .change(inos.iter().copied(), (by, &[]), Barrier::default(), post)
    }

    fn rename(&mut self, by: u64, directory: u64) -> Barrier {
        let post = self.sessions.post(Position::START, self.now);
        let effects = Effects::of(&[attr(directory), entry(directory, "name")]);
        self.grants.outdate(by, &effects, &[], post);
        self.confirmations(by, directory)
    }

    fn confirmations(&mut self, by: u64, directory: u64) -> Barrier {
        let post = self.sessions.post(Position::START, self.now);
        self.grants
            .ask_to_confirm(by, Some(&[Cached::Names(directory)]), post)
    }

    fn awaited(&self, by: u64, ino: u64) -> Vec<u64> {
        sessions(&self.grants.before_showing(by, [ino], self.now))
    }

    fn sent(&mut self) -> Vec<v1::Invalidation> {
        let mut all = Vec::new();
        for frames in &mut self.frames {
            while let Some(Some(frame)) = frames.next().now_or_never() {
                all.extend(frame.unwrap().invalidations);
            }
        }
        all
    }
}

fn leases(granted: &[(u64, u64)]) -> Scene {
    let mut scene = Scene::new(3, 3);
    for (session, ino) in granted {
        scene.grant(*session, *ino, What::LEASE);
    }
    scene
}

fn sessions(barrier: &Barrier) -> Vec<u64> {
    barrier.spans().map(|it| it.session).collect()
}

#[test]
fn a_change_is_hidden_until_each_lease_is_returned_or_has_expired() {
    let mut scene = leases(&[(1, 7), (2, 7), (3, 8)]);
    assert_eq!(sessions(&scene.change(WRITER, &[7])), [1, 2]);
    assert!(scene.awaited(3, 8).is_empty());
    scene.grants.give_back(1, 7);
    assert_eq!(scene.awaited(3, 7), [2]);
    scene.now += LEASE;
    assert!(scene.awaited(3, 7).is_empty());
    scene.grants.prune(scene.now);
    assert!(!scene.grants.is_blocking());
    assert!(scene.grants.is_recalled(7), "the reader may have it open");
    assert_eq!(scene.grants.end_leases(2), [7]);
    assert!(!scene.grants.is_recalled(7));
}

#[test]
fn everything_that_changed_with_or_after_a_leased_inode_waits_for_its_reader() {
    let mut scene = leases(&[(1, 7)]);
    scene.change(WRITER, &[7, 8]);
    assert_eq!(sessions(&scene.change(WRITER, &[8, 9])), [1]);
    assert_eq!(scene.awaited(2, 9), [1]);
}

#[test]
fn a_barrier_does_not_grow_with_the_changes_that_it_inherits() {
    let (mut scene, directory, files) = (leases(&[]), 7, 10..1000);
    for file in files.clone() {
        scene.grant(1, file, What::LEASE);
        scene.grant(2, file, What::LEASE);
        assert_eq!(sessions(&scene.change(WRITER, &[directory, file])), [1, 2]);
    }
    for file in files {
        assert!(!scene.awaited(3, directory).is_empty());
        scene.grants.give_back(1, file);
        scene.grants.give_back(2, file);
    }
    assert!(scene.awaited(3, directory).is_empty());
    assert!(scene.grants.before_all(scene.now).is_empty());
}

#[test]
fn a_reader_does_not_wait_for_itself_after_its_own_change_but_others_do() {
    let mut scene = leases(&[(1, 7)]);
    let barrier = scene.change(1, &[7]);
    scene.grants.delay_reply(5, barrier);
    assert!(scene.grants.before_reply(1, 5).is_empty());
    assert!(scene.awaited(1, 7).is_empty());
    assert_eq!(scene.awaited(2, 7), [1]);
}

#[test]
fn an_inode_that_keeps_changing_is_not_leased_again() {
    let mut scene = leases(&[(1, 7)]);
    let (now, later) = (scene.now, scene.now + CONTENDED_FOR / 2);
    scene.change(WRITER, &[7, 8]);
    assert!(scene.grants.may_lease(2, 8, now), "it had no lease");
    scene.now = later;
    scene.change(WRITER, &[7]);
    assert!(!scene.grants.may_lease(2, 7, now + CONTENDED_FOR));
    assert!(scene.grants.may_lease(2, 7, later + CONTENDED_FOR));
    assert!(!scene.grants.may_lease(1, 7, later + CONTENDED_FOR));
    scene.grants.give_back(1, 7);
    assert!(scene.grants.may_lease(1, 7, later + CONTENDED_FOR));
}

#[test]
fn an_evicted_inode_is_untracked_and_a_change_still_waits_for_its_lease() {
    let mut scene = leases(&[]);
    for ino in 7..=10 {
        scene.grant(1, ino, What::ANY);
    }
    let sent = scene.sent().into_iter();
    let sent = Vec::from_iter(sent.map(|it| (it.ino, it.untracked, it.recalls_read_lease)));
    assert_eq!(sent, [(7, true, false), (7, false, true)]);
    assert_eq!(sessions(&scene.change(WRITER, &[7])), [1]);
}

#[test]
fn the_leases_of_an_earlier_stream_delay_nobody() {
    let mut scene = leases(&[(1, 7)]);
    scene.grants.end_leases(1);
    scene.grant(1, 7, What::ATTR);
    scene.grant(1, 8, What::LEASE);
    assert!(scene.change(WRITER, &[7]).is_empty());
}

#[test]
fn a_confirmation_covers_only_earlier_invalidations_of_its_directory() {
    let mut scene = leases(&[]);
    scene.grant(1, 7, What::ENTRIES);
    assert!(scene.rename(WRITER, 8).is_empty());
    let barriers = [scene.rename(WRITER, 7), scene.rename(WRITER, 7)];
    let sent = scene.sent();
    scene.grants.confirmed(1, &[sent[1].confirm]);
    assert_eq!(barriers.map(|it| it.is_pending(scene.now)), [false, true]);
    assert_eq!(sessions(&scene.confirmations(WRITER, 7)), [1]);
    assert!(scene.sent().is_empty(), "the open request covers it");
    scene.grants.confirmed(1, &[sent[3].confirm]);
    assert!(scene.confirmations(WRITER, 7).is_empty());
}

#[test]
fn the_messages_for_each_published_file_do_not_grow_with_the_clients() {
    for clients in [100, 400] {
        let mut scene = Scene::new(clients, 10);
        for session in 1..=clients {
            scene.grant(session, 7, What::ALL);
        }
        for session in 1..=clients {
            scene.rename(session, 7);
            scene.grant(session, 7, What::ALL);
        }
        assert!(scene.sent().len() as u64 / clients < 80);
    }
}

#[test]
fn a_resumed_fleet_is_waited_for_once_instead_of_being_sent_every_change() {
    let mut scene = Scene::new(100, 10);
    let until = scene.now + LEASE;
    for session in 1..=100 {
        scene.grants.resumed(session, until, Some(until));
    }
    assert!(sessions(&scene.rename(WRITER, 7)).contains(&NOBODY));
    assert_eq!(scene.sent().len(), 2 * FOLLOWERS_MAX);
    scene.now = until;
    assert!(scene.rename(WRITER, 7).is_empty());
}

#[test]
fn a_command_that_keeps_its_own_lease_still_recalls_those_of_others() {
    let mut scene = leases(&[(1, 7), (2, 7)]);
    let (now, post) = (scene.now, scene.sessions.post(Position::START, scene.now));
    let barrier = (scene.grants).change([7].into_iter(), (1, &[7]), Barrier::default(), post);
    assert_eq!(sessions(&barrier), [2]);
    assert_eq!(scene.grants.readers(7, 2), [1]);
    assert!(scene.grants.may_lease(1, 7, now));
    assert!(!scene.grants.may_lease(3, 7, now));

    scene.grants.give_back(2, 7);
    assert_eq!(sessions(&scene.change(WRITER, &[7])), [1]);
    scene.grants.give_back(1, 7);
    assert!(!scene.grants.may_lease(1, 7, now), "another has changed it");
}
