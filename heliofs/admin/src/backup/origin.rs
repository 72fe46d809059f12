//! Finds a volume's backup and the buckets with its data, through its cluster or without one.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blockstore::object::backend::layout::{self, Layout, PLACEHOLDER};
use blockstore::{AgeKey, KeyOpener};
use heliofs_backup::catalog::Contents;
use heliofs_backup::lineage::{Holding, Lineage, evidence};
use heliofs_backup::replay::Reader;
use heliofs_backup::{Archive, Replica, sets};
use heliofs_proto::ids::{Epoch, Position};
use heliofs_proto::limits::TIME_AHEAD_MAX;
use heliofs_proto::lineage::Relation;
use heliofs_proto::v1::{self, BackupSecrets, StorageConfig};
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::Token;
use tokio_util::sync::CancellationToken;

use super::sets::{Sets, former_encryption};
use super::settings::volume_key;
use super::state::{
    BackupInfo, fetch, has_problem, is_on, is_written, no_backup, shows_own, wait_for,
};
use super::time::show_local;
use super::workspace::Workspace;
use super::{At, failure};
use crate::cluster::tokens::hash;
use crate::progress::Progress;
use crate::volume::format::BucketLocation;
use crate::volume::storage::is_pattern;
use crate::volume::{Lazy, lookup, required_key};

/// How long a reader waits for the leader to upload the moment that it wants.
const CATCH_UP: Duration = Duration::from_secs(10);

/// The same at a mirror, which uploads every 10 seconds.
const MIRROR_CATCH_UP: Duration = Duration::from_secs(20);

/// Where a backup is looked for.
#[derive(Clone)]
pub enum Origin {
    /// Wherever the volume's cluster says.
    Cluster(Target),
    /// In this bucket. No cluster is contacted.
    Bucket {
        /// The bucket that has the backup. Its number of shards is not used.
        location: BucketLocation,
        /// The volume's prefix, which is its name where it was created.
        volume: String,
    },
}

/// What reading a backup may need.
#[derive(Clone, Default)]
pub struct ReadOptions {
    /// The passphrase or private key of an encrypted volume.
    pub key: Option<Lazy<KeyOpener>>,
    /// Without a cluster: one of its admin tokens, which unlocks the credentials of the volume's
    /// other buckets. Otherwise those of the backup's bucket are used for them.
    pub token: Option<Token>,
    /// Where the volume's records are replayed. The default is TMPDIR, or /var/tmp.
    pub scratch: Option<PathBuf>,
    /// Ends a restore, which then removes its partial copy. Other operations can simply be dropped.
    pub cancel: CancellationToken,
}

/// A backup that was located, and has not been replayed yet.
pub(crate) struct Found {
    /// Its buckets have the addresses and credentials with which this machine reaches them.
    pub(crate) volume: v1::Volume,
    /// The buckets that may have a part of the backup, the current one first. After a promotion,
    /// earlier epochs are in the former source's. It is empty if `sets` are the current backup.
    places: Vec<StorageConfig>,
    /// What the volume's bucket has from its time as a mirror's replica.
    pub(super) sets: Sets,
    /// The oldest moment whose objects are retained.
    horizon: Option<v1::Moment>,
    /// What the cluster said, if it was asked.
    pub(crate) status: Option<v1::BackupStatus>,
    /// Without a cluster: what the token has unlocked.
    pub(crate) secrets: Option<BackupSecrets>,
}

/// The files of a backup in one bucket.
pub(crate) struct Part {
    pub(crate) bucket: StorageConfig,
    pub(crate) archive: Archive,
    pub(crate) contents: Contents,
    /// The uuid in the bucket's marker.
    pub(crate) uuid: Option<String>,
}

impl Part {
    pub(crate) async fn open(bucket: &StorageConfig, prefix: &str) -> heliofs_backup::Result<Self> {
        Self::open_set(bucket, prefix, None).await
    }

    pub(super) async fn open_set(
        bucket: &StorageConfig,
        prefix: &str,
        set: Option<i64>,
    ) -> heliofs_backup::Result<Self> {
        let archive = Archive::open(bucket, prefix)?.of_set(set);
        Ok(Self {
            bucket: bucket.clone(),
            contents: archive.contents().await?,
            uuid: archive.bucket().owner().await?,
            archive,
        })
    }

    /// Whether it is a set of a mirror's backup. That mirror has never owned the volume.
    pub(super) fn is_set(&self) -> bool {
        self.archive.set().is_some()
    }

    /// Whether it was written for this bucket. `sync` copies the source's backup into a replica.
    fn is_native(&self) -> bool {
        let own = self.contents.volume().storage.map(|it| it.uuid);
        self.contents.catalog.separate_bucket || self.uuid.is_none() || own == self.uuid
    }

    /// What its files say about the volume's lineage.
    pub(super) fn lineage(&self) -> Lineage {
        if self.is_set() {
            return evidence::of_set(&self.contents.index);
        }
        let uuid = self.uuid.as_deref().unwrap_or_default();
        evidence::of_backup(&self.contents.index, uuid, &self.bucket.bucket)
    }

    pub(super) fn reader(self, key: Option<Arc<AgeKey>>, workspace: &Workspace) -> Reader {
        Reader {
            archive: self.archive,
            contents: self.contents,
            key,
            scratch: workspace.path().to_owned(),
        }
    }
}

/// The single bucket that has the backup at `location`: of a sharded volume, the first one.
pub(super) fn first_bucket(location: &BucketLocation) -> Result<StorageConfig> {
    let address = match is_pattern(&location.address) {
        true => location.address.replace(PLACEHOLDER, "0"),
        false => location.address.clone(),
    };
    let first = BucketLocation {
        address,
        shards: 1,
        ..location.clone()
    };
    first.storage()
}

impl Found {
    pub(crate) async fn locate(origin: &Origin, options: &ReadOptions) -> Result<Self> {
        let mut found = match origin {
            Origin::Cluster(target) => Self::through(target).await.map_err(|error| {
                match error.kind() {
                    ErrorKind::Unavailable => error.hint(
                        "without the cluster, name the backup's bucket and the volume instead of the META-URL",
                    ),
                    _ => error,
                }
            }),
            Origin::Bucket { location, volume } => Self::in_bucket(location, volume, options).await,
        }?;
        found.use_former_key(options).await?;
        Ok(found)
    }

    /// Lets a passphrase or a key of the retention period open a mirror's backup.
    async fn use_former_key(&mut self, options: &ReadOptions) -> Result<()> {
        let newest = self.sets.newest().await.map_err(failure)?;
        let kept = newest.and_then(|it| it.contents.catalog.kept_encryption);
        let (Some(kept), Some(storage)) = (kept, &mut self.volume.storage) else {
            return Ok(());
        };
        // Whoever needs a key reports that it is missing.
        if storage.encryption.as_ref() != Some(&kept)
            && let Ok(opener) = required_key(options.key.as_ref())
            && let Some(former) = former_encryption(storage.encryption.as_ref(), &kept, &opener)
        {
            storage.encryption = Some(former);
        }
        Ok(())
    }

    pub(super) async fn through(target: &Target) -> Result<Self> {
        let volume = lookup::find(&target.cluster, &target.volume).await?;
        let status = fetch(target, true).await?;
        if !is_on(&status) {
            return Err(no_backup(target));
        }
        let separate = status.record.clone().and_then(|record| record.store);
        if let Some(store) = separate.as_ref().filter(|it| it.storage != layout::FILE)
            && volume.read_only
        {
            return Err(Error::new(format!(
                "only an admin token gives access to the backup in {}",
                store.bucket
            ))
            .with_kind(ErrorKind::PermissionDenied)
            .hint(
                "name that bucket and the volume instead of the META-URL, with its credentials",
            ));
        }
        let mut own = [volume.storage.clone(), volume.second.clone()];
        if !volume.is_left_over()
            && volume
                .mirror
                .iter()
                .any(|it| !it.was_handed_over() && !it.drill)
        {
            own.reverse();
        }
        let mut places: Vec<_> = separate
            .into_iter()
            .chain(own.into_iter().flatten())
            .collect();
        if shows_own(&status) {
            places.clear();
        }
        let began = status
            .record
            .iter()
            .flat_map(|it| &it.mirror)
            .flat_map(|it| &it.sets);
        let began = began.map(|set| set.began).collect();
        let storage = volume.storage.clone().unwrap_or_default();
        Ok(Self {
            places,
            sets: Sets::new(&storage, lookup::prefix(&volume), began),
            volume,
            horizon: status.retention.clone().and_then(|it| it.horizon),
            status: Some(status),
            secrets: None,
        })
    }

    async fn in_bucket(
        location: &BucketLocation,
        prefix: &str,
        options: &ReadOptions,
    ) -> Result<Self> {
        let named = first_bucket(location)?;
        let sets = Sets::list(&named, prefix).await.map_err(failure)?;
        let newest_set = sets.newest().await.map_err(failure)?;
        let part = match (Part::open(&named, prefix).await, newest_set) {
            // It has taken over at a promotion or a recovery.
            (Ok(part), Some(set))
                if part.is_native() && part.contents.epoch() > set.contents.epoch() =>
            {
                part
            }
            (Ok(_) | Err(heliofs_backup::Error::Absent(_)), Some(set)) => set,
            (opened, _) => opened.map_err(failure)?,
        };
        let token = options.token.as_ref();
        let secrets = token.and_then(|token| part.contents.secrets(&hash(token.secret())));
        let sealed = secrets.as_ref().and_then(|it| it.volume.clone());
        let mut volume = sealed.unwrap_or_else(|| part.contents.volume());
        volume.prefix = prefix.to_owned();
        // A rebuilt mirror gives the bucket that it inherits a marker of its own.
        if let (Some(storage), Some(marked)) = (&mut volume.storage, &part.uuid)
            && part.is_set()
            && Relation::of(marked, &storage.uuid) == Relation::Data
        {
            storage.uuid.clone_from(marked);
        }
        let is_own = !part.contents.catalog.separate_bucket;
        for (storage, is_named) in [(&mut volume.storage, is_own), (&mut volume.second, false)] {
            let Some(storage) = storage else { continue };
            let is_same_service = Layout::of(&storage.storage).service == named.storage;
            if is_named {
                readdress(storage, location, &named)?;
            }
            if is_named || secrets.is_none() && is_same_service {
                storage.access_key.clone_from(&named.access_key);
                storage.secret_key.clone_from(&named.secret_key);
            }
        }
        let own = volume.storage.clone().filter(|_| !is_own);
        let places = [Some(named), own, volume.second.clone()];
        Ok(Self {
            volume,
            places: places
                .into_iter()
                .flatten()
                .filter(|_| !part.is_set())
                .collect(),
            sets,
            horizon: part.contents.retention().horizon,
            status: None,
            secrets,
        })
    }

    pub(crate) fn prefix(&self) -> &str {
        lookup::prefix(&self.volume)
    }

    pub(crate) fn storage(&self) -> StorageConfig {
        self.volume.storage.clone().unwrap_or_default()
    }

    /// Whether the current backup is a mirror's own, which needs no other bucket.
    pub(super) fn is_of_mirror(&self) -> bool {
        self.places.is_empty()
    }

    /// The other bucket in which its objects may be.
    pub(super) fn second(&self) -> Option<&StorageConfig> {
        self.volume.second.as_ref().filter(|_| !self.is_of_mirror())
    }

    /// The key that decrypts the backup of an encrypted volume.
    pub(super) fn key(&self, options: &ReadOptions) -> Result<Option<Arc<AgeKey>>> {
        let key = volume_key(&self.storage(), options.key.as_ref())?;
        Ok(key.map(|key| Arc::new(key.backup_key())))
    }

    /// Also reads earlier moments from the bucket in which `older` was found.
    pub(super) fn include(&mut self, mut older: Self) {
        // The objects of a mirror's backup are in another bucket than those of its source's.
        if self.is_of_mirror() || older.is_of_mirror() {
            return;
        }
        let place = older.places.swap_remove(0);
        if self.places.iter().all(|it| it.bucket != place.bucket) {
            self.places.push(place);
        }
    }

    /// The part that is being written.
    pub(super) async fn current(&self) -> heliofs_backup::Result<Part> {
        match self.places.first() {
            Some(place) => Part::open(place, self.prefix()).await,
            None => self.sets.current().await,
        }
    }

    /// The current part, and all that have earlier moments.
    pub(super) async fn parts(&self, progress: &dyn Progress) -> Result<Vec<Part>> {
        let mut parts = vec![self.current().await.map_err(failure)?];
        parts.extend(self.former(progress).await);
        parts.extend(self.other_sets(parts[0].archive.set(), progress).await);
        Ok(parts)
    }

    async fn other_sets(&self, except: Option<i64>, progress: &dyn Progress) -> Vec<Part> {
        let report =
            |error| progress.note(&format!("note: earlier moments cannot be read: {error}"));
        let others = self.sets.others(except).await.into_iter();
        others.filter_map(|it| it.map_err(report).ok()).collect()
    }

    /// The set that has the state at `time`, unless the ordinary backup is to be asked.
    async fn choose_set(
        &self,
        time: i64,
        progress: &dyn Progress,
    ) -> heliofs_backup::Result<Option<Part>> {
        // A set that cannot be read may be the one that has the moment, unless a later one had begun
        // by then. An expired set is unreadable while it is being deleted.
        let mut own = self.sets.others(None).await;
        let has_begun = |it: &heliofs_backup::Result<Part>| {
            (it.as_ref()).is_ok_and(|it| it.archive.set().is_some_and(|began| began <= time))
        };
        let (newest, mut index) = (own.iter().rposition(has_begun).unwrap_or(0), 0);
        own.retain(|it| {
            index += 1;
            it.is_ok() || index > newest
        });
        let own = own.into_iter();
        let mut own = own.collect::<heliofs_backup::Result<Vec<_>>>()?;
        let ordinary = match self.places.first() {
            Some(place) => Part::open(place, self.prefix()).await.ok(),
            None => None,
        };
        let each = own
            .iter()
            .filter_map(|it| Some((it.archive.set()?, &it.contents)));
        let ordinary = ordinary.as_ref().map(|it| &it.contents);
        let Some(index) = sets::locate(time, &each.collect::<Vec<_>>(), ordinary)? else {
            return Ok(None);
        };
        let is_last = index + 1 == own.len() && ordinary.is_none_or(|it| it.windows().is_empty());
        let set = own.swap_remove(index);
        let end = sets::end(&set.contents);
        if is_last && time > end {
            let end = heliofs_backup::show_time(end);
            if !self.sets.is_open(&set).await? {
                let why =
                    format!("the mirror's backup ends at {end}, and the volume has continued");
                return Err(heliofs_backup::Error::NotCovered(why));
            }
            // A cluster knows its recovery point.
            if self.status.is_none() {
                progress.note(&format!(
                    "note: the backup's last change is from {end}; it lacks later ones if the mirror was behind"
                ));
            }
        }
        Ok(Some(set))
    }

    /// The parts in the buckets that the backup was in before.
    pub(super) async fn former(&self, progress: &dyn Progress) -> Vec<Part> {
        let mut parts = Vec::new();
        for place in self.places.iter().skip(1) {
            match Part::open(place, self.prefix()).await {
                Ok(part) => parts.push(part),
                Err(heliofs_backup::Error::Absent(_)) => {}
                Err(error) => progress.note(&format!(
                    "note: earlier moments may be in {}, which cannot be read: {error}",
                    place.bucket
                )),
            }
        }
        // Only the current catalog knows which objects are still retained.
        let horizon = &self.horizon;
        for part in &mut parts {
            let retention = part.contents.catalog.retention.get_or_insert_default();
            if retention.horizon.as_ref().map(v1::Moment::at) < horizon.as_ref().map(v1::Moment::at)
            {
                retention.horizon.clone_from(horizon);
            }
        }
        parts
    }

    /// Replays the moment `at` from whichever part has it.
    pub(super) async fn rewind(
        &self,
        at: &At,
        key: Option<Arc<AgeKey>>,
        workspace: &Workspace,
        progress: &dyn Progress,
    ) -> Result<(Replica, Contents)> {
        let (part, epoch) = Box::pin(self.choose(at, progress)).await.map_err(failure)?;
        let reader = part.reader(key, workspace);
        let (replica, problems) = reader.rewind_in(epoch, at).await.map_err(failure)?;
        for problem in problems {
            progress.note(&format!(
                "warning: {problem}; other files were used instead"
            ));
        }
        Ok((replica, reader.contents))
    }

    /// The part that has the moment `at`, and for a time its epoch. If none has it, the replay of
    /// the returned part says why.
    async fn choose(
        &self,
        at: &At,
        progress: &dyn Progress,
    ) -> heliofs_backup::Result<(Part, Option<Epoch>)> {
        if let At::Time(time) = at
            && !self.sets.is_empty()
        {
            match self.choose_set(*time, progress).await {
                Ok(Some(part)) => return Ok((part, None)),
                Ok(None) => {}
                // The former source's backup may have what the mirror has missed.
                Err(gap @ heliofs_backup::Error::NotCovered(_)) => {
                    let former = self.former(progress).await;
                    let mut windows = former.iter().flat_map(|it| it.contents.windows());
                    if !windows.any(|it| it.first.time <= *time) {
                        return Err(gap);
                    }
                }
                Err(error) => return Err(error),
            }
        }
        if self.is_of_mirror() {
            return Ok((self.current().await?, None));
        }
        let (mut parts, absent) = match self.current().await {
            Ok(part) => (vec![part], None),
            Err(absent @ heliofs_backup::Error::Absent(_)) => (Vec::new(), Some(absent)),
            Err(error) => return Err(error),
        };
        let mut lineage = Lineage::default();
        if !matches!(at, At::Mark(_)) {
            match async {
                evidence::markers(&evidence::open(&self.storage(), self.prefix())?).await
            }
            .await
            {
                Ok(found) => lineage = found,
                Err(error) => progress.note(&format!(
                    "warning: cannot tell whether the backup has continued elsewhere: {error}"
                )),
            }
        }
        if let Some(part) = parts
            .first()
            .filter(|it| it.uuid.as_ref() != Some(&self.storage().uuid))
        {
            // At a mirror, only the source's bucket has the lineage.
            lineage.merge(evidence::markers(part.archive.bucket()).await?);
        }
        let has_mark = |part: &Part, name: &str| {
            (part.contents.retention().marks.iter()).any(|it| it.name == name)
        };
        let find = |lineage: &Lineage, parts: &[Part]| match at {
            At::Latest => Ok(Some((0, None))),
            At::Mark(name) => Ok(parts
                .iter()
                .position(|it| has_mark(it, name))
                .map(|it| (it, None))),
            At::Time(time) => {
                let holdings = parts
                    .iter()
                    .map(|it| Holding::new(it.uuid.clone(), &it.contents));
                let found = lineage.locate(*time, &holdings.collect::<Vec<_>>());
                found.map(|it| it.map(|(part, epoch)| (part, Some(epoch))))
            }
        };
        // A former bucket may be dead, so it is read only for a moment that it could have.
        let mut found = find(&lineage, &parts);
        let is_settled =
            |epoch: Option<Epoch>| epoch.is_none_or(|it| it.0 >= lineage.latest_epoch());
        if !matches!(found, Ok(Some((_, epoch))) if is_settled(epoch)) {
            for part in self.former(progress).await {
                lineage.merge(evidence::markers(part.archive.bucket()).await?);
                parts.push(part);
            }
            found = find(&lineage, &parts);
        }
        let (index, epoch) = found?.unwrap_or_default();
        if let Some(absent) = absent.filter(|_| parts.is_empty()) {
            return Err(absent);
        }
        let part = parts.swap_remove(index);
        let moved = part
            .uuid
            .as_deref()
            .and_then(|uuid| lineage.backup_outside(&[uuid]));
        if let Some(place) = moved.filter(|_| *at == At::Latest) {
            progress.note(&format!(
                "warning: the backup has continued in {}, which has later moments",
                place.bucket
            ));
        }
        Ok((part, epoch))
    }
}

/// Gives a volume's bucket the address at which its backup was found, because it may have moved.
fn readdress(
    storage: &mut StorageConfig,
    location: &BucketLocation,
    first: &StorageConfig,
) -> Result<()> {
    let recorded = Layout::of(&storage.storage);
    if recorded.service != first.storage {
        // The objects were copied to another kind of store, which has other write settings.
        storage.storage = Layout::new(&first.storage, recorded.shards)?.name();
        (storage.sse, storage.sse_kms_key, storage.storage_class) = Default::default();
        storage.read_only_credentials = None;
    }
    if layout::shards(storage).is_ok_and(|shards| shards[0].bucket == first.bucket) {
        return Ok(());
    }
    let moved = BucketLocation {
        shards: Layout::of(&storage.storage).shards,
        ..location.clone()
    };
    let moved = moved.storage().map_err(|error| {
        error.hint("the volume has several buckets: write %d for the number in their address")
    })?;
    (storage.bucket, storage.region) = (moved.bucket, moved.region);
    Ok(())
}

/// Waits until the leader has uploaded the moment `at`. Without this check, a backup that has
/// stopped would show its last state for every later time.
pub(super) async fn catch_up(origin: &Origin, found: &Found, at: &At) -> Result<()> {
    let (Origin::Cluster(target), Some(status)) = (origin, &found.status) else {
        return Ok(());
    };
    let wanted = match at {
        _ if !is_written(status) => return Ok(()),
        At::Mark(_) => return Ok(()),
        At::Latest => status.now,
        At::Time(time) => status.now.min(*time),
    };
    // The recovery point is by the leader's clock. If that is ahead, it has passed every time.
    let ours = chrono::Utc::now().timestamp_nanos_opt().unwrap_or(i64::MAX);
    let is_ahead = status.now.saturating_sub(ours) > TIME_AHEAD_MAX;
    let awaited = if is_ahead { status.now } else { wanted };
    let is_reached = |it: &v1::BackupStatus| {
        let reached = it.progress.as_ref().map_or(0, |it| it.recovery_point);
        // A mirror that has lost its source has no later recovery point, and nothing more to upload.
        let uploaded = it
            .progress
            .as_ref()
            .and_then(|it| it.uploaded)
            .map(Position::from);
        let has_all = found.is_of_mirror() && uploaded >= found.volume.position.map(Position::from);
        has_all && *at == At::Latest
            || (awaited..=it.now.saturating_add(TIME_AHEAD_MAX)).contains(&reached)
    };
    let limit = if found.is_of_mirror() {
        MIRROR_CATCH_UP
    } else {
        CATCH_UP
    };
    let status = wait_for(target, limit, |it| is_reached(it) || has_problem(it)).await?;
    let is_reached = is_reached(&status);
    let info = BackupInfo::from(status);
    let in_bucket = || async { found.current().await.ok()?.contents.windows().pop() };
    if is_reached || *at == At::Latest || in_bucket().await.is_some_and(|it| it.last.time >= wanted)
    {
        return Ok(());
    }
    let until = info.recovery_point.map(show_local);
    let until = until.map_or_else(String::new, |it| format!(": it is complete up to {it}"));
    let failure = Error::new(format!("the backup does not have that moment yet{until}"));
    Err(failure.with_kind(ErrorKind::Unavailable).hint(
        info.problem
            .unwrap_or_else(|| "try again, or use `--at latest`".to_owned()),
    ))
}
