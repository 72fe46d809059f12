//! Checks what a crash leaves of closed data, after every store to the arena.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::arena::{ClosedFile, read};
use super::*;
use crate::buffer::budget::Budget;
use crate::buffer::closed::ClosedData;
use crate::buffer::pieces::{Frame, Pieces, SentPiece, concat};
use crate::inode::Inode;
use crate::journal::{self, Journal};

const PIECE: usize = 6000;

fn facts(ino: u64) -> Facts {
    Facts {
        ino,
        mtime: -5,
        writer: Some(0),
        ..Facts::default()
    }
}

fn closed(arena: &Arc<Arena>, ino: u64, bytes: &[u8]) -> Pieces {
    let mut pieces = Pieces::default();
    pieces.write(0, bytes, PIECE);
    pieces.keep(arena, facts(ino)).unwrap();
    pieces
}

fn put(content: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    let end = offset as usize + bytes.len();
    content.resize(content.len().max(end), 0);
    content[offset as usize..end].copy_from_slice(bytes);
}

fn replayed(committed: &[u8], file: &ClosedFile) -> Vec<u8> {
    let mut content = committed.to_vec();
    for (offset, bytes) in &file.parts {
        put(&mut content, *offset, bytes);
    }
    content
}

/// A file with its buffer, and what the cluster and its programs have seen of it.
#[derive(Default)]
struct Model {
    pieces: Pieces,
    written: Vec<u8>,
    committed: Vec<u8>,
    /// The length at the last close that succeeded.
    closed: usize,
    in_flight: Vec<(u64, Vec<Frame>)>,
}

impl Model {
    fn commit(&mut self) {
        for (batch, frames) in std::mem::take(&mut self.in_flight) {
            for frame in &frames {
                put(&mut self.committed, frame.offset, &concat(&frame.pieces));
            }
            self.pieces
                .commit(batch, &SentPiece::of_frames(batch, &frames));
        }
        self.pieces.forget_committed();
    }

    /// `before` is what was written before the step during which the crash happened.
    fn check(&self, before: &[u8], found: &ClosedFile) {
        let has = |content: &[u8]| {
            let mut parts = found.parts.iter();
            parts.all(|(at, bytes)| {
                content
                    .get(*at as usize..)
                    .is_some_and(|it| it.starts_with(bytes))
            })
        };
        assert!(has(&self.written) || has(before), "a kept byte is outdated");
        let content = replayed(&self.committed, found);
        assert!(!found.is_complete || content == self.written || content == before);
    }
}

#[test]
fn a_crash_after_any_store_leaves_the_closed_data_and_no_outdated_byte() {
    for seed in 0..20 {
        println!("seed {seed}");
        let mut random = StdRng::seed_from_u64(seed);
        // It is often full.
        let (arena, file) = Arena::create(8 * PAGE).unwrap();
        let mut models: [Model; 3] = Default::default();
        let mut batch = 0;
        for step in 1..=250_u8 {
            let ino = random.random_range(0..models.len());
            let before = models.each_ref().map(|it| it.written.clone());
            let model = &mut models[ino];
            match random.random_range(0..16) {
                0..=5 => {
                    let offset = random
                        .random_range(0..20_000_u64)
                        .min(model.written.len() as u64);
                    let length = random.random_range(1..7000_u32);
                    let bytes: Vec<u8> = (0..length).map(|at| (at % 251) as u8 ^ step).collect();
                    model.pieces.write(offset, &bytes, PIECE);
                    put(&mut model.written, offset, &bytes);
                }
                6..=10 => match model.pieces.keep(&arena, facts(ino as u64)) {
                    Ok(()) => model.closed = model.written.len(),
                    Err(error) => assert_eq!(error.kind(), io::ErrorKind::StorageFull),
                },
                11..=12 => {
                    model
                        .in_flight
                        .extend(model.pieces.freeze(PIECE as u64, 8, false, || {
                            batch += 1;
                            batch
                        }))
                }
                13..=14 => model.commit(),
                _ => *model = Model::default(),
            }
            for found in std::mem::take(&mut *arena.crashes.lock()).iter().flatten() {
                let ino = found.facts.ino as usize;
                assert_eq!(found.facts, facts(ino as u64));
                models[ino].check(&before[ino], found);
            }
            let left = read(&file).unwrap();
            for (ino, model) in (0..).zip(&models).filter(|(_, it)| it.closed > 0) {
                let found = left.iter().find(|it| it.facts.ino == ino).unwrap();
                model.check(&model.written, found);
                assert!(replayed(&model.committed, found).len() >= model.closed);
            }
        }
        drop(models);
        let _whole = closed(&arena, 9, &[1; 8 * PAGE as usize]);
        assert_eq!(
            read(&file).unwrap()[0].parts.len(),
            1,
            "all pages are one run again"
        );
    }
}

#[test]
fn a_log_that_is_never_clean_copies_each_line_once_and_frees_what_is_committed() {
    let (arena, file) = Arena::create(3 * PAGE).unwrap();
    let mut log = Model {
        pieces: closed(&arena, 7, &[0; 500]),
        written: vec![0; 500],
        ..Model::default()
    };
    for line in 1..100 {
        log.in_flight = log.pieces.freeze(PIECE as u64, 8, false, || line);
        log.pieces.append(500 * line, &[line as u8; 500], PIECE);
        log.written.extend([line as u8; 500]);
        let gaps = log.pieces.kept.as_ref().unwrap().gaps();
        assert_eq!(gaps.iter().map(|it| it.end - it.start).sum::<u64>(), 500);
        log.pieces.keep(&arena, facts(7)).unwrap();
        log.commit();
    }
    assert_eq!(
        replayed(&log.committed, &read(&file).unwrap()[0]),
        log.written
    );
}

#[test]
fn the_copy_follows_the_time_and_ends_with_the_data_or_its_flush() {
    let (arena, file) = Arena::create(PAGE).unwrap();
    let (journal, marks) = Journal::create().unwrap();
    let inode = Inode::new(7, Arc::new(Budget::new(PAGE)));
    let close = || {
        let mut state = inode.lock();
        inode.mark_unsynced(&journal);
        state.pieces = closed(&arena, 7, b"data");
        state.early_closes += 1;
    };
    let left = || {
        (
            read(&file).unwrap().len(),
            journal::read(&marks).unwrap().len(),
        )
    };
    close();
    inode.lock().mtime = Some(42);
    assert_eq!(read(&file).unwrap()[0].facts.mtime, 42);
    inode.lock().pieces.cut(0..u64::MAX);
    assert_eq!(left(), (0, 0));
    close();
    inode.lock().stored_closes = 2;
    assert_eq!(
        left(),
        (0, 1),
        "what is still buffered was written after the close"
    );
}

#[test]
fn idle_pages_are_released_and_those_in_use_stay() {
    // Larger than a huge page, in case the system uses them.
    let (arena, file) = Arena::create(8 << 20).unwrap();
    let large = closed(&arena, 7, &vec![1; 6 << 20]);
    drop(large);
    let _small = closed(&arena, 8, b"stays");
    let memory = || file.metadata().unwrap().blocks() * 512;
    arena.release_idle().unwrap();
    assert!(
        memory() >= 6 << 20,
        "pages that were just needed are kept for reuse"
    );
    arena.release_idle().unwrap();
    assert!(memory() <= 4 << 20);
    assert_eq!(replayed(&[], &read(&file).unwrap()[0]), b"stays");
}

fn successor(previous: &File) -> (ClosedData, File) {
    let data = ClosedData::default();
    let file = data
        .start(2 * PAGE, Some(previous), &Journal::default())
        .unwrap();
    (data, file)
}

#[test]
fn inherited_data_survives_a_second_crash() {
    let (arena, file) = Arena::create(2 * PAGE).unwrap();
    let mut pieces = closed(&arena, 7, b"closed");
    pieces.append(6, b" and lost", PIECE);
    let (second, file) = successor(&file);
    assert!(!second.inherited.lock()[&7].file.is_complete);
    let (third, _) = successor(&file);
    assert_eq!(replayed(&[], &third.inherited.lock()[&7].file), b"closed");
}

#[test]
fn damaged_records_are_not_inherited() {
    // The magic number, the size, a status, and the length, slot and offset of an extent.
    for word in [0, 1, 2, 24, 25, 26] {
        let (arena, file) = Arena::create(2 * PAGE).unwrap();
        // A crashed worker erases nothing.
        std::mem::forget(closed(&arena, 7, b"closed"));
        file.write_all_at(&[0xff; 8], 8 * word).unwrap();
        assert!(read(&file).is_err(), "word {word}");
        assert!(successor(&file).0.inherited.lock().is_empty());
    }
}
