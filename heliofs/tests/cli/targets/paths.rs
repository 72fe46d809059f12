//! Paths whose text does not say where they are in the volume.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::{Site, VOLUME, assert_fails, command, heliofs, inode};
use crate::HELIOFS;
use crate::support::Mount;
use crate::support::cluster::run;

struct Bind(PathBuf);

impl Bind {
    fn new(source: &Path, target: PathBuf) -> Self {
        fs::create_dir_all(&target).unwrap();
        mount(
            Some(source),
            &target,
            None::<&str>,
            MsFlags::MS_BIND,
            None::<&str>,
        )
        .unwrap();
        Self(target)
    }
}

impl Drop for Bind {
    fn drop(&mut self) {
        umount2(&self.0, MntFlags::MNT_DETACH).ok();
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn bind_mounts_links_and_renames_lead_to_what_ls_shows() {
    let site = Site::start();
    let (ann, _) = site.tenant("ann");
    let outside = |name: &str| site.cluster.directory.join(name);
    fs::create_dir_all(ann.join("deep/data")).unwrap();
    fs::create_dir(outside("bound")).unwrap();
    let covered = fs::File::open(outside("bound")).unwrap();
    let bound = Bind::new(&ann.join("deep"), outside("bound"));
    site.assert_means(&bound.0.join("data"), "ann/deep/data");
    let descriptor = std::os::fd::AsRawFd::as_raw_fd(&covered);
    let covered = format!("/proc/{}/fd/{descriptor}", std::process::id());
    let beneath = run(command("rmr @", "data".as_ref()).current_dir(covered));
    assert_fails(beneath, 1, "is not the same directory");

    fs::rename(site.whole.join("ann"), site.whole.join("anna")).unwrap();
    fs::create_dir_all(site.whole.join("ann/deep/data")).unwrap();
    site.assert_means(&bound.0.join("data"), "anna/deep/data");
    site.assert_means(&ann.join("deep/data/.."), "anna/deep");
    let within = Bind::new(&site.whole.join("data"), site.whole.join("ann/deep"));
    site.assert_means(&within.0.join("company"), "data/company");
    for point in [&site.whole.path, &ann.path, &bound.0, &within.0] {
        assert_fails(site.admin("rmr @", point), 2, "is the root");
    }

    symlink(&ann.path, outside("link")).unwrap();
    site.assert_means(&outside("link"), "anna");
    assert_fails(site.admin("rmr @", &outside("link")), 1, "not in a mount");
    symlink("deep", ann.join("link")).unwrap();
    site.assert_means(&ann.join("link"), "anna/link");
    site.assert_means(&ann.join("link/"), "anna/deep");
    site.admin("clone @/deep/data @/link/new", &ann.path)
        .success();
    assert!(ann.join("deep/new").exists());
    assert_fails(
        site.admin("rmr @/gone/../deep", &ann.path),
        1,
        "No such file",
    );
    site.admin("rmr @/link/", &ann.path).success();
    assert!(ann.join("deep/data").exists());
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_token_of_a_command_may_have_another_root_than_the_mount() {
    let site = Site::start();
    let ((ann, of_ann), (bob, _)) = (site.tenant("ann"), site.tenant("bob"));
    for tenant in [&ann, &bob] {
        fs::create_dir(tenant.join("data")).unwrap();
    }
    let found = heliofs("info @/ann/data", &site.whole.path, Some(&of_ann));
    assert_eq!(found.success().json()[0]["inode"], inode(&ann.join("data")));
    for other in [&site.whole, &bob] {
        assert_fails(
            heliofs("rmr @/data", &other.path, Some(&of_ann)),
            1,
            "outside the directory",
        );
    }
    // The backup has paths from the volume's root, which a directory token cannot know.
    for words in [
        "backup history @/data",
        "restore @/data --at latest --to @/old",
    ] {
        assert_fails(heliofs(words, &ann.path, None), 1, "token");
    }
    for words in [
        "quota set @ --path /data --inodes 1",
        "backup history @ /data",
        "restore @ /data --put-back",
        "restore @ /data --at latest",
    ] {
        assert_fails(site.admin(words, &ann.path), 2, "ambiguous");
    }
    for words in [
        "destroy @ --yes --force",
        "config @ --inodes 1",
        "dump @",
        "backup create @",
        "backup rm @",
        "admin create token @",
        "gateway @ 127.0.0.1:0",
    ] {
        for part in [&ann.path, &site.whole.join("data")] {
            assert_fails(site.admin(words, part), 2, "only a part");
        }
    }

    // Each path gets the token of its own mount.
    run(command("rmr @/data", &ann.path).arg(bob.join("data"))).success();
    assert!(!ann.join("data").exists() && !bob.join("data").exists());
    assert!(site.whole.join("data/company").exists());
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_path_after_a_mount_point_selects_only_that_path() {
    let site = Site::start();
    let admin = |words: &str| site.admin(words, &site.whole.path);
    for name in ["wanted", "other"] {
        let file = fs::File::create(site.whole.join(name)).unwrap();
        file.sync_all().unwrap();
    }
    admin("backup mark @ before").success();
    admin("rmr @/wanted @/other").success();
    for words in [
        "restore @/data other --at before",
        "restore @/other @/wanted --put-back",
        "backup history @/data other",
    ] {
        assert_fails(admin(words), 2, "not a mount point");
    }
    admin("restore @ /wanted --put-back").success();
    assert!(site.whole.join("wanted").exists() && !site.whole.join("other").exists());

    admin("backup mark @ after").success();
    let history = run(Command::new(HELIOFS)
        .args(["backup", "history", ".", "/wanted"])
        .env("HELIOFS_TOKEN_FILE", &site.cluster.token_file)
        .current_dir(&site.whole.path));
    let history = history.success().out;
    assert!(history.contains("restore ./wanted --at"), "{history}");
}

#[test]
#[ignore = "needs root and FUSE"]
fn restore_neither_ignores_nor_widens_its_second_argument() {
    let site = Site::start();
    let admin = |words: &str| site.admin(words, &site.whole.path);
    for name in ["a", "b"] {
        let file = fs::File::create(site.whole.join(name)).unwrap();
        file.sync_all().unwrap();
    }
    admin("rmr @/a @/b").success();
    assert_fails(admin("restore @/a m/b --put-back"), 2, "`m/b` is neither");

    let listed = admin("restore @/a").success().json();
    let removal = listed[0]["removal"].as_str().unwrap();
    let one = admin(&format!("restore @ {removal} --put-back"));
    assert_eq!(one.success().json()["restored"], 1);

    let said = admin("restore @ /b /c --put-back").success().err;
    assert!(said.contains("`/c` selects nothing"), "{said}");
    assert!(!said.contains("`/b`"), "{said}");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_of_one_directory_does_not_remove_the_snapshots_of_another() {
    let site = Site::start();
    let ((ann, _), anna) = (site.tenant("ann"), site.subdir("anna"));
    for (mount, name) in [(&ann, "one"), (&anna, "two")] {
        let create = format!("snapshot create @ --name {name}");
        site.admin(&create, &mount.path).success();
    }
    let remove = |mount: &Mount| site.admin("snapshot rm @ one two", &mount.path);
    assert_fails(remove(&ann), 2, "`two` is /anna,");
    assert_fails(remove(&anna), 2, "`one` is /ann,");
    remove(&site.whole).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_does_not_name_its_root_is_identified_or_rejected() {
    let site = Site::start();
    let (ann, _) = site.tenant("ann");
    for mount in [&site.whole, &ann] {
        // This is how a mount of the first release looks.
        fs::remove_file(format!("/run/heliofs/{}.sock", mount.process.pid())).unwrap();
    }
    assert_fails(site.admin("rmr @/data", &ann.path), 1, "does not say");
    heliofs("summary @", &ann.path, None).success();
    fs::create_dir(ann.join("data")).unwrap();
    site.assert_means(&ann.join("data"), "ann/data");
    site.assert_means(&site.whole.join("data"), "data");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_of_the_past_can_only_be_inspected() {
    let site = Site::start();
    let ino = inode(&site.whole.join("data"));
    fs::File::open(&site.whole.path)
        .unwrap()
        .sync_all()
        .unwrap();
    site.admin("backup mark @ before", &site.whole.path)
        .success();
    site.admin("rmr @/data", &site.whole.path).success();
    let (live, token) = (site.whole.path.to_str().unwrap(), &site.cluster.token_file);
    let past = Mount::at(live, token, None, &["--at", "before", "--cache-size", "0"]);
    let found = site.admin("info @/data", &past.path).success().json();
    assert!(found[0]["inode"] == ino && found[0]["volume"] == VOLUME);
    for words in [
        "rmr @/data",
        "clone @/data @/copy",
        "fsck @ --repair",
        "gc @ --delete",
        "status @",
    ] {
        assert_fails(site.admin(words, &past.path), 1, "needs the live volume");
    }
    past.unmount();
}
