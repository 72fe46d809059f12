//! What a dead session costs the others, under its own leader and under the next ones.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::FutureExt;
use heliofs_proto::ids::{ALL_DIRECTORIES, ALL_HOLDS, ClusterId};
use meta_core::{Corruption, View};

use super::*;
use crate::claims::KEPT_FOR;
use crate::gather::Stop;
use crate::grants::Cached;
use crate::grants::requests::Request;
use crate::hub::{Hub, SessionTimings, VolumeSessions};
use crate::interest::tests::entry;

mod fenced;

const SECOND: Duration = Duration::from_secs(1);

/// The records of a volume with two sessions.
#[derive(Clone, Default)]
struct Log {
    volume: v1::Volume,
    records: BTreeMap<Bytes, Bytes>,
    sessions: [u64; 2],
    time: i64,
    taken_back: Option<u64>,
    silence_discarded: Position,
}

fn settings(core_level: u32) -> Option<v1::VolumeSettings> {
    Some(v1::VolumeSettings {
        core_level,
        ..Default::default()
    })
}

impl Log {
    /// The sessions begin at `core_level`, and the volume has claims afterwards.
    fn new(core_level: u32) -> Self {
        let mut log = Self::default();
        log.run(Op::VolumeInit(v1::VolumeInit {
            settings: settings(core_level),
            ..Default::default()
        }));
        let begin = || Op::SessionBegin(v1::SessionBegin { cluster_id: 1 });
        log.sessions = [log.run(begin()), log.run(begin())];
        let settings = settings(meta_core::claims::CORE_LEVEL);
        log.run(Op::SettingsUpdate(v1::SettingsUpdate { settings }));
        log
    }

    fn run(&mut self, op: Op) -> u64 {
        let command = v1::Command {
            volume: 1,
            op: Some(op),
            ..Default::default()
        };
        self.time += 1;
        let stamp = meta_core::Stamp {
            time: UnixNanos(self.time),
        };
        let applied = meta_core::apply(&self.records, stamp, &command).unwrap();
        assert_eq!(applied.reply.error(), FsError::None);
        for change in applied.changes {
            match change.new {
                Some(new) => self.records.insert(change.key, new),
                None => self.records.remove(&change.key),
            };
        }
        applied.reply.attr.map_or(applied.reply.value, |it| it.ino)
    }

    fn make(&mut self, parent: u64, name: &'static str, kind: FileKind) -> u64 {
        let (name, kind) = (name.into(), kind as i32);
        self.run(Op::Create(v1::Create {
            parent,
            name,
            kind,
            ..Default::default()
        }))
    }

    /// A leader that has heard neither session for longer than a lease.
    fn lead(self) -> (Hub, Arc<VolumeSessions>) {
        let timings = SessionTimings {
            timeout: 3600 * SECOND,
            lease: SECOND,
        };
        let hub = Hub::new(self, timings);
        hub.begin(1, Instant::now() - 2 * SECOND).unwrap();
        let volume = hub.volumes().remove(0);
        (hub, volume)
    }

    fn elect(&self, now: Instant) -> VolumeState {
        let mut soft = soft(&self.sessions, now);
        soft.saw_settings(settings(meta_core::claims::CORE_LEVEL));
        soft.inherit(&self.records, VolumeId(1), &SessionTimings::default(), true)
            .unwrap();
        soft
    }

    fn tick(&mut self, soft: &mut VolumeState, now: Instant) {
        soft.review_claims(&SessionTimings::default(), now);
        let notes = soft.claims.take_notes();
        self.run(Op::Yielded(v1::Yield {
            notes: notes.clone(),
            ..Default::default()
        }));
        soft.notes_committed(&notes, now);
    }
}

impl crate::Records for Log {
    fn read(&self, read: &mut dyn FnMut(&dyn View)) {
        read(&self.records);
    }

    fn cluster_id(&self) -> Option<ClusterId> {
        Some(ClusterId(1))
    }

    fn volumes(&self) -> Vec<v1::Volume> {
        vec![v1::Volume {
            id: 1,
            ..self.volume.clone()
        }]
    }

    fn volume(&self, _: VolumeId) -> Option<v1::Volume> {
        self.volumes().pop()
    }

    fn taken_back(&self, _: VolumeId) -> Result<Option<u64>, Corruption> {
        Ok(self.taken_back)
    }

    fn silence_discarded(&self, _: VolumeId) -> Result<Position, Corruption> {
        Ok(self.silence_discarded)
    }

    fn tell_elsewhere(
        &self,
        _: VolumeId,
        _: &mut [(u64, crate::reads::Answer)],
    ) -> Result<(), Corruption> {
        Ok(())
    }
}

fn resume(soft: &mut VolumeState, session: u64, locks: &[v1::Lock], now: Instant) -> Frames {
    let facts = ClientFacts {
        takes_leases: true,
        ..Default::default()
    };
    let frames = attach_as(soft, session, facts, now);
    let _ = soft
        .reassert(session, &[], locks)
        .and(soft.settle(session, now));
    frames
}

fn lock_of(ino: u64) -> v1::Lock {
    v1::Lock {
        ino,
        ..write_lock(false)
    }
}

#[tokio::test]
async fn a_new_leader_delays_only_the_locks_that_an_absent_session_may_have() {
    let (mut log, now) = (Log::new(meta_core::claims::CORE_LEVEL), Instant::now());
    let [dead, alive] = log.sessions;
    let mut soft = log.elect(now);
    let mut frames = resume(&mut soft, dead, &[], now);
    for ino in [7, 8] {
        assert!(soft.lock(ticket(dead, ino), &lock_of(ino), now).is_none());
    }
    log.tick(&mut soft, now);
    assert_eq!(drain(&mut frames).await, [Err(7), Err(8)]);
    assert!(soft.lock(ticket(dead, 9), &lock_of(7), now).is_some());
    let unlock = v1::Lock {
        kind: LockKind::Unlock as i32,
        ..lock_of(8)
    };
    assert!(soft.lock(ticket(dead, 10), &unlock, now).is_some());
    let now = now + KEPT_FOR;
    log.tick(&mut soft, now);

    let mut soft = log.elect(now);
    let mut frames = resume(&mut soft, alive, &[], now);
    for ino in [7, 8] {
        assert!(soft.lock(ticket(alive, ino), &lock_of(ino), now).is_none());
    }
    log.tick(&mut soft, now);
    assert_eq!(drain(&mut frames).await, [Err(8)]);
    let _ = soft.end_session(dead, now);
    log.tick(&mut soft, now);
    assert_eq!(drain(&mut frames).await, [Err(7)]);
}

#[tokio::test]
async fn a_lock_waits_until_its_claim_can_commit() {
    let (mut log, now) = (Log::new(meta_core::claims::CORE_LEVEL), Instant::now());
    let (mut soft, session) = (log.elect(now), log.sessions[0]);
    let mut frames = resume(&mut soft, session, &[], now);
    assert!(soft.lock(ticket(session, 1), &lock_of(7), now).is_none());
    let notes = soft.claims.take_notes();
    soft.claims.failed(notes);
    assert_eq!(soft.locks.table.held(session), 0);
    assert!(soft.claims.begin_writing());
    log.tick(&mut soft, now);
    assert_eq!(next(&mut frames).await.responses[0].error(), FsError::None);
    assert!(log.elect(now).claims.is_in_doubt(7));
}

#[test]
fn after_a_promotion_every_leader_waits_for_sessions_that_have_not_reported_their_locks() {
    let (mut log, mut now) = (Log::new(meta_core::claims::CORE_LEVEL), Instant::now());
    log.run(Op::EpochBegin(v1::EpochBegin {
        epoch: 2,
        ..Default::default()
    }));
    for session in log.sessions {
        let mut soft = log.elect(now);
        assert!(soft.claims.is_in_doubt(7));
        now += 5 * SECOND;
        resume(&mut soft, session, &[lock_of(session)], now);
        log.tick(&mut soft, now);
    }
    let claims = log.elect(now).claims;
    assert!(log.sessions.iter().all(|it| claims.is_in_doubt(*it)) && !claims.is_in_doubt(7));
}

#[test]
fn a_directory_is_delegated_without_its_files_while_a_session_is_absent() {
    let now = Instant::now();
    let mut soft = soft(&[1, 2], now);
    let facts = ClientFacts {
        takes_directories: true,
        ..Default::default()
    };
    let _frames = attach_as(&mut soft, 1, facts, now);
    let _ = soft.settle(1, now);
    assert!(soft.may_hold_directory((1, 101), 7, now) && !soft.granting().may_cover(1, 8, now));
    let _ = soft.end_session(2, now);
    assert!(soft.granting().may_cover(1, 8, now));
}

#[test]
fn silence_adds_up_across_leaders_until_the_session_is_heard() {
    let (mut log, mut now) = (Log::new(meta_core::claims::CORE_LEVEL), Instant::now());
    let [dead, late] = log.sessions;
    let mut soft = log.elect(now);
    now += 20 * SECOND;
    log.tick(&mut soft, now);
    resume(&mut soft, late, &[], now);
    assert!(soft.claims.is_resetting(late));
    log.tick(&mut soft, now);
    assert!(!soft.claims.is_resetting(late));
    let mut soft = log.elect(now);
    assert!(soft.expired(now + 9 * SECOND, TIMEOUT).is_empty());
    assert_eq!(soft.expired(now + 10 * SECOND, TIMEOUT), [dead]);
}

#[tokio::test]
async fn a_session_from_before_the_index_may_hold_anything_until_it_is_indexed() {
    let (mut log, now) = (
        Log::new(meta_core::limits::CORE_LEVEL_MOUNTS),
        Instant::now(),
    );
    let mut soft = log.elect(now);
    for session in log.sessions {
        let mut frames = resume(&mut soft, session, &[lock_of(session)], now);
        log.tick(&mut soft, now);
        log.tick(&mut soft, now);
        assert!(log.elect(now).claims.is_in_doubt(7));
        let recall = next(&mut frames).await.recalls[0];
        assert_eq!(recall.ino, ALL_HOLDS);
        soft.return_lease(session, recall);
        log.tick(&mut soft, now);
    }
    let claims = log.elect(now).claims;
    assert!(claims.is_in_doubt(log.sessions[0]) && !claims.is_in_doubt(7));
}

#[test]
fn the_end_of_a_stream_does_not_restart_the_session_timeout() {
    let now = Instant::now();
    let (mut soft, _frames) = one(now);
    soft.detach(1, 101, now + 20 * SECOND);
    assert_eq!(soft.expired(now + TIMEOUT, TIMEOUT), [1]);
}

#[test]
fn an_evicted_session_cannot_resume_and_delays_only_the_names_that_it_cached() {
    let now = Instant::now();
    let mut soft = soft(&[1, 2], now);
    assert!(soft.attach(
        1,
        101,
        outbox().0.confirming(SECOND),
        ClientFacts::default(),
        now
    ));
    soft.tell(101, Position::START, &told(7, What::ENTRIES), &mut None);
    assert_eq!(soft.begin_eviction(1, now), Some(now));
    assert!(!soft.attach(1, 102, outbox().0, ClientFacts::default(), now));
    let waits = [7, 8].map(|directory| {
        let (op, touched) = (Op::Unlink(v1::Unlink::default()), entry(directory, "name"));
        let _ = soft.applied(
            &applied(directory, 2, op, v1::Reply::default(), vec![touched]),
            now,
        );
        !soft
            .ask_to_confirm(2, Some(&[Cached::Names(directory)]), now)
            .is_empty()
    });
    assert_eq!(waits, [true, false]);
}

#[test]
fn an_absent_session_keeps_only_orphans_that_it_can_know() {
    let now = Instant::now();
    let mut soft = soft(&[1, 2], now);
    resume(&mut soft, 1, &[], now);
    let create = Op::Create(v1::Create {
        kind: FileKind::File as i32,
        ..Default::default()
    });
    let created = v1::Reply {
        created: true,
        ..reply_about(1, 8)
    };
    let _ = soft.applied(&applied(1, 1, create, created, Vec::new()), now);
    for ino in [7, 8] {
        let reply = v1::Reply {
            orphaned: true,
            ..reply_about(ino, ino)
        };
        let mut item = applied(ino, 1, Op::Unlink(v1::Unlink::default()), reply, Vec::new());
        item.command.to_mut().acknowledged_below = 2;
        let _ = soft.applied(&item, now);
    }
    assert_eq!(soft.begin_reaps(9, now), [8]);

    soft.open(1, 6).unwrap();
    assert!(soft.begin_survey(1, now).is_none(), "reports may follow");
    let survey = soft.begin_survey(1, now + 5 * SECOND).unwrap();
    assert_eq!((survey.absent, survey.open), (vec![2], vec![6]));
    resume(&mut soft, 2, &[], now + 5 * SECOND);
    assert!(soft.survey.is_outdated);
    assert_eq!(soft.begin_reaps(9, now + TIMEOUT), [7]);
}

#[test]
fn the_end_of_an_absent_session_delays_neither_a_survey_nor_the_reaper() {
    let began = Instant::now();
    let (mut soft, now) = (soft(&[1, 2], began), began + 5 * SECOND);
    soft.orphans_found([7], false);
    let _ = soft.end_session(1, now);
    assert_eq!(soft.begin_survey(1, now).unwrap().absent, [2]);
    assert!(soft.begin_reaps(9, now).is_empty());
    assert!(soft.end_session(2, now).reap);
    assert_eq!(soft.begin_reaps(9, now), [7]);
}

#[test]
fn a_file_stays_in_its_tree_when_its_link_elsewhere_is_removed() {
    let mut log = Log::new(meta_core::claims::CORE_LEVEL);
    let [top, parent] = ["a", "b"].map(|name| log.make(1, name, FileKind::Directory));
    let [ino, unrelated] = [top, parent].map(|it| log.make(it, "file", FileKind::File));
    log.run(Op::Link(v1::Link {
        ino,
        parent,
        name: "link".into(),
    }));
    log.run(Op::Unlink(v1::Unlink {
        parent,
        name: "link".into(),
        directory: false,
    }));
    let mut trees = crate::delegations::trees::Trees::new(VolumeId(1), &[top]);
    assert!(trees.find(&log.records, ino).unwrap().is_some());
    assert!(trees.find(&log.records, unrelated).unwrap().is_none());
}

#[tokio::test]
async fn an_old_file_of_a_dead_session_in_a_large_directory_is_in_no_other_tree() {
    let mut log = Log::new(meta_core::claims::CORE_LEVEL);
    let [top, parent] = ["a", "b"].map(|name| log.make(1, name, FileKind::Directory));
    let [ino, unrelated] = [top, parent].map(|it| log.make(it, "file", FileKind::File));
    let filler = log.make(parent, "filler", FileKind::File);
    for (name, ino) in [ino].into_iter().chain([filler; 5000]).enumerate() {
        let name = name.to_string().into();
        log.run(Op::Link(v1::Link { ino, parent, name }));
    }
    log.run(Op::Unlink(v1::Unlink {
        parent,
        name: "0".into(),
        directory: false,
    }));
    let session = log.sessions[0];
    log.run(Op::Hold(v1::Hold {
        session,
        inos: vec![ino, unrelated],
        ..Default::default()
    }));
    let (_hub, volume) = log.lead();
    let whose = crate::delegations::trees::Whose::Only(session);
    // The second search begins at the bookmarks of the first.
    for (top, inside) in [
        (top, vec![ino]),
        (top, vec![ino]),
        (1, vec![ino, unrelated]),
        (filler, vec![]),
    ] {
        let held = volume.delegations(whose, &[top], |_| true).await.unwrap();
        assert_eq!(Vec::from_iter(held.iter().map(|it| it.ino)), inside);
    }
}

#[tokio::test]
async fn work_on_a_tree_waits_only_for_dead_sessions_with_a_delegation_there() {
    let mut log = Log::new(meta_core::claims::CORE_LEVEL);
    let [used, unrelated] = ["a", "b"].map(|name| log.make(1, name, FileKind::Directory));
    let (session, inos) = (
        log.sessions[0],
        vec![log.make(used, "c", FileKind::Directory)],
    );
    let covered = log.make(inos[0], "file", FileKind::File);
    log.run(Op::Hold(v1::Hold {
        session,
        inos,
        ..Default::default()
    }));
    let (_hub, volume) = log.lead();
    for (below, awaited) in [
        (1, vec![session]),
        (used, vec![session]),
        (covered, vec![session]),
        (unrelated, vec![]),
    ] {
        let ask = v1::StoreAll {
            below,
            ..Default::default()
        };
        let stored = crate::gather::store_for_copy(&volume, &ask, Instant::now()).await;
        assert_eq!(stored.unwrap().sessions, awaited);
        let waits = volume
            .soft()
            .recalling()
            .recall_from(0, ALL_DIRECTORIES, |_| true);
        let returned = volume.directories_returned(waits, below).now_or_never();
        assert_eq!(returned.is_some(), awaited.is_empty());
    }
}

#[tokio::test]
async fn a_copy_asks_only_the_live_sessions_that_may_hold_something_back_in_its_tree() {
    // The larger tree is not walked, and its index has several pages.
    for (links, delegations) in [(0, 1), (2100, 600)] {
        let mut log = Log::new(meta_core::claims::CORE_LEVEL);
        let [top, elsewhere] = ["a", "b"].map(|name| log.make(1, name, FileKind::Directory));
        let (ino, [outside, inside]) = (log.make(top, "filler", FileKind::File), log.sessions);
        for name in 0..links {
            let (parent, name) = (top, name.to_string().into());
            log.run(Op::Link(v1::Link { ino, parent, name }));
        }
        let places = std::iter::repeat_n((outside, elsewhere), delegations);
        for (name, (session, parent)) in places.chain([(inside, top)]).enumerate() {
            let inos = vec![log.run(Op::Create(v1::Create {
                parent,
                name: format!("file-{name}").into(),
                kind: FileKind::File as i32,
                ..Default::default()
            }))];
            log.run(Op::Hold(v1::Hold {
                session,
                inos,
                ..Default::default()
            }));
        }
        let (_hub, volume) = log.lead();
        let attach = |session: u64| {
            let facts = ClientFacts {
                takes_leases: true,
                stores_when_asked: true,
                ..Default::default()
            };
            // Its lease outlasts the test.
            attach_as(
                &mut volume.soft(),
                session,
                facts,
                Instant::now() + 3600 * SECOND,
            )
        };
        let declare = |session: u64| volume.soft().stored(session, v1::Stored::default());
        let asked = async || {
            let call = volume.soft().begin_call(0);
            let ask = v1::StoreAll {
                call,
                below: top,
                ..Default::default()
            };
            let copy = crate::gather::store_for_copy(&volume, &ask, Instant::now() + TIMEOUT);
            let is_asked = |session: u64| {
                let soft = volume.soft();
                soft.grants.debts.requests.number(session, Request::Flush) == Some(call)
            };
            let until_asked = async {
                while !is_asked(inside) {
                    tokio::task::yield_now().await;
                }
            };
            tokio::select! {
                stored = copy => panic!("the holder was not awaited: {stored:?}"),
                () = until_asked => is_asked(outside),
            }
        };
        let _frames = [outside, inside].map(attach);
        declare(inside);
        assert!(asked().await, "an earlier release declares nothing");
        declare(outside);
        assert!(!asked().await);
        let _frames = attach(outside);
        assert!(asked().await, "a new worker may have other options");
        volume.soft().pass_over(outside);
        declare(outside);
        assert!(asked().await, "its data may have lost its delegation");
    }
}

#[test]
fn an_inherited_survey_frees_its_closed_orphans_although_another_session_is_absent() {
    let mut log = Log::new(meta_core::claims::CORE_LEVEL);
    let [(closed, _), (open, _), (_, before)] = ["closed", "open", "later"].map(|name| {
        let ino = log.make(1, name, FileKind::File);
        log.run(Op::Unlink(v1::Unlink {
            parent: 1,
            name: name.into(),
            directory: false,
        }));
        (ino, log.time)
    });
    let (dead, now) = (log.sessions[0], Instant::now());
    let survey = Some(v1::OrphanSurvey {
        clock_set_back: 0,
        before,
        absent: vec![dead],
        open: vec![open],
    });
    log.run(Op::Yielded(v1::Yield {
        survey,
        ..Default::default()
    }));
    let (hub, volume) = log.lead();
    let survey = volume.soft().survey.current.clone().unwrap();
    let reaped = || {
        crate::drivers::survey::sweep(&hub, &volume, &survey).unwrap();
        volume.soft().begin_reaps(9, now)
    };
    assert!(reaped().is_empty());
    let _ = volume.soft().end_session(dead, now);
    assert_eq!(reaped(), [closed]);
}

#[test]
fn a_survey_from_before_a_correction_of_the_clock_frees_no_later_orphan() {
    let mut log = Log::new(meta_core::claims::CORE_LEVEL);
    let (dead, now) = (log.sessions[0], Instant::now());
    log.time = 1000;
    let survey = v1::OrphanSurvey {
        before: log.time,
        absent: vec![dead],
        ..Default::default()
    };
    log.run(Op::Yielded(v1::Yield {
        survey: Some(survey.clone()),
        ..Default::default()
    }));
    log.time = 100;
    let change = Some(v1::retain::Change::CorrectClock(true));
    log.run(Op::Retain(v1::Retain { change }));
    log.make(1, "open", FileKind::File);
    log.run(Op::Unlink(v1::Unlink {
        parent: 1,
        name: "open".into(),
        directory: false,
    }));
    let (hub, volume) = log.lead();
    let _ = volume.soft().end_session(dead, now);
    assert!(crate::drivers::survey::sweep(&hub, &volume, &survey).unwrap());
    assert!(volume.soft().begin_reaps(9, now).is_empty());
}

#[test]
fn after_each_take_back_every_leader_distrusts_a_session_until_its_report_has_committed() {
    let (mut log, now) = (Log::new(meta_core::claims::CORE_LEVEL), Instant::now());
    let [holder, other] = log.sessions;
    let in_doubt = |log: &Log| {
        let (_hub, volume) = log.clone().lead();
        let soft = volume.soft();
        [7, 8].map(|ino| soft.claims.is_in_doubt(ino))
    };
    let mut soft = log.elect(now);
    log.tick(&mut soft, now + 20 * SECOND);
    assert_eq!(in_doubt(&log), [false, false]);
    for index in [40, 50] {
        log.taken_back = Some(index);
        let (_hub, volume) = log.clone().lead();
        let mut soft = volume.soft();
        let almost = soft.began() + TIMEOUT - SECOND;
        assert!(soft.expired(almost, TIMEOUT).is_empty());
        let _other = resume(&mut soft, other, &[], now);
        log.tick(&mut soft, now);
        let _holder = resume(&mut soft, holder, &[lock_of(7)], now);
        assert_eq!(in_doubt(&log), [true, true]);
        for at in [now, now + 2 * KEPT_FOR] {
            log.tick(&mut soft, at);
            assert_eq!(in_doubt(&log), [true, false]);
        }
    }
}

#[test]
fn a_scan_does_not_evict_open_files_and_they_do_not_grow_the_table() {
    let (mut soft, _frames) = one(Instant::now());
    for ino in 1..1000 {
        if ino <= 25 || ino > 500 {
            soft.open(1, ino).unwrap();
        }
        soft.tell(101, Position::START, &told(ino, What::CONTENT), &mut None);
        let table = &soft.grants.interest.table;
        assert!(table.len() <= 100);
        assert!(ino != 500 || (1..=25).all(|open| table.get(1, open) == What::CONTENT));
    }
}

#[tokio::test]
async fn a_flush_for_a_promotion_counts_at_later_leaders_until_delegations_resume() {
    async fn awaited(log: &Log) -> usize {
        let (_hub, volume) = log.clone().lead();
        Stop::begin(&volume, Instant::now()).await.1.len()
    }
    let (mut log, now) = (Log::new(meta_core::claims::CORE_LEVEL), Instant::now());
    let (mut soft, session) = (log.elect(now), log.sessions[0]);
    let facts = ClientFacts {
        takes_leases: true,
        stores_when_asked: true,
        ..Default::default()
    };
    let mut frames = attach_as(&mut soft, session, facts, now);
    let _ = soft.settle(session, now);
    soft.begin_stop();
    soft.return_lease(session, next(&mut frames).await.recalls[0]);
    let call = soft.begin_call(0);
    assert_eq!(soft.unstored(call, now).len(), 2);
    log.tick(&mut soft, now);
    assert_eq!(awaited(&log).await, 2);
    let stored = v1::Stored {
        call,
        ..Default::default()
    };
    soft.stored(session, stored);
    log.tick(&mut soft, now);

    let mut soft = log.elect(now);
    resume(&mut soft, session, &[], now);
    log.tick(&mut soft, now);
    assert_eq!(awaited(&log).await, 1);
    soft.review_claims(&SessionTimings::default(), now + KEPT_FOR);
    assert!(!soft.may_hold_file(session, 7));
    log.tick(&mut soft, now + KEPT_FOR);
    assert!(soft.may_hold_file(session, 7));
    assert_eq!(awaited(&log).await, 2);
}

#[tokio::test]
async fn a_deposed_leader_stops_waiting_for_a_promotion() {
    let (hub, volume) = Log::new(meta_core::claims::CORE_LEVEL).lead();
    hub.end("");
    let begun = Stop::begin(&volume, Instant::now() + 3600 * SECOND).now_or_never();
    assert!(begun.unwrap().0.is_void());
}
