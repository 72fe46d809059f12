//! Small synced writes that a mirror has applied survive the loss of the source and its bucket.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use crate::mount::appends::places;
use crate::support::mirror::{
    Regions, VOLUME, assert_mirror_equal, catch_up, mirror_of, tree, wait_for_status,
};
use crate::support::{Cluster, Disk, Mount, noise, scratch, wait_for};

const RECORD: usize = 700;

/// The mirror has a replica bucket, but nobody copies into it.
fn regions(mirror_nodes: usize, format: &[&str]) -> Regions {
    let source = Cluster::with_dirs(1, |_, _| None, &[]);
    let mirror = mirror_of(&source, &source.url(), mirror_nodes, &[]);
    regions_of(source, mirror, format)
}

fn regions_of(source: Cluster, mirror: Cluster, format: &[&str]) -> Regions {
    let regions = Regions {
        mirror,
        source,
        buckets: scratch(),
    };
    let (url, bucket) = (regions.source.volume_url(VOLUME), regions.bucket("source"));
    let mut command = vec!["format", &url, "--bucket", bucket.to_str().unwrap()];
    command.extend(["--no-backup", "--trash-days", "0"]);
    command.extend(format);
    regions.source.run(&command).success();
    catch_up(&regions.source, &regions.mirror, VOLUME);
    regions.give_bucket(&[]).success();
    regions.complete();
    regions
}

/// A mount that neither compacts nor uploads a write before it is synced.
fn mount(cluster: &Cluster, key: &[&str]) -> Mount {
    let mut flags = vec!["--no-bgjob", "--flush-age", "60s"];
    flags.extend(key);
    Mount::of(cluster, VOLUME, &flags)
}

fn append_synced(path: &Path, data: &[u8]) {
    let mut file = File::options()
        .append(true)
        .create(true)
        .open(path)
        .unwrap();
    for record in data.chunks(RECORD) {
        file.write_all(record).unwrap();
        file.sync_data().unwrap();
    }
}

/// Moves the inline data to the bucket, and rewrites sparse segments.
fn compact(cluster: &Cluster, key: &[&str]) {
    let url = cluster.volume_url(VOLUME);
    let mut command = vec!["compact", &url, "--live-percent", "99"];
    command.extend(key);
    cluster.run(&command).success();
}

fn kept_bytes(regions: &Regions) -> u64 {
    regions.copies()["kept_inline_bytes"].as_u64().unwrap()
}

/// Destroys the source region, and promotes the mirror. Only these files may be incomplete.
fn fail_over(regions: &mut Regions, mut writer: Mount, incomplete: &[&str]) {
    regions.source.kill_node(0);
    writer.process.kill();
    fs::rename(regions.bucket("source"), regions.bucket("lost")).unwrap();
    fs::create_dir(regions.bucket("source")).unwrap();
    let url = regions.mirror_url();
    let promote = [
        "mirror",
        "promote",
        &url,
        "--force",
        "--i-know-the-source-is-dead",
        "--json",
    ];
    for more in [&["--dry-run"][..], &[]] {
        let command = [&promote[..], more].concat();
        let report = regions.mirror.run(&command).success().json();
        assert_eq!(
            report["incomplete_file_names"],
            serde_json::json!(incomplete),
            "{report}"
        );
    }
    assert_eq!(kept_bytes(regions), 0);
}

fn lose_the_source_bucket(mirror_nodes: usize, format: &[&str], key: &[&str]) {
    let mut regions = regions(mirror_nodes, format);
    let writer = mount(&regions.source, key);
    let files = writer.join("files");
    fs::create_dir_all(files.join("db")).unwrap();
    for (name, length) in [("db/tiny", 100), ("db/table", 9000), ("db/cut", 12_000)] {
        append_synced(&files.join(name), &noise(length, length as u64));
    }
    compact(&regions.source, key);

    // The moved data is compacted again, cloned, and partly overwritten.
    let open = |name: &str| File::options().write(true).open(files.join(name)).unwrap();
    open("db/cut").set_len(5001).unwrap();
    compact(&regions.source, key);
    let url = regions.source.volume_url(VOLUME);
    regions
        .source
        .run(&["clone", &url, "files/db", "files/clone"])
        .success();
    let table = open("db/table");
    table.write_all_at(b"overwritten", 5000).unwrap();
    table.sync_data().unwrap();
    drop(table);

    // A log has moved records, inline records, and records that may not have reached the mirror.
    let log = noise(1000 * RECORD, 1);
    let (moved, applied) = (15 * RECORD, 20 * RECORD);
    append_synced(&writer.join("log"), &log[..moved]);
    compact(&regions.source, key);
    append_synced(&writer.join("log"), &log[moved..applied]);
    let expected = tree(&files);
    assert!(expected.contains_key(Path::new("clone/table")));
    assert_mirror_equal(&regions.source, &regions.mirror, VOLUME);
    assert!(kept_bytes(&regions) > 0);
    assert!(regions.objects("mirror").is_empty());
    let mut file = File::options()
        .append(true)
        .open(writer.join("log"))
        .unwrap();
    let (rest, (synced, syncs)) = (log.slice(applied..), mpsc::channel());
    let syncing = std::thread::spawn(move || {
        // The writes are tiny, so that the file stays below its limit and nothing is uploaded.
        for record in rest.chunks(10) {
            file.write_all(record)?;
            file.sync_data()?;
            synced.send(()).unwrap();
        }
        std::io::Result::Ok(())
    });
    assert_eq!(syncs.iter().take(10).count(), 10);
    fail_over(&mut regions, writer, &[]);
    assert!(syncing.join().unwrap().is_err());

    let check = || {
        let reader = mount(&regions.mirror, key);
        assert_eq!(tree(&reader.join("files")), expected);
        let found = fs::read(reader.join("log")).unwrap();
        assert!(found.len() >= applied && log.starts_with(&found));
        reader.unmount();
        regions
            .mirror
            .run(&["fsck", &regions.mirror_url()])
            .success();
    };
    check();
    compact(&regions.mirror, key);
    assert!(!regions.objects("mirror").is_empty());
    check();
    regions.mirror.assert_replicas_equal(VOLUME);
}

#[test]
#[ignore = "needs root and FUSE"]
fn synced_writes_and_their_clones_survive_the_source_bucket_without_a_worker() {
    lose_the_source_bucket(3, &[], &[]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn encrypted_writes_survive_although_the_promotion_has_no_key() {
    let directory = scratch();
    let passphrase = directory.path().join("passphrase");
    fs::write(&passphrase, "correct horse battery staple\n").unwrap();
    fs::set_permissions(&passphrase, Permissions::from_mode(0o600)).unwrap();
    let format = [
        "--encrypt",
        "--passphrase-file",
        passphrase.to_str().unwrap(),
    ];
    lose_the_source_bucket(1, &format, &format[1..]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn inline_data_is_kept_across_a_restart_until_its_segment_is_copied() {
    let mut regions = regions(1, &[]);
    let writer = mount(&regions.source, &[]);
    let log = noise(20 * RECORD, 2);
    let (first, second) = log.split_at(10 * RECORD);
    let write = |regions: &Regions, records: &[u8]| {
        append_synced(&writer.join("log"), records);
        compact(&regions.source, &[]);
        catch_up(&regions.source, &regions.mirror, VOLUME);
        assert!(kept_bytes(regions) > 0);
    };
    write(&regions, first);
    regions.worker(&[]).success();
    assert_eq!(kept_bytes(&regions), 0);

    write(&regions, second);
    regions.mirror.kill_node(0);
    regions.mirror.start_node(0);
    catch_up(&regions.source, &regions.mirror, VOLUME);
    fail_over(&mut regions, writer, &[]);
    let reader = mount(&regions.mirror, &[]);
    assert!(fs::read(reader.join("log")).unwrap() == log);
    reader.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_reload_waits_until_the_inline_data_that_it_discards_is_in_the_replica_bucket() {
    let source = Cluster::with_dirs(1, |_, _| None, &[]);
    let mirror = mirror_of(&source, &source.url(), 1, &["--mirror-log-cap", "1M"]);
    let mut regions = regions_of(source, mirror, &[]);
    let writer = mount(&regions.source, &[]);
    let data = noise(30_000, 5);
    append_synced(&writer.join("kept"), &data);
    compact(&regions.source, &[]);
    let growing = [("tiny", 100), ("log", 6000)];
    for (name, length) in growing {
        append_synced(&writer.join(name), &data[..length]);
    }
    catch_up(&regions.source, &regions.mirror, VOLUME);
    regions.mirror.stop_node(0);

    // The mirror misses two moves, and the compaction of the data that it keeps.
    for (name, length) in growing {
        append_synced(&writer.join(name), &data[length..9000]);
        compact(&regions.source, &[]);
    }
    let kept = File::options()
        .write(true)
        .open(writer.join("kept"))
        .unwrap();
    kept.set_len(9000).unwrap();
    kept.sync_all().unwrap();
    drop(kept);
    compact(&regions.source, &[]);
    let filler = File::create(writer.join("filler")).unwrap();
    let url = regions.source.volume_url(VOLUME);
    wait_for("the loss of the slot", Duration::from_secs(60), || {
        filler.write_all_at(&noise(100_000, 6), 0).unwrap();
        filler.sync_data().unwrap();
        let slots = regions.source.run(&["mirror", "list", &url, "--json"]);
        (slots.success().json()[0]["state"] == "invalid").then_some(())
    });
    drop(filler);
    writer.unmount();

    let (bucket, lost) = (regions.bucket("source"), regions.bucket("lost"));
    fs::rename(bucket.join(VOLUME), &lost).unwrap();
    regions.mirror.start_node(0);
    wait_for_status(&regions.mirror, VOLUME, "the wait", |it| {
        it["doing"] == "waiting" && it["detail"].to_string().contains("the source bucket")
    });
    fs::rename(&lost, bucket.join(VOLUME)).unwrap();
    catch_up(&regions.source, &regions.mirror, VOLUME);

    regions.source.kill_node(0);
    fs::rename(bucket.join(VOLUME), &lost).unwrap();
    let url = regions.mirror_url();
    let promote = [
        "mirror",
        "promote",
        &url,
        "--force",
        "--i-know-the-source-is-dead",
    ];
    regions.mirror.run(&promote).success();
    let reader = mount(&regions.mirror, &[]);
    // The mirror never had the later appends, so only a worker would have copied them.
    for (name, length) in growing.into_iter().chain([("kept", 9000)]) {
        let path = reader.join(name);
        let file = File::options().write(true).open(&path).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 9000, "{name}");
        file.set_len(length as u64).unwrap();
        assert!(fs::read(path).unwrap() == data[..length], "{name}");
    }
    reader.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn kept_data_is_restored_from_a_segment_that_also_has_uploaded_data() {
    let mut regions = regions(1, &[]);
    let writer = mount(&regions.source, &[]);
    let data = noise(300_000, 3);
    for (name, length) in [("kept", 30_000), ("uploaded", data.len())] {
        let mut file = File::create(writer.join(name)).unwrap();
        file.write_all(&data[..length]).unwrap();
        file.sync_data().unwrap();
    }
    compact(&regions.source, &[]);
    for name in ["kept", "uploaded"] {
        let file = File::options().write(true).open(writer.join(name)).unwrap();
        file.set_len(9000).unwrap();
        file.sync_all().unwrap();
    }
    compact(&regions.source, &[]);
    let segment = |path: &str| places(&regions.source, VOLUME, path)[0].0;
    assert_eq!(segment("/kept"), segment("/uploaded"));
    catch_up(&regions.source, &regions.mirror, VOLUME);
    fail_over(&mut regions, writer, &["/uploaded"]);
    let reader = mount(&regions.mirror, &[]);
    assert!(fs::read(reader.join("kept")).unwrap() == data[..9000]);
    reader.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn replay_waits_until_kept_data_is_copied_and_leaves_space_for_other_volumes() {
    let disk = Disk::new(320);
    let source = Cluster::with_dirs(1, |_, _| None, &[]);
    let (url, token) = (source.url(), source.token_file.to_str().unwrap());
    let flags = ["--mirror-of", &url, "--mirror-token-file", token];
    let place = |_: u64, _: &Path| Some(disk.path().join("node"));
    let mirror = Cluster::with_dirs(1, place, &flags);
    let regions = regions_of(source, mirror, &[]);
    let writer = mount(&regions.source, &[]);
    for seed in 0..12 {
        let mut log = File::create(writer.join(seed.to_string())).unwrap();
        for record in noise(1 << 20, seed).chunks(64 << 10) {
            log.write_all(record).unwrap();
            log.sync_data().unwrap();
        }
        compact(&regions.source, &[]);
    }
    writer.unmount();
    catch_up(&regions.source, &regions.mirror, VOLUME);
    regions.mirror.format_file("own", &[]);

    let found = nix::sys::statvfs::statvfs(disk.path()).unwrap();
    let free = i64::try_from(found.blocks_available() * found.fragment_size()).unwrap();
    let filler = File::create(disk.path().join("filler")).unwrap();
    let reserve = found.blocks() * found.fragment_size() / 8;
    let left = i64::try_from(reserve + kept_bytes(&regions) * 3 / 4).unwrap();
    nix::fcntl::posix_fallocate(&filler, 0, free - left).unwrap();
    drop(filler);
    wait_for_status(&regions.mirror, VOLUME, "replay to wait", |status| {
        status["doing"] == "waiting"
    });
    let writer = mount(&regions.source, &[]);
    fs::create_dir(writer.join("later")).unwrap();
    writer.unmount();
    assert!(kept_bytes(&regions) > 0);
    let own = regions.mirror.mount("own");
    append_synced(&own.join("log"), &noise(20 * RECORD, 4));
    own.unmount();
    wait_for("the source's warning", Duration::from_secs(30), || {
        let status = regions.source.run(&["status", &url]).out;
        status.contains("does not advance").then_some(())
    });

    regions.worker(&[]).success();
    assert_eq!(kept_bytes(&regions), 0);
    catch_up(&regions.source, &regions.mirror, VOLUME);
}
