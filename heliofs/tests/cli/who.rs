//! Who did what: the access log of a mount, `heliofs profile`, the changelog, and what log lines say of files.

use crate::support;

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use support::cluster::HELIOFS;
use support::{Cluster, Mount, Outage, Process, wait_for};

/// Neither root, nor anybody on this machine.
const USER: u32 = 12_345;

/// Runs a shell script in a directory as [`USER`].
fn as_user(directory: &Path, script: &str) {
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).current_dir(directory);
    let status = shell.uid(USER).gid(USER).status().unwrap();
    assert!(status.success(), "{script}: {status}");
}

/// A volume with a directory that everybody may write to, and a mount of it.
fn shared(volume: &str, flags: &[&str]) -> (Cluster, Mount) {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(volume, &[]);
    let mount = Mount::of(&cluster, volume, flags);
    let directory = mount.join("shared");
    fs::create_dir(&directory).unwrap();
    fs::set_permissions(&directory, fs::Permissions::from_mode(0o777)).unwrap();
    (cluster, mount)
}

/// Reads on until a line has `part`; all that was read.
fn read_until(log: &mut File, part: &str) -> String {
    let mut text = Vec::new();
    wait_for(part, Duration::from_secs(60), || {
        let mut buffer = [0; 65_536];
        let length = log.read(&mut buffer).unwrap();
        assert!(length > 0, "the log ended");
        text.extend(&buffer[..length]);
        let text = String::from_utf8_lossy(&text);
        (text.contains(part) && text.ends_with('\n')).then(|| text.into_owned())
    })
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_reader_of_the_access_log_sees_who_does_what_from_its_open_on() {
    let (cluster, mut mount) = shared("seen", &[]);
    let path = mount.join(".accesslog");
    let names = fs::read_dir(&mount.path).unwrap();
    let names: Vec<_> = names.map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(
        names,
        ["shared"],
        "programs that copy the volume leave it out"
    );
    let found = fs::metadata(&path).unwrap();
    assert_eq!((found.mode() & 0o7777, found.uid()), (0o400, 0));
    assert!(fs::write(&path, b"x").is_err());

    as_user(&mount.join("shared"), "echo 1 > before");
    let mut log = File::open(&path).unwrap();
    as_user(
        &mount.join("shared"),
        "echo 12345678 > 'a file'; cat none; true",
    );
    let text = read_until(&mut log, ",none): no such file or directory <");
    assert!(!text.contains("before"), "{text}");
    let ids = format!("[uid:{USER},gid:{USER},pid:");
    let file = fs::metadata(mount.join("shared/a file")).unwrap().ino();
    for part in [",a file,", &format!(" write ({file},9,0): OK <")] {
        let line = text.lines().find(|line| line.contains(part));
        let line = line.unwrap_or_else(|| panic!("no `{part}` in {text}"));
        assert!(line.contains(&ids), "{line}");
    }

    // What was saved says the same, and so does what is counted while it happens.
    let saved = cluster.directory.join("saved");
    fs::write(&saved, &text).unwrap();
    let saved = saved.to_str().unwrap();
    let user = USER.to_string();
    let profile = |more: &[&str]| {
        let asked = [&["profile", saved, "--json"], more].concat();
        cluster.run(&asked).success().json()
    };
    assert_eq!(
        profile(&["--uid", &user])["by_operation"]["write"]["count"],
        1
    );
    assert_eq!(profile(&["--uid", "1,2"])["by_operation"], json!({}));
    let table = cluster.run(&["profile", saved]).success().out;
    assert!(
        table.contains("OPERATION") && table.contains("write"),
        "{table}"
    );
    let lines = cluster.directory.join("profile");
    let place = mount.path.to_str().unwrap();
    let asked = [
        "profile",
        place,
        "--json",
        "--interval",
        "2s",
        "--count",
        "2",
        "--gid",
        &user,
    ];
    let mut profile = Process::start("profile", &lines, HELIOFS.as_ref(), |command| {
        command.args(asked);
    });
    let ended = wait_for("the profile", Duration::from_secs(60), || {
        as_user(&mount.join("shared"), "echo 1 > counted");
        fs::write(mount.join("roots"), b"x").unwrap();
        fs::remove_file(mount.join("roots")).unwrap();
        profile.ended()
    });
    assert!(ended.success(), "{}", profile.log());
    let last: Value = serde_json::from_str(profile.log().lines().last().unwrap()).unwrap();
    let writes = &last["by_operation"]["write"];
    assert!(writes["count"].as_u64() > Some(0), "{last}");
    assert!(writes["total_seconds"].as_f64() > Some(0.0), "{last}");
    assert!(last["by_operation"]["unlink"].is_null(), "{last}");

    cluster
        .run(&["profile", "/usr"])
        .failure(1, "not in a mount");
    cluster
        .run(&["profile", cluster.token_file.to_str().unwrap()])
        .failure(1, "no access log entries");

    // The mount ends, and the file with it.
    mount.process.signal(Signal::SIGTERM);
    // Who reads on too late finds no mount.
    let ended = log
        .read_to_end(&mut Vec::new())
        .map_err(|error| error.kind());
    assert!(
        matches!(ended, Ok(_) | Err(std::io::ErrorKind::NotConnected)),
        "{ended:?}"
    );
    assert!(mount.process.wait(Duration::from_secs(60)).success());
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_file_of_the_volume_comes_before_the_access_log() {
    let (_cluster, mount) = shared("own", &[]);
    fs::write(mount.join("other"), b"mine").unwrap();
    fs::rename(mount.join("other"), mount.join(".accesslog")).unwrap();
    assert_eq!(fs::read(mount.join(".accesslog")).unwrap(), b"mine");
    fs::remove_file(mount.join(".accesslog")).unwrap();
    assert_eq!(fs::metadata(mount.join(".accesslog")).unwrap().len(), 0);
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_changelog_names_the_user_and_the_mount_of_a_change() {
    let (cluster, first) = shared("told", &[]);
    as_user(&first.join("shared"), "echo 1 > one; sync one; rm one");
    let second = cluster.mount_deferred("told");
    as_user(
        &second.join("shared"),
        "mkdir two; echo 2 > two/file; sync two/file",
    );
    let places = [&first, &second].map(|mount| mount.path.to_str().unwrap().to_owned());
    // One that has ended is named, too.
    first.unmount();
    let url = cluster.volume_url("told");
    let told = cluster.run(&["changelog", &url, "--json"]).success().out;
    let told: Vec<Value> = told
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let host = nix::unistd::gethostname().unwrap();
    let by = |place: &str| {
        let is_there = |entry: &&Value| {
            entry["mount_point"] == place && entry["host"] == host.to_str().unwrap()
        };
        let mut kinds = Vec::new();
        for entry in told.iter().filter(is_there) {
            if let Some(batch) = entry["fields"]["changes"].as_array() {
                let changes = batch.iter().flat_map(|it| it.as_object().unwrap());
                let own = changes.filter(|(_, fields)| fields["user"] == USER);
                kinds.extend(own.map(|(kind, _)| kind.as_str()));
            } else if entry["user"] == USER {
                kinds.push(entry["op"].as_str().unwrap());
            }
        }
        kinds
    };
    for place in &places {
        let kinds = by(place);
        assert!(
            kinds.contains(&"commit") && kinds.len() > 1,
            "{place}: {kinds:?} of {told:?}"
        );
    }
    let text = cluster.run(&["changelog", &url]).success().out;
    let line = text.lines().find(|line| line.contains(&places[1])).unwrap();
    assert!(
        line.contains(&format!("mount={}", host.to_str().unwrap())),
        "{line}"
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_line_about_a_file_says_which_one_and_of_which_volume() {
    let (cluster, mount) = shared("named", &["--io-timeout", "1s"]);
    Outage::begin(&cluster.directory.join("bucket/named"));
    fs::write(mount.join("shared/big"), vec![7; 300_000]).unwrap();
    let line = wait_for("a line", Duration::from_secs(120), || {
        let log = mount.process.log();
        let mut lines = log
            .lines()
            .filter(|line| line.contains("path=\"/shared/big\""));
        lines.next().map(str::to_owned)
    });
    assert!(line.contains("volume=\"named\""), "{line}");
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_changelog_tells_a_rejected_removal_from_a_successful_one_after_a_restart_too() {
    let mut cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &[]);
    let (mount, url) = (cluster.mount("vol"), cluster.volume_url("vol"));
    fs::create_dir_all(mount.join("tree/inner")).unwrap();
    fs::remove_dir(mount.join("tree")).unwrap_err();
    fs::remove_dir(mount.join("tree/inner")).unwrap();
    fs::remove_dir(mount.join("tree")).unwrap();
    mount.unmount();
    for _ in 0..2 {
        let log = cluster.run(&["changelog", &url, "--json"]).success().out;
        let entries = log
            .lines()
            .map(|it| serde_json::from_str::<serde_json::Value>(it).unwrap());
        let removals = entries.filter(|it| it["op"] == "unlink" && it["fields"]["name"] == "tree");
        let results =
            Vec::from_iter(removals.map(|it| format!("{} {}", it["result"], it["error"])));
        assert_eq!(results, [r#""rejected" "not-empty""#, r#""ok" null"#]);
        let text = cluster.run(&["changelog", &url]).success().out;
        assert_eq!(
            text.matches(r#" result="rejected" error="not-empty""#)
                .count(),
            1,
            "{text}"
        );
        cluster.kill_node(0);
        cluster.start_node(0);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_directory_token_sees_no_outcomes_outside_its_directory() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &[]);
    let ann = support::token::token(&cluster, "ann", &["vol", "--directory", "/ann"]);
    let (mount, url) = (cluster.mount("vol"), cluster.volume_url("vol"));
    for name in ["ann/tree", "bob/tree"] {
        fs::create_dir_all(mount.join(name).join("inner")).unwrap();
        fs::remove_dir(mount.join(name)).unwrap_err();
    }
    let mut changelog = Command::new(HELIOFS);
    changelog.args(["changelog", &url, "--token-file"]).arg(ann);
    let log = support::cluster::run(&mut changelog).success().out;
    assert_eq!(log.matches("not-empty").count(), 1, "{log}");
}
