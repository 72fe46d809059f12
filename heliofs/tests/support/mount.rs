//! A mounted volume, served by a process of its own.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Pid;

use super::cluster::HELIOFS;
use super::{Cluster, Process, need_root_and_fuse, scratch, wait_for};

pub struct Mount {
    /// Where it is mounted.
    pub path: PathBuf,
    /// The process that was started as `heliofs mount`.
    pub process: Process,
    _scratch: tempfile::TempDir,
}

impl Mount {
    /// Mounts with an empty cache.
    pub fn of(cluster: &Cluster, volume: &str, flags: &[&str]) -> Self {
        Self::with_cache(cluster, volume, None, flags)
    }

    /// As [`Mount::of`], with `--deferred`, which `flags` must not repeat.
    pub fn deferred(cluster: &Cluster, volume: &str, flags: &[&str]) -> Self {
        Self::of(cluster, volume, &[&["--deferred"], flags].concat())
    }

    /// Mounts with the disk cache in a directory that outlives the mount; `None`: one of its own.
    pub fn with_cache(
        cluster: &Cluster,
        volume: &str,
        cache: Option<&Path>,
        flags: &[&str],
    ) -> Self {
        Self::at(
            &cluster.volume_url(volume),
            &cluster.token_file,
            cache,
            flags,
        )
    }

    /// Mounts with the token in a file of its own.
    pub fn with_token(cluster: &Cluster, volume: &str, token_file: &Path, flags: &[&str]) -> Self {
        Self::at(&cluster.volume_url(volume), token_file, None, flags)
    }

    /// Mounts a volume that several clusters know, wherever it is written. They share a token.
    pub fn of_all(clusters: &[(&Cluster, &str)], flags: &[&str]) -> Self {
        let urls = clusters.iter().map(|(at, volume)| at.volume_url(volume));
        let urls: Vec<String> = urls.collect();
        Self::at(&urls.join(","), &clusters[0].0.token_file, None, flags)
    }

    /// Mounts whatever the URL names.
    pub fn at(url: &str, token_file: &Path, cache: Option<&Path>, flags: &[&str]) -> Self {
        Self::launch(&[HELIOFS], url, token_file, cache, flags)
    }

    /// The volume as its backup in `bucket` has it at a time or a mark.
    pub fn of_backup(bucket: &str, volume: &str, token_file: &Path, at: &str) -> Self {
        let flags = ["--at", at, "--cache-size", "0"];
        Self::launch(
            &[HELIOFS],
            &format!("{bucket} {volume}"),
            token_file,
            None,
            &flags,
        )
    }

    /// Mounts through a program such as `unshare` or `env`, which `wrapper` names with its arguments.
    pub fn wrapped(wrapper: &[&str], cluster: &Cluster, volume: &str, flags: &[&str]) -> Self {
        let (program, url) = ([wrapper, &[HELIOFS]].concat(), cluster.volume_url(volume));
        Self::launch(&program, &url, &cluster.token_file, None, flags)
    }

    fn launch(
        program: &[&str],
        url: &str,
        token_file: &Path,
        cache: Option<&Path>,
        flags: &[&str],
    ) -> Self {
        need_root_and_fuse();
        let scratch = scratch();
        let path = scratch.path().join("mnt");
        std::fs::create_dir(&path).unwrap();
        let log = scratch.path().join("mount.log");
        let mut process = Process::start(
            &format!("mount of {url}"),
            &log,
            Path::new(program[0]),
            |command| {
                command
                    .args(&program[1..])
                    .arg("mount")
                    .args(url.split(' '))
                    .arg(&path)
                    .arg("--cache-dir")
                    .arg(cache.map_or_else(|| scratch.path().join("cache"), Path::to_owned))
                    // Tests of the cache must not depend on how full this machine's disk is.
                    .args(["--free-space-ratio", "0"])
                    .arg("--token-file")
                    .arg(token_file)
                    .args(flags);
            },
        );
        wait_for("the mount", Duration::from_secs(60), || {
            if let Some(status) = process.ended() {
                panic!(
                    "the mount ended ({status}) instead of serving:\n{}",
                    process.log_tail()
                );
            }
            // Commands find it once it says so.
            let says = process.log();
            let serves = says.contains("mounted") || says.contains("mount_point");
            (serves && is_mounted(&path)).then_some(())
        });
        Self {
            path,
            process,
            _scratch: scratch,
        }
    }

    pub fn join(&self, below: impl AsRef<Path>) -> PathBuf {
        self.path.join(below)
    }

    /// The process that serves it now. `process` is its keeper.
    pub fn worker(&self) -> Pid {
        wait_for("a single worker", Duration::from_secs(30), || {
            let workers = self.process.workers();
            (workers.len() == 1).then(|| workers[0])
        })
    }

    /// Kills the worker, and waits until the keeper has started another one.
    pub fn crash_worker(&self) {
        self.crash_worker_with(Signal::SIGKILL);
    }

    pub fn crash_worker_with(&self, signal: Signal) {
        let recoveries = || self.process.log().matches("recovered from a crash").count();
        let before = recoveries();
        kill(self.worker(), signal).unwrap();
        wait_for("the recovery", Duration::from_secs(120), || {
            (recoveries() > before).then_some(())
        });
        // The new worker tells commands about itself last.
        let (pid, worker) = (self.process.pid(), self.worker());
        wait_for("the state file", Duration::from_secs(30), || {
            let files = ["json", "subdir"].map(|end| format!("/run/heliofs/{pid}.{end}"));
            let text = files.iter().find_map(|it| std::fs::read(it).ok())?;
            let state: serde_json::Value = serde_json::from_slice(&text).ok()?;
            (state["worker_pid"] == worker.as_raw()).then_some(())
        });
        wait_for("the control socket", Duration::from_secs(30), || {
            let socket =
                std::os::unix::net::UnixStream::connect(format!("/run/heliofs/{pid}.sock")).ok()?;
            let peer = getsockopt(&socket, sockopt::PeerCredentials).ok()?;
            (peer.pid() == worker.as_raw()).then_some(())
        });
    }

    /// As a user does; the process ends well.
    pub fn unmount(mut self) {
        // However slow this machine is: of a million files the kernel lets go one by one.
        let mut umount = Command::new(HELIOFS);
        umount.args(["umount", "--timeout", "240s"]).arg(&self.path);
        let ran = super::cluster::run(&mut umount);
        assert_eq!(ran.code, 0, "{}", ran.err);
        let status = self.process.wait(Duration::from_secs(60));
        assert!(
            status.success(),
            "the mount ended with {status}:\n{}",
            self.process.log_tail()
        );
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // The process first: what it serves then fails instead of hanging.
        if self.process.ended().is_none() {
            self.process.kill();
        }
        if is_mounted(&self.path) {
            let _ = umount2(&self.path, MntFlags::MNT_DETACH);
        }
    }
}

/// Whether something is mounted exactly there; never touches the mount itself, which may hang.
pub fn is_mounted(path: &Path) -> bool {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    mounts
        .lines()
        .any(|line| line.split(' ').nth(4) == path.to_str())
}
