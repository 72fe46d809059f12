//! Reads and writes a heliofs volume from a Rust program, without a mount.
//!
//! A [`Volume`] is the same client as a mount, with the same caches, proxy groups, encryption, TLS,
//! credential rotation and mirror support. It needs neither FUSE nor root.
//!
//! ```no_run
//! # async fn example() -> heliofs_sdk::Result<()> {
//! use heliofs_sdk::{Config, Token, Volume};
//!
//! let config = Config::new(Token::from_file("/etc/heliofs/token".as_ref())?);
//! let volume = Volume::open("helio://meta1,meta2,meta3/photos", config).await?;
//! volume.create_dir_all("/reports").await?;
//! volume.write("/reports/today.txt", "all is well").await?;
//! assert_eq!(volume.read("/reports/today.txt").await?, "all is well");
//! volume.close().await
//! # }
//! ```
//!
//! # Paths
//!
//! Paths start at the volume's root, with or without a leading slash, and need not be UTF-8. With a
//! directory token, the root is the token's directory. Neither `..` nor a symbolic link can leave
//! the root: an absolute target is resolved inside the volume. A path may pass through 40 links.
//!
//! # Consistency and durability
//!
//! The library and mounts give each other close-to-open consistency: an open sees everything that
//! any client closed or synced before. The attributes of a file that is not open here come from a
//! cache that the cluster invalidates, so they can lag briefly, as `stat` on a mount does.
//!
//! Unlike a mount, the library acknowledges nothing early. A namespace operation, [`Volume::write`],
//! [`File::sync`] and [`File::close`] return `Ok` only when the change is durable.
//!
//! # Permissions
//!
//! The library does **not** check modes, owners or ACLs; on a mount, the kernel does that. The
//! access token alone decides what a program may do, so give it a read-only token or a directory
//! token to restrict it. New files get [`Config::owner`] and [`Config::umask`], and count toward
//! that owner's quotas.
//!
//! # Cancellation
//!
//! All futures are `Send` and safe to drop. An operation that has started runs to its end in the
//! background. If you drop a change, every later change and every later call with a path waits for
//! it, so it cannot overwrite what you do next through this volume or its clones.
//!
//! Dropping a [`File`] or a [`Volume`] flushes it in the background too. Failures that
//! no caller receives are logged through `tracing`, and [`Volume::close`] reports the buffered
//! writes that they lost. Call it before the runtime shuts down, which stops all background work.
//!
//! # Forks
//!
//! In a forked child, an inherited volume and its files fail with [`ErrorKind::Closed`], and
//! dropping them does not affect the parent. Open the volume again, on a new multi-threaded
//! runtime.
//!
//! # Environment
//!
//! The library reads no `HELIOFS_*` variables. If neither the volume nor [`Config::bucket`] has
//! credentials for an S3 bucket, the S3 client looks for the `AWS_*` variables, an AWS profile or
//! the machine's role, as on a mount. It verifies a bucket's certificate with the system's CA
//! store, `AWS_CA_BUNDLE` and the files given to [`trust_bucket_ca`].

mod abandoned;
mod config;
mod consistency;
mod dir;
mod driver;
mod error;
mod file;
#[doc(hidden)]
pub mod internal;
mod metadata;
mod namespace;
mod resolve;
mod unflushed;
mod volume;

pub use bytes::Bytes;
pub use heliofs_vfs::AtimePolicy;
pub use meta_client::Token;

pub use crate::config::{Config, Key, MirrorRead, Proxies, ReadFrom};
pub use crate::consistency::ConsistencyToken;
pub use crate::dir::{DirEntry, ReadDir};
pub use crate::error::{Error, ErrorKind, Result};
pub use crate::file::replacement::Replacement;
pub use crate::file::{File, OpenOptions};
pub use crate::internal::buckets::BucketOverride;
pub use crate::metadata::{FileType, Metadata};
pub use crate::volume::Volume;

/// Trusts the CA certificates in a PEM file for buckets, in addition to the system's.
///
/// Like the system's CA store, this applies to the whole process, including `heliofs-admin`. Call
/// it before you open a volume. The file is read once.
///
/// # Errors
///
/// Fails if the file cannot be read or holds no valid certificate.
pub fn trust_bucket_ca(file: impl AsRef<std::path::Path>) -> Result<()> {
    Ok(blockstore::object::trust_ca(file.as_ref())?)
}
