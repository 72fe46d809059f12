//! Crashes the write buffer at every change of the log.

use std::os::unix::fs::{FileExt, MetadataExt};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::facts::Stamp;
use super::*;
use crate::file::buffer::batches::Upload;
use crate::file::buffer::budget::Budget;
use crate::file::buffer::pieces::Seen;
use crate::file::buffer::tail::End;
use crate::file::inode::Inode;
use crate::file::unflushed::{Append, Unflushed, Write};
use crate::recovery::handoff::{Replay, SharedState};

const PIECE: usize = 300;

fn start() -> (SharedBuffer, SharedState) {
    let (log, file) = RecoveryLog::create().unwrap();
    let (buffer, heap) = SharedBuffer::create(0, &log).unwrap();
    (buffer, SharedState { log: file, heap })
}

fn found(files: &SharedState) -> Vec<Found> {
    Replay::of(crate::recovery::log::read(&files.log).unwrap()).dirty
}

/// Also returns the lost inodes.
fn succeed(previous: &SharedState) -> (SharedBuffer, SharedState, Vec<u64>) {
    let ((log, file), heap) = (
        RecoveryLog::create().unwrap(),
        previous.heap.try_clone().unwrap(),
    );
    let (buffer, heap, lost) = SharedBuffer::inherit(0, &log, heap, found(previous)).unwrap();
    (buffer, SharedState { log: file, heap }, lost)
}

fn append(data: &mut Unflushed, offset: u64, bytes: &[u8]) {
    let append = Append {
        end: End::default(),
        is_delegated: false,
    };
    let write = Write {
        offset,
        bytes,
        append: Some(append),
        ..Write::default()
    };
    data.write(write, 4 << 20);
}

fn dirty(buffer: &SharedBuffer, ino: u64, bytes: &[u8]) -> Inode {
    let inode = Inode::new(ino, Arc::new(Budget::new(1)));
    let mut state = inode.state();
    state.data.share_in(buffer);
    append(&mut state.data, 0, bytes);
    drop(state);
    inode
}

/// Commits what is sealed, and returns those bytes.
fn commit(data: &mut Unflushed, has_records: bool) -> Runs {
    let (mut runs, mut batches) = (Vec::new(), Vec::new());
    for (number, upload) in data.begin_commit(data.sealed()) {
        let Upload::Inline(frames) = upload else {
            unreachable!("nothing else is sealed");
        };
        let pieces = data.batches().pieces(number);
        runs.extend(
            pieces
                .iter()
                .map(|it| (it.offset, it.bytes(&frames).to_vec())),
        );
        batches.push((number, pieces));
    }
    data.committed(&batches, End::default(), Stamp::default(), has_records);
    runs
}

fn put(content: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    let end = offset as usize + bytes.len();
    content.resize(content.len().max(end), 0);
    content[offset as usize..end].copy_from_slice(bytes);
}

type Runs = Vec<(u64, Vec<u8>)>;

fn runs(pieces: &Pieces) -> Runs {
    let mut runs = Vec::new();
    pieces.visit(0..u64::MAX, |offset, seen| match seen {
        Seen::Bytes(bytes) => runs.push((offset, bytes.to_vec())),
        Seen::Staged(_) => unreachable!("nothing is staged"),
    });
    runs
}

fn inherited(buffer: &SharedBuffer) -> BTreeMap<u64, Runs> {
    let files = buffer.inherited.lock();
    files.iter().map(|(ino, it)| (*ino, runs(it))).collect()
}

/// What the log has, with overlaps in no particular order.
fn left(files: &SharedState) -> BTreeMap<u64, Runs> {
    let bytes = |(offset, place): (u64, std::ops::Range<u64>)| {
        let mut bytes = vec![0; (place.end - place.start) as usize];
        files
            .heap
            .read_exact_at(&mut bytes, heap::HEAD_BYTES + place.start)
            .unwrap();
        (offset, bytes)
    };
    let found = found(files).into_iter();
    found
        .map(|it| (it.facts.ino, it.runs.into_iter().map(bytes).collect()))
        .collect()
}

/// A file with its buffer, and what its programs and the cluster have.
struct Model {
    inode: Inode,
    written: Vec<u8>,
    committed: Vec<u8>,
}

impl Model {
    fn step(&mut self, buffer: &SharedBuffer, random: &mut StdRng, number: u8) {
        let mut state = self.inode.state();
        match random.random_range(0..8) {
            0..=4 => {
                let offset = random.random_range(0..1500).min(self.written.len() as u64);
                let length = random.random_range(1..400_u32);
                let bytes: Vec<u8> = (0..length).map(|at| (at % 251) as u8 ^ number).collect();
                let write = Write {
                    offset,
                    bytes: &bytes,
                    ..Write::default()
                };
                state.data.share_in(buffer);
                state.data.write(write, PIECE);
                put(&mut self.written, offset, &bytes);
            }
            5 | 6 => {
                let inline = |frames| Upload::Inline(Arc::new(frames));
                state.data.seal(PIECE as u64, random.random(), inline);
            }
            _ => {
                for (offset, bytes) in commit(&mut state.data, false) {
                    put(&mut self.committed, offset, &bytes);
                }
            }
        }
    }

    /// Every byte must be as before or after the step, whichever of two overlapping runs counts.
    fn check(&self, before: &[u8], runs: &[(u64, Vec<u8>)]) {
        let (mut forward, mut backward) = (self.committed.clone(), self.committed.clone());
        runs.iter()
            .for_each(|(at, bytes)| put(&mut forward, *at, bytes));
        runs.iter()
            .rev()
            .for_each(|(at, bytes)| put(&mut backward, *at, bytes));
        for content in [forward, backward] {
            assert!(content.len() >= before.len(), "a successful write is lost");
            if content != self.written && content != before {
                let is_right =
                    |(at, byte)| [before.get(at), self.written.get(at)].contains(&Some(byte));
                assert!(
                    content.iter().enumerate().all(is_right),
                    "a byte is outdated"
                );
            }
        }
    }
}

#[test]
fn a_crash_at_any_store_loses_no_successful_write() {
    for seed in 0..8 {
        println!("seed {seed}");
        let mut random = StdRng::seed_from_u64(seed);
        let (buffer, files) = start();
        let crashes = Arc::new(Mutex::new(Vec::new()));
        let files = Arc::new(files);
        let (seen, observed) = (crashes.clone(), files.clone());
        let crash = move || seen.lock().push(left(&observed));
        buffer.log.observe_with(Box::new(crash));
        let mut models = [0, 1].map(|ino| Model {
            inode: Inode::new(ino, Arc::new(Budget::new(1))),
            written: Vec::new(),
            committed: Vec::new(),
        });
        for number in 0..120 {
            let before = models.each_ref().map(|it| it.written.clone());
            models[random.random_range(0..2)].step(&buffer, &mut random, number);
            for found in std::mem::take(&mut *crashes.lock()) {
                for (ino, model) in (0..).zip(&models) {
                    model.check(
                        &before[ino as usize],
                        found.get(&ino).map_or(&[], Vec::as_slice),
                    );
                }
            }
        }
        let found = inherited(&succeed(&files).0);
        for (ino, model) in (0..).zip(&models) {
            model.check(&model.written, found.get(&ino).map_or(&[], Vec::as_slice));
        }
    }
}

#[test]
fn inherited_data_survives_new_writes_a_failed_successor_and_a_second_crash() {
    let (first, files) = start();
    // A crashed worker erases nothing.
    std::mem::forget(dirty(&first, 7, b"first"));
    let (failed, ..) = succeed(&files);
    let heap = failed.heap.clone();
    drop(failed);
    heap.release_idle().unwrap();
    let (second, files, _) = succeed(&files);
    std::mem::forget(dirty(&second, 8, b"second"));
    let expected = [
        (7, vec![(0, b"first".to_vec())]),
        (8, vec![(0, b"second".to_vec())]),
    ];
    assert_eq!(inherited(&succeed(&files).0), expected.into());
}

#[test]
fn appends_move_in_one_step_and_one_without_a_reply_is_dropped() {
    let (buffer, files) = start();
    let inode = dirty(&buffer, 7, b"one");
    let mut state = inode.state();
    state.data.move_to(End {
        size: 100,
        data_seq: 1,
    });
    append(&mut state.data, 103, b"two");
    assert_eq!(inherited(&succeed(&files).0)[&7], [(0, b"one".to_vec())]);
    drop(state);
    let (next, ..) = succeed(&files);
    let mut pieces = Pieces::default();
    pieces.cover_with(next.inherited.lock().remove(&7).unwrap());
    assert_eq!(runs(&pieces), [(100, b"onetwo".to_vec())]);
    assert_eq!(pieces.appended_at(), Some(100));
}

#[test]
fn staged_bytes_do_not_come_back_over_committed_ones() {
    let (buffer, files) = start();
    let inode = dirty(&buffer, 7, b"new");
    let staging = inode.staging.try_lock().unwrap();
    let mut state = inode.state();
    state.data.seal_inline();
    commit(&mut state.data, true);
    drop(state);
    let (next, ..) = succeed(&files);
    let mut staged = Pieces::default();
    staged.write(0, b"old data", PIECE);
    staged.cover_with(next.inherited.lock().remove(&7).unwrap());
    assert_eq!(runs(&staged), [(3, b" data".to_vec())]);
    drop(staging);
    assert!(inode.state().data.settle());
    assert!(left(&files).is_empty());
}

#[test]
fn idle_pages_are_released_and_those_in_use_stay() {
    let (buffer, files) = start();
    // Larger than a huge page, in case the system uses them.
    drop(dirty(&buffer, 7, &vec![1; 6 << 20]));
    let _small = dirty(&buffer, 8, b"stays");
    let memory = || files.heap.metadata().unwrap().blocks() * 512;
    buffer.release_idle().unwrap();
    assert!(
        memory() >= 6 << 20,
        "pages that were just needed are kept for reuse"
    );
    buffer.release_idle().unwrap();
    assert!(memory() <= 4 << 20);
    assert_eq!(left(&files)[&8], [(0, b"stays".to_vec())]);
}

#[test]
fn a_damaged_heap_loses_its_files_and_is_replaced() {
    let (buffer, files) = start();
    std::mem::forget(dirty(&buffer, 7, b"data"));
    files.heap.write_all_at(&[0xff; 8], 0).unwrap();
    let (next, files, lost) = succeed(&files);
    assert!(lost == [7] && inherited(&next).is_empty());
    std::mem::forget(dirty(&next, 8, b"later"));
    assert_eq!(inherited(&succeed(&files).0)[&8], [(0, b"later".to_vec())]);
}

#[test]
fn a_full_heap_costs_only_the_files_that_did_not_fit() {
    let (buffer, files) = start();
    let _first = dirty(&buffer, 7, b"fits");
    let rest = (6..=26).rev().flat_map(|order| {
        let heap = buffer.heap.clone();
        std::iter::from_fn(move || heap.allocate(1 << order))
    });
    let _rest: Vec<_> = rest.collect();
    let _second = dirty(&buffer, 8, b"private");
    let (next, _, lost) = succeed(&files);
    assert_eq!(lost, [8]);
    assert_eq!(inherited(&next), [(7, vec![(0, b"fits".to_vec())])].into());
}
