//! The console of `heliofs up`, which also shows what a real mount reports.

use std::fs::{self, File};
use std::io::Write;
use std::time::Duration;

use nix::sys::signal::Signal;

use super::served::{Visitor, secret};
use crate::HELIOFS;
use crate::support::{Process, need_root_and_fuse, noise, scratch, spawner, wait_for};

#[test]
#[ignore = "needs root and FUSE"]
fn the_link_of_up_signs_in_and_shows_the_mounts_throughput_unflushed_data_and_locks() {
    need_root_and_fuse();
    spawner::ready();
    let scratch = scratch();
    let (data, mount) = (scratch.path().join("data"), scratch.path().join("mnt"));
    let log = scratch.path().join("up.log");
    let mut up = Process::start("up", &log, HELIOFS.as_ref(), |command| {
        command
            .args(["up", "--flush-age", "60s", "--data-dir"])
            .arg(&data);
        command.arg("--mount").arg(&mount);
    });
    let link = wait_for("the link", Duration::from_secs(60), || {
        assert!(up.ended().is_none(), "{}", up.log());
        let log = up.log();
        let link = log
            .split_once("the web console is at ")?
            .1
            .split_once('\n')?
            .0;
        Some(link.to_owned())
    });
    assert!(!link.contains(&secret(&data.join("token"))));
    let (url, path) = link.split_at(link.find("/login").unwrap());
    let visitor = Visitor::at(url);
    assert_eq!(visitor.get("/").status, 401);
    assert_eq!(visitor.get(&format!("{path}0")).status, 401);
    assert_eq!(visitor.get(path).status, 303);

    fs::create_dir(mount.join("logs")).unwrap();
    let file = File::create(mount.join("logs/today")).unwrap();
    file.lock().unwrap();
    let clients = visitor.until("/clients", |page| {
        (&file).write_all(&noise(4096, 1)).unwrap();
        page.contains("KiB/s") && page.contains("KiB</small>")
    });
    let href = clients.split('"').find(|it| it.starts_with("/clients/"));
    visitor.sees(href.unwrap(), &["/logs/today", "write flock"]);
    visitor.until("/", |page| !page.contains("No mount has reported"));
    drop(file);

    let mut snapshot = std::process::Command::new(HELIOFS);
    snapshot.args(["snapshot", "create", "--name", "nightly"]);
    crate::support::cluster::run(snapshot.arg(mount.join("logs"))).success();
    visitor.sees("/volumes/localhost/local", &["nightly", ">/logs<"]);
    up.signal(Signal::SIGTERM);
    assert!(up.wait(Duration::from_secs(60)).success());
}
