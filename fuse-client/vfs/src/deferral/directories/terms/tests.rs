use bytes::Bytes;
use heliofs_proto::ids::SessionId;

use super::*;
use crate::errno::Errno;
use crate::fixtures::{at, name};
use crate::types::{Caller, NewNode};

const SESSION: SessionId = SessionId(7);
const BY: (Caller, i64) = (
    Caller {
        uid: 5,
        gid: 6,
        pid: 1,
    },
    60,
);

type Planned = Plan<Result<v1::Attr, Errno>>;

fn grant(state: &mut State, ino: u64, terms: v1::Terms) -> bool {
    let attr = v1::Attr {
        ino,
        kind: FileKind::Directory as i32,
        data_seq: 1,
        ..v1::Attr::default()
    };
    state.granted_on(SESSION, attr, Some(terms), at(1))
}

/// Directory 10 is delegated on these terms.
fn delegated(terms: v1::Terms) -> State {
    let mut state = State::default();
    assert!(grant(&mut state, 10, terms));
    state.reserved(SESSION, 100..200);
    state
}

fn create(state: &mut State, of: &Bytes) -> Planned {
    state.create(
        (10, of),
        &NewNode::new(FileKind::File, 0o666, 0o022),
        true,
        BY,
    )
}

fn is_deferred(plan: &Planned) -> bool {
    matches!(plan, Plan::Answered(Ok(_)))
}

fn limited() -> State {
    delegated(v1::Terms {
        reserves_inodes: true,
        ..Default::default()
    })
}

fn respond(state: &mut State, inodes: u64, now: Instant) -> Vec<u64> {
    let request = state.inode_request(now).unwrap();
    let reply = v1::Reply {
        scope: 9,
        granted: Some(v1::Granted {
            inodes,
            ..Default::default()
        }),
        ..Default::default()
    };
    state.inodes_granted(&request, Some(&reply), now);
    request.op.keep.iter().map(|kept| kept.inodes).collect()
}

#[test]
fn no_more_creates_are_deferred_than_inodes_are_reserved() {
    // The reservation does not expire while the test runs.
    let (mut state, now) = (limited(), Instant::now() + Duration::from_secs(3600));
    assert!(matches!(create(&mut state, &name("a")), Plan::Wait));
    respond(&mut state, 2, now);
    assert!(
        ["a", "b"]
            .iter()
            .all(|it| is_deferred(&create(&mut state, &name(it))))
    );
    assert!(matches!(create(&mut state, &name("c")), Plan::Wait));
    assert_eq!(respond(&mut state, 0, now), [2]);
    assert!(matches!(create(&mut state, &name("c")), Plan::Usual));
}

#[test]
fn spare_inodes_are_returned_and_those_of_queued_creates_are_kept() {
    let (mut state, now) = (limited(), Instant::now() + Duration::from_secs(3600));
    create(&mut state, &name("a"));
    respond(&mut state, 50, now);
    assert!(is_deferred(&create(&mut state, &name("a"))));
    assert!(state.inode_request(now).is_none());
    assert_eq!(respond(&mut state, 0, now + SPARE_LIFETIME), [1]);
    let sent = state.take(64);
    state.took_effect(&sent, at(2));
    assert!(respond(&mut state, 0, now + 2 * SPARE_LIFETIME).is_empty());
    assert_eq!(state.inodes_due(), None);
}

#[test]
fn later_terms_end_the_deferring_and_earlier_ones_are_declined() {
    let version = |version| v1::Terms {
        version,
        ..Default::default()
    };
    let mut state = delegated(version(3));
    state.saw_terms(Some(version(4)));
    assert!(matches!(create(&mut state, &name("a")), Plan::Wait));
    assert!(!grant(&mut state, 11, version(3)));
}

#[test]
fn a_file_does_not_leave_its_quota_or_enclosure_in_a_deferred_rename() {
    let same = v1::Terms::default();
    for (target, expected) in [
        (same, true),
        (v1::Terms { scope: 9, ..same }, false),
        (
            v1::Terms {
                enclosure: 9,
                ..same
            },
            false,
        ),
        (
            v1::Terms {
                counting: true,
                ..same
            },
            false,
        ),
    ] {
        let (mut state, file) = (delegated(same), name("a"));
        grant(&mut state, 11, target);
        create(&mut state, &file);
        let moved = state.rename((10, &file), (11, &file), false, BY);
        assert_eq!(is_deferred(&moved), expected, "{target:?}");
    }
}

#[test]
fn a_new_owner_waits_for_the_cluster_if_owners_have_quotas() {
    let mut state = delegated(v1::Terms {
        owner_quotas: true,
        ..Default::default()
    });
    let chown = |uid| AttrChange {
        uid: Some(uid),
        ..AttrChange::default()
    };
    assert!(is_deferred(&state.set_attr(10, &chown(0), BY)));
    assert!(matches!(state.set_attr(10, &chown(1), BY), Plan::Usual));
}

#[test]
fn a_name_that_the_trash_would_cut_is_not_removed_ahead() {
    let mut state = delegated(v1::Terms {
        trash: 2,
        ..Default::default()
    });
    for (length, expected) in [(NAME_BYTES_MAX, false), (1, true)] {
        let file = Bytes::from(vec![b'a'; length]);
        create(&mut state, &file);
        assert_eq!(is_deferred(&state.unlink((10, &file), false, BY)), expected);
        assert_eq!(state.pending_trash().is_some(), expected);
    }
}

#[test]
fn a_directory_that_cannot_be_returned_to_a_read_only_volume_stays_readable() {
    let mut state = delegated(v1::Terms::default());
    state.give_back([10]);
    assert!(matches!(state.lookup(10, b"a"), Plan::Wait));
    state.is_read_only = true;
    assert!(matches!(state.lookup(10, b"a"), Plan::Answered(None)));
    assert!(matches!(state.attr(10), Plan::Answered(_)));
}
