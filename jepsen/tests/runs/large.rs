//! Runs with several regions or clusters at once. `make test-chaos` gives them the machine.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use super::{JEPSEN, ends_with, jepsen, paced};

fn text(directory: &TempDir, path: &str) -> String {
    fs::read_to_string(directory.path().join("chaos-runs").join(path)).unwrap()
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn programs_keep_what_they_were_promised_while_things_break() {
    let directory = TempDir::new().unwrap();
    let words = "run --nemesis cut-leader,cut-region,fail-vote,fail-relocate,interrupts,combined --time 1 --seed 7";
    ends_with(0, &mut jepsen(&directory, &paced(words, 700, 100)));
    let result: Value = serde_json::from_str(&text(&directory, "run-7/result.json")).unwrap();
    assert!(result["faults"].as_u64() >= Some(8), "{result}");
    assert_eq!(result["verdicts"].as_array().unwrap().len(), 15, "{result}");
    let report = text(&directory, "run-7/report.html");
    assert!(report.contains("is killed after a Relocate") && report.contains("lag, ms"));
    assert!(text(&directory, "run-7/registers.edn").starts_with("{:index 0"));
    for process in ["host-0", "mirror-host-2", "mount-1"] {
        assert!(text(&directory, &format!("run-7/metrics/{process}.prom")).contains("heliofs_"));
    }
    assert!(!directory.path().join("chaos-runs/run-7/data").exists());
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn a_mirror_goes_on_after_its_source_had_a_clock_ahead_or_its_leader_no_majority() {
    // Side by side: both wait most of their time.
    std::thread::scope(|scope| {
        for words in [
            paced(
                "run --nemesis clock,kill-all --workload sequences,prefix --time 20 --seed 6",
                800,
                100,
            ),
            paced(
                "run --nemesis stall-mirror --workload registers,prefix --time 1 --seed 2",
                40,
                0,
            ),
        ] {
            scope.spawn(move || ends_with(0, &mut jepsen(&TempDir::new().unwrap(), &words)));
        }
    });
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn operators_lose_nothing_with_every_feature_enabled() {
    let directory = TempDir::new().unwrap();
    let words = "--profile production run --nemesis promote,rotate,take-snapshot,restore-drill,fill-quota \
                 --workload registers,stream,objects,prefix --time 1 --seed 2 --deferred";
    let told = ends_with(0, &mut jepsen(&directory, &paced(words, 1000, 300)));
    assert!(told.contains(": 5 faults"), "{told}");
    let plan: Value = serde_json::from_str(&text(&directory, "run-2/plan.json")).unwrap();
    assert_eq!(plan["profile"], "production");
    assert!(plan["features"].as_array().unwrap().contains(&"tls".into()));
    assert!(text(&directory, "run-2/metrics/second-mirror-host-0.prom").contains("heliofs_"));
    let replay = "replay chaos-runs/run-2 --profile random";
    assert!(ends_with(2, &mut jepsen(&directory, replay)).contains("used the production profile"));
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn the_bucket_alone_restores_a_wiped_cluster_with_every_feature_enabled() {
    let words = "--profile production run --nemesis wipe-cluster \
                 --workload registers,stream,objects,prefix --time 1 --seed 3";
    let directory = TempDir::new().unwrap();
    let mut run = jepsen(&directory, &paced(words, 1000, 300));
    assert!(ends_with(0, &mut run).contains(": 1 faults"));
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn mounts_are_upgraded_and_crash_with_every_feature_enabled() {
    let words =
        "--profile production run --nemesis hand-off,crash-mount --time 1 --faults 6 --seed 2";
    let directory = TempDir::new().unwrap();
    let told = ends_with(0, &mut jepsen(&directory, &paced(words, 1000, 300)));
    assert!(told.contains(": 6 faults"), "{told}");
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn vanished_mounts_delay_nobody_and_expire_under_changing_leaders() {
    let words = "--profile production run --nemesis vanish --workload stream,counter,checkpoints \
                 --time 1 --seed 2";
    let directory = TempDir::new().unwrap();
    ends_with(0, &mut jepsen(&directory, &paced(words, 1000, 300)));
}

/// Without pauses, a crash often finds a file that is closed and about to be opened again.
#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn programs_that_reopen_their_logs_never_append_after_what_a_crash_lost() {
    let words = "--profile production run --nemesis crash-mount --workload stream --time 1 \
                 --faults 8 --pause 3 --seed 11 --deferred";
    let directory = TempDir::new().unwrap();
    let told = ends_with(0, &mut jepsen(&directory, words));
    assert!(told.contains(": 8 faults"), "{told}");
}

/// Runs its arguments as the user nobody, who finds programs and a usable /dev/fuse through mounts that only it has.
const AS_NOBODY: &str = r#"
set -e
chmod 777 .
mkdir -p bin tools && mount --bind "$BUILT" bin && mount -t tmpfs -o dev tmpfs tools
mknod -m 666 tools/fuse c 10 229 && mount --bind tools/fuse /dev/fuse
mkdir tools/weed && mount --bind "${HELIOFS_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/heliofs}/tools/weed" tools/weed
exec setpriv --reuid 65534 --regid 65534 --clear-groups env -i PATH=/usr/bin:/bin HOME="$PWD" HELIOFS_CACHE="$PWD" "$@"
"#;

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn a_matrix_needs_no_root_and_goes_on_where_it_stopped() {
    let directory = TempDir::new().unwrap();
    let as_nobody = |code, words: &str| {
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "bash", "-c", AS_NOBODY, "-", "bin/jepsen"])
            .args(words.split(' '))
            .env("BUILT", Path::new(JEPSEN).parent().unwrap());
        ends_with(code, command.current_dir(&directory))
    };
    assert!(as_nobody(2, "run --nemesis power").contains("run it as root"));
    assert!(as_nobody(2, "run --profile production").contains("run it as root"));
    let words = "matrix --nemesis kill-leader,mount-leader,fail-compact,proxy,cut-proxy --workload registers,names,publish --nodes 5 --time 1 --jobs 4";
    let words = &paced(words, 800, 100);
    as_nobody(0, words);
    let first = text(&directory, "N3-1/names.jsonl");
    let told = as_nobody(0, words);
    assert_eq!(text(&directory, "N3-1/names.jsonl"), first);
    for class in ["N1-mount", "N3", "N10", "N17"] {
        let is_valid = |line: &str| line.split_whitespace().take(3).eq([class, "1", "1"]);
        assert!(told.lines().any(is_valid), "{told}");
    }
    assert!(text(&directory, "N10-1/report.html").contains("is killed before a Relocate"));
}
