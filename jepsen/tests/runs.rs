//! The command as people use it: short runs of real clusters, and one of a cluster that breaks a promise.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::Value;

/// Built together with the command.
fn heliofs() -> std::path::PathBuf {
    Path::new(env!("CARGO_BIN_EXE_jepsen")).with_file_name("heliofs")
}

fn jepsen(directory: &Path, program: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jepsen"));
    command
        .arg("--dir")
        .arg(directory)
        .arg("--heliofs")
        .arg(program)
        .args(arguments);
    command.output().unwrap()
}

fn told(output: &Output) -> String {
    [&output.stdout[..], &output.stderr]
        .map(String::from_utf8_lossy)
        .concat()
}

#[test]
fn programs_keep_what_they_were_promised_while_leaders_are_killed_and_cut_off() {
    let directory = tempfile::tempdir().unwrap();
    let arguments = [
        "run",
        "--nemesis",
        "kill-leader,cut-leader,cut-region,proxy",
        "--pause",
        "100",
        "--time",
        "15",
        "--seed",
        "7",
    ];
    let ran = jepsen(directory.path(), &heliofs(), &arguments);
    assert!(ran.status.success(), "{}", told(&ran));
    let run = directory.path().join("run-7");
    let result: Value =
        serde_json::from_slice(&fs::read(run.join("result.json")).unwrap()).unwrap();
    assert!(result["faults"].as_u64() > Some(0), "{result}");
    assert_eq!(result["verdicts"].as_array().unwrap().len(), 13, "{result}");
    assert!(
        fs::read_to_string(run.join("report.html"))
            .unwrap()
            .contains("is killed")
    );
    assert!(
        fs::read_to_string(run.join("registers.edn"))
            .unwrap()
            .starts_with("{:index 0")
    );
}

#[test]
fn a_mirror_goes_on_after_a_clock_of_its_source_was_ahead() {
    let directory = tempfile::tempdir().unwrap();
    let arguments =
        "run --nemesis clock,kill-all --workload sequences,prefix --time 20 --seed 6 --pause 100";
    let ran = jepsen(
        directory.path(),
        &heliofs(),
        &arguments.split(' ').collect::<Vec<_>>(),
    );
    assert!(ran.status.success(), "{}", told(&ran));
}

/// A promise is broken without another build: what nodes sync is not synced.
#[test]
fn nodes_that_do_not_sync_are_caught_when_power_fails() {
    let directory = tempfile::tempdir().unwrap();
    let forgetful = directory.path().join("forgetful");
    let real = heliofs().display().to_string();
    let script =
        format!("#!/bin/sh\n[ $1 = meta ] && exec eatmydata {real} \"$@\"\nexec {real} \"$@\"\n");
    fs::write(&forgetful, script).unwrap();
    fs::set_permissions(&forgetful, fs::Permissions::from_mode(0o755)).unwrap();
    let arguments = [
        "run",
        "--nemesis",
        "power",
        "--workload",
        "registers,names",
        "--time",
        "60",
        "--seed",
        "2",
    ];
    let ran = jepsen(directory.path(), &forgetful, &arguments);
    assert_eq!(ran.status.code(), Some(1), "{}", told(&ran));
}

#[test]
fn what_it_does_not_know_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let ran = jepsen(
        directory.path(),
        &heliofs(),
        &["run", "--nemesis", "earthquake"],
    );
    assert!(!ran.status.success());
    assert!(
        told(&ran).contains("there is no nemesis `earthquake`"),
        "{}",
        told(&ran)
    );
}
