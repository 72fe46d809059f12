//! `heliofs mirror rejoin`: an old source comes back as a mirror of the one that was promoted, and what it acknowledged and
//! nobody else has is written down.

mod fork;

use std::fs::{File, OpenOptions};
use std::io::{BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use heliofs_proto::ids::Position;
use heliofs_proto::v1;
use meta_client::changelog::ChangelogItem;
use meta_client::{ClusterError, MetaUrl};
use mirror_sync::history;
use serde_json::json;

use super::At;
use super::tail_paths::TailPaths;
use crate::show::failure::{Failure, Outcome, While};
use crate::show::{changelog, output};
use crate::target::connect::Target;
use crate::volume::{guard, unstored};

/// Mounts have this long to store what they hold back, so that it is in the tail.
const STORE_WITHIN: Duration = Duration::from_secs(60);

/// If the tail is exported without it in any case.
const LOSE_AFTER: Duration = Duration::from_secs(5);

/// Which volume, and of what it becomes a mirror.
#[derive(Args)]
pub(crate) struct Options {
    /// The former source, or a mirror that cannot move to the new source by itself.
    #[command(flatten)]
    at: At,
    /// The volume that was promoted: helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]
    #[arg(long, value_name = "META-URL")]
    of: String,
    /// File with a replication token of --of, which the rejoining cluster stores. Without it the nodes use their
    /// mirror token, or else their own.
    #[arg(long, visible_alias = "mirror-token-file", value_name = "FILE")]
    of_token_file: Option<PathBuf>,
    /// Where to write the divergent tail, one JSON object a line [default: VOLUME-divergent-EPOCH.json].
    #[arg(long, value_name = "FILE")]
    export: Option<PathBuf>,
    /// Goes on although the log no longer has all of the tail, or a mount can't store what was written there, or
    /// both regions were promoted into the same epoch.
    #[arg(long)]
    force: bool,
}

pub(super) async fn run(options: Options, json: bool) -> Outcome {
    let at = &options.at;
    let target = at.access.target(&at.url, at.name.as_deref())?;
    guard::admin(&target.cluster).await?;
    let of: MetaUrl = options.of.parse()?;
    let access = at.access.for_source(options.of_token_file.clone());
    let promoted = of.volume.clone().unwrap_or(target.volume.clone());
    let successor = access.target(&options.of, of.volume.is_none().then_some(&target.volume))?;
    let (old, new) = tokio::try_join!(
        target.cluster.get_volume(&target.volume),
        successor.cluster.get_volume(&promoted)
    )?;
    guard::same_volume(&old, &new)?;
    let is_mirror = old.mirror.as_ref().is_some_and(|it| !it.was_handed_over());
    let fork = fork::find((&target, &old), (&successor, &new), options.force).await?;
    let source = new_source(&options, &target, &successor, &new, fork.has_own_epoch).await?;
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
            Failure::new(format!("{unstored}: nothing was changed")).hint(format!(
                "the tail would lack it: copy it from there, or --force leaves it out; {}",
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
        _ => export(&target, shared, &file, options.force).await?,
    };
    let repointed = async {
        let unsupported = target.cluster.set_source(source).await?.unsupported;
        if !is_mirror || divergent > 0 {
            target.cluster.mirror_reload(&target.volume).await?;
        }
        Ok::<_, ClusterError>(unsupported)
    };
    let unsupported = repointed.await.map_err(|error| {
        Failure::from(error).hint(
            "nothing is lost by that: the tail is exported, and the volume is read-only; try again, with another --export FILE",
        )
    })?;
    if json {
        return output::print_json(&json!({
            "volume": target.volume,
            "unstored": (!unstored.is_empty()).then_some(&unstored),
            "of": successor.url.to_string(),
            "last_position": last.to_string(),
            "parted_at": parting.to_string(),
            "divergent_entries": divergent,
            "exported_entries": exported,
            "needs_mirror_of": !unsupported.is_empty(),
            "export": (exported > 0).then_some(file),
        }));
    }
    if exported > 0 {
        output::line(format_args!(
            "{exported} entries that only this region has are in {}",
            file.display()
        ))?;
    }
    if divergent > exported {
        output::line(format_args!(
            "{} entries that only this region had are lost: the log does not have them any more",
            divergent - exported
        ))?;
    }
    if demoted.unstored.iter().any(|mount| mount.files > 0) {
        output::line(format_args!(
            "{unstored}: it is nowhere else; copy it from there before it is unmounted"
        ))?;
    } else if !unstored.is_empty() {
        output::line(
            "some mounts of this region did not respond; if they had unflushed data, their logs name the files",
        )?;
    }
    if !unsupported.is_empty() {
        output::line(format_args!(
            "the nodes must run with --mirror-of, because they cannot record the new source: {unsupported}"
        ))?;
    }
    if divergent == 0 {
        output::line("nothing was acknowledged here that the other region does not have")?;
    }
    output::line(format_args!(
        "{} becomes a mirror of {}; `heliofs mirror status` shows its progress",
        target.volume, successor.url
    ))
}

/// The request that makes `target` follow `successor`, whose volume is `new`.
async fn new_source(
    options: &Options,
    target: &Target,
    successor: &Target,
    new: &v1::Volume,
    forked: bool,
) -> Outcome<v1::SetSourceRequest> {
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
        token: match options.of_token_file.is_some() {
            true => cluster.token().secret().to_owned(),
            false => String::new(),
        },
    })
}

/// Writes down the entries from where the histories part to the last one, with the paths that inodes have at its end; how many.
async fn export(target: &Target, after: Position, file: &Path, force: bool) -> Outcome<u64> {
    let doing = || format!("write the divergent tail to {}", file.display());
    let out = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(file)
        .while_(doing())?;
    let mut out = BufWriter::new(out);
    let mut exported = 0;
    let unfinished = |failure: Failure| {
        // One that is there is never overwritten: try again.
        std::fs::remove_file(file).while_(doing())?;
        Err(failure.hint(
            "the volume is read-only now and nothing was dropped; try again, or --force without what can't be had",
        ))
    };
    // Before the records are dropped: afterwards nobody knows what an inode was.
    let mut paths = match target.session(true).await {
        Ok(session) => Some(TailPaths::new(session)),
        Err(failure) => {
            tracing::warn!(why = failure.message(), "inodes of the tail are not named");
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
                    tracing::warn!(%error, "inodes from here on are not named");
                    paths = None;
                }
                serde_json::to_writer(&mut out, &line).map_err(Failure::new)?;
                out.write_all(b"\n").while_(doing())?;
                exported += 1;
            }
            Ok(Some(ChangelogItem::Beat(_))) => {}
            Ok(None) => break,
            Err(ClusterError::Trimmed(why)) if force => {
                tracing::warn!(why, "the log no longer has all of the tail");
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
        .map_err(|error| Failure::new(error.error()))?;
    out.sync_all().while_(doing())?;
    Ok(exported)
}
