//! `heliofs init`: what it writes into an empty system starts there, and nothing is lost in one that is not empty.

use crate::support;

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use support::cluster::{HELIOFS, Ran, run};
use support::{Cluster, Process, free_ports, scratch, wait_for};

use crate::cli::packaging::Generated;

const SECRET: &str = "0123456789abcdef0123456789abcdef";

/// A system without anything.
struct Image(tempfile::TempDir);

impl Image {
    fn new() -> Self {
        Self(scratch())
    }

    fn at(&self, path: &str) -> PathBuf {
        self.0.path().join(path.trim_start_matches('/'))
    }

    /// Sets a service's variables in a shell, which reads them as systemd does.
    fn variables(&self, service: &str) -> String {
        format!(
            "set -eua; . '{0}/etc/heliofs/{service}.env'; HELIOFS_TOKEN_FILE='{0}'$HELIOFS_TOKEN_FILE",
            self.0.path().display()
        )
    }

    /// The command of a service's unit.
    fn start(&self, service: &str) -> String {
        let unit = self.read(&format!("/etc/systemd/system/heliofs-{service}@.service"));
        let start = unit
            .lines()
            .find_map(|line| line.strip_prefix("ExecStart="));
        start.unwrap().replace("/usr/local/bin/heliofs", HELIOFS)
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.at(path)).unwrap()
    }

    fn init(&self, line: &str, variables: &[(&str, &str)]) -> Ran {
        let mut init = Command::new(HELIOFS);
        // What follows -- is another command's.
        let (own, rest) = line.split_once(" -- ").unwrap_or((line, ""));
        init.arg("init").args(own.split(' '));
        init.arg("--root").arg(self.0.path());
        if !rest.is_empty() {
            init.arg("--").args(rest.split(' '));
        }
        run(init.envs(variables.iter().copied()))
    }

    /// Has systemd look at a unit.
    fn verify(&self, unit: &str) {
        let text = self.read(&format!("/etc/systemd/system/{unit}"));
        let copy = self.at(unit);
        // The program is this image's, and systemd looks for it here.
        assert!(self.at("/usr/local/bin/heliofs").exists());
        fs::write(&copy, text.replace("/usr/local/bin/heliofs", HELIOFS)).unwrap();
        let mut verify = Command::new("systemd-analyze");
        let ran = run(verify.args(["verify", "--man=no"]).arg(copy)).success();
        assert_eq!((ran.out.as_str(), ran.err.as_str()), ("", ""));
    }

    /// The number of the user that units run as.
    fn service_user(&self) -> u32 {
        let users = self.read("/etc/passwd");
        let mut users = users.lines().map(|line| line.split(':'));
        let mut user = users.find(|user| user.clone().next() == Some("heliofs"));
        user.as_mut().unwrap().nth(2).unwrap().parse().unwrap()
    }

    /// Asserts that a file is there for its owner only.
    fn assert_private(&self, path: &str, owner: u32) {
        let found = fs::metadata(self.at(path)).unwrap();
        let mode = found.permissions().mode() & 0o7777;
        assert_eq!((found.uid(), mode), (owner, 0o600), "{path}");
    }
}

const TOKEN: (&str, &str) = ("HELIOFS_TOKEN", SECRET);

#[test]
#[ignore = "needs root and systemd"]
fn a_node_starts_with_what_was_written() {
    let image = Image::new();
    let port = free_ports(1)[0];
    let settings = format!("systemd meta --id 7 --listen 127.0.0.1:{port}");
    let said = image.init(&settings, &[]).success().out;
    for next in [
        "heliofs init creds meta --root",
        "enable heliofs-meta@node",
        "raft init",
    ] {
        assert!(said.contains(next), "{next} is not in {said}");
    }
    image.init("creds meta", &[TOKEN]).success();
    image.assert_private("/etc/heliofs/token", image.service_user());
    image.verify("heliofs-meta@.service");

    let token = image.at("/etc/heliofs/token");
    let mut node = Process::start("the node", &image.at("/log"), HELIOFS.as_ref(), |command| {
        command.args(["meta", "--config"]);
        command.arg(image.at("/etc/heliofs/node.toml"));
        // The file's places are those of the image, once it runs.
        command.arg("--data-dir").arg(image.at("/data"));
        command.arg("--token-file").arg(&token);
    });
    let url = format!("helio://127.0.0.1:{port}");
    let raft = |command: &str| {
        let mut raft = Command::new(HELIOFS);
        raft.args(["raft", command, &url, "--json", "--token-file"]);
        run(raft.arg(&token))
    };
    wait_for("the node", Duration::from_secs(60), || {
        assert!(node.ended().is_none(), "{}", node.log_tail());
        (raft("status").code == 0).then_some(())
    });
    raft("init").success();
    wait_for("a leader", Duration::from_secs(60), || {
        (raft("status").success().json()["leader"] == 7).then_some(())
    });
}

#[test]
#[ignore = "needs root"]
fn what_somebody_else_wrote_is_kept_unless_it_is_to_be_replaced() {
    let image = Image::new();
    let settings = "/etc/heliofs/node.toml";
    fs::create_dir_all(image.at("/etc/heliofs")).unwrap();
    let packaging = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging");
    // As a package leaves it.
    fs::copy(packaging.join("etc/node.toml"), image.at(settings)).unwrap();
    image.init("systemd meta --id 3", &[]).success();
    image.init("systemd meta --id 3", &[]).success();
    image
        .init("systemd meta --id 2", &[])
        .failure(1, "has different contents");
    assert!(image.read(settings).contains("\nid = 3\n"));
    image.init("systemd meta --id 2 --force", &[]).success();
    assert!(image.read(settings).contains("\nid = 2\n"));

    image.init("creds mount", &[TOKEN]).success();
    let other = [("HELIOFS_TOKEN", "fedcba9876543210")];
    image
        .init("creds mount", &other)
        .failure(1, "contains a different token");
    image.init("creds mount --name photos", &other).success();
    assert_eq!(image.read("/etc/heliofs/token"), format!("{SECRET}\n"));
    // A node and the mounts of a machine share it, whoever comes first.
    image.init("creds meta", &[TOKEN]).success();
    image.init("creds mount", &[TOKEN]).success();
    image.assert_private("/etc/heliofs/token", image.service_user());

    for (wrong, code, why) in [
        ("creds meta --bucket-keys", 2, "for proxies"),
        ("creds meta --token-file /missing", 1, "/missing"),
        ("systemd meta --id 1 --advertise a:b", 2, "not a port"),
        (
            "systemd proxy helio://a --bind-addr 127.0.0.1:1",
            2,
            "volume's name",
        ),
        (
            "systemd proxy helio://a/v --bind-addr 127.0.0.1:1 -- --colour red",
            2,
            "--colour",
        ),
        ("fstab helio://a/v photos", 2, "not a valid mount point"),
        (
            "fstab helio://a/v /photos -o colour=red",
            2,
            "unknown option",
        ),
    ] {
        image.init(wrong, &[TOKEN]).failure(code, why);
    }
}

#[test]
#[ignore = "needs root and systemd"]
fn a_proxy_starts_with_what_was_written() {
    let image = Image::new();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("photos", &[]);
    let volume = cluster.volume_url("photos");
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let cache = image.at("/cache");
    let keys = [
        TOKEN,
        ("HELIOFS_ACCESS_KEY", "key"),
        ("HELIOFS_SECRET_KEY", "a$b\"c\\d"),
    ];
    image.init("creds proxy --bucket-keys", &keys).success();
    image.assert_private("/etc/heliofs/proxy.token", image.service_user());
    image.assert_private("/etc/heliofs/proxy.env", 0);
    let settings = format!(
        "systemd proxy {volume} --bind-addr {address} --disk-folder {} -- --disk-quota 1G",
        cache.display()
    );
    let said = image.init(&settings, &[]).success().out;
    assert!(said.contains("enable heliofs-proxy@proxy"), "{said}");
    assert!(!said.contains("init creds"), "{said}");
    image.verify("heliofs-proxy@.service");

    let script = format!(
        "{}; echo \"$HELIOFS_SECRET_KEY\"; exec {} --check",
        image.variables("proxy"),
        image.start("proxy")
    );
    let ran = run(Command::new("bash").args(["-c", &script])).success();
    let mut lines = ran.out.lines();
    assert_eq!(lines.next(), Some("a$b\"c\\d"));
    let serves = lines.next().unwrap();
    assert!(
        serves.contains(&format!("can serve photos at {address}")),
        "{serves}"
    );
    assert!(cache.exists());
}

#[test]
#[ignore = "needs root and systemd"]
fn a_gateway_starts_with_what_was_written() {
    let image = Image::new();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("photos", &[]);
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let cache = image.at("/cache");
    let settings = format!(
        "systemd gateway {} {address} --disk-folder {} -- --read-only",
        cluster.volume_url("photos"),
        cache.display()
    );
    let said = image.init(&settings, &[]).success().out;
    assert!(said.contains("init creds gateway --name gateway"), "{said}");
    image.init("creds gateway", &[TOKEN]).success();
    image.verify("heliofs-gateway@.service");
    let (variables, start) = (image.variables("gateway"), image.start("gateway"));
    let log = image.at("/gateway.log");
    let script = format!("{variables}; exec {start}");
    let mut gateway = Process::start("a gateway", &log, Path::new("bash"), |command| {
        command.args(["-c", &script]);
    });
    let health = format!("http://{address}/healthz");
    wait_for("the gateway", Duration::from_secs(60), || {
        assert!(gateway.ended().is_none(), "{}", gateway.log_tail());
        let answer = run(Command::new("curl").args(["-sf", &health]));
        (answer.code == 0).then_some(())
    });
    assert!(cache.exists());
}

#[test]
#[ignore = "needs systemd"]
fn systemd_mounts_at_boot_what_was_added_to_fstab() {
    let image = Image::new();
    fs::create_dir(image.at("/etc")).unwrap();
    let others = "# by hand\r\nproc\t/proc proc defaults 0 0";
    let volume = "helio://10.0.0.1,10.0.0.2/photos";
    fs::write(image.at("/etc/fstab"), b"\xFF\xFE#\0\n\0").unwrap();
    image
        .init(&format!("fstab {volume} /photos --write"), &[])
        .failure(1, "UTF-8");
    fs::write(image.at("/etc/fstab"), others).unwrap();
    let printed = image
        .init(&format!("fstab {volume} /photos"), &[])
        .success()
        .out;
    assert_eq!(image.read("/etc/fstab"), others);
    image
        .init(&format!("fstab {volume} /photos -o ro --write"), &[])
        .success();
    for _ in 0..2 {
        image
            .init(&format!("fstab {volume} /photos --write"), &[])
            .success();
        assert_eq!(image.read("/etc/fstab"), format!("{others}\n{printed}"));
    }
    for helper in ["mount.heliofs", "mount.fuse.heliofs", "umount.fuse.heliofs"] {
        let program = fs::read_link(image.at("/sbin").join(helper)).unwrap();
        assert!(image.at(program.to_str().unwrap()).exists(), "{helper}");
    }

    let generated = Generated::of(&[image.read("/etc/fstab")]);
    let unit = fs::read_to_string(generated.path("photos.mount")).unwrap();
    assert!(unit.contains(&format!("What={volume}\n")), "{unit}");
    assert!(unit.contains("Type=heliofs\n"), "{unit}");
    assert!(
        generated
            .path("remote-fs.target.wants/photos.mount")
            .is_symlink()
    );
}

#[test]
fn the_copy_of_another_build_is_replaced_with_force_and_named_otherwise() {
    let (image, line) = (Image::new(), "fstab helio://a/v /photos --write");
    image.init(line, &[]).success();
    let copy = image.at("/usr/local/bin/heliofs");
    fs::write(&copy, "an earlier release").unwrap();
    let said = image.init(line, &[]).success().out;
    assert!(said.contains(copy.to_str().unwrap()), "{said}");
    image.init(&format!("{line} --force"), &[]).success();
    let length = |path: &str| fs::metadata(path).unwrap().len();
    assert_eq!(length(copy.to_str().unwrap()), length(HELIOFS));
}
