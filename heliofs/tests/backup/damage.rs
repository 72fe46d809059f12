//! Damage to any file of a backup is detected, and the error names what can still be restored.

use super::*;
use crate::support::health::Monitor;
use crate::support::noise;

const LATEST: &str = "The latest moment that can still be restored is ";

#[test]
#[ignore = "needs root and FUSE"]
fn a_flipped_byte_a_truncated_file_and_a_missing_file_are_detected() {
    crate::support::always_upload();
    let mut cluster = one_node();
    cluster.format_file(VOLUME, &[BACKUP]);
    let (bucket, mount) = (bucket(&cluster), cluster.mount(VOLUME));
    for name in ["first", "second", "third"] {
        store(&mount.join(name), &noise(100_000, 1));
        mark(&cluster, name);
    }
    mount.unmount();
    mark(&cluster, "last");
    cluster.stop_node(0);
    let verify = || cluster.run(&["backup", "verify", &bucket, VOLUME]);
    let everything = || {
        files(Path::new(&bucket))
            .into_iter()
            .map(|it| (fs::read(&it).unwrap(), it))
    };
    let untouched: Vec<_> = everything().collect();
    verify().success();
    assert!(everything().eq(untouched), "a drill has changed the bucket");

    let mut kinds = std::collections::BTreeSet::new();
    for file in backup_files(&bucket) {
        let sound = fs::read(&file).unwrap();
        let mut flipped = sound.clone();
        flipped[sound.len() / 2] ^= 4;
        let kind = name(&file).split('-').next().unwrap().to_owned();
        for damaged in [Some(&flipped[..]), Some(&sound[..sound.len() - 1]), None] {
            match damaged {
                Some(bytes) => fs::write(&file, bytes).unwrap(),
                None => fs::remove_file(&file).unwrap(),
            }
            let error = verify().err;
            let effect = match kind.as_str() {
                ".log" | ".catalog" => LATEST,
                _ => "No moment can be restored",
            };
            assert!(
                error.contains("damaged") && error.contains(effect),
                "{file:?}: {error}"
            );
        }
        fs::write(&file, sound).unwrap();
        kinds.insert(kind);
    }
    assert_eq!(
        Vec::from_iter(kinds),
        [".catalog", ".checkpoint", ".log", ".part"]
    );
    let object = data_objects(&bucket).remove(0);
    fs::rename(&object, cluster.directory.join("aside")).unwrap();
    verify().failure(4, "1 data objects are missing");
    fs::rename(cluster.directory.join("aside"), object).unwrap();

    // A recovery does not skip a damaged file silently, and the moment that it names works.
    let mut logs = backup_files(&bucket);
    logs.retain(|it| name(it).starts_with(".log"));
    fs::write(&logs[logs.len() - 2], b"rot").unwrap();
    let new = one_node();
    let recover = ["backup", "recover", &new.url(), &bucket];
    let error = new.run(&recover).failure(4, LATEST).err;
    let latest = error
        .split(LATEST)
        .nth(1)
        .unwrap()
        .split_whitespace()
        .next();
    new.run(&[&recover[..], &["--at", latest.unwrap()]].concat())
        .success();
    assert_eq!(
        fs::read(new.mount(VOLUME).join("second")).unwrap(),
        noise(100_000, 1)
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_check_without_the_key_does_not_clear_damage_that_a_replay_found() {
    let cluster = one_node();
    let [passphrase, aside] = ["passphrase", "aside"].map(|it| cluster.directory.join(it));
    crate::support::token::keep(&passphrase, "correct horse");
    let key = ["--passphrase-file", passphrase.to_str().unwrap()];
    cluster.format_file(VOLUME, &[[BACKUP, "--encrypt"], key].concat());
    let mount = Mount::of(&cluster, VOLUME, &key);
    store(&mount.join("file"), b"content");
    mount.unmount();
    mark(&cluster, "saved");
    let object = data_objects(&bucket(&cluster)).remove(0);
    fs::rename(&object, &aside).unwrap();
    backup(&cluster, "verify", &key).failure(4, "objects are missing");

    backup(&cluster, "create", &["--verify-every", "1s"]).success();
    wait_for("two scheduled checks", WITHIN, || {
        let log = fs::read_to_string(cluster.directory.join("node-1.log")).unwrap();
        log.matches("backup was verified").nth(1).map(drop)
    });
    assert!(status(&cluster)["verification"]["error"].is_string());
    assert_eq!(cluster.status()["healthy"], false);

    fs::rename(&aside, &object).unwrap();
    backup(&cluster, "verify", &key).success();
    assert!(status(&cluster)["verification"]["error"].is_null());
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_scheduled_verification_reports_damage_and_a_new_checkpoint_protects_later_moments() {
    let monitor = Monitor::on_free_port();
    let cluster = Cluster::with_dirs(1, |_, _| None, &monitor.flags());
    cluster.format_file(VOLUME, &[BACKUP]);
    let (bucket, mount) = (bucket(&cluster), cluster.mount(VOLUME));
    store(&mount.join("file"), &noise(100_000, 1));
    mark(&cluster, "first");
    backup(&cluster, "create", &["--verify-every", "1s"]).success();
    wait_for_status(&cluster, "a verification", |it| {
        it["verification"]["replayed"] == true
    });
    let failed = "heliofs_meta_backup_verify_failed_bool{volume=\"photos\"}";
    monitor.wait_for_value(failed, 0.0);
    monitor.wait_until(
        "heliofs_meta_backup_age_seconds{volume=\"photos\"}",
        |age| age < 5.0,
    );

    let is_log = |file: &PathBuf| name(file).starts_with(".log");
    fs::write(
        backup_files(&bucket).into_iter().rfind(is_log).unwrap(),
        b"rot",
    )
    .unwrap();
    monitor.wait_for_value(failed, 1.0);
    let said = cluster.run(&["status", &cluster.url()]).success().out;
    assert!(
        said.contains("critical: The backup of photos failed its verification"),
        "{said}"
    );
    wait_for("a new checkpoint", WITHIN, || {
        let files = backup_files(&bucket);
        files
            .iter()
            .filter(|it| name(it).starts_with(".checkpoint"))
            .nth(1)
            .map(drop)
    });
    store(&mount.join("later"), b"later");
    mark(&cluster, "later");
    assert_eq!(
        fs::read(mount_at(&cluster, "later").join("later")).unwrap(),
        b"later"
    );
}
