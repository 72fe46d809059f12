//! Raises the kernel's size of a file with a store notification, which clears nothing in its pages.

use std::sync::Arc;
use std::time::Duration;

use super::{Offer, Purpose, Refresher};
use crate::cache::coherence::view::{Pages, Version};
use crate::errno::FsResult;

/// The pause before each look at the kernel's size. Most notifications return before the first.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Waits until a store notification has taken effect. The kernel sets the size first and then waits
/// for the last page, whose read may be waiting for the caller, so a `look` can prove it earlier.
async fn until_raised<F>(size: u64, notification: impl Future, look: impl Fn() -> F)
where
    F: Future<Output = Option<u64>>,
{
    let seen = async move {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            if look().await >= Some(size) {
                break;
            }
        }
    };
    tokio::select! {
        _ = notification => {}
        () = seen => {}
    }
}

impl Refresher {
    /// Shows growth without the inode lock. The view does not rely on its success.
    pub(super) async fn raise_size(self: &Arc<Self>, ino: u64) -> FsResult<()> {
        let turns = self.turns(ino);
        let _turn = turns.raising.lock().await;
        let _resizing = turns.resize();
        let (since, least, most) = self.view(ino, |it| (it.version(), it.least(), it.most()));
        let size = self.names.get_attr(ino).await?.attr.size;
        let has_grown = self.view(ino, |view| {
            let has_grown = size > most.max(view.most());
            if has_grown {
                view.doubt();
                view.pages = view.pages.max(Pages::Suspect);
            }
            has_grown
        });
        if !has_grown {
            return Ok(());
        }
        self.drop_pages(ino, least).await?;
        let size = {
            let _no_offer = turns.offering.lock().await;
            self.view(ino, |view| view.raise(size, since))
        };
        self.blocking(move |it| {
            it.cx.coherence.raise_size_now(ino, size);
            it.raised_without_lock(ino, size, since);
        })
        .await
    }

    /// Gives the kernel a probe's larger size before the reply to its SETATTR does. After such a
    /// reply, recent kernels clear the new range in the pages that programs have read meanwhile.
    pub(super) async fn grow_before_reply(self: &Arc<Self>, offer: Offer) {
        let (ino, size) = (offer.entry.attr.ino, offer.entry.attr.size);
        let (this, turns) = (self.clone(), self.turns(ino));
        let resizing = turns.resize();
        let raised = self.cx.runtime.spawn_blocking(move || {
            this.cx.coherence.raise_size_now(ino, size);
            if this.view(ino, |view| view.has_changed_locally(offer.since)) {
                this.raised_without_lock(ino, size, offer.since);
            }
            drop(resizing);
        });
        until_raised(size, raised, move || self.kernel_size(ino)).await;
    }

    /// `None` if the probe fails, which proves nothing.
    async fn kernel_size(self: &Arc<Self>, ino: u64) -> Option<u64> {
        let (seen, _) = self.probe(ino, Purpose::Look, None).await.ok()?;
        seen.map(|it| it.size)
    }

    /// A local truncation may have come before the notification.
    fn raised_without_lock(&self, ino: u64, size: u64, since: Version) {
        let is_overtaken = self.view(ino, |view| {
            view.widen(size);
            view.doubt();
            view.has_changed_locally(since)
        });
        if is_overtaken {
            self.cx.coherence.followed.add(ino);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_end_of_the_notification_or_the_kernels_size_ends_the_wait() {
        let long = Duration::from_secs(60);
        for (seen, ends) in [(None, false), (Some(9), false), (Some(10), true)] {
            let stalled = until_raised(10, pending::<()>(), || ready(seen));
            assert_eq!(timeout(long, stalled).await.is_ok(), ends, "{seen:?}");
        }
        let returned = until_raised(10, ready(()), pending);
        assert!(timeout(long, returned).await.is_ok());
    }
}
