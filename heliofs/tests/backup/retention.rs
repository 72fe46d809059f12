//! Objects stay for as long as a backup or a held dump needs them, and no longer.

use super::*;
use crate::support::mirror::{Regions, catch_up, wait_complete};
use crate::support::{Disk, Outage, noise};

fn wait_for_objects(bucket: &str, count: usize) {
    wait_for("the deletion", WITHIN, || {
        (data_objects(bucket).len() == count).then_some(())
    });
}

/// Stores `old`, starts a backup in a separate bucket, and sets the mark `before`.
fn back_up_old_file(cluster: &Cluster) -> (crate::support::Mount, PathBuf) {
    let mount = cluster.mount(VOLUME);
    store(&mount.join("old"), &noise(300_000, 1));
    let separate = cluster.directory.join("backups");
    let address = separate.to_str().unwrap();
    backup(cluster, "create", &["--bucket", address]).success();
    mark(cluster, "before");
    (mount, separate)
}

#[test]
#[ignore = "needs root and FUSE"]
fn deleted_data_is_retained_through_an_outage_and_released_after_the_period() {
    let cluster = one_node();
    cluster.format_file(VOLUME, &["--deletion-grace", "0s"]);
    let (bucket, url) = (bucket(&cluster), cluster.volume_url(VOLUME));
    assert_eq!(status(&cluster)["state"], "off");
    backup(&cluster, "mark", &[]).failure(1, "has no backup");
    let (mount, separate) = back_up_old_file(&cluster);

    // The period passes during the outage, but nothing newer can be restored instead.
    let outage = Outage::begin(&separate);
    backup(&cluster, "create", &["--retention", "1s"]).success();
    fs::remove_file(mount.join("old")).unwrap();
    store(&mount.join("new"), &noise(300_000, 2));
    let failing = wait_for_status(&cluster, "an outage", |it| {
        it["state"] == "failing" && it["age_seconds"].as_f64() > Some(4.0)
    });
    assert!(
        failing["retained_bytes"].as_u64() > Some(300_000),
        "{failing}"
    );
    backup(&cluster, "mark", &["during"]).failure(1, "not in the bucket yet");
    cluster.run(&["gc", &url, "--delete"]).success();
    assert_eq!(data_objects(&bucket).len(), 2);
    backup(&cluster, "create", &["--retention", "1h"]).success();
    outage.end();
    wait_for_status(&cluster, "the backup", |it| it["state"] == "running");
    mark(&cluster, "after");
    assert_eq!(
        fs::read(mount_at(&cluster, "before").join("old")).unwrap(),
        noise(300_000, 1)
    );
    assert!(mount_at(&cluster, "during").join("new").exists());

    backup(&cluster, "create", &["--retention", "1s"]).success();
    wait_for_objects(&bucket, 1);
    wait_for_status(&cluster, "the release", |it| it["retained_bytes"] == 0);
    cluster
        .run(&["restore", &url, "/old", "--at", "before"])
        .failure(1, "no mark");
    backup(&cluster, "create", &["--retention", "1h"]).success();
    backup(&cluster, "verify", &[]).success();

    fs::remove_file(mount.join("new")).unwrap();
    assert!(
        backup(&cluster, "create", &["--retention", "7"])
            .err
            .contains("needs a unit")
    );
    backup(&cluster, "rm", &[]).failure(2, "must be confirmed");
    backup(&cluster, "rm", &["--yes"]).success();
    wait_for_objects(&bucket, 0);
    assert_eq!(files(&separate), [] as [PathBuf; 0]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_period_that_is_raised_while_the_bucket_is_awaited_takes_effect_before_anything_expires() {
    let cluster = one_node();
    cluster.format_file(VOLUME, &["--deletion-grace", "0s"]);
    let (mount, separate) = back_up_old_file(&cluster);
    let checkpoints = || {
        let is_checkpoint = |it: &PathBuf| it.to_string_lossy().contains(".checkpoint-");
        let all = files(&separate).into_iter();
        all.filter(is_checkpoint).collect::<Vec<_>>()
    };
    let earlier = checkpoints();
    assert!(!earlier.is_empty());
    let wait_for_age = |seconds: f64| {
        let is_old = |it: &serde_json::Value| it["age_seconds"].as_f64() > Some(seconds);
        wait_for_status(&cluster, "an outage", is_old);
    };

    // The short period makes a checkpoint due, which is retried until the outage ends.
    let outage = Outage::begin(&separate);
    fs::remove_file(mount.join("old")).unwrap();
    store(&mount.join("new"), &noise(300_000, 2));
    wait_for_age(1.0);
    backup(&cluster, "create", &["--retention", "1s"]).success();
    // On a stalled machine the checkpoint gives up first, and is no longer due afterwards.
    let given_up = std::time::Instant::now() + std::time::Duration::from_secs(20);
    wait_for_age(4.0);
    backup(&cluster, "create", &["--retention", "1h"]).success();
    outage.end();
    wait_for_status(&cluster, "the checkpoint", |_| {
        let is_new = |it: &PathBuf| !earlier.contains(it);
        checkpoints().iter().any(is_new) || std::time::Instant::now() > given_up
    });
    mark(&cluster, "after");
    backup(&cluster, "verify", &[]).success();
    let old = fs::read(mount_at(&cluster, "before").join("old")).unwrap();
    assert!(old == noise(300_000, 1));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_failed_checkpoint_is_no_problem_once_it_is_no_longer_due() {
    let cluster = one_node();
    cluster.format_file(VOLUME, &[]);
    backup(&cluster, "create", &[]).success();
    mark(&cluster, "first");
    // Directories take the names of the next checkpoints. The log can still be stored.
    let place = Path::new(&bucket(&cluster))
        .join(VOLUME)
        .join(".heliofs-backup");
    for seq in 0..200 {
        let part = place.join(format!(".part-0-{seq:012}-000000"));
        if !part.exists() {
            fs::create_dir(part).unwrap();
        }
    }
    let mount = cluster.mount(VOLUME);
    store(&mount.join("file"), b"a change");
    backup(&cluster, "create", &["--retention", "1s"]).success();
    wait_for_status(&cluster, "a failed checkpoint", |it| {
        it["state"] == "failing" && it.to_string().contains("part-")
    });
    backup(&cluster, "create", &["--retention", "1h"]).success();
    wait_for_status(&cluster, "the backup", |it| it["state"] == "running");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_volume_works_and_frees_space_while_its_nodes_cannot_reach_the_bucket() {
    let mut cluster = one_node();
    let bucket = bucket(&cluster);
    fs::create_dir(&bucket).unwrap();
    // Only the node lacks the directory.
    cluster.kill_node(0);
    let node = &cluster.nodes[0];
    let log = cluster.directory.join("hidden.log");
    let _node = crate::support::Process::start("node", &log, Path::new("unshare"), |command| {
        let script = "mount -t tmpfs none \"$0\" && exec \"$@\"";
        command.args([
            "--mount",
            "sh",
            "-c",
            script,
            &bucket,
            crate::HELIOFS,
            "meta",
            "--id",
            "1",
        ]);
        command
            .args(["--listen", &node.address(), "--data-dir"])
            .arg(&node.data_dir);
        command.arg("--token-file").arg(&cluster.token_file);
    });
    cluster.leader();
    let url = cluster.volume_url(VOLUME);
    let format = [
        "format",
        &url,
        "--bucket",
        &bucket,
        "--deletion-grace",
        "0s",
    ];
    let said = cluster.run(&format).success().err;
    assert!(said.contains("photos has no backup"), "{said}");
    let mount = cluster.mount(VOLUME);
    store(&mount.join("file"), &noise(300_000, 1));
    fs::remove_file(mount.join("file")).unwrap();
    wait_for_objects(&bucket, 0);
    let status = status(&cluster);
    assert_eq!(
        (&status["state"], &status["recovery_point"]),
        (&"failing".into(), &Value::Null)
    );
    let said = cluster.run(&["status", &cluster.url()]).success().out;
    assert!(said.contains("There is no current backup"), "{said}");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_promoted_mirror_with_its_own_bucket_keeps_earlier_moments_and_can_be_recovered() {
    let mut regions = Regions::start(1);
    backup(&regions.source, "create", &[]).success();
    let mount = regions.source.mount(VOLUME);
    store(&mount.join("deleted"), &noise(300_000, 1));
    store(&mount.join("uncopied"), &noise(300_000, 2));
    mark(&regions.source, "before");
    fs::remove_file(mount.join("deleted")).unwrap();
    mount.unmount();
    catch_up(&regions.source, &regions.mirror, VOLUME);
    regions.give_bucket(&[]).success();
    regions
        .mirror
        .run(&["mirror", "promote", &regions.mirror_url()])
        .success();
    mark(&regions.mirror, "after");
    let dump = regions
        .mirror
        .directory
        .join("dump.json")
        .display()
        .to_string();
    regions
        .mirror
        .run(&["dump", &regions.mirror_url(), &dump])
        .success();
    let past = mount_at(&regions.mirror, "before");
    assert_eq!(fs::read(past.join("deleted")).unwrap(), noise(300_000, 1));

    // Both a dump and the backup know the bucket that still has the object.
    let drill = one_node();
    drill
        .run(&["load", &drill.volume_url(VOLUME), &dump, "--drill"])
        .success();
    assert_eq!(
        fs::read(drill.mount(VOLUME).join("uncopied")).unwrap(),
        noise(300_000, 2)
    );
    regions.mirror.flags.clear();
    regions.mirror.wipe();
    let [old, new] = ["source", "mirror"].map(|it| regions.bucket(it).display().to_string());
    let url = regions.mirror.url();
    regions
        .mirror
        .run(&["backup", "recover", &url, &old])
        .failure(1, "read-only copy");
    regions
        .mirror
        .run(&["backup", "recover", &url, &old, &new])
        .success();
    let mount = regions.mirror.mount(VOLUME);
    assert_eq!(fs::read(mount.join("uncopied")).unwrap(), noise(300_000, 2));
    wait_complete(&regions.mirror, &regions.mirror, VOLUME);
    assert_eq!(data_objects(&new).len(), 1);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_hold_outlives_a_promotion_and_a_load() {
    let mut regions = Regions::start(1);
    let bucket = regions.bucket("source").display().to_string();
    let dump = |cluster: &Cluster, name: &str| {
        let file = regions.buckets.path().join(name).display().to_string();
        cluster
            .run(&["dump", &cluster.volume_url(VOLUME), &file, "--hold", name])
            .success();
        file
    };
    let mount = regions.source.mount(VOLUME);
    store(&mount.join("held"), &noise(300_000, 1));
    let weekly = dump(&regions.source, "weekly");
    mount.unmount();
    regions
        .mirror
        .run(&["mirror", "promote", &regions.mirror_url()])
        .success();
    let mount = regions.mirror.mount(VOLUME);
    fs::remove_file(mount.join("held")).unwrap();
    mount.unmount();
    let nightly = dump(&regions.mirror, "nightly");
    regions.source.kill_node(0);
    regions.mirror.kill_node(0);

    let (new, drill) = (one_node(), one_node());
    let url = new.volume_url(VOLUME);
    new.run(&["load", &url, &nightly]).success();
    new.run(&["gc", &url, "--delete"]).success();
    drill
        .run(&["load", &drill.volume_url(VOLUME), &weekly, "--drill"])
        .success();
    assert_eq!(
        fs::read(drill.mount(VOLUME).join("held")).unwrap(),
        noise(300_000, 1)
    );
    new.run(&["destroy", &url, "--yes"])
        .failure(1, "holds the objects");
    for hold in ["weekly", "nightly"] {
        new.run(&["mirror", "delete", &url, hold]).success();
    }
    let _mount = new.mount(VOLUME);
    new.run(&["gc", &url, "--delete"]).success();
    wait_for_objects(&bucket, 0);
}

#[test]
fn destroy_leaves_nothing_of_the_backup_and_a_dump_can_go_into_a_pipe() {
    let cluster = one_node();
    cluster.format_file(VOLUME, &[BACKUP]);
    let (url, pipe) = (cluster.volume_url(VOLUME), cluster.directory.join("pipe"));
    nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let reader = std::thread::spawn({
        let pipe = pipe.clone();
        move || fs::read_to_string(pipe).unwrap()
    });
    cluster
        .run(&["dump", &url, pipe.to_str().unwrap()])
        .success();
    assert!(!pipe.is_file());
    assert!(reader.join().unwrap().contains("heliofs_dump"));
    assert!(!backup_files(&bucket(&cluster)).is_empty());
    cluster.run(&["destroy", &url, "--yes"]).success();
    assert_eq!(files(Path::new(&bucket(&cluster))), [] as [PathBuf; 0]);
}

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn a_full_bucket_gets_the_space_of_expired_objects() {
    let (disk, cluster) = (Disk::new(32), one_node());
    let (bucket, url) = (
        disk.path().join("bucket").display().to_string(),
        cluster.volume_url(VOLUME),
    );
    cluster
        .run(&[
            "format",
            &url,
            "--bucket",
            &bucket,
            "--deletion-grace",
            "0s",
        ])
        .success();
    let mount = cluster.mount(VOLUME);
    store(&mount.join("old"), &noise(1 << 20, 1));
    fs::remove_file(mount.join("old")).unwrap();
    wait_for_status(&cluster, "the retention", |it| it["retained_bytes"] != 0);
    mark(&cluster, "deleted");
    let mut filler = fs::File::create(disk.path().join("filler")).unwrap();
    wait_for("a full bucket", WITHIN, || {
        while filler.write_all(&[1; 1024]).is_ok() {}
        // Delayed allocation frees what it had reserved in excess.
        filler.sync_all().ok();
        filler.write_all(&[1; 1024]).err()
    });
    store(&mount.join("inline"), b"a commit that cannot be uploaded");
    wait_for_status(&cluster, "a failure", |it| it["state"] == "failing");
    backup(&cluster, "create", &["--retention", "1s"]).success();
    wait_for_objects(&bucket, 0);
    wait_for_status(&cluster, "the backup", |it| it["state"] == "running");
}

#[test]
#[ignore = "needs SeaweedFS"]
fn a_follower_names_the_leader_when_asked_to_release_a_hold_of_a_fenced_volume() {
    let (cluster, s3) = (Cluster::start(), crate::support::S3::start());
    cluster.format_s3(VOLUME, &s3, &["--fence-store", &s3.bucket_url("fence")]);
    let dump = cluster.directory.join("dump.json").display().to_string();
    let url = cluster.volume_url(VOLUME);
    cluster
        .run(&["dump", &url, &dump, "--hold", "nightly"])
        .success();
    let follower = format!("{}/{VOLUME}", cluster.url_of(&[cluster.follower()]));
    cluster
        .run(&["mirror", "delete", &follower, "nightly"])
        .success();
    assert!(
        !cluster
            .run(&["mirror", "list", &url])
            .success()
            .out
            .contains("nightly")
    );
}
