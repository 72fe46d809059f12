//! Gets the data of every mount in: what programs have written and closed there, and the cluster does not know of.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::ids::Ino;
use heliofs_proto::v1;
use meta_core::Corruption;

use crate::delegations::trees::Bystanders;
use crate::hub::VolumeSessions;

/// How often it is looked whether all have answered.
const LOOK: Duration = Duration::from_millis(20);

/// Has every mount store what it holds back now, or held back when `call` began, and waits for it, until `until` at most. The call's
/// number, and the mounts that have not, or can't: then nobody else is waited for.
pub async fn store_all(
    volume: &VolumeSessions,
    call: u64,
    until: Instant,
) -> (u64, Vec<v1::Unstored>) {
    let call = volume.soft().begin_call(call);
    (call, flushed(volume, call, until, |_, _| true).await)
}

/// Waits until no mount that `matters` has yet to respond to `call`. Returns those that are left.
async fn flushed(
    volume: &VolumeSessions,
    call: u64,
    until: Instant,
    matters: impl Fn(u64, Instant) -> bool,
) -> Vec<v1::Unstored> {
    loop {
        let now = Instant::now();
        let mut left = volume.soft().unstored_among(call, |_| true, now);
        left.retain(|(session, mount)| mount.files > 0 || matters(*session, now));
        let fails = left.iter().any(|(_, mount)| mount.files > 0);
        if left.is_empty() || fails || now >= until || volume.soft().is_over() {
            return left.into_iter().map(|(_, mount)| mount).collect();
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Like [`store_all`], before a tree or the volume is copied. A mount without a delegation in the
/// tree is not asked if it holds nothing else back, and is not waited for if it is silent. The set of
/// awaited mounts only shrinks, so later failures cost nothing.
///
/// Errors: the records are damaged.
pub async fn store_for_copy(
    volume: &VolumeSessions,
    ask: &v1::StoreAll,
    until: Instant,
) -> Result<v1::StoredAll, Corruption> {
    store_for_copy_by(volume, 0, ask, until).await
}

/// As [`store_for_copy`]. `by` is the session of `ask.keeper`.
#[doc(hidden)]
pub async fn store_for_copy_by(
    volume: &VolumeSessions,
    by: u64,
    ask: &v1::StoreAll,
    until: Instant,
) -> Result<v1::StoredAll, Corruption> {
    let call = volume.soft().begin_call(ask.call);
    let top = if ask.below == 0 {
        Ino::ROOT.0
    } else {
        ask.below
    };
    let mut awaited: HashSet<u64> = ask.sessions.iter().copied().collect();
    // A revoked delegation counts too, because its data may still come.
    let mut bystanders = Bystanders::new(top, |_| true);
    // All mounts are asked for the whole volume, and if the search takes too long.
    let holders = if ask.below == 0 {
        None
    } else {
        let search = async {
            let mut sessions = volume.holders_below(top).await?;
            sessions.extend(volume.writers_below(top).await?.iter().map(|it| it.session));
            Ok::<_, Corruption>(sessions)
        };
        let search = tokio::time::timeout_at(until.into(), search);
        search.await.ok().transpose()?
    };
    loop {
        let now = Instant::now();
        let delegated = volume.soft().granting().fully_delegated();
        let wanted = |session: u64| {
            let is_unrelated = delegated.contains(&session)
                && holders.as_ref().is_some_and(|it| !it.contains(&session));
            !is_unrelated && (awaited.is_empty() || awaited.contains(&session))
        };
        let mut left = match ask.keeper {
            0 => volume.soft().unstored_among(call, wanted, now),
            keeper => volume.soft().staging_among((by, keeper), call, wanted, now),
        };
        let fails = left.iter().any(|(_, mount)| mount.files > 0);
        if !fails {
            // The search of a large directory continues in the next request.
            let removing = bystanders.remove_from(volume, &mut left);
            if let Ok(removed) = tokio::time::timeout_at(until.into(), removing).await {
                removed?;
            }
        }
        if left.is_empty() || fails || now >= until {
            let (sessions, unstored) = left.into_iter().unzip();
            return Ok(v1::StoredAll {
                call,
                sessions,
                unstored,
                began_pause: false,
            });
        }
        awaited = left.iter().map(|it| it.0).collect();
        tokio::time::sleep(LOOK).await;
    }
}

/// As long as it lives no leases are granted in a volume.
pub struct Stop(Option<Arc<VolumeSessions>>);

impl Stop {
    /// As [`store_all`]; from then on nothing is held back. Most is stored before anybody has to wait for it.
    pub async fn begin(volume: &Arc<VolumeSessions>, until: Instant) -> (Self, Vec<v1::Unstored>) {
        // Only the second call waits for silent mounts, so they cost one session timeout in all.
        let call = volume.soft().begin_call(0);
        let is_heard =
            |session: u64, now: Instant| !volume.soft().has_lapsed(session, volume.lease, now);
        let unstored = flushed(volume, call, until, is_heard).await;
        volume.soft().begin_stop();
        let stop = Self(Some(Arc::clone(volume)));
        if !unstored.is_empty() {
            return (stop, unstored);
        }
        let call = volume.soft().begin_call(0);
        let matters = |session: u64, now: Instant| {
            is_heard(session, now) || !volume.soft().claims.is_flushed(session)
        };
        (stop, flushed(volume, call, until, matters).await)
    }

    /// Whether the term has ended or the volume's role has changed. The stop then holds nothing
    /// back, and must begin again at the current leader.
    pub fn is_void(&self) -> bool {
        self.0.as_ref().is_some_and(|it| it.soft().is_over())
    }

    /// The volume is written elsewhere from now on, and these sessions are about to be told.
    pub fn for_good(mut self) {
        self.0 = None;
    }
}

impl Drop for Stop {
    fn drop(&mut self) {
        if let Some(volume) = &self.0 {
            volume.soft().end_stop();
        }
    }
}
