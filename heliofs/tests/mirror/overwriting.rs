//! A file is overwritten faster than its versions can be copied to the mirror's bucket: what is complete there moves on all the
//! same.

use crate::support;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use support::mirror::{Regions, VOLUME, catch_up, mirror_status, tree};
use support::{Mount, short_or_long, wait_for};

/// Of the file that is overwritten; one request of the kernel, so that no flush finds a part of a version.
const HOT_BYTES: usize = 100_000;

/// What may be copied in a second: four versions.
const COPY_LIMIT: &str = "400K";

/// Overwrites one file, syncs, and begins again, until it is dropped.
struct Overwriter {
    stop: Arc<AtomicBool>,
    /// Held while a version is written.
    turn: Arc<Mutex<()>>,
    versions: Arc<AtomicU32>,
    thread: Option<JoinHandle<()>>,
}

impl Overwriter {
    fn start(path: &Path) -> Self {
        let file = File::create(path).unwrap();
        let (stop, turn, versions) = <(Arc<AtomicBool>, Arc<Mutex<()>>, Arc<AtomicU32>)>::default();
        let thread = std::thread::spawn({
            let (stop, turn, versions) = (stop.clone(), turn.clone(), versions.clone());
            move || {
                while !stop.load(Ordering::Relaxed) {
                    // Even with this pause, versions come many times faster than they may be copied.
                    std::thread::sleep(Duration::from_millis(short_or_long(25, 0)));
                    let _turn = turn.lock().unwrap();
                    let version = versions.load(Ordering::Relaxed) + 1;
                    file.write_all_at(&content(version), 0).unwrap();
                    file.sync_all().unwrap();
                    versions.store(version, Ordering::Relaxed);
                }
            }
        });
        Self {
            stop,
            turn,
            versions,
            thread: Some(thread),
        }
    }

    fn versions(&self) -> u32 {
        self.versions.load(Ordering::Relaxed)
    }
}

impl Drop for Overwriter {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let ended = self.thread.take().unwrap().join();
        assert!(ended.is_ok() || std::thread::panicking(), "a write failed");
    }
}

fn content(version: u32) -> Vec<u8> {
    version.to_le_bytes().repeat(HOT_BYTES / 4)
}

#[test]
#[ignore = "needs root and FUSE"]
fn what_is_complete_moves_on_while_a_file_is_overwritten_faster_than_it_is_copied() {
    support::always_upload();
    let mut regions = Regions::start(3);
    let written = Mount::of(&regions.source, VOLUME, &["--no-bgjob"]);
    // Deletes at the source what is dead as soon as it may.
    let cleaner = regions.source.mount(VOLUME);
    for number in 0..20 {
        let mut file = File::create(written.join(format!("cold-{number}"))).unwrap();
        file.write_all(&vec![number; 150_000]).unwrap();
        file.sync_all().unwrap();
    }
    let overwriter = Overwriter::start(&written.join("hot"));
    catch_up(&regions.source, &regions.mirror, VOLUME);
    regions.give_bucket(&["--copy-limit", COPY_LIMIT]).success();
    let copier = Mount::of(&regions.mirror, VOLUME, &[]);

    let mut complete = BTreeSet::new();
    for round in 0..5 {
        let leader = regions.mirror.leader();
        if round == 2 {
            // Whoever leads next goes on with the same position.
            regions.mirror.kill_node(leader);
        }
        // Of a moment at which versions wait to be copied, and will be gone before they are.
        regions.complete();
        let status = mirror_status(&regions.mirror, VOLUME).unwrap();
        assert_eq!(status["bucket"]["quarantined_segments"], 0, "{status}");
        let at = status["complete"].as_str().unwrap().strip_prefix("0:");
        complete.insert(at.unwrap().parse::<u64>().unwrap());
        if round == 2 {
            regions.mirror.start_node(leader);
        }
    }
    assert_eq!(complete.len(), 5, "{complete:?}");

    // Nothing more comes from the source's bucket. What is shown is a version of before, whole.
    cleaner.unmount();
    let turn = overwriter.turn.lock().unwrap();
    let away = regions.bucket("away");
    fs::rename(regions.bucket("source"), &away).unwrap();
    fs::create_dir(regions.bucket("source")).unwrap();
    let flags = ["--mirror-read", "complete", "--no-bgjob"];
    let shown = Mount::of(&regions.mirror, VOLUME, &flags);
    let hot = fs::read(shown.join("hot")).unwrap();
    let version = u32::from_le_bytes(*hot.first_chunk().unwrap());
    assert!(hot == content(version), "parts of several versions");
    assert!(0 < version && version <= overwriter.versions(), "{version}");
    for number in 0..20 {
        let cold = fs::read(shown.join(format!("cold-{number}"))).unwrap();
        assert!(cold == vec![number; 150_000], "cold-{number}");
    }
    fs::remove_dir(regions.bucket("source")).unwrap();
    fs::rename(&away, regions.bucket("source")).unwrap();
    drop(turn);
    let cleaner = regions.source.mount(VOLUME);

    let versions = overwriter.versions();
    drop(overwriter);
    regions.complete();
    let status = mirror_status(&regions.mirror, VOLUME).unwrap();
    let copied = status["bucket"]["copied_segments"].as_u64().unwrap();
    assert!(copied < u64::from(versions), "every version was copied");
    assert_eq!(status["loads"], 1, "{status}");
    wait_for("the last version", Duration::from_secs(60), || {
        (tree(&shown.path) == tree(&written.path)).then_some(())
    });
    // Nothing that was copied though it was dead stays behind.
    wait_for(
        "the same objects in both buckets",
        Duration::from_secs(90),
        || (regions.objects("mirror") == regions.objects("source")).then_some(()),
    );
    shown.unmount();
    cleaner.unmount();
    copier.unmount();
    written.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn what_is_copied_though_it_was_removed_is_no_leak_and_kept_at_the_source_until_then() {
    let regions = Regions::start(1);
    let written = regions.source.mount(VOLUME);
    regions.give_bucket(&[]).success();
    regions.worker(&[]).success();
    // Readers are shown a position that does not have it.
    regions.complete();
    let mut file = File::create(written.join("removed")).unwrap();
    file.write_all(&[7; 300_000]).unwrap();
    file.sync_all().unwrap();
    drop(file);
    catch_up(&regions.source, &regions.mirror, VOLUME);
    let url = regions.source.volume_url(VOLUME);
    wait_for(
        "what is to be complete next",
        Duration::from_secs(60),
        || {
            fs::write(written.join("small"), b"needs no object").unwrap();
            let slots = regions.source.run(&["mirror", "list", &url, "--json"]);
            let slot = slots.success().json()[0].clone();
            let seq = |at: &str| slot[at].as_str()?.strip_prefix("0:")?.parse::<u64>().ok();
            (seq("oldest")? < seq("applied")?).then_some(())
        },
    );
    fs::remove_file(written.join("removed")).unwrap();
    wait_for("its end", Duration::from_secs(60), || {
        let found = regions.source.run(&["gc", &url, "--json"]);
        (found.success().json()["deleting"] == 1).then_some(())
    });
    catch_up(&regions.source, &regions.mirror, VOLUME);
    assert_eq!(regions.copies()["pending_segments"], 1);

    // As somebody does who has copied it and has not said so yet.
    let objects = regions.objects("source");
    let (name, object) = objects.first_key_value().unwrap();
    let copy = regions.bucket("mirror").join(VOLUME).join(name);
    fs::create_dir_all(copy.parent().unwrap()).unwrap();
    fs::write(&copy, object).unwrap();
    let gc = ["gc", &regions.mirror_url(), "--delete", "--json"];
    let found = regions.mirror.run(&gc).success().json();
    assert_eq!(
        (&found["deleting"], &found["deleted"]),
        (&1.into(), &0.into()),
        "{found}"
    );
    assert!(copy.exists());

    let ran = regions.worker(&[]).success().json();
    assert_eq!(ran["copied_segments"], 1, "{ran}");
    regions.complete();
    let cleaner = Mount::of(&regions.mirror, VOLUME, &[]);
    wait_for("the end of both objects", Duration::from_secs(60), || {
        let left = regions.objects("source").len() + regions.objects("mirror").len();
        (left == 0).then_some(())
    });
    cleaner.unmount();
    written.unmount();
}
