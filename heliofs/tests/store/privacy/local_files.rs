//! Directory buckets, caches, spools and dumps, as other users of the machine see them.

use std::fs;
use std::time::Duration;

use super::{ROOT, STRANGER, TEAMMATE, VOLUME, cluster, finds, shell};
use crate::support::{Mount, Proxy, wait_for};

const TEXT: &str = "for-root-alone";

fn write_file(mount: Mount) {
    let script = format!("yes {TEXT} | head -c 100000 >{TEXT}; sync {TEXT}");
    shell(ROOT, &mount.path, &script).success();
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_directory_bucket_is_private_unless_it_was_shared_deliberately() {
    let cluster = cluster(&[]);
    for (name, prepare, is_shared) in [
        ("new", "true", false),
        ("usual", "mkdir usual", false),
        ("sticky", "install -d -m 1777 sticky", false),
        (
            "team",
            "install -d -m 2770 -g 500 team; setfacl -d -m g::rwx team",
            true,
        ),
        (
            "named",
            "mkdir named; setfacl -m u:1002:rwx,d:u:1002:rwx named",
            true,
        ),
    ] {
        shell(ROOT, &cluster.directory, prepare).success();
        let bucket = cluster.directory.join(name);
        let place = bucket.to_str().unwrap();
        cluster
            .run(&[
                "format",
                &cluster.url(),
                name,
                "--storage",
                "file",
                "--bucket",
                place,
            ])
            .success();
        write_file(cluster.mount(name));
        assert!(finds(ROOT, &bucket, TEXT), "{name}");
        assert!(!finds(STRANGER, &bucket, TEXT), "{name}");
        assert_eq!(finds(TEAMMATE, &bucket, TEXT), is_shared, "{name}");
        if is_shared {
            let closed = shell(TEAMMATE, &bucket, "find . -type d ! -writable");
            assert_eq!(closed.success().out, "", "{name}");
        }
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn caches_spools_and_dumps_are_private_in_public_directories() {
    let cluster = cluster(&[]);
    cluster.format_file(VOLUME, &[]);
    let here = &cluster.directory;
    shell(ROOT, here, "mkdir proxy cache dumps; touch dumps/dump.part").success();
    write_file(cluster.mount(VOLUME));
    let proxy = Proxy::of(&cluster, VOLUME, &here.join("proxy"), &[]);
    let flags = ["--proxy-group", &proxy.address];
    let mount = Mount::with_cache(&cluster, VOLUME, Some(&here.join("cache")), &flags);
    fs::read(mount.join(TEXT)).unwrap();
    let dump = here.join("dumps/dump");
    cluster
        .run(&["dump", &cluster.volume_url(VOLUME), dump.to_str().unwrap()])
        .success();
    for place in ["proxy", "cache", "dumps"] {
        wait_for(place, Duration::from_secs(30), || {
            finds(ROOT, &here.join(place), TEXT).then_some(())
        });
    }
    assert!(!finds(STRANGER, here, TEXT));
    shell(STRANGER, here, "test -d proxy/dirty; test ! -x proxy/dirty").success();
}
