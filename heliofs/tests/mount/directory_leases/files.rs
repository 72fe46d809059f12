//! Old files in a private directory are written without a word to the cluster.

use super::*;

const FILES: usize = 300;

fn each_file(directory: &Path, mut act: impl FnMut(PathBuf)) {
    (0..FILES).for_each(|n| act(directory.join(n.to_string())));
}

fn sync(path: PathBuf) {
    File::open(path).unwrap().sync_all().unwrap();
}

fn append(path: PathBuf, text: &str) {
    let mut file = OpenOptions::new().append(true).open(path).unwrap();
    file.write_all(text.as_bytes()).unwrap();
}

/// Appends in `top` until that needs almost no write delegations. The other mount reads `there`.
fn assert_appends_stop_waiting(cluster: &Cluster, top: &Path, there: &Path) {
    let mut expected = "old".to_owned();
    let holds = || commands(cluster, "appends", "op\":\"hold");
    wait_for("appends without holds", Duration::from_secs(180), || {
        let before = holds();
        each_file(top, |path| append(path, "+"));
        expected.push('+');
        each_file(top, sync);
        (before > 0 && holds() < before + FILES / 10).then_some(())
    });

    each_file(top, |path| append(path, "last"));
    expected.push_str("last");
    each_file(there, |path| {
        assert_eq!(fs::metadata(&path).unwrap().len(), expected.len() as u64);
        assert_eq!(fs::read_to_string(path).unwrap(), expected);
    });
}

/// The files are another mount's, which has them in its caches and has left.
#[test]
#[ignore = "needs root and FUSE"]
fn appends_to_old_files_wait_for_nobody_and_are_seen_at_once() {
    let cluster = volume("appends", 1);
    let (a, b) = (
        cluster.mount_deferred("appends"),
        cluster.mount_deferred("appends"),
    );
    let (top, there) = (a.join("d"), b.join("d"));
    fs::create_dir(&there).unwrap();
    each_file(&there, |path| fs::write(path, "old").unwrap());
    assert_appends_stop_waiting(&cluster, &top, &there);
    a.unmount();
    b.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn appends_stop_waiting_although_another_mount_had_the_files_open_at_the_grant() {
    let cluster = volume("appends", 1);
    let (a, b) = (
        cluster.mount_deferred("appends"),
        cluster.mount_deferred("appends"),
    );
    let (top, there) = (a.join("d"), b.join("d"));
    fs::create_dir(&there).unwrap();
    let mut open = Vec::new();
    each_file(&there, |path| {
        let mut file = File::create(path).unwrap();
        file.write_all(b"old").unwrap();
        open.push(file);
    });
    for file in &open {
        file.sync_all().unwrap();
    }
    assert_eq!(names(&top).len(), FILES);
    work_until_private(&cluster, "appends", &top);
    drop(open);
    assert_appends_stop_waiting(&cluster, &top, &there);
    a.unmount();
    b.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn what_was_appended_goes_along_when_its_file_leaves_the_directory() {
    let cluster = volume("leaves", 1);
    let (a, b) = (
        cluster.mount_deferred("leaves"),
        cluster.mount_deferred("leaves"),
    );
    type Leave = fn(PathBuf, PathBuf) -> std::io::Result<()>;
    for (name, leave) in [("moved", fs::rename as Leave), ("linked", fs::hard_link)] {
        let top = a.join(format!("of-{name}"));
        fs::create_dir(&top).unwrap();
        fs::write(top.join("file"), "old").unwrap();
        sync(top.join("file"));
        append(top.join("file"), " and new");
        leave(top.join("file"), a.join(name)).unwrap();
        assert_eq!(fs::read_to_string(b.join(name)).unwrap(), "old and new");
    }
    a.unmount();
    b.unmount();
}
