use super::*;
use crate::fixtures::{at, name};
use crate::types::{AttrChange, SetTime};
use heliofs_proto::error::FsError;

const SESSION: SessionId = SessionId(7);

/// Directory 10 is leased, and there are numbers from 100 on.
fn leased() -> State {
    let mut state = State::default();
    let attr = v1::Attr {
        ino: 10,
        kind: FileKind::Directory as i32,
        mode: 0o755,
        nlink: 2,
        ctime: 50,
        mtime: 50,
        ..v1::Attr::default()
    };
    state.granted(SESSION, attr, at(1));
    state.reserved(SESSION, 100..200);
    state
}

fn node(kind: FileKind) -> NewNode {
    NewNode {
        target: Bytes::from_static(b"target"),
        ..NewNode::new(kind, 0o666, 0o022)
    }
}

const BY: (Caller, i64) = (
    Caller {
        uid: 5,
        gid: 6,
        pid: 1,
    },
    60,
);

#[track_caller]
fn answered<T: std::fmt::Debug>(plan: Plan<T>) -> T {
    match plan {
        Plan::Answered(answer) => answer,
        plan => panic!("{plan:?}"),
    }
}

fn create(state: &mut State, parent: u64, of: &'static str, kind: FileKind) -> v1::Attr {
    answered(state.create((parent, &name(of)), &node(kind), true, BY)).unwrap()
}

fn attr(state: &State, ino: u64) -> v1::Attr {
    answered(state.attr(ino))
}

fn refused(plan: Plan<Result<v1::Attr, Errno>>) -> Errno {
    answered(plan).unwrap_err()
}

#[test]
fn a_leased_directory_knows_what_becomes_of_its_names() {
    let mut state = leased();
    let file = create(&mut state, 10, "file", FileKind::File);
    assert_eq!(
        (file.ino, file.mode, file.uid, file.ctime),
        (100, 0o644, 5, 60)
    );
    let sub = create(&mut state, 10, "sub", FileKind::Directory);
    create(&mut state, sub.ino, "inner", FileKind::Symlink);
    let top = attr(&state, 10);
    assert_eq!((top.nlink, top.size, top.mtime), (3, 7, 60));
    let by_name = |state: &mut State, parent, name: &[u8]| {
        answered(state.lookup(parent, name)).map(|(ino, _)| ino)
    };
    assert_eq!(by_name(&mut state, 10, b"file"), Some(100));
    assert_eq!(by_name(&mut state, 10, b"other"), None);
    assert!(matches!(state.lookup(11, b"file"), Plan::Usual));

    let exists = state.create((10, &name("sub")), &node(FileKind::File), true, BY);
    assert_eq!(refused(exists), Errno::EXIST);
    let not_empty = state.unlink((10, &name("sub")), true, BY);
    assert_eq!(refused(not_empty), FsError::NotEmpty.into());
    let directory = state.unlink((10, &name("sub")), false, BY);
    assert_eq!(refused(directory), FsError::IsDirectory.into());
    let absent = state.unlink((10, &name("x")), false, BY);
    assert_eq!(refused(absent), Errno::NOENT);

    let (from, to) = ((10, &name("file")), (sub.ino, &name("moved")));
    answered(state.rename(from, to, false, BY)).unwrap();
    assert_eq!(by_name(&mut state, sub.ino, b"moved"), Some(100));
    assert_eq!((attr(&state, 10).size, attr(&state, sub.ino).size), (3, 10));
    assert_eq!(attr(&state, 100).parent, sub.ino);
    // Directories don't move between directories here, nor names out of leased ones.
    let (from, to) = ((10, &name("sub")), (sub.ino, &name("loop")));
    assert!(matches!(state.rename(from, to, false, BY), Plan::Usual));
    let (from, to) = ((10, &name("sub")), (1, &name("out")));
    assert!(matches!(state.rename(from, to, false, BY), Plan::Usual));

    // What others have put in their places is not hit.
    let (from, to) = ((10, &name("moved too")), (sub.ino, &name("moved")));
    let other = create(&mut state, 10, "moved too", FileKind::File);
    answered(state.rename(from, to, false, BY)).unwrap();
    answered(state.unlink((sub.ino, &name("moved")), false, BY)).unwrap();
    let expects = |queued: &Queued| (queued.change.ino, queued.change.replaces);
    let expected: Vec<_> = state.queue.deferred().map(expects).skip(3).collect();
    assert_eq!(
        expected,
        [
            (file.ino, Some(0)),
            (0, None),
            (other.ino, Some(file.ino)),
            (other.ino, None)
        ]
    );

    let numbers: Vec<u64> = state.take(64).iter().map(|queued| queued.number).collect();
    assert_eq!(numbers, [1, 2, 3, 4, 5, 6, 7]);
}

#[test]
fn times_never_go_back_behind_what_was_seen() {
    let mut state = leased();
    let (caller, _) = BY;
    let early = state.create((10, &name("a")), &node(FileKind::File), true, (caller, 7));
    assert!(matches!(early, Plan::Answered(Ok(made)) if made.ctime == 50));
    let change = AttrChange {
        mode: Some(0o6711),
        uid: Some(9),
        mtime: Some(SetTime::At(3)),
        ..AttrChange::default()
    };
    answered(state.set_attr(100, &change, (caller, 80))).unwrap();
    let changed = attr(&state, 100);
    assert_eq!((changed.mode, changed.uid), (0o711, 9));
    assert_eq!((changed.mtime, changed.ctime), (3, 80));
    create(&mut state, 10, "b", FileKind::File);
    assert_eq!(attr(&state, 101).ctime, 80);
}

#[test]
fn changes_are_settled_in_order_and_fail_from_the_first_on() {
    let mut state = leased();
    create(&mut state, 10, "a", FileKind::File);
    create(&mut state, 10, "d", FileKind::Directory);
    create(&mut state, 101, "b", FileKind::File);
    let mark = state.mark_of(&[101]);
    assert_eq!(
        (mark, state.mark_of(&[100]), state.mark_of(&[55])),
        (3, 1, 0)
    );
    let sent = state.take(2);
    let (known, made) = state.took_effect(&sent, at(9));
    assert_eq!(made, [101]);
    assert!(
        known
            .iter()
            .all(|attr| attr.data_seq == 9 || attr.ino == 10)
    );
    assert!(!state.is_pending(100) && state.is_pending(101) && !state.has_settled(mark));
    assert_eq!(state.at(), at(9));
    create(&mut state, 10, "c", FileKind::File);
    let sent = state.take(1);
    let (_, mut lost) = state.refused_from(&sent, true, Errno::EXIST);
    lost.sort_unstable();
    assert_eq!(lost, [10, 101]);
    assert!(state.is_settled() && !state.is_leased(10));
    assert_eq!(
        [10, 102, 100].map(|ino| state.failure(ino)),
        [Some(Errno::IO), Some(Errno::IO), None]
    );
    assert_eq!(
        [10, 10].map(|ino| state.ledger.report_operations(ino).err()),
        [Some(Errno::IO), None]
    );
    assert_eq!(
        [102, 102].map(|ino| state.ledger.report_operations(ino).err()),
        [Some(Errno::IO); 2]
    );
}

#[test]
fn a_refusal_takes_along_just_the_changes_that_build_on_it() {
    let mut state = leased();
    let [x, y, z] = ["x", "y", "z"].map(|it| create(&mut state, 10, it, FileKind::Directory).ino);
    let sent = state.take(3);
    state.took_effect(&sent, at(2));
    create(&mut state, x, "refused", FileKind::File);
    let before = create(&mut state, y, "before", FileKind::File).ino;
    let moved = state.rename((x, &name("refused")), (y, &name("moved")), false, BY);
    answered(moved).unwrap();
    create(&mut state, y, "behind", FileKind::File);
    let apart = create(&mut state, z, "apart", FileKind::File).ino;

    let sent = state.take(3);
    let (lost, _) = state.refused_from(&sent, false, Errno::EXIST);
    let numbers = |changes: &[Queued]| changes.iter().map(|it| it.number).collect::<Vec<_>>();
    assert_eq!(numbers(&lost), [4, 6]);
    assert!(state.has_settled(4) && !state.has_settled(state.mark_of(&[before])));
    let failures = [x, y, z, before, apart].map(|ino| state.failure(ino).is_some());
    assert_eq!(failures, [true, true, false, false, false]);
    let rest = state.take(64);
    assert_eq!(numbers(&rest), [5, 7, 8]);
    state.took_effect(&rest, at(3));
    assert!(state.is_settled() && state.unsettled().is_empty());
}

#[test]
fn nothing_is_answered_while_a_lease_is_given_back() {
    let mut state = leased();
    create(&mut state, 10, "a", FileKind::File);
    let sub = create(&mut state, 10, "sub", FileKind::Directory).ino;
    state.give_back([10]);
    assert!(matches!(state.lookup(10, b"a"), Plan::Wait));
    assert!(matches!(state.attr(100), Plan::Wait));
    let waits = state.create((sub, &name("b")), &node(FileKind::File), true, BY);
    assert!(matches!(waits, Plan::Wait));
    let sent = state.take(64);
    state.took_effect(&sent, at(5));
    state.returned(*state.returning().first().unwrap());
    assert!(matches!(state.lookup(10, b"a"), Plan::Usual));
    assert!(matches!(state.attr(100), Plan::Usual));
    // The one below is leased for itself.
    create(&mut state, sub, "b", FileKind::File);
    assert_eq!(state.parent_of(sub), None);
    state.ask_about(&[102]);
    assert!(matches!(state.attr(102), Plan::Usual));
    assert_eq!(answered(state.lookup(sub, b"b")), Some((102, None)));
    answered(state.unlink((sub, &name("b")), false, BY)).unwrap();
}

#[test]
fn without_numbers_creates_wait_and_another_session_s_are_not_used() {
    let mut state = leased();
    state.reserved(SessionId(8), 500..600);
    for _ in 100..200 {
        assert!(state.next_ino().is_some());
    }
    let waits = state.create((10, &name("a")), &node(FileKind::File), true, BY);
    assert!(matches!(waits, Plan::Wait));
    assert!(state.needs_inos(1));
    let attr = v1::Attr {
        ino: 20,
        ..v1::Attr::default()
    };
    state.reserved(SESSION, 700..701);
    state.granted(SessionId(8), attr, at(2));
    assert!(state.next_ino().is_none());
}

#[test]
fn what_was_longest_not_used_is_given_back_when_there_is_too_much() {
    let mut state = leased();
    state.reserved(SESSION, 1000..1000 + 2 * DIRECTORIES_MAX as u64);
    assert!(state.surplus().is_empty());
    for n in 0.. {
        if state.leased().len() > DIRECTORIES_MAX {
            break;
        }
        let name = Bytes::from(n.to_string());
        let made = state.create((10, &name), &node(FileKind::Directory), true, BY);
        if let Plan::Wait = made {
            let sent = state.take(QUEUE_MAX);
            state.took_effect(&sent, at(3));
        }
    }
    let surplus = state.surplus();
    assert!(surplus.len() > DIRECTORIES_MAX / 4);
    assert!(!surplus.contains(&10), "it was used last");
    assert!(surplus.contains(&1000), "it was not used since it was made");
}

/// Returns the numbers of the lost operations.
fn lose(state: &mut State, rejected: Rejected) -> Vec<u64> {
    let (lost, _) = state.reject(rejected, Errno::EXIST);
    lost.iter().map(|queued| queued.number).collect()
}

#[test]
fn the_entries_of_a_rejected_mkdir_move_only_into_an_equal_directory() {
    for (uid, mode, is_merged) in [(5, 0o644, true), (9, 0o644, false), (5, 0o777, false)] {
        let mut state = leased();
        let logs = create(&mut state, 10, "logs", FileKind::Directory);
        create(&mut state, logs.ino, "inside", FileKind::File);
        create(&mut state, 10, "beside", FileKind::File);
        let winner = v1::Attr {
            ino: 50,
            uid,
            mode,
            ..logs
        };
        let lost = lose(&mut state, Rejected::Mkdir { number: 1, winner });
        let parents: Vec<u64> = state.take(64).iter().flat_map(Queued::parents).collect();
        match is_merged {
            true => assert_eq!((lost, parents), (vec![1], vec![50, 10])),
            false => assert_eq!((lost, parents), (vec![1, 2], vec![10])),
        }
    }
}

#[test]
fn a_lost_file_cancels_the_removal_of_its_source_and_the_rename_of_its_ancestors() {
    let mut state = leased();
    let [source, _] = ["source", "other"].map(|it| create(&mut state, 10, it, FileKind::File).ino);
    let [top, _] = ["top", "apart"].map(|it| create(&mut state, 10, it, FileKind::Directory).ino);
    let sub = create(&mut state, top, "sub", FileKind::Directory).ino;
    let sent = state.take(64);
    state.took_effect(&sent, at(2));
    state.ledger.opened(source);
    create(&mut state, sub, "copy", FileKind::File);
    for file in ["source", "other"] {
        answered(state.unlink((10, &name(file)), false, BY)).unwrap();
    }
    for (from, to) in [("top", "a"), ("apart", "b")] {
        answered(state.rename((10, &name(from)), (10, &name(to)), false, BY)).unwrap();
    }
    assert_eq!(lose(&mut state, Rejected::One(6)), [6, 7, 9]);
}

#[test]
fn a_second_rejection_still_cancels_the_rename_of_an_incomplete_tree() {
    let mut state = leased();
    let top = create(&mut state, 10, "top", FileKind::Directory).ino;
    let sub = create(&mut state, top, "sub", FileKind::Directory).ino;
    let sent = state.take(64);
    state.took_effect(&sent, at(2));
    create(&mut state, 10, "apart", FileKind::File);
    create(&mut state, sub, "inside", FileKind::File);
    answered(state.rename((10, &name("top")), (10, &name("done")), false, BY)).unwrap();
    assert_eq!(lose(&mut state, Rejected::One(3)), [3]);
    assert_eq!(lose(&mut state, Rejected::One(4)), [4, 5]);
}

#[test]
fn only_an_idle_mount_returns_the_tree_below_a_recalled_directory() {
    let (mut state, now) = (leased(), Instant::now());
    let top = create(&mut state, 10, "top", FileKind::Directory).ino;
    create(&mut state, 10, "beside", FileKind::Directory);
    let sub = create(&mut state, top, "sub", FileKind::Directory).ino;
    let deep = create(&mut state, sub, "deep", FileKind::Directory).ino;
    state.policy.change_begins(now);
    let returned = |state: &mut State, seconds| {
        let now = now + std::time::Duration::from_secs(seconds);
        state.give_back_idle_below(&[top].into(), now);
        Vec::from_iter(state.returning().iter().map(|it| it.ino))
    };
    assert_eq!(returned(&mut state, 2), [0; 0], "changes are queued");
    let taken = state.take(10);
    state.took_effect(&taken, at(2));
    assert_eq!(returned(&mut state, 0), [0; 0]);
    assert_eq!(returned(&mut state, 2), [sub, deep]);
}

/// Creates a file, and returns a commit of `count` extents of `length` bytes for it.
fn new_data(state: &mut State, of: &'static str, count: u64, length: u64) -> v1::FileCommit {
    let extent = |index| v1::Extent {
        offset: index * length,
        length,
        inline_bytes: vec![7; length as usize].into(),
        ..v1::Extent::default()
    };
    v1::FileCommit {
        ino: create(state, 10, of, FileKind::File).ino,
        extents: (0..count).map(extent).collect(),
        size_min: count * length,
        ..v1::FileCommit::default()
    }
}

#[test]
fn the_data_of_a_batch_and_of_the_queue_is_bounded() {
    let mut state = leased();
    let commits = ["a", "b", "c", "d"].map(|of| new_data(&mut state, of, 64, 4096));
    for commit in &commits[..3] {
        answered(state.commit(commit, 60));
        assert!(matches!(state.commit(commit, 60), Plan::Usual));
    }
    assert!(matches!(state.commit(&commits[3], 60), Plan::Wait));
    let batch = state.take(64);
    assert_eq!(batch.iter().filter_map(Queued::commit).count(), 1);
    state.took_effect(&batch, at(2));
    assert_eq!(attr(&state, commits[0].ino).size, 256 << 10);
    answered(state.commit(&commits[3], 60));
}

#[test]
fn a_rejected_commit_cancels_its_link_and_the_removal_of_the_first_name() {
    let mut state = leased();
    let commit = new_data(&mut state, "tmp", 1, 100);
    let created = state.take(64);
    state.took_effect(&created, at(2));
    answered(state.commit(&commit, 60));
    let link = v1::Link {
        ino: commit.ino,
        parent: 10,
        name: name("object"),
    };
    assert_eq!(answered(state.link(&link, BY)).unwrap().nlink, 2);
    let mut outcome = state.queue.watch_last();
    answered(state.unlink((10, &name("tmp")), false, BY)).unwrap();
    assert_eq!(attr(&state, commit.ino).nlink, 1);
    create(&mut state, 10, "unrelated", FileKind::File);
    let taken = state.take(64);
    let (lost, _) = state.refused_from(&taken, false, Errno::STALE);
    assert_eq!((lost.len(), state.queued()), (3, 1));
    assert_eq!(state.queue.commit_bytes(), 0);
    let closed = tokio::sync::oneshot::error::TryRecvError::Closed;
    assert_eq!(outcome.try_recv(), Err(closed));
}

/// Creates `mail` in directory 10, and links it into a subdirectory under the same name.
fn linked_across(state: &mut State) -> v1::Link {
    let link = v1::Link {
        ino: create(state, 10, "mail", FileKind::File).ino,
        parent: create(state, 10, "new", FileKind::Directory).ino,
        name: name("mail"),
    };
    assert!(!state.accepts_link(link.ino, 11), "11 is not delegated");
    let linked = answered(state.link(&link, BY)).unwrap();
    assert_eq!((linked.nlink, linked.parent), (2, link.parent));
    let sent = state.take(64);
    state.took_effect(&sent, at(2));
    link
}

#[test]
fn a_link_and_the_removal_of_the_first_name_move_a_file_between_delegations() {
    let mut state = leased();
    let link = linked_across(&mut state);
    assert!(state.unseen(link.ino).is_none());
    let second = state.unlink((link.parent, &link.name), false, BY);
    assert!(matches!(second, Plan::Usual));
    answered(state.unlink((10, &link.name), false, BY)).unwrap();
    assert_eq!(state.parent_of(link.ino), Some(link.parent));
    assert_eq!(attr(&state, link.ino).nlink, 1);
    assert!(state.unseen(link.ino).is_some());
}

#[test]
fn the_return_of_either_directory_forgets_a_file_with_two_names() {
    for returned in 0..2 {
        let mut state = leased();
        let link = linked_across(&mut state);
        let directories = [10, link.parent];
        state.dropped(directories[returned]);
        assert!(matches!(state.attr(link.ino), Plan::Usual));
        let removal = state.unlink((directories[1 - returned], &link.name), false, BY);
        assert!(matches!(removal, Plan::Usual));
    }
}
