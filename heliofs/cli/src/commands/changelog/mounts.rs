//! Which mount, or command, a volume's changes came from.

use std::collections::HashMap;
use std::fmt;

use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, command::Op};
use meta_client::Cluster;
use meta_client::changelog::ChangelogItem;

use crate::locate::connect::Target;
use crate::locate::nodes;

/// Where a session is, or was.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Mount {
    pub(super) host: String,
    mount_point: String,
}

impl Mount {
    fn new(host: &str, mount_point: &str) -> Option<Self> {
        (!host.is_empty()).then(|| Self {
            host: host.to_owned(),
            mount_point: mount_point.to_owned(),
        })
    }

    /// `None`: a command's session.
    pub(super) fn mount_point(&self) -> Option<&str> {
        Some(self.mount_point.as_str()).filter(|place| !place.is_empty())
    }
}

impl fmt::Display for Mount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}:{}",
            self.host,
            self.mount_point().unwrap_or("(command)")
        )
    }
}

/// Finds mounts by session: the leader knows those that live, and the end of a session names its mount.
pub(super) struct Mounts {
    cluster: Cluster,
    volume: String,
    /// `None`: nobody can tell.
    known: HashMap<u64, Option<Mount>>,
    /// Ends of sessions were looked for up to here.
    searched: Position,
}

impl Mounts {
    pub(super) fn new(target: &Target) -> Self {
        Self {
            cluster: target.cluster.clone(),
            volume: target.volume.clone(),
            known: HashMap::new(),
            searched: Position::default(),
        }
    }

    /// Whose change it is; `None`: the cluster's own, or not known.
    pub(super) async fn of(&mut self, entry: &v1::ChangelogEntry) -> Option<&Mount> {
        let session = entry.command.as_ref()?.session;
        if session == 0 {
            return None;
        }
        if !self.known.contains_key(&session) {
            self.ask_leader().await;
        }
        if !self.known.contains_key(&session) {
            let at = entry.position.map(Position::from).unwrap_or_default();
            self.search_ends(at).await;
        }
        self.known.entry(session).or_default().as_ref()
    }

    async fn ask_leader(&mut self) {
        let answers = match nodes::ask_all(&self.cluster).await {
            Ok(answers) => answers,
            Err(error) => {
                tracing::warn!(why = error.message(), "cannot look up the names of mounts");
                return;
            }
        };
        for session in nodes::leader(&answers).iter().flat_map(|it| &it.sessions) {
            let mount = Mount::new(&session.host, &session.mount_point);
            self.known.insert(session.session, mount);
        }
    }

    async fn search_ends(&mut self, from: Position) {
        let after = from.max(self.searched);
        let mut follower = self.cluster.follow(&self.volume, after, false);
        loop {
            match follower.next().await {
                Ok(Some(ChangelogItem::Entry(entry))) => {
                    if let Some(Op::SessionEnd(end)) = entry.command.and_then(|it| it.op) {
                        let mount = Mount::new(&end.host, &end.mount_point);
                        self.known.insert(end.session, mount);
                    }
                }
                Ok(Some(ChangelogItem::Beat(_))) => {}
                Ok(None) => break,
                Err(error) => {
                    tracing::warn!(%error, "cannot look up the names of mounts that have ended");
                    break;
                }
            }
        }
        self.searched = follower.position();
    }
}
