//! Feature version 17: what a copy from a pinned view needs, and extents that compaction joins.

use heliofs_proto::ids::SegmentId;
use meta_core::query;

use super::*;

mod sharing;

/// A volume with one session, which may make snapshots.
struct Site {
    volume: Volume,
    session: SessionId,
    sequence: u64,
    next_segment: u64,
    freed: Vec<u64>,
}

fn extent(offset: u64, segment: u64) -> v1::Extent {
    v1::Extent {
        offset,
        length: 10,
        segment,
        frame: 4,
        ..v1::Extent::default()
    }
}

fn record(id: u64) -> v1::Segment {
    v1::Segment {
        id,
        length: 200,
        data_bytes: 100,
        ..v1::Segment::default()
    }
}

fn truncate(ino: u64) -> Op {
    Op::SetAttr(v1::SetAttr {
        ino,
        size: Some(0),
        ..v1::SetAttr::default()
    })
}

fn share(ino: u64, segment: u64) -> Op {
    Op::ShareExtents(v1::ShareExtents {
        ino,
        extents: vec![extent(0, segment)],
        size_min: 50,
        ..v1::ShareExtents::default()
    })
}

impl Site {
    fn new(core_level: u32) -> Self {
        let mut volume = Volume::new();
        let settings = Some(v1::VolumeSettings {
            core_level,
            ..v1::VolumeSettings::default()
        });
        volume
            .run(Op::SettingsUpdate(v1::SettingsUpdate { settings }))
            .unwrap();
        let mut site = Self {
            session: volume.begin_session(),
            volume,
            sequence: 0,
            next_segment: 0,
            freed: Vec::new(),
        };
        let allocate = Op::SegmentsAllocate(v1::SegmentsAllocate { count: 256 });
        site.next_segment = site.run(allocate).unwrap().value;
        site
    }

    fn run(&mut self, op: Op) -> Result<v1::Reply, FsError> {
        self.sequence += 1;
        let is_system = matches!(op, Op::Reap(_) | Op::EpochBegin(_));
        let applied = self.volume.apply(&v1::Command {
            volume: VOLUME.0,
            session: if is_system { 0 } else { self.session.0 },
            sequence: self.sequence,
            caller: Some(v1::Caller {
                snapshot: true,
                ..v1::Caller::default()
            }),
            op: Some(op),
            ..v1::Command::default()
        });
        self.freed.extend(applied.freed.iter().map(|id| id.0));
        self.volume.check();
        match applied.reply.error() {
            FsError::None => Ok(applied.reply),
            error => Err(error),
        }
    }

    /// Writes ten bytes into a new segment, and returns that.
    fn write(&mut self, ino: u64, offset: u64) -> u64 {
        self.next_segment += 1;
        let segment = self.next_segment;
        let files = vec![v1::FileCommit {
            ino,
            extents: vec![extent(offset, segment)],
            ..v1::FileCommit::default()
        }];
        let segments = vec![record(segment)];
        self.run(Op::Commit(v1::Commit { segments, files }))
            .unwrap();
        segment
    }

    fn file(&mut self, name: &'static str) -> u64 {
        ino(&self.run(create(ROOT, name)).unwrap())
    }

    fn keeper(&mut self) -> u64 {
        let create = Op::Create(v1::Create {
            parent: ROOT,
            kind: FileKind::File as i32,
            exclusive: true,
            unnamed: true,
            keeps_segments: true,
            ..v1::Create::default()
        });
        ino(&self.run(create).unwrap())
    }

    fn reap(&mut self, ino: u64) -> Vec<u64> {
        assert!(self.run(Op::Reap(v1::Reap { ino })).unwrap().done);
        std::mem::take(&mut self.freed)
    }

    fn extents(&self, ino: u64) -> v1::ExtentPage {
        query::get_extents(&self.volume.records, VOLUME, Ino(ino), 0, u64::MAX, 100).unwrap()
    }
}

#[test]
fn a_segment_of_a_view_can_be_shared_until_its_keeper_is_reaped() {
    let mut site = Site::new(17);
    let (file, copy) = (site.file("file"), site.file("copy"));
    let (copied, other) = (site.write(file, 0), site.write(file, 10));
    let keeper = site.keeper();
    site.run(truncate(file)).unwrap();
    assert_eq!(site.freed, [0; 0]);
    site.run(share(copy, copied)).unwrap();
    assert_eq!(site.extents(copy).attr.unwrap().size, 50);
    assert_eq!(site.reap(keeper), [other]);
    assert_eq!(site.run(share(copy, other)), Err(FsError::SegmentFenced));
    let kept = query::segment(&site.volume.records, VOLUME, SegmentId(copied));
    assert_eq!(kept.unwrap().unwrap().live_bytes, 10);
    site.run(truncate(copy)).unwrap();
    assert_eq!(site.freed, [copied]);
}

#[test]
fn overlapping_copies_keep_a_segment_only_for_the_views_that_may_have_it() {
    let mut site = Site::new(17);
    let file = site.file("file");
    let first = site.write(file, 0);
    let (oldest, older) = (site.keeper(), site.keeper());
    let second = site.write(file, 0);
    let newest = site.keeper();
    site.run(truncate(file)).unwrap();
    assert_eq!(site.reap(older), [0; 0]);
    assert_eq!(site.reap(oldest), [first]);
    assert_eq!(site.reap(newest), [second]);
}

#[test]
fn a_keeper_cannot_be_changed_and_keeps_nothing_in_a_later_epoch() {
    let mut site = Site::new(17);
    let file = site.file("file");
    let (segment, keeper) = (site.write(file, 0), site.keeper());
    for op in [truncate(keeper), share(keeper, segment)] {
        assert_eq!(site.run(op), Err(FsError::ReadOnly));
    }
    assert!(site.run(link(keeper, ROOT, "name")).is_err());
    let begin = v1::EpochBegin {
        epoch: 5,
        ..v1::EpochBegin::default()
    };
    site.run(Op::EpochBegin(begin)).unwrap();
    site.run(truncate(file)).unwrap();
    assert_eq!(site.freed, [segment]);
}

#[test]
fn only_files_that_are_as_the_view_has_them_are_cloned_in_bulk() {
    let mut site = Site::new(17);
    let names = [
        "same", "renamed", "written", "touched", "chmod", "xattr", "removed",
    ];
    let files = names.map(|name| site.file(name));
    let made = site.run(mkdir(ROOT, "copy")).unwrap();
    site.run(rename(ROOT, "renamed", ROOT, "other")).unwrap();
    site.write(files[2], 0);
    let mtime = Some(v1::SetTime {
        to: Some(v1::set_time::To::Nanos(5)),
    });
    for (ino, mtime, mode) in [(files[3], mtime, None), (files[4], None, Some(0o600))] {
        let set = v1::SetAttr {
            ino,
            mtime,
            mode,
            ..v1::SetAttr::default()
        };
        site.run(Op::SetAttr(set)).unwrap();
    }
    site.run(set_xattr(files[5], "user.a", "b")).unwrap();
    site.run(unlink(ROOT, "removed", false)).unwrap();
    let file = |(source, name): (u64, &'static str)| v1::ClonedFile {
        source,
        name: name.into(),
    };
    let clone = Op::CloneFiles(v1::CloneFiles {
        parent: ino(&made),
        files: files.into_iter().zip(names).map(file).collect(),
        unchanged_since: Some(made.position.unwrap().seq),
        ..v1::CloneFiles::default()
    });
    let outcomes = site.run(clone).unwrap().files;
    let copied = outcomes.iter().map(|it| it.error() == FsError::None);
    assert!(copied.eq([true, true, false, false, false, false, false]));
}

#[test]
fn relocated_neighbours_become_one_extent() {
    for (core_level, extents) in [(16, 3), (17, 1)] {
        let mut site = Site::new(core_level);
        let file = site.file("log");
        let old = [0, 10, 20].map(|offset| (offset, site.write(file, offset)));
        let new = site.next_segment + 1;
        let moves = old.map(|(offset, from_segment)| v1::Move {
            ino: file,
            offset,
            length: 10,
            from_segment,
            from_frame: 4,
            from_frame_offset: 0,
            to_segment: new,
            to_frame: 4,
            to_frame_offset: offset as u32,
        });
        let relocate = Op::Relocate(v1::Relocate {
            segments: vec![record(new)],
            moves: moves.to_vec(),
            inline: Vec::new(),
        });
        assert_eq!(site.run(relocate).unwrap().value, 30);
        assert_eq!(site.freed, old.map(|(_, segment)| segment));
        assert_eq!(site.extents(file).extents.len(), extents);
    }
}
