//! Reads a volume's lineage from its buckets and its fence store, and records it in buckets.

use std::collections::BTreeMap;
use std::time::Duration;

use blockstore::object::backend::layout;
use blockstore::object::marker::checksum;
use blockstore::{Bucket, StoreError, StoreOptions};
use heliofs_proto::ids::Position;
use heliofs_proto::lineage::Relation;
use heliofs_proto::v1::{self, StorageConfig};
use mirror_sync::fence::{self, TakeError};
use serde::{Deserialize, Serialize};

use super::{Lineage, Owner, Place, Record};
use crate::archive::floor;
use crate::index::Index;

/// Describes the epochs. It is separate from `.heliofs-epoch`, because earlier releases would drop
/// these members when they raise that marker.
const EPOCHS_NAME: &str = ".heliofs-lineage";

/// Names the bucket that the backup was last moved to.
const LOCATION_NAME: &str = ".heliofs-backup-location";

/// The approximate length of each.
const BYTES: u64 = 1024;

/// A failover must not wait long for the bucket of a dead region.
const DEADLINE: Duration = Duration::from_secs(5);

/// This leaves time to repeat a stalled request.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(3500);

type Result<T = (), E = StoreError> = std::result::Result<T, E>;

#[derive(Serialize, Deserialize)]
struct Epochs {
    format: u32,
    epochs: BTreeMap<u32, Record>,
}

#[derive(Serialize, Deserialize)]
struct Location {
    format: u32,
    epoch: u32,
    #[serde(flatten)]
    place: Place,
}

/// Whether the object of this name describes the lineage or the backup. Unlike data, it can change.
pub fn is_marker(name: &str) -> bool {
    name == EPOCHS_NAME || name == LOCATION_NAME || name == floor::NAME
}

/// Opens the bucket that has the markers: of a sharded volume, the first one. Sends no request.
pub fn open(storage: &StorageConfig, prefix: &str) -> Result<Bucket> {
    if let Some(first) = layout::shards(storage)?.first()
        && layout::lacks_directory(first)
    {
        let why = format!(
            "the bucket directory {} does not exist on this machine",
            first.bucket
        );
        return Err(StoreError::Invalid(why));
    }
    let options = StoreOptions {
        deadline: DEADLINE,
        attempt_timeout: ATTEMPT_TIMEOUT,
        memory_cache_bytes: 0,
        ..StoreOptions::default()
    };
    Bucket::open_shard(storage, 0, prefix, &options)
}

/// What the markers of a bucket say.
///
/// Errors: they cannot be read, or are another volume's.
pub async fn markers(bucket: &Bucket) -> Result<Lineage> {
    let moved_to = match bucket.check_owner().await {
        Err(error @ StoreError::Invalid(_)) => Some(bucket.moved_to().await?.ok_or(error)?),
        // A rebuilt region has inherited the bucket. What it says about the epochs still holds.
        Err(error @ StoreError::AlreadyExists { .. }) => {
            let owner = bucket.owner().await?.unwrap_or_default();
            if Relation::of(&owner, bucket.uuid()) != Relation::Data {
                return Err(error);
            }
            None
        }
        checked => checked.map(|()| None)?,
    };
    let location = bucket.get_optional(LOCATION_NAME, BYTES);
    let read = futures::future::try_join3(bucket.epoch(), stored_epochs(bucket), location);
    let (epoch, epochs, location) = Box::pin(read).await?;
    let mut lineage = Lineage {
        epochs,
        moved_to,
        newest: None,
    };
    lineage.saw_epoch(epoch, None);
    if let Some(bytes) = location {
        let Location { epoch, place, .. } = checksum::decode(&bytes).map_err(|error| {
            StoreError::Invalid(format!(
                "`{}` is damaged ({error}): `heliofs backup create --bucket` writes it again",
                bucket.key(LOCATION_NAME)
            ))
        })?;
        // Earlier releases recorded no sequence number, and their move still counts.
        let backup = &mut lineage.record(epoch).backup;
        let seq = backup.as_ref().map_or(1, |it| it.seq).max(place.seq);
        *backup = Some(Place { seq, ..place });
    }
    Ok(lineage)
}

/// A value that changes whenever a cluster takes the volume over. It costs one request for a volume
/// that was never taken over, and otherwise two.
pub(crate) async fn glance(bucket: &Bucket) -> Result<(u32, Lineage)> {
    let (epoch, mut lineage) = (bucket.epoch().await?, Lineage::default());
    if epoch > 0 {
        lineage.epochs = stored_epochs(bucket).await?;
    }
    Ok((epoch, lineage))
}

/// Damage must not hide `.heliofs-epoch`, on which safety rests. The leader writes the object again.
async fn stored_epochs(bucket: &Bucket) -> Result<BTreeMap<u32, Record>> {
    let found = bucket.get_optional(EPOCHS_NAME, BYTES).await?;
    Ok(
        match found.map(|bytes| checksum::decode::<Epochs>(&bytes)) {
            Some(Ok(stored)) => stored.epochs,
            Some(Err(error)) => {
                tracing::warn!(key = bucket.key(EPOCHS_NAME), %error, "ignoring a damaged marker");
                BTreeMap::new()
            }
            None => BTreeMap::new(),
        },
    )
}

/// What the files of a backup say. They are in the bucket with this uuid and address.
pub fn of_backup(index: &Index, uuid: &str, address: &str) -> Lineage {
    let mut lineage = Lineage {
        newest: index.newest(),
        ..Lineage::default()
    };
    let cataloged = index.catalogs().next_back().map(|it| it.epoch);
    if let Some(epoch) = cataloged.max(lineage.newest.map(|it| it.position.epoch)) {
        lineage.record(epoch.0).backup = Some(Place::new(uuid, address, 0));
    }
    lineage
}

/// What a set of a mirror's backup says. It is not the place of any epoch's backup.
pub fn of_set(index: &Index) -> Lineage {
    Lineage {
        newest: index.newest(),
        ..Lineage::default()
    }
}

/// Lists the backup in the bucket at `address`. The caller has checked its [`markers`].
pub async fn backup(bucket: &Bucket, address: &str) -> Result<Lineage> {
    let index = floor::list(bucket).await?;
    Ok(of_backup(&index, bucket.uuid(), address))
}

/// The epoch and the owner that the marker in a fence store names, if there is one.
pub async fn fence_holder(
    store: &v1::FenceStore,
    volume: &v1::Volume,
) -> Result<Option<(u32, Owner)>, TakeError> {
    if store.store.is_none() {
        let why = "only a backup and an admin token of its cluster give its address";
        return Err(StoreError::Invalid(why.to_owned()).into());
    }
    let register = fence::open(store, fence::prefix(volume))?;
    let marker = fence::holder(&register, volume.id).await?;
    Ok(marker.map(
        |fence::Marker {
             epoch,
             cluster,
             url,
             ..
         }| (epoch, Owner { cluster, url }),
    ))
}

/// All evidence about a volume that this machine can reach.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Survey {
    /// What was found.
    pub lineage: Lineage,
    /// What could not be read, for people.
    pub doubts: Vec<String>,
}

impl Survey {
    /// Reads the volume's buckets, the `separate` one of its backup, and its fence store.
    pub async fn of(volume: &v1::Volume, separate: Option<&StorageConfig>) -> Self {
        let prefix = fence::prefix(volume);
        let all = futures::future::join3(
            Self::bucket(volume.storage.as_ref(), prefix),
            Self::bucket(separate, prefix),
            Self::bucket(volume.second.as_ref(), prefix),
        );
        let (mut survey, separate, second) = Box::pin(all).await;
        survey.lineage.merge(separate.lineage);
        survey.doubts.extend(separate.doubts);
        // The bucket of a former source may be gone for good, which is no doubt.
        survey.lineage.merge(second.lineage);
        if let Some(store) = &volume.fence {
            match fence_holder(store, volume).await {
                Ok(Some((epoch, owner))) => survey.lineage.saw_epoch(epoch, Some(owner)),
                Ok(None) => {}
                Err(error) => survey.doubts.push(error.to_string()),
            }
        }
        survey
    }

    async fn bucket(storage: Option<&StorageConfig>, prefix: &str) -> Self {
        let mut survey = Self::default();
        let Some(storage) = storage else {
            return survey;
        };
        let read = async {
            let bucket = open(storage, prefix)?;
            survey.lineage = markers(&bucket).await?;
            match backup(&bucket, &storage.bucket).await {
                // Other credentials may have written a backup, or these before their policy changed.
                Err(error @ StoreError::Denied { .. }) => survey.doubts.push(format!(
                    "a bucket of {prefix} may have a newer backup, which only credentials with \
                     ListBucket can find ({error})"
                )),
                listed => survey.lineage.merge(listed?),
            }
            Ok::<_, StoreError>(())
        };
        if let Err(error) = read.await {
            (survey.doubts).push(format!("a bucket of {prefix} cannot be read ({error})"));
        }
        survey
    }
}

/// Records in a bucket that the volume is written in `epoch`, with what is `known` up to that
/// epoch. Returns whether the bucket lacked any of that.
///
/// Two callers can overwrite each other. The leader of the later epoch repairs that at its next check.
pub async fn announce(bucket: &Bucket, epoch: u32, known: &Lineage) -> Result<bool> {
    let is_raised = bucket.epoch().await? < epoch;
    bucket.raise_epoch(epoch).await?;
    let stored = stored_epochs(bucket).await?;
    let mut epochs = stored.clone();
    for (epoch, record) in known.epochs.range(..=epoch) {
        epochs.entry(*epoch).or_default().merge(record.clone());
    }
    epochs.retain(|_, record| *record != Record::default());
    if epochs == stored {
        return Ok(is_raised);
    }
    let epochs = Epochs { format: 1, epochs };
    bucket.put(EPOCHS_NAME, checksum::encode(&epochs)).await?;
    Ok(true)
}

/// Records in a volume's own bucket that its backup is in `to` since the position `at`.
pub async fn relocate_backup(own: &Bucket, at: Position, to: &StorageConfig) -> Result {
    let location = Location {
        format: 1,
        epoch: at.epoch.0,
        place: Place::new(&to.uuid, &to.bucket, at.seq),
    };
    own.put(LOCATION_NAME, checksum::encode(&location)).await
}

/// Gives the bucket that a volume moves to the lineage of the one that it leaves.
pub async fn copy(from: &Bucket, to: &Bucket) -> Result {
    to.raise_epoch(from.epoch().await?).await?;
    for name in [EPOCHS_NAME, LOCATION_NAME] {
        if let Some(bytes) = from.get_optional(name, BYTES).await? {
            to.put(name, bytes).await?;
        }
    }
    Ok(())
}
