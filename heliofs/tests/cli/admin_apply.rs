//! A deployment's objects as one file: what differs is made, and nothing else.

use crate::support;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use support::odd_s3::{Habit, OddS3};
use support::{Cluster, Ran};

fn admin(cluster: &Cluster, what: &str, more: &[&str]) -> Ran {
    let url = cluster.url();
    cluster.run_with(&[&["admin", what, &url], more].concat(), |command| {
        command.env("PARIS_KEY", "first");
    })
}

fn apply(cluster: &Cluster, file: &Path, text: impl AsRef<[u8]>, more: &[&str]) -> Ran {
    fs::write(file, text).unwrap();
    let file = ["--file", file.to_str().unwrap()];
    admin(cluster, "apply", &[&file, more].concat())
}

#[test]
fn a_file_is_applied_once_and_changes_only_what_differs() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("photos", &[]);
    let s3 = OddS3::start(&[Habit::Keys("first".to_owned())]);
    let file = cluster.directory.join("edge.yaml");
    let secret = cluster.directory.join("paris.key");
    fs::write(&secret, "hidden\n").unwrap();
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).unwrap();
    let text = format!(
        "providers:
- code: acme
regions:
- {{ code: paris, provider: acme, name: \"Île-de-France\" }}
block-stores:
- code: main
  region: paris
  storage: s3
  bucket: {}
  access-key-env: PARIS_KEY
  secret-key-file: paris.key
proxy-groups:
- code: near
  region: paris
  addresses: [10.0.0.1:7880, 10.0.0.2:7880=2]
volume-proxy-groups:
- volume: photos
  proxy-group: near
",
        s3.url("b")
    );
    let planned = apply(&cluster, &file, &text, &["--dry-run"]).success();
    assert_eq!(planned.out.lines().count(), 5, "{}", planned.out);
    assert!(!planned.out.contains("hidden"), "{}", planned.out);
    let exported = || admin(&cluster, "export", &[]).success().out;
    assert!(!exported().contains("paris"));
    let done = apply(&cluster, &file, &text, &[]).success();
    assert_eq!(done.out, planned.out);
    let kept = exported();
    // As Windows saves it, and as it was exported, in both ways.
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let json = admin(&cluster, "export", &["--json"]).success().out;
    for same in [&text, &windows, &kept, &json] {
        assert_eq!(apply(&cluster, &file, same, &[]).success().out, "");
    }
    assert!(
        !kept.contains("hidden") && kept.contains("access-key: \"first\""),
        "{kept}"
    );

    let other = text
        .replace("10.0.0.1:7880, ", "")
        .replace("name: \"Île-de-France\"", "name: IDF");
    let done = apply(&cluster, &file, &other, &["--json"]).success().json();
    let names: Vec<_> = done
        .as_array()
        .unwrap()
        .iter()
        .map(|it| &it["name"])
        .collect();
    assert_eq!(names, ["paris", "near"]);
    assert_eq!(
        done[1]["fields"][0]["now"],
        serde_json::json!(["10.0.0.2:7880=2"])
    );
    // The secret key that the cluster has opens the volumes that are made there.
    let url = cluster.url();
    cluster
        .run(&["format", &url, "music", "--block-store", "main"])
        .success();
}

#[test]
fn a_file_with_a_fault_anywhere_changes_nothing() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let file = cluster.directory.join("edge.yaml");
    let good = "providers:\n- code: acme\n";
    for (more, place) in [
        (
            "regions:\n- code: paris\n  provider: other\n",
            "line 5, `provider`: there is no provider `other`",
        ),
        (
            "regions:\n- code: P\n",
            "line 4, `code`: `P` is not a valid name",
        ),
        (
            "regions:\n- code: paris\n- code: paris\n",
            "line 5, `code`: the region `paris` is listed twice",
        ),
        (
            "regions:\n- code: paris\n  providr: acme\n",
            "line 5, `providr`: unknown field",
        ),
        ("regions:\n\t- code: paris\n", "line 4"),
        (
            "proxy-groups:\n- code: near\n  addresses:\n  - 10.0.0.1\n",
            "line 6, `addresses`: `10.0.0.1` is not in the form HOST:PORT",
        ),
        (
            "proxy-groups:\n- code: near\n  addresses:\n  - fd00::1\n",
            "line 6, `addresses`: `fd00::1` is not a host name or address",
        ),
        (
            "volume-proxy-groups:\n- volume: photos\n  proxy-group: near\n",
            "line 4, `volume`: there is no volume `photos`",
        ),
        (
            "block-stores:\n- code: main\n  storage: s3\n  bucket: b\n  access-key-env: NOWHERE\n",
            "line 7, `access-key-env`: the variable NOWHERE is not set",
        ),
        (
            "block-stores:\n- code: main\n  storage: s3\n  bucket: b\n  access-key: a\n",
            "line 7, `access-key`: an access key without",
        ),
        (
            "block-stores:\n- code: main\n  storage: file\n  bucket: b\n",
            "line 6, `bucket`: b is not an absolute path",
        ),
    ] {
        apply(&cluster, &file, format!("{good}{more}"), &[]).failure(1, place);
    }
    apply(&cluster, &file, b"providers:\n- code: \xFCber\n", &[])
        .failure(1, "save it again as UTF-8");
    apply(&cluster, &file, "", &[]).failure(1, "is empty");
    let left = admin(&cluster, "export", &[]).success().out;
    assert!(!left.contains("acme"), "{left}");
}
