//! The order of what is told and what changes, and what waits for the end of the grace period.

use std::borrow::Cow;

use futures::StreamExt;
use heliofs_proto::ids::{Epoch, SessionId, UnixNanos, VolumeId};
use heliofs_proto::v1::{FileKind, FsError, LockKind, change::Op as Change, command::Op};
use meta_core::Touched;

use super::*;
use crate::interest::tests::attr;
use crate::interest::{Told, What};
use crate::locks::tests::ticket;
use crate::observer::AppliedItem;
use crate::outbox::{Frames, outbox};

mod claiming;
mod covering;
mod flushing;
mod holding;
mod replying;
mod resting;

const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn soft(known: &[u64], began: Instant) -> VolumeState {
    let grace = Grace::new(known.iter().copied(), began, TIMEOUT);
    let mut soft = VolumeState::new(known, grace, NonZeroUsize::new(100).unwrap());
    soft.saw_settings(Some(v1::VolumeSettings {
        core_level: meta_core::limits::CORE_LEVEL_MOUNTS,
        ..Default::default()
    }));
    soft
}

fn attach(soft: &mut VolumeState, session: u64, now: Instant) -> Frames {
    attach_as(soft, session, ClientFacts::default(), now)
}

/// The stream's id is the session's plus 100.
pub(super) fn attach_as(
    soft: &mut VolumeState,
    session: u64,
    facts: ClientFacts,
    now: Instant,
) -> Frames {
    let (outbox, frames) = outbox();
    assert!(soft.attach(session, session + 100, outbox, facts, now));
    frames
}

/// A volume whose only session, 1, has attached.
fn one(now: Instant) -> (VolumeState, Frames) {
    let mut soft = soft(&[1], now);
    let frames = attach(&mut soft, 1, now);
    (soft, frames)
}

pub(super) async fn next(frames: &mut Frames) -> v1::ServerFrame {
    frames.next().await.unwrap().unwrap()
}

fn told(ino: u64, what: What) -> [Told; 1] {
    [Told { ino, what }]
}

fn lease(soft: &mut VolumeState, session: u64, ino: u64) {
    soft.grants.interest.begin(session);
    soft.grants.interest.table.grant(session, ino, What::LEASE);
}

fn position(seq: u64) -> Position {
    Position {
        epoch: Epoch(0),
        seq,
    }
}

fn applied(
    seq: u64,
    session: u64,
    op: Op,
    reply: v1::Reply,
    touched: Vec<Touched>,
) -> AppliedItem<'static> {
    let command = v1::Command {
        session,
        sequence: seq,
        op: Some(op),
        ..Default::default()
    };
    AppliedItem {
        volume: VolumeId(1),
        session: SessionId(session),
        position: position(seq),
        time: UnixNanos(0),
        command: Cow::Owned(command),
        reply,
        touched,
    }
}

/// A reply of `seq` with the attributes of `ino`.
fn reply_about(seq: u64, ino: u64) -> v1::Reply {
    let attr = v1::Attr {
        ino,
        ..Default::default()
    };
    v1::Reply {
        position: Some(position(seq).into()),
        attr: Some(attr),
        ..Default::default()
    }
}

fn batch(ops: impl IntoIterator<Item = Change>) -> Op {
    let change = |op| v1::Change {
        op: Some(op),
        ..Default::default()
    };
    let changes = ops.into_iter().map(change).collect();
    Op::Batch(v1::Batch { id: 0, changes })
}

fn chmod(seq: u64, session: u64, ino: u64) -> AppliedItem<'static> {
    let op = Op::SetAttr(v1::SetAttr {
        ino,
        ..Default::default()
    });
    applied(seq, session, op, reply_about(seq, ino), vec![attr(ino)])
}

fn write_lock(wait: bool) -> v1::Lock {
    v1::Lock {
        ino: 9,
        kind: LockKind::Write as i32,
        end: 10,
        wait,
        ..Default::default()
    }
}

/// The next frame, unless the queue is empty.
async fn queued(frames: &mut Frames) -> Option<v1::ServerFrame> {
    let next = tokio::time::timeout(Duration::from_millis(20), frames.next());
    next.await.ok()??.ok()
}

/// What is in the queue, as (ino, seq) of invalidations and ids of responses.
async fn drain(frames: &mut Frames) -> Vec<Result<(u64, u64), u64>> {
    let mut all = Vec::new();
    while let Some(frame) = queued(frames).await {
        let invalidation =
            |told: v1::Invalidation| Ok((told.ino, told.position.map_or(0, |at| at.seq)));
        all.extend(frame.invalidations.into_iter().map(invalidation));
        all.extend(frame.responses.into_iter().map(|response| Err(response.id)));
    }
    all
}

#[tokio::test]
async fn an_answer_waits_for_the_effects_of_what_it_shows() {
    let now = Instant::now();
    let mut soft = soft(&[1, 2], now);
    let mut reader = attach(&mut soft, 1, now);
    let _writer = attach(&mut soft, 2, now);
    soft.start_at(position(5));
    let tell = |soft: &mut VolumeState, seq, ino, answer: &mut _| {
        soft.tell(101, position(seq), &told(ino, What::ATTR), answer)
    };
    let answer = |id| {
        Some(v1::Response {
            id,
            ..Default::default()
        })
    };
    assert_eq!(tell(&mut soft, 5, 7, &mut answer(1)), Telling::Told);
    // The view shows 6 already, its effects are not known yet.
    let mut early = answer(2);
    assert_eq!(tell(&mut soft, 6, 7, &mut early), Telling::TooEarly);
    let _ = soft.applied(&chmod(6, 2, 7), now);
    assert_eq!(tell(&mut soft, 6, 7, &mut early), Telling::Told);
    assert_eq!(drain(&mut reader).await, [Err(1), Ok((7, 6)), Err(2)]);
    // Read at 6, told after 7: the change in between is told with it.
    let _ = soft.applied(&chmod(7, 2, 8), now);
    let _ = soft.applied(&chmod(8, 2, 7), now);
    assert_eq!(drain(&mut reader).await, [Ok((7, 8))]);
    assert_eq!(tell(&mut soft, 6, 8, &mut answer(3)), Telling::Told);
    assert_eq!(drain(&mut reader).await, [Ok((8, 8)), Err(3)]);
}

#[tokio::test]
async fn a_repeated_reply_is_not_to_be_cached() {
    let now = Instant::now();
    let (mut soft, mut frames) = one(now);
    let mut repeated = chmod(3, 1, 7);
    repeated.position = position(9);
    repeated.touched.clear();
    let _ = soft.applied(&repeated, now);
    assert_eq!(drain(&mut frames).await, [Ok((7, 9)), Ok((7, 9))]);
}

#[tokio::test]
async fn new_locks_wait_for_sessions_that_may_hold_them() {
    let now = Instant::now();
    let mut soft = soft(&[1, 2], now);
    let mut first = attach(&mut soft, 1, now);
    let _ = soft.reassert(1, &[], &[]).and(soft.settle(1, now));
    assert!(soft.lock(ticket(1, 1), &write_lock(false), now).is_none());
    assert!(soft.test(ticket(1, 2), &write_lock(false), now).is_none());
    assert!(soft.lock(ticket(1, 3), &write_lock(true), now).is_none());
    soft.cancel(ticket(1, 3));
    assert_eq!(drain(&mut first).await, [Err(3)]);
    assert!(soft.expired(now + TIMEOUT / 2, TIMEOUT).is_empty());
    soft.orphans_found([77, 78], false);
    assert!(soft.begin_reaps(2, now + TIMEOUT / 2).is_empty());
    // The other comes back with the lock, so it is in the way.
    let _second = attach(&mut soft, 2, now);
    let _ = soft
        .reassert(2, &[77], &[write_lock(false)])
        .and(soft.settle(2, now));
    let mut all = Vec::new();
    while let Some(frame) = queued(&mut first).await {
        all.extend(frame.responses);
    }
    assert_eq!(all[0].error(), FsError::WouldBlock);
    let Some(v1::response::Body::Lock(reply)) = &all[1].body else {
        panic!("{all:?}")
    };
    assert!(reply.conflict.is_some());
    assert_eq!(soft.begin_reaps(2, now + TIMEOUT), [78], "77 is open");
}

#[test]
fn a_lock_that_waits_on_after_the_grace_period_is_one_wait() {
    let now = Instant::now();
    let mut soft = soft(&[1, 2], now);
    let _streams = [1, 2].map(|session| attach(&mut soft, session, now));
    assert!(soft.lock(ticket(1, 1), &write_lock(true), now).is_none());
    let _ = soft.reassert(2, &[], &[write_lock(false)]);
    let _ = soft.settle(1, now).and(soft.settle(2, now));
    assert_eq!(soft.sessions.get(1).unwrap().lock_waits, 1);
    soft.cancel(ticket(1, 1));
    assert_eq!(soft.sessions.get(1).unwrap().lock_waits, 0);
}

#[tokio::test]
async fn grace_ends_with_time_when_a_session_does_not_come_back() {
    let now = Instant::now();
    let mut soft = soft(&[1, 2], now);
    let mut first = attach(&mut soft, 1, now);
    let _ = soft.settle(1, now);
    assert!(soft.lock(ticket(1, 1), &write_lock(false), now).is_none());
    let _ = soft.look(now + TIMEOUT / 2);
    assert!(drain(&mut first).await.is_empty());
    soft.heard(1, now + TIMEOUT / 2);
    let wake = soft.look(now + TIMEOUT);
    assert!(wake.reap);
    assert_eq!(drain(&mut first).await, [Err(1)]);
    assert_eq!(soft.expired(now + TIMEOUT, TIMEOUT), [2]);
    assert!(soft.expired(now + TIMEOUT, TIMEOUT).is_empty(), "once");
    let (outbox, _frames) = outbox();
    assert!(
        !soft.attach(2, 5, outbox, ClientFacts::default(), now),
        "it is about to end"
    );
    // A process that stood still heard nobody.
    soft.excuse(now + 3 * TIMEOUT);
    assert!(soft.expired(now + 3 * TIMEOUT, TIMEOUT).is_empty());
}

#[tokio::test]
async fn closes_wake_the_reaper_only_while_there_are_orphans() {
    let now = Instant::now();
    let (mut soft, _frames) = one(now);
    soft.orphans_found([], false);
    soft.open(1, 7).unwrap();
    assert!(!soft.release(1, 7, u64::MAX).reap);
    soft.open(1, 7).unwrap();
    let unlinked = v1::Reply {
        orphaned: true,
        ..reply_about(1, 7)
    };
    let op = Op::Unlink(v1::Unlink::default());
    let item = applied(1, 1, op, unlinked, Vec::new());
    assert!(soft.applied(&item, now).reap);
    let rested = now + TIMEOUT;
    assert!(soft.begin_reaps(1, rested).is_empty(), "it is open");
    assert!(soft.release(1, 7, u64::MAX).reap);
    assert_eq!(soft.begin_reaps(1, rested), [7]);
    assert_eq!(soft.orphan_search(), None);
}

#[tokio::test]
async fn a_session_has_one_stream_and_that_of_its_latest_hello() {
    let now = Instant::now();
    let mut soft = soft(&[1], now);
    let attach = |soft: &mut VolumeState, attempt| {
        let facts = ClientFacts {
            attempt,
            ..Default::default()
        };
        assert!(soft.attach(1, attempt, outbox().0, facts, now));
    };
    attach(&mut soft, 2);
    assert!(soft.is_outdated(1, 1) && !soft.is_outdated(1, 3));
    assert!(!soft.is_outdated(1, 0), "it does not number them");
    attach(&mut soft, 3);
    assert!(soft.has(3) && !soft.has(2));
}

/// A create that finds a file crosses its last close.
#[tokio::test]
async fn a_release_does_not_take_back_an_open_that_the_session_is_yet_to_hear_of() {
    let now = Instant::now();
    let mut soft = soft(&[1], now);
    let (outbox, mut frames) = outbox();
    assert!(soft.attach(1, 101, outbox.clone(), ClientFacts::default(), now));
    let known = soft.open(1, 7).unwrap().number;
    let create = Op::Create(v1::Create {
        kind: FileKind::File as i32,
        ..Default::default()
    });
    let item = applied(1, 1, create, reply_about(1, 7), Vec::new());
    let _ = soft.applied(&item, now);
    soft.answer((1, 1), &outbox, Makes::of(&item.command), item.reply);
    let _ = soft.release(1, 7, known);
    let response = next(&mut frames).await.responses.remove(0);
    assert!(response.registration > known && soft.opens.has(1, 7));
    let _ = soft.release(1, 7, response.registration);
    assert!(!soft.opens.has(1, 7));
}

#[tokio::test]
async fn a_batch_opens_the_files_that_it_has_made() {
    let now = Instant::now();
    let mut soft = soft(&[1], now);
    let (outbox, _frames) = outbox();
    assert!(soft.attach(1, 101, outbox.clone(), ClientFacts::default(), now));
    let _ = soft.settle(1, now);
    let create = |ino, kind: FileKind| v1::Create {
        parent: 5,
        kind: kind as i32,
        ino,
        ..Default::default()
    };
    let made = [
        create(20, FileKind::File),
        create(21, FileKind::Directory),
        create(22, FileKind::File),
    ];
    let op = batch(made.map(Change::Create));
    // The third was refused; the first has lost its name again.
    let reply = v1::Reply {
        position: Some(position(1).into()),
        applied: 2,
        orphans: vec![20],
        deferrable: true,
        ..Default::default()
    };
    let item = applied(1, 1, op, reply, Vec::new());
    assert!(soft.applied(&item, now).reap);
    soft.answer((1, 1), &outbox, Makes::of(&item.command), item.reply);
    assert_eq!(
        [20, 21, 22].map(|ino| soft.opens.has(1, ino)),
        [true, false, false]
    );
    let rested = now + 2 * TIMEOUT;
    assert_eq!(soft.begin_reaps(9, rested), [0; 0], "it is open");
    let _ = soft.release(1, 20, u64::MAX);
    assert_eq!(
        soft.begin_reaps(9, rested),
        [0; 0],
        "the batch's answer is not acknowledged"
    );
}

#[test]
fn an_earlier_release_takes_away_only_where_nobody_was_let_in() {
    let (began, lease) = (Instant::now(), Duration::from_secs(1));
    let mut soft = soft(&[1, 2, 3], began);
    let command = |session, op| v1::Command {
        session,
        op: Some(batch([op])),
        ..Default::default()
    };
    let removes = |session| command(session, Change::Unlink(v1::Unlink::default()));
    let adds = |session| command(session, Change::Create(v1::Create::default()));
    for (session, missed, at) in [
        (1, false, began),
        (2, true, began),
        (3, false, began + lease),
    ] {
        let late = soft.comes_late(session, missed, lease, at);
        let facts = ClientFacts {
            lacks_versions: true,
            ..Default::default()
        };
        attach_as(&mut soft, session, facts, at);
        let ino = 10 + session;
        let hello = v1::Hello {
            directories: vec![v1::WriteLease { ino, grant: 1 }],
            ..Default::default()
        };
        soft.bring_along(session, &hello, late);
        let _ = soft.settle(session, at);
        assert!(!soft.refuses(&adds(session)));
    }
    assert_eq!(
        [1, 2, 3].map(|it| soft.refuses(&removes(it))),
        [false, true, true]
    );
    assert!(
        soft.comes_late(2, false, lease, began),
        "also on its next stream"
    );
    let mut waits = soft.wait_for_earlier(2, || vec![11, 12, 13]);
    assert_eq!(waits.len(), 1, "for who was in time");
    soft.pass_over(1);
    assert!(soft.refuses(&removes(1)) && holding::is_over(&mut waits[0]));
    assert!(!soft.may_hold_file(1, 20), "it is granted nothing");
}

#[tokio::test]
async fn who_comes_when_all_were_sent_away_is_sent_after_them() {
    let now = Instant::now();
    let mut soft = soft(&[1, 2], now);
    let mut before = attach(&mut soft, 1, now);
    soft.move_all("other:1");
    let mut after = attach(&mut soft, 2, now);
    for frames in [&mut before, &mut after] {
        assert_eq!(next(frames).await.moved.as_deref(), Some("other:1"));
    }
}

#[tokio::test]
async fn a_client_at_work_in_a_directory_gets_its_new_attributes_with_the_invalidation() {
    let now = Instant::now();
    let mut soft = soft(&[1, 2], now);
    let mut reader = attach(&mut soft, 1, now);
    let _writer = attach(&mut soft, 2, now);
    soft.start_at(position(5));
    let create = |seq, held| {
        let parent = v1::Attr {
            ino: 7,
            size: seq,
            held,
            ..Default::default()
        };
        let reply = v1::Reply {
            parent: Some(parent),
            ..reply_about(seq, 100 + seq)
        };
        applied(
            seq,
            2,
            Op::Create(v1::Create::default()),
            reply,
            vec![attr(7)],
        )
    };
    let mut after = async |soft: &mut VolumeState, asks: bool, item: AppliedItem<'_>| {
        if asks {
            let _ = soft.tell(101, soft.seen(), &told(7, What::ATTR), &mut None);
        }
        let _ = soft.applied(&item, now);
        let told = queued(&mut reader).await?.invalidations.pop()?;
        Some(told.current.map(|attr| attr.size))
    };
    assert_eq!(
        after(&mut soft, true, create(6, false)).await,
        Some(Some(6))
    );
    // It has cached them, so it must hear of the next change.
    assert_eq!(after(&mut soft, false, chmod(7, 2, 7)).await, Some(None));
    assert_eq!(after(&mut soft, false, create(8, false)).await, None);
    // A delegation holder may have changed them again.
    assert_eq!(after(&mut soft, true, create(9, true)).await, Some(None));
    assert_eq!(
        after(&mut soft, true, create(10, false)).await,
        Some(Some(10))
    );
    soft.grants.interest.tick(Duration::from_secs(2));
    assert_eq!(after(&mut soft, false, create(11, false)).await, Some(None));
    // A third client may still report the name as missing.
    lease(&mut soft, 3, 7);
    assert_eq!(after(&mut soft, true, create(12, false)).await, Some(None));
}

#[tokio::test]
async fn renames_and_links_send_the_attributes_of_their_directories_along() {
    let rename = v1::Rename::default;
    for (op, directories) in [
        (Op::Rename(rename()), vec![7, 8]),
        (Op::Link(v1::Link::default()), vec![7]),
        (batch([Change::Rename(rename())]), vec![7]),
    ] {
        let now = Instant::now();
        let mut soft = soft(&[1, 2], now);
        let mut reader = attach(&mut soft, 1, now);
        let _writer = attach(&mut soft, 2, now);
        soft.start_at(position(5));
        for &ino in &directories {
            let _ = soft.tell(101, position(5), &told(ino, What::ATTR), &mut None);
        }
        let mut parents = directories.iter().map(|&ino| v1::Attr {
            ino,
            ..Default::default()
        });
        let reply = v1::Reply {
            parent: parents.next(),
            new_parent: parents.next(),
            ..reply_about(6, 100)
        };
        let touched = directories.iter().copied().map(attr).collect();
        let _ = soft.applied(&applied(6, 2, op, reply, touched), now);
        let sent = queued(&mut reader).await.unwrap().invalidations;
        let carried = sent.iter().filter_map(|it| it.current).map(|it| it.ino);
        assert_eq!(carried.collect::<Vec<u64>>(), directories);
    }
}
