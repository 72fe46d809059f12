//! Looks at the metadata's disks. The lead goes where there is room, and the volumes stop growing before there is none.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::future::join_all;
use heliofs_proto::ids::NodeId;
use heliofs_proto::tick::Ticks;
use tokio_util::sync::CancellationToken;

use crate::raft::admin::RaftAdmin;
use crate::room::{Voter, must_shut, quorum_spare};
use crate::sessions::Context;

/// A fast disk fills its reserve in no less.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How often a leader asks the others.
const ASK_EVERY: Duration = Duration::from_secs(2);
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// A node that has not responded for this long cannot stand in for one with a full disk.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Between two tries to hand over the lead.
const TRANSFER_EVERY: Duration = Duration::from_secs(30);

/// What is known of another node's disk, and when it said so.
type Others = BTreeMap<u64, (Voter, Instant)>;

/// Until cancelled.
pub async fn run(ctx: Context, admin: RaftAdmin, data_dir: PathBuf, cancel: CancellationToken) {
    let mut ticks = Ticks::new(LOOK_EVERY);
    let mut others = Others::new();
    let mut asked: Option<Instant> = None;
    let mut transferred: Option<Instant> = None;
    while cancel.run_until_cancelled(ticks.tick()).await.is_some() {
        let due = |last: Option<Instant>, every| last.is_none_or(|last| last.elapsed() >= every);
        if let Some(free) = ctx.room.look(&data_dir) {
            let (free_mib, disk) = (free >> 20, data_dir.display());
            match ctx.room.is_short() {
                true => tracing::warn!(
                    free_mib, %disk,
                    "the metadata disk is nearly full: free some space on it. No data is lost, \
                     and the node does not need to be replaced"
                ),
                false => tracing::info!(free_mib, %disk, "the metadata disk has free space again"),
            }
        }
        if ctx.leadership.borrow().leading().is_none() {
            others.clear();
            ctx.room.set_shut(false);
            ctx.room.set_quorum_spare(None);
            ctx.hub.set_disk_short(ctx.room.is_short());
            continue;
        }
        let voters = admin.voters();
        // Its own disk may tip the balance: then not by what another one was a while ago.
        if ctx.room.is_short() || ctx.room.is_shut() || due(asked, ASK_EVERY) {
            asked = Some(Instant::now());
            ask(&admin, &voters, &mut others).await;
        }
        let me = ctx.node.0;
        let known = |voter: &u64| match others.get(voter) {
            _ if *voter == me => Voter {
                is_short: ctx.room.is_short(),
                is_silent: false,
                spare: Some(ctx.room.spare_bytes()),
            },
            Some((told, heard)) => Voter {
                is_silent: heard.elapsed() > SILENCE_MAX,
                ..*told
            },
            None => Voter::default(),
        };
        let all: Vec<Voter> = voters.keys().map(known).collect();
        let shut = must_shut(&all);
        ctx.room.set_quorum_spare(quorum_spare(&all));
        let is_filling = all.iter().any(|it| it.is_short && !it.is_silent);
        ctx.hub.set_disk_short(shut || is_filling);
        if ctx.room.set_shut(shut) {
            match shut {
                true => tracing::error!(
                    short = all.iter().filter(|voter| voter.is_short).count(),
                    silent = all.iter().filter(|voter| voter.is_silent).count(),
                    nodes = voters.len(),
                    "the metadata disks are nearly full: new files and data are rejected with \
                     ENOSPC until space is freed"
                ),
                false => {
                    tracing::info!(
                        "the metadata disks have free space again; new files and data are accepted"
                    )
                }
            }
        }
        for volume in ctx.hub.volumes() {
            volume.soft().refuse_directories(shut);
        }
        let is_roomy = |voter: Voter| !voter.is_short && !voter.is_silent;
        if let Some(to) = others.keys().find(|voter| is_roomy(known(voter)))
            && ctx.room.is_short()
            && due(transferred, TRANSFER_EVERY)
        {
            transferred = Some(Instant::now());
            tracing::info!(to, "transferring leadership to a node with free disk space");
            if let Err(error) = admin.transfer(NodeId(*to)).await {
                tracing::warn!(%error, "the leadership transfer failed");
            }
        }
    }
}

async fn ask(admin: &RaftAdmin, voters: &BTreeMap<u64, String>, others: &mut Others) {
    others.retain(|node, _| voters.contains_key(node));
    let asked = voters
        .iter()
        .filter(|(node, _)| **node != admin.identity.node);
    let answers = asked.map(|(node, address)| async move {
        let answer = tokio::time::timeout(ANSWER_WITHIN, admin.ask(address)).await;
        (*node, answer.ok().and_then(Result::ok))
    });
    for (node, answer) in join_all(answers).await {
        // A node that is away is waited for from now on.
        let known = others
            .entry(node)
            .or_insert((Voter::default(), Instant::now()));
        if let Some(status) = answer.filter(|status| status.node == node) {
            let told = Voter {
                is_short: status.short_of_room,
                is_silent: false,
                spare: status.spare_bytes,
            };
            *known = (told, Instant::now());
        }
    }
}
