//! `heliofs evict`, for dead and for running mounts.

use std::fs::{self, File};
use std::io::Write;

use serde_json::Value;

use super::vanishing::{
    PATIENCE, sync, wait_until_checkpoint_is_freed, without_expiry, write_checkpoint,
};
use crate::support::{Cluster, Mount, Ran, token::token, wait_for};

fn client(cluster: &Cluster, mount: &Mount) -> Value {
    wait_for("the mount's session", PATIENCE, || {
        let status = cluster.status();
        let mut all = status["mounts"].as_array()?.iter();
        all.find(|it| it["mount_point"].as_str() == mount.path.to_str())
            .cloned()
    })
}

fn evict(cluster: &Cluster, arguments: &[&str]) -> Ran {
    cluster.run(&[&["evict", &cluster.volume_url("vol")], arguments].concat())
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_admin_releases_what_a_dead_mount_held_even_at_the_next_leader() {
    let mut cluster = without_expiry(3);
    let (here, mut dead) = (cluster.mount("vol"), cluster.mount("vol"));
    write_checkpoint(&here.join("checkpoint"));
    let wanted = File::create(here.join("lock")).unwrap();
    let held = ["lock", "checkpoint"].map(|name| File::open(dead.join(name)).unwrap());
    held[0].lock().unwrap();
    fs::remove_file(here.join("checkpoint")).unwrap();
    sync(&here.path);
    let listed = client(&cluster, &dead);
    let session = listed["session"].as_str().unwrap();
    dead.process.kill();

    let table = cluster.run(&["status", &cluster.url()]).success().out;
    assert!(table.contains(session), "{table}");
    evict(&cluster, &[session]).failure(2, "can lose unflushed changes");
    evict(&cluster, &[session, "--host", "no-such-host", "-y"]).failure(1, "no client on host");
    assert_eq!(evict(&cluster, &["-y"]).code, 2);
    let writer = token(&cluster, "writer", &["vol"]);
    evict(
        &cluster,
        &[session, "-y", "--token-file", writer.to_str().unwrap()],
    )
    .failure(1, "admin token");
    assert!(wanted.try_lock().is_err());
    assert!(cluster.volume("vol")["used_bytes"].as_u64() >= Some(2 << 20));

    cluster.kill_node(cluster.leader());
    let done = evict(&cluster, &[session, "-y", "--json"]).success().json();
    assert_eq!(done["evicted"].as_array().unwrap().len(), 1, "{done}");
    assert_eq!(done["evicted"][0]["session"], session);
    wait_for("the lock", PATIENCE, || wanted.try_lock().ok());
    wait_until_checkpoint_is_freed(&cluster);
    evict(&cluster, &[session, "-y"]).failure(1, "has no session");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_running_mount_loses_its_locks_and_continues_with_a_new_session() {
    let cluster = without_expiry(1);
    cluster.format_file("other", &[]);
    let (mount, spared) = (cluster.mount("vol"), cluster.mount("other"));
    let [before, spared_before] = [&mount, &spared].map(|it| client(&cluster, it));
    let [mut locked, mut plain] =
        ["locked", "plain"].map(|it| File::create(mount.join(it)).unwrap());
    // A write lock would stop the other file too, as in `fencing`.
    locked.lock_shared().unwrap();
    locked.write_all(b"synced").unwrap();
    locked.sync_all().unwrap();
    plain.write_all(b"before, ").unwrap();
    fs::write(mount.join("closed"), "closed").unwrap();

    let host = before["host"].as_str().unwrap();
    let told = evict(&cluster, &["--host", host, "-y"]).success().out;
    assert!(told.contains(before["session"].as_str().unwrap()), "{told}");
    mount.process.wait_for_line("resumed with a new session");
    assert_ne!(client(&cluster, &mount)["session"], before["session"]);
    assert_eq!(
        client(&cluster, &spared)["session"],
        spared_before["session"]
    );

    let written = locked.write_all(b"late").and_then(|()| locked.sync_all());
    assert_eq!(written.unwrap_err().raw_os_error(), Some(nix::libc::EIO));
    plain.write_all(b"after").unwrap();
    plain.sync_all().unwrap();
    sync(&mount.join("closed"));
    let next = cluster.mount("vol");
    File::open(next.join("locked")).unwrap().try_lock().unwrap();
    let found = ["locked", "plain", "closed"].map(|it| fs::read_to_string(next.join(it)).unwrap());
    assert_eq!(found, ["synced", "before, after", "closed"]);
}
