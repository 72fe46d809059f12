//! Feature version 15: cloning, removing and reaping many files with one command.

use std::cell::Cell;

use meta_core::query;

use super::*;

fn volume() -> Volume {
    let mut volume = Volume::new();
    let settings = Some(v1::VolumeSettings {
        core_level: 15,
        ..Default::default()
    });
    volume
        .run(Op::SettingsUpdate(v1::SettingsUpdate { settings }))
        .unwrap();
    volume
}

/// A file with a hole after each extent.
fn file(volume: &mut Volume, parent: u64, name: String, extents: u64) -> u64 {
    let ino = ino(&volume.run(create(parent, name)).unwrap());
    for index in 0..extents {
        let extents = vec![v1::Extent {
            offset: 2 * index,
            length: 1,
            inline_bytes: "x".into(),
            ..Default::default()
        }];
        let files = vec![v1::FileCommit {
            ino,
            extents,
            ..Default::default()
        }];
        volume
            .run(Op::Commit(v1::Commit {
                segments: Vec::new(),
                files,
            }))
            .unwrap();
    }
    ino
}

fn clone(parent: u64, sources: &[u64]) -> Op {
    let file = |&source: &u64| v1::ClonedFile {
        source,
        name: source.to_string().into(),
    };
    Op::CloneFiles(v1::CloneFiles {
        parent,
        files: sources.iter().map(file).collect(),
        unchanged_since: None,
        ..Default::default()
    })
}

/// Returns the number of commands.
fn reap(volume: &mut Volume, mut inos: Vec<u64>) -> usize {
    let mut commands = 0;
    while !inos.is_empty() {
        let reply = volume
            .run(Op::ReapMany(v1::ReapMany { inos: inos.clone() }))
            .unwrap();
        inos.drain(..reply.applied as usize);
        volume.check();
        commands += 1;
    }
    commands
}

fn usage(volume: &Volume) -> (u64, u64) {
    let counters = query::counters(&volume.records, VOLUME).unwrap();
    (counters.used_inodes, counters.used_bytes)
}

#[test]
fn a_tree_of_small_directories_is_freed_with_few_commands_and_no_search() {
    let mut volume = volume();
    let tree = ino(&volume.run(mkdir(ROOT, "tree")).unwrap());
    for directory in 0..100 {
        let directory = ino(&volume.run(mkdir(tree, directory.to_string())).unwrap());
        for number in 0..4 {
            file(&mut volume, directory, number.to_string(), 1);
        }
    }
    let remove = Op::RemoveTree(v1::RemoveTree {
        parent: ROOT,
        name: "tree".into(),
    });
    let intent = volume.run(remove).unwrap().value;
    for step in 1..=5 {
        let reply = volume
            .run(Op::RemoveTreeStep(v1::RemoveTreeStep { intent }))
            .unwrap();
        assert_eq!(reply.done, step == 5);
        assert_eq!(reap(&mut volume, reply.orphans), 1);
    }
    assert_eq!(usage(&volume), (1, 0));
}

/// The lookups and scans that a command makes.
fn reads(volume: &Volume, op: Op) -> usize {
    use meta_core::{Corruption, View};
    type Page = Result<Vec<(Bytes, Bytes)>, Corruption>;
    struct Counted<V>(V, Cell<usize>);
    impl<V> Counted<V> {
        fn read(&self) -> &V {
            self.1.set(self.1.get() + 1);
            &self.0
        }
    }
    impl<V: View> View for Counted<V> {
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Corruption> {
            self.read().get(key)
        }

        fn scan(&self, from: &[u8], to: &[u8], max: usize) -> Page {
            self.read().scan(from, to, max)
        }

        fn scan_back(&self, from: &[u8], to: &[u8], max: usize) -> Page {
            self.read().scan_back(from, to, max)
        }
    }

    let command = v1::Command {
        volume: VOLUME.0,
        op: Some(op),
        ..Default::default()
    };
    let (view, time) = (
        Counted(&volume.records, Cell::new(0)),
        UnixNanos(volume.time),
    );
    let applied = apply(&view, Stamp { time }, &command).unwrap();
    assert_eq!(applied.reply.error(), FsError::None);
    view.1.get()
}

#[test]
fn freeing_neighbouring_files_takes_no_lookup_for_each() {
    const FILES: usize = 100;
    const READS_PER_COMMAND: usize = 20;
    let mut volume = volume();
    let tree = ino(&volume.run(mkdir(ROOT, "tree")).unwrap());
    for number in 0..FILES {
        file(&mut volume, tree, number.to_string(), 1);
        if number % 10 == 0 {
            file(&mut volume, ROOT, number.to_string(), 2);
        }
    }
    let remove = Op::RemoveTree(v1::RemoveTree {
        parent: ROOT,
        name: "tree".into(),
    });
    let intent = volume.run(remove).unwrap().value;
    let step = Op::RemoveTreeStep(v1::RemoveTreeStep { intent });
    assert!(reads(&volume, step.clone()) <= READS_PER_COMMAND);
    let inos = volume.run(step).unwrap().orphans;
    let all = Op::ReapMany(v1::ReapMany { inos: inos.clone() });
    assert!(reads(&volume, all) <= READS_PER_COMMAND);
    assert_eq!(reap(&mut volume, inos), 1);
    assert_eq!(usage(&volume), (11, 20));
}

#[test]
fn a_removal_scans_the_names_of_a_directory_only_if_it_never_had_many() {
    let lookups = |removed_earlier: usize| {
        let mut volume = volume();
        let tree = ino(&volume.run(mkdir(ROOT, "tree")).unwrap());
        for number in 0..removed_earlier + 20 {
            file(&mut volume, tree, number.to_string(), 0);
            if number < removed_earlier {
                volume.run(unlink(tree, number.to_string(), false)).unwrap();
            }
        }
        let remove = Op::RemoveTree(v1::RemoveTree {
            parent: ROOT,
            name: "tree".into(),
        });
        let intent = volume.run(remove).unwrap().value;
        reads(&volume, Op::RemoveTreeStep(v1::RemoveTreeStep { intent }))
    };
    assert_eq!(lookups(180), lookups(0));
    // 20 lookups take the place of one scan.
    assert_eq!(lookups(181), lookups(0) + 19);
}

#[test]
fn delegating_a_live_directory_does_not_search_for_tree_removals() {
    use meta_core::{Corruption, View};
    type Page = Result<Vec<(Bytes, Bytes)>, Corruption>;
    struct NoScans<V>(V);
    impl<V: View> View for NoScans<V> {
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Corruption> {
            self.0.get(key)
        }

        fn scan(&self, from: &[u8], _: &[u8], _: usize) -> Page {
            panic!("a scan from {from:?}")
        }

        fn scan_back(&self, from: &[u8], to: &[u8], max: usize) -> Page {
            self.scan(from, to, max)
        }
    }

    let mut volume = volume();
    let directory = Ino(ino(&volume.run(mkdir(ROOT, "live")).unwrap()));
    let view = NoScans(&volume.records);
    assert!(query::deferring::may_defer_on_terms(&view, VOLUME, directory).unwrap());
}

#[test]
fn a_clone_is_charged_for_its_attributes_until_it_is_reaped() {
    let mut volume = volume();
    let target = ino(&volume.run(mkdir(ROOT, "target")).unwrap());
    let sources = ["a", "b"].map(|name| file(&mut volume, ROOT, name.into(), 1));
    for source in sources {
        volume
            .run(set_xattr(source, "user.a", vec![7_u8; 9000]))
            .unwrap();
    }
    let quota = v1::QuotaSet {
        kind: v1::QuotaKind::Directory.into(),
        id: target,
        bytes_max: Some(10_000),
        inodes_max: None,
    };
    volume.run(Op::QuotaSet(quota)).unwrap();
    volume
        .run(Op::QuotaStep(v1::QuotaStep { directory: target }))
        .unwrap();
    let session = volume.begin_session();
    let both = volume.send(session, 1, 1, clone(target, &sources));
    assert_eq!(both.error(), FsError::QuotaExceeded);
    for (sequence, source) in [2, 3].into_iter().zip(sources) {
        let reply = volume.send(session, sequence, 1, clone(target, &[source]));
        assert_eq!(reply.error(), FsError::None);
        volume.check();
        let copy = ino(&volume
            .run(unlink(target, source.to_string(), false))
            .unwrap());
        reap(&mut volume, vec![copy]);
    }
}

#[test]
fn reaping_many_spares_named_files_and_continues_large_ones() {
    let mut volume = volume();
    let named = file(&mut volume, ROOT, "named".into(), 1);
    let large = file(&mut volume, ROOT, "large".into(), 1100);
    volume.run(set_xattr(large, "user.a", "b")).unwrap();
    volume.run(unlink(ROOT, "large", false)).unwrap();
    assert_eq!(reap(&mut volume, vec![named, 999, large, large]), 3);
    assert_eq!(usage(&volume), (2, 1));
}

#[test]
fn a_command_clones_each_file_whole_or_not_at_all() {
    let mut volume = volume();
    let target = ino(&volume.run(mkdir(ROOT, "target")).unwrap());
    let [plain, large, linked, removed] =
        [3, 201, 1, 2].map(|extents| file(&mut volume, ROOT, extents.to_string(), extents));
    volume.run(set_xattr(plain, "user.a", "b")).unwrap();
    volume.run(link(linked, ROOT, "link")).unwrap();
    volume.run(unlink(ROOT, "2", false)).unwrap();
    let (sources, expected): (Vec<_>, Vec<_>) = [
        (large, FsError::TooBig),
        (plain, FsError::None),
        (plain, FsError::Exists),
        (linked, FsError::TooManyLinks),
        (removed, FsError::Stale),
        (target, FsError::IsDirectory),
    ]
    .into_iter()
    .unzip();
    let before = usage(&volume);
    let reply = volume.run(clone(target, &sources)).unwrap();
    assert_eq!(
        Vec::from_iter(reply.files.iter().map(|it| it.error())),
        expected
    );
    assert_eq!(usage(&volume), (before.0 + 1, before.1 + 3));
    volume.check();
    let view = &volume.records;
    let describe = |ino| {
        let attr = query::get_attr(view, VOLUME, ino).unwrap();
        let extents = query::get_extents(view, VOLUME, ino, 0, 99, 9)
            .unwrap()
            .extents;
        let data = Vec::from_iter(extents.into_iter().map(|it| (it.offset, it.inline_bytes)));
        let xattr = query::get_xattr(view, VOLUME, ino, b"user.a").unwrap();
        (attr.mode, attr.size, attr.mtime, data, xattr)
    };
    let copy = query::lookup(view, VOLUME, Ino(target), plain.to_string().as_bytes()).unwrap();
    assert_eq!(describe(Ino(copy.ino)), describe(Ino(plain)));
}

#[test]
fn cloning_is_bounded_and_heeds_quotas() {
    let mut volume = volume();
    let target = ino(&volume.run(mkdir(ROOT, "target")).unwrap());
    let sources = Vec::from_iter((0..12).map(|n| file(&mut volume, ROOT, n.to_string(), 100)));
    let quota = v1::QuotaSet {
        kind: v1::QuotaKind::Directory.into(),
        id: target,
        bytes_max: Some(500),
        inodes_max: None,
    };
    volume.run(Op::QuotaSet(quota)).unwrap();
    volume
        .run(Op::QuotaStep(v1::QuotaStep { directory: target }))
        .unwrap();
    let session = volume.begin_session();
    assert_eq!(
        volume
            .send(session, 1, 1, clone(target, &sources))
            .files
            .len(),
        4
    );
    let rejected = volume.send(session, 2, 2, clone(target, &sources[4..]));
    assert_eq!(rejected.error(), FsError::QuotaExceeded);
    volume.check();
}

#[test]
fn earlier_feature_versions_reject_both_commands() {
    for op in [clone(ROOT, &[]), Op::ReapMany(v1::ReapMany::default())] {
        assert_eq!(Volume::new().run(op), Err(FsError::NotSupported));
    }
}
