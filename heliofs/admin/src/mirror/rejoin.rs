//! Makes a former source a mirror of the promoted volume, and exports its divergent tail: the changes
//! that it acknowledged and no other region has.

mod fork;
mod tail_paths;

use std::fs::{File, OpenOptions};
use std::io::{BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use heliofs_proto::ids::Position;
use heliofs_proto::v1;
use heliofs_sdk::internal::{Target, While};
use heliofs_sdk::{Error, Result};
use meta_client::ClusterError;
use meta_client::changelog::ChangelogItem;
use mirror_sync::history;
use serde::Serialize;

use self::tail_paths::TailPaths;
use super::{as_text, changelog};
use crate::volume::{Lazy, guard, unstored};

/// Mounts have this long to store what they hold back, so that it is in the tail.
const STORE_WITHIN: Duration = Duration::from_secs(60);

/// If the tail is exported without it in any case.
const LOSE_AFTER: Duration = Duration::from_secs(5);

/// Which volume to follow, and how.
#[derive(Clone, Debug)]
pub struct Options {
    /// The promoted volume. Its token must allow replication.
    pub successor: Lazy<Target>,
    /// Store the successor's token in the rejoining cluster. Otherwise the nodes use their mirror
    /// token, or else their own.
    pub store_token: bool,
    /// The file for the divergent tail, which must not exist. The default is
    /// `VOLUME-divergent-EPOCH.json` in the current directory.
    pub export: Option<PathBuf>,
    /// Continue even if the changelog lacks a part of the tail, a mount cannot flush its data, or
    /// both regions were promoted into the same epoch.
    pub force: bool,
}

/// The result of [`rejoin`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Rejoined {
    /// The volume's name.
    pub volume: String,
    /// Describes the mounts that did not confirm that they flushed all their data.
    pub unstored: Option<String>,
    /// Whether one of those mounts reported files that it cannot flush. Otherwise they only failed
    /// to respond.
    #[serde(skip)]
    pub has_unflushed_files: bool,
    /// The META-URL of the new source.
    pub of: String,
    /// The volume's last position before it rejoined.
    #[serde(serialize_with = "as_text")]
    pub last_position: Position,
    /// The first position that the two histories do not share.
    #[serde(serialize_with = "as_text")]
    pub parted_at: Position,
    /// How many entries only this region had.
    pub divergent_entries: u64,
    /// How many of them were exported. The others are lost.
    pub exported_entries: u64,
    /// Whether the nodes must run with `--mirror-of`, because they cannot record the new source.
    pub needs_mirror_of: bool,
    /// Why they cannot. It is empty if they can.
    #[serde(skip)]
    pub unsupported: String,
    /// The file with the exported entries, one JSON object per line.
    pub export: Option<PathBuf>,
}

/// Makes `target` read-only, exports its divergent tail, and makes it a mirror of the successor.
/// `target` is a former source, or a mirror that cannot move to the new source by itself.
///
/// # Errors
///
/// The caller is not an admin, the successor is another volume or was not promoted, or the tail would
/// be incomplete without [`Options::force`]. No metadata is dropped before the tail is on disk.
pub async fn rejoin(target: &Target, options: &Options) -> Result<Rejoined> {
    guard::admin(&target.cluster).await?;
    let successor = options.successor.get()?;
    let (old, new) = tokio::try_join!(
        target.cluster.get_volume(&target.volume),
        successor.cluster.get_volume(&successor.volume)
    )?;
    guard::same_volume(&old, &new)?;
    let is_mirror = old.mirror.as_ref().is_some_and(|it| !it.was_handed_over());
    let fork = fork::find((target, &old), (&successor, &new), options.force).await?;
    let source = new_source(options, target, &successor, &new, fork.has_own_epoch).await?;
    if is_mirror {
        // It stops following a former source that still accepts writes.
        target.cluster.set_source(source.clone()).await?;
    }
    // From here on nothing is added to the tail.
    let demote = v1::DemoteVolumeRequest {
        volume: target.volume.clone(),
        successor: successor.url.to_string(),
        // What a fence store shuts takes nothing any more.
        lose_unstored: options.force || !old.fenced.is_empty(),
        ..v1::DemoteVolumeRequest::default()
    };
    let within = match demote.lose_unstored {
        true => LOSE_AFTER,
        false => STORE_WITHIN,
    };
    let demoted = target.cluster.demote_volume_within(demote, within);
    let mut demoted = demoted.await?;
    if old.mirror.as_ref().is_some_and(|it| !it.superseded) {
        // Nodes of earlier releases also list the mounts that left with a planned promotion.
        demoted.unstored.retain(|mount| mount.files > 0);
    }
    let unstored = unstored::show(&demoted.unstored);
    let Some(last) = demoted.position.map(Position::from) else {
        return Err(
            Error::new(format!("{unstored}: nothing was changed")).hint(format!(
                "the exported tail would lack that data: copy it from the mount, or use --force to leave it out; {}",
                unstored::HINT
            )),
        );
    };
    let file = options.export.clone().unwrap_or_else(|| {
        PathBuf::from(format!("{}-divergent-{}.json", target.volume, last.epoch.0))
    });
    // How many there are, whether or not the log has them still.
    let parting = fork.parting.unwrap_or(last.next());
    let divergent = match is_mirror && !fork.has_own_epoch && last.epoch >= parting.epoch {
        // It has followed the new source past that position, perhaps just now.
        true => 0,
        false => (last.seq + 1).saturating_sub(parting.seq),
    };
    let shared = history::before(&old.epochs, parting.seq);
    let exported = match divergent {
        0 => 0,
        _ => export(target, shared, &file, options.force).await?,
    };
    let repointed = async {
        let unsupported = target.cluster.set_source(source).await?.unsupported;
        if !is_mirror || divergent > 0 {
            target.cluster.mirror_reload(&target.volume).await?;
        }
        Ok::<_, ClusterError>(unsupported)
    };
    let unsupported = repointed.await.map_err(|error| {
        Error::from(error).hint(
            "nothing is lost: the tail is exported, and the volume is read-only; try again with another --export FILE",
        )
    })?;
    Ok(Rejoined {
        volume: target.volume.clone(),
        unstored: (!unstored.is_empty()).then_some(unstored),
        has_unflushed_files: demoted.unstored.iter().any(|mount| mount.files > 0),
        of: successor.url.to_string(),
        last_position: last,
        parted_at: parting,
        divergent_entries: divergent,
        exported_entries: exported,
        needs_mirror_of: !unsupported.is_empty(),
        unsupported,
        export: (exported > 0).then_some(file),
    })
}

/// The request that makes `target` follow `successor`, whose volume is `new`.
async fn new_source(
    options: &Options,
    target: &Target,
    successor: &Target,
    new: &v1::Volume,
    forked: bool,
) -> Result<v1::SetSourceRequest> {
    let cluster = &successor.cluster;
    // A token that can look the volume up but not replicate it fails here, before any change.
    cluster.exchange_regions(&successor.volume, None).await?;
    Ok(v1::SetSourceRequest {
        volume: target.volume.clone(),
        source: Some(v1::RecordedSource {
            address: Some(v1::RegionAddress {
                cluster_id: cluster.status().await?.cluster_id,
                url: successor.url.to_string(),
            }),
            epoch: new.position.map_or(0, |position| position.epoch),
            by_operator: true,
            forked,
        }),
        // A stored token would hide later changes of the nodes' token files.
        token: match options.store_token {
            true => cluster.token().secret().to_owned(),
            false => String::new(),
        },
    })
}

/// Writes down the entries from where the histories part to the last one, with the paths that inodes have at its end; how many.
async fn export(target: &Target, after: Position, file: &Path, force: bool) -> Result<u64> {
    let doing = || format!("write the divergent tail to {}", file.display());
    let out = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(file)
        .while_(doing())?;
    let mut out = BufWriter::new(out);
    let mut exported = 0;
    let unfinished = |failure: Error| {
        // One that is there is never overwritten: try again.
        std::fs::remove_file(file).while_(doing())?;
        Err(failure.hint(
            "the volume is read-only now and nothing was dropped; try again, or use --force to export only what the changelog still has",
        ))
    };
    // Before the records are dropped: afterwards nobody knows what an inode was.
    let mut paths = match target.session(true).await {
        Ok(session) => Some(TailPaths::new(session)),
        Err(failure) => {
            tracing::warn!(
                why = failure.message(),
                "cannot resolve paths, so the export has only inode numbers"
            );
            None
        }
    };
    let mut reader = target.cluster.follow(&target.volume, after, false);
    loop {
        match reader.next().await {
            Ok(Some(ChangelogItem::Entry(entry))) => {
                let mut line = changelog::as_json(&entry);
                // The names are for people: the tail is what it is without them.
                if let Some(named) = &mut paths
                    && let Err(error) = named.put(&mut line).await
                {
                    tracing::warn!(%error, "cannot resolve paths, so the rest of the export has only inode numbers");
                    paths = None;
                }
                serde_json::to_writer(&mut out, &line).map_err(Error::new)?;
                out.write_all(b"\n").while_(doing())?;
                exported += 1;
            }
            Ok(Some(ChangelogItem::Beat(_))) => {}
            Ok(None) => break,
            Err(ClusterError::Trimmed(why)) if force => {
                tracing::warn!(why, "the changelog no longer has the whole divergent tail");
                break;
            }
            Err(error) => return unfinished(error.into()),
        }
    }
    if let Some(paths) = paths {
        paths.end().await;
    }
    let out: File = out
        .into_inner()
        .map_err(|error| Error::new(error.error()))?;
    out.sync_all().while_(doing())?;
    Ok(exported)
}
