//! Runs every command that takes a path in a plain, a `--subdir` and a directory-token mount.

use std::collections::BTreeSet;
use std::fs::{self, File};

use serde_json::Value;

use super::{Site, assert_fails, heliofs, inode};
use crate::support::{Mount, noise};

/// Their paths are those of any file system, which they use through system calls.
const UNRESOLVED: [&str; 1] = ["bench"];

/// The commands with an argument that is a path in a mount. Another test keeps the page current.
fn path_commands() -> BTreeSet<&'static str> {
    let page = include_str!("../../../../docs/reference/commands.md");
    let takes_path = |line: &str| {
        let is_argument = line.starts_with("| `<") || line.starts_with("| `[");
        let name = line.split('`').nth(1).unwrap_or_default();
        let name = name.trim_start_matches(['<', '[']);
        let is_path = ["PATH", "DIR>", "DIR]", "MOUNT"]
            .iter()
            .any(|it| name.starts_with(it));
        is_argument && (is_path || line.contains(" in a mount") || line.contains(" in mounts"))
    };
    let sections = page.split("# heliofs ").skip(1);
    let sections = sections.filter(|it| it.lines().any(takes_path));
    sections.map(|it| it.lines().next().unwrap()).collect()
}

/// `root` is the directory of the volume that `mount` shows.
fn run_all(site: &Site, mount: &Mount, root: &str, has_trash: bool) {
    let mut covered = BTreeSet::from(["mount"]);
    let mut run = |name: &'static str, arguments: &str| {
        covered.insert(name);
        println!("heliofs {name} {arguments}");
        site.admin(&format!("{name} {arguments}"), &mount.path)
    };
    let json = |ran: crate::support::Ran| -> Value { ran.success().json() };
    let content = noise(50_000, 1);
    let has_content = |path: &str| fs::read(mount.join(path)).unwrap() == content;
    fs::create_dir_all(mount.join("data")).unwrap();
    fs::write(mount.join("data/own"), &content).unwrap();
    let file = File::open(mount.join("data/own")).unwrap();
    file.sync_all().unwrap();
    file.lock().unwrap();
    let (data, own) = (format!("{root}/data"), format!("{root}/data/own"));

    assert_eq!(json(run("lsof", "@/data"))[0]["path"], own);
    drop(file);
    let ino = inode(&mount.join("data"));
    assert_eq!(json(run("info", "@/data"))[0]["inode"], ino);
    assert_eq!(
        json(heliofs("info @/data", &mount.path, None))[0]["inode"],
        ino
    );
    assert_eq!(json(run("summary", "@/data"))[0]["files"], 1);
    assert_eq!(json(run("warmup", "@/data"))["bytes"], content.len());
    run("fsck", "@/data/own").success();
    run("stats", "@/data --count 1 --interval 100ms").success();
    run("profile", "@/data --count 1 --interval 100ms").success();

    run("clone", "@/data @/copy").success();
    assert!(has_content("copy/own"));
    run("snapshot create", "@/data --name kept").success();
    assert_eq!(json(run("snapshot ls", "@/data"))[0]["source"], data);
    run("snapshot rm", "@/data kept").success();

    site.admin("backup mark @ before", &mount.path).success();
    run("rmr", "@/data").success();
    assert!(!mount.join("data").exists());
    assert_eq!(site.whole.join("data/company").exists(), !root.is_empty());
    site.admin("backup mark @ after", &mount.path).success();
    let history = run("backup history", "@/data").success().out;
    assert!(history.contains("removed"), "{history}");
    run("restore", "@/data/own --at before --to @/older").success();
    assert!(has_content("older"));
    if has_trash {
        run("restore", "@/data --put-back").success();
    } else {
        assert_fails(run("restore", "@/data --put-back"), 1, "trash");
        run("restore", "@/data --at before").success();
    }
    assert!(has_content("data/own"));

    run("quota set", "@/data --inodes 77").success();
    assert_eq!(json(run("quota get", "@/data"))["inodes"], 77);
    let quotas = run("quota list", "@/data").success().out;
    assert!(quotas.contains(&format!("\"{data}\"")), "{quotas}");
    run("quota rm", "@/data").success();

    assert_eq!(json(run("losses", "@/data"))["losses"][0], Value::Null);
    run("upgrade", "@").success();
    site.assert_means(&mount.join("data"), &data[1..]);
    run("umount", "@").success();
    covered.extend(UNRESOLVED);
    assert_eq!(
        covered,
        path_commands(),
        "run each path command in this test"
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn every_path_command_means_the_path_in_a_plain_mount() {
    crate::support::always_upload();
    let site = Site::start();
    run_all(&site, &site.whole, "", true);
}

#[test]
#[ignore = "needs root and FUSE"]
fn every_path_command_means_the_path_in_a_subdir_mount() {
    crate::support::always_upload();
    let site = Site::start();
    run_all(&site, &site.subdir("team"), "/team", true);
}

#[test]
#[ignore = "needs root and FUSE"]
fn every_path_command_means_the_path_in_a_directory_token_mount() {
    crate::support::always_upload();
    let site = Site::start();
    run_all(&site, &site.tenant("ann").0, "/ann", false);
}
