//! Mount points and saved names in the place of a META-URL.

use std::fs;
use std::time::Duration;

use nix::sys::signal::Signal;

use super::{Site, VOLUME, assert_fails, command, heliofs, inode};
use crate::HELIOFS;
use crate::support::cluster::run;
use crate::support::{Process, need_root_and_fuse, scratch, spawner, wait_for};

const WITHIN: Duration = Duration::from_secs(60);

#[test]
#[ignore = "needs root and FUSE"]
fn the_mount_point_of_up_needs_no_address_and_no_token() {
    need_root_and_fuse();
    spawner::ready();
    let scratch = scratch();
    let start = |name: &str, arguments: &[&str], ready: &str| {
        let log = scratch.path().join(name);
        let mut process = Process::start(name, &log, HELIOFS.as_ref(), |command| {
            command
                .arg(name)
                .args(arguments)
                .current_dir(scratch.path());
        });
        wait_for(ready, WITHIN, || {
            assert!(process.ended().is_none(), "{}", process.log());
            process.log().contains(ready).then_some(())
        });
        process
    };
    let mut up = start(
        "up",
        &["--no-console", "--data-dir", "data"],
        "is mounted at",
    );
    let point = scratch.path().join("heliofs");
    for name in [
        "status",
        "raft status",
        "raft digest",
        "config",
        "backup mark",
        "backup status",
        "backup list",
        "backup verify",
        "gc",
        "fsck",
        "mirror list",
        "admin list volume",
        "admin create token",
    ] {
        println!("heliofs {name}");
        run(command(name, &point)
            .arg("heliofs")
            .current_dir(scratch.path()))
        .success();
    }
    drop(start(
        "console",
        &["heliofs", "--listen", "127.0.0.1:0"],
        "http://",
    ));
    assert_fails(
        heliofs("status @/typo", &point, None),
        1,
        "is not a metadata URL",
    );
    assert_fails(
        heliofs("mount @ @ --no-keeper", &point, None),
        2,
        "is a path",
    );
    up.signal(Signal::SIGTERM);
    assert!(up.wait(WITHIN).success());
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_saved_name_stands_before_paths_unless_a_file_has_that_name() {
    let site = Site::start();
    let typed = |words: &str| {
        let mut command = command(words, &site.cluster.token_file);
        run(command
            .env("XDG_CONFIG_HOME", &site.cluster.directory)
            .current_dir(&site.whole.path))
    };
    let url = site.cluster.volume_url(VOLUME);
    typed(&format!("auth mine --meta {url} --token-file @")).success();
    for words in [
        "info mine /data",
        "clone mine /data /copy",
        "snapshot ls mine",
        "rmr mine /copy",
    ] {
        typed(words).success();
    }
    assert_fails(typed("rmr mine data"), 2, "must begin with a slash");
    fs::create_dir(site.whole.join("mine")).unwrap();
    assert_eq!(
        typed("info mine").success().json()[0]["inode"],
        inode(&site.whole.join("mine"))
    );
}
