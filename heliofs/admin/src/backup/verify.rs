//! A restore drill that writes nothing to any bucket.

use blockstore::Bucket;
use heliofs_backup::verify::verify as verify_files;
use heliofs_backup::{Archive, Error as Failed};
use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, change_backup_request::Change};
use heliofs_sdk::Result;
use meta_client::ClusterError;
use serde::Serialize;

use super::origin::Found;
use super::state::shows_own;
use super::workspace::Workspace;
use super::{Origin, ReadOptions, Window, failure};
use crate::progress::Progress;

/// What a sound backup contains.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Verified {
    /// The volume's name.
    pub volume: String,
    /// The periods that were replayed.
    pub windows: Vec<Window>,
    /// The number of the backup's files.
    pub files: u64,
    /// Their size.
    pub bytes: u64,
    /// The number of data objects that some moment needs. All of them exist.
    pub objects: u64,
}

/// Checks every file of the backup, replays its log, compares the digests, and looks for every
/// data object that a restorable moment needs. With a cluster and an admin token, the result also
/// appears in the backup's status and metrics.
///
/// # Errors
///
/// [`Damaged`](crate::ErrorKind::Damaged) names the latest moment that can still be restored. Other
/// errors say nothing about the backup.
pub async fn verify(
    origin: &Origin,
    options: &ReadOptions,
    progress: &dyn Progress,
) -> Result<Verified> {
    let found = Found::locate(origin, options).await?;
    let key = found.key(options)?;
    let workspace = Workspace::create(options.scratch.as_deref())?;
    let open = |storage| Bucket::open(storage, found.prefix(), &Archive::options());
    let own = found.storage();
    let mut buckets = vec![open(&own)?];
    buckets[0].check_owner().await?;
    if let Some(second) = found.second() {
        let reached = async {
            let bucket = open(second)?;
            bucket.check_owner().await.map(|()| bucket)
        };
        match reached.await {
            Ok(bucket) => buckets.push(bucket),
            Err(error) => progress.note(&format!(
                "note: objects that are only in {} count as missing: {error}",
                second.bucket
            )),
        }
    }
    let status = found.status.as_ref();
    let uploaded = status.and_then(|it| it.progress.as_ref()?.uploaded);
    let verified = async {
        let current = found.current().await?;
        let others = found.sets.others(current.archive.set()).await;
        let reader = current.reader(key.clone(), &workspace);
        let mut all = verify_files(&reader, &buckets, uploaded.map(Position::from)).await?;
        for set in others.into_iter().rev() {
            let more =
                verify_files(&set?.reader(key.clone(), &workspace), &buckets[..1], None).await?;
            all.windows.splice(0..0, more.windows);
            (all.files, all.bytes) = (all.files + more.files, all.bytes + more.bytes);
            all.objects = all
                .objects
                .zip(more.objects)
                .map(|(one, other)| one + other);
        }
        Ok(all)
    };
    let verified = verified.await;
    let error = match &verified {
        Ok(_) => Some(String::new()),
        Err(damage @ Failed::Damaged { .. }) => Some(damage.to_string()),
        Err(lost @ Failed::Absent(_)) if uploaded.is_some() => Some(lost.to_string()),
        Err(_) => None,
    };
    if let (Origin::Cluster(target), Some(error)) = (origin, error)
        && status.is_some_and(|status| !status.mirror || shows_own(status))
    {
        let result = Change::Verified(v1::BackupVerification {
            error,
            replayed: true,
            time: 0,
        });
        match target.cluster.change_backup(&target.volume, result).await {
            Ok(_) | Err(ClusterError::Denied(_)) => {}
            Err(error) => progress.note(&format!("note: the result was not recorded: {error}")),
        }
    }
    let verified = verified.map_err(failure)?;
    let windows = verified.windows.iter().map(v1::BackupWindow::from);
    Ok(Verified {
        volume: found.volume.name,
        windows: windows.map(|window| Window::from(&window)).collect(),
        files: verified.files,
        bytes: verified.bytes,
        objects: verified.objects.unwrap_or_default(),
    })
}
