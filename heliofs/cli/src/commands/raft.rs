//! `heliofs raft …`: the nodes of a metadata cluster.

mod recover;

use clap::Subcommand;
use heliofs_admin::cluster::nodes::{Nodes, ask_all};
use heliofs_admin::health;
use heliofs_admin::volume::lookup;
use heliofs_proto::ids::{NodeId, Position};
use indicatif::ProgressBar;
use meta_client::Cluster;
use meta_client::url::parse_peer;
use serde_json::json;

use crate::locate::connect::{Access, Target};
use crate::locate::nodes::Place;
use crate::show::cluster::{print_nodes, show_problem};
use crate::show::failure::{Failure, Outcome};
use crate::show::{output, progress, units};

/// What to do with the cluster's nodes.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Show the Raft state of every node.
    Status(Place),
    /// Form a new cluster from the single node at META-URL. Add the other nodes afterwards.
    Init(Place),
    /// Add a running node. It becomes a voter once it has caught up.
    Add {
        #[command(flatten)]
        place: Place,
        /// The id that the node was started with.
        id: u64,
        /// The host:port at which other nodes and clients reach it.
        address: String,
    },
    /// Change a node's address for the cluster, its mounts and its mirrors. The node must already
    /// be running there.
    Move {
        #[command(flatten)]
        place: Place,
        /// The node's id.
        id: u64,
        /// The new host:port at which other nodes and clients reach it.
        address: String,
    },
    /// Remove a node permanently. Its id cannot be used again.
    Remove {
        #[command(flatten)]
        place: Place,
        /// The node's id.
        id: u64,
    },
    /// Transfer leadership to another node.
    Transfer {
        #[command(flatten)]
        place: Place,
        /// The id of the new leader.
        id: u64,
    },
    /// Take a Raft snapshot on the first node of META-URL that responds.
    Snapshot(Place),
    /// Flush and compact the state database of every node, one node at a time.
    Compact(Place),
    /// Confirm that the leader's clock is right after it has jumped back. File times then follow it
    /// again.
    AcceptClock(Place),
    /// Form a new cluster from one surviving node after a majority of the disks is permanently lost.
    Recover(recover::Options),
    /// Compare the digests of a volume's metadata on all nodes.
    Digest {
        #[command(flatten)]
        access: Access,
        /// helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]
        #[arg(value_name = "META-URL")]
        url: String,
        /// The volume.
        name: Option<String>,
    },
}

pub(crate) async fn run(command: Command, json: bool) -> Outcome {
    let done = |text: String, value: serde_json::Value| {
        if json {
            output::print_json(&value)
        } else {
            output::line(text)
        }
    };
    match command {
        Command::Status(place) => status(&place.cluster()?, json).await,
        Command::Init(place) => {
            let connected = place.access.connect(&place.url)?;
            if connected.url.peers.len() != 1 {
                return Err(Failure::usage("`raft init` takes the address of a single node").hint(format!(
                    "heliofs raft init helio://{}, then heliofs raft add for each of the others",
                    connected.url.peers[0]
                )));
            }
            let id = connected.cluster.init_cluster().await?;
            done(
                format!(
                    "formed cluster {id:08x} from the node at {}",
                    connected.url.peers[0]
                ),
                json!({ "cluster_id": id }),
            )
        }
        Command::Add { place, id, address } => {
            let address = parse_peer(&address)?;
            let (cluster, bar) = (place.cluster()?, progress::bar("entries", 0, false, json));
            let told = |behind| show_behind(&bar, behind);
            cluster.add_node(NodeId(id), &address, told).await?;
            bar.finish_and_clear();
            done(
                format!("added node {id} at {address}"),
                json!({ "node": id, "address": address }),
            )
        }
        Command::Move { place, id, address } => {
            let address = parse_peer(&address)?;
            let (cluster, bar) = (place.cluster()?, progress::bar("entries", 0, false, json));
            let told = |behind| show_behind(&bar, behind);
            cluster.move_node(NodeId(id), &address, told).await?;
            bar.finish_and_clear();
            done(
                format!("node {id} is now at {address}"),
                json!({ "node": id, "address": address }),
            )
        }
        Command::Remove { place, id } => {
            place.cluster()?.remove_node(NodeId(id)).await?;
            done(
                format!("removed node {id}; its id must not be used again"),
                json!({ "node": id }),
            )
        }
        Command::Transfer { place, id } => {
            place.cluster()?.transfer(NodeId(id)).await?;
            done(format!("node {id} is the leader"), json!({ "leader": id }))
        }
        Command::AcceptClock(place) => {
            let set_back = place.cluster()?.accept_clock().await?;
            let text = if set_back.is_zero() {
                "the leader's clock is not behind the cluster's time, so nothing was changed"
                    .to_owned()
            } else {
                format!(
                    "set the cluster's time back by {}",
                    health::text::span(set_back)
                )
            };
            done(text, json!({ "set_back_seconds": set_back.as_secs() }))
        }
        Command::Digest { access, url, name } => {
            digest(&access.target(&url, name.as_deref())?, json).await
        }
        Command::Recover(options) => recover::run(options, json).await,
        Command::Compact(place) => compact(&place.cluster()?, json).await,
        Command::Snapshot(place) => {
            let index = place.cluster()?.snapshot().await?;
            done(
                format!("snapshot taken at log index {index}"),
                json!({ "applied_index": index }),
            )
        }
    }
}

/// How many entries of the log a node lacks.
fn show_behind(bar: &ProgressBar, behind: u64) {
    let most = bar.length().unwrap_or(0).max(behind);
    bar.set_length(most);
    bar.set_position(most - behind);
}

/// One node after the other, so that the others serve at full speed meanwhile. A node that can't be asked is an error, but the
/// rest is compacted first.
async fn compact(cluster: &Cluster, json: bool) -> Outcome {
    let mut rows = Vec::new();
    let mut failed = None;
    for (address, answer) in ask_all(cluster).await? {
        let compacted = match answer {
            Ok(_) => cluster.compact(&address).await,
            Err(error) => Err(error),
        };
        match compacted {
            Ok(done) => {
                if !json {
                    let size = units::show_size(done.state_bytes);
                    output::line(format!("node {} at {address}: {size}", done.node))?;
                }
                rows.push(json!({ "node": done.node, "address": address, "state_bytes": done.state_bytes }));
            }
            Err(error) => {
                rows.push(json!({ "address": address, "error": error.to_string() }));
                failed = Some(error);
            }
        }
    }
    if json {
        output::print_json(&rows.into())?;
    }
    failed.map_or(Ok(()), |error| Err(error.into()))
}

async fn status(cluster: &Cluster, json: bool) -> Outcome {
    let answers = ask_all(cluster).await?;
    let (nodes, problems) = (
        Nodes::from_answers(&answers),
        health::node_problems(cluster, &answers),
    );
    if json {
        let mut all = json!(nodes);
        all["problems"] = json!(problems);
        return output::print_json(&all);
    }
    print_nodes(&nodes)?;
    // The table shows the state of each node.
    for problem in problems.iter().filter(|it| it.kind != "node") {
        output::note(format_args!("\n{}", show_problem(problem)));
    }
    Ok(())
}

/// Nodes are asked one after the other, so that their positions differ while somebody writes; digests can be compared only at
/// equal positions. Each node also compares with the leader's beats by itself: `diverged` is what it found.
async fn digest(target: &Target, json: bool) -> Outcome {
    let volume = lookup::find(&target.cluster, &target.volume).await?;
    let answers = ask_all(&target.cluster).await?;
    let mut rows = Vec::new();
    for (address, answer) in &answers {
        let node = answer.as_ref().ok().map(|status| status.node);
        let digest = match answer {
            Ok(_) => target.cluster.digest_of(address, volume.id.into()).await,
            Err(error) => Err(error.clone()),
        };
        rows.push(match digest {
            Ok(found) => json!({
                "node": node,
                "address": address,
                "position": Position::from(found.position.unwrap_or_default()).to_string(),
                "digest": hex::encode(&found.digest),
                "diverged": found.diverged.map(|position| Position::from(position).to_string()),
            }),
            Err(error) => json!({ "node": node, "address": address, "error": error.to_string() }),
        });
    }
    if json {
        return output::print_json(&rows.into());
    }
    let mut table = output::table(["node", "address", "position", "digest", "diverged at"]);
    for row in &rows {
        let text = |key: &str| match &row[key] {
            serde_json::Value::Null => "-".to_owned(),
            serde_json::Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        let digest = if row["error"].is_null() {
            text("digest")
        } else {
            text("error")
        };
        table.add_row([
            text("node"),
            text("address"),
            text("position"),
            digest,
            text("diverged"),
        ]);
    }
    output::print_table(&table)
}
