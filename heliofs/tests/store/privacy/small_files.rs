//! Small files of encrypted volumes never reach the metadata nodes in clear text.

use std::fs;
use std::os::unix::fs::MetadataExt;

use heliofs_proto::v1::{self, command::Op};
use meta_client::{Session, SessionOptions, Token};
use object_store::ObjectStoreExt;

use super::{ROOT, VOLUME, chmod, cluster, finds, shell};
use crate::gateway::served::Gateway;
use crate::support::{Cluster, Mount};

/// Formats an encrypted volume and returns its passphrase file.
fn format(cluster: &Cluster) -> String {
    let path = cluster.directory.join("passphrase");
    fs::write(&path, "open sesame").unwrap();
    chmod(&path, 0o600);
    let path = path.to_str().unwrap();
    cluster.format_file(
        VOLUME,
        &["--encrypt", "--compress", "zstd", "--passphrase-file", path],
    );
    path.to_owned()
}

/// Writes a file as the clients of earlier releases did.
fn commit_plaintext(cluster: &Cluster, ino: u64, text: &'static str) {
    let file = v1::FileCommit {
        ino,
        extents: vec![v1::Extent {
            length: text.len() as u64,
            inline_bytes: text.into(),
            ..v1::Extent::default()
        }],
        ..v1::FileCommit::default()
    };
    let commit = Op::Commit(v1::Commit {
        files: vec![file],
        ..v1::Commit::default()
    });
    let options = SessionOptions {
        volume: VOLUME.to_owned(),
        ..SessionOptions::default()
    };
    let token = Token::from_file(&cluster.token_file).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let nodes = meta_client::Cluster::from_url(&cluster.url().parse().unwrap(), token);
        let session = Session::attach(nodes, options).await.unwrap();
        session.mutate(v1::Caller::default(), commit).await.unwrap();
        session.detach().await;
    });
}

fn inline_extents(cluster: &Cluster) -> usize {
    let dump = cluster
        .run(&["dump", &cluster.volume_url(VOLUME)])
        .success();
    dump.out.matches("\"inline\"").count()
}

#[test]
#[ignore = "needs root and FUSE"]
fn no_writer_stores_a_small_file_in_clear_text() {
    let cluster = cluster(&[]);
    let (url, passphrase) = (cluster.volume_url(VOLUME), format(&cluster));
    let key = ["--passphrase-file", &passphrase];
    let cache = cluster.directory.join("cache");
    let writeback = [&key[..], &["--writeback"]].concat();
    for (name, flags) in [("direct", &key[..]), ("staged", &writeback)] {
        let mount = Mount::with_cache(&cluster, VOLUME, Some(&cache), flags);
        let script = format!(
            "mkdir {name}; cd {name}; printf classified >closed
            printf classified-cut >edited; sync edited; truncate -s 11 edited; printf more >>edited; sync edited"
        );
        shell(ROOT, &mount.path, &script).success();
        mount.unmount();
    }
    let gateway = Gateway::of(
        &cluster,
        VOLUME,
        &["-o", &format!("passphrase-file={passphrase}")],
    );
    let bucket = gateway.bucket("direct");
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        bucket
            .put(&"put".into(), "classified".into())
            .await
            .unwrap();
        bucket.put(&"empty".into(), "".into()).await.unwrap();
        let mut upload = bucket.put_multipart(&"parts".into()).await.unwrap();
        upload.put_part("classified".into()).await.unwrap();
        upload.complete().await.unwrap();
    });
    assert!(
        gateway
            .ask("GET", "staged/edited", &[])
            .1
            .ends_with("classified-more")
    );
    cluster
        .run(&["snapshot", "create", &url, "/", "--name", "all"])
        .success();
    cluster
        .run(&["clone", &url, ".snapshots/all", "clone"])
        .success();

    assert_eq!(inline_extents(&cluster), 0);
    assert!(!finds(ROOT, &cluster.directory, "classified"));
    let mount = Mount::of(&cluster, VOLUME, &key);
    let read = |name| fs::read_to_string(mount.join("clone").join(name)).unwrap();
    for name in [
        "direct/closed",
        "staged/closed",
        "direct/put",
        "direct/parts",
    ] {
        assert_eq!(read(name), "classified", "{name}");
    }
    assert_eq!(read("direct/edited"), "classified-more");
    assert_eq!(read("direct/empty"), "");
    cluster.run(&["fsck", &url]).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_encrypts_at_every_feature_version_and_keeps_old_inline_data() {
    let cluster = cluster(&["--keep-core-level"]);
    let (url, passphrase) = (cluster.volume_url(VOLUME), format(&cluster));
    let key = ["--passphrase-file", &passphrase];
    let mount = Mount::of(&cluster, VOLUME, &key);
    shell(ROOT, &mount.path, "printf classified >new; touch file").success();
    assert_eq!(inline_extents(&cluster), 0);
    let ino = fs::metadata(mount.join("file")).unwrap().ino();
    commit_plaintext(&cluster, ino, "clear-before-");
    assert!(finds(ROOT, &cluster.directory, "clear-before-"));

    cluster
        .run(&["config", &url, "--core-level", "12"])
        .success();
    shell(ROOT, &mount.path, "printf classified >>file; sync file").success();
    assert!(!finds(ROOT, &cluster.directory, "classified"));
    assert_eq!(inline_extents(&cluster), 1);
    let other = Mount::of(&cluster, VOLUME, &key);
    assert_eq!(
        fs::read(other.join("file")).unwrap(),
        b"clear-before-classified"
    );

    // The manual's way to encrypt an old file.
    shell(
        ROOT,
        &mount.path,
        "dd if=file of=file bs=4k count=1 conv=notrunc,fsync",
    )
    .success();
    assert_eq!(inline_extents(&cluster), 0);
    assert_eq!(
        fs::read(other.join("file")).unwrap(),
        b"clear-before-classified"
    );
}
