//! The system calls that the mount is making on itself, and the paths that they use.

use std::ffi::{CString, OsStr};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::sync::atomic::{AtomicI32, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use heliofs_proto::limits::NAME_BYTES_MAX;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use super::Offer;
use super::child::{Call, Child, Seen};
use crate::errno::FsResult;

/// The directory in the mount's root in which probes find any file, even a removed one. Its name is
/// too long for a real entry.
pub const PROBE_DIRECTORY: &[u8] = &[b'~'; NAME_BYTES_MAX + 1];

/// What a probe is for.
#[derive(Clone, Copy)]
pub(super) enum Purpose {
    /// Finds out the kernel's size.
    Look,
    /// Gives attributes to the kernel with the lookup, and finds out whether it took them.
    Offer,
    /// Gives attributes to the kernel under the inode lock.
    OfferLocked,
    /// Writes mapped pages back.
    Flush,
}

/// The result of a probe's call, and what was offered to the kernel.
pub(super) type Probed = (io::Result<Option<Seen>>, Option<FsResult<Offer>>);

/// One system call of the mount on one of its files.
pub struct Probe {
    pub(super) ino: u64,
    pub(super) purpose: Purpose,
    /// Lookups of one name wait for each other, so concurrent probes of a file use different ones.
    slot: usize,
    pid: AtomicI32,
    /// What the kernel gets. It is `None` if the offer has turned out to be outdated.
    pub(super) offer: Mutex<Option<FsResult<Offer>>>,
    /// Keeps notifications from raising the size while the offer is on its way.
    pub(super) turn: Mutex<Option<OwnedMutexGuard<()>>>,
}

/// See the module.
#[derive(Default)]
pub(super) struct Probes {
    pub(super) mount_point: OnceLock<PathBuf>,
    running: Mutex<Vec<Arc<Probe>>>,
    /// The length of `running`. While it is 0, requests look at nothing else.
    count: AtomicUsize,
    /// The children without a call. Some may have exited.
    idle: Mutex<Vec<Child>>,
}

impl Probes {
    pub(super) fn is_empty(&self) -> bool {
        self.count.load(Ordering::SeqCst) == 0
    }

    /// The probe that the process `pid` is making. The mount can always see its own children.
    pub(super) fn of(&self, pid: u32) -> Option<Arc<Probe>> {
        if self.is_empty() {
            return None;
        }
        let is_caller = |it: &&Arc<Probe>| it.pid.load(Ordering::SeqCst).cast_unsigned() == pid;
        self.running.lock().iter().find(is_caller).cloned()
    }

    /// Blocks until the call has returned.
    pub(super) fn run(&self, ino: u64, purpose: Purpose, offer: Option<Offer>) -> Probed {
        let probe = {
            let mut running = self.running.lock();
            let is_free =
                |slot: &usize| !running.iter().any(|it| (it.ino, it.slot) == (ino, *slot));
            let probe = Arc::new(Probe {
                ino,
                purpose,
                slot: (0..running.len()).find(is_free).unwrap_or(running.len()),
                pid: AtomicI32::new(-1),
                offer: Mutex::new(offer.map(Ok)),
                turn: Mutex::default(),
            });
            running.push(probe.clone());
            probe
        };
        self.count.fetch_add(1, Ordering::SeqCst);
        let result = self.call(&probe);
        self.running.lock().retain(|it| !Arc::ptr_eq(it, &probe));
        self.count.fetch_sub(1, Ordering::SeqCst);
        let offer = probe.offer.lock().take();
        (result, offer)
    }

    /// The mount keeps no descriptor of itself, because that would make `umount` fail.
    fn call(&self, probe: &Probe) -> io::Result<Option<Seen>> {
        let mount_point = self.mount_point.get().ok_or(io::ErrorKind::NotFound)?;
        let directory = mount_point.join(OsStr::from_bytes(PROBE_DIRECTORY));
        let path = directory.join(format!("{}.{}", probe.ino, probe.slot));
        let call = match probe.purpose {
            Purpose::Look | Purpose::Offer => Call::Stat,
            Purpose::OfferLocked => Call::Chown,
            Purpose::Flush => Call::Close,
        };
        let path = CString::new(path.into_os_string().into_vec())?;
        let send = |child: Child| {
            // The child's first request may arrive before `send` returns.
            probe.pid.store(child.pid, Ordering::SeqCst);
            let sent = child.send(call, &path).map(|()| child);
            sent.inspect_err(|_| probe.pid.store(-1, Ordering::SeqCst))
        };
        let idle = std::iter::from_fn(|| self.idle.lock().pop());
        let reused = idle
            .filter(|it| !it.has_exited())
            .find_map(|it| send(it).ok());
        let child = reused.map_or_else(|| send(Child::start()?), Ok)?;
        let result = child.result(call);
        // Its next call must not be taken for this probe.
        probe.pid.store(-1, Ordering::SeqCst);
        self.idle.lock().push(child);
        result
    }
}
