//! The grants that come with a reply.

use super::*;
use crate::volume_state::replying::Wants;

fn file(size: u64, nlink: u32) -> v1::Attr {
    v1::Attr {
        ino: 7,
        kind: FileKind::File as i32,
        size,
        nlink,
        ..Default::default()
    }
}

fn attached(now: Instant) -> (VolumeState, Outbox, Frames) {
    let (mut soft, (outbox, frames)) = (soft(&[1], now), outbox());
    let outbox = outbox.confirming(TIMEOUT);
    assert!(soft.attach(1, 101, outbox.clone(), ClientFacts::default(), now));
    let _ = soft.settle(1, now);
    (soft, outbox, frames)
}

#[tokio::test]
async fn a_kept_orphan_is_freed_with_its_release_and_not_before() {
    let now = Instant::now();
    let ((mut soft, outbox, mut frames), rested) = (attached(now), now + 2 * TIMEOUT);
    let reply = v1::Reply {
        attr: Some(file(0, 0)),
        orphaned: true,
        ..reply_about(1, 7)
    };
    let item = applied(1, 1, Op::Unlink(v1::Unlink::default()), reply, Vec::new());
    soft.sessions.keep_orphan(1, 1);
    let _ = soft.applied(&item, now);
    assert_eq!(
        soft.begin_reaps(9, rested),
        [0; 0],
        "the reply is yet to come"
    );
    let grants = (
        Makes::of(&item.command),
        Wants::of(&item.command, false, true),
    );
    soft.reply((1, 1), &outbox, grants, item.reply);
    assert_eq!(soft.begin_reaps(9, rested), [0; 0], "it is open");
    let registration = next(&mut frames).await.responses[0].registration;
    assert!(soft.release(1, 7, registration).reap);
    assert_eq!(soft.begin_reaps(9, rested), [7]);
}

/// Commits `ranges` to a file that then has `size`. Returns whether the reply leases it.
async fn is_leased(ranges: &[(u64, u64)], size: u64, meanwhile: fn(&mut VolumeState)) -> bool {
    let now = Instant::now();
    let (mut soft, outbox, mut frames) = attached(now);
    let extent = |&(offset, end): &(u64, u64)| v1::Extent {
        offset,
        length: end - offset,
        ..Default::default()
    };
    let commit = Op::Commit(v1::Commit {
        files: vec![v1::FileCommit {
            ino: 7,
            extents: ranges.iter().map(extent).collect(),
            size_min: ranges.last().unwrap().1,
            ..Default::default()
        }],
        segments: Vec::new(),
    });
    let mut reply = v1::Reply {
        position: Some(position(1).into()),
        files: vec![Default::default()],
        ..Default::default()
    };
    reply.files[0].attr = Some(file(size, 1));
    let item = applied(1, 1, commit, reply, vec![attr(7)]);
    let _ = soft.applied(&item, now);
    meanwhile(&mut soft);
    let grants = (
        Makes::of(&item.command),
        Wants::of(&item.command, true, false),
    );
    soft.reply((1, 1), &outbox, grants, item.reply);
    loop {
        if let Some(response) = next(&mut frames).await.responses.pop() {
            assert_eq!(response.read_lease, soft.grants.readers(7, 0) == [1]);
            return response.read_lease;
        }
    }
}

#[tokio::test]
async fn a_commit_leases_its_file_only_if_the_client_knows_all_of_it() {
    let (whole, nothing) = ([(0, 4), (4, 9)], |_: &mut VolumeState| {});
    assert!(is_leased(&whole, 9, nothing).await);
    assert!(!is_leased(&whole, 10, nothing).await);
    assert!(!is_leased(&[(0, 4), (5, 9)], 9, nothing).await);
    assert!(!is_leased(&[(4, 9)], 9, nothing).await);
    let changed = |soft: &mut VolumeState| {
        let op = Op::SetAttr(v1::SetAttr::default());
        let _ = soft.applied(
            &applied(2, 2, op, reply_about(2, 7), vec![attr(7)]),
            Instant::now(),
        );
    };
    assert!(!is_leased(&whole, 9, changed).await);
    let written = |soft: &mut VolumeState| assert!(soft.writers.add(2, 7));
    assert!(!is_leased(&whole, 9, written).await);
}
