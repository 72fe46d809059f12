//! Files as objects, and objects as files, through clients that we did not write.

mod beside_programs;
mod browsers;
mod directories;
mod multipart;
mod requests;
mod responses;
pub(crate) mod served;
mod slow_clients;
mod small_objects;
mod transfers;
mod unsupported;

use crate::support;

use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use nix::sys::signal::Signal;
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode, PutPayload};
use served::{Gateway, secret_key};
use support::cluster::run;
use support::{Cluster, Mount, noise, wait_for};

const VOLUME: &str = "shared";

/// A volume with the bucket `bucket`, whose objects are deleted as soon as nothing needs them.
fn volume() -> (Cluster, Mount) {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &["--deletion-grace", "0s"]);
    let mount = cluster.mount(VOLUME);
    fs::create_dir(mount.join("bucket")).unwrap();
    (cluster, mount)
}

/// A gateway with the bucket `bucket`, and no mount.
fn gateway_alone(flags: &[&str]) -> (Cluster, Gateway) {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &[]);
    let gateway = Gateway::of(&cluster, VOLUME, flags);
    assert_eq!(gateway.ask("PUT", "bucket", &[]).0, 200);
    (cluster, gateway)
}

/// In one part, so that it is joined.
async fn put_in_parts(store: &AmazonS3, key: &str, data: Bytes) {
    let mut upload = store.put_multipart(&key.into()).await.unwrap();
    upload.put_part(data.into()).await.unwrap();
    upload.complete().await.unwrap();
}

fn wait<T>(task: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = { runtime }.worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(task)
}

async fn etag(store: &AmazonS3, key: &Path) -> String {
    store.head(key).await.unwrap().e_tag.unwrap()
}

async fn keys(store: &AmazonS3) -> Vec<String> {
    let found: Vec<_> = store.list(None).try_collect().await.unwrap();
    found.iter().map(|it| it.location.to_string()).collect()
}

#[test]
#[ignore = "needs root and FUSE"]
fn files_are_objects_and_objects_are_files() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let store = gateway.bucket("bucket");
    wait(async {
        let odd = Path::parse("a b/c+d/ü%25.txt").unwrap();
        let put = store
            .put(&odd, PutPayload::from_static(b"hello"))
            .await
            .unwrap();
        assert_eq!(
            put.e_tag.as_deref(),
            Some("\"5d41402abc4b2a76b9719d911017c592\"")
        );
        let file = mount.join("bucket").join(odd.as_ref());
        assert_eq!(fs::read(&file).unwrap(), b"hello");
        assert_eq!(etag(&store, &odd).await, put.e_tag.unwrap());

        // What a program changes has another ETag at once, and none that anybody takes for an MD5.
        fs::write(&file, "changed").unwrap();
        assert_eq!(
            &store.get(&odd).await.unwrap().bytes().await.unwrap()[..],
            b"changed"
        );
        assert!(etag(&store, &odd).await.ends_with("-0\""));

        let large = noise(20 << 20, 1);
        fs::write(mount.join("bucket/large"), &large).unwrap();
        let key = Path::from("large");
        assert!(store.get(&key).await.unwrap().bytes().await.unwrap() == large);
        let part = store.get_range(&key, 5_000_000..9_000_001).await.unwrap();
        assert!(part == large.slice(5_000_000..9_000_001));
        let copy = Path::from("copies/large");
        store.copy(&key, &copy).await.unwrap();
        assert!(fs::read(mount.join("bucket/copies/large")).unwrap() == large);
        assert_eq!(keys(&store).await, [odd.as_ref(), "copies/large", "large"]);

        // Directories go with the last object that they were made for; what a program made stays.
        fs::create_dir(mount.join("bucket/own")).unwrap();
        store
            .put(&Path::from("own/file"), PutPayload::from_static(b"x"))
            .await
            .unwrap();
        for key in [&odd, &copy, &Path::from("own/file")] {
            store.delete(key).await.unwrap();
        }
        wait_for("the end of both", Duration::from_secs(30), || {
            let is_gone = |name: &&str| !mount.join("bucket").join(name).exists();
            ["a b", "copies"].iter().all(is_gone).then_some(())
        });
        assert!(mount.join("bucket/own").exists());
        assert!(matches!(
            store.head(&odd).await,
            Err(Error::NotFound { .. })
        ));
    });
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_upload_in_parts_is_one_file_whichever_gateway_is_asked() {
    let (cluster, mount) = volume();
    let gateways = [0, 1].map(|_| Gateway::of(&cluster, VOLUME, &[]));
    let stores = gateways.each_ref().map(|it| it.bucket("bucket"));
    let data = noise(17 << 20, 2);
    wait(async {
        use object_store::multipart::MultipartStore;
        let key = Path::from("deep/object");
        let id = stores[0].create_multipart(&key).await.unwrap();
        let mut parts = Vec::new();
        for (number, part) in data.chunks(6 << 20).enumerate() {
            let payload = PutPayload::from(Bytes::copy_from_slice(part));
            let store = &stores[number % 2];
            parts.push(store.put_part(&key, &id, number, payload).await.unwrap());
        }
        assert!(
            !mount.join("bucket/deep").exists(),
            "it is there when it is whole"
        );
        let put = stores[1]
            .complete_multipart(&key, &id, parts)
            .await
            .unwrap();
        assert!(put.e_tag.unwrap().ends_with("-3\""));
        assert!(fs::read(mount.join("bucket/deep/object")).unwrap() == data);
        assert_eq!(keys(&stores[0]).await, ["deep/object"]);
    });
    mount.unmount();
}

/// Iceberg, Delta and Terraform commit by this.
#[test]
#[ignore = "needs root and FUSE"]
fn one_of_many_makes_an_object_that_is_not_there() {
    let (cluster, mount) = volume();
    let gateways = [0, 1].map(|_| Gateway::of(&cluster, VOLUME, &[]));
    let stores = gateways.each_ref().map(|it| it.bucket("bucket"));
    let rounds = std::env::var("HELIOFS_RACES").map_or(200, |rounds| rounds.parse().unwrap());
    wait(async {
        for round in 0..rounds {
            let key = Path::from(format!("race/{round}"));
            let won = AtomicUsize::new(0);
            let racers = (0..4).map(|racer| {
                let (store, won, key) = (&stores[racer % 2], &won, &key);
                async move {
                    let payload = PutPayload::from(format!("{racer}").into_bytes());
                    match store.put_opts(key, payload, PutMode::Create.into()).await {
                        Ok(_) => {
                            won.fetch_add(1, Ordering::Relaxed);
                            Some(racer)
                        }
                        Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => None,
                        Err(error) => panic!("{error}"),
                    }
                }
            });
            let winners: Vec<_> = futures::future::join_all(racers).await;
            assert_eq!(won.load(Ordering::Relaxed), 1, "round {round}");
            let winner = winners.into_iter().flatten().next().unwrap();
            let there = stores[0].get(&key).await.unwrap().bytes().await.unwrap();
            assert_eq!(there, winner.to_string());
        }
    });
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_gateway_that_is_killed_leaves_no_half_object_and_no_garbage() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &["--session-timeout", "5s"]);
    cluster.format_file(VOLUME, &["--deletion-grace", "0s"]);
    let mount = cluster.mount(VOLUME);
    fs::create_dir(mount.join("bucket")).unwrap();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let store = gateway.bucket("bucket");
    let bucket = cluster.directory.join("bucket").join(VOLUME);
    let stored = || {
        run(Command::new("find")
            .arg(&bucket)
            .args(["-type", "f", "-size", "+1M"]))
        .out
    };
    wait(async {
        let whole = noise(16 << 20, 3);
        store
            .put(&Path::from("whole"), PutPayload::from(whole.clone()))
            .await
            .unwrap();
        let before = stored().lines().count();
        // Long, so that it is under way when the gateway dies.
        let key = Path::from("half");
        let mut upload = store.put_multipart(&key).await.unwrap();
        upload
            .put_part(PutPayload::from(whole.clone()))
            .await
            .unwrap();
        let part = upload.put_part(PutPayload::from(noise(64 << 20, 4)));
        let part = tokio::spawn(part);
        wait_for("bytes of the part", Duration::from_secs(60), || {
            (stored().lines().count() > before + 5).then_some(())
        });
        gateway.process.signal(Signal::SIGKILL);
        assert!(part.await.unwrap().is_err());
        assert!(!mount.join("bucket/half").exists());
        assert!(fs::read(mount.join("bucket/whole")).unwrap() == whole);
    });
    // The upload can go on; what belongs to none is found once the session is over.
    let url = cluster.volume_url(VOLUME);
    wait_for("no garbage", Duration::from_secs(60), || {
        cluster.run(&["gc", &url, "--delete"]).success();
        let found = cluster.run(&["gc", &url, "--json"]).success().json();
        // 16 MiB of the object, and as much of the upload's part that was answered.
        (found["objects"] == 8 && found["live"] == 8).then_some(())
    });
    let uploads = fs::read_dir(mount.join("bucket/.heliofs-uploads")).unwrap();
    assert_eq!(uploads.count(), 1);
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_key_does_what_its_token_may_for_as_long_as_that_is_good() {
    let (cluster, mount) = volume();
    fs::write(mount.join("bucket/file"), "text").unwrap();
    let url = cluster.url();
    let create = [
        "admin",
        "create",
        "token",
        &url,
        VOLUME,
        "--read-only",
        "--name",
        "reader",
    ];
    let token = cluster.directory.join("reader.token");
    fs::write(&token, cluster.run(&create).success().out).unwrap();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let reader = gateway.bucket_for("bucket", ("reader", &secret_key(&token)));
    let nobody = gateway.bucket_for("bucket", ("reader", "wrong"));
    let key = Path::from("file");
    wait(async {
        assert_eq!(
            &reader.get(&key).await.unwrap().bytes().await.unwrap()[..],
            b"text"
        );
        let refused = reader.put(&key, PutPayload::from_static(b"x")).await;
        assert!(
            matches!(refused, Err(Error::PermissionDenied { .. })),
            "{refused:?}"
        );
        assert!(reader.delete(&key).await.is_err());
        assert!(nobody.get(&key).await.is_err());
        cluster
            .run(&["admin", "delete", "token", &url, "reader"])
            .success();
        wait_for("the end of the key", Duration::from_secs(30), || {
            let get = tokio::task::block_in_place(|| {
                tokio::runtime::Handle::current().block_on(reader.get(&key))
            });
            get.is_err().then_some(())
        });
    });
    assert_eq!(fs::read(mount.join("bucket/file")).unwrap(), b"text");
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn swift_shows_the_same_objects() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &[]);
    let mount = cluster.mount(VOLUME);
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let curl = |arguments: &[&str]| {
        let ran = run(Command::new("curl").args(["-s", "-i"]).args(arguments));
        ran.success().out
    };
    let header = |answer: &str, name: &str| {
        let line = answer
            .lines()
            .find_map(|line| line.strip_prefix(&format!("{name}: ")));
        line.unwrap_or_else(|| panic!("no {name}: {answer}"))
            .to_owned()
    };
    let login = format!("{}/auth/v1.0", gateway.url);
    let password = format!("X-Auth-Key: {}", secret_key(&cluster.token_file));
    let answer = curl(&["-H", "X-Auth-User: heliofs", "-H", &password, &login]);
    let (account, token) = (
        header(&answer, "x-storage-url"),
        header(&answer, "x-auth-token"),
    );
    let token = format!("X-Auth-Token: {token}");
    let ask = |path: &str, more: &[&str]| {
        let url = format!("{account}{path}");
        curl(&[&["-H", &token, &url][..], more].concat())
    };
    assert!(curl(&[&account]).starts_with("HTTP/1.1 401"));
    assert!(ask("/photos", &["-X", "PUT"]).starts_with("HTTP/1.1 201"));
    let put = [
        "-X",
        "PUT",
        "-d",
        "hello",
        "-H",
        "Content-Type: text/x-greeting",
        "-H",
        "X-Object-Meta-Colour: red",
    ];
    let made = ask("/photos/2026/one", &put);
    assert_eq!(header(&made, "etag"), "5d41402abc4b2a76b9719d911017c592");
    assert_eq!(fs::read(mount.join("photos/2026/one")).unwrap(), b"hello");
    let head = ask("/photos/2026/one", &["-I"]);
    assert_eq!(header(&head, "x-object-meta-colour"), "red");
    assert_eq!(header(&head, "content-type"), "text/x-greeting");
    let list = ask("/photos?delimiter=/&format=json", &[]);
    assert!(list.ends_with(r#"[{"subdir":"2026/"}]"#), "{list}");

    fs::write(mount.join("photos/2026.csv"), "sorts before the slash").unwrap();
    let list = ask("/photos?marker=2026", &[]);
    assert!(list.ends_with("2026.csv\n2026/one\n"), "{list}");

    // Segments become one file.
    let manifest = r#"[{"path":"photos/2026/one"},{"path":"photos/2026/one"}]"#;
    let joined = ask(
        "/photos/twice?multipart-manifest=put",
        &["-X", "PUT", "-d", manifest],
    );
    assert!(joined.starts_with("HTTP/1.1 201"), "{joined}");
    assert_eq!(fs::read(mount.join("photos/twice")).unwrap(), b"hellohello");
    let head = ask("/photos/twice", &["-I"]);
    assert!(header(&head, "etag").ends_with("-2"), "it is no MD5");
    assert_eq!(header(&head, "x-static-large-object"), "True");
    mount.unmount();
}
