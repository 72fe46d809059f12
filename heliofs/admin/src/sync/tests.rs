//! Tests of whole jobs between local directories.

use std::fs;
use std::path::Path;

use super::*;
use crate::progress::Silent;

async fn prepare(root: &Path, options: Options) -> Result<Job> {
    let [from, to] = ["from", "to"].map(|name| Endpoint {
        url: root.join(name).display().to_string(),
        ..Endpoint::default()
    });
    fs::create_dir_all(&from.url).unwrap();
    fs::write(root.join("from/file"), "content").unwrap();
    // A program must be able to spawn it.
    let prepared = tokio::spawn(async move { Job::prepare(&from, &to, options).await });
    prepared.await.unwrap()
}

#[tokio::test]
async fn a_dry_run_names_what_the_real_run_copies() {
    let root = tempfile::tempdir().unwrap();
    for dry_run in [true, false] {
        let options = Options {
            dry_run,
            ..Options::default()
        };
        let job = prepare(root.path(), options).await.unwrap();
        let mut actions = Vec::new();
        let planned = |action, key: &str| {
            actions.push((action, key.to_owned()));
            Ok(())
        };
        let report = job
            .run(Arc::new(Silent), planned, &CancellationToken::new())
            .await;
        assert_eq!(report.end.unwrap(), End::Finished);
        assert_eq!((report.summary.copied, report.summary.copied_bytes), (1, 7));
        assert_eq!(actions == [(Action::Copy, "file".to_owned())], dry_run);
        assert_eq!(root.path().join("to/file").exists(), !dry_run);
    }
}

#[tokio::test]
async fn contradictory_options_are_rejected_before_anything_is_created() {
    let root = tempfile::tempdir().unwrap();
    let checkpoint = Some(root.path().join("checkpoint"));
    let rules = Rules {
        delete_src: true,
        delete_dst: true,
        ..Rules::default()
    };
    for options in [
        Options {
            concurrency: 0,
            ..Options::default()
        },
        Options {
            dry_run: true,
            checkpoint,
            ..Options::default()
        },
        Options {
            rules,
            ..Options::default()
        },
    ] {
        assert!(prepare(root.path(), options).await.is_err());
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    }
}

#[tokio::test]
async fn a_move_keeps_a_file_that_the_destination_only_links_to() {
    // Through another network mount, the same file looks like an equal one.
    for target in ["from/file", "equal"] {
        let root = tempfile::tempdir().unwrap();
        let (from, to) = (root.path().join("from/file"), root.path().join("to"));
        fs::create_dir(&to).unwrap();
        fs::write(root.path().join("equal"), "content").unwrap();
        std::os::unix::fs::symlink(root.path().join(target), to.join("file")).unwrap();
        let mut options = Options::default();
        options.rules.delete_src = true;
        let job = prepare(root.path(), options).await.unwrap();
        let report = job
            .run(Arc::new(Silent), |_, _| Ok(()), &CancellationToken::new())
            .await;
        assert_eq!(report.summary.failed, 1);
        assert!(from.exists());
        assert_eq!(fs::read_dir(to).unwrap().count(), 1);
    }
}

/// Writes the files and the links (`-> TARGET`), and syncs `from` to `to`. Returns the failures.
async fn sync(root: &Path, entries: &[(&str, &str)], rules: Rules) -> u64 {
    for (name, content) in entries {
        let path = root.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        match content.strip_prefix("-> ") {
            Some(target) => std::os::unix::fs::symlink(target, path).unwrap(),
            None => fs::write(path, content).unwrap(),
        }
    }
    let options = Options {
        rules,
        ..Options::default()
    };
    let job = prepare(root, options).await.unwrap();
    let cancel = CancellationToken::new();
    job.run(Arc::new(Silent), |_, _| Ok(()), &cancel)
        .await
        .summary
        .failed
}

#[tokio::test]
async fn links_in_the_destination_never_make_two_keys_one_file() {
    let root = tempfile::tempdir().unwrap();
    let read = |name| fs::read_to_string(root.path().join(name)).unwrap();
    let entries = [
        ("from/v1/f", "one"),
        ("from/work/f", "another"),
        ("to/v1/f", "one"),
        ("to/work", "-> v1"),
        ("from/a/f", "a"),
        ("from/b/f", "b"),
        ("disk/other", ""),
        ("to/a", "-> ../disk"),
        ("to/b", "-> ../disk"),
        ("from/latest", "same"),
        ("to/old", "same"),
        ("to/latest", "-> old"),
    ];
    let rules = Rules {
        delete_dst: true,
        ..Rules::default()
    };
    assert_eq!(sync(root.path(), &entries, rules).await, 2);
    assert_eq!([read("to/v1/f"), read("to/latest")], ["one", "same"]);
}

fn read(root: &tempfile::TempDir, name: &str) -> String {
    fs::read_to_string(root.path().join(name)).unwrap()
}

#[tokio::test]
async fn a_newer_file_is_kept_behind_a_link_and_although_it_is_checked() {
    let rules = |update: bool, check_all| Rules {
        update,
        check_all,
        ignore_existing: !update,
        ..Rules::default()
    };
    for rules in [rules(false, false), rules(true, false), rules(true, true)] {
        let root = tempfile::tempdir().unwrap();
        let names = ["plain", "linked", "data/below"];
        fs::create_dir_all(root.path().join("from/data")).unwrap();
        for name in names {
            let path = root.path().join("from").join(name);
            fs::write(&path, "older").unwrap();
            let file = fs::File::open(path).unwrap();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        let entries = [
            ("to/plain", "newer"),
            ("disk/below", "newer"),
            ("to/linked", "-> plain"),
            ("to/data", "-> ../disk"),
        ];
        assert_eq!(sync(root.path(), &entries, rules.clone()).await, 0);
        for name in names {
            assert_eq!(read(&root, &format!("to/{name}")), "newer", "{rules:?}");
        }
    }
}

#[tokio::test]
async fn a_link_in_the_destination_leads_no_write_into_the_source() {
    let root = tempfile::tempdir().unwrap();
    let entries = [
        ("from/v1/f", "one"),
        ("from/current/f", "another"),
        ("from/current/new/f", "new"),
        ("to/current", "-> ../from/v1"),
    ];
    assert_eq!(sync(root.path(), &entries, Rules::default()).await, 2);
    assert_eq!(read(&root, "from/v1/f"), "one");
    assert!(!root.path().join("from/v1/new").exists());
}

#[tokio::test]
async fn no_copy_replaces_what_a_link_in_the_source_leads_to() {
    let direct = [("to/a/blob", "only")];
    let chained = [("disk/blob", "only"), ("to/a/blob", "-> ../../disk/blob")];
    for target in [&direct[..], &chained] {
        let root = tempfile::tempdir().unwrap();
        let source = [
            ("from/a/blob", "another"),
            ("from/z/link", "-> ../../to/a/blob"),
            ("from/unlinked", "longer"),
            ("to/unlinked", "old"),
        ];
        let entries = [target, &source].concat();
        assert_eq!(sync(root.path(), &entries, Rules::default()).await, 1);
        let found = ["from/z/link", "to/z/link", "to/unlinked"].map(|it| read(&root, it));
        assert_eq!(found, ["only", "only", "longer"]);
    }
}

#[tokio::test]
async fn no_copy_replaces_a_link_to_a_directory_that_a_link_in_the_source_needs() {
    let root = tempfile::tempdir().unwrap();
    let entries = [
        ("disk/blob", "only"),
        ("to/a", "-> ../disk"),
        ("from/a", "a file"),
        ("from/z/link", "-> ../../to/a/blob"),
    ];
    assert_eq!(sync(root.path(), &entries, Rules::default()).await, 1);
    let found = ["from/z/link", "to/z/link"].map(|it| read(&root, it));
    assert_eq!(found, ["only", "only"]);
}

#[tokio::test]
async fn a_copy_replaces_a_link_that_leads_in_a_circle() {
    let root = tempfile::tempdir().unwrap();
    let entries = [("from/a", "data"), ("to/a", "-> a"), ("from/b", "-> a")];
    assert_eq!(sync(root.path(), &entries, Rules::default()).await, 0);
    assert_eq!(["to/a", "to/b"].map(|it| read(&root, it)), ["data"; 2]);
}

#[tokio::test]
async fn a_file_may_be_copied_over_itself_through_a_link() {
    let root = tempfile::tempdir().unwrap();
    let rules = Rules {
        force_update: true,
        ..Rules::default()
    };
    let entries = [("to/same", "data"), ("from/same", "-> ../to/same")];
    assert_eq!(sync(root.path(), &entries, rules).await, 0);
    assert_eq!(read(&root, "from/same"), "data");
}

#[tokio::test]
async fn a_link_is_replaced_although_the_source_has_a_link_to_the_same_file() {
    let root = tempfile::tempdir().unwrap();
    let entries = [
        ("disk/v1", "one"),
        ("disk/v2", "two"),
        ("to/current", "-> ../disk/v1"),
        ("from/current", "-> ../disk/v2"),
        ("from/previous", "-> ../disk/v1"),
    ];
    assert_eq!(sync(root.path(), &entries, Rules::default()).await, 0);
    let found = ["to/current", "to/previous"].map(|it| read(&root, it));
    assert_eq!(found, ["two", "one"]);
}

#[tokio::test]
async fn a_file_is_replaced_although_the_source_links_to_another_of_its_names() {
    let root = tempfile::tempdir().unwrap();
    let at = |name| root.path().join(name);
    for directory in ["from", "to"] {
        fs::create_dir(at(directory)).unwrap();
    }
    fs::write(at("to/log"), "rotated").unwrap();
    fs::hard_link(at("to/log"), at("from/log.1")).unwrap();
    let entries = [("from/log", "new"), ("from/previous", "-> log.1")];
    assert_eq!(sync(root.path(), &entries, Rules::default()).await, 0);
    let found = ["to/log", "to/previous"].map(|it| read(&root, it));
    assert_eq!(found, ["new", "rotated"]);
}

#[tokio::test]
async fn no_deletion_breaks_a_chain_of_links_from_the_source() {
    let root = tempfile::tempdir().unwrap();
    let rules = Rules {
        delete_dst: true,
        ..Rules::default()
    };
    let entries = [
        ("disk/blob", "only"),
        ("to/a/hop", "-> ../../disk/blob"),
        ("from/z/link", "-> ../../to/a/hop"),
    ];
    assert_eq!(sync(root.path(), &entries, rules).await, 1);
    assert_eq!(read(&root, "from/z/link"), "only");
}

#[tokio::test]
async fn no_deletion_takes_the_target_of_a_link_in_the_source() {
    let root = tempfile::tempdir().unwrap();
    let mut rules = Rules {
        delete_dst: true,
        ..Rules::default()
    };
    let entries = [("to/a/blob", "only"), ("from/z/link", "-> ../../to/a/blob")];
    assert_eq!(sync(root.path(), &entries, rules.clone()).await, 1);
    assert_eq!(
        [read(&root, "from/z/link"), read(&root, "to/z/link")],
        ["only"; 2]
    );

    let root = tempfile::tempdir().unwrap();
    (rules.delete_dst, rules.delete_src) = (false, true);
    let entries = [("from/a", "data"), ("from/z/latest", "-> ../a")];
    sync(root.path(), &entries, rules.clone()).await;
    assert_eq!(
        [read(&root, "to/a"), read(&root, "to/z/latest")],
        ["data"; 2]
    );
    assert_eq!(sync(root.path(), &[], rules).await, 0);
    assert!(!root.path().join("from/a").exists());
}

#[tokio::test]
async fn a_link_in_the_destination_does_not_count_as_a_copy_of_its_target() {
    let deleting = Rules {
        delete_dst: true,
        ignore_existing: true,
        ..Rules::default()
    };
    let replaced = ("from/old", "a longer file");
    for (rules, target) in [(Rules::default(), replaced), (deleting, ("from/other", ""))] {
        let root = tempfile::tempdir().unwrap();
        let entries = [
            ("from/latest", "same"),
            ("to/old", "same"),
            ("to/latest", "-> old"),
            target,
        ];
        assert_eq!(sync(root.path(), &entries, rules).await, 0);
        assert_eq!(fs::read(root.path().join("to/latest")).unwrap(), b"same");
    }
}

#[tokio::test]
async fn the_copy_that_replaces_a_link_is_as_private_as_its_target() {
    use std::os::unix::fs::PermissionsExt;
    let root = tempfile::tempdir().unwrap();
    let target = root.path().join("secret");
    fs::write(&target, "same").unwrap();
    fs::set_permissions(&target, fs::Permissions::from_mode(0o600)).unwrap();
    let entries = [("from/key", "same"), ("to/key", "-> ../secret")];
    assert_eq!(sync(root.path(), &entries, Rules::default()).await, 0);
    let copy = fs::symlink_metadata(root.path().join("to/key")).unwrap();
    assert_eq!(copy.permissions().mode(), 0o100_600);
}

#[tokio::test]
async fn the_copy_of_a_link_outlasts_an_absence_of_its_target() {
    let root = tempfile::tempdir().unwrap();
    let entries = [
        ("from/link", "-> ../disk/file"),
        ("from/tree", "-> ../disk"),
        ("to/link", "only"),
        ("to/tree/deep/file", "only"),
        ("to/removed", "old"),
    ];
    let rules = Rules {
        delete_dst: true,
        ..Rules::default()
    };
    assert_eq!(sync(root.path(), &entries, rules).await, 2);
    let names = ["to/link", "to/tree/deep/file", "to/removed"];
    assert_eq!(
        names.map(|it| root.path().join(it).exists()),
        [true, true, false]
    );
}

#[tokio::test]
async fn new_copies_are_as_private_as_their_sources() {
    use std::os::unix::fs::PermissionsExt;
    let root = tempfile::tempdir().unwrap();
    fs::create_dir_all(root.path().join("from/home/keys")).unwrap();
    fs::write(root.path().join("from/home/keys/id"), "secret").unwrap();
    let modes = [("", 0o700), ("home/keys", 0o700), ("home/keys/id", 0o600)];
    for (name, mode) in modes {
        let path = root.path().join("from").join(name);
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }
    assert_eq!(sync(root.path(), &[], Rules::default()).await, 0);
    for (name, mode) in modes {
        let copy = fs::metadata(root.path().join("to").join(name)).unwrap();
        assert_eq!(copy.permissions().mode() & 0o777, mode, "{name}");
    }
}

#[tokio::test]
async fn a_move_keeps_a_local_file_that_has_the_metadata_of_an_object() {
    let root = tempfile::tempdir().unwrap();
    let object = root.path().join("from/object");
    fs::create_dir(root.path().join("from")).unwrap();
    fs::write(&object, "sealed").unwrap();
    let flags = rustix::fs::XattrFlags::empty();
    rustix::fs::setxattr(&object, "user.meta.key", b"only here", flags).unwrap();
    let rules = Rules {
        delete_src: true,
        ..Rules::default()
    };
    assert_eq!(sync(root.path(), &[], rules).await, 1);
    assert!(object.exists() && !root.path().join("from/file").exists());
}

#[tokio::test]
async fn a_file_replaces_a_directory_only_if_that_has_no_files_and_may_be_deleted() {
    let root = tempfile::tempdir().unwrap();
    let entries = [("from/out", "whole"), ("to/out/year/part", "old")];
    assert_eq!(sync(root.path(), &entries, Rules::default()).await, 1);
    fs::remove_file(root.path().join("to/out/year/part")).unwrap();
    assert_eq!(sync(root.path(), &[], Rules::default()).await, 1);
    let deleting = Rules {
        delete_dst: true,
        ..Rules::default()
    };
    assert_eq!(sync(root.path(), &[], deleting).await, 0);
    assert_eq!(fs::read(root.path().join("to/out")).unwrap(), b"whole");
}

#[tokio::test]
async fn an_update_between_files_keeps_the_newer_one_within_one_second() {
    for (there, millis, expected) in [
        ("1", 1100, "2"),
        ("33", 1300, "33"),
        // Its file system may have only whole seconds.
        ("4", 1000, "4"),
    ] {
        let root = tempfile::tempdir().unwrap();
        for (name, content, millis) in [("to", there, millis), ("from", "2", 1200)] {
            let path = root.path().join(name).join("step");
            fs::create_dir(root.path().join(name)).unwrap();
            fs::write(&path, content).unwrap();
            let time = std::time::UNIX_EPOCH + std::time::Duration::from_millis(millis);
            fs::File::open(path).unwrap().set_modified(time).unwrap();
        }
        let rules = Rules {
            update: true,
            ..Rules::default()
        };
        assert_eq!(sync(root.path(), &[], rules).await, 0);
        let found = fs::read_to_string(root.path().join("to/step")).unwrap();
        assert_eq!(found, expected);
    }
}

#[test]
fn a_checkpoint_with_relative_paths_belongs_to_its_working_directory() {
    let root = tempfile::tempdir().unwrap();
    let end = Endpoint {
        url: "data".to_owned(),
        ..Endpoint::default()
    };
    let here = state(&end, &end, &Options::default());
    for (directory, is_accepted) in [
        (here.directory.clone(), true),
        (Some("/else".to_owned()), false),
        (None, true),
    ] {
        let path = tempfile::tempdir_in(&root).unwrap().keep().join("state");
        Checkpoint::open(
            &path,
            State {
                directory,
                ..here.clone()
            },
        )
        .unwrap();
        assert_eq!(Checkpoint::open(&path, here.clone()).is_ok(), is_accepted);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_move_follows_a_link_to_a_directory_unless_that_shows_the_source() {
    use nix::mount::{MntFlags, MsFlags, mount, umount2};

    for (target, is_kept) in [("export/d", true), ("disk", false)] {
        let root = tempfile::tempdir().unwrap();
        let at = |path| root.path().join(path);
        let (tmpfs, overlay, flags) = (Some("tmpfs"), Some("overlay"), MsFlags::empty());
        mount(tmpfs, root.path(), tmpfs, flags, None::<&str>).unwrap();
        for directory in ["from/d", "to", "disk", "export", "lower", "work"] {
            fs::create_dir_all(at(directory)).unwrap();
        }
        fs::write(at("from/d/only"), "content").unwrap();
        std::os::unix::fs::symlink(at(target), at("to/d")).unwrap();
        // Like a network mount, an overlay shows the source on another device.
        let layers = format!(
            "lowerdir={0}/lower,upperdir={0}/from,workdir={0}/work",
            root.path().display()
        );
        mount(overlay, &at("export"), overlay, flags, Some(&*layers)).unwrap();
        let mut options = Options::default();
        options.rules.delete_src = true;
        let job = prepare(root.path(), options).await.unwrap();
        let report = job
            .run(Arc::new(Silent), |_, _| Ok(()), &CancellationToken::new())
            .await;
        let found = [at("from/d/only").exists(), at("disk/only").exists()];
        umount2(root.path(), MntFlags::MNT_DETACH).unwrap();
        assert_eq!(found, [is_kept, !is_kept], "{report:?}");
    }
}
