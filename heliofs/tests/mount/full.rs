//! A full quota or volume behaves like a full disk.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::vanishing::{PATIENCE, without_expiry};
use crate::support::{Cluster, Mount, noise, wait_for};

const BLOCK: usize = 32 << 10;

/// Appends until a write fails with `errno`. Returns what the other writes have written.
fn fill(path: &Path, errno: i32) -> Vec<u8> {
    let (mut file, mut written) = (File::create(path).unwrap(), Vec::new());
    for seed in 0..100 {
        let block = noise(BLOCK, seed);
        if let Err(error) = file.write_all(&block) {
            assert_eq!(error.raw_os_error(), Some(errno));
            file.sync_all().unwrap();
            nix::unistd::close(file).unwrap();
            return written;
        }
        written.extend(block);
    }
    panic!("no write has failed");
}

#[test]
#[ignore = "needs root and FUSE"]
fn only_the_write_that_does_not_fit_fails_in_every_mode() {
    let cluster = without_expiry(1);
    let other = cluster.mount("vol");
    for mode in ["defaults", "deferred", "writeback"] {
        let mount = Mount::of(&cluster, "vol", &["-o", mode]);
        let directory = mount.join(mode);
        fs::create_dir(&directory).unwrap();
        let path = directory.to_str().unwrap();
        cluster
            .run(&["quota", "set", path, "--capacity", "1M"])
            .success();
        wait_for("the quota", PATIENCE, || {
            let shown = cluster.run(&["quota", "get", path]).success().out;
            shown.contains("ready").then_some(())
        });
        let mut expected = fill(&directory.join("file"), libc::EDQUOT);
        assert_eq!(expected.len(), 1 << 20, "{mode}");
        assert_eq!(fill(&directory.join("empty"), libc::EDQUOT), b"");

        let file = File::options()
            .write(true)
            .open(directory.join("file"))
            .unwrap();
        file.write_all_at(b"x", 1 << 20).unwrap_err();
        assert_eq!(file.metadata().unwrap().len(), 1 << 20);
        file.write_all_at(b"overwritten", 0).unwrap();
        expected[..11].copy_from_slice(b"overwritten");
        assert!(
            fs::read(directory.join("file")).unwrap() == expected,
            "{mode}"
        );
        fs::rename(directory.join("file"), directory.join("moved")).unwrap();
        file.set_len(1000).unwrap();
        file.write_all_at(&expected[1000..5000], 1000).unwrap();
        nix::unistd::close(file).unwrap();
        assert!(
            fs::read(other.join(mode).join("moved")).unwrap() == expected[..5000],
            "{mode}"
        );
        mount.unmount();
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn hosts_that_fill_a_volume_together_keep_every_successful_write() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &["--capacity", "2M"]);
    let mounts = [cluster.mount("vol"), cluster.mount("vol")];
    let written = std::thread::scope(|scope| {
        let writers = [0, 1, 2, 3].map(|number| {
            let path = mounts[number % 2].join(number.to_string());
            scope.spawn(move || fill(&path, libc::ENOSPC))
        });
        writers.map(|it| it.join().unwrap())
    });
    for (number, expected) in written.iter().enumerate() {
        let found = fs::read(mounts[1 - number % 2].join(number.to_string())).unwrap();
        assert!(found == *expected, "file {number}");
    }
    assert!(((1 << 20)..=(2 << 20)).contains(&written.concat().len()));
}

/// Makes a file of 768 KiB again and again under limits of 1 MiB and a few inodes.
fn reuse_freed_space(directory: &Path, other: &Path) {
    let (path, data) = (directory.join("copy"), noise(768 << 10, 1));
    let write = |mut file: File| {
        file.write_all(&data).unwrap();
        nix::unistd::close(file).unwrap();
    };
    write(File::create_new(&path).unwrap());
    // These files use up the inodes.
    let spare = (0..10).map(|number| directory.join(number.to_string()));
    let spare = Vec::from_iter(spare.take_while(|it| File::create_new(it).is_ok()));
    assert!(spare.len() < 10, "there is no limit of inodes");
    for _ in 0..3 {
        fs::remove_file(&path).unwrap();
        write(File::create_new(&path).unwrap());

        fs::rename(&spare[0], &path).unwrap();
        write(File::create_new(&spare[0]).unwrap());

        // The write that follows this removal depends on no namespace operation.
        let open = File::options().write(true).open(&path).unwrap();
        fs::remove_file(&spare[0]).unwrap();
        write(open);
        File::create_new(&spare[0]).unwrap();

        let empty = File::options().write(true).open(&spare[0]).unwrap();
        let allocate = || nix::fcntl::posix_fallocate(&empty, 0, data.len() as i64);
        assert!(allocate().is_err(), "the range does not fit yet");
        fs::remove_file(&path).unwrap();
        allocate().unwrap();
        empty.set_len(0).unwrap();
        drop(empty);
        write(File::create_new(&path).unwrap());
    }
    assert!(fs::read(other.join("copy")).unwrap() == data);
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_next_call_can_use_what_a_removed_or_replaced_file_has_held() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let limits = ["--capacity", "1M", "--inodes", "5"];
    for mode in ["defaults", "deferred"] {
        for kind in ["volume", "directory", "--uid", "--gid"] {
            let volume = format!("{mode}-{}", kind.trim_start_matches('-'));
            cluster.format_file(&volume, if kind == "volume" { &limits } else { &[] });
            let (mount, other) = (
                Mount::of(&cluster, &volume, &["-o", mode]),
                cluster.mount(&volume),
            );
            fs::create_dir(other.join("job")).unwrap();
            let (path, url) = (other.join("job"), cluster.volume_url(&volume));
            let of = match kind {
                "volume" => None,
                "directory" => Some(vec![path.to_str().unwrap()]),
                owner => Some(vec![&url, owner, "0"]),
            };
            if let Some(of) = of {
                cluster
                    .run(&[&["quota", "set"], &of[..], &limits].concat())
                    .success();
                wait_for("the quota", PATIENCE, || {
                    let shown = cluster.run(&[&["quota", "get"], &of[..]].concat());
                    shown.success().out.contains("ready").then_some(())
                });
            }
            println!("{volume}");
            reuse_freed_space(&mount.join("job"), &path);
        }
    }
}
