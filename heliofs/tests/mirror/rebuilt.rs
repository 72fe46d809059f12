//! The day after a failover: regions are rebuilt, recovered and restored from images.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::support::cluster::run;
use crate::support::mirror::{
    Regions, VOLUME, assert_mirror_equal, catch_up, give_bucket, mirror_of, mirror_status,
    wait_complete, wait_for_status,
};
use crate::support::odd_s3::OddS3;
use crate::support::token::token;
use crate::support::{BACKUP, Cluster, Mount, Ran, noise, scratch, wait_for};

const WITHIN: Duration = Duration::from_secs(60);
const FORCED: &[&str] = &["--force", "--i-know-the-source-is-dead"];

fn one_node() -> Cluster {
    Cluster::with_dirs(1, |_, _| None, &[])
}

/// `heliofs WORDS… META-URL/VOLUME MORE…`
fn on(cluster: &Cluster, words: &str, more: &[&str]) -> Ran {
    let (words, url): (Vec<_>, _) = (words.split(' ').collect(), cluster.volume_url(VOLUME));
    cluster.run(&[&words[..], &[&url], more].concat())
}

fn store(path: &Path, seed: u64) {
    let mut file = fs::File::create(path).unwrap();
    file.write_all(&noise(300_000, seed)).unwrap();
    file.sync_all().unwrap();
}

/// Writes a file that is too large to be inline, through a mount that copies and deletes nothing.
fn write(cluster: &Cluster, seed: u64) {
    let mount = Mount::of(cluster, VOLUME, &["--no-bgjob"]);
    store(&mount.join(seed.to_string()), seed);
    mount.unmount();
}

#[track_caller]
fn assert_has(mount: Mount, seeds: &[u64]) {
    for &seed in seeds {
        assert!(fs::read(mount.join(seed.to_string())).unwrap() == noise(300_000, seed));
    }
    mount.unmount();
}

fn work(cluster: &Cluster) -> Value {
    on(cluster, "mirror worker", &["--once", "--json"]).success();
    mirror_status(cluster, VOLUME).unwrap()
}

fn wait_for_problem(cluster: &Cluster, kind: &str) -> Value {
    wait_for(kind, WITHIN, || {
        let status = cluster.run(&["status", &cluster.url(), "--json"]).json();
        let mut problems = status["problems"].as_array()?.iter();
        let found = problems.find(|it| it["kind"] == kind)?;
        assert_eq!(status["healthy"], false);
        Some(found.clone())
    })
}

fn wait_for_health(cluster: &Cluster) {
    wait_for("health", WITHIN, || {
        let status = cluster.run(&["status", &cluster.url(), "--json"]).json();
        (status["healthy"] == true).then_some(())
    });
}

/// Stops a node, copies its disk and starts it again.
fn take_image(cluster: &mut Cluster, index: usize) {
    cluster.kill_node(index);
    let (disk, image) = (
        &cluster.nodes[index].data_dir,
        cluster.directory.join("image"),
    );
    run(Command::new("cp").arg("-a").args([disk, &image])).success();
    cluster.start_node(index);
}

fn restore_image(cluster: &mut Cluster, index: usize) {
    cluster.kill_node(index);
    let disk = &cluster.nodes[index].data_dir;
    fs::remove_dir_all(disk).unwrap();
    fs::rename(cluster.directory.join("image"), disk).unwrap();
    cluster.start_node(index);
}

fn with_replica() -> Regions {
    let regions = Regions::start(1);
    catch_up(&regions.source, &regions.mirror, VOLUME);
    regions.give_bucket(&[]).success();
    regions
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_rebuilt_primary_adopts_its_bucket_and_copies_only_what_that_lacks() {
    let mut regions = with_replica();
    write(&regions.source, 1);
    catch_up(&regions.source, &regions.mirror, VOLUME);
    regions.source.kill_node(0);
    let standby = &regions.mirror;
    on(standby, "mirror promote", FORCED).success();
    write(standby, 2);
    assert_eq!(
        mirror_status(standby, VOLUME).unwrap()["source_bucket_retired"],
        false
    );

    let rebuilt = mirror_of(standby, &standby.url(), 1, &[]);
    catch_up(standby, &rebuilt, VOLUME);
    let only_copies = regions.objects("source");
    give_bucket(&rebuilt, VOLUME, &regions.bucket("source"), &["--force"]).success();
    assert_eq!(regions.objects("source"), only_copies);
    let pulled = work(&rebuilt)["bucket"]["pulled_bytes"].as_u64().unwrap();
    assert!((300_000..400_000).contains(&pulled), "{pulled}");

    assert_eq!(work(standby)["source_bucket_retired"], true);
    let admin = standby.token_file.to_str().unwrap();
    on(&rebuilt, "mirror promote", &["--source-token-file", admin]).success();
    fs::remove_dir_all(regions.bucket("mirror")).unwrap();
    assert_has(rebuilt.mount(VOLUME), &[1, 2]);
    wait_for_health(&rebuilt);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_retired_bucket_can_be_used_for_another_volume() {
    let mut regions = with_replica();
    write(&regions.source, 1);
    catch_up(&regions.source, &regions.mirror, VOLUME);
    work(&regions.mirror);
    regions.source.kill_node(0);
    on(&regions.mirror, "mirror promote", FORCED).success();
    let (other, former) = (one_node(), regions.bucket("source"));
    on(
        &other,
        "format",
        &["--bucket", former.to_str().unwrap(), "--force"],
    )
    .success();
    assert_has(regions.mirror.mount(VOLUME), &[1]);
    wait_for_health(&regions.mirror);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_rebuilt_standby_inherits_its_bucket_and_the_lost_one_cannot_delete_from_it() {
    let mut regions = with_replica();
    write(&regions.source, 1);
    let second = mirror_of(&regions.source, &regions.source.url(), 1, &[]);
    catch_up(&regions.source, &regions.mirror, VOLUME);
    catch_up(&regions.source, &second, VOLUME);
    work(&regions.mirror);
    let bucket = regions.bucket("mirror");
    give_bucket(&second, VOLUME, &bucket, &["--force"]).failure(1, "is in use by the cluster");

    regions.mirror.kill_node(0);
    wait_for_problem(&regions.source, "slot");
    wait_for("the adoption", WITHIN, || {
        (give_bucket(&second, VOLUME, &bucket, &[]).code == 0).then_some(())
    });
    assert_eq!(work(&second)["bucket"]["pulled_bytes"], 0);
    wait_complete(&regions.source, &second, VOLUME);

    regions.mirror.start_node(0);
    wait_for_problem(&regions.mirror, "bucket");
    on(&regions.mirror, "destroy", &["--yes"]);
    assert_eq!(regions.objects("mirror").len(), 1);
    wait_for_health(&second);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_former_source_that_returns_keeps_its_objects_and_a_copy_is_not_taken_for_its_bucket() {
    let mut regions = with_replica();
    write(&regions.source, 1);
    catch_up(&regions.source, &regions.mirror, VOLUME);
    regions.source.kill_node(0);
    on(&regions.mirror, "mirror promote", FORCED).success();
    let [rebuilt, seeded] =
        [(); 2].map(|()| mirror_of(&regions.mirror, &regions.mirror.url(), 1, &[]));
    let (first, copy) = (regions.bucket("source"), regions.bucket("copy"));
    run(Command::new("cp").arg("-a").args([&first, &copy])).success();
    for (mirror, bucket) in [(&seeded, &copy), (&rebuilt, &first)] {
        catch_up(&regions.mirror, mirror, VOLUME);
        give_bucket(mirror, VOLUME, bucket, &[]).success();
        assert_eq!(work(mirror)["bucket"]["pulled_bytes"], 0);
    }
    assert_ne!(
        seeded.volume(VOLUME)["uuid"],
        rebuilt.volume(VOLUME)["uuid"]
    );
    work(&regions.mirror);

    regions.source.start_node(0);
    wait_for_problem(&rebuilt, "shared-bucket");
    on(&rebuilt, "destroy", &["--yes"]).failure(1, "in this bucket too");
    assert_eq!(regions.objects("source").len(), 1);
    wait_for_health(&seeded);
}

#[test]
fn a_foreign_bucket_is_rejected_without_advice_to_delete_it() {
    let regions = Regions::start(1);
    catch_up(&regions.source, &regions.mirror, VOLUME);
    let (other, bucket) = (one_node(), regions.bucket("mirror"));
    let format = ["--bucket", bucket.to_str().unwrap()];
    on(&other, "format", &format).success();
    for ran in [regions.give_bucket(&[]), on(&one_node(), "format", &format)] {
        let said = ran.failure(1, "another volume").err;
        assert!(!said.contains("--force"), "{said}");
    }
}

#[test]
fn a_leader_without_the_flags_follows_the_stored_source_and_finds_new_volumes() {
    let mut regions = Regions::start(1);
    catch_up(&regions.source, &regions.mirror, VOLUME);
    regions.mirror.stop_node(0);
    regions.mirror.flags.clear();
    on(&regions.source, "config", &["--capacity", "5G"]).success();
    regions.source.format_file("later", &[]);

    regions.source.stop_node(0);
    regions.mirror.start_node(0);
    let alone = wait_for_status(&regions.mirror, VOLUME, "a status", |_| true);
    assert!(
        alone["lag_known"] == false && alone["lag_ms"] != 0,
        "{alone}"
    );
    let table = on(&regions.mirror, "mirror status", &[]).success().out;
    assert!(table.contains("unknown"), "{table}");

    regions.source.start_node(0);
    catch_up(&regions.source, &regions.mirror, VOLUME);
    catch_up(&regions.source, &regions.mirror, "later");
    wait_for_health(&regions.mirror);
}

#[test]
fn a_busy_volume_does_not_silence_the_heartbeats_of_an_idle_one() {
    let regions = Regions::start(1);
    regions.source.format_file("busy", &[]);
    catch_up(&regions.source, &regions.mirror, VOLUME);
    let (url, mut last, mut falls) = (regions.source.volume_url("busy"), 0, 0);
    // Each heartbeat makes the lag fall.
    for capacity in 1.. {
        let capacity = format!("{capacity}G");
        regions
            .source
            .run(&["config", &url, "--capacity", &capacity])
            .success();
        let status = mirror_status(&regions.mirror, VOLUME).unwrap();
        assert_ne!(status["doing"], "cut-off");
        let lag = status["lag_ms"].as_u64().unwrap();
        falls += u32::from(lag + 300 < std::mem::replace(&mut last, lag));
        if falls == 5 {
            break;
        }
    }
}

#[test]
fn a_mirror_is_not_healthy_while_no_region_writes() {
    let regions = Regions::start(1);
    catch_up(&regions.source, &regions.mirror, VOLUME);
    let token = meta_client::Token::from_file(&regions.source.token_file).unwrap();
    let source = meta_client::Cluster::from_url(&regions.source.url().parse().unwrap(), token);
    let interrupted = heliofs_proto::v1::DemoteVolumeRequest {
        volume: VOLUME.to_owned(),
        successor: regions.mirror_url(),
        hand_over: true,
        ..Default::default()
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime
        .block_on(source.demote_volume_within(interrupted, WITHIN))
        .unwrap();
    let problem = wait_for_problem(&regions.mirror, "no-writer");
    let line = problem["commands"][0]["line"].as_str().unwrap();
    let words: Vec<_> = line.split(' ').skip(1).collect();
    let admin = [
        "--source-token-file",
        regions.source.token_file.to_str().unwrap(),
    ];
    regions.mirror.run(&[&words[..], &admin].concat()).success();
    wait_for_health(&regions.mirror);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_recovered_region_gets_its_tokens_back_beside_its_mirrors_and_is_followed_again() {
    let east = one_node();
    east.format_file("east", &[]);
    let mut west = mirror_of(&east, &east.url(), 1, &[]);
    west.format_file(VOLUME, &[BACKUP]);
    let replication = token(&west, "north", &["--for", "replication"]);
    let (url, replication) = (west.volume_url(VOLUME), replication.to_str().unwrap());
    let flags = ["--mirror-of", &url, "--mirror-token-file", replication];
    let north = Cluster::with_dirs(1, |_, _| None, &flags);
    write(&west, 1);
    on(&west, "backup mark", &["last"]).success();
    // The mark is itself a commit, which the backup must have too.
    let marked = std::time::SystemTime::now();
    wait_for("the backup of the last commit", WITHIN, || {
        let status = on(&west, "backup status", &["--json"]).success().json();
        let point = humantime::parse_rfc3339(status[0]["recovery_point"].as_str()?).unwrap();
        (point > marked).then_some(())
    });
    let bucket = west.directory.join("bucket");
    catch_up(&west, &north, VOLUME);

    west.wipe();
    catch_up(&east, &west, "east");
    west.run(&["backup", "recover", &west.url(), bucket.to_str().unwrap()])
        .success();
    write(&west, 2);
    assert_mirror_equal(&west, &north, VOLUME);
    wait_for_health(&north);
}

#[test]
fn a_follower_that_was_restored_from_an_image_catches_up() {
    // The leader must stay, because a new one knows nothing of what the follower had acknowledged.
    let timers = ["--election-min", "3s", "--election-max", "4s"];
    let mut cluster = Cluster::with_dirs(3, |_, _| None, &timers);
    cluster.format_file(VOLUME, &[]);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    take_image(&mut cluster, follower);
    on(&cluster, "config", &["--capacity", "5G"]).success();
    cluster.assert_replicas_equal(VOLUME);
    restore_image(&mut cluster, follower);
    wait_for_health(&cluster);
    cluster.assert_replicas_equal(VOLUME);
    cluster.kill_node(3 - leader - follower);
    on(&cluster, "config", &["--capacity", "6G"]).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_source_without_a_backup_that_was_restored_misleads_no_cache_and_no_mirror() {
    let (mut regions, cache) = (Regions::start(1), scratch());
    let cached = |cluster: &Cluster| Mount::with_cache(cluster, VOLUME, Some(cache.path()), &[]);
    take_image(&mut regions.source, 0);
    write(&regions.source, 1);
    assert_has(cached(&regions.source), &[1]);
    catch_up(&regions.source, &regions.mirror, VOLUME);
    regions.mirror.stop_node(0);
    let forgotten = regions.objects("source");
    let lost_at = std::time::Instant::now();
    restore_image(&mut regions.source, 0);
    // Commit times within a second of each other do not tell two histories apart.
    std::thread::sleep(Duration::from_millis(1100).saturating_sub(lost_at.elapsed()));

    for seed in [2, 3] {
        write(&regions.source, seed);
    }
    assert_eq!(regions.objects("source").len(), forgotten.len() + 2);
    assert_has(cached(&regions.source), &[2, 3]);

    regions.mirror.start_node(0);
    let status = wait_for_status(&regions.mirror, VOLUME, "a verdict", |it| {
        it["doing"] == "refused" || it["doing"] == "stopped"
    });
    assert_eq!(status["doing"], "refused", "{status}");
    assert_has(regions.mirror.mount(VOLUME), &[1]);
    wait_for_problem(&regions.source, "slot");
    let problem = wait_for_problem(&regions.mirror, "mirror");
    assert!(
        problem["commands"].to_string().contains("mirror reload"),
        "{problem}"
    );
    on(&regions.mirror, "mirror reload", &[]).success();
    wait_for_health(&regions.mirror);
    assert_mirror_equal(&regions.source, &regions.mirror, VOLUME);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_follows_a_failover_without_waiting_for_its_uploads_to_the_lost_bucket() {
    let (s3, mut source, replica) = (OddS3::start(&[]), one_node(), scratch());
    let (url, bucket) = (source.volume_url(VOLUME), s3.url("data"));
    let keys = [
        "--access-key",
        "key",
        "--secret-key",
        "secret",
        "--no-backup",
    ];
    source
        .run(&[&["format", &url, "--bucket", &bucket], &keys[..]].concat())
        .success();
    let mirror = mirror_of(&source, &source.url(), 1, &[]);
    catch_up(&source, &mirror, VOLUME);
    give_bucket(&mirror, VOLUME, replica.path(), &[]).success();
    let both = [(&source, VOLUME), (&mirror, VOLUME)];
    let mount = Mount::of_all(&both, &["--io-timeout", "10m"]);
    let mut stuck = fs::File::create(mount.join("stuck")).unwrap();
    stuck.sync_all().unwrap();
    catch_up(&source, &mirror, VOLUME);

    s3.gate(|_, _| Some((503, "ServiceUnavailable")));
    let writer = std::thread::spawn(move || {
        stuck.write_all(&noise(1 << 20, 1))?;
        stuck.sync_all()
    });
    wait_for("the upload", WITHIN, || {
        let heads = s3.take_heads();
        heads
            .iter()
            .any(|it| it.starts_with("PUT /data/photos/00/"))
            .then_some(())
    });
    source.kill_node(0);
    on(&mirror, "mirror promote", FORCED).success();
    let path = mount.join("2");
    let other = std::thread::spawn(move || store(&path, 2));
    wait_for("both writers", WITHIN, || {
        (other.is_finished() && writer.is_finished()).then_some(())
    });
    other.join().unwrap();
    // A forced promotion discards what was not committed, and must say so.
    assert!(writer.join().unwrap().is_err());
    assert_has(mirror.mount(VOLUME), &[2]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_promoted_region_that_is_restored_to_its_time_as_a_mirror_loses_nothing() {
    let mut regions = with_replica();
    take_image(&mut regions.mirror, 0);
    on(&regions.mirror, "mirror promote", &[]).success();
    let (url, token) = (
        regions.mirror_url(),
        regions.mirror.token_file.to_str().unwrap(),
    );
    on(
        &regions.source,
        "mirror rejoin",
        &["--of", &url, "--of-token-file", token],
    )
    .success();
    write(&regions.mirror, 1);
    catch_up(&regions.mirror, &regions.source, VOLUME);
    restore_image(&mut regions.mirror, 0);

    let (former, restored) = (&regions.source, &regions.mirror);
    wait_for_problem(former, "no-writer");
    let problem = wait_for_problem(restored, "no-writer");
    let line = problem["commands"][0]["line"].as_str().unwrap();
    restored
        .run(&Vec::from_iter(line.split(' ').skip(1)))
        .success();
    assert_has(restored.mount(VOLUME), &[1]);
    assert_mirror_equal(restored, former, VOLUME);
}
