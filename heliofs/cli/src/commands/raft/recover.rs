//! `heliofs raft recover`: the disks of a majority are lost for good; one node is left, and becomes a cluster of its own.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use heliofs_admin::volume::guard;
use heliofs_backup::lineage::evidence::Survey;
use heliofs_backup::lineage::{Claim, Standing};
use heliofs_proto::ids::Position;
use meta_client::url::parse_peer;
use meta_client::{Cluster, ClusterError, ClusterOptions, Token};
use meta_server::recovery::{Member, RecoveryError, Survived, Survivor};
use meta_server::store::OpenError;
use nix::unistd::{Gid, Uid, geteuid, setegid, seteuid};
use serde_json::json;

use crate::locate::connect::Access;
use crate::service::node::keep_private;
use crate::service::node::seal_key::{self, SealKey};
use crate::show::failure::{Failure, Outcome, While};
use crate::show::{output, units};

/// A member that does not answer within this time is unreachable.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

/// Which node is left.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// The data directory of the surviving node, which must be stopped.
    #[arg(long, value_name = "DATA-DIR")]
    from_node: PathBuf,
    /// Show what survived and what may be missing, and change nothing. If several nodes survived,
    /// recover the one with the latest log entry.
    #[arg(long)]
    dry_run: bool,
    /// The node's new address, if its disk moved to another machine [default: as before].
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Continue although other members or a bucket are unreachable. You confirm that those members
    /// will never run again and that no mirror was promoted.
    #[arg(long)]
    i_know_the_others_are_dead: bool,
    /// Recover even if other members respond (they must never be started again), this node was not a
    /// voter, its metadata is damaged, or another cluster has taken a volume over (it stays
    /// read-only here).
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    seal: SealKey,
}

pub(super) async fn run(options: Options, json: bool) -> Outcome {
    let token = match options.force {
        // Nobody needs to be asked.
        true => options.access.token().ok(),
        false => Some(options.access.token()?),
    };
    let reached = options.access.options()?;
    let seal = options.seal.read(None)?;
    keep_private();
    become_owner(&options.from_node)?;
    let survivor = Survivor::look_sealed(&options.from_node, &seal).await;
    let mut survivor = survivor.map_err(|error| refusal(error, &options.from_node))?;
    let address = match &options.advertise {
        Some(address) => parse_peer(address)?,
        None => survivor.address(),
    };
    let (node, others) = (survivor.node(), survivor.others());
    let mut told = as_json(&survivor, &address);
    if others.is_empty() {
        told["recovered"] = json!(false);
        return match json {
            true => output::print_json(&told),
            false => output::line(format_args!(
                "node {node} is a cluster of its own already: you only need to start it"
            )),
        };
    }
    let (outdated, unread) = ask_lineage(&mut survivor).await;
    told = as_json(&survivor, &address);
    let reasons = outdated
        .iter()
        .map(|(name, it)| json!({ "volume": name, "reason": it.objection() }));
    told["read_only"] = reasons.collect();
    if !json {
        show(&survivor)?;
        for (name, standing) in &outdated {
            let advice = standing.advice();
            output::line(format_args!(
                "{name} comes back read-only, because {standing}. Once the node runs: {advice}"
            ))?;
        }
    }
    if options.force || options.i_know_the_others_are_dead {
        // That the other nodes are dead says nothing about the backup that they have written.
        for doubt in &unread {
            output::note(format_args!("warning: {doubt}"));
        }
    }
    if !options.force {
        let (answers, mut doubts) = match &token {
            Some(token) => who_answers(&others, token, &reached).await,
            None => Default::default(),
        };
        expect_recoverable(&survivor, &answers)?;
        for (name, standing) in &outdated {
            if let Standing::Succeeded { epoch, .. } = standing {
                return Err(Failure::new(format!("another cluster has continued {name} in epoch {epoch}"))
                    .hint("use the volume there; --force recovers the node and keeps that volume read-only"));
            }
        }
        doubts.extend(unread);
        if !doubts.is_empty() && !options.i_know_the_others_are_dead {
            let why = format!(
                "cannot tell whether the volumes are in use: {}",
                doubts.join("; ")
            );
            if !options.dry_run {
                return Err(Failure::new(why).hint(
                    "nothing was changed; if this is not a network partition, use --i-know-the-others-are-dead",
));
            }
            output::note(format_args!("note: {why}"));
        }
    }
    if options.dry_run {
        told["recovered"] = json!(false);
        return match json {
            true => output::print_json(&told),
            false => output::line("nothing was changed (--dry-run)"),
        };
    }
    let directory = options.from_node.display();
    survivor
        .found(address.clone())
        .map_err(|error| refusal(error, &options.from_node))?;
    told["recovered"] = json!(true);
    if json {
        return output::print_json(&told);
    }
    let gone: Vec<String> = others.iter().map(|it| it.node.to_string()).collect();
    let gone = gone.join(", ");
    output::line(format_args!(
        "node {node} is a cluster of its own now. Next:\n  \
         1. start it as before: heliofs meta --id {node} --data-dir {directory} …\n  \
         2. add nodes with new ids and empty data directories: heliofs raft add helio://{address} ID HOST:PORT\n\
         Never start the lost nodes ({gone}) with their old data directories again."
    ))
}

/// What root writes into the directory the node could not open later, if it runs as another user.
fn become_owner(directory: &Path) -> Outcome {
    use std::os::unix::fs::MetadataExt;
    let found = std::fs::metadata(directory);
    let found = found.while_(format_args!("open {}", directory.display()))?;
    if geteuid().is_root() && found.uid() != 0 {
        setegid(Gid::from_raw(found.gid()))
            .and_then(|()| seteuid(Uid::from_raw(found.uid())))
            .while_("work as the owner of the data directory")?;
    }
    Ok(())
}

fn refusal(error: RecoveryError, directory: &Path) -> Failure {
    let shown = directory.display();
    match error {
        RecoveryError::Open(OpenError::InUse(_)) => Failure::new(format!(
            "the node in {shown} is running"
        ))
        .hint("stop it first; while a majority of the nodes runs, nothing needs to be recovered"),
        RecoveryError::Open(OpenError::Sealed) => Failure::new(error).hint(seal_key::MISSING),
        RecoveryError::Open(OpenError::Damaged(why)) => {
            Failure::damaged(format!("the log in {shown} is damaged: {why}"))
                .hint("recover from another surviving node, or promote a mirror")
        }
        RecoveryError::Open(OpenError::State(why)) => {
            Failure::damaged(format!("the records in {shown} can't be opened: {why}"))
                .hint("recover from another surviving node, or promote a mirror")
        }
        error @ RecoveryError::Records(_) => {
            Failure::damaged(error).hint("recover from another surviving node, or promote a mirror")
        }
        error @ RecoveryError::NoNode(_) => {
            Failure::usage(error).hint("give the --data-dir that the node was started with")
        }
        error @ RecoveryError::Unformed(_) => {
            Failure::new(error).hint("give the data directory of a node that was a member")
        }
        RecoveryError::Io { what, source } => {
            let kind = source.kind();
            Failure::new(format!("cannot {what}: {source}")).of_system(kind)
        }
        error @ RecoveryError::Open(_) => Failure::new(error),
    }
}

/// The members that live, with what they say. One with another disk is none: somebody has begun to replace it.
/// Also returns a line for each member that may be running behind a partition.
async fn who_answers(
    others: &[Member],
    token: &Token,
    options: &ClusterOptions,
) -> (Vec<(Member, String)>, Vec<String>) {
    let each = others.iter().map(|member| async move {
        let options = ClusterOptions {
            attempt_timeout: ANSWER_WITHIN,
            ..options.clone()
        };
        let cluster = Cluster::new(vec![member.address.clone()], token.clone(), options);
        (member, cluster.status_of(&member.address).await)
    });
    let (mut answers, mut silent) = (Vec::new(), Vec::new());
    for (member, status) in join_all(each).await {
        match status {
            Ok(status) if status.store_uuid[..] != member.store => {}
            Ok(status) => answers.push((member.clone(), status.role)),
            Err(ClusterError::NoNode { detail, .. }) => {
                if !guard::all_refuse(std::slice::from_ref(&member.address)).await {
                    silent.push(format!("node {} is unreachable ({detail})", member.node));
                }
            }
            Err(error) => answers.push((member.clone(), error.to_string())),
        }
    }
    (answers, silent)
}

/// Keeps each volume read-only that is behind or succeeded, because a new epoch would outrank the
/// later history. Returns those volumes, and what could not be checked.
async fn ask_lineage(survivor: &mut Survivor) -> (Vec<(String, Standing)>, Vec<String>) {
    let mut written = survivor.volumes().to_vec();
    written.retain(|it| it.epoch.is_some());
    let each = written
        .iter()
        .map(|it| Survey::of(&it.record, survivor.backup_store(it.record.id)));
    let surveys = join_all(each).await;
    let (mut outdated, mut doubts) = (Vec::new(), Vec::new());
    for (volume, survey) in written.into_iter().zip(surveys) {
        let standing = survey.lineage.standing(Claim {
            cluster: survivor.cluster_id(),
            ..Claim::at(volume.position)
        });
        if let Some(reason) = standing.objection() {
            survivor.keep_read_only(volume.record.id, reason);
            outdated.push((volume.record.name, standing));
        }
        doubts.extend(survey.doubts);
    }
    (outdated, doubts)
}

fn expect_recoverable(survivor: &Survivor, answers: &[(Member, String)]) -> Outcome {
    if let Some((member, says)) = answers.first() {
        let members = survivor.others().len() + 1;
        let failure = Failure::new(format!(
            "node {} at {} responds ({says}): the cluster may still be running",
            member.node, member.address
        ));
        return Err(match (answers.len() + 1) * 2 > members {
            true => failure.hint(
                "start this node again: with a majority nothing is lost; then replace the dead ones with `heliofs raft remove` and `add`",
            ),
            false => failure.hint(
                "compare what both have with --dry-run, permanently stop the one that has less, and recover from the other",
            ),
        });
    }
    if !survivor.votes() {
        return Err(Failure::new(format!(
            "node {} did not vote yet: it may lack many log entries",
            survivor.node()
        ))
        .hint("recover from another surviving node; --force if there is none"));
    }
    let mut rotten = survivor.volumes().iter().filter(|it| it.is_rotten);
    if let Some(volume) = rotten.next() {
        return Err(Failure::damaged(format!(
            "records of volume {} are not what was applied",
            volume.record.name
        ))
        .hint("recover from another surviving node, or promote a mirror; --force if there is neither, then `heliofs fsck`"));
    }
    Ok(())
}

/// Mirrors that say that they have what this node lacks.
fn ahead(volume: &Survived) -> Vec<String> {
    let slots = volume.slots.iter().filter(|slot| {
        let applied = slot.applied.map(Position::from).unwrap_or_default();
        applied.seq > volume.position.seq && applied.epoch == volume.position.epoch
    });
    slots.map(|slot| slot.name.clone()).collect()
}

fn as_json(survivor: &Survivor, address: &str) -> serde_json::Value {
    let (term, index) = survivor.last();
    let others = survivor.others().into_iter();
    let volumes = survivor.volumes().iter().map(|volume| {
        json!({
            "name": volume.record.name,
            "position": volume.position.to_string(),
            "last_change": units::show_time(volume.time.0),
            "epoch": volume.epoch.map(|epoch| epoch.0),
            "damaged": volume.is_rotten,
            "mirrors": volume.slots.iter().map(|slot| &slot.name).collect::<Vec<_>>(),
            "mirrors_ahead": ahead(volume),
        })
    });
    json!({
        "node": survivor.node().0,
        "address": address,
        "term": term,
        "last_log_index": index,
        "lost": others.map(|it| json!({ "node": it.node.0, "address": it.address })).collect::<Vec<_>>(),
        "volumes": volumes.collect::<Vec<_>>(),
    })
}

fn show(survivor: &Survivor) -> Outcome {
    let (term, index) = survivor.last();
    output::line(format_args!(
        "node {} has the log up to entry {index} of term {term}",
        survivor.node()
    ))?;
    let mut table = output::table(["volume", "last change here", "position"]);
    for volume in survivor.volumes() {
        table.add_row([
            volume.record.name.clone(),
            units::show_time(volume.time.0),
            volume.position.to_string(),
        ]);
    }
    output::print_table(&table)?;
    output::line(
        "Later changes that only the lost nodes had are gone. Files of which a mount knew such changes fail with ESTALE until \
         they are closed.",
    )?;
    for volume in survivor.volumes() {
        let (name, mirrors) = (&volume.record.name, ahead(volume));
        if !mirrors.is_empty() {
            output::line(format_args!(
                "mirror {} has later changes of {name}: `heliofs mirror promote` there loses less",
                mirrors.join(", ")
            ))?;
        } else if !volume.slots.is_empty() && volume.epoch.is_some() {
            output::line(format_args!(
                "{name} has mirrors: if one was promoted, the volume is there, and must not be written here"
            ))?;
        }
    }
    Ok(())
}
