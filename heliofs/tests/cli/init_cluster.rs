//! `heliofs init cluster` and the hosts' files, without systemd. `hosts` runs them for real.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::support::cluster::{HELIOFS, Ran, run};
use crate::support::{Process, free_ports, scratch, wait_for};

fn heliofs(folder: &Path, line: &str) -> Ran {
    run(Command::new(HELIOFS)
        .current_dir(folder)
        .args(line.split(' ')))
}

fn files(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(folder).unwrap().map(|it| it.unwrap().path());
    paths
        .map(|it| (it.clone(), fs::read(it).unwrap()))
        .collect()
}

#[test]
fn a_prepared_cluster_keeps_its_secrets_whatever_is_typed() {
    let scratch = scratch();
    let folder = scratch.path();
    for (line, why) in [
        ("west a a:7871", "named twice"),
        ("west ca", "cannot be the name"),
        ("west a --mirror-of west", "itself"),
    ] {
        heliofs(folder, &format!("init cluster {line}")).failure(2, why);
    }
    let misnamed = heliofs(folder, "init cluster West a");
    assert!(misnamed.code == 2 && misnamed.err.contains("lower-case"));
    heliofs(folder, "init cluster east d --mirror-of west").failure(1, "west.cluster is missing");
    assert!(files(folder).is_empty());

    heliofs(folder, "init cluster west a 10.0.0.2:1 [fd00::3]").success();
    let first = files(folder);
    for path in first.keys().filter(|it| it.extension().unwrap() != "pem") {
        let mode = fs::metadata(path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{}", path.display());
    }
    heliofs(folder, "init cluster west a,10.0.0.2:1,[fd00::3]").success();
    heliofs(folder, "init cluster west a b").failure(1, "other hosts");
    assert_eq!(files(folder), first);

    heliofs(folder, "init cluster west a b --force").success();
    for name in ["west.token", "west.seal-key", "ca.key", "a.key"] {
        assert_eq!(
            fs::read(folder.join(name)).unwrap(),
            first[&folder.join(name)],
            "{name}"
        );
    }
    fs::remove_file(folder.join("west.seal-key")).unwrap();
    heliofs(folder, "init cluster west a b").failure(1, "west.seal-key is missing");
    for name in ["ca.pem", "ca.key"] {
        fs::remove_file(folder.join(name)).unwrap();
    }
    heliofs(folder, "init cluster north n").failure(1, "ca.pem is missing");
}

#[test]
#[ignore = "needs root and systemd"]
fn an_image_keeps_edited_settings_and_takes_no_other_host_s_file() {
    crate::support::need_root();
    let scratch = scratch();
    let (folder, etc) = (scratch.path(), scratch.path().join("image/etc/heliofs"));
    // Otherwise the program would be copied there.
    fs::create_dir_all(folder.join("image/usr/bin")).unwrap();
    fs::write(folder.join("image/usr/bin/heliofs"), "").unwrap();
    heliofs(folder, "init cluster west a:7000 b c").success();
    let install = |file: &str| heliofs(folder, &format!("init node {file} --root image"));
    install("west.token").failure(2, "not a complete .node");
    heliofs(folder, "init mount west-a.node /photos --root image").failure(2, "for a node");
    for (cache, why) in [
        ("cache", "absolute path"),
        ("/photos/cache", "below the mount point"),
    ] {
        let line = format!("init fstab helio://a/v /photos -o cache-dir={cache} --root image");
        heliofs(folder, &line).failure(2, why);
    }
    let fstab = |option| {
        heliofs(
            folder,
            &format!("init fstab helio://a/v /photos -o {option}"),
        )
    };
    fstab("passphrase-file=secret").failure(2, "absolute path");
    let line = fstab("wait-for-cluster=5m").success().out;
    assert!(line.contains("x-systemd.mount-timeout=360s"), "{line}");

    install("west-a.node --listen 0.0.0.0").success();
    let settings = fs::read_to_string(etc.join("node.toml")).unwrap();
    assert!(settings.contains("listen = \"0.0.0.0:7000\""), "{settings}");
    fs::write(
        etc.join("node.toml"),
        settings
            .replace("#metrics", "metrics")
            .replace("/var/lib/heliofs", "/disk"),
    )
    .unwrap();
    let edited = files(&etc);
    install("west-a.node").success();
    install("west-b.node --force").failure(1, "not the configuration of the node");
    assert_eq!(files(&etc), edited);

    // The seal key is in the middle of a rotation, and the cluster grows.
    let keys = fs::read_to_string(etc.join("seal-key")).unwrap() + &"7".repeat(64);
    fs::write(etc.join("seal-key"), &keys).unwrap();
    let before = fs::read_to_string(etc.join("node.toml")).unwrap();
    heliofs(folder, "init cluster west a:7000 b c d --force").success();
    install("west-a.node").failure(1, "--force");
    install("west-a.node --force").success();
    assert_eq!(
        fs::read_to_string(etc.join("node.toml")).unwrap(),
        before.replace("\"c:7870\"", "\"c:7870\", \"d:7870\"")
    );
    assert_eq!(fs::read_to_string(etc.join("seal-key")).unwrap(), keys);
}

#[test]
fn a_node_listens_on_a_host_name_and_is_known_by_it() {
    let scratch = scratch();
    let address = format!("localhost:{}", free_ports(1)[0]);
    let token = "--token 0123456789abcdef";
    let line = format!("meta --data-dir node --listen {address} --peers {address} {token}");
    let log = scratch.path().join("log");
    let mut node = Process::start("node", &log, HELIOFS.as_ref(), |command| {
        command.current_dir(scratch.path()).args(line.split(' '));
    });
    wait_for("a leader", Duration::from_secs(60), || {
        assert!(node.ended().is_none(), "{}", node.log());
        let status = heliofs(
            scratch.path(),
            &format!("raft status helio://{address} --json {token}"),
        );
        (status.code == 0 && status.json()["leader_address"] == address.as_str()).then_some(())
    });
}

#[test]
fn settings_are_compared_by_value_and_printed_paths_are_quoted() {
    let scratch = scratch();
    let (folder, image) = (scratch.path(), scratch.path().join("image"));
    for directory in ["usr/bin", "etc"] {
        fs::create_dir_all(image.join(directory)).unwrap();
    }
    fs::write(image.join("usr/bin/heliofs"), "").unwrap();
    let (user, group) = (nix::unistd::getuid(), nix::unistd::getgid());
    fs::write(
        image.join("etc/passwd"),
        format!("heliofs:x:{user}:{group}::/:\n"),
    )
    .unwrap();
    let printed = heliofs(folder, "init cluster west a --dir it's")
        .success()
        .out;
    assert!(printed.contains(r"< 'it'\''s/west-a.node'"), "{printed}");
    let install = || {
        heliofs(
            folder,
            "init node it's/west-a.node --root image --listen 0.0.0.0",
        )
    };
    install().success();
    let file = image.join("etc/heliofs/node.toml");
    let text = fs::read_to_string(&file).unwrap();
    for edited in [
        text.trim_end().to_owned(),
        text.replace('\n', "\r\n"),
        format!("\u{feff}{text}"),
        text.replace("\"0.0.0.0:7870\"", "'0.0.0.0:7870' # all"),
    ] {
        fs::write(&file, &edited).unwrap();
        install().success();
        assert_eq!(fs::read_to_string(&file).unwrap(), edited);
    }
    fs::write(&file, text.replace("required = true", "required = yes")).unwrap();
    install().failure(1, "line 14");
}

#[test]
fn certificates_are_reported_before_they_expire_and_can_be_renewed_afterwards() {
    let scratch = scratch();
    let (folder, port) = (scratch.path(), free_ports(1)[0]);
    let (west, east) = (
        format!("west 127.0.0.1:{port}"),
        "east 127.0.0.2 --mirror-of west",
    );
    heliofs(folder, &format!("init cluster {west}")).success();
    heliofs(folder, "cert renew 127.0.0.1.pem --valid 1h").success();
    let access = "--token-file west.token --tls-ca ca.pem";
    let start = || {
        let line = format!(
            "meta --id 1 --init --data-dir node --listen 127.0.0.1:{port} {access} --tls-cert 127.0.0.1.pem --tls-required"
        );
        Process::start("node", &folder.join("log"), HELIOFS.as_ref(), |command| {
            command.current_dir(folder).args(line.split(' '));
        })
    };
    let status = |wanted: &str| {
        wait_for(wanted, Duration::from_secs(60), || {
            let ran = heliofs(folder, &format!("status helio://127.0.0.1:{port} {access}"));
            (ran.out + &ran.err).contains(wanted).then_some(())
        });
    };
    let mut node = start();
    status("has a certificate that expires in");
    heliofs(folder, &format!("init cluster {east}")).success();

    node.kill();
    heliofs(folder, "cert renew 127.0.0.1.pem --valid 1s").success();
    let _node = start();
    status("expired");
    heliofs(folder, &format!("init cluster {west}")).failure(1, "expired");
    heliofs(folder, &format!("init cluster {east}")).success();
}
