//! Clients of the source that read data from a mirror's replica bucket.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use heliofs_sdk::{Config, ErrorKind, Key, ReadFrom, Token, Volume};

use super::deployment::{Deployment, eventually, shows, store, url};
use crate::support::mirror::{VOLUME, catch_up, wait_complete};
use crate::support::token::token;
use crate::support::{Mount, SetAtEnd, always_upload, free_ports, metric};

/// Two regions with a complete replica of files that each have a segment, and their name as content.
fn replicated(names: &[&str]) -> Deployment {
    always_upload();
    let site = Deployment::start();
    site.add_replica_bucket();
    let writer = site.mount(&url(&site.a), &["--no-bgjob"]);
    for name in names {
        store(&writer, name, name).unwrap();
    }
    writer.unmount();
    catch_up(&site.a, &site.b, VOLUME);
    let _worker = site.worker(&url(&site.b));
    wait_complete(&site.a, &site.b, VOLUME);
    site
}

pub(super) fn segments(site: &Deployment, bucket: &str) -> Vec<PathBuf> {
    let list = |path: PathBuf| fs::read_dir(path).unwrap().map(|it| it.unwrap().path());
    let found: Vec<_> = list(Path::new(&site.file(bucket)).join(VOLUME))
        .filter(|it| it.file_name().unwrap().len() == 2)
        .flat_map(list)
        .filter(|it| it.is_file())
        .collect();
    assert!(!found.is_empty());
    found
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_saved_mirror_serves_all_segments_across_an_upgrade_a_crash_and_its_own_outage() {
    let site = replicated(&["first", "upgraded", "crashed", "frozen"]);
    // The mount's token and this one are each valid in one cluster only.
    let west = token(&site.a, "west", &[VOLUME]);
    let east = token(&site.b, "east", &[VOLUME, "--read-only"]);
    let config = site.file("config");
    site.b
        .run_with(&["auth", "east", "--meta", &url(&site.b)], |auth| {
            auth.env("XDG_CONFIG_HOME", &config)
                .arg("--token-file")
                .arg(&east);
        })
        .success();
    let metrics = format!("127.0.0.1:{}", free_ports(1)[0]);
    let options = format!(
        "read-from=east,no-bgjob,metrics={metrics},token-file={},tls-ca={},passphrase-file={}",
        west.display(),
        site.file("ca.pem"),
        site.file("passphrase"),
    );
    let environment = format!("XDG_CONFIG_HOME={config}");
    let mount = Mount::wrapped(&["env", &environment], &site.a, VOLUME, &["-o", &options]);
    let downloaded = |role: &str| {
        metric(
            &metrics,
            &format!("heliofs_blockstore_get_bytes_total{{volume=\"{VOLUME}{role}\"}}"),
        )
    };
    assert!(shows(&mount, "first", "first"));
    // The markers in the source bucket are shorter than any segment.
    assert!(downloaded("") < 8000 && downloaded(" (replica bucket)") >= 8000);

    for segment in segments(&site, "bucket-a") {
        fs::remove_file(segment).unwrap();
    }
    site.a
        .run(&["upgrade", mount.path.to_str().unwrap()])
        .success();
    assert!(shows(&mount, "upgraded", "upgraded"));
    mount.crash_worker();
    eventually("a read after the crash", || {
        shows(&mount, "crashed", "crashed")
    });
    site.b.nodes[0].process.as_ref().unwrap().freeze();
    assert!(shows(&mount, "frozen", "frozen"));
    store(&mount, "new", "new").unwrap();
    assert_eq!(segments(&site, "bucket-a").len(), 1);
}

#[test]
#[ignore = "needs root and FUSE"]
fn reads_are_correct_with_a_lagging_or_damaged_replica_and_without_the_mirror() {
    let mut site = replicated(&["damaged", "rewritten"]);
    let (source, mirror) = (url(&site.a), url(&site.b));
    let flags = ["--read-from", &mirror, "--no-bgjob"];
    let reader = site.mount(&source, &flags);
    assert!(shows(&reader, "rewritten", "rewritten"));
    for segment in segments(&site, "bucket-b") {
        let mut object = fs::read(&segment).unwrap();
        let middle = object.len() / 2;
        object[middle] ^= 1;
        fs::write(segment, object).unwrap();
    }
    assert!(shows(&reader, "damaged", "damaged"));
    reader.process.wait_for_line("failed verification");

    site.b.kill_node(0);
    let late = site.mount(&source, &flags);
    late.process
        .wait_for_line("cannot look up the replica bucket");
    assert!(shows(&late, "damaged", "damaged"));
    store(&late, "rewritten", "newer").unwrap();
    assert!(shows(&reader, "rewritten", "newer"));
    site.b.start_node(0);
    eventually("the use of the replica", || {
        late.process
            .log()
            .contains("reading from the replica bucket")
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_library_reads_from_a_mirror_and_rejects_a_wrong_volume_or_token() {
    let site = replicated(&["file"]);
    site.a.format_file("other", &[]);
    for segment in segments(&site, "bucket-a") {
        fs::remove_file(segment).unwrap();
    }
    let open = async |mirror: ReadFrom| {
        let mut config = Config::new(Token::from_file(&site.a.token_file).unwrap());
        config.tls_ca = Some(site.file("ca.pem").into());
        config.key = Some(Key::passphrase("the first passphrase"));
        config.read_from = Some(mirror);
        Volume::open(&url(&site.a), config).await
    };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut mirror = ReadFrom::new(site.b.url());
        let volume = open(mirror.clone()).await.unwrap();
        assert!(volume.read("file").await.unwrap() == "file".repeat(2000));
        volume.close().await.unwrap();

        let error = open(ReadFrom::new(site.a.volume_url("other")))
            .await
            .unwrap_err();
        assert!(
            error.message().contains("not a mirror of this volume"),
            "{error}"
        );
        mirror.token = Some(Token::new("not-a-token-of-the-mirror").unwrap());
        assert_eq!(
            open(mirror).await.unwrap_err().kind(),
            ErrorKind::PermissionDenied
        );
    });
}

/// Returns the new value. It is repeated, so that it is stored in a segment.
fn increment(mount: &Mount) -> u64 {
    let file = File::options()
        .read(true)
        .write(true)
        .open(mount.join("counter"))
        .unwrap();
    file.lock().unwrap();
    let mut value = [0; 8];
    file.read_exact_at(&mut value, 0).unwrap();
    let value = u64::from_le_bytes(value) + 1;
    file.write_all_at(&value.to_le_bytes().repeat(1000), 0)
        .unwrap();
    file.unlock().unwrap();
    value
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_counter_under_flock_in_both_regions_loses_no_increment_during_a_planned_promotion() {
    let site = replicated(&[]);
    let _worker = site.worker(&site.both());
    let mounts =
        [&site.a, &site.b].map(|near| site.mount(&site.both(), &["--read-from", &url(near)]));
    fs::write(mounts[0].join("counter"), [0; 8000]).unwrap();
    let (stop, counts) = (AtomicBool::new(false), [0, 0].map(AtomicU64::new));
    std::thread::scope(|scope| {
        let (stop, _stopper) = (&stop, SetAtEnd(&stop));
        for (mount, count) in mounts.iter().zip(&counts) {
            scope.spawn(move || {
                while !stop.load(Ordering::SeqCst) {
                    increment(mount);
                    count.fetch_add(1, Ordering::SeqCst);
                }
            });
        }
        let both_advance = || {
            for count in &counts {
                let goal = count.load(Ordering::SeqCst) + 10;
                eventually("more increments", || count.load(Ordering::SeqCst) >= goal);
            }
        };
        both_advance();
        site.promote(&site.b, &[]);
        both_advance();
    });
    let total: u64 = counts.into_iter().map(AtomicU64::into_inner).sum();
    assert_eq!(mounts.each_ref().map(increment), [total + 1, total + 2]);
}
