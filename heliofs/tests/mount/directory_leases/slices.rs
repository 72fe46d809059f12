//! Mounts that create many files in one directory take turns with its delegation.

use std::sync::Mutex;
use std::sync::atomic::AtomicUsize;
use std::thread::scope;
use std::time::Instant;

use super::*;
use crate::support::health::Monitor;
use crate::support::scratch;
use crate::support::secured::Secured;
use crate::support::token::token;
use crate::support::user::{User, open_to_all};

const VOLUME: &str = "turns";

/// A mount and the shared directory in it.
struct Member {
    mount: Mount,
    directory: PathBuf,
    monitor: Monitor,
}

impl Member {
    fn new(directory: &str, mount: impl FnOnce(&[&str]) -> Mount) -> Self {
        let monitor = Monitor::on_free_port();
        let mount = mount(&monitor.flags());
        Self {
            directory: mount.join(directory),
            mount,
            monitor,
        }
    }

    fn slices(&self) -> f64 {
        self.count("heliofs_fuse_time_slices_total")
    }

    fn count(&self, metric: &str) -> f64 {
        self.monitor.value(metric).unwrap()
    }
}

fn two_members(cluster: &Cluster) -> [Member; 2] {
    let members = [(); 2].map(|()| Member::new("d", |flags| Mount::of(cluster, VOLUME, flags)));
    fs::create_dir(&members[0].directory).unwrap();
    members
}

/// Has each member run `step` with new names until `beside` returns. Returns its result, and the
/// sorted names.
fn work<T>(
    members: &[Member],
    step: impl Fn(&Path, &str) + Sync,
    beside: impl FnOnce() -> T,
) -> (T, Vec<String>) {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    let (is_over, all) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    let result = scope(|scope| {
        for member in members {
            let directory = &member.directory;
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    let name = format!("f{}", NEXT.fetch_add(1, Ordering::Relaxed));
                    step(directory, &name);
                    all.lock().unwrap().push(name);
                }
                sync_directory(directory);
            });
        }
        let _ends = scopeguard::guard((), |()| is_over.store(true, Ordering::Relaxed));
        beside()
    });
    let mut all = all.into_inner().unwrap();
    all.sort();
    (result, all)
}

fn create(directory: &Path, name: &str) {
    File::create(directory.join(name)).unwrap();
}

fn wait_for_more_slices(members: &[Member]) {
    let deferred = |member: &Member| member.count("heliofs_fuse_ahead_changes_total");
    let before: Vec<_> = members
        .iter()
        .map(|it| (it.slices(), deferred(it)))
        .collect();
    wait_for("time slices", Duration::from_secs(120), || {
        let mut both = members.iter().zip(&before);
        both.all(|(it, before)| it.slices() >= before.0 + 2.0 && deferred(it) > before.1)
            .then_some(())
    });
}

fn assert_nothing_lost(members: &[Member], expected: &[String]) {
    for member in members {
        assert!(names(&member.directory) == expected);
        assert_eq!(member.count("heliofs_fuse_ahead_lost_total"), 0.0);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn mounts_take_turns_with_tls_encryption_a_trash_a_quota_and_a_directory_token() {
    let secrets = scratch();
    let secured = Secured::new(secrets.path(), VOLUME);
    let cluster = &secured.cluster;
    let tenant = token(cluster, "tenant", &[VOLUME, "--directory", "/home"]);
    let members = [
        Member::new("home/d", |flags| {
            Mount::of(cluster, VOLUME, &secured.flags(flags))
        }),
        Member::new("d", |flags| {
            Mount::with_token(cluster, VOLUME, &tenant, &secured.flags(flags))
        }),
    ];
    let directory = &members[0].directory;
    fs::create_dir(directory).unwrap();
    fs::set_permissions(directory, Permissions::from_mode(0o1777)).unwrap();
    super::settings::set_quota(cluster, VOLUME, &["/home/d"], &["--inodes", "1000000"]);
    open_to_all(&[&members[0].mount, &members[1].mount]);

    let has_data = |name: &str| name.ends_with("00");
    let write = |directory: &Path, name: &str| {
        let _user = User::with_id(77);
        let content = if has_data(name) { name } else { "" };
        fs::write(directory.join(name), content.repeat(2_000)).unwrap();
    };
    let ((), all) = work(&members, write, || wait_for_more_slices(&members));
    assert_nothing_lost(&members, &all);
    for member in &members {
        for name in all.iter().filter(|it| has_data(it)) {
            let path = member.directory.join(name);
            assert!(fs::read_to_string(&path).unwrap() == name.repeat(2_000));
            assert_eq!(fs::metadata(&path).unwrap().uid(), 77);
        }
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_name_is_seen_by_the_other_mount_as_soon_as_it_is_created_renamed_or_removed() {
    let cluster = volume(VOLUME, 1);
    let members = two_members(&cluster);
    let ((), mut all) = work(&members, create, || {
        for round in 0..2 {
            let [here, there] = [round % 2, 1 - round % 2].map(|it| &members[it].directory);
            let (old, new) = (format!("old{round}"), format!("new{round}"));
            wait_for_more_slices(&members);
            fs::write(here.join(&old), "content").unwrap();
            assert_eq!(fs::read(there.join(&old)).unwrap(), b"content");
            // The other mount lists the entry under its old name, and it keeps its cookie.
            wait_for_more_slices(&members);
            fs::rename(here.join(&old), here.join(&new)).unwrap();
            wait_for_more_slices(&members);
            assert!(there.join(&new).exists() && !there.join(&old).exists());
            if round > 0 {
                fs::remove_file(here.join(&new)).unwrap();
                assert!(!there.join(&new).exists());
            }
        }
    });
    all.push("new0".to_owned());
    assert_nothing_lost(&members, &all);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_lock_file_is_committed_before_it_is_acknowledged_and_has_one_owner() {
    let cluster = volume(VOLUME, 1);
    let members = two_members(&cluster);
    work(&members, create, || {
        wait_for_more_slices(&members);
        let won: Vec<bool> = scope(|scope| {
            let lock = |member: &Member| File::create_new(member.directory.join("the-lock"));
            let tries = members.each_ref().map(|it| scope.spawn(move || lock(it)));
            tries.map(|it| it.join().unwrap().is_ok()).into()
        });
        assert!(won[0] != won[1], "{won:?}");
    });
    let log = cluster.run(&["changelog", &cluster.url(), VOLUME, "--json"]);
    let out = log.success().out;
    let mut entries = out.lines().filter(|line| line.contains("the-lock"));
    let first: serde_json::Value = serde_json::from_str(entries.next().unwrap()).unwrap();
    assert_eq!(first["op"], "create");
}

#[test]
#[ignore = "needs root and FUSE"]
fn slices_go_on_after_a_failover_and_no_file_is_lost() {
    let mut cluster = volume(VOLUME, 3);
    let members = two_members(&cluster);
    let ((), all) = work(&members, create, || {
        wait_for_more_slices(&members);
        let leader = cluster.leader();
        cluster.kill_node(leader);
        wait_for_more_slices(&members);
    });
    assert_nothing_lost(&members, &all);
}

#[test]
#[ignore = "needs root and FUSE"]
fn there_are_no_slices_while_a_mount_with_dir_sync_works_in_the_directory() {
    let cluster = volume(VOLUME, 1);
    let [first, second] = two_members(&cluster);
    let syncing = |flags: &[&str]| Mount::of(&cluster, VOLUME, &[flags, &["--dir-sync"]].concat());
    let members = [first, second, Member::new("d", syncing)];
    assert!(names(&members[2].directory).is_empty());
    let (began, created) = (Instant::now(), AtomicUsize::new(0));
    let count = |directory: &Path, name: &str| {
        create(directory, name);
        created.fetch_add(1, Ordering::Relaxed);
    };
    let ((), all) = work(&members, count, || {
        // Each mount asks once a second.
        wait_for("several requests", Duration::from_secs(120), || {
            let has_lasted = began.elapsed() > Duration::from_secs(3);
            (has_lasted && created.load(Ordering::Relaxed) > 600).then_some(())
        });
    });
    assert_eq!(members.each_ref().map(Member::slices), [0.0; 3]);
    assert_nothing_lost(&members, &all);
}
