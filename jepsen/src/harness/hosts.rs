//! Where the processes of a site run: each on a host of its own, which is a network namespace. The harness's namespace routes between
//! their networks. All see the same files and mount points.

use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;

use crate::support::{Host, Lan};

pub(crate) const MOUNTS: usize = 2;
pub(crate) const PROXIES: usize = 3;

/// See the module.
pub(crate) struct Hosts {
    pub(crate) nodes: Lan,
    /// Mounts, proxies, the gateway and the spot machine, in this order.
    pub(crate) clients: Lan,
    /// The S3 server, which belongs to no region.
    bucket: Lan,
}

impl Hosts {
    pub(crate) fn new(nodes: usize) -> Self {
        // The harness runs in a network namespace of its own.
        fs::write("/proc/sys/net/ipv4/ip_forward", "1").expect("the namespace is ours");
        Self {
            nodes: Lan::routed(nodes),
            clients: Lan::routed(MOUNTS + PROXIES + 2),
            bucket: Lan::routed(1),
        }
    }

    pub(crate) fn mount(&self, slot: usize) -> Host<'_> {
        self.clients.host(slot)
    }

    /// Of each mount, by slot.
    pub(crate) fn mount_addresses(&self) -> [IpAddr; MOUNTS] {
        std::array::from_fn(|slot| self.mount(slot).address())
    }

    /// The slot of the mount at this address.
    pub(crate) fn slot_at(&self, address: IpAddr) -> usize {
        let slot = self.mount_addresses().iter().position(|it| *it == address);
        slot.expect("it is a mount's address")
    }

    pub(crate) fn proxy(&self, member: usize) -> Host<'_> {
        self.clients.host(MOUNTS + member)
    }

    pub(crate) fn gateway(&self) -> Host<'_> {
        self.clients.host(MOUNTS + PROXIES)
    }

    /// Runs the mounts that vanish.
    pub(crate) fn spot(&self) -> Host<'_> {
        self.clients.host(MOUNTS + PROXIES + 1)
    }

    pub(crate) fn bucket(&self) -> Host<'_> {
        self.bucket.host(0)
    }

    fn networks(&self) -> [&Lan; 3] {
        [&self.nodes, &self.clients, &self.bucket]
    }

    /// Packets that vanished since the last heal.
    pub(crate) fn dropped(&self) -> u64 {
        self.networks().map(Lan::dropped).iter().sum()
    }

    /// All links are whole again.
    pub(crate) fn heal(&self) {
        self.networks().into_iter().for_each(Lan::heal);
    }
}

/// Does `work` on a thread in the network of `host`. The sockets that it opens and the threads that it starts stay there.
#[expect(unsafe_code, reason = "std does not enter namespaces")]
pub(crate) fn thread_on<T: Send>(host: Host<'_>, work: impl FnOnce() -> T + Send) -> T {
    let namespace = File::open(host.namespace()).expect("a host has a namespace");
    let enter_and_work = || {
        // SAFETY: the call takes two integers and touches no memory; the file is open.
        let entered = unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) };
        assert_eq!(entered, 0, "setns: {}", io::Error::last_os_error());
        work()
    };
    std::thread::scope(|scope| scope.spawn(enter_and_work).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
