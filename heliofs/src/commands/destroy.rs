//! `heliofs destroy`: removes a volume and its objects for good.

mod regions;

use std::io::{BufRead, IsTerminal, Write};
use std::path::PathBuf;

use blockstore::{Bucket, StoreOptions};
use clap::Args;
use heliofs_proto::v1;
use mirror_sync::fence;
use serde_json::json;

use crate::show::failure::{Failure, Outcome, While};
use crate::show::{output, units};
use crate::target::connect::{Access, Target};
use crate::target::{deployment, lookup, nodes};
use crate::volume::guard::{self, Ownership, takeover};

const FORCE_KEEPS: &str = "nothing was changed; --force destroys the volume and keeps its objects";

/// Which volume, and how sure.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]
    #[arg(value_name = "META-URL")]
    url: String,
    /// The volume.
    name: Option<String>,
    /// File with the cluster token of the region that this volume follows. Else: where the nodes here look for it, this
    /// cluster's.
    #[arg(long, visible_alias = "mirror-token-file", value_name = "FILE")]
    source_token_file: Option<PathBuf>,
    /// Does not ask for the name again.
    #[arg(short, long)]
    yes: bool,
    /// Even while it is mounted or mirrored (those lose it), and when its bucket or another region can't be asked whether its objects
    /// are needed there. Objects that are or may be needed elsewhere stay.
    #[arg(long)]
    force: bool,
    /// For a volume loaded from a dump: confirm that the dumped cluster will never serve it again.
    #[arg(long)]
    i_know_the_source_is_dead: bool,
}

/// Removes the metadata, and frees the name in the whole deployment.
async fn destroy(options: &Options, target: &Target, volume: &v1::Volume) -> Outcome {
    let first = options.access.connect(&options.url)?;
    target.cluster.destroy_volume(volume.id.into()).await?;
    if first.url.peers != target.url.peers
        && let Err(failure) = deployment::placed(&first.cluster).await
    {
        tracing::warn!(
            why = failure.message(),
            "the first meta store learns of it later"
        );
    }
    Ok(())
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let target = options
        .access
        .target(&options.url, options.name.as_deref())?;
    let authority = guard::admin(&target.cluster).await?;
    let volume = lookup::find(&target.cluster, &target.volume).await?;
    let storage = volume.storage.clone().unwrap_or_default();
    let answers = nodes::ask_all(&target.cluster).await?;
    let leader = nodes::leader(&answers).ok_or_else(|| {
        Failure::new("no leader: it alone knows who has mounted the volume")
            .hint("see `heliofs raft status`; try again when there is one")
    })?;
    let sessions = leader.sessions.iter();
    let sessions: Vec<_> = sessions
        .filter(|session| session.volume == volume.id)
        .collect();
    // A new leader knows who they are when they are back.
    let unknown = sessions.iter().filter(|it| it.host.is_empty()).count();
    if unknown > 0 && volume.mirror.is_none() && !options.force {
        return Err(Failure::new(format!(
            "{} may be mounted: {unknown} of its sessions have yet to come back to the new leader",
            volume.name
        ))
        .hint("try again in a while (those that died are forgotten after their time-out), or use --force"));
    }
    let mounts: Vec<_> = sessions
        .iter()
        .filter(|session| !session.mount_point.is_empty())
        .map(|session| format!("{}:{}", session.host, session.mount_point))
        .collect();
    if !mounts.is_empty() && !options.force {
        return Err(Failure::new(format!("{} is mounted: {}", volume.name, mounts.join(", ")))
            .hint("unmount it there (a mount that died is forgotten after its session's time-out), or use --force"));
    }
    // A mirror's own are of the time when it was none.
    if volume.mirror.is_none() && !options.force {
        expect_no_mirrors(&target).await?;
    }
    if !options.yes {
        confirm(&volume.name, volume.used_inodes, volume.used_bytes)?;
    }
    // For nodes that go on mirroring.
    let epoch = volume.position.map_or(0, |position| position.epoch);
    let stays_away = match volume.mirror.is_some() || epoch > 0 {
        true => format!(
            "; it is not mirrored again until `heliofs mirror reload {}` asks for it",
            target.url
        ),
        false => String::new(),
    };
    if volume.mirror.is_some() && volume.second.is_none() {
        // The objects are the source's.
        destroy(&options, &target, &volume).await?;
        if json {
            return output::print_json(&json!({ "destroyed": volume.name, "objects_deleted": 0 }));
        }
        if volume.is_drill() {
            return output::line(format_args!(
                "destroyed the drill copy {}; the bucket was not touched",
                volume.name
            ));
        }
        return output::line(format_args!(
            "destroyed the mirror {}; the source and its objects stay{stays_away}",
            volume.name
        ));
    }
    let bucket = Bucket::open(&storage, lookup::prefix(&volume), &StoreOptions::default());
    let mut ownership = match &bucket {
        Ok(bucket) => guard::ownership(authority, &volume, bucket).await,
        Err(error) => Err(error.clone()),
    };
    if let Err(error) = &ownership
        && !options.force
    {
        return Err(Failure::new(format!(
            "the volume's bucket can't be asked whether its objects are needed elsewhere: {error}"
        ))
        .hint(FORCE_KEEPS));
    }
    let unneeded = async {
        if let (Ok(bucket), Ok(Ownership::Ours(_))) = (&bucket, &ownership)
            && !options.i_know_the_source_is_dead
            && let Some(takeover) = takeover::unconfirmed(bucket).await?
        {
            return Err(takeover.rejection());
        }
        expect_unneeded(&options, &target, &volume).await
    };
    match unneeded.await {
        Ok(()) => {}
        Err(doubt) if options.force => {
            ownership = Ok(Ownership::NotOurs(doubt.message().to_owned()))
        }
        Err(doubt) => return Err(doubt),
    }
    // Metadata first: were it last, an interruption would leave files without data. What this order may leave behind are
    // objects that nobody refers to, and the marker that tells whose they were.
    destroy(&options, &target, &volume).await?;
    let objects = match ownership {
        Ok(Ownership::Ours(owned)) => owned.delete_all().await,
        Ok(Ownership::NotOurs(why)) if json => {
            return output::print_json(
                &json!({ "destroyed": volume.name, "objects_deleted": 0, "objects_kept": why }),
            );
        }
        Ok(Ownership::NotOurs(why)) => {
            return output::line(format_args!(
                "destroyed {} here; its objects stay: {why}{stays_away}",
                volume.name
            ));
        }
        Err(error) => Err(error),
    };
    let objects = objects.map_err(|error| {
        Failure::new(format!(
            "the volume is gone, but its objects in {} could not all be deleted: {error}",
            storage.bucket
        ))
        .hint(format!(
            "if no other cluster uses them, delete the objects below `{}/` in the bucket",
            lookup::prefix(&volume)
        ))
    })?;
    if json {
        return output::print_json(
            &json!({ "destroyed": volume.name, "objects_deleted": objects }),
        );
    }
    output::line(format_args!(
        "destroyed {}, deleted {objects} objects{stays_away}",
        volume.name
    ))
}

/// Fails while mirrors follow the volume: they may read its bucket, also when one of them was promoted.
async fn expect_no_mirrors(target: &Target) -> Outcome {
    let slots = target.cluster.list_slots(Some(&target.volume)).await?;
    let mirrors: Vec<_> = slots
        .into_iter()
        .filter_map(|status| Some(status.slot?.name))
        .collect();
    if mirrors.is_empty() {
        return Ok(());
    }
    Err(Failure::new(format!(
        "{} is mirrored, and its mirrors may read its objects: {}",
        target.volume,
        mirrors.join(", ")
    ))
    .hint("destroy them first (`heliofs mirror delete` forgets one that is gone), or use --force"))
}

/// Fails if another region needs the objects, or may. A promotion during a partition cannot mark
/// this region's bucket, so the markers alone do not rule that out.
async fn expect_unneeded(options: &Options, target: &Target, volume: &v1::Volume) -> Outcome {
    if let Some(store) = volume.fence.as_ref().filter(|_| volume.mirror.is_none()) {
        let register = fence::open(store, fence::prefix(volume))?;
        let holder = fence::holder(&register, volume.id).await.map_err(|error| {
            Failure::new(format!(
                "cannot tell whether a mirror was promoted: {error}"
            ))
            .hint(FORCE_KEEPS)
        })?;
        let epoch = volume.position.unwrap_or_default().epoch;
        if let Some(marker) = holder.filter(|marker| marker.epoch > epoch) {
            let why = format!("the cluster at {} has taken the volume over", marker.url);
            return Err(Failure::new(why).hint(FORCE_KEEPS));
        }
    }
    let access = options.access.for_source(options.source_token_file.clone());
    regions::expect_independent(&access, target, volume).await
}

fn confirm(name: &str, inodes: u64, bytes: u64) -> Outcome {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::usage("destroying a volume must be confirmed").hint("use --yes"));
    }
    eprint!(
        "Destroys {name} with {inodes} inodes and {} for good.\nType the volume's name to go on: ",
        units::show_size(bytes)
    );
    std::io::stderr().flush().while_("ask")?;
    let mut typed = String::new();
    std::io::stdin()
        .lock()
        .read_line(&mut typed)
        .while_("read the answer")?;
    if typed.trim() == name {
        return Ok(());
    }
    Err(
        Failure::new("that is not the volume's name; nothing was changed")
            .hint("--yes asks nothing"),
    )
}
