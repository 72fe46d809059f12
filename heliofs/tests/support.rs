//! Real parts for tests: `heliofs` processes, an S3 server that we did not write, mounts, disks that lose power. Everything
//! that a test starts or mounts ends with the value that holds it, also when the test panics.
//!
//! - [`process`]: a process and its log; [`spawner`]: who starts it; [`cluster`]: metadata nodes; [`mount`]: a mounted volume
//! - [`s3`]: SeaweedFS; [`odd_s3`]: a server with the habits of others; [`outage`]: a bucket that takes nothing; [`disk`]: ext4 on a loop device; [`net`]: replies that get lost; [`lan`]: links that are cut
//! - [`health`]: metrics and readiness of a process; [`secured`]: a cluster with TLS and encryption
//! - [`mirror`]: a second region; [`relay`]: the link between
//! - [`edge`]: a region with proxies, far from its bucket; [`capture`]: what can be read on the way
//! - [`data`]: file contents that are cheap to make and to check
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
pub mod data;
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
pub mod ports;
pub mod prerequisites;
pub mod process;
pub mod relay;
pub mod s3;
pub mod secured;
pub mod sites;
pub mod spawner;
pub mod token;
pub mod user;

pub use capture::Capture;
pub use clocked::Clocked;
pub use cluster::{ALWAYS_UPLOAD, BACKUP, Cluster, Ran, always_upload};
pub use data::{noise, repeated};
pub use disk::Disk;
pub use edge::{Edge, Proxy};
pub use faults::{Fault, FaultyS3};
pub use lan::{Host, Lan};
pub use load::{Acknowledged, Load};
pub use mount::Mount;
pub use net::LostReplies;
pub use outage::Outage;
pub use ports::free_ports;
pub use prerequisites::{need_root, need_root_and_fuse, need_seaweedfs, tools};
pub use process::Process;
pub use relay::Relay;
pub use s3::S3;

use std::io::{ErrorKind, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Looks again and again until `look` finds something; panics when it does not within `within`.
pub fn wait_for<T>(what: &str, within: Duration, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + within;
    loop {
        let began = Instant::now();
        if let Some(found) = look() {
            return found;
        }
        // Only a look that began late counts: this thread may have been stalled since it looked.
        assert!(began < deadline, "{what} did not happen within {within:?}");
        // A look that starts a process would otherwise take the CPU from what it waits for.
        let pause = 8 * began.elapsed();
        std::thread::sleep(pause.clamp(Duration::from_millis(20), Duration::from_millis(250)));
    }
}

/// Whether nothing listens at `address` yet. This is much cheaper than starting a client to find
/// out. It is false wherever a client might see another network than this process does.
pub fn is_closed(address: &str) -> bool {
    spawner::shares_loopback(address)
        && TcpStream::connect(address).is_err_and(|it| it.kind() == ErrorKind::ConnectionRefused)
}

/// Ends a thread's loop when dropped, also by a panic: its scope would wait for it for ever.
pub struct SetAtEnd<'a>(pub &'a AtomicBool);

impl Drop for SetAtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The size of a soak or scale test: `short` in `make test-all`, and `long` in `make test-long`.
pub fn short_or_long<T>(short: T, long: T) -> T {
    match std::env::var_os("HELIOFS_LONG") {
        Some(_) => long,
        None => short,
    }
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

/// What a process that serves metrics at `address` says of the sum or gauge `name`.
pub fn metric(address: &str, name: &str) -> u64 {
    // Tests ask hundreds of times, and each start of curl costs more than the request.
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let response = std::io::read_to_string(stream).unwrap();
    assert_eq!(response.split(' ').nth(1), Some("200"), "{response}");
    find_metric(&response, name)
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
