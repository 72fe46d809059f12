//! Inline appends are indexed, bounded and moved to segments without changing any content.

use heliofs_proto::limits::{
    CORE_LEVEL_FAST_PATHS, CORE_LEVEL_SAFE_CLOSE, INLINE_FILE_CHARGE_MAX, INLINE_VOLUME_CHARGE_MAX,
    inline_charge,
};
use meta_core::inline::Rebuild;
use meta_core::keys::{self, Tag};
use meta_core::query;
use proptest::prelude::*;

use super::*;

/// The first offset at which an inline extent counts as an append.
const HEAD: u64 = 4096;

/// A volume, a session and a bucket whose segments have one frame each.
struct Place {
    volume: Volume,
    session: SessionId,
    sequence: u64,
    next_segment: u64,
    bucket: BTreeMap<u64, Vec<u8>>,
}

impl Place {
    fn at_level(core_level: u32) -> Self {
        let mut volume = Volume::new();
        let settings = Some(v1::VolumeSettings {
            core_level,
            ..Default::default()
        });
        let update = Op::SettingsUpdate(v1::SettingsUpdate { settings });
        volume.run(update).unwrap();
        let mut place = Self {
            session: volume.begin_session(),
            volume,
            sequence: 0,
            next_segment: 0,
            bucket: BTreeMap::new(),
        };
        let allocate = Op::SegmentsAllocate(v1::SegmentsAllocate { count: 4096 });
        place.next_segment = place.send(allocate).unwrap().value;
        place
    }

    fn new() -> Self {
        Self::at_level(CORE_LEVEL_FAST_PATHS)
    }

    fn send(&mut self, op: Op) -> Result<v1::Reply, FsError> {
        self.sequence += 1;
        let sequence = self.sequence;
        let reply = self.volume.send(self.session, sequence, sequence, op);
        match reply.error() {
            FsError::None => Ok(reply),
            error => Err(error),
        }
    }

    fn file(&mut self, name: impl Into<Bytes>) -> u64 {
        ino(&self.send(create(ROOT, name)).unwrap())
    }

    fn commit(
        &mut self,
        ino: u64,
        segments: Vec<v1::Segment>,
        extents: Vec<v1::Extent>,
    ) -> Result<(), FsError> {
        let files = vec![v1::FileCommit {
            ino,
            extents,
            ..Default::default()
        }];
        self.send(Op::Commit(v1::Commit { segments, files }))
            .map(drop)
    }

    /// Commits `data` in inline extents of `each` bytes.
    fn inline(&mut self, ino: u64, offset: u64, data: &[u8], each: usize) -> Result<(), FsError> {
        let extents = data.chunks(each).zip((offset..).step_by(each));
        let extents = extents.map(|(bytes, offset)| v1::Extent {
            offset,
            length: bytes.len() as u64,
            inline_bytes: Bytes::copy_from_slice(bytes),
            ..Default::default()
        });
        let extents: Vec<_> = extents.collect();
        let mut commits = extents.chunks(96);
        commits.try_for_each(|extents| self.commit(ino, Vec::new(), extents.to_vec()))
    }

    fn upload(&mut self, data: Vec<u8>) -> v1::Segment {
        self.next_segment += 1;
        let (id, length) = (self.next_segment, data.len() as u64);
        self.bucket.insert(id, data);
        v1::Segment {
            id,
            length,
            data_bytes: length,
            ..Default::default()
        }
    }

    fn write_segment(&mut self, ino: u64, offset: u64, data: &[u8]) {
        let segment = self.upload(data.to_vec());
        let extent = v1::Extent {
            offset,
            length: segment.length,
            segment: segment.id,
            ..Default::default()
        };
        self.commit(ino, vec![segment], vec![extent]).unwrap();
    }

    fn truncate(&mut self, ino: u64, size: u64) {
        let cut = v1::SetAttr {
            ino,
            size: Some(size),
            ..Default::default()
        };
        self.send(Op::SetAttr(cut)).unwrap();
    }

    fn copy(&mut self, source: u64, target: u64, to: u64) -> Result<(), FsError> {
        let mut done = 0;
        loop {
            let copy = v1::CopyRange {
                source,
                source_offset: done,
                target,
                target_offset: to + done,
                length: 1 << 30,
                kill_suidgid: false,
            };
            match self.send(Op::CopyRange(copy))?.value {
                0 => return Ok(()),
                copied => done += copied,
            }
        }
    }

    fn page(&self, ino: u64) -> v1::ExtentPage {
        query::get_extents(&self.volume.records, VOLUME, Ino(ino), 0, u64::MAX, 4096).unwrap()
    }

    fn content(&self, ino: u64) -> Vec<u8> {
        let page = self.page(ino);
        let mut content = vec![0; page.attr.unwrap().size as usize];
        for extent in page.extents {
            let bytes = match extent.segment {
                0 => &extent.inline_bytes[..],
                id => &self.bucket[&id][extent.frame_offset as usize..][..extent.length as usize],
            };
            content[extent.offset as usize..][..bytes.len()].copy_from_slice(bytes);
        }
        content
    }

    fn found(&self) -> Vec<(u64, v1::Extent)> {
        let mut ask = v1::FindInline {
            all_files: true,
            ..Default::default()
        };
        let mut found = Vec::new();
        loop {
            let page = query::find_inline(&self.volume.records, VOLUME, &ask).unwrap();
            let extents = page.extents.into_iter();
            found.extend(extents.map(|it| (it.ino, it.extent.unwrap())));
            if page.end {
                return found;
            }
            (ask.ino, ask.offset) = (page.next_ino, page.next_offset);
        }
    }

    /// Uploads what is inline now, and returns the commands that would move it.
    fn prepare(&mut self) -> Vec<v1::Relocate> {
        let found = self.found();
        let data = found.iter().flat_map(|(_, it)| it.inline_bytes.to_vec());
        let segment = self.upload(data.collect());
        let head = query::head(&self.volume.records, VOLUME).unwrap().unwrap();
        let mut at = 0;
        let command = |extents: &[(u64, v1::Extent)]| {
            let mut inline: Vec<v1::InlineMove> = Vec::new();
            for (ino, extent) in extents {
                match inline.last_mut() {
                    Some(last)
                        if (last.ino, last.offset + last.length) == (*ino, extent.offset) =>
                    {
                        last.length += extent.length;
                        last.seq = last.seq.max(extent.seq);
                    }
                    _ => inline.push(v1::InlineMove {
                        ino: *ino,
                        offset: extent.offset,
                        length: extent.length,
                        epoch: head.position.epoch.0,
                        seq: extent.seq,
                        to_segment: segment.id,
                        to_frame: 0,
                        to_frame_offset: at,
                    }),
                }
                at += extent.length as u32;
            }
            v1::Relocate {
                segments: vec![segment],
                moves: Vec::new(),
                inline,
            }
        };
        found.chunks(128).map(command).collect()
    }

    fn relocate(&mut self, commands: Vec<v1::Relocate>) -> Result<u64, FsError> {
        let moved = commands.into_iter().map(|op| self.send(Op::Relocate(op)));
        moved.map(|reply| Ok(reply?.value)).sum()
    }

    fn move_all(&mut self) -> u64 {
        let commands = self.prepare();
        self.relocate(commands).unwrap()
    }

    fn index(&self) -> BTreeMap<Bytes, Bytes> {
        let (from, to) = keys::number_range(VOLUME, Tag::Session, 0);
        let index = self.volume.records.range(from..to);
        index.map(|(key, it)| (key.clone(), it.clone())).collect()
    }

    fn rebuilt_index(&self) -> BTreeMap<Bytes, Bytes> {
        let mut rebuild = Rebuild::new(VOLUME);
        let mut index = Vec::new();
        for (key, value) in self.volume.records.clone() {
            index.extend(rebuild.entry(&v1::StoredRecord { key, value }).unwrap());
        }
        index.extend(rebuild.sums());
        index.into_iter().map(|it| (it.key, it.value)).collect()
    }

    /// Appends pages until the cluster rejects one, and returns how many it has accepted.
    fn fill(&mut self, ino: u64) -> u64 {
        let mut pages = 0;
        loop {
            match self.inline(ino, HEAD * (1 + pages), &[7; 4096], 4096) {
                Ok(()) => pages += 1,
                Err(error) => {
                    assert_eq!(error, FsError::NotSupported);
                    return pages;
                }
            }
        }
    }
}

fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|at| (at % 251) as u8).collect()
}

#[test]
fn many_appends_become_one_extent_and_no_attribute_changes() {
    let mut place = Place::new();
    let (file, data) = (place.file("log"), pattern(70_000));
    place.inline(file, HEAD, &data, 100).unwrap();
    let before = place.page(file).attr;
    assert_eq!(place.move_all(), 70_000);
    assert_eq!(place.page(file).extents.len(), 1);
    assert_eq!(place.page(file).attr, before);
    assert_eq!(place.content(file)[HEAD as usize..], data);
    assert!(place.index().is_empty());
    place.volume.check();
}

#[test]
fn small_files_are_not_indexed_and_the_index_is_no_session() {
    let mut place = Place::new();
    let file = place.file("small");
    place.inline(file, 0, &[1; 4096], 4096).unwrap();
    assert!(place.index().is_empty());
    place.inline(file, HEAD, b"more", 4).unwrap();
    assert_eq!(place.found().len(), 1);
    let sessions = query::sessions(&place.volume.records, VOLUME, SessionId(0), 10).unwrap();
    assert_eq!(sessions.len(), 1);
}

#[test]
fn a_file_at_its_limit_accepts_appends_again_after_a_move() {
    let mut place = Place::new();
    let file = place.file("log");
    let pages = place.fill(file);
    assert_eq!(pages, INLINE_FILE_CHARGE_MAX / inline_charge(HEAD, 4096));
    let end = HEAD * (1 + pages);
    assert_eq!(place.page(file).attr.unwrap().size, end);
    // Neither of these adds inline bytes, although the second one adds an extent.
    place.inline(file, HEAD, &[8; 4096], 4096).unwrap();
    place.write_segment(file, HEAD + 10, b"x");
    place.move_all();
    place.inline(file, end, &[7; 4096], 4096).unwrap();
    place.volume.check();
}

#[test]
fn a_volume_limits_appends_and_copies_but_not_small_files() {
    let mut place = Place::new();
    let files: Vec<u64> = (0..34).map(|it| place.file(format!("log{it}"))).collect();
    let pages: u64 = files.iter().map(|file| place.fill(*file)).sum();
    assert_eq!(pages, INLINE_VOLUME_CHARGE_MAX / inline_charge(HEAD, 4096));
    let small = place.file("small");
    place.inline(small, 0, b"small", 5).unwrap();
    let copies = (0..100).take_while(|number| {
        let copy = place.file(format!("copy{number}"));
        place.copy(files[0], copy, 0).is_ok()
    });
    assert_eq!(copies.count(), 32);
}

#[test]
fn copies_cannot_pile_up_in_one_file() {
    let mut place = Place::new();
    let (source, target) = (place.file("source"), place.file("target"));
    place.fill(source);
    place.copy(source, target, 0).unwrap();
    place.copy(source, target, 10 << 20).unwrap();
    let third = place.copy(source, target, 20 << 20);
    assert_eq!(third, Err(FsError::NotSupported));
    place.volume.check();
}

#[test]
fn a_move_of_bytes_that_were_all_rewritten_frees_its_segment() {
    let mut place = Place::new();
    let file = place.file("log");
    place.inline(file, HEAD, b"old", 3).unwrap();
    let stale = place.prepare();
    place.inline(file, HEAD, b"new", 3).unwrap();
    assert_eq!(place.relocate(stale.clone()), Ok(0));
    assert_eq!(place.relocate(stale), Err(FsError::SegmentFenced));
    assert!(place.content(file).ends_with(b"new"));
    place.volume.check();
}

#[test]
fn a_move_that_was_prepared_in_an_earlier_epoch_is_rejected() {
    let mut place = Place::new();
    let file = place.file("log");
    place.inline(file, HEAD, b"old", 3).unwrap();
    let stale = place.prepare();
    let begin = v1::EpochBegin {
        epoch: 9,
        ..Default::default()
    };
    place.volume.run(Op::EpochBegin(begin)).unwrap();
    assert_eq!(place.relocate(stale), Err(FsError::Changed));
    assert_eq!(place.move_all(), 3);
}

#[test]
fn malformed_moves_are_rejected() {
    let mut place = Place::new();
    let file = place.file("log");
    place.inline(file, HEAD, b"data", 4).unwrap();
    let sound = place.prepare().remove(0);
    let changes: [fn(&mut v1::Relocate); 6] = [
        |op| op.inline[0].length = 0,
        |op| op.inline[0].offset = u64::MAX,
        |op| op.inline[0].to_segment = 0,
        |op| op.inline[0].to_frame_offset = u32::MAX,
        |op| op.inline = vec![op.inline[0]; 129],
        |op| op.moves.push(v1::Move::default()),
    ];
    for change in changes {
        let mut op = sound.clone();
        change(&mut op);
        assert_eq!(place.relocate(vec![op]), Err(FsError::Invalid));
    }
    assert_eq!(place.relocate(vec![sound]), Ok(4));
}

#[test]
fn an_earlier_feature_version_has_no_index_and_its_extents_stay_usable() {
    let mut place = Place::at_level(CORE_LEVEL_SAFE_CLOSE);
    let file = place.file("log");
    place.inline(file, HEAD, b"unindexed", 9).unwrap();
    assert!(place.index().is_empty() && place.rebuilt_index().is_empty());
    let op = v1::Relocate {
        inline: vec![v1::InlineMove::default()],
        ..Default::default()
    };
    assert_eq!(place.relocate(vec![op]), Err(FsError::NotSupported));
    let settings = Some(v1::VolumeSettings {
        core_level: CORE_LEVEL_FAST_PATHS,
        ..Default::default()
    });
    let raise = Op::SettingsUpdate(v1::SettingsUpdate { settings });
    place.volume.run(raise).unwrap();
    place.volume.check();
    place.truncate(file, 0);
    place.volume.check();
}

#[test]
fn removing_a_file_empties_the_index() {
    let mut place = Place::new();
    let file = place.file("log");
    place.inline(file, HEAD, &pattern(700), 1).unwrap();
    place.send(unlink(ROOT, "log", false)).unwrap();
    let reap = Op::Reap(v1::Reap { ino: file });
    while !place.volume.run(reap.clone()).unwrap().done {
        place.volume.check();
    }
    assert!(place.index().is_empty());
}

#[derive(Clone, Debug)]
enum Step {
    /// The offset, the number of extents and the length of each.
    Inline(u64, usize, usize),
    Segment(u64, usize),
    Truncate(u64),
    CopyFromOther(u64),
    Erase,
    Prepare,
    Relocate,
}

fn step() -> impl Strategy<Value = Step> {
    let offset = || 3_500..6_000u64;
    prop_oneof![
        3 => (offset(), 1..4usize, 1..600usize).prop_map(|(a, b, c)| Step::Inline(a, b, c)),
        // So many extents that their erasure is deferred, which leaves dead ones under live ones.
        1 => (offset(), 300..500usize).prop_map(|(at, count)| Step::Inline(at, count, 2)),
        2 => (offset(), 1..2_000usize).prop_map(|(at, length)| Step::Segment(at, length)),
        1 => offset().prop_map(Step::Truncate),
        1 => (0..300u64).prop_map(Step::CopyFromOther),
        1 => Just(Step::Erase),
        2 => Just(Step::Prepare),
        2 => Just(Step::Relocate),
    ]
}

fn overwrite(content: &mut Vec<u8>, offset: u64, data: &[u8]) {
    let end = offset as usize + data.len();
    content.resize(content.len().max(end), 0);
    content[offset as usize..end].copy_from_slice(data);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn moves_never_change_content_whatever_happens_meanwhile(
        steps in prop::collection::vec((0..2usize, step()), 1..40),
    ) {
        let mut place = Place::new();
        let files = [place.file("a"), place.file("b")];
        let (mut expected, mut prepared) = ([Vec::new(), Vec::new()], Vec::new());
        for (number, (which, step)) in steps.into_iter().enumerate() {
            let file = files[which];
            let data = |length: usize| pattern(number + 1 + length).split_off(number + 1);
            match step {
                Step::Inline(offset, count, each) => {
                    place.inline(file, offset, &data(count * each), each).unwrap();
                    overwrite(&mut expected[which], offset, &data(count * each));
                }
                Step::Segment(offset, length) => {
                    place.write_segment(file, offset, &data(length));
                    overwrite(&mut expected[which], offset, &data(length));
                }
                Step::Truncate(size) => {
                    place.truncate(file, size);
                    expected[which].resize(size as usize, 0);
                }
                Step::CopyFromOther(offset) => {
                    place.copy(files[1 - which], file, offset).unwrap();
                    let other = expected[1 - which].clone();
                    if !other.is_empty() {
                        overwrite(&mut expected[which], offset, &other);
                    }
                }
                Step::Erase => {
                    place.volume.run(Op::EraseStep(v1::EraseStep { ino: file })).unwrap();
                }
                Step::Prepare => prepared.push(place.prepare()),
                Step::Relocate => {
                    let moved = place.relocate(prepared.pop().unwrap_or_default());
                    prop_assert!(matches!(moved, Ok(_) | Err(FsError::SegmentFenced)));
                }
            }
            prop_assert_eq!(&files.map(|file| place.content(file)), &expected);
        }
        place.volume.check();
        prop_assert_eq!(place.index(), place.rebuilt_index());
        place.move_all();
        prop_assert_eq!(place.found(), []);
        prop_assert_eq!(&files.map(|file| place.content(file)), &expected);
        place.volume.check();
    }
}
