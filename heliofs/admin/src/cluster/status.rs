//! An overview of a cluster: its nodes, volumes and mounts.

use heliofs_proto::v1::{SessionStatus, Volume};
use heliofs_sdk::{Error, Result};
use meta_client::Cluster;
use serde::Serialize;

use super::nodes::{self, Nodes};
use crate::health::{self, Health};
use crate::volume::VolumeInfo;

/// The result of [`status`]. It contains no credentials.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Status {
    /// The metadata nodes.
    #[serde(flatten)]
    pub nodes: Nodes,
    /// The volumes of this meta store.
    pub volumes: Vec<VolumeInfo>,
    /// The client sessions that the leader knows.
    pub mounts: Vec<Mount>,
    /// Whether the nodes and these volumes work, and what needs attention.
    #[serde(flatten)]
    pub health: Health,
}

/// The session of a mount, a service or a command.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Mount {
    /// The session's id, as 16 hex digits.
    pub session: String,
    /// The volume's name, or its id if the volume no longer exists.
    pub volume: String,
    /// The client's host name.
    pub host: String,
    /// The mount point, or a service's name. It is empty for a command.
    pub mount_point: String,
    /// The client's process id.
    pub pid: u32,
    /// The client's release.
    pub build: String,
    /// How many files it has open.
    pub opens: u64,
    /// How many locks it holds.
    pub locks: u64,
    /// Milliseconds since the leader last heard from it.
    pub silent_ms: u64,
    /// Whether it is connected to the leader.
    pub connected: bool,
    /// The name of its access token. It is empty for the cluster secret.
    pub token: String,
    /// The proxy group that it reads from.
    pub proxy_group: Option<String>,
    /// Why it uses that group, or none. `None` for a command, for an earlier release, and until the
    /// client has chosen.
    pub proxy_group_because: Option<String>,
    /// The round-trip time to the group in milliseconds, if it was measured.
    pub proxy_group_ms: Option<f64>,
}

/// Reports the cluster's nodes, and the volume named `wanted` or all volumes, with their mounts.
///
/// # Errors
///
/// No node responds, a formed cluster has no leader, or the volume does not exist.
pub async fn status(cluster: &Cluster, wanted: Option<&str>) -> Result<Status> {
    let mut answers = nodes::ask_all(cluster).await?;
    let formed = Nodes::from_answers(&answers)
        .responding()
        .any(|node| node.role != "unformed");
    let mut volumes = match formed {
        true => cluster.list_volumes().await?,
        false => Vec::new(),
    };
    if let Some(name) = wanted {
        volumes.retain(|volume| volume.name == name);
        if volumes.is_empty() {
            let mut problems = health::node_problems(cluster, &answers).into_iter();
            return Err(match problems.find(|it| it.kind == "separate-clusters") {
                Some(it) => Error::no_volume(name).hint(format!("{}. {}", it.title, it.detail)),
                None => Error::no_volume(name),
            });
        }
    }
    // Listing the volumes has waited for the end of an election.
    if formed && nodes::leader(&answers).is_none() {
        answers = nodes::ask_all(cluster).await?;
    }
    let health = health::assess(cluster, wanted, &answers).await;
    let sessions = nodes::leader(&answers)
        .into_iter()
        .flat_map(|it| &it.sessions);
    let mounts = sessions
        .filter(|session| wanted.is_none() || volumes.iter().any(|v| v.id == session.volume))
        .map(|session| Mount::new(session, &volumes));
    Ok(Status {
        nodes: Nodes::from_answers(&answers),
        health,
        mounts: mounts.collect(),
        volumes: volumes.iter().map(VolumeInfo::from).collect(),
    })
}

impl Mount {
    pub(crate) fn new(session: &SessionStatus, volumes: &[Volume]) -> Self {
        let proxies = session.proxies.as_ref().filter(|it| !it.why.is_empty());
        let volume = volumes.iter().find(|volume| volume.id == session.volume);
        Self {
            session: format!("{:016x}", session.session),
            volume: volume.map_or_else(|| session.volume.to_string(), |it| it.name.clone()),
            host: session.host.clone(),
            mount_point: session.mount_point.clone(),
            pid: session.pid,
            build: session.build.clone(),
            opens: session.opens,
            locks: session.locks,
            silent_ms: session.silent_ms,
            connected: session.connected,
            token: session.token.clone(),
            proxy_group: proxies
                .map(|it| it.group.clone())
                .filter(|it| !it.is_empty()),
            proxy_group_because: proxies.map(|it| it.why.clone()),
            proxy_group_ms: proxies
                .filter(|it| it.round_trip_us > 0)
                .map(|it| it.round_trip_us as f64 / 1000.0),
        }
    }
}
