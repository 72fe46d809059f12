//! Names and attributes: served from the caches or by the cluster.
//!
//! - [`namespace`]: lookup and everything that makes, moves or removes names; [`dir`]: listings; `walk`: lists ahead
//! - `leasing`: requests the read lease of a directory in which programs create names
//! - `open_ahead`: requests the read leases of listed files before they are opened
//! - [`attr`]: getattr, setattr; `atime`: access times; [`xattr`]: extended attributes and ACLs
//! - `owner`: rejects a former owner whom the kernel has let through
//! - `publish`: commits data before its name; `sync`: `fsync` of a directory, and `syncfs`

mod atime;
pub mod attr;
pub mod dir;
mod keep;
mod leasing;
pub mod namespace;
mod open_ahead;
mod owner;
mod publish;
mod removed;
pub(crate) mod sync;
mod walk;
pub mod xattr;

use std::sync::Arc;

use parking_lot::Mutex;

use crate::cache::dir_handle::DirHandle;
use crate::context::Context;
use crate::file::handles::Handles;
use crate::outbox::Outbox;
use crate::write::Data;

/// See the module.
pub(crate) struct Names {
    pub(crate) cx: Arc<Context>,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) data: Arc<Data>,
    pub(crate) dirs: Handles<DirHandle>,
    pub(crate) atime_updates: atime::AtimeUpdates,
    leasing: Mutex<leasing::Policy>,
    walk: Mutex<walk::Walk>,
    open_plan: Mutex<open_ahead::Plan>,
}

impl Names {
    pub(crate) fn new(data: &Arc<Data>) -> Arc<Self> {
        Arc::new(Self {
            cx: data.cx.clone(),
            outbox: data.outbox.clone(),
            data: data.clone(),
            dirs: Handles::default(),
            atime_updates: atime::AtimeUpdates::default(),
            leasing: Mutex::default(),
            walk: Mutex::default(),
            open_plan: Mutex::default(),
        })
    }
}
