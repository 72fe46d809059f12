//! By default and with `--dir-sync`, a mount defers no names. It knows which are missing from
//! the read lease of their directory.

use support::relay::Relay;

use super::*;

#[test]
#[ignore = "needs root and FUSE"]
fn a_new_name_takes_one_round_trip_where_the_mount_is_alone_also_under_a_new_leader() {
    let mut cluster = volume("once", 3);
    let other = cluster.mount("once");
    fs::create_dir(other.join("old")).unwrap();
    fs::write(other.join("old/file"), "x").unwrap();
    other.unmount();
    let address = format!("127.0.0.1:{}", support::free_ports(1)[0]);
    let mount = Mount::of(&cluster, "once", &["--metrics", &address]);
    let asked = || support::metric(&address, "heliofs_fuse_cache_misses_total");
    let mut names = 0..;
    let mut gets_fast = |directory: &str| {
        wait_for("creates that ask nothing", Duration::from_secs(60), || {
            let before = asked();
            for n in names.by_ref().take(100) {
                File::create_new(mount.join(format!("{directory}/{n}"))).unwrap();
            }
            (asked() - before < 20).then_some(())
        });
    };
    fs::create_dir(mount.join("new")).unwrap();
    gets_fast("new");
    gets_fast("old");
    cluster.kill_node(cluster.leader());
    gets_fast("old");
    assert_eq!(fs::read(mount.join("old/file")).unwrap(), b"x");
    for command in ["batch", "hold", "yield"] {
        assert_eq!(commands(&cluster, "once", command), 0, "{command}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_new_directory_keeps_its_lease_when_the_mount_labels_and_renames_it() {
    let cluster = volume("kept", 1);
    let address = format!("127.0.0.1:{}", support::free_ports(1)[0]);
    let mount = Mount::of(&cluster, "kept", &["--metrics", &address]);
    let asked = || support::metric(&address, "heliofs_fuse_cache_misses_total");
    let mut attempts = 0..;
    // On a busy machine, the session's lease may lapse in any one attempt.
    wait_for("lookups that ask nothing", Duration::from_secs(60), || {
        let (made, renamed) = (mount.join("made"), attempts.next().unwrap().to_string());
        fs::create_dir(&made).unwrap();
        rustix::fs::setxattr(&made, "user.label", b"x", rustix::fs::XattrFlags::empty()).unwrap();
        fs::rename(&made, mount.join(&renamed)).unwrap();
        let before = asked();
        for n in 0..20 {
            assert!(!mount.join(format!("{renamed}/{n}")).exists());
        }
        (asked() - before < 10).then_some(())
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_far_mount_finds_at_once_what_another_has_made_in_its_directory() {
    let cluster = volume("far", 1);
    let relay = Relay::start(&cluster.nodes[0].address(), Duration::from_millis(25));
    let url = format!("helio://{}/far", relay.address());
    let far = Mount::at(
        &url,
        &cluster.token_file,
        None,
        &["--deferred", "--dir-sync"],
    );
    let near = cluster.mount("far");
    for directory in 0..5 {
        fs::create_dir(far.join(directory.to_string())).unwrap();
        // The first one under the lease that came with the directory, the others after that.
        for file in 0..5 {
            let name = format!("{directory}/{file}");
            assert!(!far.join(&name).exists());
            File::create_new(near.join(&name)).unwrap();
            assert!(far.join(&name).exists(), "{name}");
        }
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_was_paused_finds_what_others_have_made_meanwhile() {
    let cluster = volume("paused", 1);
    let a = cluster.mount("paused");
    let b = cluster.mount("paused");
    fs::create_dir(a.join("d")).unwrap();
    File::create_new(a.join("d/own")).unwrap();
    assert!(!a.join("d/other").exists());
    a.process.freeze();
    File::create_new(b.join("d/other")).unwrap();
    assert_eq!(names(&b.join("d")), ["other", "own"]);
    a.process.signal(Signal::SIGCONT);
    assert!(a.join("d/other").exists());
}

#[test]
#[ignore = "needs root and FUSE"]
fn only_a_deferring_mount_takes_the_delegation_of_its_new_directory() {
    let cluster = volume("unused", 1);
    let (default, deferring) = (cluster.mount("unused"), cluster.mount_deferred("unused"));
    let returns_after_a_listing = |maker: &Mount, reader: &Mount, name: &str| {
        fs::create_dir(maker.join(name)).unwrap();
        fs::write(maker.join(name).join("file"), "x").unwrap();
        assert_eq!(names(&reader.join(name)), ["file"]);
        commands(&cluster, "unused", "yield")
    };
    assert_eq!(returns_after_a_listing(&default, &deferring, "a"), 0);
    assert_ne!(returns_after_a_listing(&deferring, &default, "b"), 0);
}
