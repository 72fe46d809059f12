//! `mount --at`, `restore --at` and `backup history`.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::support::mirror::{catch_up, mirror_of, tree};
use crate::support::user::{User, open_to_all};
use crate::support::{Load, Outage, Process, noise, scratch};

/// Overwrites, truncates, renames and removes files of many sizes.
fn churn(directory: &Path, random: &mut StdRng) {
    for _ in 0..4 {
        let [path, other] = [(); 2].map(|()| directory.join(random.random_range(0..8).to_string()));
        let data = noise(
            [900, 30_000, 200_000][random.random_range(0..3)],
            random.random(),
        );
        let open = || fs::File::options().write(true).open(&path).unwrap();
        match random.random_range(0..5) {
            _ if !path.exists() => fs::write(&path, data).unwrap(),
            0 => fs::remove_file(&path).unwrap(),
            1 => fs::rename(&path, other).unwrap(),
            2 => open().set_len(random.random_range(0..100_000)).unwrap(),
            _ => (open().write_all_at(&data, random.random_range(0..100_000))).unwrap(),
        }
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn fifty_marks_restore_byte_for_byte_across_a_leader_change_and_a_promotion() {
    let mut source = Cluster::start();
    let mirror = mirror_of(&source, &source.url(), 1, &[]);
    source.format_file(
        VOLUME,
        &["--deletion-grace", "0s", "--backup-retention", "1h"],
    );
    catch_up(&source, &mirror, VOLUME);
    let regions = [(&source, VOLUME), (&mirror, VOLUME)];
    let mount = Mount::of_all(&regions, &["--deferred", "--compact-interval", "1s"]);
    let [marked, busy] = ["marked", "busy"].map(|name| mount.join(name));
    fs::create_dir(&marked).unwrap();
    fs::create_dir(&busy).unwrap();
    let (load, mut random) = (Load::light(&busy, 1), StdRng::seed_from_u64(48));
    let (mut expected, mut compacted) = (BTreeMap::new(), 0);
    for number in 0..50 {
        match number {
            15 => source.kill_node(source.leader()),
            30 => drop(
                mirror
                    .run(&["mirror", "promote", &mirror.volume_url(VOLUME)])
                    .success(),
            ),
            _ => {}
        }
        let writer = if number < 30 { &source } else { &mirror };
        // Nothing is synced: the mark must flush the mount.
        churn(&marked, &mut random);
        let name = format!("mark-{number}");
        let time = mark(writer, &name);
        expected.insert(if random.random() { name } else { time }, tree(&marked));
        if number % 10 == 9 {
            let url = writer.volume_url(VOLUME);
            let done = writer.run(&["compact", &url, "--live-percent", "99", "--json"]);
            compacted += done.success().json()["segments"].as_u64().unwrap();
            writer.run(&["gc", &url, "--delete"]).success();
        }
    }
    load.stop().assert_no_errors();
    assert!(compacted > 0);
    assert!(status(&mirror)["retained_bytes"].as_u64().unwrap() > 0);
    backup(&mirror, "verify", &[]).success();
    mount.unmount();

    // No cluster is needed.
    let (bucket, token) = (bucket(&source), source.token_file.clone());
    drop(mirror);
    (0..3).for_each(|node| source.kill_node(node));
    let before = files(Path::new(&bucket));
    let expected: Vec<_> = expected.into_iter().collect();
    std::thread::scope(|scope| {
        for share in expected.chunks(17) {
            scope.spawn(|| {
                for (at, files) in &*share {
                    let past = Mount::of_backup(&bucket, VOLUME, &token, at);
                    assert_eq!(&tree(&past.join("marked")), files, "at {at}");
                    past.unmount();
                }
            });
        }
    });
    assert_eq!(files(Path::new(&bucket)), before);
}

#[test]
#[ignore = "needs root and FUSE"]
fn history_names_who_removed_a_tree_and_restore_brings_all_of_it_back() {
    let cluster = one_node();
    cluster.format_file(
        VOLUME,
        &["--deletion-grace", "0s", "--backup-retention", "1h"],
    );
    let mount = cluster.mount(VOLUME);
    open_to_all(&[&mount]);
    let project = mount.join("home/project");
    {
        let _user = User::with_id(4242);
        fs::create_dir_all(project.join("src")).unwrap();
        for number in 0..40 {
            store(
                &project.join(format!("src/{number}")),
                &noise(number * 3000, number as u64),
            );
        }
        fs::hard_link(project.join("src/7"), project.join("linked")).unwrap();
        std::os::unix::fs::symlink("src/1", project.join("link")).unwrap();
        store(&project.join("large"), &noise(9 << 20, 2));
        fs::File::create(project.join("hole"))
            .unwrap()
            .set_len(5000)
            .unwrap();
        let sparse = fs::File::create(project.join("sparse")).unwrap();
        sparse.write_all_at(&noise(3 << 20, 1), 5 << 20).unwrap();
        sparse.set_len(20 << 20).unwrap();
        sparse
            .set_permissions(fs::Permissions::from_mode(0o4750))
            .unwrap();
        rustix::fs::fsetxattr(
            &sparse,
            "user.note",
            b"kept",
            rustix::fs::XattrFlags::empty(),
        )
        .unwrap();
    }
    let whole = mark(&cluster, "whole");
    let before = tree(&project);
    {
        let _user = User::with_id(4242);
        // The deletion takes many commits.
        for number in 0..40 {
            fs::remove_file(project.join(format!("src/{number}"))).unwrap();
            fs::File::open(project.join("src"))
                .unwrap()
                .sync_all()
                .unwrap();
        }
        store(&project.join("log"), b"a program is still running");
        fs::remove_dir_all(&project).unwrap();
    }
    fs::remove_dir(mount.join("home")).unwrap();
    mark(&cluster, "gone");

    let path = project.to_str().unwrap();
    let events = cluster
        .run(&["backup", "history", path, "--json"])
        .success()
        .json();
    let [created, removed] = &events.as_array().unwrap()[..] else {
        panic!("{events}");
    };
    assert_eq!(
        (&created["change"], &removed["change"]),
        (&"created".into(), &"removed".into())
    );
    assert_eq!(removed["uid"], 4242);
    assert_eq!(removed["mount_point"], mount.path.to_str().unwrap());
    let at = removed["restore_at"].as_str().unwrap();
    let said = cluster.run(&["backup", "history", path]).success().out;
    assert!(
        said.contains(&format!("heliofs restore {path} --at {at}")),
        "{said}"
    );

    cluster
        .run(&["restore", path, "--at", "gone"])
        .failure(1, "did not exist");
    cluster
        .run(&["restore", path, "--at", "11/12/2026 10:00"])
        .failure(2, "ambiguous");
    cluster
        .run(&["restore", path, "--at", "2 days ago"])
        .failure(1, "reaches back only to");
    cluster
        .run(&["restore", path, "--at", "nonesuch"])
        .failure(1, "no mark");
    cluster
        .run(&["restore", path])
        .failure(1, "the backup keeps deleted files for 1 h");
    // This machine's zone decides what an abbreviation means, also in the hour that repeats.
    for (zone, meant) in [
        ("CDT", "01:30:00-05:00"),
        ("CST", "01:30:00-06:00"),
        ("IST", "time zone"),
    ] {
        let at = format!("Sun Nov  1 01:30:00 {zone} 2099");
        cluster
            .run_with(&["restore", path, "--at", &at], |command| {
                command.env("TZ", "CST6CDT,M3.2.0,M11.1.0");
            })
            .failure(2, meant);
    }
    cluster.run(&["restore", path, "--at", at]).success();
    assert_eq!(tree(&project), before);
    let meta = |name: &str| fs::metadata(project.join(name)).unwrap();
    assert_eq!(meta("linked").ino(), meta("src/7").ino());
    assert!(meta("sparse").blocks() * 512 < 4 << 20);
    assert_eq!(meta("..").uid(), 4242);
    let mut note = [0; 8];
    assert_eq!(
        rustix::fs::getxattr(project.join("sparse"), "user.note", &mut note),
        Ok(4)
    );

    // Nothing is overwritten.
    store(&project.join("src/9"), b"edited");
    let url = cluster.volume_url(VOLUME);
    let restore = ["restore", &url, "/home/project/src/9", "--at", &whole];
    cluster.run(&restore).failure(1, "exists");
    cluster
        .run(&[&restore[..], &["--to", "/nine"]].concat())
        .success();
    assert_eq!(fs::read(mount.join("nine")).unwrap(), noise(27_000, 9));
    cluster.run(&["fsck", &url, "--level", "data"]).success();

    // A snapshot comes back as private as it was.
    fs::set_permissions(mount.join("home"), fs::Permissions::from_mode(0o700)).unwrap();
    cluster
        .run(&["snapshot", "create", path, "--name", "private"])
        .success();
    mark(&cluster, "snapshot");
    let restore = [
        "restore",
        &url,
        "/.snapshots/private",
        "--at",
        "snapshot",
        "--to",
        "/back",
    ];
    cluster.run(&restore).success();
    assert_eq!(fs::metadata(mount.join("back")).unwrap().mode() & 0o077, 0);

    let past = mount_at(&cluster, "whole");
    let error = fs::write(past.join("new"), b"x").unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_interrupted_restore_leaves_nothing_behind() {
    crate::support::always_upload();
    let cluster = one_node();
    cluster.format_file(VOLUME, &[BACKUP]);
    let mount = cluster.mount(VOLUME);
    fs::create_dir(mount.join("tree")).unwrap();
    store(&mount.join("tree/file"), &noise(100_000, 1));
    mark(&cluster, "whole");
    // The copy waits for this object for as long as it cannot be read.
    let object = data_objects(&bucket(&cluster)).remove(0);
    let _outage = Outage::begin(object.parent().unwrap());
    let (scratch, log) = (scratch(), cluster.directory.join("restore.log"));
    let mut restore = Process::start("restore", &log, Path::new(crate::HELIOFS), |command| {
        command.args([
            "restore",
            &cluster.volume_url(VOLUME),
            "/tree",
            "--at",
            "whole",
        ]);
        command
            .args(["--to", "/copy", "--token-file"])
            .arg(&cluster.token_file);
        command.env("TMPDIR", scratch.path());
    });
    let names = || fs::read_dir(&mount.path).unwrap().count();
    wait_for("the partial copy", WITHIN, || (names() == 2).then_some(()));
    restore.signal(nix::sys::signal::Signal::SIGTERM);
    assert_eq!(restore.wait(WITHIN).code(), Some(1));
    assert!(restore.log().contains("interrupted"), "{}", restore.log());
    assert_eq!(
        (names(), fs::read_dir(scratch.path()).unwrap().count()),
        (1, 0)
    );
}
