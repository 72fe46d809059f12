//! What tests need from the machine. A test that needs any of it is marked `#[ignore]`, so that
//! plain `cargo test` passes for every user. `scripts/test` reads the mark's reason, to install
//! what it names or to report the test as skipped.

use std::path::{Path, PathBuf};

/// nextest passes `--ignored` exactly for marked tests, so `make test-all` finds a forgotten mark.
fn assert_marked(needs: &str) {
    let is_marked = std::env::args().any(|argument| argument == "--ignored");
    // The chaos harness is a program that shares these modules.
    let is_under_nextest = cfg!(test) && std::env::var_os("NEXTEST").is_some();
    assert!(
        is_marked || !is_under_nextest,
        "mark this test with #[ignore = \"needs {needs}\"]"
    );
}

/// Where `scripts/setup` puts tools.
pub fn tools() -> PathBuf {
    let cache = std::env::var_os("HELIOFS_CACHE")
        .map(PathBuf::from)
        .unwrap_or_else(|| {
            let base = std::env::var_os("XDG_CACHE_HOME")
                .map(PathBuf::from)
                .unwrap_or_else(|| {
                    PathBuf::from(std::env::var_os("HOME").expect("HOME is set")).join(".cache")
                });
            base.join("heliofs")
        });
    cache.join("tools")
}

/// The SeaweedFS program.
pub fn need_seaweedfs() -> PathBuf {
    assert_marked("SeaweedFS");
    let program = tools().join("weed/bin/weed");
    assert!(
        program.exists(),
        "{} is missing: run scripts/setup test",
        program.display()
    );
    program
}

/// What `scripts/emulator` runs.
pub fn need_emulators() {
    assert_marked("the cloud emulators");
    assert!(
        tools().join("azurite").exists() && tools().join("gcs").exists(),
        "the emulators of Azure and GCS are missing: run scripts/setup clouds"
    );
}

pub fn need_root() {
    assert_marked("root");
    assert!(
        nix::unistd::geteuid().is_root(),
        "this test creates mounts, disks or networks: run it as root"
    );
}

pub fn need_root_and_fuse() {
    assert_marked("root and FUSE");
    need_root();
    assert!(
        Path::new("/dev/fuse").exists(),
        "/dev/fuse is missing: run scripts/setup test"
    );
}
