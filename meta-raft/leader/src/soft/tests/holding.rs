//! Directories that are held though others have known them.

use super::super::holding::ALONE_FOR;
use super::*;

const DIRECTORY: u64 = 10;

/// Sessions 1 and 2; the second has just listed the directory.
fn listed_by_another(now: Instant) -> (Soft, Frames, Frames) {
    let mut soft = soft(&[1, 2], now);
    let holder = takes_directories(&mut soft, 1, now);
    let other = takes_directories(&mut soft, 2, now);
    let _ = soft.settle(1, now).and(soft.settle(2, now));
    let told = [Told {
        ino: DIRECTORY,
        what: What::ENTRIES,
    }];
    assert_eq!(
        soft.tell(102, position(0), (&told, true), &mut None),
        Telling::Told
    );
    (soft, holder, other)
}

/// As [`listed_by_another`], a while ago.
fn left_alone(now: Instant) -> (Soft, Frames, Frames) {
    let (mut soft, holder, other) = listed_by_another(now);
    let _ = soft.look(now + 2 * ALONE_FOR);
    (soft, holder, other)
}

/// Session 1 asks for the directory, with files of these numbers and so many names. Returns those that are covered.
fn hold(soft: &mut Soft, files: &[(u64, u32)], now: Instant) -> Option<Vec<u64>> {
    let entry = |&(ino, nlink)| v1::DirEntry {
        ino,
        attr: Some(v1::Attr {
            ino,
            nlink,
            ..Default::default()
        }),
        ..Default::default()
    };
    let mut page = v1::DirPage {
        entries: files.iter().map(entry).collect(),
        end: true,
        dir: Some(v1::Attr {
            ino: DIRECTORY,
            parent: 5,
            ..Default::default()
        }),
    };
    let grant = soft.hold(101, (position(0), true), &mut page, now);
    let held = page.entries.iter().filter(|entry| entry.held);
    (grant != 0).then(|| held.map(|entry| entry.ino).collect())
}

fn touch(soft: &mut Soft, ino: u64, now: Instant) {
    let touched = Touched::Inode {
        ino: Ino(ino),
        attr: true,
        content: false,
        xattr: false,
    };
    let op = Op::SetAttr(v1::SetAttr::default());
    let _ = soft.applied(&applied(1, 2, op, v1::Reply::default(), vec![touched]), now);
}

#[tokio::test]
async fn a_directory_is_held_some_seconds_after_the_last_look_of_others_who_drop_its_names() {
    let now = Instant::now();
    let (mut soft, _holder, mut other) = listed_by_another(now);
    let _ = soft.look(now + ALONE_FOR);
    assert_eq!(hold(&mut soft, &[], now), None);
    let _ = soft.look(now + 2 * ALONE_FOR);
    assert_eq!(hold(&mut soft, &[], now), Some(vec![]));
    let dropped = other.next().await.unwrap().unwrap().invalidations.remove(0);
    assert!(dropped.ino == DIRECTORY && dropped.all_names);
    // Not name after name: it knows none.
    for seq in [1, 2] {
        let touched = Touched::Entry {
            parent: Ino(DIRECTORY),
            name: "made".into(),
        };
        let op = Op::Unlink(v1::Unlink::default());
        let _ = soft.applied(
            &applied(seq, 1, op, v1::Reply::default(), vec![touched]),
            now,
        );
    }
    let told = other.next().await.unwrap().unwrap().invalidations;
    assert!(told.len() == 1 && told[0].all_names, "{told:?}");
    assert!(!soft.may_hold(102, DIRECTORY, now) && !soft.may_hold(101, Ino::ROOT.0, now));
}

#[test]
fn it_is_not_held_while_something_happens_to_it() {
    let now = Instant::now();
    let hindrances: [fn(&mut Soft, Instant); 7] = [
        |soft, _| soft.name(2, &[DIRECTORY]),
        |soft, _| soft.name(1, &[DIRECTORY]),
        // A put; a removal of directories beside it.
        |soft, _| soft.name(2, &[crate::claims::ALL_DIRECTORIES]),
        |soft, _| soft.claim(2, &[5]),
        |soft, now| touch(soft, DIRECTORY, now),
        |soft, _| soft.begin_stop(),
        |soft, _| soft.has_versions = false,
    ];
    for (number, hinder) in hindrances.into_iter().enumerate() {
        let (mut soft, ..) = left_alone(now);
        hinder(&mut soft, now);
        assert_eq!(hold(&mut soft, &[], now), None, "{number}");
    }
}

#[tokio::test]
async fn it_covers_the_files_that_nobody_else_uses_and_is_recalled_for_them() {
    let now = Instant::now();
    let (mut soft, mut holder, _other) = left_alone(now);
    soft.open(1, 21).unwrap();
    soft.open(2, 22).unwrap();
    soft.claim(2, &[23]);
    soft.name(2, &[24]);
    touch(&mut soft, 25, now);
    let files = [
        (20, 1),
        (21, 1),
        (22, 1),
        (23, 1),
        (24, 1),
        (25, 1),
        (26, 2),
    ];
    assert_eq!(hold(&mut soft, &files, now), Some(vec![20, 21]));
    assert!(soft.recall(2, 22).is_none() && soft.recall(1, 20).is_none());
    soft.open(2, 20).unwrap();
    soft.grant_lease(2, 20);
    assert!(
        !soft.is_leased_against(1, 20),
        "not before the directory is returned"
    );
    let returned = soft.recall_for_read(2, 20, false).unwrap();
    let recall = holder.next().await.unwrap().unwrap().recalls.remove(0);
    assert_eq!(recall.ino, DIRECTORY);
    soft.return_lease(1, recall);
    assert!(returned.await.is_err(), "the wait is over");
    assert!(!soft.is_leased_against(2, 21));
}

#[test]
fn a_file_that_is_moved_is_covered_where_it_is_then() {
    let now = Instant::now();
    let (mut soft, ..) = left_alone(now);
    hold(&mut soft, &[(20, 1)], now).unwrap();
    let _ = soft.applied(&mkdir(1, (5, 11), true), now);
    let rename = v1::Rename {
        parent: DIRECTORY,
        new_parent: 11,
        ..Default::default()
    };
    let changes = vec![v1::Change {
        ino: 20,
        op: Some(v1::change::Op::Rename(rename)),
        ..Default::default()
    }];
    let reply = v1::Reply {
        applied: 1,
        ..Default::default()
    };
    let moved = applied(
        2,
        1,
        Op::Batch(v1::Batch { changes, id: 0 }),
        reply,
        Vec::new(),
    );
    let _ = soft.applied(&moved, now);
    soft.return_lease(
        1,
        v1::WriteLease {
            ino: DIRECTORY,
            grant: 1,
        },
    );
    assert!(!soft.is_leased_against(2, DIRECTORY) && soft.is_leased_against(2, 20));
}
