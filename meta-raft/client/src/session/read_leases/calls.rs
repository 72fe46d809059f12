//! Reads that ask for a read lease, and those that it serves without a round trip.
//!
//! They are as linearizable as other reads. Only a session with a [`crate::Watcher`] gets leases.

use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::v1;
use parking_lot::MutexGuard;

use crate::error::ClientError;
use crate::session::Session;
use crate::session::state::{State, Wish};

impl Session {
    /// The session's lease is checked first. Checked afterwards, it could have been renewed by a
    /// pong that came behind the recall of what was read.
    fn under_lease(&self) -> Option<MutexGuard<'_, State>> {
        self.lease_valid().then(|| self.shared().state.lock())
    }

    /// Opens a file for reading under its read lease, if the session has one. Returns what
    /// [`Session::open_and_lease`] did. Each success is paid back with one [`Session::release`].
    pub fn open_leased(&self, Ino(ino): Ino) -> Option<(v1::Opened, Position)> {
        let mut state = self.under_lease()?;
        let opened = state.read_leases.file(ino)?;
        let may_open = state.holds.get(ino).is_none();
        (may_open && state.opens.add_leased(ino, Instant::now())).then_some(opened)
    }

    /// Like [`Session::open`] for reading, and asks for the file's read lease.
    pub async fn open_and_lease(
        &self,
        ino: Ino,
        extents_max: u32,
    ) -> Result<(v1::Opened, Position), ClientError> {
        self.open_with(ino, extents_max, false, Wish::ReadLease)
            .await
    }

    /// Whether the session could use a read lease of the file, and has neither that nor the file open.
    #[doc(hidden)]
    pub fn lacks_read_lease(&self, Ino(ino): Ino) -> bool {
        self.under_lease()
            .is_some_and(|state| !state.read_leases.has(ino) && !state.opens.has(ino))
    }

    /// Whether `name` is known not to exist in `parent`, under the directory's read lease.
    pub fn is_missing(&self, parent: Ino, name: &[u8]) -> bool {
        self.under_lease()
            .is_some_and(|mut state| state.read_leases.is_missing(parent.0, name))
    }

    /// Whether [`Session::is_missing`] can deny names that nobody has asked for yet.
    #[doc(hidden)]
    pub fn knows_all_names(&self, Ino(ino): Ino) -> bool {
        self.under_lease()
            .is_some_and(|mut state| state.read_leases.knows_all_names(ino))
    }

    /// How long a kernel that is about to be told that `name` does not exist may cache that. It is
    /// zero unless the name is missed in a tight loop. A recall of the lease waits for that time.
    pub fn lend_missing(&self, parent: Ino, name: &[u8]) -> Duration {
        let left = self.lease_left();
        self.under_lease().map_or(Duration::ZERO, |mut state| {
            let name = (parent.0, name);
            state.read_leases.lend(name, left, Instant::now())
        })
    }

    /// Like [`Session::try_lookup`], and asks for the directory's read lease if the name is missing.
    pub async fn lookup_and_lease(
        &self,
        parent: Ino,
        name: Bytes,
    ) -> Result<(Option<v1::Attr>, Position), ClientError> {
        self.lookup_with(parent, name, Wish::ReadLease).await
    }

    /// A page of a listing under the directory's read lease, if the session has one and has read
    /// that far. It has no attributes, because the lease covers only the names.
    pub fn list_leased(
        &self,
        ino: Ino,
        after: u64,
        entries_max: u32,
    ) -> Option<(v1::DirPage, Position)> {
        let mut state = self.under_lease()?;
        state.read_leases.page(ino.0, after, entries_max as usize)
    }

    /// Like [`Session::read_dir`], and asks for the directory's read lease.
    pub async fn list_and_lease(
        &self,
        ino: Ino,
        after: u64,
        entries_max: u32,
        plus: bool,
    ) -> Result<(v1::DirPage, Position), ClientError> {
        self.read_dir_with(ino, (after, entries_max), plus, Wish::ReadLease)
            .await
    }
}
