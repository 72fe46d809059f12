//! Real parts for tests: `heliofs` processes, an S3 server that we did not write, mounts, disks that lose power. Everything
//! that a test starts or mounts ends with the value that holds it, also when the test panics.
//!
//! - [`process`]: a process and its log; [`spawner`]: who starts it; [`cluster`]: metadata nodes; [`mount`]: a mounted volume
//! - [`s3`]: SeaweedFS; [`odd_s3`]: a server with the habits of others; [`outage`]: a bucket that takes nothing; [`disk`]: ext4 on a loop device; [`net`]: replies that get lost; [`lan`]: links that are cut
//! - [`health`]: metrics and readiness of a process
//! - [`mirror`]: a second region; [`relay`]: the link between
//! - [`edge`]: a region with proxies, far from its bucket; [`capture`]: what can be read on the way
//! - [`load`]: writers that know what was acknowledged, and check it later; [`clocked`]: one that knows when

// Each test file uses a part of it.
#![allow(
    dead_code,
    unused_imports,
    unreachable_pub,
    missing_docs,
    clippy::unwrap_used
)]

pub mod capture;
pub mod clocked;
pub mod cluster;
pub mod disk;
pub mod edge;
pub mod faults;
pub mod health;
pub mod lan;
pub mod load;
pub mod mirror;
pub mod mount;
pub mod net;
pub mod odd_s3;
pub mod outage;
pub mod process;
pub mod relay;
pub mod s3;
pub mod spawner;
pub mod token;
pub mod user;

pub use capture::Capture;
pub use clocked::Clocked;
pub use cluster::{Cluster, Ran};
pub use disk::Disk;
pub use edge::{Edge, Proxy};
pub use faults::{Fault, FaultyS3};
pub use lan::{Host, Lan};
pub use load::{Acknowledged, Load};
pub use mount::Mount;
pub use net::LostReplies;
pub use outage::Outage;
pub use process::Process;
pub use relay::Relay;
pub use s3::S3;

use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};

/// Looks again and again until `look` finds something; panics when it does not within `within`.
pub fn wait_for<T>(what: &str, within: Duration, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + within;
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(
            Instant::now() < deadline,
            "{what} did not happen within {within:?}"
        );
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Ends a thread's loop when dropped, also by a panic: its scope would wait for it for ever.
pub struct SetAtEnd<'a>(pub &'a AtomicBool);

impl Drop for SetAtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Bytes that nothing compresses and that repeat nowhere; the same for the same seed.
pub fn noise(length: usize, seed: u64) -> Bytes {
    let mut bytes = vec![0; length];
    StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    Bytes::from(bytes)
}

/// Ports that nobody had a moment ago, from below those that the system gives to outgoing connections. Tests that run at the same
/// time get them from different ranges.
pub fn free_ports(count: usize) -> Vec<u16> {
    let slot = std::env::var("NEXTEST_TEST_GLOBAL_SLOT");
    let slot: u16 = slot.map_or(0, |slot| slot.parse().unwrap());
    let first = 10_000 + slot % 10 * 1_000;
    let mut held: Vec<(u16, TcpListener)> = Vec::new();
    while held.len() < count {
        let port = rand::random_range(first..first + 1_000);
        held.extend(TcpListener::bind(("127.0.0.1", port)).map(|listener| (port, listener)));
    }
    held.into_iter().map(|(port, _)| port).collect()
}

/// If this environment variable is set, scratch directories stay.
pub const KEEP_SCRATCH: &str = "HELIOFS_KEEP_SCRATCH";

/// A new directory on disk, not in memory: nodes must really sync.
pub fn scratch() -> tempfile::TempDir {
    tempfile::Builder::new()
        .prefix("heliofs-test-")
        .disable_cleanup(std::env::var_os(KEEP_SCRATCH).is_some())
        .tempdir()
        .unwrap()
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

/// Mount tests can't be skipped quietly: where they should run, /dev/fuse is there.
pub fn need_root_and_fuse() {
    assert!(
        nix::unistd::geteuid().is_root(),
        "this test mounts file systems: run it as root"
    );
    assert!(
        std::path::Path::new("/dev/fuse").exists(),
        "/dev/fuse is missing: run scripts/setup test"
    );
}

/// What a process that serves metrics at `address` says of the sum or gauge `name`.
pub fn metric(address: &str, name: &str) -> u64 {
    let shown = cluster::run(std::process::Command::new("curl").args([
        "-s",
        "-f",
        &format!("http://{address}/metrics"),
    ]));
    find_metric(&shown.success().out, name)
}

/// The sum or gauge `name` in Prometheus' text format.
pub fn find_metric(shown: &str, name: &str) -> u64 {
    let mut lines = shown.lines();
    // A label follows the name, or the value.
    let line = lines.find(|line| {
        let rest = line.strip_prefix(name);
        rest.is_some_and(|rest| rest.starts_with(['{', ' ']))
    });
    line.unwrap_or_else(|| panic!("no {name} in\n{shown}"))
        .rsplit(' ')
        .next()
        .unwrap()
        .parse()
        .unwrap()
}
