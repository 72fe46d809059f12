//! What programs have written and closed, and mounts hold back. Commands that copy from a volume, or give it away, get it in first.

use std::time::{Duration, Instant};

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FsError, maintain::Ask, maintained::Answer};
use heliofs_sdk::internal::{Target, VolumePath};
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{ClientError, Session};

/// One question lasts this long; less than an operation may take.
const WAIT: Duration = Duration::from_secs(3);

/// Before people are told what they wait for, and how often then.
const SAY_EVERY: Duration = Duration::from_secs(10);

/// What to do about a mount that can't store its data.
pub(crate) const HINT: &str = "check that mount's log, and try again when the bucket and the quota accept \
    its data; `heliofs umount --force` on that host discards the data";

/// The mounts that have not stored everything, and why.
pub(crate) fn show(unstored: &[v1::Unstored]) -> String {
    let each = unstored.iter().map(|mount| {
        let who = match mount.host.as_str() {
            // Since the leader changed.
            "" => "a mount that has not reconnected yet".to_owned(),
            host => format!("the mount {host}:{}", mount.mount_point),
        };
        match mount.files {
            0 => format!(
                "{who} has not stored all that was written there ({})",
                mount.why
            ),
            1 => format!("{who} can't store a file ({})", mount.why),
            files => format!("{who} can't store {files} files ({})", mount.why),
        }
    });
    each.collect::<Vec<_>>().join("; ")
}

/// Makes the volume's next positions states that its programs have had. Mounts with writeback
/// commit their files in any order, so they stage nothing from [`Moment::prepare`] to
/// [`Moment::end`].
pub(crate) struct Moment(Session);

impl Moment {
    /// The pause lasts while this inode is open. Opening it commits nothing.
    const KEEPER: u64 = Ino::ROOT.0;

    pub(crate) async fn new(target: &Target) -> Result<Self> {
        Ok(Self(target.session(true).await?))
    }

    /// Waits until every mount has stored what was closed or synced there before this call. `say`
    /// tells people what they wait for.
    ///
    /// Errors: a mount cannot.
    pub(crate) async fn prepare(&self, say: impl Fn(String)) -> Result<()> {
        store(&self.0, (0, 0), &say).await?;
        self.0.open(Ino(Self::KEEPER), 0, false).await?;
        pause_staging(&self.0, (0, Self::KEEPER), &say).await
    }

    /// Whether the pause has lasted since [`Self::prepare`]. It ends with its leader.
    pub(crate) async fn has_lasted(&self) -> Result<bool> {
        let ask = v1::StoreAll {
            keeper: Self::KEEPER,
            ..v1::StoreAll::default()
        };
        match self.0.maintain(Ask::StoreAll(ask)).await {
            Ok(Answer::Stored(stored)) => Ok(!stored.began_pause),
            Ok(other) => Err(Error::new(format!("unexpected response {other:?}"))),
            // A node of an earlier release has no pauses.
            Err(ClientError::Verdict(FsError::Invalid)) => Ok(true),
            Err(ClientError::Verdict(FsError::Changed)) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) async fn end(self) {
        self.0.detach().await;
    }
}

/// Waits until no mount has staged data below the inode `below`. None stages any more until the view
/// of `keeper` is pinned.
pub(crate) async fn pause_staging(
    session: &Session,
    (below, keeper): (u64, u64),
    say: impl Fn(String),
) -> Result<()> {
    store(session, (below, keeper), say).await
}

/// Waits until the mounts that may hold something back below `path` have stored it.
pub(crate) async fn store_below(
    session: &Session,
    path: &VolumePath,
    say: impl Fn(String) + Sync,
) -> Result<()> {
    let walk = async {
        let (attrs, _) = session.walk(path.to_bytes()).await?;
        Ok::<_, Error>(attrs.last().map_or(0, |attr| attr.ino))
    };
    let say = &say;
    store_after_walk(walk, move |below| store(session, (below, 0), say)).await
}

/// The walk recalls delegations, so it may wait for a mount that cannot flush. A call for the whole
/// volume covers the path too, and reports such a mount. It also waits for failed mounts outside
/// the path, so it runs only until the walk ends.
async fn store_after_walk<F: Future<Output = Result<()>>>(
    walk: impl Future<Output = Result<u64>>,
    store: impl Fn(u64) -> F,
) -> Result<()> {
    let whole_volume = store(0);
    let delayed = async move {
        tokio::time::sleep(WAIT).await;
        whole_volume.await
    };
    let below = tokio::select! {
        below = walk => below?,
        stored = delayed => return stored,
    };
    store(below).await
}

async fn store(session: &Session, (below, keeper): (u64, u64), say: impl Fn(String)) -> Result<()> {
    let (mut call, mut sessions, mut said) = (0, Vec::new(), Instant::now());
    loop {
        let wait_ms = WAIT.as_millis() as u32;
        let asked = session.maintain(Ask::StoreAll(v1::StoreAll {
            call,
            wait_ms,
            below,
            sessions,
            keeper,
        }));
        let stored = match asked.await {
            Ok(Answer::Stored(stored)) => stored,
            // A node of an earlier release, where mounts are asked file by file.
            Err(ClientError::Verdict(FsError::Invalid)) => return Ok(()),
            // The keeper is gone, so pinning its view will fail too.
            Err(ClientError::Verdict(FsError::Changed)) => return Ok(()),
            Err(ClientError::Verdict(FsError::NotPermitted))
                if session.welcome().directory != 0 =>
            {
                let why = "a directory token cannot make the volume's mounts flush their data";
                return Err(Error::new(why)
                    .with_kind(ErrorKind::PermissionDenied)
                    .hint("use an access token for the whole volume"));
            }
            Ok(other) => return Err(Error::new(format!("unexpected response {other:?}"))),
            Err(error) => return Err(error.into()),
        };
        if stored.unstored.is_empty() {
            return Ok(());
        }
        if stored.unstored.iter().any(|mount| mount.files > 0) {
            return Err(Error::new(show(&stored.unstored)).hint(HINT));
        }
        if said.elapsed() >= SAY_EVERY {
            say(format!("waiting: {}", show(&stored.unstored)));
            said = Instant::now();
        }
        (call, sessions) = (stored.call, stored.sessions);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_walk_does_not_make_a_copy_wait_for_a_failed_mount_elsewhere() {
        let walk = async {
            tokio::time::sleep(2 * WAIT).await;
            Ok::<u64, Error>(7)
        };
        let stored = store_after_walk(walk, |below| async move {
            if below != 7 {
                pending::<()>().await;
            }
            Ok::<(), Error>(())
        });
        let stored = tokio::time::timeout(10 * WAIT, stored).await;
        assert!(matches!(stored, Ok(Ok(()))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_mount_that_cannot_flush_is_reported_while_it_blocks_the_walk() {
        let stored = store_after_walk(pending::<Result<u64>>(), |_| async {
            Err::<(), Error>(Error::new("the bucket is full"))
        });
        assert!(stored.await.is_err());
    }
}
