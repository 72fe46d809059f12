//! A volume as it was, served by a temporary node in this process.

use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blockstore::object::backend::layout;
use heliofs_backup::Replica;
use heliofs_proto::ids::{NodeId, Position};
use heliofs_proto::v1;
use heliofs_sdk::internal::{Target, While, units, whole_file};
use heliofs_sdk::{Error, Result};
use meta_client::{Cluster, ClusterOptions, MetaUrl, Token};
use meta_server::{Node, NodeConfig};

use super::origin::{Found, catch_up};
use super::workspace::Workspace;
use super::{At, Origin, ReadOptions, failure};
use crate::progress::Progress;
use crate::volume::load::transfer::transfer;

/// A read-only copy of a volume's metadata at one moment. It reads the volume's data objects, and
/// never writes to a bucket. Objects are deleted when the moment leaves the retention period.
pub struct Past {
    /// Where the copy is served, on the loopback interface.
    pub target: Target,
    /// A file with the token for it.
    pub token_file: PathBuf,
    /// The last change that it has, in nanoseconds since 1970.
    pub time: i64,
    node: Node,
    workspace: Workspace,
}

impl Past {
    /// Replays the backup up to `at`, and serves the result.
    ///
    /// # Errors
    ///
    /// Fails if the backup lacks that moment, or without the key of an encrypted volume.
    /// [`Damaged`](crate::ErrorKind::Damaged) names the latest moment that can be restored instead.
    pub async fn open(
        origin: &Origin,
        at: &At,
        options: &ReadOptions,
        progress: &dyn Progress,
    ) -> Result<Self> {
        let found = Found::locate(origin, options).await?;
        let key = found.key(options)?;
        catch_up(origin, &found, at).await?;
        let workspace = Workspace::create(options.scratch.as_deref())?;
        let (replica, _) = found.rewind(at, key, &workspace, progress).await?;
        let (secret, token_file) = (units::random_hex(), workspace.path().join("token"));
        let written = whole_file::create_private(&token_file);
        let written = written.and_then(|mut file| writeln!(file, "{secret}"));
        written.while_(format_args!("write {}", token_file.display()))?;
        let token = Token::new(&secret)?;
        let mut config = NodeConfig::new(NodeId(1), workspace.path().join("node"), secret);
        // It is alone in its cluster.
        config.raft.heartbeat = Duration::from_millis(50);
        config.raft.election_min = Duration::from_millis(150);
        config.raft.election_max = Duration::from_millis(300);
        let node = Node::start(config).await.while_("start a temporary node")?;
        let (peers, volume) = (
            vec![node.local_addr().to_string()],
            found.volume.name.clone(),
        );
        let past = Self {
            target: Target {
                cluster: Cluster::new(peers.clone(), token, ClusterOptions::default()),
                url: MetaUrl {
                    peers,
                    volume: Some(volume.clone()),
                },
                volume,
            },
            token_file,
            time: replica.at().time,
            node,
            workspace,
        };
        match past.load(&found, replica).await {
            Ok(()) => Ok(past),
            Err(error) => past.close().await.and(Err(error)),
        }
    }

    async fn load(&self, found: &Found, replica: Replica) -> Result<()> {
        self.node
            .raft()
            .init()
            .await
            .while_("start a temporary node")?;
        let begin = v1::LoadBegin {
            volume: found.volume.id,
            name: found.volume.name.clone(),
            storage: found.volume.storage.clone(),
            // The former source may be gone for good.
            second: found
                .second()
                .filter(|it| !layout::lacks_directory(it))
                .cloned(),
            prefix: found.prefix().to_owned(),
            drill: true,
            ..v1::LoadBegin::default()
        };
        send(&self.target.cluster, begin, replica).await.map(drop)
    }

    /// Stops the node and removes its files.
    ///
    /// # Errors
    ///
    /// The node did not stop cleanly.
    pub async fn close(self) -> Result<()> {
        let stopped = self.node.shutdown().await;
        drop(self.workspace);
        stopped.while_("stop the temporary node")
    }
}

/// Loads a replica into a cluster, and returns the volume's first position there.
pub(super) async fn send(
    cluster: &Cluster,
    begin: v1::LoadBegin,
    replica: Replica,
) -> Result<Position> {
    let (position, replica) = (replica.at().position, Arc::new(replica));
    let frames = || {
        let replica = Arc::clone(&replica);
        Ok::<_, Error>(move |send: &dyn Fn(v1::LoadFrame) -> bool| {
            replica.frames(send).map_err(failure)
        })
    };
    let sent = transfer(cluster, &begin, position, true, frames).await;
    let closed = tokio::task::spawn_blocking(move || drop(replica));
    closed.await.while_("remove the replayed records")?;
    sent.map(|((), first)| first)
}
