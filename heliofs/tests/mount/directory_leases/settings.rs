//! Namespace operations are deferred under every production setting, and keep that setting's promise.

use super::*;
use crate::support::S3;
use crate::support::cluster::run;
use crate::support::mirror::{catch_up, mirror_of};
use crate::support::token::token;
use crate::support::user::{User, open_to_all};

const VOLUME: &str = "fast";
const FILES: usize = 200;

/// Creates, writes, renames and removes files in a new directory. Few of these operations may be
/// commands of their own.
fn assert_deferred(cluster: &Cluster, volume: &str, directory: &Path) {
    let before = cluster.volume(volume)["position"]
        .as_str()
        .unwrap()
        .to_owned();
    fs::create_dir(directory).unwrap();
    let path = |n: usize| directory.join(n.to_string());
    for n in 0..FILES {
        File::create(path(n + FILES)).unwrap();
        fs::rename(path(n + FILES), path(n)).unwrap();
        fs::write(path(n + FILES), "data").unwrap();
    }
    (0..FILES).for_each(|n| fs::remove_file(path(n)).unwrap());
    sync_directory(directory);
    assert_eq!(names(directory).len(), FILES);
    let log = cluster.run(&[
        "changelog",
        &cluster.url(),
        volume,
        "--json",
        "--from",
        &before,
    ]);
    let (mut operations, mut reservations) = (0, 0);
    for line in log.success().out.lines() {
        let entry: serde_json::Value = serde_json::from_str(line).unwrap();
        match entry["op"].as_str().unwrap() {
            "create" | "rename" | "unlink" => operations += 1,
            "reserve" if entry["fields"]["bytes"] != 0 => reservations += 1,
            _ => {}
        }
    }
    // The lower bound is the mkdir, which shows that the right lines are counted.
    assert!((1..FILES / 2).contains(&operations), "{operations} waited");
    assert!(reservations < FILES / 2, "{reservations} closes waited");
}

fn set_quota(cluster: &Cluster, volume: &str, subject: &[&str], limits: &[&str]) {
    let url = cluster.volume_url(volume);
    cluster
        .run(&[&["quota", "set", &url], subject, limits].concat())
        .success();
    wait_for("a counted quota", Duration::from_secs(30), || {
        let listed = cluster.run(&["quota", "list", &url]).success().out;
        (!listed.contains("counting")).then_some(())
    });
}

fn set_acl(path: &Path, entries: &str) {
    run(Command::new("setfacl").args(["-m", entries]).arg(path)).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn removals_are_deferred_with_a_trash_and_are_in_it_at_once() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &["--trash-days", "1"]);
    let mount = cluster.mount_deferred(VOLUME);
    assert_deferred(&cluster, VOLUME, &mount.join("work"));
    let trash = mount.join(".trash");
    let kept = || -> usize {
        names(&trash)
            .iter()
            .map(|hour| names(&trash.join(hour)).len())
            .sum()
    };
    for removed in FILES..FILES + 5 {
        assert_eq!(kept(), removed);
        fs::remove_file(mount.join(format!("work/{removed}"))).unwrap();
    }
    let file = mount.join("work/unflushed");
    fs::write(&file, vec![7; 100_000]).unwrap();
    fs::remove_file(&file).unwrap();
    let url = cluster.volume_url(VOLUME);
    cluster
        .run(&["restore", &url, "/work/unflushed", "--put-back"])
        .success();
    assert_eq!(
        soon("the restored file", || fs::read(&file)),
        vec![7; 100_000]
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn operations_are_deferred_under_and_beside_quotas_which_are_reached_exactly() {
    let cluster = volume(VOLUME, 1);
    let mount = cluster.mount_deferred(VOLUME);
    let team = mount.join("team");
    fs::create_dir(&team).unwrap();
    set_quota(
        &cluster,
        VOLUME,
        &["/team"],
        &["--capacity", "1T", "--inodes", "100000"],
    );
    assert_deferred(&cluster, VOLUME, &mount.join("elsewhere"));
    assert_deferred(&cluster, VOLUME, &team.join("work"));
    set_quota(
        &cluster,
        VOLUME,
        &["--uid", "0"],
        &["--capacity", "1T", "--inodes", "100000"],
    );
    assert_deferred(&cluster, VOLUME, &mount.join("owned"));

    let small = mount.join("small");
    fs::create_dir(&small).unwrap();
    set_quota(&cluster, VOLUME, &["/small"], &["--inodes", "350"]);
    let work = small.join("work");
    fs::create_dir(&work).unwrap();
    let error = (0..400).find_map(|n| File::create(work.join(n.to_string())).err());
    assert_eq!(error.unwrap().kind(), ErrorKind::QuotaExceeded);
    sync_directory(&work);
    assert_eq!(names(&work).len(), 348);
}

#[test]
#[ignore = "needs root and FUSE"]
fn operations_are_deferred_with_a_directory_token_and_others_see_them() {
    let cluster = volume(VOLUME, 1);
    let tenant = token(&cluster, "tenant", &[VOLUME, "--directory", "/home"]);
    let mount = Mount::with_token(&cluster, VOLUME, &tenant, &["--deferred"]);
    assert_deferred(&cluster, VOLUME, &mount.join("work"));
    let whole = cluster.mount_deferred(VOLUME);
    fs::write(mount.join("work/last"), "last").unwrap();
    assert_eq!(fs::read(whole.join("home/work/last")).unwrap(), b"last");
    let (inside, outside) = (whole.join("home/own"), whole.join("own"));
    for directory in [&inside, &outside] {
        fs::create_dir(directory).unwrap();
    }
    File::create(inside.join("file")).unwrap();
    let error = fs::rename(inside.join("file"), outside.join("file")).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::CrossesDevices);
}

#[test]
#[ignore = "needs root, FUSE and setfacl"]
fn operations_are_deferred_under_an_acl_and_inherit_it_as_if_they_had_waited() {
    let cluster = volume(VOLUME, 1);
    let deferring = cluster.mount_deferred(VOLUME);
    let waiting = cluster.mount(VOLUME);
    open_to_all(&[&deferring, &waiting]);
    let work = |mount: &Mount, name: &str, acl: &str| {
        fs::create_dir(mount.join(name)).unwrap();
        set_acl(&mount.join(name), acl);
        let top = mount.join(name).join("top");
        let mut seen = Vec::new();
        fs::create_dir_all(top.join("below")).unwrap();
        let file = top.join("below/file");
        let mut look = || {
            let may_write = {
                let _user = User::with_id(77);
                OpenOptions::new().write(true).open(&file).is_ok()
            };
            let modes = [&top.join("below"), &file].map(|it| fs::metadata(it).unwrap().mode());
            seen.push(format!("{may_write} {modes:?}"));
        };
        File::create(&file).unwrap();
        look();
        for mode in [0o640, 0o660] {
            fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
            look();
        }
        seen.push(
            run(Command::new("getfacl").args(["-Rn", "."]).current_dir(&top))
                .success()
                .out,
        );
        seen
    };
    for (n, acl) in ["u:77:rwx,d:u:77:rwx,d:o::-", "d:g::rwx,d:o::x"]
        .iter()
        .enumerate()
    {
        let expected = work(&waiting, &format!("waited{n}"), acl);
        assert_eq!(work(&deferring, &format!("deferred{n}"), acl), expected);
    }
    assert_deferred(&cluster, VOLUME, &deferring.join("deferred0/work"));
}

#[test]
#[ignore = "needs root, FUSE, setfacl and SeaweedFS"]
fn operations_are_deferred_with_all_settings_together_and_through_a_promotion() {
    let s3 = S3::start();
    let source = Cluster::with_dirs(1, |_, _| None, &[]);
    let (url, bucket) = (source.volume_url(VOLUME), source.directory.join("bucket"));
    let fence = format!("{}/fence", s3.url);
    let format = [
        "format",
        &url,
        "--storage",
        "file",
        "--bucket",
        bucket.to_str().unwrap(),
    ];
    let settings = ["--trash-days", "1", "--fence-store", &fence];
    source
        .run_with(&[&format[..], &settings].concat(), |command| {
            s3.keys(command)
        })
        .success();
    let whole = source.mount_deferred(VOLUME);
    assert_deferred(&source, VOLUME, &whole.join("fenced"));
    whole.unmount();

    let scope = [VOLUME, "--directory", "/home"];
    let tenant = token(&source, "tenant", &scope);
    for subject in [&["/home"][..], &["--uid", "0"]] {
        set_quota(
            &source,
            VOLUME,
            subject,
            &["--capacity", "1T", "--inodes", "100000"],
        );
    }
    let mirror = mirror_of(&source, &source.url(), 1, &[]);
    catch_up(&source, &mirror, VOLUME);
    let register = format!(
        "create token {} --name tenant --secret-file",
        scope.join(" ")
    );
    mirror
        .admin(&format!("{register} {}", tenant.display()))
        .success();
    let both = format!("{url},{}", mirror.volume_url(VOLUME));
    let mount = Mount::at(&both, &tenant, None, &["--deferred"]);
    set_acl(&mount.path, "d:u:77:rwx");
    assert_deferred(&source, VOLUME, &mount.join("before"));

    let (busy, is_promoted) = (mount.join("busy"), AtomicBool::new(false));
    fs::create_dir(&busy).unwrap();
    let created = std::thread::scope(|scope| {
        let creating = scope.spawn(|| {
            let wanted = (0..).take_while(|_| !is_promoted.load(Ordering::Relaxed));
            // The session of a directory token ends with the promotion, so the outcome of a create
            // that is in flight then is unknown.
            let is_acknowledged = |name: &String| match File::create(busy.join(name)) {
                Err(error) if error.raw_os_error() == Some(nix::libc::EIO) => false,
                created => created.map(|_| true).unwrap(),
            };
            let all = wanted.map(|n: u32| n.to_string());
            all.filter(is_acknowledged).collect::<Vec<_>>()
        });
        let promoted = mirror.run(&["mirror", "promote", &mirror.volume_url(VOLUME)]);
        is_promoted.store(true, Ordering::Relaxed);
        promoted.success();
        creating.join().unwrap()
    });
    sync_directory(&busy);
    let found = names(&mirror.mount(VOLUME).join("home/busy"));
    let is_found = |name| found.binary_search(name).is_ok();
    assert!(!created.is_empty() && created.iter().all(is_found));
    assert_deferred(&mirror, VOLUME, &mount.join("after"));
}
