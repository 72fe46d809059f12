//! Files that are put whole, and paths as keys.

use std::collections::BTreeSet;

use super::*;
use heliofs_proto::limits::{PUT_EXTENTS_MAX, PUT_NAMES_MAX, PUT_XATTRS_MAX};
use meta_core::limits::CORE_LEVEL_OBJECTS;
use meta_core::query;
use proptest::prelude::*;

pub(super) fn volume(core_level: u32) -> Volume {
    let mut volume = Volume::new();
    let settings = v1::VolumeSettings {
        core_level,
        ..v1::VolumeSettings::default()
    };
    let settings = Some(settings);
    let update = Op::SettingsUpdate(v1::SettingsUpdate { settings });
    volume.run(update).unwrap();
    volume
}

pub(super) fn put(path: &str, content: &'static str) -> v1::Put {
    let extent = v1::Extent {
        length: content.len() as u64,
        inline_bytes: content.into(),
        ..v1::Extent::default()
    };
    v1::Put {
        directory: ROOT,
        path: path.split('/').map(|name| name.to_owned().into()).collect(),
        kind: FileKind::File as i32,
        extents: (!content.is_empty())
            .then_some(extent)
            .into_iter()
            .collect(),
        etag: format!("etag of {content}").into(),
        ..v1::Put::default()
    }
}

pub(super) fn put_directory(path: &str) -> v1::Put {
    v1::Put {
        kind: FileKind::Directory as i32,
        etag: Bytes::new(),
        ..put(path, "")
    }
}

pub(super) fn find(volume: &Volume, path: &str) -> v1::Found {
    let ask = v1::Find {
        directory: ROOT,
        path: path.to_owned().into(),
        extents_max: 10,
    };
    query::find(&volume.records, VOLUME, &ask).unwrap()
}

fn content(found: &v1::Found) -> Vec<u8> {
    let extents = found.extents.as_ref().unwrap().extents.iter();
    extents.flat_map(|it| it.inline_bytes.to_vec()).collect()
}

#[test]
fn a_file_is_there_with_all_that_belongs_to_it_or_not_at_all() {
    let mut volume = volume(CORE_LEVEL_OBJECTS);
    let mut first = put("a/b/file", "one");
    first.xattrs.push(v1::Xattr {
        name: "user.mime_type".into(),
        value: "text/plain".into(),
    });
    let made = volume.run(Op::Put(first)).unwrap();
    assert!(made.created);
    let found = find(&volume, "a/b/file");
    assert_eq!(found.attrs.len(), 4);
    assert_eq!(content(&found), b"one");
    assert_eq!(found.etag, "etag of one");
    assert_eq!(found.xattrs.len(), 1, "what programs set, and no more");
    let file = *found.attrs.last().unwrap();
    let names = query::list_xattr(&volume.records, VOLUME, Ino(file.ino)).unwrap();
    assert_eq!(names.names, ["user.mime_type"]);

    // What stands there keeps its owner and mode.
    let mode = v1::SetAttr {
        ino: file.ino,
        mode: Some(0o600),
        uid: Some(7),
        ..v1::SetAttr::default()
    };
    volume.run(Op::SetAttr(mode)).unwrap();
    let again = volume.run(Op::Put(put("a/b/file", "two"))).unwrap();
    assert!(again.orphaned && !again.created);
    assert_eq!(again.replaced.unwrap().ino, file.ino);
    let found = find(&volume, "a/b/file");
    let second = *found.attrs.last().unwrap();
    assert_eq!((second.mode, second.uid), (0o600, 7));
    assert!(found.xattrs.is_empty());
    assert_eq!(content(&found), b"two");

    // Refused, and nothing is left of it.
    let before = volume.records.len();
    let expected = |ino, data_seq| Some(v1::Expected { ino, data_seq });
    for (path, expected, error) in [
        ("a/b/file", expected(0, 0), FsError::Exists),
        ("new/file", expected(5, 5), FsError::NotFound),
        (
            "a/b/file",
            expected(file.ino, file.data_seq),
            FsError::Changed,
        ),
        ("a/b/file/below", None, FsError::NotDirectory),
        ("a/b", None, FsError::IsDirectory),
        ("a/../b", None, FsError::Invalid),
    ] {
        let op = v1::Put {
            expected,
            ..put(path, "three")
        };
        assert_eq!(volume.run(Op::Put(op)).err(), Some(error), "{path}");
    }
    let known = v1::Put {
        known_names: 1,
        ..put("new/file", "three")
    };
    assert_eq!(volume.run(Op::Put(known)).err(), Some(FsError::NotFound));
    assert_eq!(volume.records.len(), before);
    let op = v1::Put {
        expected: expected(second.ino, second.data_seq),
        ..put("a/b/file", "three")
    };
    volume.run(Op::Put(op)).unwrap();
    assert_eq!(content(&find(&volume, "a/b/file")), b"three");
    volume.check();
}

#[test]
fn an_etag_ends_with_the_content_that_it_is_of() {
    let mut volume = volume(CORE_LEVEL_OBJECTS);
    let ino = ino(&volume.run(Op::Put(put("file", "one"))).unwrap());
    volume.run(rename(ROOT, "file", ROOT, "moved")).unwrap();
    volume.run(set_xattr(ino, "user.x", "y")).unwrap();
    assert_eq!(find(&volume, "moved").etag, "etag of one");
    assert_eq!(
        volume.run(set_xattr(ino, "heliofs.object", "forged")).err(),
        Some(FsError::NotSupported)
    );
    let truncate = v1::SetAttr {
        ino,
        size: Some(1),
        ..v1::SetAttr::default()
    };
    volume.run(Op::SetAttr(truncate)).unwrap();
    assert_eq!(find(&volume, "moved").etag, "");
    volume.check();
}

#[test]
fn a_file_that_was_prepared_elsewhere_gets_its_place() {
    let mut volume = volume(CORE_LEVEL_OBJECTS);
    volume.run(Op::Put(put("there", "old"))).unwrap();
    let staging = ino(&volume.run(mkdir(ROOT, "staging")).unwrap());
    volume.run(Op::Put(put("staging/part", "new"))).unwrap();
    let place = v1::Put {
        from_parent: staging,
        from_name: "part".into(),
        extents: Vec::new(),
        etag: "joined".into(),
        ..put("there", "")
    };
    volume.run(Op::Put(place)).unwrap();
    let found = find(&volume, "there");
    assert_eq!(content(&found), b"new");
    assert_eq!(found.etag, "joined");
    assert_eq!(find(&volume, "staging/part").attrs.len(), 2);
    volume.check();
}

#[test]
fn one_command_stays_small() {
    let mut volume = volume(CORE_LEVEL_OBJECTS);
    let session = volume.begin_session();
    let allocate = Op::SegmentsAllocate(v1::SegmentsAllocate { count: 512 });
    let first = volume.send(session, 1, 0, allocate).value;
    let path = vec!["d"; PUT_NAMES_MAX].join("/");
    let count = PUT_EXTENTS_MAX as u64;
    let largest = v1::Put {
        segments: (0..count)
            .map(|n| v1::Segment {
                id: first + n,
                length: 200,
                data_bytes: 100,
                ..v1::Segment::default()
            })
            .collect(),
        extents: (0..count)
            .map(|n| v1::Extent {
                offset: 100 * n,
                length: 100,
                segment: first + n,
                ..v1::Extent::default()
            })
            .collect(),
        xattrs: (0..PUT_XATTRS_MAX)
            .map(|n| v1::Xattr {
                name: format!("user.{n}").into(),
                value: "x".into(),
            })
            .collect(),
        ..put(&path, "")
    };
    // `apply` counts its records.
    let reply = volume.send(session, 2, 0, Op::Put(largest.clone()));
    assert_eq!(reply.error(), FsError::None);
    assert_eq!(reply.attr.unwrap().size, 100 * count);
    let mut more = largest;
    more.path.push("d".into());
    let reply = volume.send(session, 3, 0, Op::Put(more));
    assert_eq!(reply.error(), FsError::Invalid);
    volume.check();
}

#[test]
fn below_its_core_level_nothing_is_put() {
    let mut volume = volume(CORE_LEVEL_OBJECTS - 1);
    let refused = volume.run(Op::Put(put("file", "one"))).err();
    assert_eq!(refused, Some(FsError::NotSupported));
}

fn list(volume: &Volume, ask: &v1::ListKeys) -> Vec<String> {
    let mut keys = Vec::new();
    let mut ask = ask.clone();
    loop {
        let page = query::list_keys(&volume.records, VOLUME, &ask)
            .unwrap()
            .page;
        assert!(page.keys.len() <= ask.keys_max as usize);
        let page_keys = page.keys.iter();
        keys.extend(page_keys.map(|it| String::from_utf8(it.key.to_vec()).unwrap()));
        if page.next.is_empty() {
            return keys;
        }
        ask.after = page.next;
    }
}

/// What the volume has as keys, by the definition.
fn expected(files: &BTreeSet<String>, ask: &v1::ListKeys) -> Vec<String> {
    let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    let (prefix, after) = (text(&ask.prefix), text(&ask.after));
    let mut keys: Vec<String> = Vec::new();
    for key in files.iter().filter(|key| key.starts_with(&prefix)) {
        let slash = key[prefix.len()..].find('/').filter(|_| ask.grouped);
        let key = slash.map_or(&key[..], |at| &key[..=prefix.len() + at]);
        if *key > *after && keys.last().is_none_or(|last| last != key) {
            keys.push(key.to_owned());
        }
    }
    keys
}

/// Names of bytes around the slash, so that directories and files lie close to each other.
fn name() -> impl Strategy<Value = String> {
    "[a!/-]{1,5}".prop_map(|text| text.trim_matches('/').replace("//", "/"))
}

proptest! {
    #[test]
    fn keys_come_in_the_order_of_their_bytes(
        names in prop::collection::vec(name(), 1..40),
        directories in prop::collection::vec(name(), 0..5),
        prefix in "[a!/-]{0,3}",
        after in "[a!/-]{0,5}",
        grouped: bool,
        keys_max in 1u32..5,
    ) {
        let mut volume = volume(CORE_LEVEL_OBJECTS);
        let mut files = BTreeSet::new();
        for name in names.iter().filter(|name| !name.is_empty()) {
            // Not all paths can be at once.
            if volume.run(Op::Put(put(name, "x"))).is_ok() {
                files.insert(name.clone());
            }
        }
        for name in directories.iter().filter(|name| !name.is_empty()) {
            if volume.run(Op::Put(put_directory(name))).is_ok() {
                files.insert(format!("{name}/"));
            }
        }
        let ask = v1::ListKeys {
            directory: ROOT,
            prefix: prefix.into(),
            after: after.into(),
            grouped,
            keys_max,
            ..v1::ListKeys::default()
        };
        let all = v1::ListKeys { prefix: Bytes::new(), after: Bytes::new(), grouped: false, ..ask.clone() };
        prop_assert_eq!(list(&volume, &all), files.iter().cloned().collect::<Vec<_>>());
        prop_assert_eq!(list(&volume, &ask), expected(&files, &ask));
    }
}

#[test]
fn what_was_made_on_the_way_goes_with_the_last_key() {
    let mut volume = volume(CORE_LEVEL_OBJECTS);
    let before = volume.records.len();
    let remove = |put: v1::Put| {
        Op::Put(v1::Put {
            remove: true,
            ..put
        })
    };
    volume.run(Op::Put(put("a/b/c/one", "1"))).unwrap();
    volume.run(Op::Put(put("a/b/two", "2"))).unwrap();
    volume.run(remove(put("a/b/c/one", ""))).unwrap();
    assert_eq!(find(&volume, "a/b/c").attrs.len(), 3);
    assert_eq!(
        volume.run(remove(put("a/b/c/one", ""))).err(),
        Some(FsError::NotFound)
    );
    assert_eq!(
        volume.run(remove(put("a/b", ""))).err(),
        Some(FsError::IsDirectory)
    );

    // One that was put stays until it is removed itself; before what is in it, it goes with that.
    volume.run(Op::Put(put_directory("a"))).unwrap();
    volume.run(remove(put("a/b/two", ""))).unwrap();
    assert_eq!(find(&volume, "a").attrs.len(), 2);
    volume.run(Op::Put(put("a/three", "3"))).unwrap();
    volume.run(remove(put_directory("a"))).unwrap();
    assert_eq!(find(&volume, "a/three").attrs.len(), 3);
    volume.run(remove(put("a/three", ""))).unwrap();
    assert_eq!(find(&volume, "a").attrs.len(), 1);

    // A bucket stays, whatever it was made for.
    volume.run(Op::Put(put("bucket/a/b", "5"))).unwrap();
    let in_bucket = v1::Put {
        known_names: 1,
        ..put("bucket/a/b", "")
    };
    volume.run(remove(in_bucket)).unwrap();
    assert_eq!(find(&volume, "bucket/a").attrs.len(), 2);
    volume.run(remove(put_directory("bucket"))).unwrap();

    // What somebody made stays.
    volume.run(mkdir(ROOT, "own")).unwrap();
    volume.run(Op::Put(put("own/file", "4"))).unwrap();
    volume.run(remove(put("own/file", ""))).unwrap();
    assert_eq!(find(&volume, "own").attrs.len(), 2);
    volume.run(remove(put_directory("own"))).unwrap();
    // Files without names wait to be reaped.
    for (key, _) in volume.records.clone() {
        if meta_core::keys::Tag::Orphan as u8 == key[4] {
            let ino = meta_core::keys::number(&key, 0).unwrap();
            volume.run(Op::Reap(v1::Reap { ino })).unwrap();
        }
    }
    assert_eq!(volume.records.len(), before);
    volume.check();
}

#[test]
fn a_copy_shares_what_the_source_had_when_it_was_looked_at() {
    let mut volume = volume(CORE_LEVEL_OBJECTS);
    let source = volume.run(Op::Put(put("source", "one"))).unwrap();
    let source = source.attr.unwrap();
    let copy = |data_seq| {
        let ino = source.ino;
        Op::Put(v1::Put {
            source: Some(v1::Expected { ino, data_seq }),
            ..put("copies/first", "")
        })
    };
    assert_eq!(volume.run(copy(1)).err(), Some(FsError::Changed));
    volume.run(copy(source.data_seq)).unwrap();
    assert_eq!(content(&find(&volume, "copies/first")), b"one");
    volume.check();
}

#[test]
fn a_listing_says_of_each_key_what_a_look_at_it_says() {
    let mut volume = volume(CORE_LEVEL_OBJECTS);
    for n in 0..300 {
        // Some lie elsewhere, have many attributes, a second name, or no ETag.
        let directory = if n % 100 < 10 { "other" } else { "d" };
        let file = v1::Put {
            etag: if n % 7 == 0 {
                Bytes::new()
            } else {
                format!("etag-{n}").into()
            },
            ..put(&format!("{directory}/{}", n * 37 % 300), "x")
        };
        let made = volume.run(Op::Put(file)).unwrap();
        for attribute in 0..n / 40 {
            volume
                .run(set_xattr(ino(&made), format!("user.{attribute}"), "x"))
                .unwrap();
        }
        if n % 100 == 50 {
            volume
                .run(link(
                    ino(&made),
                    made.parent.unwrap().ino,
                    format!("link-{n}"),
                ))
                .unwrap();
        }
    }
    let ask = v1::ListKeys {
        directory: ROOT,
        prefix: "d/".into(),
        keys_max: 1000,
        ..v1::ListKeys::default()
    };
    let page = query::list_keys(&volume.records, VOLUME, &ask)
        .unwrap()
        .page;
    assert_eq!(page.keys.len(), 273);
    for key in page.keys {
        let found = find(&volume, std::str::from_utf8(&key.key).unwrap());
        assert_eq!(
            (key.attr.as_ref(), key.etag),
            (found.attrs.last(), found.etag)
        );
    }
}

#[test]
fn a_deleted_directory_marker_goes_with_the_last_object_despite_its_metadata() {
    let mut volume = volume(meta_core::limits::CORE_LEVEL_FAST_PATHS);
    let mut marker = put_directory("d");
    marker.xattrs.push(v1::Xattr {
        name: "user.mime_type".into(),
        value: "application/x-directory".into(),
    });
    let both = [marker, put("d/file", "one")];
    for op in both.clone() {
        volume.run(Op::Put(op)).unwrap();
    }
    for mut op in both {
        (op.remove, op.etag) = (true, "kept".into());
        volume.run(Op::Put(op)).unwrap();
    }
    assert_eq!(find(&volume, "d").attrs.len(), 1);
    volume.check();
}

#[test]
fn an_emptied_directory_leaves_listings_only_if_the_gateway_asks_for_that() {
    for (etag, keys) in [("", 1), ("kept", 0)] {
        let mut volume = volume(meta_core::limits::CORE_LEVEL_FAST_PATHS);
        volume.run(super::mkdir(ROOT, "d")).unwrap();
        let mut file = put("d/file", "one");
        volume.run(Op::Put(file.clone())).unwrap();
        (file.remove, file.etag) = (true, etag.into());
        volume.run(Op::Put(file)).unwrap();
        let ask = v1::ListKeys {
            directory: ROOT,
            keys_max: 10,
            ..v1::ListKeys::default()
        };
        let listed = query::list_keys(&volume.records, VOLUME, &ask).unwrap();
        assert_eq!(listed.page.keys.len(), keys, "{etag:?}");
    }
}
