//! Consistency tokens, with which a reader at a mirror waits for a writer at the source.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::ids::Position;
use heliofs_proto::input::DURATION_MAX;
use heliofs_proto::task::SpawnBoxed;
use heliofs_proto::text::span;
use tokio_util::task::AbortOnDropHandle;

use crate::driver::{Effect, aborted};
use crate::error::{Error, ErrorKind, Result};
use crate::volume::Volume;

/// A position in the history of one volume. Its text is what `heliofs mirror token` prints.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConsistencyToken(Position);

impl fmt::Display for ConsistencyToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, formatter)
    }
}

impl FromStr for ConsistencyToken {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parsed = text.parse().map(Self);
        parsed.map_err(|error| Error::new(error).with_kind(ErrorKind::InvalidInput))
    }
}

impl Volume {
    /// The volume's current position. At the source it covers every durable change, so close or
    /// sync your files first.
    pub async fn consistency_token(&self) -> Result<ConsistencyToken> {
        let fs = Arc::clone(&self.driver.context.fs);
        let take = async move {
            let position = fs.session().volume().await?.position;
            Ok(ConsistencyToken(
                position.map(Position::from).unwrap_or_default(),
            ))
        };
        let doing = "take a consistency token".to_owned();
        let pending = self.driver.spawn_ordered(doing, Effect::Reads, take);
        pending.wait().await
    }

    /// Waits until this mirror has everything that `token` covers. With
    /// [`MirrorRead::Complete`](crate::MirrorRead::Complete), that includes the objects in the
    /// replica bucket. As on a mount, cached attributes and removed names can lag briefly.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`] with `ETIMEDOUT` after `timeout`. It also fails if the position
    /// was lost in a forced promotion.
    pub async fn wait_for(&self, token: ConsistencyToken, timeout: Duration) -> Result<()> {
        self.driver.check_process()?;
        if self.driver.is_closed() {
            return Err(Error::new("the volume is closed").with_kind(ErrorKind::Closed));
        }
        let (fs, data) = (&self.driver.context.fs, self.driver.reads_complete);
        let (region, timeout) = (fs.session().region(), timeout.min(DURATION_MAX));
        // It is not one of the driver's operations, because closing the volume would wait for it.
        let waiting = AbortOnDropHandle::new(fs.runtime().spawn_boxed(async move {
            let cluster = region.cluster;
            cluster
                .mirror_wait(&region.volume, token.0, data, timeout)
                .await
        }));
        let (has_reached, at) = waiting.await.map_err(|_| aborted())??;
        if has_reached {
            return Ok(());
        }
        let message = format!(
            "the volume has not reached {token} within {}: it is at {at}",
            span(timeout)
        );
        Err(Error::new(message)
            .with_kind(ErrorKind::Unavailable)
            .with_errno(libc::ETIMEDOUT)
            .hint("`heliofs mirror status` shows the mirror's state"))
    }
}
