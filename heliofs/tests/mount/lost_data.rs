//! Every loss of acknowledged data is counted, logged with its path, and saved for recovery.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::support::health::Monitor;
use crate::support::{Cluster, Mount, Outage, Ran, noise, token, wait_for};

const SOON: Duration = Duration::from_secs(60);

/// An encrypted volume, and a cache directory that outlives the writer.
struct Site {
    cluster: Cluster,
    monitor: Monitor,
    cache: String,
    passphrase: String,
}

impl Site {
    fn start() -> Self {
        let cluster = Cluster::with_dirs(1, |_, _| None, &["--session-timeout", "3s"]);
        let path = |name| cluster.directory.join(name).display().to_string();
        let (cache, passphrase) = (path("cache"), path("passphrase"));
        token::keep(passphrase.as_ref(), "a passphrase for tests");
        let flags = [
            "--trash-days",
            "0",
            "--encrypt",
            "--passphrase-file",
            &passphrase,
        ];
        cluster.format_file("vol", &flags);
        let monitor = Monitor::on_free_port();
        Self {
            cluster,
            monitor,
            cache,
            passphrase,
        }
    }

    fn unlock(&self) -> [&str; 2] {
        ["--passphrase-file", &self.passphrase]
    }

    fn writer(&self) -> Mount {
        let flags = [
            ["-o", "deferred"],
            ["--flush-age", "60s"],
            ["--io-timeout", "1s"],
            self.unlock(),
            self.monitor.flags(),
        ];
        Mount::with_cache(
            &self.cluster,
            "vol",
            Some(self.cache.as_ref()),
            &flags.concat(),
        )
    }

    fn staging(&self, command: &str, more: &[&str]) -> Ran {
        let arguments = [&["staging", command, &self.cache], more].concat();
        self.cluster.run(&arguments).success()
    }

    /// Checks that the loss of `path` is logged, exports its data and removes the records.
    fn assert_recoverable(&self, writer: &Mount, path: &str, data: &[u8]) {
        let names_it = |line: &str| line.contains(path) && line.contains("heliofs staging ls");
        wait_for(path, SOON, || {
            writer.process.log().lines().any(names_it).then_some(())
        });
        let listed = self.staging("ls", &["--json"]).json();
        let records = listed.as_array().unwrap().iter();
        let records: Vec<&Value> = records.filter(|it| it["path"] == path).collect();
        let numbers: Vec<&str> = records
            .iter()
            .map(|it| it["record"].as_str().unwrap())
            .collect();
        assert!(!records.is_empty(), "{path}: {listed}");
        let file = records[0]["file"].as_str().unwrap();
        assert_eq!(fs::metadata(file).unwrap().mode() & 0o077, 0);
        let saved = fs::read(file).unwrap();
        assert!(
            !saved.windows(32).take(100_000).any(|it| it == &data[..32]),
            "it is plaintext"
        );
        let (to, url) = (
            format!("{}-{}", self.cache, numbers[0]),
            self.cluster.volume_url("vol"),
        );
        let export = [numbers[0], &to, "--all-records", "--volume", &url];
        self.staging("export", &[&export[..], &self.unlock()].concat());
        assert!(fs::read(to).unwrap() == data, "{path}");
        self.staging("rm", &[&numbers[..], &["--yes"]].concat());
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn what_a_partitioned_writer_loses_can_be_recovered() {
    let site = Site::start();
    let writer = site.writer();
    let other = Mount::of(&site.cluster, "vol", &site.unlock());
    let data = noise(50_000, 1);
    let mut locked = File::create(writer.join("lock_lost")).unwrap();
    locked.lock().unwrap();
    locked.write_all(&data).unwrap();
    for name in ["conflict", "removed", "unrelated"] {
        fs::write(writer.join(name), &data).unwrap();
    }
    writer.process.freeze();
    fs::write(other.join("conflict"), b"newer").unwrap();
    fs::remove_file(other.join("removed")).unwrap();
    wait_for("the removed file to be reaped", SOON, || {
        let log = site
            .cluster
            .run(&["changelog", &site.cluster.url(), "vol", "--json"]);
        log.success().out.contains("\"reap\"").then_some(())
    });
    writer.process.signal(Signal::SIGCONT);
    for reason in ["conflict", "removed", "lock_lost"] {
        let series = format!("heliofs_fuse_data_lost_total{{reason=\"{reason}\"");
        site.monitor.wait_for_value(&series, 1.0);
        site.assert_recoverable(&writer, &format!("/{reason}"), &data);
    }
    assert_eq!(fs::read(other.join("conflict")).unwrap(), b"newer");
    assert!(fs::read(other.join("unrelated")).unwrap() == data);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_forced_unmount_saves_its_data_and_the_next_mount_reports_that() {
    let site = Site::start();
    let mut writer = site.writer();
    let data = noise(36 << 20, 2);
    let outage = Outage::begin(&site.cluster.directory.join("bucket"));
    let mut large = File::create(writer.join("large")).unwrap();
    large.write_all(&data).unwrap();
    let mut umount = std::process::Command::new(crate::HELIOFS);
    umount.args(["umount", "--force"]).arg(&writer.path);
    crate::support::cluster::run(&mut umount).failure(1, "/large");
    writer.process.wait(SOON);
    outage.end();
    let _next = site.writer();
    site.monitor
        .wait_for_value("heliofs_fuse_conflict_records", 2.0);
    site.assert_recoverable(&writer, "/large", &data);
    site.monitor
        .wait_for_value("heliofs_fuse_conflict_records", 0.0);
}
