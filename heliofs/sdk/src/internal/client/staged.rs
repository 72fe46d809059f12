//! Finds the data that a mount has staged before its volume was promoted to another bucket.

use std::io;
use std::path::{Path, PathBuf};

use heliofs_proto::v1::Welcome;
use heliofs_vfs::write::staging::look;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};

/// Where a mount with this cache directory stages for the bucket with this uuid.
pub(super) fn directory(cache: &Path, uuid: &str) -> PathBuf {
    cache.join(uuid).join("staging")
}

/// Moves the records for the former source's bucket to `own`. The mount then commits them or reports
/// their loss, as it does after any other restart.
pub(super) fn adopt(cache: &Path, own: &Path, welcome: &Welcome) -> io::Result<()> {
    let Some(former) = welcome.second.as_ref().filter(|_| !welcome.mirror) else {
        return Ok(());
    };
    let former = directory(cache, &former.uuid);
    if look::list(&former)?.iter().all(|it| it.aside) {
        return Ok(());
    }
    if look::is_in_use(&former)? || look::is_in_use(own)? || !look::list(own)?.is_empty() {
        tracing::error!(
            directory = %former.display(),
            "data that was staged before the promotion is not stored; see `heliofs staging ls`"
        );
        return Ok(());
    }
    std::fs::create_dir_all(own)?;
    renameat2(
        AT_FDCWD,
        &former,
        AT_FDCWD,
        own,
        RenameFlags::RENAME_EXCHANGE,
    )?;
    Ok(())
}
