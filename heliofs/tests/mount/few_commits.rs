//! A mount with default options saves commits and pings without weakening what a call promises.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;
use std::process::Command;
use std::sync::Barrier;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::errno::Errno;
use nix::sys::signal::Signal;

use super::vanishing::{PATIENCE, without_expiry};
use crate::support::edge::ask;
use crate::support::health::Monitor;
use crate::support::mirror::token;
use crate::support::{Cluster, Mount, Outage, noise, wait_for};

const ARCHIVED: i64 = 1_000_000_000;

/// No background flush commits anything first.
fn mount(cluster: &Cluster) -> Mount {
    let mount = Mount::of(cluster, "vol", &["--flush-age", "60s"]);
    // The mount learns with its first write that the volume has no quotas.
    fs::write(mount.join(format!("first-{}", mount.worker())), "x").unwrap();
    mount
}

fn commits(cluster: &Cluster) -> u64 {
    let position = token(cluster, "vol");
    position.rsplit(':').next().unwrap().parse().unwrap()
}

fn shell(directory: &Path, script: &str) {
    let mut command = Command::new("sh");
    let status = command
        .args(["-ec", script])
        .current_dir(directory)
        .status();
    assert!(status.unwrap().success(), "{script}");
}

fn create_private(path: &Path) -> File {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    options.open(path).unwrap()
}

/// Sets what `tar` sets.
fn restore_attributes(file: &File) {
    let time = UNIX_EPOCH + Duration::from_secs(ARCHIVED as u64);
    file.set_modified(time).unwrap();
    fchown(file, Some(1234), Some(567)).unwrap();
    file.set_permissions(Permissions::from_mode(0o654)).unwrap();
}

const RESTORED: (u32, u32, u32, i64) = (0o654, 1234, 567, ARCHIVED);

fn attributes(path: &Path) -> (u32, u32, u32, i64) {
    let it = fs::metadata(path).unwrap();
    (it.mode() & 0o7777, it.uid(), it.gid(), it.mtime())
}

#[test]
#[ignore = "needs root and FUSE"]
fn tar_and_cp_need_two_commits_for_each_small_file() {
    const FILES: u64 = 40;
    let cluster = without_expiry(1);
    let (writer, reader) = (mount(&cluster), cluster.mount("vol"));
    let source = cluster.directory.join("source");
    fs::create_dir(&source).unwrap();
    for number in 0..FILES {
        let mut file = create_private(&source.join(number.to_string()));
        file.write_all(&noise(number as usize * 500, number))
            .unwrap();
        restore_attributes(&file);
    }
    let from = source.display();
    for (name, script) in [
        (
            "tar",
            format!("mkdir tar; tar c -C {from} . | tar x -C tar"),
        ),
        ("cp", format!("cp -a {from} cp")),
    ] {
        let before = commits(&cluster);
        shell(&writer.path, &script);
        let needed = commits(&cluster) - before;
        assert!(needed < FILES * 5 / 2, "{name} needed {needed} commits");
        for number in 0..FILES {
            let path = reader.join(format!("{name}/{number}"));
            assert_eq!(attributes(&path), RESTORED, "{name}/{number}");
            assert!(fs::read(path).unwrap() == noise(number as usize * 500, number));
        }
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn whatever_commits_data_also_commits_the_attributes_as_they_were_shown() {
    let cluster = without_expiry(1);
    let (writer, reader) = (mount(&cluster), cluster.mount("vol"));
    for size in [0, 100, 300_000] {
        for step in ["close", "fsync", "rename"] {
            let mut name = format!("{step}-{size}");
            let mut file = create_private(&writer.join(&name));
            file.write_all(&noise(size, 1)).unwrap();
            restore_attributes(&file);
            assert_eq!(attributes(&writer.join(&name)), RESTORED);
            let shown = file.metadata().unwrap();
            match step {
                "close" => nix::unistd::close(file.try_clone().unwrap()).unwrap(),
                "fsync" => file.sync_all().unwrap(),
                _ => {
                    let former = writer.join(&name);
                    name += "-renamed";
                    fs::rename(former, writer.join(&name)).unwrap();
                }
            }
            assert_eq!(attributes(&reader.join(&name)), RESTORED, "{name}");
            let seen = fs::metadata(reader.join(&name)).unwrap();
            assert_eq!(seen.len(), size as u64);
            if step != "rename" {
                assert_eq!(seen.ctime_nsec(), shown.ctime_nsec(), "{name}");
            }
        }
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn buffered_attributes_undo_no_later_change() {
    let cluster = without_expiry(1);
    let (writer, reader) = (mount(&cluster), cluster.mount("vol"));
    let recently = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_secs() as i64
        - 60;
    let after = |name: &str, change: fn(&mut File)| {
        let mut file = create_private(&writer.join(name));
        file.write_all(b"data").unwrap();
        restore_attributes(&file);
        change(&mut file);
        drop(file);
        let seen = attributes(&reader.join(name));
        assert_eq!(attributes(&writer.join(name)), seen, "{name}");
        assert_eq!((seen.1, seen.2), (1234, 567), "{name}");
        (seen.0, seen.3 > recently)
    };
    assert_eq!(
        after("write", |it| it.write_all(b"more").unwrap()),
        (0o654, true)
    );
    assert_eq!(
        after("truncate", |it| it.set_len(2).unwrap()),
        (0o654, true)
    );
    let setuid = |it: &mut File| it.set_permissions(Permissions::from_mode(0o4755)).unwrap();
    assert_eq!(after("setuid", setuid), (0o4755, false));
    let private = |it: &mut File| it.set_permissions(Permissions::from_mode(0o400)).unwrap();
    assert_eq!(after("private", private), (0o400, false));
}

#[test]
#[ignore = "needs root and FUSE"]
fn buffered_attributes_undo_no_change_by_another_host() {
    let cluster = without_expiry(1);
    let (writer, other) = (mount(&cluster), cluster.mount("vol"));
    for content in ["", "data"] {
        let name = format!("file-{content}");
        let mut file = create_private(&writer.join(&name));
        file.write_all(content.as_bytes()).unwrap();
        restore_attributes(&file);
        // A child process would close its copy of the descriptor, and so flush the file.
        fs::write(other.join(&name), "x").unwrap();
        fs::set_permissions(other.join(&name), Permissions::from_mode(0o400)).unwrap();
        let written = attributes(&other.join(&name)).3;
        drop(file);
        assert_eq!(attributes(&other.join(&name)), (0o400, 1234, 567, written));
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn killing_the_mount_undoes_no_chmod_that_takes_access_away_or_follows_a_close() {
    let cluster = without_expiry(1);
    let mut writer = mount(&cluster);
    let chmod = |name: &str, mode| {
        fs::set_permissions(writer.join(name), Permissions::from_mode(mode)).unwrap();
    };
    let secret = File::create(writer.join("secret")).unwrap();
    chmod("secret", 0o600);
    // The other descriptor delays the release, as the kernel may for a moment after any close.
    let closed = create_private(&writer.join("closed"));
    nix::unistd::close(closed.try_clone().unwrap()).unwrap();
    chmod("closed", 0o644);
    writer.process.kill();
    drop((secret, closed));

    let reader = cluster.mount("vol");
    assert_eq!(attributes(&reader.join("secret")).0, 0o600);
    assert_eq!(attributes(&reader.join("closed")).0, 0o644);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_crash_of_the_worker_loses_no_buffered_attribute() {
    let cluster = without_expiry(1);
    let (writer, reader) = (mount(&cluster), cluster.mount("vol"));
    let files = ["", "data"].map(|content| {
        let name = format!("file-{content}");
        let mut file = create_private(&writer.join(&name));
        file.write_all(content.as_bytes()).unwrap();
        restore_attributes(&file);
        (name, file, content)
    });
    assert_eq!(
        attributes(&reader.join(&files[0].0)).0,
        0o600,
        "it is only buffered"
    );
    writer.crash_worker();
    for (name, file, content) in files {
        nix::unistd::close(file).unwrap();
        assert_eq!(attributes(&reader.join(&name)), RESTORED, "{name}");
        assert_eq!(fs::read_to_string(reader.join(&name)).unwrap(), content);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_quota_rejects_the_chown_of_a_new_file_rather_than_its_close() {
    let cluster = without_expiry(1);
    let url = cluster.volume_url("vol");
    cluster
        .run(&["quota", "set", &url, "--uid", "1234", "--inodes", "1"])
        .success();
    let writer = mount(&cluster);
    let files = ["one", "two"].map(|name| create_private(&writer.join(name)));
    fchown(&files[0], Some(1234), None).unwrap();
    let rejected = fchown(&files[1], Some(1234), None).unwrap_err();
    assert_eq!(rejected.raw_os_error(), Some(Errno::EDQUOT as i32));
    for file in files {
        nix::unistd::close(file).unwrap();
    }
}

const CROWD: u64 = 8;
const BYTES: usize = 100_000;

fn write_unclosed(mount: &Mount) -> Vec<File> {
    let write = |number: u64| {
        let mut file = File::create(mount.join(number.to_string())).unwrap();
        file.write_all(&noise(BYTES, number)).unwrap();
        file
    };
    (0..CROWD).map(write).collect()
}

fn assert_crowd_is_stored(mount: &Mount) {
    for number in 0..CROWD {
        assert!(fs::read(mount.join(number.to_string())).unwrap() == noise(BYTES, number));
    }
}

fn bytes_below(directory: &Path) -> u64 {
    // Temporary files come and go meanwhile.
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(it) if it.is_dir() => bytes_below(&entry.path()),
        found => found.map_or(0, |it| it.len()),
    });
    sizes.sum()
}

#[test]
#[ignore = "needs root and FUSE"]
fn closes_that_would_queue_in_the_log_upload_their_data() {
    let cluster = without_expiry(1);
    let (writer, reader) = (mount(&cluster), cluster.mount("vol"));
    // This also gets the mount its segment IDs.
    fs::write(writer.join("large"), noise(200_000, 0)).unwrap();
    let bucket = cluster.directory.join("bucket");
    let before = bytes_below(&bucket);
    let files = write_unclosed(&writer);
    let node = cluster.nodes[0].process.as_ref().unwrap();
    node.freeze();
    std::thread::scope(|scope| {
        for file in files {
            scope.spawn(|| nix::unistd::close(file).unwrap());
        }
        scopeguard::defer!(node.signal(Signal::SIGCONT));
        wait_for("an upload beside the log", Duration::from_secs(20), || {
            (bytes_below(&bucket) >= before + BYTES as u64).then_some(())
        });
    });
    assert_crowd_is_stored(&reader);
}

#[test]
#[ignore = "needs root and FUSE"]
fn concurrent_closes_fall_back_to_the_log_while_the_bucket_is_down() {
    let cluster = without_expiry(1);
    let writer = mount(&cluster);
    let outage = Outage::begin(&cluster.directory.join("bucket"));
    let (files, barrier) = (write_unclosed(&writer), Barrier::new(CROWD as usize));
    std::thread::scope(|scope| {
        for file in files {
            scope.spawn(|| {
                barrier.wait();
                nix::unistd::close(file).unwrap();
            });
        }
    });
    outage.end();
    assert_crowd_is_stored(&cluster.mount("vol"));
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_idle_mount_pings_rarely_stays_ready_and_misses_no_change() {
    let (cluster, monitor) = (without_expiry(1), Monitor::on_free_port());
    let idle = Mount::of(&cluster, "vol", &monitor.flags());
    for name in ["replaced", "removed"] {
        fs::write(idle.join(name), "former").unwrap();
        assert_eq!(fs::read(idle.join(name)).unwrap(), b"former");
    }
    let url = cluster.volume_url("vol");
    wait_for(
        "a pause of more than a lease between pings",
        PATIENCE,
        || {
            assert_eq!(ask(&monitor.0, "/ready", &[]).0, "200");
            let status = cluster.run(&["status", &url, "--json"]).json();
            (status["mounts"][0]["silent_ms"].as_u64()? > 1100).then_some(())
        },
    );
    let other = cluster.mount("vol");
    fs::write(other.join("replaced"), "a later version").unwrap();
    fs::remove_file(other.join("removed")).unwrap();
    assert_eq!(fs::read(idle.join("replaced")).unwrap(), b"a later version");
    assert!(!idle.join("removed").exists());
    assert!(!idle.process.log().contains("lease expired"));
}
