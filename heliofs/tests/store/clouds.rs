//! The commands that name a bucket, with Azure and GCS, server-side encryption and storage classes.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::Arc;

use blockstore::object::PlainBucket;
use blockstore::object::backend::writing::SSE_KMS;
use blockstore::{Bucket, StoreOptions};
use futures::TryStreamExt;
use heliofs_proto::v1::StorageConfig;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::signer::Signer;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::store::emulators::Emulator;
use crate::support::cluster::run;
use crate::support::{Cluster, noise, scratch};

/// The response headers of an object in the GCS emulator.
fn headers(gcs: &Emulator, key: &str) -> String {
    let url = format!("http://127.0.0.1:{}/data/{key}", gcs.port);
    let ask = ["-sfI", "-H", "Authorization: Bearer test", &url];
    run(Command::new("curl").args(ask)).success().out
}

fn segment_keys(gcs: &Emulator) -> Vec<String> {
    let bucket = PlainBucket::open(&gcs.config("data"), &StoreOptions::default()).unwrap();
    let listing = bucket.list(None, |_| {}).map_ok(|object| object.key);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut keys: Vec<String> = runtime.block_on(listing.try_collect()).unwrap();
    keys.retain(|key| !key.contains("/."));
    keys
}

#[test]
#[ignore = "needs root, FUSE and the cloud emulators"]
fn a_volume_on_gcs_gets_its_key_and_class_from_a_block_store_and_shows_no_secret() {
    crate::support::always_upload();
    let (gcs, scratch) = (Emulator::gcs(), scratch());
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let (key, url) = (scratch.path().join("key.json"), cluster.volume_url("vol"));
    let parsed: serde_json::Value = gcs.secret_key.parse().unwrap();
    fs::write(&key, format!("{parsed:#}\n")).unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    let create = format!(
        "create block-store --code gs --apiCode gcs --bucket {} --keys-file {}",
        gcs.bucket_url("data"),
        key.display()
    );
    cluster
        .admin(&format!("{create} --sse kms"))
        .failure(2, "no default KMS key");
    cluster
        .admin(&format!("{create} --storage-class Cool"))
        .failure(2, "NEARLINE");
    let settings = "--sse-kms-key projects/p/key --storage-class nearline";
    cluster.admin(&format!("{create} {settings}")).success();
    let fence = gcs.bucket_url("fence");
    let format = [
        "format",
        &url,
        "--block-store",
        "gs",
        "--fence-store",
        &fence,
    ];
    let notes = cluster.run_with(&format, |it| gcs.keys(it)).success().err;
    assert!(notes.contains("cannot check a fence store"), "{notes}");

    let mount = cluster.mount("vol");
    fs::write(mount.join("file"), noise(100_000, 1)).unwrap();
    mount.unmount();
    let stored = headers(&gcs, &segment_keys(&gcs)[0]);
    assert!(stored.contains("storage-class: NEARLINE"), "{stored}");
    assert!(stored.contains("kms-key-name: projects/p/key"), "{stored}");
    assert!(!headers(&gcs, "vol/.heliofs-volume").contains("NEARLINE"));
    cluster.run(&["fsck", &url, "--level", "data"]).success();

    let (root, dump) = (cluster.url(), scratch.path().join("dump"));
    cluster
        .run(&["dump", &url, dump.to_str().unwrap()])
        .success();
    // Earlier releases would write without the settings, so they must not know the type.
    assert!(fs::read_to_string(&dump).unwrap().contains("gcs+options"));
    let exported = cluster.run(&["admin", "export", &root]).success().out;
    for shown in [
        fs::read_to_string(&dump).unwrap(),
        cluster.run(&["config", &url]).success().out,
        cluster.run(&["status", &root, "--json"]).success().out,
        cluster.admin("list block-store --json").success().out,
        exported.clone(),
    ] {
        assert!(
            shown.contains("NEARLINE") && !shown.contains("PRIVATE KEY"),
            "{shown}"
        );
    }
    let file = scratch.path().join("objects.yaml");
    fs::write(&file, exported.replace("NEARLINE", "none")).unwrap();
    cluster
        .run(&["admin", "apply", &root, "-f", file.to_str().unwrap()])
        .success();
    let store = cluster.admin("show block-store gs --json").success().json();
    assert!(
        store["storage_class"].is_null() && store["sse"] == SSE_KMS,
        "{store}"
    );

    let config = |flags: &[&str]| {
        let ran = cluster.run(&[&["config", &url, "--json"], flags].concat());
        let config = ran.success().json();
        ["sse_kms_key", "storage_class"].map(|name| config[name].as_str().map(str::to_owned))
    };
    let coldline = Some("COLDLINE".to_owned());
    assert_eq!(
        config(&["--storage-class", "coldline"]),
        [Some("projects/p/key".to_owned()), coldline.clone()]
    );
    assert_eq!(config(&["--sse", "none"]), [None, coldline]);
}

/// A port that forwards to `target`, and what clients have sent to it.
async fn recording_relay(target: u16) -> (u16, Arc<Mutex<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (port, sent) = (listener.local_addr().unwrap().port(), Arc::default());
    let record: Arc<Mutex<String>> = Arc::clone(&sent);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = TcpStream::connect(("127.0.0.1", target)).await.unwrap();
            let (mut requests, mut to_client) = client.into_split();
            let (mut responses, mut to_server) = server.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut responses, &mut to_client).await });
            let (record, mut buffer) = (Arc::clone(&record), [0; 4096]);
            tokio::spawn(async move {
                while let Ok(length @ 1..) = requests.read(&mut buffer).await {
                    *record.lock() += &String::from_utf8_lossy(&buffer[..length]);
                    to_server.write_all(&buffer[..length]).await.unwrap();
                }
            });
        }
    });
    (port, sent)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the cloud emulators"]
async fn azure_gets_a_signed_encryption_scope_and_a_tier_and_accepts_a_sas_token() {
    let (azure, options) = (Emulator::azure(), StoreOptions::default());
    blockstore::object::create_bucket(&azure.config("data"), &options)
        .await
        .unwrap();
    let (port, sent) = recording_relay(azure.port).await;
    let config = StorageConfig {
        bucket: format!("http://127.0.0.1:{port}/emulated/data"),
        sse: SSE_KMS.to_owned(),
        sse_kms_key: "scope".to_owned(),
        storage_class: "Cool".to_owned(),
        ..azure.config("data")
    };
    let bucket = Bucket::open(&config, "vol", &options).unwrap();
    bucket.check_segment_writes().await.unwrap();
    let sent = sent.lock().to_lowercase();
    assert!(sent.contains("x-ms-encryption-scope: scope"), "{sent}");
    assert!(sent.contains("x-ms-access-tier: cool"), "{sent}");

    bucket.put("object", "content".into()).await.unwrap();
    let signer = MicrosoftAzureBuilder::new()
        .with_use_emulator(true)
        .with_account(&azure.access_key)
        .with_access_key(&azure.secret_key)
        .with_container_name("data")
        .build()
        .unwrap();
    let (path, valid) = ("vol/object".into(), std::time::Duration::from_secs(600));
    let signed = signer
        .signed_url(axum::http::Method::GET, &path, valid)
        .await;
    let reader = StorageConfig {
        access_key: "reader".to_owned(),
        secret_key: signed.unwrap().query().unwrap().to_owned(),
        ..azure.config("data")
    };
    let reader = Bucket::open(&reader, "vol", &options).unwrap();
    assert_eq!(reader.get("object").await.unwrap(), "content");
    let denied = reader.delete("object").await.unwrap_err();
    assert!(
        denied.is_forbidden() && !denied.to_string().contains("sig="),
        "{denied}"
    );
}

#[test]
#[ignore = "needs the cloud emulators"]
fn a_volume_on_azure_is_loaded_with_azures_variables_and_not_with_amazons() {
    let (azure, scratch) = (Emulator::azure(), scratch());
    let of_both_clouds = |command: &mut Command| {
        command
            .env("AZURE_STORAGE_KEY", &azure.secret_key)
            .env("AWS_ACCESS_KEY_ID", "amazon")
            .env("AWS_SECRET_ACCESS_KEY", "d3Jvbmc=");
    };
    let (bucket, dump) = (azure.bucket_url("data"), scratch.path().join("dump"));
    let dump = dump.to_str().unwrap();
    let lost = Cluster::with_dirs(1, |_, _| None, &[]);
    let url = lost.volume_url("vol");
    let format = ["format", &url, "--storage", "azure", "--bucket", &bucket];
    lost.run_with(&format, of_both_clouds).success();
    lost.run_with(&["dump", &url, dump], of_both_clouds)
        .success();
    drop(lost);

    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let load = ["load", &cluster.volume_url("vol"), dump, "--force"];
    cluster.run_with(&load, of_both_clouds).success();
    assert_eq!(cluster.volume("vol")["storage"], "azure");
}

#[test]
#[ignore = "needs the cloud emulators"]
fn sync_copies_a_tree_through_azure_and_gcs() {
    let (azure, gcs, scratch) = (Emulator::azure(), Emulator::gcs(), scratch());
    let (from, to) = (scratch.path().join("from"), scratch.path().join("to"));
    fs::create_dir_all(from.join("d")).unwrap();
    let files = [("d/a b", noise(70_000, 1)), ("d.txt", noise(0, 2))];
    for (name, content) in &files {
        fs::write(from.join(name), content).unwrap();
    }
    let sync = |from: &str, to: &str, keys: [&Emulator; 2]| {
        let mut command = Command::new(crate::support::cluster::HELIOFS);
        command.args(["sync", from, to]);
        keys[0].keys(&mut command);
        command.env("HELIOFS_ACCESS_KEY2", &keys[1].access_key);
        command.env("HELIOFS_SECRET_KEY2", &keys[1].secret_key);
        run(&mut command).success();
    };
    let (container, bucket) = (azure.bucket_url("data/a/"), gcs.bucket_url("data/b/"));
    sync(from.to_str().unwrap(), &container, [&azure, &azure]);
    sync(&container, &bucket, [&azure, &gcs]);
    sync(&bucket, to.to_str().unwrap(), [&gcs, &gcs]);
    for (name, content) in files {
        assert!(fs::read(to.join(name)).unwrap() == content, "{name}");
    }

    // An object that has headers and needs several parts.
    let (large, copy) = (noise(9 << 20, 3), azure.bucket_url("data/c/"));
    fs::write(from.join("large"), &large).unwrap();
    sync(from.to_str().unwrap(), &container, [&azure, &azure]);
    sync(&container, &copy, [&azure, &azure]);
    sync(&copy, to.to_str().unwrap(), [&azure, &azure]);
    assert!(fs::read(to.join("large")).unwrap() == large);
}

#[test]
#[ignore = "needs the cloud emulators"]
fn sync_keeps_a_file_whose_name_azure_would_turn_into_that_of_another() {
    let (azure, from) = (Emulator::azure(), scratch());
    fs::create_dir(from.path().join("b")).unwrap();
    for name in ["b/s", "b\\s"] {
        fs::write(from.path().join(name), name).unwrap();
    }
    let mut command = Command::new(crate::support::cluster::HELIOFS);
    command.args(["sync", "--delete-src"]).arg(from.path());
    command.arg(azure.bucket_url("data/a/"));
    azure.keys(&mut command);
    run(&mut command).failure(1, "backslash");
    assert!(from.path().join("b\\s").exists() && !from.path().join("b/s").exists());
}

#[test]
fn admin_create_understands_the_spellings_and_short_codes_of_flexfs() {
    let (cluster, scratch) = (Cluster::with_dirs(1, |_, _| None, &[]), scratch());
    let store = format!(
        "create block-store --code bs --apiCode file --bucket {}/b%d --shards 2 --regionCode eu",
        scratch.path().display()
    );
    cluster
        .admin("create provider --code x")
        .failure(1, "2 to 63");
    cluster.admin("create provider --code do").success();
    cluster
        .admin("create region --providerCode do --code eu")
        .success();
    cluster
        .admin(&format!("{store} --providerCode aws"))
        .failure(1, "does not belong");
    cluster
        .admin(&format!("{store} --sse aes256"))
        .failure(2, "a directory has no");
    for words in [
        &format!("{store} --providerCode do"),
        "create volume vol --blockStoreID bs",
        "create proxy-group --code pg --providerCode do --regionCode eu --addresses 127.0.0.1:1",
        "create volume-proxy-group --volumeID vol --proxyGroupID pg",
    ] {
        cluster.admin(words).success();
    }
    assert_eq!(cluster.volume("vol")["shards"], 2);
    let (url, file) = (cluster.url(), scratch.path().join("objects.yaml"));
    fs::write(&file, cluster.run(&["admin", "export", &url]).success().out).unwrap();
    cluster
        .run(&["admin", "apply", &url, "-f", file.to_str().unwrap()])
        .success();
}
