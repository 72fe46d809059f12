//! Whenever a mount with writeback dies: what sync confirmed or others have seen is there after it, or something newer.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use proptest::prelude::*;

use super::record::{Frames, StagedRecord};
use crate::file::buffer::batches::Upload;
use crate::file::buffer::shared::facts::Stamp;
use crate::file::buffer::tail::End;
use crate::file::unflushed::{self, Pass, Sealed, Unflushed};

const FILE_BYTES: usize = 60;
const PIECE_BYTES_MAX: usize = 64;
/// Small, so that a file has several records.
const RECORD_BYTES_MAX: u64 = 20;

type Write = (usize, usize);

/// One file. Each byte is the number of the write that it is of, so that newer ones are greater.
struct Model {
    data: Unflushed,
    writes: u8,
    file: [u8; FILE_BYTES],
    committed: [u8; FILE_BYTES],
    promised: [u8; FILE_BYTES],
    /// Those that a crash leaves, by number.
    on_disk: BTreeMap<u64, Vec<(u64, Vec<u8>)>>,
    records: u64,
}

impl Model {
    fn new() -> Self {
        Self {
            data: Unflushed::default(),
            writes: 0,
            file: [0; FILE_BYTES],
            committed: [0; FILE_BYTES],
            promised: [0; FILE_BYTES],
            on_disk: BTreeMap::new(),
            records: 0,
        }
    }

    fn write(&mut self, (at, length): Write) {
        self.writes += 1;
        let end = (at + length).min(FILE_BYTES);
        self.file[at..end].fill(self.writes);
        let write = unflushed::Write {
            offset: at as u64,
            bytes: &self.file[at..end],
            ..unflushed::Write::default()
        };
        self.data.write(write, PIECE_BYTES_MAX);
    }

    fn promise(&mut self, content: &[u8; FILE_BYTES]) {
        for (promised, byte) in self.promised.iter_mut().zip(content) {
            *promised = (*promised).max(*byte);
        }
    }

    fn remove_loose_records(&mut self) {
        for record in self.data.loose_records() {
            self.on_disk.remove(&record.number());
        }
        self.crash();
    }

    /// What the next mount finds.
    fn crash(&self) {
        let mut found = self.committed;
        for (at, bytes) in self.on_disk.values().flatten() {
            found[*at as usize..][..bytes.len()].copy_from_slice(bytes);
        }
        let mut both = found.iter().zip(&self.promised);
        assert!(
            both.all(|(found, promised)| found >= promised),
            "promised {:?}\nfound {found:?}",
            self.promised
        );
    }

    /// As `Stager::stage`: false if it must be flushed instead.
    fn stage(&mut self, mut between: Option<Write>) -> bool {
        let (file, mut pass) = (self.file, Pass::default());
        while self.data.prepare_to_stage() {
            self.records += 1;
            let new_record = || Arc::new(StagedRecord::new(self.records, 7, PathBuf::new()));
            match pass.next(&mut self.data, new_record, RECORD_BYTES_MAX, Instant::now()) {
                unflushed::Step::Refused => return false,
                unflushed::Step::Write(record, parts) => {
                    if let Some(write) = between.take() {
                        self.write(write);
                    }
                    let parts = parts.into_iter().map(|(at, bytes)| (at, bytes.to_vec()));
                    self.on_disk.insert(record.number(), parts.collect());
                    record.written(Frames {
                        base: 0,
                        entries: Vec::new(),
                    });
                    pass.written(&mut self.data, record);
                    self.crash();
                }
                unflushed::Step::Done => {
                    self.remove_loose_records();
                    self.promise(&file);
                    return true;
                }
            }
        }
        false
    }

    fn seal(&mut self) {
        let inline = |frames| Upload::Inline(Arc::new(frames));
        self.data.seal(20, false, inline);
    }

    /// As `Data::flush`, and with `but` as its commits of what is uploaded already, which leave out so many of the newest batches.
    fn flush(&mut self, but: Option<u64>, between: Option<Write>, fails: Option<(usize, bool)>) {
        let flush = but.is_none().then(|| {
            self.seal();
            self.data.begin_flush()
        });
        let last = Sealed::up_to(self.data.sealed().last.saturating_sub(but.unwrap_or(0)));
        let sealed = self.data.begin_commit(last);
        if let Some(write) = between {
            self.write(write);
        }
        let mut stored = true;
        for (at, (number, upload)) in sealed.into_iter().enumerate() {
            if let Some((_, uploaded)) = fails.filter(|(failing, _)| *failing == at) {
                stored = false;
                if !uploaded {
                    self.data.take_back(number);
                }
                break;
            }
            let Upload::Inline(frames) = upload else {
                unreachable!("the model seals nothing else");
            };
            let pieces = self.data.batches().pieces(number);
            for piece in &pieces {
                let bytes = &piece.bytes(&frames);
                self.committed[piece.offset as usize..piece.end() as usize].copy_from_slice(bytes);
            }
            drop(frames);
            let (batches, has_records) = ([(number, pieces)], self.data.staged().has_records());
            self.data
                .committed(&batches, End::default(), Stamp::default(), has_records);
            self.remove_loose_records();
        }
        match flush {
            Some(flush) => self.data.end_flush(flush, stored),
            None if stored => self.data.stored(last),
            None => {}
        }
        self.remove_loose_records();
        if stored && but.is_none() {
            let committed = self.committed;
            self.promise(&committed);
            self.crash();
        }
    }
}

#[derive(Clone, Debug)]
enum Step {
    Write(Write),
    Sync(Option<Write>),
    Seal,
    CommitUploaded(u64, Option<Write>),
    Flush(Option<Write>, Option<(usize, bool)>),
}

fn write() -> impl Strategy<Value = Write> {
    (0..FILE_BYTES, 1..30usize)
}

fn step() -> impl Strategy<Value = Step> {
    let between = || proptest::option::of(write());
    prop_oneof![
        4 => write().prop_map(Step::Write),
        2 => between().prop_map(Step::Sync),
        1 => Just(Step::Seal),
        1 => (0..3u64, between()).prop_map(|(but, write)| Step::CommitUploaded(but, write)),
        2 => (between(), proptest::option::of((0..3usize, any::<bool>())))
            .prop_map(|(write, fails)| Step::Flush(write, fails)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10_000))]

    #[test]
    fn a_crash_takes_back_nothing_that_was_synced_or_seen(
        steps in proptest::collection::vec(step(), 1..50)
    ) {
        let mut model = Model::new();
        for step in steps {
            match step {
                Step::Write(write) => model.write(write),
                Step::Sync(between) => {
                    if !model.stage(between) {
                        model.flush(None, None, None);
                    }
                }
                Step::Seal => model.seal(),
                Step::CommitUploaded(but, between) => model.flush(Some(but), between, None),
                Step::Flush(between, fails) => model.flush(None, between, fails),
            }
            model.crash();
        }
        model.flush(None, None, None);
        prop_assert_eq!(model.committed, model.file);
        prop_assert!(model.on_disk.is_empty());
    }
}
