//! A file whose buffered data a crash has destroyed fails until somebody deals with it.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use super::{SOON, UNFLUSHED, VOLUME, cluster, errno, read_at, upgrade};
use crate::support::cluster::{HELIOFS, run};
use crate::support::{Mount, Process, wait_for};

const EIO: Option<i32> = Some(libc::EIO);

pub(super) fn appender(path: &Path) -> File {
    File::options().append(true).open(path).unwrap()
}

/// The path, reason and state of each loss that `heliofs losses` lists.
pub(super) fn losses(path: &Path, flags: &[&str]) -> Value {
    let mut command = Command::new(HELIOFS);
    let ran = run(command.args(["losses", "--json"]).arg(path).args(flags));
    let listed = ran.success().json();
    let listed = listed["losses"].as_array().unwrap().iter();
    listed
        .map(|it| json!([it["path"], it["reason"], it["blocked"]]))
        .collect()
}

/// Damages the shared memory that begins with `magic`, as a stray write of the worker would.
pub(super) fn damage(mount: &Mount, magic: [u8; 8]) {
    let magic = u64::from_be_bytes(magic).to_ne_bytes();
    let is_memory = |target: PathBuf| target.to_string_lossy().starts_with("/memfd:heliofs");
    let memory = fs::read_dir(format!("/proc/{}/fd", mount.process.pid()))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| fs::read_link(path).is_ok_and(is_memory))
        .map(|path| File::options().read(true).write(true).open(path).unwrap())
        .find(|file| read_at(file, 0, 8).is_ok_and(|head| head == magic));
    memory.unwrap().write_all_at(&[0xff; 8], 0).unwrap();
}

/// The next crash loses the write buffer.
pub(super) fn damage_buffer(mount: &Mount) {
    damage(mount, *b"HELIOH01");
}

/// Commits the files with `content`, and then appends to them without a sync.
pub(super) fn unsynced<const N: usize>(
    mount: &Mount,
    names: [&str; N],
    content: &str,
) -> [File; N] {
    let files = names.map(|name| {
        let mut file = File::create(mount.join(name)).unwrap();
        file.write_all(content.as_bytes()).unwrap();
        file.sync_all().unwrap();
        file
    });
    for mut file in &files {
        file.write_all(b"more").unwrap();
    }
    files
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_file_that_lost_data_cannot_be_read_until_the_loss_is_cleared() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &UNFLUSHED);
    fs::create_dir(mount.join("d")).unwrap();
    let open = unsynced(&mount, ["d/rows", "removed", "updated"], "");
    damage_buffer(&mount);
    mount.crash_worker();
    drop(open);

    let rows = mount.join("d/rows");
    assert_eq!(errno(fs::read(&rows)), EIO);
    upgrade(&mount, &[]);
    assert_eq!(errno(fs::read(&rows)), EIO);
    mount.crash_worker();
    assert_eq!(errno(fs::read(&rows)), EIO);
    for _ in 0..2 {
        assert_eq!(errno(fs::rename(mount.join("d"), mount.join("e"))), EIO);
    }
    for _ in 0..2 {
        let updated = File::options()
            .read(true)
            .write(true)
            .open(mount.join("updated"));
        assert_eq!(errno(updated), EIO);
        assert_eq!(errno(File::open(mount.join("d")).unwrap().sync_all()), EIO);
    }
    fs::remove_file(mount.join("removed")).unwrap();

    let both = json!([["/d/rows", "crash", true], ["/updated", "crash", true]]);
    wait_for("the removal", SOON, || {
        (losses(&mount.path, &[]) == both).then_some(())
    });
    assert_eq!(losses(&mount.join("d"), &["--clear"]), json!([both[0]]));
    assert_eq!(fs::read(&rows).unwrap(), b"");
    fs::rename(mount.join("d"), mount.join("e")).unwrap();
    assert_eq!(losses(&mount.path, &["--clear"]), json!([both[1]]));
    cluster
        .run(&["losses", "/proc"])
        .failure(1, "is not in a mount");
    mount.unmount();
}

const DIRTY_MAPPING: &str = "
import mmap, os, signal, sys
fd = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.ftruncate(fd, 32 << 20)
os.fsync(fd)
pages = mmap.mmap(fd, 0)
pages[::4096] = b'x' * (len(pages) // 4096)
print('written', flush=True)
signal.pause()
";

#[test]
#[ignore = "needs root and FUSE"]
fn a_worker_that_is_killed_while_it_drops_dirty_pages_is_replaced() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &[]);
    let [script, log] = ["mapper.py", "mapper.log"].map(|it| cluster.directory.join(it));
    fs::write(&script, DIRTY_MAPPING).unwrap();
    let mut mapper = Process::start("mapper", &log, "python3".as_ref(), |command| {
        command.arg(&script).arg(mount.join("mapped"));
    });
    mapper.wait_for_line("written");
    // Each new worker drops the pages of open files, and the kernel writes them back one by one.
    for _ in 0..3 {
        mount.crash_worker();
    }
    mapper.kill();
    fs::write(mount.join("next"), "served").unwrap();
    assert_eq!(fs::read(mount.join("next")).unwrap(), b"served");
}
