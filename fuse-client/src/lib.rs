//! Mounts a heliofs volume through FUSE.
//!
//! [`mount()`] connects the file system client of [`heliofs_vfs`] to the kernel, and [`Mounted`] ends
//! the mount. The client's modules are re-exported under the paths that they had in this crate.
//!
//! ```no_run
//! # async fn example(cluster: meta_client::Cluster, registry: prometheus::Registry) -> Result<(), Box<dyn std::error::Error>> {
//! let coherence = fuse_client::Coherence::new(300_000, 300_000, 300 << 20);
//! let session = meta_client::Session::attach(cluster, meta_client::SessionOptions {
//!     volume: "home".to_owned(),
//!     watcher: Some(coherence.clone()),
//!     ..Default::default()
//! }).await?;
//! let store = blockstore::SegmentStore::open(&session.storage(), "home", session.volume_id(), Default::default())?;
//! let options = fuse_client::MountOptions { volume: "home".to_owned(), ..Default::default() };
//! let mounted = fuse_client::mount(&tokio::runtime::Handle::current(), session, coherence, store, "/mnt".as_ref(), options).await?;
//! mounted.wait().await?;
//! # Ok(()) }
//! ```

#[doc(hidden)]
pub mod descriptors;
mod fuse;
pub mod mount;
pub mod options;

pub use heliofs_vfs::{
    AtimePolicy, Coherence, CompactionOptions, Errno, Fs, FsOptions, FsResult, Placed,
    StagingError, StagingOptions, ahead, clock, coherence, compact, errno, fs, handles, inode,
    meta_cache, metrics, nameless, read, write,
};
pub use mount::{MountError, Mounted, Unstored, device_at, listed, mount};
pub use options::MountOptions;
