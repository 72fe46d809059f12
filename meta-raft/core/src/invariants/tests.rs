//! What a check reads, and that it names damage in any window.

use std::cell::Cell;

use heliofs_proto::ids::{SegmentId, UnixNanos};
use heliofs_proto::v1::{self, FileKind, command::Op};

use super::*;
use crate::records::{ExtentData, ExtentRecord, NameRecord, SegmentRecord};

const VOLUME: VolumeId = VolumeId(3);

type Page = Result<Vec<(Bytes, Bytes)>, Corruption>;

#[derive(Clone, Default)]
struct Volume {
    records: BTreeMap<Bytes, Bytes>,
    read: Cell<usize>,
}

impl View for Volume {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Corruption> {
        self.read.set(self.read.get() + 1);
        View::get(&self.records, key)
    }

    fn scan(&self, from: &[u8], to: &[u8], max: usize) -> Page {
        let page = View::scan(&self.records, from, to, max)?;
        self.read.set(self.read.get() + page.len());
        Ok(page)
    }

    fn scan_back(&self, _: &[u8], _: &[u8], _: usize) -> Page {
        unreachable!("a check reads forwards")
    }
}

impl Volume {
    fn new() -> Self {
        let mut volume = Self::default();
        volume.run(Op::VolumeInit(v1::VolumeInit {
            settings: Some(v1::VolumeSettings {
                core_level: 1,
                ..Default::default()
            }),
            root_mode: 0o755,
            ..Default::default()
        }));
        volume
    }

    fn run(&mut self, op: Op) -> v1::Reply {
        let command = v1::Command {
            volume: VOLUME.0,
            op: Some(op),
            ..Default::default()
        };
        let stamp = crate::Stamp { time: UnixNanos(1) };
        let applied = crate::apply(&self.records, stamp, &command).unwrap();
        for change in applied.changes {
            self.set(change.key, change.new);
        }
        applied.reply
    }

    fn set(&mut self, key: Bytes, value: Option<Bytes>) {
        match value {
            Some(value) => self.records.insert(key, value),
            None => self.records.remove(&key),
        };
    }

    fn make(&mut self, parent: Ino, name: usize, kind: FileKind) -> Ino {
        let reply = self.run(Op::Create(v1::Create {
            parent: parent.0,
            name: name.to_string().into(),
            kind: kind.into(),
            mode: 0o755,
            ..Default::default()
        }));
        Ino(reply.attr.unwrap().ino)
    }

    /// Damages a copy, whose check must say `what` once and read no record more than a few times.
    fn expect(&self, key: Bytes, value: Option<Bytes>, what: &str) {
        let mut copy = self.clone();
        copy.read.set(0);
        copy.set(key, value);
        let problems = check(&copy, VOLUME).unwrap_err();
        let named = problems.iter().filter(|it| it.contains(what));
        assert_eq!(named.count(), 1, "{what}: {problems:?}");
        assert!(copy.read.get() < 3 * copy.records.len(), "{what}");
        assert_eq!(check_up_to(&copy, VOLUME, 1).unwrap_err().len(), 1);
    }

    fn expect_of_inode(&self, ino: Ino, damage: impl FnOnce(&mut InodeRecord), what: &str) {
        let key = keys::inode(VOLUME, ino);
        let mut inode: InodeRecord = get(self, &key).unwrap().unwrap();
        damage(&mut inode);
        self.expect(key, Some(inode.encode()), what);
    }
}

fn with_files(count: usize) -> (Volume, Vec<Ino>) {
    let mut volume = Volume::new();
    let files = (0..count)
        .map(|name| volume.make(Ino::ROOT, name, FileKind::File))
        .collect();
    (volume, files)
}

#[test]
fn a_check_of_a_sound_volume_reads_each_record_once() {
    for files in [0, PAGE - 1, PAGE, 5 * PAGE] {
        let (volume, _) = with_files(files);
        assert_eq!(check(&volume, VOLUME), Ok(()));
        // It also looks for the record of reservations.
        assert_eq!(volume.read.get(), volume.records.len() + 1);
    }
}

#[test]
fn a_deep_tree_and_a_cycle_are_walked_once() {
    let mut volume = Volume::new();
    let top = volume.make(Ino::ROOT, 0, FileKind::Directory);
    let bottom = (0..200).fold(top, |parent, _| volume.make(parent, 0, FileKind::Directory));
    assert_eq!(check(&volume, VOLUME), Ok(()));
    assert!(volume.read.get() < 2 * volume.records.len());
    for what in [
        format!("directory {bottom} is unreachable"),
        format!("directory {top} has 1 names"),
    ] {
        volume.expect_of_inode(top, |it| it.parent = bottom, &what);
    }
    volume.expect_of_inode(top, |it| it.nlink = 0, "removed directory");
    volume.expect_of_inode(Ino::ROOT, |it| it.parent = top, "the root has a name or");
}

#[test]
fn damage_is_named_on_both_sides_of_the_edge_of_a_window() {
    let (volume, files) = with_files(2 * PAGE);
    for index in [0, PAGE - 2, PAGE - 1, 2 * PAGE - 1] {
        let ino = files[index];
        let name = keys::name(VOLUME, Ino::ROOT, index.to_string().as_bytes());
        let entry: NameRecord = get(&volume, &name).unwrap().unwrap();
        volume.expect(keys::inode(VOLUME, ino), None, &format!("refers to {ino},"));
        volume.expect(
            name.clone(),
            None,
            &format!("inode {ino} has 1 links and 0"),
        );
        volume.expect(name, None, "has no matching name entry");
        volume.expect(
            keys::cookie(VOLUME, Ino::ROOT, entry.cookie),
            None,
            "disagree",
        );
        volume.expect(
            keys::symlink(VOLUME, ino),
            Some("x".into()),
            "symlink target",
        );
        volume.expect_of_inode(ino, |it| it.nlink = 2, "has 2 links and 1 names");
        volume.expect_of_inode(ino, |it| it.kind = FileKind::Symlink, "different file type");
        volume.expect_of_inode(ino, |it| it.enclosure = Ino::ROOT, "crosses the boundary");
    }
}

#[test]
fn records_that_belong_to_nothing_are_named() {
    let (volume, _) = with_files(PAGE);
    let segment = SegmentId(7);
    for (ino, length) in [(0, 0), (u64::MAX, 5)] {
        let data = ExtentData::Segment {
            segment,
            frame: 0,
            frame_offset: 0,
        };
        let extent = ExtentRecord {
            length,
            seq: 1,
            data,
        };
        for what in ["belongs to no file", "segment 7, which has no record"] {
            volume.expect(
                keys::extent(VOLUME, Ino(ino), 0),
                Some(extent.encode()),
                what,
            );
        }
        let record = SegmentRecord {
            length: 9,
            checksum: 0,
            data_bytes: 9,
            live_bytes: length,
        };
        for what in ["but extents refer to 0", "does not mark it as committed"] {
            volume.expect(keys::segment(VOLUME, segment), Some(record.encode()), what);
        }
    }
    for tag in [0x0f_u8, 0xff] {
        volume.expect(
            vec![0, 0, 0, 3, tag].into(),
            Some(Bytes::new()),
            "unknown tag",
        );
    }
}
