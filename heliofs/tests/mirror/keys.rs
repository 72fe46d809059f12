//! The source's bucket gets other keys, which its mirrors were never told by hand.

use crate::support;

use std::fs::{self, File};
use std::process::Command;
use std::time::Duration;

use support::mirror::{VOLUME, catch_up, give_bucket, mirror_of, wait_complete};
use support::odd_s3::{Habit, OddS3};
use support::{Cluster, Mount, scratch, wait_for};

fn secret(command: &mut Command) {
    command.env("HELIOFS_SECRET_KEY", "secret");
}

#[test]
#[ignore = "needs root and FUSE"]
fn mirrors_take_up_the_other_keys_of_the_source_s_bucket() {
    support::always_upload();
    let s3 = OddS3::start(&[Habit::Keys("first".to_owned())]);
    let source = Cluster::with_dirs(1, |_, _| None, &[]);
    let (url, bucket) = (source.volume_url(VOLUME), s3.url("b"));
    let bucket = ["--storage", "s3", "--bucket", &bucket];
    let made = [&["format", &url, "--access-key", "first"], &bucket[..]].concat();
    source.run_with(&made, secret).success();
    // One reads from that bucket alone, the other has one of its own as well.
    let shares = mirror_of(&source, &source.url(), 1, &[]);
    let copies = mirror_of(&source, &source.url(), 1, &[]);
    let own = scratch();
    catch_up(&source, &shares, VOLUME);
    catch_up(&source, &copies, VOLUME);
    give_bucket(&copies, VOLUME, own.path(), &[]).success();
    let written = source.mount(VOLUME);
    let seen = [shares.mount(VOLUME), copies.mount(VOLUME)];
    let store = |name: &str| {
        let path = written.join(name);
        fs::write(&path, vec![5; 100_000])?;
        File::open(&path)?.sync_all()
    };
    let is_seen = |mount: &Mount, name: &str| {
        wait_for(
            &format!("reading `{name}`"),
            Duration::from_secs(90),
            || {
                let found = fs::read(mount.join(name)).ok()?;
                (found == vec![5; 100_000]).then_some(())
            },
        );
    };
    store("before").unwrap();
    seen.iter().for_each(|mount| is_seen(mount, "before"));

    s3.set(&[Habit::Keys("second".to_owned())]);
    let changed = ["config", &url, "--access-key", "second"];
    source.run_with(&changed, secret).success();
    let stored = || store("after").ok();
    wait_for("the new key's use", Duration::from_secs(90), stored);
    seen.iter().for_each(|mount| is_seen(mount, "after"));
    wait_complete(&source, &copies, VOLUME);
    // Nothing of it is cached.
    let [shared, copied] = seen;
    for (mirror, mount) in [(&shares, shared), (&copies, copied)] {
        mount.unmount();
        let fresh = mirror.mount(VOLUME);
        is_seen(&fresh, "before");
        fresh.unmount();
    }
    written.unmount();
}
