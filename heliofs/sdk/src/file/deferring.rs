//! Closes files as a deferring mount does, for the fleet benchmark. The public API always flushes.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;

use super::File;
use crate::config::Config;
use crate::driver::{Driver, Effect};
use crate::error::Result;
use crate::internal::{Role, Setup, attach};
use crate::volume::{Volume, locate};

/// Opens a client that behaves like a mount with `--deferred --dir-sync`.
pub fn open_deferring(url: String, config: Config) -> BoxFuture<'static, Result<Volume>> {
    Box::pin(async move {
        config.validate()?;
        let regions = locate(&url, &config).await?;
        let mut setup = Setup::new(config.clone());
        setup.deferral.deferred = true;
        setup.deferral.dir_sync = true;
        let attached = attach(setup, regions, Role::Mount, "(library)".to_owned()).await?;
        // There is no kernel to notify.
        attached.coherence.close();
        let client = attached.start().await?;
        Ok(Volume {
            driver: Arc::new(Driver::new(client, &config)),
            umask: None,
        })
    })
}

/// Closes a file like `close(2)`, and returns whether that was acknowledged before the commit.
pub async fn close_deferring(mut file: File) -> Result<bool> {
    file.driver.check_process()?;
    file.is_closed = true;
    let (open, order) = (Arc::clone(&file.open), Arc::clone(&file.order));
    let close = async move {
        let _turn = order.write().await;
        let failed = |errno| open.error(Effect::Changes, errno);
        let handle = open.file().map_err(failed)?;
        let closed = open.cx.fs.close(&handle).await;
        let is_deferred = handle.inode.is_dirty();
        open.is_dirty.store(false, Ordering::Relaxed);
        open.cx.unflushed.remove(open.id);
        let released = open.cx.fs.release(open.handle.number).await;
        closed.and(released).map(|()| is_deferred).map_err(failed)
    };
    file.driver.spawn(file.doing("close"), close).wait().await
}
