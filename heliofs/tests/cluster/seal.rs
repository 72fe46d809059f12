//! Secrets at rest: what somebody finds who gets hold of a node's disk.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::support::data::contains;
use crate::support::odd_s3::OddS3;
use crate::support::token::{keep, token};
use crate::support::{Cluster, Mount, scratch};

/// Nothing repeats in it, so that compression leaves it as it is.
const SECRET: &str = "Zq7Wx3Kv9Jm2Yp8Rt4Hn6Bc";
const KEYS: [&str; 2] = [
    "5d41402abc4b2a76b9719d911017c592",
    "7d793037a0760186574b0282f2f435e7",
];

pub(crate) fn holds(path: &Path, secret: &[u8]) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .into_iter()
            .any(|entry| holds(&entry.unwrap().path(), secret)),
        Err(_) => contains(&fs::read(path).unwrap(), secret),
    }
}

fn format(cluster: &Cluster, s3: &OddS3, name: &str) {
    let (url, bucket) = (cluster.url(), s3.url("bucket"));
    let keys = ["--access-key", "key", "--secret-key", SECRET];
    let format = ["format", &url, name, "--storage", "s3", "--bucket", &bucket];
    cluster.run(&[&format[..], &keys].concat()).success();
}

fn write(mount: &Mount, name: &str) {
    fs::write(mount.join(name), name.repeat(5000)).unwrap();
    fs::File::open(mount.join(name))
        .unwrap()
        .sync_all()
        .unwrap();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_running_cluster_is_sealed_node_by_node_and_gets_another_key() {
    crate::support::always_upload();
    let (s3, files) = (OddS3::start(&[]), scratch());
    let [settings, key_file] = ["meta.toml", "seal-key"].map(|name| files.path().join(name));
    fs::write(&settings, "[log]\nentries_min = 10\nentries_max = 50\n").unwrap();
    let mut cluster = Cluster::with_dirs(3, |_, _| None, &["--config", settings.to_str().unwrap()]);
    format(&cluster, &s3, "photos");
    let of_mount = token(&cluster, "ann", &["photos"]);
    // What a gateway takes for the token's secret key.
    let hash = cluster.admin("create token photos --json").success().json();
    let hash = hash["secret_key"].as_str().unwrap();
    let hash: Vec<u8> = (0..16)
        .map(|at| u8::from_str_radix(&hash[2 * at..][..2], 16).unwrap())
        .collect();
    let secrets_of = |cluster: &Cluster, node: usize| {
        [SECRET.as_bytes(), &hash].map(|it| holds(&cluster.nodes[node].data_dir, it))
    };
    let mount = Mount::with_token(&cluster, "photos", &of_mount, &[]);
    cluster.assert_replicas_equal("photos");

    cluster
        .flags
        .extend(["--seal-key-file".to_owned(), key_file.display().to_string()]);
    let [old, new] = KEYS;
    let steps = [
        old.to_owned(),
        format!("{old}\n{new}"),
        format!("\u{feff}{new}\r\n{old}\r\n"),
        new.to_owned(),
    ];
    for (step, keys) in steps.iter().enumerate() {
        keep(&key_file, keys);
        for node in 0..3 {
            cluster.kill_node(node);
            assert_eq!(
                secrets_of(&cluster, node),
                [step == 0; 2],
                "step {step}, node {node}"
            );
            cluster.start_node(node);
            write(&mount, &format!("{step}-{node}"));
        }
    }

    // What is new is sealed too, also when it comes with a snapshot.
    cluster.kill_node(0);
    format(&cluster, &s3, "music");
    let behind = cluster.status()["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|it| it["applied_index"].as_u64())
        .max();
    (0..100).for_each(|number| write(&mount, &number.to_string()));
    cluster.wait_for_trimmed(behind.unwrap());
    cluster.start_node(0);
    cluster.assert_replicas_equal("photos");
    mount.unmount();
    for node in 0..3 {
        cluster.kill_node(node);
        assert_eq!(secrets_of(&cluster, node), [false; 2], "node {node}");
    }

    // A missing key is no damage.
    let survivor = cluster.nodes[0].data_dir.display().to_string();
    let recover = ["raft", "recover", "--force", "--from-node", &survivor];
    cluster
        .run(&recover)
        .failure(1, "nothing is wrong with its disk");
    keep(&key_file, old);
    cluster.spawn_node(0);
    let refused = cluster.nodes[0].process.as_mut().unwrap();
    assert!(!refused.wait(Duration::from_secs(60)).success());
    assert!(
        refused
            .log_tail()
            .contains("a key that this node was not given")
    );
    keep(&key_file, new);
    cluster
        .run(
            &[
                &recover[..],
                &["--seal-key-file", key_file.to_str().unwrap()],
            ]
            .concat(),
        )
        .success();
    cluster.start_node(0);
    let mount = Mount::with_token(&cluster, "photos", &of_mount, &[]);
    assert!(fs::read_to_string(mount.join("0-0")).unwrap() == "0-0".repeat(5000));
}
