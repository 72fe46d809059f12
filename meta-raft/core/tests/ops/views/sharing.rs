//! Feature version 18: snapshots share the inodes of unchanged files.

use super::*;

impl Site {
    fn new_snapshot(&mut self, name: &'static str) -> (u64, u64) {
        let made = self.run(mkdir(ROOT, name)).unwrap();
        (ino(&made), made.position.unwrap().seq)
    }

    /// A snapshot whose only entry `f` is a copy of `source`. Returns its directory.
    fn snapshot(&mut self, name: &'static str, source: u64, base: u64) -> u64 {
        let (parent, seq) = self.new_snapshot(name);
        let reply = self.run(Op::CloneFiles(v1::CloneFiles {
            parent,
            files: vec![v1::ClonedFile {
                source,
                name: "f".into(),
            }],
            unchanged_since: Some(seq),
            with_directories: true,
            base,
        }));
        assert_eq!(reply.unwrap().files[0].error(), FsError::None);
        parent
    }

    fn entry(&self, directory: u64) -> v1::Attr {
        query::lookup(&self.volume.records, VOLUME, Ino(directory), b"f").unwrap()
    }

    /// An ordinary file with one extent, and its segment.
    fn original(&mut self, name: &'static str) -> (u64, u64) {
        let file = ino(&self.volume.run(create(ROOT, name)).unwrap());
        (file, self.write(file, 0))
    }
}

#[test]
fn an_unchanged_file_is_shared_until_its_last_snapshot_is_removed() {
    for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0]] {
        let mut site = Site::new(18);
        let (file, segment) = site.original("file");
        let first = site.snapshot("first", file, 0);
        let copy = site.entry(first);
        let second = site.snapshot("second", file, first);
        let all = [first, second, site.snapshot("third", file, second)];
        site.run(truncate(file)).unwrap();
        for (step, index) in order.into_iter().enumerate() {
            let seen = site.entry(all[index]);
            assert_eq!(
                v1::Attr {
                    parent: first,
                    ..seen
                },
                copy
            );
            let removed = site.run(unlink(all[index], "f", false)).unwrap();
            assert_eq!(removed.orphaned, step == 2);
        }
        assert_eq!(site.freed, [0; 0]);
        assert_eq!(site.reap(copy.ino), [segment]);
    }
}

#[test]
fn a_changed_or_another_file_is_copied_although_it_looks_the_same() {
    let old_time = |ino| {
        Op::SetAttr(v1::SetAttr {
            ino,
            mtime: Some(v1::SetTime {
                to: Some(v1::set_time::To::Nanos(5)),
            }),
            ..v1::SetAttr::default()
        })
    };
    for case in ["same", "rewritten", "attribute", "another", "old version"] {
        let mut site = Site::new(if case == "old version" { 17 } else { 18 });
        let (mut file, other) = (site.original("file").0, site.original("other").0);
        site.run(old_time(file)).unwrap();
        site.run(old_time(other)).unwrap();
        let first = site.snapshot("first", file, 0);
        match case {
            "rewritten" => {
                site.write(file, 0);
                site.run(old_time(file)).unwrap();
            }
            "attribute" => drop(site.run(set_xattr(file, "user.a", "b")).unwrap()),
            "another" => file = other,
            _ => {}
        }
        let second = site.snapshot("second", file, first);
        let is_shared = site.entry(first).ino == site.entry(second).ino;
        assert_eq!(is_shared, case == "same", "{case}");
    }
}

#[test]
fn a_copy_from_a_view_is_shared_only_if_its_original_had_not_changed_meanwhile() {
    for changes in [false, true] {
        let mut site = Site::new(18);
        let (file, segment) = site.original("file");
        let (first, seq) = site.new_snapshot("first");
        if changes {
            site.run(set_xattr(file, "user.a", "b")).unwrap();
        }
        let original = query::lookup(&site.volume.records, VOLUME, Ino(ROOT), b"file").unwrap();
        let copy = ino(&site.run(create(first, "f")).unwrap());
        site.run(Op::ShareExtents(v1::ShareExtents {
            ino: copy,
            extents: vec![extent(0, segment)],
            size_min: 0,
            original: file,
            unchanged_since: seq,
        }))
        .unwrap();
        site.run(Op::SetAttr(v1::SetAttr {
            ino: copy,
            uid: Some(original.uid),
            gid: Some(original.gid),
            mtime: Some(v1::SetTime {
                to: Some(v1::set_time::To::Nanos(original.mtime)),
            }),
            ..v1::SetAttr::default()
        }))
        .unwrap();
        let second = site.snapshot("second", file, first);
        assert_eq!(site.entry(second).ino == copy, !changes);
    }
}
