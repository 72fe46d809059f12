//! Programs change a tree that another mount has just used, without a request for each file.

use std::os::unix::fs::OpenOptionsExt;

use nix::fcntl::OFlag;
use support::Relay;
use support::health::Monitor;
use support::user::{User, open_to_all};

use super::*;

const DIRECTORIES: usize = 30;
const FILES: usize = 4 * DIRECTORIES;

/// In the order in which they have to end.
struct Hosts {
    near: Mount,
    far: Mount,
    monitor: Monitor,
    _link: Relay,
    _cluster: Cluster,
}

fn files(top: &Path) -> impl Iterator<Item = PathBuf> {
    (0..FILES).map(move |n| top.join(format!("{}/{}/{n}", n % 3, n % DIRECTORIES)))
}

impl Hosts {
    fn start() -> Self {
        let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
        cluster.format_file("vol", &["--trash-days", "1"]);
        let link = Relay::start(&cluster.nodes[0].address(), Duration::from_millis(20));
        let url = format!("helio://{}/vol", link.address());
        let monitor = Monitor::on_free_port();
        let flags = [&monitor.flags()[..], &["--deferred"]].concat();
        let far = Mount::at(&url, &cluster.token_file, None, &flags);
        Self {
            near: cluster.mount_deferred("vol"),
            far,
            monitor,
            _link: link,
            _cluster: cluster,
        }
    }

    /// Runs `script` in a new tree on the far mount, until it has deferred four fifths of its
    /// `changes` there. A stall of the machine ends a burst, but `check` must pass every time. It
    /// gets the tree on the near mount, and what `prepare` has returned for it.
    fn defers<T>(
        &self,
        (script, changes): (&str, usize),
        prepare: impl Fn(&Path) -> T,
        check: impl Fn(&Path, T),
    ) {
        let deferred = || {
            self.monitor
                .value("heliofs_fuse_ahead_changes_total")
                .unwrap()
        };
        let mut attempts = 0;
        wait_for("deferred changes", Duration::from_secs(180), || {
            attempts += 1;
            let name = format!("tree{attempts}");
            let top = self.near.join(&name);
            for file in files(&top) {
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, "old").unwrap();
            }
            // The near mount loses its delegations, and fills its caches as a reader.
            let there = self.far.join(&name);
            for file in files(&there) {
                assert_eq!(fs::read(file).unwrap(), b"old");
            }
            tree(&top);
            let (prepared, before) = (prepare(&top), deferred());
            let mut shell = Command::new("sh");
            shell.args(["-ec", script]).arg(there);
            assert!(shell.status().unwrap().success());
            check(&top, prepared);
            (deferred() - before >= 0.8 * changes as f64).then_some(())
        });
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_recursive_chmod_is_deferred_and_binds_the_next_open_on_another_mount() {
    let hosts = Hosts::start();
    open_to_all(&[&hosts.near]);
    // Such descriptors reach a file without its name, and the cluster does not know of them.
    let pin = |top: &Path| {
        let mut options = OpenOptions::new();
        options.read(true).custom_flags(OFlag::O_PATH.bits());
        Vec::from_iter(files(top).map(|file| options.open(file).unwrap()))
    };
    let check = |top: &Path, pinned: Vec<File>| {
        let _user = User::with_id(65534);
        for file in pinned.iter().rev() {
            assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o711);
        }
        for file in files(top) {
            assert_eq!(
                File::open(file).unwrap_err().kind(),
                ErrorKind::PermissionDenied
            );
        }
    };
    hosts.defers((r#"chmod -R 711 "$0""#, FILES + DIRECTORIES), pin, check);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_recursive_chown_is_deferred_and_reaches_a_file_that_another_mount_has_open() {
    let open = |top: &Path| {
        let last = files(top).last().unwrap();
        OpenOptions::new().append(true).open(last).unwrap()
    };
    let check = |top: &Path, open: File| {
        assert_eq!(open.metadata().unwrap().uid(), 12);
        for file in files(top) {
            let attr = fs::metadata(&file).unwrap();
            assert_eq!((attr.uid(), attr.gid()), (12, 34));
            assert_eq!(fs::read(file).unwrap(), b"old");
        }
    };
    Hosts::start().defers((r#"chown -R 12:34 "$0""#, FILES + DIRECTORIES), open, check);
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_removal_of_a_tree_that_another_mount_has_just_read_is_deferred() {
    let check = |top: &Path, ()| assert!(!fs::exists(top).unwrap());
    Hosts::start().defers((r#"rm -r "$0""#, FILES + DIRECTORIES), |_| (), check);
}

#[test]
#[ignore = "needs root and FUSE"]
fn edits_in_place_are_deferred_in_a_tree_that_another_mount_has_just_read() {
    let check = |top: &Path, ()| {
        for file in files(top) {
            assert_eq!(fs::read(file).unwrap(), b"new");
        }
    };
    // Each file takes at least a create, a chmod and a rename.
    Hosts::start().defers(
        (r#"sed -i s/old/new/ "$0"/*/*/*"#, 3 * FILES),
        |_| (),
        check,
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn new_files_are_opened_again_without_a_refresh_of_the_kernel() {
    let hosts = Hosts::start();
    let probes = || hosts.monitor.value("heliofs_fuse_probes_total").unwrap();
    let mut attempts = 0;
    wait_for("opens without probes", Duration::from_secs(180), || {
        attempts += 1;
        let (top, before) = (format!("new{attempts}"), probes());
        fs::create_dir(hosts.far.join(&top)).unwrap();
        for file in 0..FILES {
            let path = hosts.far.join(format!("{top}/{file}"));
            fs::write(&path, "old").unwrap();
            assert_eq!(fs::read(&path).unwrap(), b"old");
        }
        let probed = probes() - before;
        let last = format!("{top}/{}", FILES - 1);
        fs::write(hosts.near.join(&last), "new").unwrap();
        assert_eq!(fs::read(hosts.far.join(&last)).unwrap(), b"new");
        (probed < FILES as f64 / 10.0).then_some(())
    });
}
