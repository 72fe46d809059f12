//! A mirror adopts its source's settings and volumes, and says what it cannot mirror.

use crate::support;

use std::fs;
use std::time::Duration;

use support::mirror::{VOLUME, catch_up, mirror_of, wait_for_status};
use support::odd_s3::OddS3;
use support::token::keep;
use support::{Cluster, Mount, noise, wait_for};

fn cluster(flags: &[&str]) -> Cluster {
    Cluster::with_dirs(1, |_, _| None, flags)
}

/// A file that holds a secret.
fn secret(cluster: &Cluster, name: &str) -> String {
    let file = cluster.directory.join(name);
    keep(&file, &format!("the-secret-called-{name}"));
    file.to_str().unwrap().to_owned()
}

fn wait_for_report(mirror: &Cluster, wanted: &str) -> String {
    wait_for(wanted, Duration::from_secs(60), || {
        let said = mirror.run(&["mirror", "status", &mirror.url()]).out;
        said.contains(wanted).then_some(said)
    })
}

fn adopts_changes(mirror_flags: &[&str]) {
    support::always_upload();
    let source = cluster(&[]);
    let [first, second, third] = ["first", "second", "third"].map(|it| secret(&source, it));
    source.format_file(VOLUME, &["--encrypt", "--passphrase-file", &first]);
    let mut mirror = mirror_of(&source, &source.url(), 1, mirror_flags);
    catch_up(&source, &mirror, VOLUME);
    let url = source.volume_url(VOLUME);
    let change = |old: &str, new: &str, more: &[&str]| {
        let ask = [
            "config",
            &url,
            "--passphrase-file",
            old,
            "--new-passphrase-file",
            new,
        ];
        source.run(&[&ask[..], more].concat()).success();
    };
    let assert_reads = |mirror: &Cluster, passphrase: &str| {
        let mount = Mount::of(mirror, VOLUME, &["--passphrase-file", passphrase]);
        assert!(fs::read(mount.join("file")).unwrap() == noise(50_000, 1));
        mount.unmount();
    };
    mirror.stop_node(0);
    let bucket = source.directory.join("moved");
    change(&first, &second, &["--bucket", bucket.to_str().unwrap()]);
    let mount = Mount::of(&source, VOLUME, &["--passphrase-file", &second]);
    fs::write(mount.join("file"), noise(50_000, 1)).unwrap();
    mount.unmount();
    mirror.start_node(0);
    catch_up(&source, &mirror, VOLUME);
    assert_reads(&mirror, &second);
    change(&second, &third, &[]);
    mirror
        .run(&["mirror", "promote", &mirror.volume_url(VOLUME)])
        .success();
    assert_reads(&mirror, &third);
}

#[test]
#[ignore = "needs root and FUSE"]
fn changes_made_while_the_mirror_is_down_or_just_before_its_promotion_are_adopted() {
    adopts_changes(&[]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mirror_without_a_stored_baseline_adopts_them_too() {
    adopts_changes(&["--keep-core-level"]);
}

#[test]
fn a_mirror_keeps_its_own_address_of_a_shared_bucket_when_other_settings_change() {
    let source = cluster(&[]);
    source.format_file(VOLUME, &[]);
    let mut mirror = mirror_of(&source, &source.url(), 1, &[]);
    catch_up(&source, &mirror, VOLUME);
    let (url, alias) = (mirror.volume_url(VOLUME), mirror.directory.join("alias"));
    std::os::unix::fs::symlink(source.directory.join("bucket"), &alias).unwrap();
    mirror
        .run(&["config", &url, "--bucket", alias.to_str().unwrap()])
        .success();
    mirror.stop_node(0);
    source
        .run(&["config", &source.volume_url(VOLUME), "--compress", "zstd"])
        .success();
    mirror.start_node(0);
    wait_for_status(&mirror, VOLUME, "following", |it| {
        it["doing"] == "following"
    });
    let shown = mirror.run(&["config", &url]).success().out;
    assert!(shown.contains("alias") && shown.contains("zstd"), "{shown}");
}

#[test]
fn a_rejected_token_is_reported_until_its_file_is_corrected() {
    let source = cluster(&[]);
    source.format_file(VOLUME, &[]);
    for url in [source.url(), source.volume_url(VOLUME)] {
        let token = secret(&source, "wrong");
        let mirror = cluster(&["--mirror-of", &url, "--mirror-token-file", &token]);
        let said = wait_for_report(&mirror, "rejected the mirror's token");
        assert!(!said.contains("mirrors nothing"), "{said}");
        let named = mirror.run(&["mirror", "status", &mirror.volume_url(VOLUME)]);
        named.failure(1, "rejected the mirror's token");
        keep(
            token.as_ref(),
            &fs::read_to_string(&source.token_file).unwrap(),
        );
        let said = wait_for_report(&mirror, "following");
        assert!(!said.contains("rejected"), "{said}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn volumes_of_further_meta_stores_are_mirrored_or_named() {
    let [mut first, second] = [VOLUME, "clash"].map(|it| support::mirror::with_volume_id_1(1, it));
    let address = second.nodes[0].address();
    first
        .admin(&format!(
            "create meta-store --code second --addresses {address}"
        ))
        .success();
    first.format_file("other", &[]);
    first.format_file("music", &["--meta-store", "second"]);
    let token = support::token::token(&first, "mirrors", &["--for", "replication"]);
    let mut mirror = cluster(&[
        "--mirror-of",
        &first.url(),
        "--mirror-token-file",
        token.to_str().unwrap(),
    ]);
    for volume in [VOLUME, "other", "music"] {
        catch_up(&first, &mirror, volume);
    }
    wait_for_report(&mirror, "clash is not mirrored");
    first.kill_node(0);
    mirror.stop_node(0);
    mirror.start_node(0);
    let mount = second.mount("music");
    fs::write(mount.join("song"), noise(50_000, 1)).unwrap();
    mount.unmount();
    catch_up(&second, &mirror, "music");
    mirror
        .run(&["mirror", "promote", &mirror.volume_url("music")])
        .success();
    let mount = mirror.mount("music");
    assert!(fs::read(mount.join("song")).unwrap() == noise(50_000, 1));
    mount.unmount();
}

#[test]
fn new_read_only_credentials_leave_the_mirror_its_own_write_credentials() {
    let (s3, source) = (OddS3::start(&[]), cluster(&[]));
    let run = |region: &Cluster, command: &str, flags: &[&str]| {
        let url = region.volume_url(VOLUME);
        let ran = region.run_with(&[&[command, &url], flags].concat(), |command| {
            command.env("HELIOFS_SECRET_KEY", "secret");
            command.env("HELIOFS_READ_ONLY_SECRET_KEY", "secret");
        });
        ran.success();
    };
    let bucket = s3.url("b");
    run(
        &source,
        "format",
        &[
            "--storage",
            "s3",
            "--bucket",
            &bucket,
            "--access-key",
            "writer",
            "--read-only-access-key",
            "old-reader",
        ],
    );
    let mirror = mirror_of(&source, &source.url(), 1, &[]);
    catch_up(&source, &mirror, VOLUME);
    run(&mirror, "config", &["--access-key", "own-writer"]);
    run(&source, "config", &["--read-only-access-key", "new-reader"]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let token = meta_client::Token::from_file(&mirror.token_file).unwrap();
    let client = meta_client::Cluster::from_url(&mirror.url().parse().unwrap(), token);
    wait_for("the new credentials", Duration::from_secs(60), || {
        let storage = runtime
            .block_on(client.get_volume(VOLUME))
            .unwrap()
            .storage?;
        assert_eq!(storage.access_key, "own-writer");
        (storage.read_only_credentials?.access_key == "new-reader").then_some(())
    });
}
