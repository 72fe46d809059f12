//! Checks metadata, objects and data against each other, and says which files are hit.
//!
//! Reads only, unless a repair is asked for: then what can still be read of damaged segments (from the disk cache of this machine, say) is
//! stored anew, and the files are let follow. A volume may be in use meanwhile: whatever looks wrong is asked for again, and
//! what was deleted in between is no damage.

mod findings;
mod metadata;
mod objects;
mod repair;

use std::collections::BTreeSet;
use std::path::PathBuf;

use blockstore::{Bucket, KeyOpener};
use heliofs_proto::ids::SegmentId;
use heliofs_proto::v1::{self, BucketCredentials};
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};
use meta_client::Session;
use tokio::sync::Notify;

use self::findings::Findings;
use self::repair::{Second, claim_emptied, lacks_shard, second, settle_dirty};
use crate::progress::Progress;
use crate::volume::paths::Place;
use crate::volume::{Lazy, guard, lookup, segments};

pub use self::findings::{Damage, FsckReport};

/// How deep to check. Each level includes the ones before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Level {
    /// The metadata records are consistent.
    Meta,
    /// Every object exists and has the right size.
    Exists,
    /// Every byte of every object is intact.
    Data,
}

/// What [`fsck`] checks and repairs.
#[derive(Clone)]
pub struct FsckOptions {
    /// Limits the check to the objects of the files at and below these places, and skips the check
    /// of the records. If it is empty, the whole volume is checked.
    pub places: Vec<Place>,
    /// How deep to check.
    pub level: Level,
    /// Resumes after this segment: see [`FsckReport::stopped_at`].
    pub from: Option<SegmentId>,
    /// How many objects are read concurrently.
    pub threads: usize,
    /// The limit on the read rate. 0 means no limit.
    pub bytes_per_second: u64,
    /// Stores again what can still be read of damaged segments.
    pub repair: Option<Repair>,
    /// Declares the proxies that hold segments which are not uploaded yet permanently lost. Those
    /// segments then count as damaged.
    pub give_up_dirty: bool,
}

impl Default for FsckOptions {
    fn default() -> Self {
        Self {
            places: Vec::new(),
            level: Level::Exists,
            from: None,
            threads: 4,
            bytes_per_second: 0,
            repair: None,
            give_up_dirty: false,
        }
    }
}

/// Where a repair looks for data, besides the intact parts of damaged objects.
#[derive(Clone, Default)]
pub struct Repair {
    /// The cache directory of a mount, which must be unmounted.
    pub cache_dir: Option<PathBuf>,
    /// Another bucket with the volume's objects, such as a mirror's replica bucket or a backup.
    pub second_bucket: Option<String>,
    /// The credentials for `second_bucket`. `None` means those of the volume's bucket.
    pub second_credentials: Option<BucketCredentials>,
    /// The passphrase or private key of an encrypted volume.
    pub key: Option<Lazy<KeyOpener>>,
}

/// Interrupts a running [`Check`].
///
/// Each call ends one step. An interrupted scan still reports and repairs what it has found, so it
/// takes a second call to abandon those steps too.
#[derive(Debug, Default)]
pub struct Interrupt(Notify);

impl Interrupt {
    /// Ends the current step, or the next one if none is waiting.
    pub fn interrupt(&self) {
        self.0.notify_one();
    }

    async fn wait(&self) {
        self.0.notified().await;
    }

    /// A step's outcome, unless an interrupt comes first; a repair that is broken off leaves whole objects.
    async fn unless_stopped<T>(&self, step: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            () = self.wait() => Err(Error::new("the check was interrupted")
                .hint("what was already repaired is kept; run the check again")),
            done = step => done,
        }
    }
}

/// Checks the volume, which may be in use. Use [`Check`] to be able to interrupt it.
///
/// # Errors
///
/// Those of [`Check::open`] and [`Check::run`]. Damage is not an error: see
/// [`FsckReport::is_damaged`].
pub async fn fsck(
    target: &Target,
    options: &FsckOptions,
    progress: &dyn Progress,
) -> Result<FsckReport> {
    let check = Check::open(target, options).await?;
    check.run(progress, &Interrupt::default()).await
}

/// A check of one volume that has passed its guards and has a session.
pub struct Check<'a> {
    options: &'a FsckOptions,
    bucket: Bucket,
    /// Where whole objects may be had.
    second: Option<Second>,
    storage: v1::StorageConfig,
    prefix: String,
    session: Session,
}

impl<'a> Check<'a> {
    /// Opens the volume and its bucket, and settles dirty segments.
    ///
    /// # Errors
    ///
    /// Fails if the cluster cannot be reached or the bucket is not the volume's. A repair also needs
    /// write access, and a volume that is not a mirror and has not been taken over.
    pub async fn open(target: &Target, options: &'a FsckOptions) -> Result<Self> {
        let is_repair = options.repair.is_some();
        let volume = lookup::find(&target.cluster, &target.volume).await?;
        let storage = volume.storage.clone().unwrap_or_default();
        if is_repair {
            lookup::not_a_mirror(&volume)?;
        }
        let authority = match is_repair || options.give_up_dirty {
            true => Some(guard::writer(&target.cluster, &volume).await?),
            false => None,
        };
        let prefix = lookup::prefix(&volume);
        let second = match &options.repair {
            Some(repair) => second(repair, &storage, prefix).await?,
            None => None,
        };
        if second.is_some() || is_repair && lacks_shard(&storage, prefix).await {
            claim_emptied(&storage, prefix, volume.position.unwrap_or_default().epoch).await?;
        }
        let bucket = segments::bucket(&storage, prefix).await?;
        if let Some(authority) = authority.filter(|_| is_repair) {
            guard::ownership(authority, &volume, &bucket)
                .await?
                .required()?;
            super::lineage::expect_current(&target.cluster, &volume).await?;
        }
        if volume.dirty_segments > 0 {
            settle_dirty(&target.region(), &bucket, options.give_up_dirty).await?;
        }
        let session = target.patient_session(!is_repair).await?;
        Ok(Self {
            options,
            bucket,
            second,
            storage,
            prefix: prefix.to_owned(),
            session,
        })
    }

    /// Runs the check, and ends its session.
    ///
    /// # Errors
    ///
    /// Fails if the cluster or a bucket stops responding, if a place does not exist, or if an
    /// interrupt ends a step that has no partial result.
    pub async fn run(self, progress: &dyn Progress, interrupt: &Interrupt) -> Result<FsckReport> {
        let run = Run {
            options: self.options,
            progress,
            interrupt,
            bucket: &self.bucket,
            second: self.second.as_ref(),
            storage: &self.storage,
            prefix: &self.prefix,
            session: &self.session,
        };
        let outcome = run.all_steps().await;
        self.session.detach().await;
        outcome
    }
}

/// What the steps of a running [`Check`] share.
struct Run<'a> {
    options: &'a FsckOptions,
    progress: &'a dyn Progress,
    interrupt: &'a Interrupt,
    bucket: &'a Bucket,
    second: Option<&'a Second>,
    storage: &'a v1::StorageConfig,
    prefix: &'a str,
    session: &'a Session,
}

impl Run<'_> {
    fn resume_after(&self) -> u64 {
        self.options.from.map_or(0, |id| id.0)
    }

    async fn all_steps(&self) -> Result<FsckReport> {
        let mut findings = Findings::default();
        let only = match &self.options.places[..] {
            [] => None,
            places => Some(
                self.interrupt
                    .unless_stopped(self.segments_below(places))
                    .await?,
            ),
        };
        if only.is_none() && self.options.from.is_none() {
            self.records(&mut findings).await?;
        }
        if self.options.level > Level::Meta && findings.stopped_at.is_none() {
            self.objects(only.as_ref(), &mut findings).await?;
        }
        if let Some(second) = self.second {
            self.interrupt
                .unless_stopped(self.fetch(second, &mut findings))
                .await?;
        }
        let damaged: BTreeSet<u64> = findings
            .damages
            .iter()
            .filter(|damage| !damage.healed)
            .map(|damage| damage.id)
            .collect();
        if !damaged.is_empty() {
            if super::config::has_unfinished_move(self.bucket).await? {
                self.progress.note(
                    "warning: a move to this bucket is unfinished, so the former bucket may have \
                     the missing objects; keep it, and repeat `heliofs config --bucket`",
                );
            }
            let users = segments::users(self.session, &damaged);
            findings.users = self.interrupt.unless_stopped(users).await?;
        }
        if let Some(repair) = &self.options.repair
            && !damaged.is_empty()
        {
            if findings
                .damages
                .iter()
                .any(|it| it.is_archived() && !it.healed)
            {
                self.progress.note(
                    "warning: nothing is repaired while objects are archived; restore them, and repeat the command",
                );
                return findings.into_report(self.session, self.prefix).await;
            }
            let repairing = self.repair(repair, &damaged, &mut findings);
            self.interrupt.unless_stopped(repairing).await?;
        }
        findings.into_report(self.session, self.prefix).await
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test]
    async fn an_interrupt_ends_one_step_and_lets_the_next_one_run() {
        let interrupt = Interrupt::default();
        interrupt.interrupt();
        let stopped = interrupt.unless_stopped(pending::<Result<()>>()).await;
        assert_eq!(stopped.unwrap_err().message(), "the check was interrupted");
        assert_eq!(interrupt.unless_stopped(ready(Ok(7))).await.unwrap(), 7);
    }
}
