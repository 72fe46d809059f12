//! Ports for the servers of tests that run at the same time.

use std::cell::RefCell;
use std::net::TcpListener;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Below the ports that the system gives to outgoing connections.
const PORTS: Range<u16> = 10_000..20_000;

thread_local! {
    /// An abstract socket for each port keeps other tests off it until this one ends, also while
    /// its server is down.
    static CLAIMS: RefCell<Vec<UnixDatagram>> = const { RefCell::new(Vec::new()) };
}

fn claim(port: u16) -> Option<u16> {
    let name = SocketAddr::from_abstract_name(format!("heliofs-test-port-{port}")).unwrap();
    let claim = UnixDatagram::bind_addr(&name).ok()?;
    TcpListener::bind(("127.0.0.1", port)).ok()?;
    CLAIMS.with_borrow_mut(|claims| claims.push(claim));
    Some(port)
}

/// Ports that nobody listens on, and that no other test gets while this thread runs.
pub fn free_ports(count: usize) -> Vec<u16> {
    let candidates = PORTS.map(|_| rand::random_range(PORTS));
    let ports: Vec<u16> = candidates.filter_map(claim).take(count).collect();
    assert_eq!(ports.len(), count, "too few ports in {PORTS:?} are free");
    ports
}
