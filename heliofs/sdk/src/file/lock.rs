//! Locks a file for the fleet benchmark. The public API has no locks.

use std::sync::Arc;

use heliofs_proto::v1::LockKind;
use heliofs_vfs::fs::lock::LockRange;

use super::File;
use crate::driver::Effect;
use crate::error::Result;

/// Waits for an exclusive `flock` lock, which ends when the file is closed. The wait cannot be
/// cancelled, and closing the file waits for it.
pub async fn flock(file: &File) -> Result<()> {
    file.driver.check_process()?;
    let turn = Arc::clone(&file.order).read_owned().await;
    let open = Arc::clone(&file.open);
    let lock = async move {
        let _turn = turn;
        let failed = |errno| open.error(Effect::Changes, errno);
        let (handle, ino) = (open.handle.number, open.file().map_err(failed)?.inode.ino);
        let range = LockRange {
            owner: handle,
            kind: LockKind::Write,
            start: 0,
            end: u64::MAX,
            flock: true,
            pid: std::process::id(),
        };
        let locked = open.cx.fs.lock((handle, ino), range, true, open.cx.caller);
        locked.await.map_err(failed)
    };
    file.driver.spawn(file.doing("lock"), lock).wait().await
}
