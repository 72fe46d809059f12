//! An old source comes back as a mirror of its successor: with what changed since, if that began just where it ended; else with a
//! copy, and it says why.

use crate::support;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use support::mirror::{
    assert_mirror_equal, catch_up, give_bucket, mirror_of, mirror_status, wait_complete,
    wait_for_status,
};
use support::{Cluster, Load, Mount, scratch, wait_for};

const VOLUME: &str = "both";

/// Synced, and of bytes that don't pack.
fn write(path: &Path, length: usize) {
    let bytes = support::noise(length, length as u64);
    let mut file = File::create(path).unwrap();
    file.write_all(&bytes).unwrap();
    file.sync_all().unwrap();
}

/// From now on its nodes mirror `successor`, as far as they don't write themselves.
fn follow(old: &mut Cluster, successor: &Cluster) {
    let flags = ["--mirror-of", &successor.url()];
    old.flags.extend(flags.map(str::to_owned));
    for index in 0..old.nodes.len() {
        old.stop_node(index);
        old.start_node(index);
    }
}

fn promote(region: &Cluster) {
    let url = region.volume_url(VOLUME);
    region.run(&["mirror", "promote", &url]).success();
}

/// What the command says.
fn rejoin(old: &Cluster, successor: &Cluster) -> Value {
    let (here, there) = (old.volume_url(VOLUME), successor.volume_url(VOLUME));
    let file = old.directory.join("tail.json");
    let file = file.to_str().unwrap();
    let ask = [
        "mirror", "rejoin", &here, "--of", &there, "--export", file, "--json",
    ];
    old.run(&ask).success().json()
}

/// Waits until the old source has everything; how it came to that.
fn followed(old: &Cluster, successor: &Cluster) -> Value {
    wait_for_status(old, VOLUME, "its following", |status| {
        status["doing"] == "following"
    });
    assert_mirror_equal(successor, old, VOLUME);
    mirror_status(old, VOLUME).unwrap()
}

/// Entries and bytes alone brought it there.
fn assert_went_on(status: &Value) {
    assert!(status["load_reason"].is_null(), "{status}");
    assert_eq!(status["load_bytes"], 0, "{status}");
    assert!(status["replayed"].as_u64() > Some(0), "{status}");
}

#[test]
#[ignore = "needs root and FUSE"]
fn regions_take_turns_and_only_what_changed_crosses_the_link() {
    support::always_upload();
    let mut here = Cluster::with_dirs(1, |_, _| None, &[]);
    here.format_file(VOLUME, &[]);
    let written = here.mount(VOLUME);
    // Inline: their bytes are in the records.
    for number in 0..400 {
        write(&written.join(format!("many-{number}")), 4000 - number);
    }
    write(&written.join("open"), 100_000);
    write(&written.join("overwritten"), 100_000);
    let there = mirror_of(&here, &here.url(), 1, &[]);
    // It follows whichever region writes, and loads once.
    let third = mirror_of(&here, &here.url(), 1, &[]);
    catch_up(&here, &there, VOLUME);
    catch_up(&here, &third, VOLUME);
    let open = File::open(written.join("open")).unwrap();
    let mut before = vec![0; 100_000];
    open.read_exact_at(&mut before, 0).unwrap();

    promote(&there);
    let now = there.mount(VOLUME);
    fs::remove_file(now.join("open")).unwrap();
    write(&now.join("overwritten"), 70_000);
    write(&now.join("created"), 50_000);
    fs::rename(now.join("many-1"), now.join("renamed")).unwrap();
    follow(&mut here, &there);
    assert_eq!(rejoin(&here, &there)["divergent_entries"], 0);
    let status = followed(&here, &there);
    assert_went_on(&status);
    let changed = status["stream_bytes"].as_u64().unwrap();
    // Until the other region has found out that nobody of this one comes back.
    let mut after = vec![0; 100_000];
    match open.read_exact_at(&mut after, 0) {
        Ok(()) => assert!(after == before),
        Err(error) => assert_eq!(error.raw_os_error(), Some(libc::ESTALE), "{error}"),
    }
    wait_for("the changes to be seen", Duration::from_secs(30), || {
        let seen = !written.join("open").exists() && written.join("renamed").exists();
        seen.then_some(())
    });
    drop(open);
    written.unmount();
    now.unmount();

    // Back, and again: whoever was the source is a mirror without a copy, each time.
    for round in 0..3 {
        let (old, new) = match round % 2 {
            0 => (&there, &here),
            _ => (&here, &there),
        };
        promote(new);
        let mount = new.mount(VOLUME);
        write(&mount.join(format!("round-{round}")), 20_000);
        fs::remove_file(mount.join(format!("many-{}", 10 + round))).unwrap();
        mount.unmount();
        assert_eq!(rejoin(old, new)["divergent_entries"], 0);
        assert_went_on(&followed(old, new));
        // What each had kept for the other when that was its mirror is not kept any more.
        let slots = |region: &Cluster| {
            let url = region.volume_url(VOLUME);
            let listed = region.run(&["mirror", "list", &url, "--json"]);
            listed.success().json().as_array().unwrap().len()
        };
        wait_for("the third region's move", Duration::from_secs(60), || {
            (slots(new) == 2 && slots(old) == 0).then_some(())
        });
    }
    assert_mirror_equal(&here, &third, VOLUME);
    let status = mirror_status(&third, VOLUME).unwrap();
    assert_eq!(status["loads"], 1, "{status}");

    // What a copy takes.
    let url = there.volume_url(VOLUME);
    there.run(&["mirror", "reload", &url]).success();
    let status = wait_for_status(&there, VOLUME, "a copy", |status| {
        status["doing"] == "following" && status["load_reason"].is_string()
    });
    let copied = status["load_bytes"].as_u64().unwrap();
    println!("{changed} bytes crossed the link for what changed, {copied} for a copy");
    assert!(changed * 10 < copied, "{changed} of {copied}");
}

#[test]
#[ignore = "needs root and FUSE"]
fn writers_go_along_to_the_other_region_and_back() {
    let mut here = Cluster::with_dirs(1, |_, _| None, &[]);
    here.format_file(VOLUME, &[]);
    let there = mirror_of(&here, &here.url(), 1, &[]);
    catch_up(&here, &there, VOLUME);
    let mount = Mount::of_all(&[(&here, VOLUME), (&there, VOLUME)], &[]);
    let mut locked = File::create(mount.join("locked")).unwrap();
    locked.try_lock().unwrap();
    let within = Duration::from_secs(60);
    let load = Load::start(&mount.path, 4);
    load.wait_for_more(50, within);
    promote(&there);
    load.wait_for_more(50, within);
    follow(&mut here, &there);
    assert_eq!(rejoin(&here, &there)["divergent_entries"], 0);
    wait_for_status(&here, VOLUME, "its following", |status| {
        status["doing"] == "following"
    });
    promote(&here);
    load.wait_for_more(50, within);
    locked.write_all(b"by the same session").unwrap();
    locked.sync_all().unwrap();
    let acknowledged = load.stop();
    acknowledged.assert_no_errors();
    let other = here.mount(VOLUME);
    acknowledged.verify(&other.path);
    let theirs = File::open(other.join("locked")).unwrap();
    assert!(theirs.try_lock().is_err(), "the lock did not come along");
    drop((locked, theirs));
    mount.unmount();
    other.unmount();
}

/// Objects in a region's bucket.
fn objects(bucket: &Path) -> BTreeMap<PathBuf, u64> {
    let below = |path: &Path| fs::read_dir(path).unwrap().map(|it| it.unwrap().path());
    let groups = below(&bucket.join(VOLUME)).filter(|path| path.is_dir());
    let objects = groups.flat_map(|group| below(&group).collect::<Vec<_>>());
    let objects = objects.map(|path| {
        let name = path.strip_prefix(bucket).unwrap().to_owned();
        (name, path.metadata().unwrap().len())
    });
    objects.collect()
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_bucket_of_before_is_not_looked_through_and_what_was_dead_leaves_it() {
    support::always_upload();
    let mut here = Cluster::with_dirs(1, |_, _| None, &[]);
    here.format_file(VOLUME, &["--deletion-grace", "0s", "--trash-days", "0"]);
    let buckets = scratch();
    let (ours, theirs) = (here.directory.join("bucket"), buckets.path().join("there"));
    // What dies stays where it is.
    let written = Mount::of(&here, VOLUME, &["--no-bgjob"]);
    for number in 0..10 {
        write(&written.join(format!("file-{number}")), 50_000 + number);
    }
    let there = mirror_of(&here, &here.url(), 1, &[]);
    catch_up(&here, &there, VOLUME);
    give_bucket(&there, VOLUME, &theirs, &[]).success();
    let far = there.volume_url(VOLUME);
    there.run(&["mirror", "worker", &far, "--once"]).success();
    wait_complete(&here, &there, VOLUME);
    let all = objects(&ours);
    fs::remove_file(written.join("file-3")).unwrap();
    written.unmount();
    catch_up(&here, &there, VOLUME);
    assert_eq!(objects(&ours), all);

    promote(&there);
    let now = there.mount(VOLUME);
    write(&now.join("new"), 80_000);
    fs::remove_file(now.join("file-4")).unwrap();
    now.unmount();
    follow(&mut here, &there);
    rejoin(&here, &there);
    assert_went_on(&followed(&here, &there));
    let near = here.volume_url(VOLUME);
    let worker = ["mirror", "worker", &near, "--once", "--json"];
    let worker = here.run(&worker).success().json();
    wait_complete(&there, &here, VOLUME);
    let new = objects(&ours);
    let new: Vec<u64> = new
        .iter()
        .filter(|(name, _)| !all.contains_key(*name))
        .map(|(_, length)| *length)
        .collect();
    assert_eq!(new.len(), 1);
    assert_eq!(worker["found_segments"], 0, "nothing was there: {worker}");
    assert_eq!(worker["copied_segments"], new.len(), "{worker}");
    assert_eq!(worker["pulled_bytes"], new.iter().sum::<u64>(), "{worker}");
    // Both files that were removed, the one here and the one there, are the mirror's own mounts' to clean up.
    let seen = here.mount(VOLUME);
    wait_for("deletions", Duration::from_secs(60), || {
        (objects(&ours).len() == all.len() + new.len() - 2).then_some(())
    });
    for number in [0, 9] {
        let read = fs::read(seen.join(format!("file-{number}"))).unwrap();
        assert_eq!(read.len(), 50_000 + number);
    }
    seen.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_region_is_not_destroyed_while_the_other_reads_from_its_bucket() {
    support::always_upload();
    let mut here = Cluster::with_dirs(1, |_, _| None, &[]);
    here.format_file(VOLUME, &[]);
    let buckets = scratch();
    let (ours, theirs) = (here.directory.join("bucket"), buckets.path().join("there"));
    let written = here.mount(VOLUME);
    write(&written.join("file"), 50_000);
    written.unmount();
    let there = mirror_of(&here, &here.url(), 1, &[]);
    catch_up(&here, &there, VOLUME);
    give_bucket(&there, VOLUME, &theirs, &[]).success();
    promote(&there);
    follow(&mut here, &there);
    rejoin(&here, &there);
    followed(&here, &there);

    let (near, far) = (here.volume_url(VOLUME), there.volume_url(VOLUME));
    let destroy = ["destroy", &near, "--yes"];
    here.run(&destroy).failure(1, "1 are not copied yet");
    there.run(&["mirror", "worker", &far, "--once"]).success();
    here.run(&destroy).success();
    assert!(objects(&ours).is_empty());
    let seen = there.mount(VOLUME);
    assert_eq!(fs::read(seen.join("file")).unwrap().len(), 50_000);
    seen.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_copy_is_loaded_when_the_log_was_trimmed_meanwhile() {
    let settings = scratch();
    let config = settings.path().join("meta.toml");
    let text = "[log]\nentries_min = 50\nentries_max = 100\nbytes_max = \"200K\"\n";
    fs::write(&config, text).unwrap();
    let mut here = Cluster::with_dirs(1, |_, _| None, &[]);
    here.format_file(VOLUME, &[]);
    let flags = ["--config", config.to_str().unwrap()];
    let there = mirror_of(&here, &here.url(), 1, &flags);
    catch_up(&here, &there, VOLUME);
    promote(&there);
    let index = |name: &str| {
        let status = there.run(&["raft", "status", &there.url(), "--json"]);
        status.success().json()["nodes"][0][name].as_u64()
    };
    let promoted = index("applied_index").unwrap();
    let now = there.mount(VOLUME);
    let mut files = 0;
    wait_for("trimming", Duration::from_secs(120), || {
        for _ in 0..50 {
            write(&now.join(format!("file-{files}")), 900);
            files += 1;
        }
        (index("purged_index") > Some(promoted)).then_some(())
    });
    now.unmount();
    follow(&mut here, &there);
    assert_eq!(rejoin(&here, &there)["divergent_entries"], 0);
    let status = followed(&here, &there);
    let why = status["load_reason"].as_str().unwrap();
    assert!(why.contains("no longer reaches back"), "{status}");
    assert!(status["load_bytes"].as_u64() > Some(0), "{status}");
}

#[test]
#[ignore = "needs root and FUSE"]
fn three_nodes_go_on_whichever_of_them_dies() {
    let mut here = Cluster::start();
    here.format_file(VOLUME, &[]);
    let written = here.mount(VOLUME);
    for number in 0..50 {
        write(&written.join(format!("file-{number}")), 3000 + number);
    }
    written.unmount();
    let there = mirror_of(&here, &here.url(), 1, &[]);
    catch_up(&here, &there, VOLUME);
    promote(&there);
    let now = there.mount(VOLUME);
    for number in 0..50 {
        fs::remove_file(now.join(format!("file-{number}"))).unwrap();
        write(&now.join(format!("new-{number}")), 3000 + number);
    }
    follow(&mut here, &there);
    let leader = here.leader();
    rejoin(&here, &there);
    // Before, in or after the entry that makes it a mirror.
    here.kill_node(leader);
    write(&now.join("last"), 100);
    wait_for_status(&here, VOLUME, "its following", |status| {
        status["doing"] == "following"
    });
    here.start_node(leader);
    assert_went_on(&followed(&here, &there));
    for node in &here.nodes {
        let log = node.process.as_ref().unwrap().log();
        assert!(!log.contains("loading a copy"), "{log}");
    }
    now.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_promotion_by_force_that_lost_nothing_needs_no_copy_either() {
    let mut here = Cluster::with_dirs(1, |_, _| None, &[]);
    here.format_file(VOLUME, &[]);
    let written = here.mount(VOLUME);
    write(&written.join("old"), 50_000);
    // Nothing is left that would be ended, and logged, when it is started again.
    written.unmount();
    let there = mirror_of(&here, &here.url(), 1, &[]);
    catch_up(&here, &there, VOLUME);
    here.kill_node(0);
    let url = there.volume_url(VOLUME);
    let force = ["--force", "--i-know-the-source-is-dead"];
    let ask = [&["mirror", "promote", &url], &force[..]].concat();
    there.run(&ask).success();
    let now = there.mount(VOLUME);
    write(&now.join("new"), 50_000);
    follow(&mut here, &there);
    assert_eq!(rejoin(&here, &there)["divergent_entries"], 0);
    assert_went_on(&followed(&here, &there));
    now.unmount();
}
