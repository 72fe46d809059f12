//! Appends without locks to a file that another host truncates or appends to.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;

use nix::sys::signal::Signal;

use crate::support::{Cluster, Mount, noise};

/// Two mounts that flush only when a program asks.
fn two_hosts(flags: &[&str]) -> (Cluster, [Mount; 2]) {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &[]);
    let flags = [&["--flush-age", "60s"], flags].concat();
    let mounts = [(); 2].map(|()| Mount::of(&cluster, "vol", &flags));
    (cluster, mounts)
}

/// Opens a new log on both hosts, so that neither has its delegation.
fn open_log(mounts: &[Mount; 2], name: &str, content: &[u8]) -> [File; 2] {
    fs::write(mounts[0].join(name), content).unwrap();
    let open = |mount: &Mount| File::options().append(true).open(mount.join(name)).unwrap();
    mounts.each_ref().map(open)
}

fn assert_content(mounts: &[Mount; 2], name: &str, expected: &[u8]) {
    for mount in mounts {
        let found = fs::read(mount.join(name)).unwrap();
        assert_eq!(found.len(), expected.len(), "the length of {name}");
        assert!(found == expected, "the content of {name}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn buffered_appends_follow_a_truncation_or_an_append_on_another_host() {
    let (cluster, mounts) = two_hosts(&[]);
    // These are stored inline, in several inline extents, in a pack and in a segment of their own.
    for length in [10, 20_000, 100_000, 5 << 20] {
        let (name, lines) = (format!("log{length}"), noise(length, 1));
        let [mut here, mut there] = open_log(&mounts, &name, &noise(50_000, 2));
        here.write_all(&lines).unwrap();
        there.set_len(0).unwrap();
        here.sync_all().unwrap();
        assert_content(&mounts, &name, &lines);

        here.write_all(&lines).unwrap();
        there.write_all(b"from the other host").unwrap();
        there.sync_all().unwrap();
        here.write_all(b"last").unwrap();
        here.sync_all().unwrap();
        let expected = [&lines[..], b"from the other host", &lines, b"last"];
        assert_content(&mounts, &name, &expected.concat());
    }
    cluster.run(&["fsck", &cluster.volume_url("vol")]).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn appends_whose_commit_times_out_are_stored_once_and_overwrite_nothing() {
    // The sessions must outlast the commits' deadline of 30 seconds.
    let cluster = Cluster::with_dirs(1, |_, _| None, &["--session-timeout", "300s"]);
    cluster.format_file("vol", &[]);
    let mounts = [(); 2].map(|()| Mount::of(&cluster, "vol", &["--flush-age", "60s"]));
    let [mut rejected, mut there] = open_log(&mounts, "rejected", b"old,");
    let [mut accepted, _there] = open_log(&mounts, "accepted", b"old,");
    rejected.write_all(b"mine,").unwrap();
    accepted.write_all(b"mine,").unwrap();
    there.write_all(b"theirs,").unwrap();
    there.sync_all().unwrap();

    let node = cluster.nodes[0].process.as_ref().unwrap();
    node.freeze();
    let have_failed = std::thread::scope(|scope| {
        let syncs = [&rejected, &accepted].map(|log| scope.spawn(move || log.sync_all()));
        syncs.map(|sync| sync.join().unwrap().is_err())
    });
    node.signal(Signal::SIGCONT);
    assert_eq!(have_failed, [true, true]);

    for log in [&mut rejected, &mut accepted] {
        log.sync_all().unwrap();
        log.write_all(b"last").unwrap();
        log.sync_all().unwrap();
    }
    assert_content(&mounts, "rejected", b"old,theirs,mine,last");
    assert_content(&mounts, "accepted", b"old,mine,last");
}

#[test]
#[ignore = "needs root and FUSE"]
fn appends_keep_their_place_when_their_own_host_extends_or_overwrites_the_file() {
    let (_cluster, mounts) = two_hosts(&[]);
    let [mut here, _there] = open_log(&mounts, "log", b"old");
    let in_place = File::options()
        .write(true)
        .open(mounts[0].join("log"))
        .unwrap();
    here.write_all(b"one").unwrap();
    here.set_len(8).unwrap();
    here.write_all(b"two").unwrap();
    here.sync_all().unwrap();
    here.write_all(b"three").unwrap();
    in_place.write_all_at(b"O", 0).unwrap();
    here.sync_all().unwrap();
    assert_content(&mounts, "log", b"Oldone\0\0twothree");
}

#[test]
#[ignore = "needs root and FUSE"]
fn appends_survive_a_delegation_that_is_granted_after_the_truncation() {
    let (_cluster, mounts) = two_hosts(&["--deferred"]);
    let [mut here, there] = open_log(&mounts, "log", b"old lines");
    here.write_all(b"one").unwrap();
    there.set_len(0).unwrap();
    drop(there);
    let [mount, other] = mounts;
    other.unmount();
    let mut second = File::options()
        .append(true)
        .open(mount.join("log"))
        .unwrap();
    second.write_all(b"two").unwrap();
    drop(second);
    here.sync_all().unwrap();
    assert_eq!(fs::read(mount.join("log")).unwrap(), b"onetwo");
}

#[test]
#[ignore = "needs root and FUSE"]
fn synced_appends_of_two_hosts_are_each_stored_once_and_in_order() {
    const RECORDS: u8 = 40;
    let (_cluster, mounts) = two_hosts(&[]);
    let files = open_log(&mounts, "log", b"");
    std::thread::scope(|scope| {
        for (mut file, host) in files.into_iter().zip(0..) {
            scope.spawn(move || {
                for number in 0..RECORDS {
                    file.write_all(&[host, number].repeat(64)).unwrap();
                    file.sync_data().unwrap();
                }
            });
        }
    });
    let stored = fs::read(mounts[0].join("log")).unwrap();
    let mut next = [0; 2];
    for record in stored.chunks(128) {
        let number = &mut next[usize::from(record[0])];
        assert_eq!(record, [record[0], *number].repeat(64));
        *number += 1;
    }
    assert_eq!(next, [RECORDS; 2]);
    assert_content(&mounts, "log", &stored);
}

/// Each host commits fewer than 100 times, so neither can make a flush of the other fail.
#[test]
#[ignore = "needs root and FUSE"]
fn appends_do_not_replace_those_of_a_host_that_mostly_overwrites() {
    let (_cluster, mounts) = two_hosts(&[]);
    let [here, there] = open_log(&mounts, "log", b"0");
    let header = File::options()
        .write(true)
        .open(mounts[1].join("log"))
        .unwrap();
    let append = |mut file: &File, byte: u8| {
        file.write_all(&[byte]).unwrap();
        file.sync_data().unwrap();
    };
    std::thread::scope(|scope| {
        scope.spawn(|| (0..90).for_each(|_| append(&here, b'a')));
        for _ in 0..10 {
            for version in b'1'..=b'8' {
                header.write_all_at(&[version], 0).unwrap();
                header.sync_data().unwrap();
            }
            append(&there, b'b');
        }
    });
    let mut stored = fs::read(mounts[0].join("log")).unwrap();
    stored[1..].sort_unstable();
    assert_eq!(stored, [&b"8"[..], &[b'a'; 90], &[b'b'; 10]].concat());
}
