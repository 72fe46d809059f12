//! The index agrees with the extents whatever happens to a state, and a search reads little.

use std::cell::Cell;

use heliofs_proto::limits::SEGMENTS_PER_BLOCK;
use heliofs_proto::v1::{self, command::Op, local_command::Op as Local, log_item::Item};
use openraft::EntryPayload;
use tempfile::TempDir;

use super::build::{Step, advance};
use super::*;
use crate::config::CacheSizes;
use crate::raft::LogData;
use crate::raft::types::{Entry, LogId};
use crate::replies::{LocalReply, Proposed};
use crate::store::view::Observed;

const VOLUME: VolumeId = VolumeId(1);

struct Node {
    state: State,
    _directory: TempDir,
}

impl Node {
    fn empty() -> Self {
        let directory = TempDir::new().unwrap();
        Self {
            state: State::open(directory.path(), &CacheSizes::default()).unwrap(),
            _directory: directory,
        }
    }

    fn with_volume() -> Self {
        let node = Self::empty();
        node.local(Local::VolumeCreate(v1::VolumeCreate {
            name: "vol".to_owned(),
            settings: Some(v1::VolumeSettings {
                core_level: 1,
                ..Default::default()
            }),
            ..Default::default()
        }));
        node
    }

    fn next_index(&self) -> u64 {
        self.state.applied().0.map_or(1, |it| it.index + 1)
    }

    fn apply(&self, item: Item) -> Proposed {
        let items = vec![v1::LogItem {
            time: 1,
            item: Some(item),
            ..Default::default()
        }];
        let entries = [Entry {
            log_id: LogId {
                leader_id: 1.into(),
                index: self.next_index(),
            },
            payload: EntryPayload::Normal(LogData::new(v1::LogBatch { items })),
        }];
        let mut applied = self.state.apply(&entries).unwrap();
        applied.replies().remove(0).remove(0)
    }

    fn local(&self, op: Local) -> LocalReply {
        match self.apply(Item::Local(v1::LocalCommand { op: Some(op) })) {
            Proposed::Local(reply) => reply,
            Proposed::Reply(reply) => panic!("{reply:?}"),
        }
    }

    fn run(&self, session: u64, sequence: u64, op: Op) -> v1::Reply {
        let command = v1::Command {
            volume: VOLUME.0,
            session,
            sequence,
            op: Some(op),
            ..Default::default()
        };
        let Proposed::Reply(reply) = self.apply(Item::Command(command)) else {
            panic!("a command has a reply");
        };
        assert_eq!(reply.error(), v1::FsError::None);
        reply
    }

    /// Writes the start of a file into a new segment, and returns that.
    fn write(&self, ino: u64) -> u64 {
        let session = self
            .run(0, 0, Op::SessionBegin(v1::SessionBegin { cluster_id: 9 }))
            .value;
        let id = self
            .run(
                session,
                1,
                Op::SegmentsAllocate(v1::SegmentsAllocate {
                    count: SEGMENTS_PER_BLOCK as u32,
                }),
            )
            .value;
        let segments = vec![v1::Segment {
            id,
            length: 200,
            data_bytes: 100,
            ..Default::default()
        }];
        let extents = vec![v1::Extent {
            length: 100,
            segment: id,
            ..Default::default()
        }];
        let files = vec![v1::FileCommit {
            ino,
            extents,
            size_min: 100,
            ..Default::default()
        }];
        self.run(session, 2, Op::Commit(v1::Commit { segments, files }));
        id
    }

    /// Stores extents as an earlier release does, without index entries.
    fn plant(&self, inos: std::ops::Range<u64>, segment_of: impl Fn(u64) -> u64) {
        let (generation, mut batch) = (self.state.generation(), WriteBatch::default());
        for ino in inos {
            let data = ExtentData::Segment {
                segment: SegmentId(segment_of(ino)),
                frame: 0,
                frame_offset: 0,
            };
            let extent = ExtentRecord {
                length: 1,
                seq: 1,
                data,
            };
            batch.put_cf(
                generation.replicated(),
                keys::extent(VOLUME, Ino(ino), 0),
                extent.encode(),
            );
        }
        generation.write(batch).unwrap();
    }

    fn load(&self, source: &Self) {
        let volume = VOLUME.0;
        let begin = v1::MirrorLoadBegin {
            volume,
            name: "vol".to_owned(),
            mirror: Some(v1::MirrorOf::default()),
            ..Default::default()
        };
        let LocalReply::Load(load) = self.local(Local::MirrorLoadBegin(begin)) else {
            panic!("the load does not begin");
        };
        let mut records = Vec::new();
        let send = |page: Vec<v1::StoredRecord>| {
            records.extend(page);
            true
        };
        let copied = source.state.copy(VOLUME, |_| true, send).unwrap().unwrap();
        self.local(Local::MirrorLoad(v1::MirrorLoad {
            volume,
            load,
            part: 0,
            records,
        }));
        let digest = copied.digest.to_le_bytes().to_vec().into();
        let end = v1::MirrorLoadEnd {
            volume,
            load,
            digest,
            head: copied.head,
        };
        assert!(matches!(
            self.local(Local::MirrorLoadEnd(end)),
            LocalReply::Replayed(_)
        ));
    }

    fn is_sound(&self) -> bool {
        self.state
            .snapshot_view(|view| is_sound(view, &view.local(), VOLUME))
            .unwrap()
    }

    fn build(&self) {
        while advance(&self.state, VOLUME).unwrap() {}
        assert!(self.is_sound());
    }

    /// The files that use these segments, and the number of records that the search has read.
    fn find(&self, segments: &[u64]) -> (Vec<u64>, usize) {
        let wanted: BTreeSet<_> = segments.iter().copied().map(SegmentId).collect();
        let read = Cell::new(0);
        let observe = &|records: usize| {
            read.set(read.get() + records);
            Ok::<_, Corruption>(())
        };
        let (mut inos, mut next) = (Vec::new(), Some((Ino(0), 0)));
        while let Some(from) = next {
            let page = self.state.snapshot_view(|view| {
                let index = Observed {
                    view: view.local(),
                    observe,
                };
                extents_of(&Observed { view, observe }, &index, VOLUME, from, &wanted).unwrap()
            });
            inos.extend(page.extents.iter().map(|(ino, ..)| ino.0));
            next = page.next;
        }
        (inos, read.get())
    }
}

#[test]
fn a_search_reads_as_many_records_in_a_large_volume_as_in_a_small_one() {
    for files in [100, 20_000] {
        let node = Node::with_volume();
        node.plant(0..files, |ino| ino / 2);
        // Each page also checks whether the index is complete.
        let scanned = files as usize + (files as usize).div_ceil(PAGE_MAX);
        assert_eq!(node.find(&[7]), (vec![14, 15], scanned));
        let digest = node.state.digest(VOLUME);
        node.build();
        assert_eq!(node.find(&[7]), (vec![14, 15], 5));
        assert_eq!(node.state.digest(VOLUME), digest);
    }
}

#[test]
fn pages_from_the_index_have_the_order_of_a_scan() {
    let node = Node::with_volume();
    node.plant(0..15_000, |ino| (ino % 7).min(3));
    let (scanned, _) = node.find(&[1, 3, 9]);
    node.build();
    let (found, read) = node.find(&[1, 3, 9]);
    assert_eq!(found, scanned);
    assert!(read < 3 * found.len());
}

#[test]
fn writes_during_and_after_the_build_keep_the_index_exact() {
    let node = Node::with_volume();
    let create = v1::Create {
        parent: 1,
        name: "file".into(),
        kind: v1::FileKind::File.into(),
        ..Default::default()
    };
    let ino = node.run(0, 0, Op::Create(create)).attr.unwrap().ino;
    node.write(ino);
    let step = Step::read(&node.state, VOLUME).unwrap().unwrap();
    let second = node.write(ino);
    step.write(&node.state).unwrap();
    assert_eq!(node.find(&[second]), (vec![ino], 3));
    let third = node.write(ino);
    assert_eq!(node.find(&[second, third]), (vec![ino], 3));
    assert!(node.is_sound());
}

#[test]
fn a_load_replaces_the_index_even_in_the_middle_of_a_step() {
    let (source, mirror) = (Node::with_volume(), Node::empty());
    source.plant(5..6, |_| 1);
    mirror.load(&source);
    mirror.build();
    source.plant(5..6, |_| 2);
    mirror.load(&source);
    let step = Step::read(&mirror.state, VOLUME).unwrap().unwrap();
    source.plant(6..7, |_| 2);
    mirror.load(&source);
    step.write(&mirror.state).unwrap();
    mirror.build();
    assert_eq!(mirror.find(&[1, 2]), (vec![5, 6], 5));
}

#[test]
fn the_index_of_a_snapshot_is_kept_unless_an_earlier_release_has_applied_entries() {
    let (source, node) = (Node::with_volume(), Node::empty());
    let install = || {
        node.state
            .install(&source.state.checkpoint().unwrap().0)
            .unwrap()
    };
    source.build();
    install();
    assert!(!advance(&node.state, VOLUME).unwrap());

    let generation = source.state.generation();
    let stamp = generation.local_get(local::INDEXED).unwrap().unwrap();
    source.local(Local::VolumeIdFloor(9));
    source.plant(5..6, |_| 1);
    let mut batch = WriteBatch::default();
    batch.put_cf(generation.local(), local::INDEXED, stamp);
    generation.write(batch).unwrap();
    install();
    node.build();
    assert_eq!(node.find(&[1]), (vec![5], 3));
}

#[test]
fn a_wrong_index_is_found_and_built_again() {
    let node = Node::with_volume();
    node.plant(5..6, |_| 1);
    node.build();
    node.plant(5..6, |_| 2);
    assert!(node.find(&[1]).0.is_empty() && !node.is_sound());
    rebuild(&node.state, VOLUME).unwrap();
    node.build();
    assert_eq!(node.find(&[2]), (vec![5], 3));
}
