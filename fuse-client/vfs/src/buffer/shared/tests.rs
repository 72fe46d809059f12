//! Crashes the write buffer before and after every store to its index.

use std::os::unix::fs::{FileExt, MetadataExt};

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::facts::{Facts, Notes, SentAppends, Stamp};
use super::*;
use crate::base::Base;
use crate::buffer::budget::Budget;
use crate::buffer::pieces::{Frame, Seen, SentPiece, concat};
use crate::inode::Inode;

const PIECE: usize = 300;

fn start(previous: Option<&BufferFiles>) -> (SharedBuffer, BufferFiles) {
    SharedBuffer::start(0, previous.map(duplicate), &Journal::default()).unwrap()
}

fn duplicate(files: &BufferFiles) -> BufferFiles {
    BufferFiles {
        index: files.index.try_clone().unwrap(),
        heap: files.heap.try_clone().unwrap(),
    }
}

fn dirty(buffer: &SharedBuffer, ino: u64, bytes: &[u8]) -> Inode {
    let inode = Inode::new(ino, Arc::new(Budget::new(1)));
    let mut state = inode.lock();
    state.pieces.share_in(buffer);
    state.pieces.append(0, bytes, 4 << 20);
    drop(state);
    inode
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
    files
        .iter()
        .map(|(ino, it)| (*ino, runs(&it.pieces)))
        .collect()
}

/// What the index has, with overlaps in no particular order.
fn left(files: &BufferFiles) -> BTreeMap<u64, Runs> {
    let bytes = |(offset, place): (u64, std::ops::Range<u64>)| {
        let mut bytes = vec![0; (place.end - place.start) as usize];
        files.heap.read_exact_at(&mut bytes, place.start).unwrap();
        (offset, bytes)
    };
    let found = index::read(&files.index).unwrap().into_iter();
    found
        .map(|it| (it.facts.ino, it.runs.into_iter().map(bytes).collect()))
        .collect()
}

/// A file with its buffer, and what its programs and the cluster have.
struct Model {
    inode: Inode,
    written: Vec<u8>,
    committed: Vec<u8>,
    in_flight: Vec<(u64, Vec<Frame>)>,
}

impl Model {
    fn step(&mut self, buffer: &SharedBuffer, random: &mut StdRng, number: u8) {
        let mut state = self.inode.lock();
        match random.random_range(0..8) {
            0..=4 => {
                let offset = random.random_range(0..1500).min(self.written.len() as u64);
                let length = random.random_range(1..400_u32);
                let bytes: Vec<u8> = (0..length).map(|at| (at % 251) as u8 ^ number).collect();
                state.pieces.share_in(buffer);
                state.pieces.write(offset, &bytes, PIECE);
                put(&mut self.written, offset, &bytes);
            }
            5 | 6 => {
                let state = &mut *state;
                let next = || state.batches.next_number();
                self.in_flight
                    .extend(state.pieces.freeze(PIECE as u64, 3, random.random(), next));
            }
            _ => {
                for (batch, frames) in self.in_flight.drain(..) {
                    for frame in &frames {
                        put(&mut self.committed, frame.offset, &concat(&frame.pieces));
                    }
                    state
                        .pieces
                        .commit(batch, &SentPiece::of_frames(batch, &frames));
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
        let (buffer, files) = start(None);
        let crashes = Arc::new(Mutex::new(Vec::new()));
        let (seen, observed) = (crashes.clone(), duplicate(&files));
        *buffer.index.observer.lock() = Some(Box::new(move || seen.lock().push(left(&observed))));
        let mut models = [0, 1].map(|ino| Model {
            inode: Inode::new(ino, Arc::new(Budget::new(1))),
            written: Vec::new(),
            committed: Vec::new(),
            in_flight: Vec::new(),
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
        *buffer.index.observer.lock() = None;
        let found = inherited(&start(Some(&files)).0);
        for (ino, model) in (0..).zip(&models) {
            model.check(&model.written, found.get(&ino).map_or(&[], Vec::as_slice));
        }
    }
}

#[test]
fn inherited_data_survives_new_writes_a_failed_successor_and_a_second_crash() {
    let (first, files) = start(None);
    // A crashed worker erases nothing.
    std::mem::forget(dirty(&first, 7, b"first"));
    let (failed, _) = start(Some(&files));
    let heap = failed.heap.clone();
    drop(failed);
    heap.release_idle().unwrap();
    let (second, files) = start(Some(&files));
    std::mem::forget(dirty(&second, 8, b"second"));
    let expected = [
        (7, vec![(0, b"first".to_vec())]),
        (8, vec![(0, b"second".to_vec())]),
    ];
    assert_eq!(inherited(&start(Some(&files)).0), expected.into());
}

#[test]
fn appends_move_in_one_step_and_one_without_a_reply_is_dropped() {
    let (buffer, files) = start(None);
    let inode = dirty(&buffer, 7, b"one");
    let mut state = inode.lock();
    state.pieces.move_appends(100);
    state.pieces.append(103, b"two", PIECE);
    assert_eq!(
        inherited(&start(Some(&files)).0)[&7],
        [(0, b"one".to_vec())]
    );
    drop(state);
    let (next, _) = start(Some(&files));
    let mut pieces = Pieces::default();
    pieces.cover_with(next.inherited.lock().remove(&7).unwrap().pieces);
    assert_eq!(runs(&pieces), [(100, b"onetwo".to_vec())]);
    assert_eq!(pieces.appended_at(), Some(100));
}

#[test]
fn staged_bytes_do_not_come_back_over_committed_ones() {
    let (buffer, files) = start(None);
    let inode = dirty(&buffer, 7, b"new");
    let staging = inode.staging.try_lock().unwrap();
    let mut state = inode.lock();
    let (batch, frames) = state.pieces.freeze(100, 1, false, || 1).remove(0);
    state
        .pieces
        .commit_over(batch, &SentPiece::of_frames(batch, &frames), true);
    drop(state);
    let (next, _) = start(Some(&files));
    let mut staged = Pieces::default();
    staged.write(0, b"old data", PIECE);
    staged.cover_with(next.inherited.lock().remove(&7).unwrap().pieces);
    assert_eq!(runs(&staged), [(3, b" data".to_vec())]);
    drop(staging);
    drop(inode.lock());
    assert!(left(&files).is_empty());
}

#[test]
fn every_fact_survives_its_encoding() {
    let all = Facts {
        ino: 1,
        base: Base {
            known_seq: 2,
            data_seq: 3,
        },
        mtime: -4,
        writer: Some(0),
        origin: u64::MAX,
        end: 5,
        appended_from: Some(0),
        notes: Notes {
            stamp: Stamp {
                epoch: 6,
                session: 7,
                revoked_to: 8,
            },
            truncating_to: Some(9),
            sent: Some(SentAppends {
                over: 10,
                to: 11,
                segment: 12,
            }),
            ..Notes::default()
        },
        ..Facts::default()
    };
    assert_eq!(Facts::decode(&all.encode()), all);
    let mut words = Facts::default().encode();
    for flag in 0..9 {
        words[1] = 1 << flag;
        assert_eq!(Facts::decode(&words).encode(), words);
    }
}

#[test]
fn idle_pages_are_released_and_those_in_use_stay() {
    let (buffer, files) = start(None);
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
    assert!(memory() <= 2 << 20);
    assert_eq!(left(&files)[&8], [(0, b"stays".to_vec())]);
}

#[test]
fn a_damaged_or_incomplete_index_is_not_inherited() {
    let first_entry = 4 + 33 * (1 << 20);
    // The head, the state of the file, and the entry's file, offset, address and length.
    for word in (0..5).chain(first_entry..first_entry + 4) {
        let (buffer, files) = start(None);
        std::mem::forget(dirty(&buffer, 7, b"data"));
        files
            .index
            .write_all_at(&(u64::MAX - 1).to_ne_bytes(), 8 * word)
            .unwrap();
        let (next, _) = start(Some(&files));
        assert!(
            !next.is_recovered && inherited(&next).is_empty(),
            "word {word}"
        );
    }
}
