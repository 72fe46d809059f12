//! A volume's objects in another bucket, or under another address: what the new one lacks is copied before and after the cluster says
//! where they are, since mounts go on writing.

mod unfinished;

use std::collections::HashMap;
use std::time::Duration;

use blockstore::object::create_bucket;
use blockstore::object::marker::is_about_the_bucket;
use blockstore::segment::object::check_object;
use blockstore::{AgeKey, Bucket, Kind, StoreError, StoreOptions};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt};
use heliofs_backup::index::DIRECTORY;
use heliofs_backup::lineage::{Claim, Standing, evidence};
use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{StorageConfig, Volume};
use heliofs_sdk::internal::Target;
use heliofs_sdk::internal::readdress::LOOK_EVERY;
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{Cluster, Session};
use object_store::PutPayload;
use tokio::time::Instant;

use crate::cluster::nodes;
use crate::progress::{Progress, Silent, Unit};
use crate::volume::guard::{self, Authority};
use crate::volume::same_bucket::{self, expect_all_segments, open_marked};
use crate::volume::{lookup, segments};

/// Objects under way at once.
const PARALLEL: usize = 16;

/// How often a segment is downloaded that fails its checksums.
const DOWNLOADS_MAX: usize = 4;

/// Mounts that have not heard of it may write to the old bucket for so long.
const HEARD_WITHIN: Duration = LOOK_EVERY.saturating_mul(2);

/// A client that is silent for longer may not be hearing the cluster either.
const SILENT_MAX: Duration = Duration::from_secs(5);

/// One of a volume's buckets, or why it cannot be read.
type Shard = Result<Bucket, StoreError>;

/// The bucket that a volume leaves, and the one that it comes to.
pub(super) struct Move {
    /// Each old shard that is copied, and the new one that replaces it.
    pairs: Vec<(Bucket, Bucket)>,
    storage: StorageConfig,
    volume: VolumeId,
}

impl Move {
    fn to(volume: &Volume, storage: &StorageConfig) -> Self {
        Self {
            volume: VolumeId(volume.id),
            pairs: Vec::new(),
            storage: storage.clone(),
        }
    }

    /// Makes the new bucket the volume's, and copies what it lacks.
    ///
    /// Errors: it is another volume's; the buckets'.
    pub(super) async fn begin(
        authority: Authority,
        target: &Target,
        volume: &Volume,
        new: &StorageConfig,
        abandon: bool,
        progress: &dyn Progress,
    ) -> Result<Self> {
        let (options, prefix) = (StoreOptions::default(), lookup::prefix(volume));
        let marked = open_marked(new, prefix).await;
        let current = volume.storage.clone().unwrap_or_default();
        if lookup::borrows_bucket(volume) {
            if marked.is_err() {
                lookup::not_demoted(volume)?;
            }
            // The objects are the source's, so only the address by which they are read may change.
            let checked = match marked {
                Ok(_) if abandon => Ok(()),
                Ok(_) => same_bucket::expect(target, prefix, &current, new).await,
                Err(error) => Err(error.into()),
            };
            return checked.map(|()| Self::to(volume, new)).map_err(|error| {
                Error::new(format!(
                    "{} does not own its objects and cannot move them: {}",
                    volume.name,
                    error.message()
                ))
                .hint("give another address of the same bucket, or use `heliofs mirror bucket`")
            });
        }
        let from = segments::marked_shards(&current, prefix, &options).await;
        for bucket in from.iter().flatten().chain(&marked) {
            guard::ownership(authority, volume, bucket)
                .await?
                .required()?;
        }
        if !abandon {
            expect_nothing_lost(&from, marked.as_ref().ok()).await?;
            if let (Ok(marked), Some(Err(lost))) = (&marked, from.first()) {
                expect_all_segments(target, marked, lost).await?;
            }
        }
        let key = unfinished::key(target.cluster.token().secret());
        Self::resume(
            Some(&target.cluster),
            volume,
            &from,
            &key,
            abandon,
            progress,
        )
        .await?;
        Self::fill(volume, from, new, &key, progress).await
    }

    /// Completes the move into the volume's `current` shards, if one was interrupted.
    async fn resume(
        cluster: Option<&Cluster>,
        volume: &Volume,
        current: &[Shard],
        key: &AgeKey,
        abandon: bool,
        progress: &dyn Progress,
    ) -> Result<()> {
        let mut moving = Self::to(volume, &volume.storage.clone().unwrap_or_default());
        let give_up = |error: Error| {
            if abandon {
                progress.note(&format!("note: an interrupted move is given up: {error}"));
                return Ok(());
            }
            Err(error.context("complete an interrupted move").hint(
                "repeat the command with the token that began the move, when the former bucket can \
                 be read; or copy its segments with `heliofs sync`, and then add \
                 --abandon-bucket",
            ))
        };
        for (index, shard) in current.iter().enumerate() {
            let Ok(to) = shard else { continue };
            let Some(marker) = unfinished::read(to).await? else {
                continue;
            };
            match open_former(volume, &marker, index, key).await {
                Ok(from) if to.is_same_as(&from, to.uuid()).await? => {}
                Ok(from) => {
                    let (prefix, options) = (lookup::prefix(volume), StoreOptions::default());
                    let to = Bucket::open_shard(&moving.storage, index, prefix, &options)?;
                    moving.pairs.push((from, to));
                    continue;
                }
                Err(error) => give_up(error)?,
            }
            to.delete(unfinished::NAME).await?;
        }
        if !moving.pairs.is_empty() {
            progress.note("note: completing an interrupted move");
        }
        if let Err(error) = moving.finish(cluster, progress).await {
            give_up(error)?;
            for (_, to) in &moving.pairs {
                to.delete(unfinished::NAME).await?;
            }
        }
        Ok(())
    }

    /// Claims the new bucket, and copies the shards that can be read.
    async fn fill(
        volume: &Volume,
        from: Vec<Shard>,
        new: &StorageConfig,
        key: &AgeKey,
        progress: &dyn Progress,
    ) -> Result<Self> {
        let (options, prefix) = (StoreOptions::default(), lookup::prefix(volume));
        let (mut moving, current) = (
            Self::to(volume, new),
            volume.storage.clone().unwrap_or_default(),
        );
        create_bucket(new, &options).await?;
        let bucket = Bucket::open(new, prefix, &options)?;
        // With only the volume's marker, the bucket would pass for a complete copy. Nothing is
        // written to a prefix that may be another volume's, though.
        let is_claimable = match evidence::markers(&bucket).await {
            Ok(_) | Err(StoreError::NotFound { .. }) => true,
            Err(error @ StoreError::Unavailable { .. }) => return Err(error.into()),
            Err(_) => false,
        };
        if is_claimable {
            crate::volume::storage::qualify(&bucket, new).await?;
            unfinished::write_all(&bucket, &from, &current, key).await?;
        }
        match bucket.claim_marker(&new.uuid).await {
            Err(StoreError::AlreadyExists { .. }) => {
                return Err(Error::new(format!(
                    "{} holds data of another volume `{prefix}`, or of another region of this one",
                    new.bucket
                ))
                .with_kind(ErrorKind::AlreadyExists)
                .hint("choose another bucket"));
            }
            claimed => claimed?,
        }
        if !is_claimable {
            crate::volume::storage::qualify(&bucket, new).await?;
            unfinished::write_all(&bucket, &from, &current, key).await?;
        }
        let is_sharded = from.len() > 1;
        for (index, (from, to)) in from.into_iter().zip(bucket.shards()).enumerate() {
            match from {
                Ok(from) if to.is_same_as(&from, &new.uuid).await? => {}
                Ok(from) => {
                    evidence::copy(&from, &to).await?;
                    copy(&from, &to, moving.volume, progress).await?;
                    moving.pairs.push((from, to));
                    continue;
                }
                Err(error) if is_sharded => progress.note(&format!(
                    "note: shard {index} is not copied, because it can't be read: {error}"
                )),
                // Gone, perhaps: what was copied before is all that there is.
                Err(error) => progress.note(&format!(
                    "note: nothing is copied, because the previous bucket can't be read: {error}"
                )),
            }
            to.delete(unfinished::NAME).await?;
        }
        Ok(moving)
    }

    /// Copies what comes into the old bucket until all mounts use the new one; those that can't reach it store nothing until they can.
    ///
    /// Errors: the buckets'. What mounts have stored meanwhile may lie in the old one alone.
    pub(super) async fn finish(
        &self,
        cluster: Option<&Cluster>,
        progress: &dyn Progress,
    ) -> Result<()> {
        if self.pairs.is_empty() {
            return Ok(());
        }
        // The copy may have taken hours. This also accepts a bucket that the volume has left.
        for (old, _) in &self.pairs {
            evidence::markers(old).await?;
        }
        for (old, _) in &self.pairs {
            // Other mounts stop because the cluster names another address.
            if let Err(error) = old.leave(&self.storage.uuid, &self.storage.bucket).await {
                progress.note(&format!(
                    "warning: cannot mark the former bucket as left, so clients with a --bucket of \
                     their own keep storing there until you change it: {error}"
                ));
            }
        }
        progress.note(
            "copying what mounts still store in the former bucket; if this is interrupted, repeat \
             the command before you delete that bucket",
        );
        let mut until = Instant::now() + HEARD_WITHIN;
        let (mut is_last, mut has_said) = (false, false);
        while !is_last {
            tokio::time::sleep(Duration::from_secs(1)).await;
            // Such a client can commit what it stores in the old bucket until its session ends.
            if let Some(cluster) = cluster
                && !self.is_everybody_heard(cluster).await
            {
                until = Instant::now() + HEARD_WITHIN;
                if !std::mem::replace(&mut has_said, true) {
                    progress.note(
                        "waiting for the cluster, and until each silent client returns or its \
                         session ends; `heliofs status` shows them",
                    );
                }
            }
            // A slow pass that began earlier may have listed the bucket before the last write.
            is_last = Instant::now() >= until;
            let pairs = self.pairs.iter();
            let copies: Vec<_> = pairs
                .map(|(old, new)| copy(old, new, self.volume, &Silent))
                .collect();
            try_join_all(copies).await?;
        }
        for (_, new) in &self.pairs {
            new.delete(unfinished::NAME).await?;
        }
        Ok(())
    }

    async fn is_everybody_heard(&self, cluster: &Cluster) -> bool {
        let answers = cluster.status_all_within(SILENT_MAX).await;
        nodes::leader(&answers).is_some_and(|leader| {
            let mut sessions = leader
                .sessions
                .iter()
                .filter(|it| it.volume == self.volume.0);
            sessions.all(|it| it.connected && Duration::from_millis(it.silent_ms) < SILENT_MAX)
        })
    }
}

/// The requests that a move sends to its buckets, without a cluster. This is for tests.
pub async fn move_objects(volume: &Volume, new: &StorageConfig) -> Result<()> {
    let (current, prefix) = (
        volume.storage.clone().unwrap_or_default(),
        lookup::prefix(volume),
    );
    let marked = open_marked(new, prefix).await;
    let from = segments::marked_shards(&current, prefix, &StoreOptions::default()).await;
    expect_nothing_lost(&from, marked.as_ref().ok()).await?;
    let key = unfinished::key("");
    Move::resume(None, volume, &from, &key, false, &Silent).await?;
    let moving = Move::fill(volume, from, new, &key, &Silent).await?;
    moving.finish(None, &Silent).await
}

/// Runs `work`, which stores segments at `storage` and follows no move. It is stopped while a move
/// would still copy all that it has stored.
pub(crate) async fn until_moved<T>(
    session: &Session,
    storage: &StorageConfig,
    work: impl Future<Output = T>,
) -> Result<T> {
    let confirm = async || loop {
        let asked = Instant::now();
        match session.volume().await {
            Ok(volume) => {
                let bucket = volume.storage.unwrap_or_default().bucket;
                return (bucket == storage.bucket).then_some(asked);
            }
            Err(error) => tracing::debug!(%error, "cannot ask for the volume's bucket"),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    };
    let moved = || Error::new("the volume has moved to another bucket meanwhile");
    let unconfirmed = |_| Error::new("the cluster does not confirm the volume's bucket any more");
    let again = |error: Error| error.hint("nothing is lost; repeat the command");
    let confirmed_by = async |deadline: Instant| {
        let asked = tokio::time::timeout_at(deadline, confirm()).await;
        asked.map_err(unconfirmed)?.ok_or_else(moved)
    };
    let mut confirmed = (confirmed_by(Instant::now() + HEARD_WITHIN).await).map_err(again)?;
    let mut work = std::pin::pin!(work);
    loop {
        let next = async {
            tokio::time::sleep_until(confirmed + LOOK_EVERY / 4).await;
            confirmed_by(confirmed + HEARD_WITHIN).await
        };
        confirmed = tokio::select! {
            biased;
            asked = next => asked.map_err(again)?,
            done = &mut work => return Ok(done),
        };
    }
}

/// Whether a move into `bucket` is running or was interrupted.
pub(crate) async fn has_unfinished_move(bucket: &Bucket) -> Result<bool> {
    for shard in bucket.shards() {
        if unfinished::read(&shard).await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Opens a shard of the bucket that the `marker` of an interrupted move names.
async fn open_former(volume: &Volume, marker: &[u8], index: usize, key: &AgeKey) -> Result<Bucket> {
    let current = volume.storage.clone().unwrap_or_default();
    let mut former = unfinished::source(marker, key)?;
    // The marker may have been copied from another volume of the same admin.
    former.uuid = current.uuid;
    let open = |storage: StorageConfig| async move {
        let options = StoreOptions::default();
        let bucket = Bucket::open_shard(&storage, index, lookup::prefix(volume), &options)?;
        let lineage = evidence::markers(&bucket).await?;
        Ok::<_, StoreError>((bucket, lineage))
    };
    let mut opened = open(former.clone()).await;
    // A rotation of the credentials may be what interrupted the move.
    if matches!(opened, Err(StoreError::Denied { .. })) && former.secret_key != current.secret_key {
        (former.access_key, former.secret_key) = (current.access_key, current.secret_key);
        opened = open(former.clone()).await;
    }
    let address = unfinished::address(&former);
    let (bucket, lineage) =
        opened.map_err(|error| Error::new(format!("{address} cannot be read: {error}")))?;
    match lineage.standing(Claim::at(volume.position.unwrap_or_default().into())) {
        // That cluster would lose its bucket.
        succeeded @ Standing::Succeeded { .. } => Err(Error::new(succeeded)),
        Standing::Current | Standing::Behind(_) => Ok(bucket),
    }
}

/// Fails if the switch would leave the objects of an unreadable shard behind. `marked` is the new
/// bucket if it has the volume's marker.
async fn expect_nothing_lost(from: &[Shard], marked: Option<&Bucket>) -> Result<()> {
    let lost = from.iter().find_map(|shard| shard.as_ref().err());
    // The old address still works then, so the new markers may be those of an interrupted move.
    if let Some(error) = lost.filter(|_| from.iter().any(Result::is_ok)) {
        return Err(Error::new(format!(
            "cannot copy from one of the current shards: {error}"
        ))
        .hint(
            "nothing was changed; if that shard is lost, `heliofs fsck --repair` creates it \
                     again, or --abandon-bucket copies only the other shards",
        ));
    }
    // With the marker in place, it is the same bucket at a new address, or a copy of it, unless an
    // interrupted move has put the marker there.
    let is_complete = match marked.filter(|_| lost.is_some()) {
        Some(marked) => !has_unfinished_move(marked).await?,
        None => false,
    };
    if let Some(error) = lost.filter(|_| !is_complete) {
        return Err(
            Error::new(format!("cannot copy from the current bucket: {error}")).hint(
                "nothing was changed; if it is lost, --abandon-bucket switches without copying",
            ),
        );
    }
    Ok(())
}

/// A segment with wrong checksums counts only if it arrives like that twice in a row. It is damaged
/// in the bucket then, and its intact pages are still worth the copy.
async fn download(
    old: &Bucket,
    volume: VolumeId,
    name: &str,
    bytes: u64,
) -> Result<Bytes, StoreError> {
    let (id, mut before) = (segments::parse_name(name), None);
    for _ in 0..DOWNLOADS_MAX {
        let object = old.get_about(name, bytes).await?;
        let is_intact = id.is_none_or(|id| check_object(&object, volume, id).is_ok());
        if is_intact || before.as_ref() == Some(&object) {
            return Ok(object);
        }
        before = Some(object);
    }
    let why = format!("each download of {name} has other bytes");
    Err(StoreError::Invalid(why))
}

async fn copy(old: &Bucket, new: &Bucket, volume: VolumeId, progress: &dyn Progress) -> Result<()> {
    let there: HashMap<String, u64> = new.list("").await?.into_iter().collect();
    let mut missing = old.list("").await?;
    let is_marker = |name: &str| {
        is_about_the_bucket(name) || evidence::is_marker(name) || name == unfinished::NAME
    };
    missing.retain(|(name, bytes)| !is_marker(name) && there.get(name) != Some(bytes));
    let bar = progress.stage("copying", missing.len() as u64, Unit::Items);
    let copies = futures::stream::iter(missing).map(|(name, bytes)| {
        let bar = &bar;
        async move {
            let object = match download(old, volume, &name, bytes).await {
                // Deleted meanwhile: nobody needs it.
                Err(error) if error.kind() == Kind::NotFound => return Ok(()),
                object => object?,
            };
            let checksum = crc32fast::hash(&object);
            let payload = PutPayload::from_bytes(object);
            match new.put_new(&name, payload, checksum).await {
                // The leader has written the same part of the backup there, encoded anew.
                Err(StoreError::AlreadyExists { .. }) if name.starts_with(DIRECTORY) => {}
                stored => drop(stored?),
            }
            bar.advance(1);
            Ok::<_, Error>(())
        }
    });
    copies
        .buffer_unordered(PARALLEL)
        .try_collect::<()>()
        .await?;
    Ok(())
}
