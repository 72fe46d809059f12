//! What the next worker finds after a crash, and what it sends.

use std::fs::File;
use std::time::{Duration, Instant};

use heliofs_proto::ids::MountId;
use heliofs_proto::v1::change::Op;

use super::rejection::{Rejected, reject};
use super::*;
use crate::errno::Errno;
use crate::recovery::handoff::Replay;
use crate::recovery::ledger::Ledger;
use crate::recovery::log::RecoveryLog;

fn logged(mut queue: Queue) -> (Queue, File) {
    let (log, file) = RecoveryLog::create().unwrap();
    queue.keep_log(QueueLog::new(&log, MountId(5)));
    (queue, file)
}

fn backlog(file: &File) -> Backlog {
    Replay::of(crate::recovery::log::read(file).unwrap()).backlog
}

fn successor(file: &File) -> (Queue, File) {
    let mut queue = Queue::default();
    queue.inherit(backlog(file), Instant::now());
    logged(queue)
}

fn defer(queue: &mut Queue, op: Op, ino: u64, moves_directory: bool) {
    let operation = Operation {
        change: v1::Change {
            op: Some(op),
            ..v1::Change::default()
        },
        inos: vec![ino],
        moves_directory,
    };
    queue.defer(operation, Instant::now());
}

fn create(queue: &mut Queue, inos: std::ops::Range<u64>) {
    for ino in inos {
        let create = v1::Create {
            parent: 10,
            kind: v1::FileKind::File as i32,
            ino,
            ..v1::Create::default()
        };
        defer(queue, Op::Create(create), ino, false);
    }
}

/// Returns the id and the size of the next batch.
fn send(queue: &mut Queue, fresh_id: u64) -> (u64, usize) {
    let count = queue.take(64, Instant::now()).len();
    (queue.batch_id(count, fresh_id), count)
}

/// The inodes of the recorded operations, and the id of the batch in flight.
fn found(file: &File) -> (Vec<u64>, Option<u64>) {
    let backlog = backlog(file);
    assert_eq!(backlog.mount, 5);
    let inos = backlog.operations.iter().map(|it| it.inos[0]);
    (inos.collect(), backlog.batch.map(|it| it.id))
}

#[test]
fn the_batch_in_flight_keeps_its_id_and_its_size_through_two_crashes() {
    let (mut queue, file) = logged(Queue::default());
    create(&mut queue, 100..102);
    assert_eq!(send(&mut queue, 7), (7, 2));
    create(&mut queue, 102..103);
    let (_second, file) = successor(&file);
    let (mut queue, file) = successor(&file);
    assert_eq!(queue.due(1, Duration::ZERO), None);
    queue.unpause();
    assert_eq!(send(&mut queue, 8), (7, 2));
    assert_eq!(found(&file), (vec![100, 101, 102], Some(7)));
    queue.finish_sent();
    assert_eq!(send(&mut queue, 9), (9, 1));
    assert!(queue.is_recovering());
    queue.finish_sent();
    assert!(!queue.is_recovering());
    assert_eq!(found(&file), (vec![], None));
}

#[test]
fn a_partly_applied_batch_and_its_rejection_each_change_the_log_in_one_step() {
    let (mut queue, file) = logged(Queue::default());
    create(&mut queue, 100..104);
    send(&mut queue, 7);
    queue.finish(1);
    assert_eq!(found(&file), (vec![100, 101, 102, 103], Some(7)));
    queue.trim_log();
    queue.revise(|queued| {
        assert_eq!(found(&file), (vec![101, 102, 103], None));
        queued.inos[0] += 100;
        queued.number == 3
    });
    assert_eq!(found(&file), (vec![202], None));
}

#[test]
fn a_rejection_after_a_crash_cancels_removals_and_renames_of_directories() {
    let (mut queue, file) = logged(Queue::default());
    create(&mut queue, 100..101);
    defer(&mut queue, Op::Unlink(v1::Unlink::default()), 20, false);
    defer(&mut queue, Op::Rename(v1::Rename::default()), 21, true);
    defer(&mut queue, Op::Rename(v1::Rename::default()), 22, false);
    let ((mut queue, file), ledger) = (successor(&file), Ledger::default());
    ledger.missed_opens();
    let rejected = (Rejected::One(1), Errno::EXIST);
    reject(&mut queue, &ledger, rejected, |_| None);
    assert_eq!(found(&file), (vec![22], None));
}
