//! Copies a file or a tree within a volume by sharing its data: no object is read or written.
//!
//! The copy is made from a pinned view of the records, so it shows its source at one moment. It is
//! put together below a hidden name and gets its own at the end, so it appears whole or not at all.

pub(crate) mod cloner;
pub(crate) mod source;
mod target;
mod tree;
mod walk;

use std::path::Path;

use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::Session;
use serde::Serialize;

use self::cloner::{Cloner, Kind};
use crate::progress::Progress;
use crate::volume::paths;

/// What [`clone`] copied.
#[derive(Clone, Copy, Debug, Serialize)]
#[non_exhaustive]
pub struct Cloned {
    /// The number of files, directories and links.
    pub entries: u64,
    /// The size of the files.
    pub bytes: u64,
    /// Whether directories of the source changed before they had been copied, so that the copy may
    /// lack files. This can happen only below feature version 17.
    pub source_changed: bool,
}

/// Fails unless this process may clone. [`clone`] checks this too.
pub fn require_root() -> Result<()> {
    if nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    Err(
        Error::new("clone must run as root, because it preserves owners and checks no permissions")
            .with_kind(ErrorKind::PermissionDenied)
            .hint("`cp --reflink=auto` also shares the data of single files"),
    )
}

/// Copies the file or tree at `from` to `to`. Both are relative to the volume's root, without a
/// leading slash.
///
/// # Errors
///
/// Fails unless the process runs as root, if `from` or the parent of `to` is missing, if `to`
/// exists, and if a mount cannot flush data that was closed before this call.
pub async fn clone(
    target: &Target,
    from: &Path,
    to: &Path,
    progress: &dyn Progress,
) -> Result<Cloned> {
    require_root()?;
    let session = target.session(false).await?;
    let outcome = clone_in(&session, from, to, progress).await;
    session.detach().await;
    outcome
}

/// As [`clone`], for a service that decides by itself who may clone. It is not a stable API.
#[doc(hidden)]
pub async fn clone_in(
    session: &Session,
    from: &Path,
    to: &Path,
    progress: &dyn Progress,
) -> Result<Cloned> {
    let from = paths::resolve(session, from).await?;
    let to = paths::resolve(session, to).await?;
    Cloner::new(session, Kind::Clone, progress)
        .run(&from, &to)
        .await
}
