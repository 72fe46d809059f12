//! What is installed beside the program: units, lines of fstab, the helpers of mount(8).

use crate::support;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::unistd::{Pid, getpgid, getsid};
use support::cluster::{HELIOFS, run};
use support::mount::is_mounted;
use support::{Cluster, Process, need_root_and_fuse, scratch, wait_for};

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

#[test]
#[ignore = "needs systemd"]
fn systemd_takes_the_units() {
    let scratch = scratch();
    let mut units: Vec<PathBuf> = Vec::new();
    for entry in fs::read_dir(repository().join("packaging/systemd")).unwrap() {
        let path = entry.unwrap().path();
        let text = fs::read_to_string(&path).unwrap();
        let runs = text.contains("/usr/bin/heliofs ") || text.contains("[Timer]");
        assert!(runs, "{}", path.display());
        units.push(scratch.path().join(path.file_name().unwrap()));
        // A program that is not there is an error.
        let text = text.replace("/usr/bin/heliofs", HELIOFS);
        fs::write(units.last().unwrap(), text).unwrap();
    }
    assert!(!units.is_empty());
    // The manual need not be installed here.
    let mut verify = Command::new("systemd-analyze");
    let ran = run(verify.args(["verify", "--man=no"]).args(&units)).success();
    assert_eq!((ran.out.as_str(), ran.err.as_str()), ("", ""));
}

/// Lines of fstab in a page: six fields, the third of which is our type.
fn documented(page: &str) -> Vec<String> {
    let text = fs::read_to_string(repository().join(page)).unwrap();
    let is_ours = |line: &&str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        fields.len() == 6 && fields[2] == "heliofs"
    };
    text.lines().filter(is_ours).map(str::to_owned).collect()
}

/// What systemd makes of lines of fstab at boot.
pub(crate) struct Generated(tempfile::TempDir);

impl Generated {
    pub(crate) fn of(lines: &[String]) -> Self {
        let scratch = scratch();
        let fstab = scratch.path().join("fstab");
        fs::write(&fstab, lines.join("\n") + "\n").unwrap();
        let mut generator =
            Command::new("/usr/lib/systemd/system-generators/systemd-fstab-generator");
        for priority in ["normal", "early", "late"] {
            let folder = scratch.path().join(priority);
            fs::create_dir(&folder).unwrap();
            generator.arg(folder);
        }
        run(generator.env("SYSTEMD_FSTAB", &fstab)).success();
        Self(scratch)
    }

    pub(crate) fn path(&self, unit: &str) -> PathBuf {
        self.0.path().join("normal").join(unit)
    }

    /// The unit with the dependencies that systemd adds when it loads it.
    fn loaded(&self, unit: &str) -> String {
        let mut verify = Command::new("systemd-analyze");
        verify
            .args(["verify", "--man=no"])
            .arg(self.path(unit))
            .env("SYSTEMD_LOG_LEVEL", "debug");
        let all = run(&mut verify).success().out;
        let from = all.find(&format!("-> Unit {unit}:")).unwrap();
        let unit = &all[from..];
        let end = unit[1..].find("-> Unit ").map_or(unit.len(), |end| end + 1);
        unit[..end].to_owned()
    }
}

#[test]
#[ignore = "needs systemd"]
fn the_documented_lines_of_fstab_survive_a_boot_without_network() {
    for page in ["docs/guide/install.md", "packaging/mount.heliofs.8"] {
        let lines = documented(page);
        assert!(!lines.is_empty(), "{page} shows no line");
        let generated = Generated::of(&lines);
        for line in &lines {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let name = fields[1].trim_start_matches('/');
            let mount = format!("{name}.mount");
            let text = fs::read_to_string(generated.path(&mount)).unwrap();
            // As it was written: slashes and commas mean something.
            assert!(text.contains(&format!("What={}\n", fields[0])), "{text}");
            assert!(text.contains("Type=heliofs\n"), "{text}");
            // Wanted, not required. Only an automount needs nobody to wait for it.
            let automount = fields[3].contains("x-systemd.automount");
            let wanted = match automount {
                true => format!("{name}.automount"),
                false => mount,
            };
            let by = |how: &str| generated.path(&format!("remote-fs.target.{how}/{wanted}"));
            assert!(by("wants").is_symlink(), "{line}");
            assert!(!by("requires").is_symlink(), "{line}");
            assert_eq!(
                text.contains("Before=remote-fs.target"),
                !automount,
                "{text}"
            );
            assert!(!text.contains("local-fs.target"), "{text}");
            let loaded = generated.loaded(&format!("{name}.mount"));
            for said in [
                "Wants: network-online.target",
                "After: network-online.target",
            ] {
                assert!(loaded.contains(said), "{said} is not in\n{loaded}");
            }
        }
    }
}

/// The helper by which mount(8) mounts.
fn helper(folder: &Path) -> Command {
    let helper = folder.join("mount.heliofs");
    std::os::unix::fs::symlink(HELIOFS, &helper).unwrap();
    Command::new(helper)
}

#[test]
fn a_mount_that_systemd_would_take_for_a_local_disk_is_warned_of() {
    let scratch = scratch();
    for (options, warned) in [("rw", true), ("rw,_netdev", false)] {
        let folder = scratch.path().join(options);
        fs::create_dir(&folder).unwrap();
        let mut mount = helper(&folder);
        mount.args(["helio://127.0.0.1:1/volume", "/missing", "-o", options]);
        let ran = run(mount.env("HELIOFS_TOKEN", "0123456789abcdef")).failure(1, "does not exist");
        assert_eq!(ran.err.contains("_netdev,nofail"), warned, "{}", ran.err);
    }
}

/// Where autofs has asked for the mount, it lets the mounter's process group alone look at the place meanwhile.
#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_in_the_background_stays_in_its_group_until_it_stands() {
    need_root_and_fuse();
    let mut cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("group", &[]);
    cluster.stop_node(0);
    let place = cluster.directory.join("mnt");
    fs::create_dir(&place).unwrap();
    let mut mount = helper(&cluster.directory);
    let options = format!(
        "rw,_netdev,cache-size=0,token-file={}",
        cluster.token_file.display()
    );
    mount.arg(cluster.volume_url("group")).arg(&place);
    mount.args(["-o", &options]);
    let log = cluster.directory.join("helper.log");
    let mut parent = Process::start("mount.heliofs", &log, mount.get_program().as_ref(), |to| {
        to.args(mount.get_args());
    });
    let child = wait_for("the background process", Duration::from_secs(10), || {
        let children = format!("/proc/{0}/task/{0}/children", parent.pid());
        let child = fs::read_to_string(children).ok()?;
        let child: i32 = child.split_whitespace().next()?.parse().ok()?;
        // Once it has threads, all that it does for itself is done: it waits for the cluster.
        let tasks = fs::read_dir(format!("/proc/{child}/task")).ok()?.flatten();
        let name = |task: fs::DirEntry| fs::read_to_string(task.path().join("comm"));
        let mut names = tasks.filter_map(|task| name(task).ok());
        names
            .any(|name| name.starts_with("tokio"))
            .then_some(Pid::from_raw(child))
    });
    assert!(!is_mounted(&place));
    assert_eq!(getpgid(Some(child)), getpgid(Some(parent.pid())));
    cluster.start_node(0);
    let ended = parent.wait(Duration::from_secs(60));
    assert!(ended.success(), "{}", parent.log_tail());
    assert!(is_mounted(&place));
    // From here on the end of a terminal is not its end.
    assert_eq!(getsid(Some(child)), Ok(child));
    cluster.run(&["umount", place.to_str().unwrap()]).success();
}

/// Users other than root mount and unmount with a setuid program, which has another name in FUSE 2.
#[test]
fn a_user_unmounts_with_the_helper_that_is_there() {
    let scratch = scratch();
    let called = scratch.path().join("called");
    let script = format!("#!/bin/sh\necho \"$0 $@\" >{}\n", called.display());
    let place = scratch.path().join("mnt");
    fs::create_dir(&place).unwrap();
    for (name, variable) in [("fusermount", "PATH"), ("another", "FUSERMOUNT_PATH")] {
        let folder = scratch.path().join(variable);
        fs::create_dir(&folder).unwrap();
        let program = folder.join(name);
        fs::write(&program, &script).unwrap();
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        fs::set_permissions(&program, mode).unwrap();
        // What makes a user one who may not unmount.
        let mut umount = Command::new("/usr/bin/setpriv");
        umount.args(["--bounding-set=-sys_admin", HELIOFS, "umount"]);
        umount.arg(&place);
        match variable {
            "PATH" => umount.env(variable, &folder),
            _ => umount.env(variable, &program),
        };
        run(&mut umount).success();
        assert_eq!(
            fs::read_to_string(&called).unwrap(),
            format!("{} -u -- {}\n", program.display(), place.display())
        );
        fs::remove_file(&called).unwrap();
    }
}

#[test]
fn a_node_tells_its_service_manager_when_it_serves() {
    let scratch = scratch();
    let path = scratch.path().join("notify");
    let manager = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    manager
        .set_read_timeout(Some(Duration::from_secs(30)))
        .unwrap();
    let hear = || {
        let mut heard = [0; 64];
        let length = manager.recv(&mut heard).unwrap();
        String::from_utf8_lossy(&heard[..length]).into_owned()
    };
    let port = support::free_ports(1)[0];
    let log = scratch.path().join("log");
    let mut node = Process::start("the node", &log, HELIOFS.as_ref(), |command| {
        command
            .args(["meta", "--id", "1", "--data-dir"])
            .arg(scratch.path().join("node"))
            .args(["--listen", &format!("127.0.0.1:{port}")])
            .env("HELIOFS_TOKEN", "0123456789abcdef")
            .env("NOTIFY_SOCKET", &path);
    });
    assert_eq!(hear(), "READY=1\n");
    assert!(std::net::TcpStream::connect(("127.0.0.1", port)).is_ok());
    node.signal(nix::sys::signal::Signal::SIGTERM);
    assert_eq!(hear(), "STOPPING=1\n");
    assert!(node.wait(Duration::from_secs(30)).success());
}

#[test]
fn man_pages_and_completions_come_from_the_program() {
    let scratch = scratch();
    let share = scratch.path().to_str().unwrap();
    run(Command::new(HELIOFS).args(["manual", share])).success();
    for (file, said) in [
        ("man/man1/heliofs.1", "heliofs\\-mount(1)"),
        ("man/man1/heliofs-raft-add.1", "has caught up"),
        ("bash-completion/completions/heliofs.bash", "--cache-size"),
        ("zsh/site-functions/_heliofs", "--cache-size"),
        ("fish/vendor_completions.d/heliofs.fish", "cache-size"),
    ] {
        let text = fs::read_to_string(scratch.path().join(file)).unwrap();
        assert!(text.contains(said), "{file} lacks {said}");
    }
    assert!(!scratch.path().join("man/man1/heliofs-manual.1").exists());
}
