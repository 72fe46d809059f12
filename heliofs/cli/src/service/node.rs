//! Starts a metadata node in this process.

pub(crate) mod mirror_target;
pub(crate) mod regions;
pub(crate) mod seal_key;

use std::sync::Arc;

use heliofs_admin::health::checker::Checker;
use heliofs_proto::task::SpawnBoxed;
use meta_client::{Cluster, ClusterOptions, Dial, Token};
use meta_server::backup::Source;
use meta_server::store::OpenError;
use meta_server::{Node, NodeConfig, NodeContext, StartError};
use mirror_sync::fence::Keeper;
use nix::sys::stat::{Mode, umask};
use tokio::runtime::Handle;

use self::mirror_target::NodeTarget;
use crate::show::failure::{Failure, Outcome, While};

/// What this process writes is for its owner only: a node's state holds names, small files and keys of buckets.
pub(crate) fn keep_private() {
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
}

/// What to do about a node that stopped.
pub(crate) fn hint(why: &str) -> &'static str {
    match why {
        why if meta_server::room::is_full(why) => {
            "free some space on the disk of --data-dir and start the node again; no data is lost"
        }
        why if why.contains(&OpenError::Sealed.to_string()) => seal_key::MISSING,
        why if why.contains("upgrade this node") => {
            "nothing is wrong with its disk: start it again with the release that the others run"
        }
        _ => {
            "if its disk is damaged, replace it: `heliofs raft remove` this id and `add` a new one"
        }
    }
}

/// Starts a node; what is wrong with its disk is said with what to do.
pub(crate) async fn start(
    config: NodeConfig,
    lineage_interval: std::time::Duration,
    commits: Handle,
) -> Outcome<Node> {
    let directory = config.data_dir.clone();
    let listen = config.listen;
    let started = Node::start_with_commit_thread(config, commits).await;
    let started = started.map_err(|error| {
        let failure = Failure::new(format!(
            "cannot start the node in {} at {listen}: {error}",
            directory.display()
        ));
        match error {
            StartError::Listen { source, .. } => failure.of_system(source.kind()),
            StartError::Open(OpenError::Sealed) => failure.hint(seal_key::MISSING),
            StartError::Open(OpenError::InUse(_)) => {
                failure.hint("is the node running already? stop that process first")
            }
            error if meta_server::room::is_full(&error.to_string()) => {
                failure.hint(hint(&error.to_string()))
            }
            _ => failure,
        }
    });
    if let Ok(node) = &started {
        meta_server::buckets::install(node, Box::new(Checker::default()));
        // Volumes that have a fence store are written only while it keeps their markers.
        let context = node.context();
        let keeper = Keeper::new(Arc::new(NodeTarget(Arc::clone(context))));
        context
            .tasks
            .spawn_boxed(keeper.run(context.cancel.clone()));
        let (source, cancel) = (Source::of(node), context.cancel.clone());
        let backups = heliofs_backup::upload::run_checking(source, lineage_interval, cancel);
        context.tasks.spawn_boxed(backups);
    }
    started
}

/// Forms a cluster of the node unless it belongs to one.
pub(crate) async fn form(node: &Node) -> Outcome {
    if node.belongs_to_cluster() {
        return Ok(());
    }
    let cluster = node.raft().init().await;
    let cluster = cluster.while_("form a cluster of this node")?;
    tracing::info!(
        cluster = format!("{:08x}", cluster.0),
        "formed a cluster of this node"
    );
    Ok(())
}

/// A client of this node, under the address that its certificate is for.
pub(crate) fn client(node: &NodeContext, token: &Token) -> Cluster {
    let members = node.raft.members().into_iter();
    let own = members.filter(|peer| peer.id == node.node_id);
    let options = ClusterOptions {
        dial: Dial::new(node.config.tls.clone()),
        ..ClusterOptions::default()
    };
    let addresses = own.map(|peer| peer.address).collect();
    Cluster::new(addresses, token.clone(), options)
}
