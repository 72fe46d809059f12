use proptest::prelude::*;

use super::super::pieces::{Pieces, Seen};
use super::*;

const MAX: usize = 64;
const FRAMES_MAX: usize = 3;

/// The file as a byte array: `committed` is what the server has, `pieces` lie over it.
#[derive(Default)]
struct Model {
    expected: Vec<u8>,
    committed: Vec<u8>,
    pieces: Pieces,
    batches: Batches,
    /// The file when everything was sealed, by the last batch of then.
    sealed: Vec<(u64, Vec<u8>)>,
}

fn put(file: &mut Vec<u8>, offset: u64, data: &[u8]) {
    let offset = offset as usize;
    let end = offset + data.len();
    if file.len() < end {
        file.resize(end, 0);
    }
    file[offset..end].copy_from_slice(data);
}

impl Model {
    fn write(&mut self, offset: u64, data: &[u8]) {
        put(&mut self.expected, offset, data);
        self.pieces.write(offset, data, MAX);
    }

    fn truncate(&mut self, size: usize) {
        for (_, sealed) in &mut self.sealed {
            sealed.resize(size, 0);
        }
        self.expected.resize(size, 0);
        self.committed.resize(size, 0);
        self.pieces.cut(size as u64..u64::MAX);
        self.batches.cut_off(size as u64);
    }

    fn seal(&mut self, full_only: bool) {
        let batches = &mut self.batches;
        let frozen = self
            .pieces
            .freeze(MAX as u64, FRAMES_MAX, full_only, || batches.next_number());
        for (number, frames) in frozen {
            assert!(frames.len() <= FRAMES_MAX);
            assert!(frames.iter().map(|frame| frame.length).sum::<u64>() <= MAX as u64);
            let pieces = SentPiece::of_frames(number, &frames);
            self.batches
                .seal(number, pieces, Upload::Inline(Arc::new(frames)));
        }
        if !full_only {
            self.sealed
                .push((self.batches.last(), self.expected.clone()));
        }
    }

    /// Commits what was sealed up to `last`: as one commit, in which nothing comes twice.
    fn commit(&mut self, last: u64) {
        let mut covered = vec![false; self.expected.len().max(self.committed.len()) + 600];
        for (number, upload) in self.batches.begin_commit(last) {
            let Upload::Inline(frames) = upload else {
                unreachable!("the model seals nothing else");
            };
            let pieces = self.batches.pieces(number);
            assert!(!pieces.is_empty());
            for piece in &pieces {
                for seen in &mut covered[piece.offset as usize..piece.end() as usize] {
                    assert!(!std::mem::replace(seen, true), "a byte comes twice");
                }
                put(&mut self.committed, piece.offset, &piece.bytes(&frames));
            }
            self.pieces.commit(number, &pieces);
            self.batches.committed(number, &pieces);
        }
        for (of, sealed) in std::mem::take(&mut self.sealed) {
            match of.cmp(&last) {
                std::cmp::Ordering::Less => {}
                std::cmp::Ordering::Equal => assert_eq!(self.committed, sealed),
                std::cmp::Ordering::Greater => self.sealed.push((of, sealed)),
            }
        }
    }

    /// The upload of the oldest batch fails: what is left of it goes with a later one.
    fn fail_oldest(&mut self) {
        let first = self.batches.sealed.first_key_value();
        if let Some((&number, _)) = first {
            self.batches.take_back(number, &mut self.pieces);
            self.sealed.clear();
        }
    }

    fn check(&self) {
        let size = self.expected.len().max(self.committed.len());
        let mut seen = self.committed.clone();
        seen.resize(size, 0);
        let mut covered = 0;
        self.pieces.visit(0..size as u64, |at, part| {
            covered += part.len() as u64;
            match part {
                Seen::Bytes(bytes) => put(&mut seen, at, bytes),
                Seen::Staged(_) => unreachable!("the model stages nothing"),
            }
        });
        assert_eq!(seen, self.expected);
        assert_eq!(covered, self.pieces.bytes());
        assert!(self.pieces.end() <= size as u64);
    }
}

#[derive(Clone, Debug)]
enum Step {
    Write(u64, Vec<u8>),
    Truncate(usize),
    Seal(bool),
    /// All batches but so many of the newest.
    Commit(u64),
    Fail,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..300u64, proptest::collection::vec(any::<u8>(), 1..90))
            .prop_map(|(at, data)| Step::Write(at, data)),
        1 => (0..300usize).prop_map(Step::Truncate),
        2 => any::<bool>().prop_map(Step::Seal),
        2 => (0..4u64).prop_map(Step::Commit),
        1 => Just(Step::Fail),
    ]
}

proptest! {
    #[test]
    fn a_file_reads_as_a_byte_array_and_a_commit_brings_it_as_it_was_sealed(
        steps in proptest::collection::vec(step(), 1..80)
    ) {
        let mut model = Model::default();
        for step in steps {
            match step {
                Step::Write(at, data) => model.write(at, &data),
                Step::Truncate(size) => model.truncate(size),
                Step::Seal(full_only) => model.seal(full_only),
                Step::Commit(but) => model.commit(model.batches.last().saturating_sub(but)),
                Step::Fail => model.fail_oldest(),
            }
            model.check();
        }
        model.seal(false);
        prop_assert!(!model.pieces.has_unsent());
        model.commit(model.batches.last());
        model.check();
        prop_assert!(model.pieces.is_empty());
        prop_assert_eq!(model.pieces.bytes(), 0);
        prop_assert!(model.batches.sealed.is_empty());
        prop_assert_eq!(model.committed, model.expected);
    }

    #[test]
    fn what_is_committed_of_a_file_that_grows_has_no_hole(
        steps in proptest::collection::vec(step(), 1..80)
    ) {
        let mut model = Model::default();
        for step in steps {
            match step {
                Step::Write(_, data) => model.write(model.expected.len() as u64, &data),
                Step::Truncate(_) => {}
                Step::Seal(full_only) => model.seal(full_only),
                Step::Commit(but) => model.commit(model.batches.last().saturating_sub(but)),
                Step::Fail => model.fail_oldest(),
            }
            prop_assert!(model.expected.starts_with(&model.committed));
        }
    }
}

#[test]
fn what_is_written_over_while_it_is_on_its_way_is_committed() {
    let mut model = Model::default();
    for round in 1..=3 {
        model.write(0, &[round; 10]);
        model.seal(false);
        let last = model.batches.last();
        model.write(0, &[100 + round; 4]);
        model.commit(last);
        assert_eq!(model.committed, [round; 10]);
        model.check();
    }
}

#[test]
fn of_two_uploads_in_one_commit_the_later_one_counts() {
    let mut model = Model::default();
    model.write(0, &[1; 30]);
    model.seal(false);
    model.write(10, &[2; 10]);
    model.seal(false);
    let left = model.batches.begin_commit(2);
    assert_eq!(left.len(), 2);
    let first = model.batches.pieces(1);
    let places: Vec<_> = first
        .iter()
        .map(|piece| (piece.offset, piece.length, piece.sent.frame_offset))
        .collect();
    assert_eq!(places, [(0, 10, 0), (20, 10, 20)]);
    model.write(0, &[3; 30]);
    model.seal(false);
    let left = model.batches.begin_commit(3);
    assert_eq!(left.len(), 1, "earlier uploads are of no use any more");
}
