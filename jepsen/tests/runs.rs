//! The command as people use it: short runs of real clusters, and of clusters that break a promise.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

#[path = "runs/large.rs"]
mod large;

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tempfile::TempDir;

const JEPSEN: &str = env!("CARGO_BIN_EXE_jepsen");

/// Built together with the command.
fn heliofs() -> PathBuf {
    Path::new(JEPSEN).with_file_name("heliofs")
}

fn jepsen(directory: &TempDir, words: &str) -> Command {
    let mut command = Command::new(JEPSEN);
    command
        .env_remove("HELIOFS")
        .current_dir(directory)
        .args(words.split(' '));
    command
}

/// Adds the pause between two operations of a program. The workloads cost most of a run's CPU time,
/// so only `make test-long` runs them at full load.
fn paced(words: &str, short_ms: u32, long_ms: u32) -> String {
    let is_long = std::env::var_os("HELIOFS_LONG").is_some();
    format!(
        "{words} --pause {}",
        if is_long { long_ms } else { short_ms }
    )
}

/// All that it said; it must end with `code`.
fn ends_with(code: i32, command: &mut Command) -> String {
    let ran = command.output().unwrap();
    let told = String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned();
    assert_eq!(ran.status.code(), Some(code), "{told}");
    told
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn closed_files_survive_an_outage_and_none_is_published_half_written() {
    let words = "run --deferred --nemesis long-outage,kill-mount,lose-mount --workload stream,checkpoints --time 1 --seed 2";
    let words = paced(words, 600, 100);
    ends_with(0, &mut jepsen(&TempDir::new().unwrap(), &words));
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn ctrl_c_leaves_no_process_behind_though_a_disk_hangs() {
    let directory = TempDir::new().unwrap();
    let mut run = jepsen(&directory, "run --nemesis slow-disk --workload registers");
    let mut run = run.process_group(0).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(run.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains("hangs")));
    // The state of each thread that works in the run's folder.
    let states = || -> String {
        let processes = fs::read_dir("/proc").unwrap().flatten().map(|it| it.path());
        let is_ours = |it: &PathBuf| fs::read_link(it).is_ok_and(|it| it == directory.path());
        processes
            .flat_map(|it| {
                fs::read_dir(it.join("task"))
                    .into_iter()
                    .flatten()
                    .flatten()
            })
            .filter(|task| is_ours(&task.path().join("cwd")))
            .filter_map(|task| fs::read_to_string(task.path().join("stat")).ok())
            .filter_map(|stat| stat.rsplit(") ").next()?.chars().next())
            .collect()
    };
    let wait_until = |holds: fn(&str) -> bool| {
        let (deadline, mut in_a_row) = (Instant::now() + Duration::from_secs(30), 0);
        // Longer than a sync of a disk that works.
        while in_a_row < 3 {
            assert!(Instant::now() < deadline, "threads: {}", states());
            in_a_row = if holds(&states()) { in_a_row + 1 } else { 0 };
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    wait_until(|states| states.contains('D'));
    killpg(Pid::from_raw(run.id().cast_signed()), Signal::SIGINT).unwrap();
    assert!(!run.wait().unwrap().success());
    wait_until(str::is_empty);
}

/// A bug is planted without another build: `script` runs in place of the program, which is `$real` there. Returns what was said.
fn caught(script: &str, words: &str) -> String {
    let directory = TempDir::new().unwrap();
    let (planted, real) = (directory.path().join("planted"), heliofs());
    let real = real.display();
    let script = format!("#!/bin/sh\nreal='{real}'\n{script}\nexec \"$real\" \"$@\"\n");
    fs::write(&planted, script).unwrap();
    fs::set_permissions(&planted, fs::Permissions::from_mode(0o755)).unwrap();
    let mut run = jepsen(&directory, words);
    let told = ends_with(1, run.args(["--seed", "2", "--heliofs"]).arg(planted));
    let kept = fs::read_dir(directory.path().join("chaos-runs/run-2/data")).unwrap();
    assert!(kept.flatten().any(|it| it.path().join("token").exists()));
    told
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn the_strict_check_passes_by_default_and_fails_with_deferred() {
    let words = "run --nemesis kill-mount,freeze-mount,lose-mount --workload checkpoints --time 1";
    let words = paced(words, 1000, 100);
    std::thread::scope(|scope| {
        scope.spawn(|| ends_with(0, &mut jepsen(&TempDir::new().unwrap(), &words)));
        // The harness is not told of the option. No timer and no workload flushes before the kill.
        let told = caught(
            r#"[ $1 = mount ] && exec "$real" "$@" --deferred --flush-age 1m"#,
            "run --nemesis kill-mount --workload registers --time 1 --pause 1000",
        );
        assert!(told.contains("acknowledged changes are lost"), "{told}");
    });
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn nodes_that_do_not_sync_are_caught_when_power_fails() {
    caught(
        r#"[ $1 = meta ] && exec env -u LD_PRELOAD eatmydata "$real" "$@""#,
        "run --nemesis power --workload registers,names --time 25",
    );
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn mounts_that_answer_before_the_upload_are_caught_when_they_die() {
    let told = caught(
        r#"[ $1 = mount ] && exec "$real" "$@" --writeback --upload-delay 1m --recall-wait 1s"#,
        "run --deferred --nemesis kill-mount --workload stream --time 20 --pause 200",
    );
    assert!(told.contains("INVALID: stream"), "{told}");
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn mounts_that_give_up_closed_data_in_an_outage_are_caught() {
    let told = caught(
        r#"[ $1 = mount ] && exec "$real" "$@" --writeback --upload-delay 1m --recall-wait 1s"#,
        "run --deferred --nemesis long-outage --workload registers --pause 300 --time 1",
    );
    assert!(told.contains("outage-0"), "{told}");
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn a_drill_that_writes_to_the_bucket_is_caught() {
    let told = caught(
        r#"[ $1 = load ] && url=$2 dump=$3 && shift 4 && exec "$real" load "$url" "$dump" --force "$@""#,
        "run --nemesis restore-drill --workload registers --pause 300 --time 1",
    );
    assert!(told.contains("the drill changed the bucket"), "{told}");
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn a_lock_that_is_granted_twice_is_caught() {
    let directory = TempDir::new().unwrap();
    let source = "int flock(int file, int how) { return 0; }";
    fs::write(directory.path().join("always.c"), source).unwrap();
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-o", "always.so", "always.c"]);
    ends_with(0, compiler.current_dir(&directory));
    let mut run = jepsen(
        &directory,
        "run --nemesis none --workload counter --time 1 --pause 10",
    );
    let told = ends_with(1, run.env("LD_PRELOAD", directory.path().join("always.so")));
    assert!(told.contains("one of them had no lock"), "{told}");
}

#[test]
#[ignore = "needs FUSE"]
fn what_it_can_not_do_is_refused() {
    let directory = TempDir::new().unwrap();
    for (words, why) in [
        (
            "run --nemesis earthquake",
            "there is no nemesis `earthquake`",
        ),
        ("run --nemesis upgrade", "name it with --other"),
        (
            "run --profile production --nemesis fail-compact",
            "--profile basic",
        ),
        ("run --heliofs missing", "there is no missing"),
        ("replay .", "not the folder of a run"),
    ] {
        let told = ends_with(2, &mut jepsen(&directory, words));
        assert!(told.contains(why), "{told}");
    }
}
