//! One round of calls to a cluster. None of them opens a session or proposes a command.

mod backup;
mod buckets;
mod clocks;
mod replicas;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures::future::{BoxFuture, join_all};
use heliofs_proto::mirror::Doing;
use heliofs_proto::v1::{self, TokenKind, admin_object::Is};
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{Cluster, ClusterError, ClusterOptions, MetaUrl};
use parking_lot::Mutex;

use self::buckets::Buckets;
use crate::Target;
use crate::cluster::nodes::{self, NodeAnswer, Nodes};
use crate::cluster::objects::Kind;
use crate::health::model::{
    BackupState, Client, Contents, Extras, Node, Observation, ProxyGroup, Rates, Reach, Scope,
    Slot, Volume,
};
use crate::health::text;
use crate::mirror::slots::{self, SlotStatus};
use crate::volume::VolumeInfo;

/// A node that takes longer is shown as unreachable.
pub const CALL_WITHIN: Duration = Duration::from_secs(3);

/// How often a volume's quotas and backup are read, and of how many volumes in one poll.
const EXTRAS_EVERY: Duration = Duration::from_secs(30);
const EXTRAS_AT_ONCE: usize = 20;

/// Why the cluster rejects the token, if that is what `error` says. A certificate that the console
/// does not trust says nothing about the token.
pub fn rejection(error: &ClusterError) -> Option<String> {
    match error {
        ClusterError::Denied(why) => Some(text::sentence(why)),
        ClusterError::TokenRefused { .. } => Some("The token is wrong or was revoked.".to_owned()),
        _ => None,
    }
}

/// A single node proves nothing, because one with an empty disk knows no token. A node without a
/// quorum never calls a token wrong, so a majority does once it is revoked.
fn rejection_by_nodes(answers: &[NodeAnswer]) -> Option<String> {
    let errors = answers.iter().filter_map(|(_, it)| it.as_ref().err());
    let rejections: Vec<_> = errors.filter(|it| rejection(it).is_some()).collect();
    let is_majority = rejections.len() * 2 > answers.len();
    let mut proofs = rejections.into_iter();
    rejection(proofs.find(|it| is_majority || matches!(it, ClusterError::Denied(_)))?)
}

/// Everything that the token has read is dropped with it.
pub fn rejected(why: String) -> Observation {
    Observation {
        reach: Reach::Rejected(why),
        ..Observation::default()
    }
}

/// Observes one cluster with one token.
pub struct Observer {
    url: MetaUrl,
    cluster: Cluster,
    /// A client of the leader alone, because a call that tried a frozen follower first would wait.
    leader: Mutex<Option<(String, Cluster)>>,
    /// No further poll follows, so this one reads everything and waits for it.
    is_single: bool,
    buckets: tokio::sync::Mutex<Buckets>,
}

impl Observer {
    /// For repeated polls of the nodes of `url`, with the token and the TLS settings of `cluster`.
    /// If `url` names a volume, the others are left out.
    pub fn new(url: MetaUrl, cluster: &Cluster) -> Self {
        Self {
            cluster: client(cluster, url.peers.clone(), CALL_WITHIN),
            url,
            leader: Mutex::default(),
            is_single: false,
            buckets: tokio::sync::Mutex::default(),
        }
    }

    /// A complete and current observation of a cluster whose nodes have just given `answers`.
    pub(super) async fn once(
        url: MetaUrl,
        cluster: &Cluster,
        answers: &[NodeAnswer],
    ) -> Observation {
        let observer = Self {
            is_single: true,
            ..Self::new(url, cluster)
        };
        observer
            .complete(answers, &Observation::default(), &[])
            .await
    }

    /// `names` are the volumes that a directory token may be for, if the nodes do not say.
    pub fn poll<'a>(
        &'a self,
        before: &'a Observation,
        names: &'a [String],
    ) -> BoxFuture<'a, Observation> {
        Box::pin(async move {
            let answers = nodes::ask_each(&self.cluster).await;
            self.complete(&answers, before, names).await
        })
    }

    /// A client of the latest leader.
    pub fn leader(&self) -> Option<Cluster> {
        self.leader.lock().clone().map(|(_, cluster)| cluster)
    }

    pub fn url_of(&self, volume: &str) -> MetaUrl {
        MetaUrl {
            volume: Some(volume.to_owned()),
            ..self.url.clone()
        }
    }

    async fn complete(
        &self,
        answers: &[NodeAnswer],
        before: &Observation,
        names: &[String],
    ) -> Observation {
        let mut now = of_nodes(answers, before);
        let Some(leader) = nodes::leader(answers) else {
            return now;
        };
        let (lagging, skews) = tokio::join!(
            replicas::lagging(&self.cluster, leader, answers),
            clocks::skews(&self.cluster, leader, answers),
        );
        for node in Arc::make_mut(&mut now.nodes) {
            node.skew = node.id.and_then(|id| skews.get(&id).copied());
            node.lacks_commits = node.id.is_some_and(|id| lagging.contains(&id));
        }
        // Nodes of separate clusters may have the same id.
        let mut leaders = now.nodes.iter().filter(|it| it.is_leader);
        let address = leaders.find(|it| it.cluster_id == Some(leader.cluster_id));
        let address = address.map_or(&leader.leader_address, |it| &it.address);
        let before = before.contents.as_deref();
        let before = before.filter(|it| it.cluster_id == leader.cluster_id);
        match contents(self, address, leader, before, names).await {
            Ok(contents) => now.contents = Some(Arc::new(contents)),
            Err(error) => now.reach = Reach::NoLeader(text::sentence(error.message())),
        }
        now
    }
}

/// A client of `peers` that gives up after `within`, with the token and TLS settings of `like`.
fn client(like: &Cluster, peers: Vec<String>, within: Duration) -> Cluster {
    let options = ClusterOptions {
        dial: like.options().dial.clone(),
        deadline: within,
        unreachable_after: Duration::ZERO,
        attempt_timeout: within,
        connect_timeout: within,
    };
    Cluster::new(peers, like.token(), options)
}

/// What the nodes' own responses show.
pub(super) fn of_nodes(answers: &[NodeAnswer], before: &Observation) -> Observation {
    let leader = nodes::leader(answers);
    if let (None, Some(why)) = (leader, rejection_by_nodes(answers)) {
        return rejected(why);
    }
    let first = leader.or_else(|| answers.iter().find_map(|(_, it)| it.as_ref().ok()));
    let mut now = Observation {
        reach: Reach::Live,
        accepted: before.accepted || first.is_some(),
        caller: first.map_or(&before.caller, |it| &it.caller).clone(),
        nodes: Arc::new(node_list(answers, &before.nodes)),
        contents: before.contents.clone(),
        age: Duration::ZERO,
    };
    if leader.is_none() {
        now.reach = match first {
            Some(_) => Reach::NoLeader("No node that responds is the leader.".to_owned()),
            None => {
                let causes = now.nodes.iter().filter_map(|it| it.error.as_deref());
                Reach::Unreachable(causes.map(text::sentence).next().unwrap_or_default())
            }
        };
    }
    now
}

/// `before` has the ids of nodes that no leader names any more.
fn node_list(answers: &[NodeAnswer], before: &[Node]) -> Vec<Node> {
    let all = Nodes::from_answers(answers);
    let each = all.nodes.iter().zip(answers);
    let list = each.map(|(node, (_, answer))| match node {
        nodes::Node::Responding(state) => {
            let is_leader = all.leader == Some(state.node);
            let corrupt = answer.iter().flat_map(|status| &status.rot);
            let status = answer.as_ref().ok();
            Node {
                skew: None,
                clock_behind: Duration::from_nanos(status.map_or(0, |it| it.clock_behind)),
                time: status.and_then(|it| it.time).map(text::from_unix_nanos),
                certificate: status.and_then(|it| it.certificate),
                authority: status.and_then(|it| it.authority),
                id: Some(state.node),
                address: state.address.clone(),
                error: None,
                role: match state.role.as_str() {
                    "leader" if !is_leader => "former leader".to_owned(),
                    role => role.to_owned(),
                },
                is_leader,
                cluster_id: state.cluster_id,
                build: state.build.clone(),
                entries_behind: state.entries_behind.unwrap_or(0),
                lacks_commits: false,
                silent_ms: state.heard_ms_ago.filter(|_| !is_leader).unwrap_or(0),
                fatal: state.fatal.clone(),
                disk_nearly_full: state.short_of_room,
                corrupt: corrupt.map(|it| it.name.clone()).collect(),
            }
        }
        nodes::Node::Unreachable {
            address,
            cause,
            node,
            ..
        } => Node {
            id: node.or_else(|| before.iter().find(|it| it.address == *address)?.id),
            address: address.clone(),
            error: Some(cause.clone()),
            ..Node::default()
        },
    });
    let mut list: Vec<Node> = list.collect();
    list.sort_by_key(|it| it.id.unwrap_or(u64::MAX));
    list
}

/// The kept client of the leader at `address`.
fn leader_client(observer: &Observer, address: &str) -> Cluster {
    let mut kept = observer.leader.lock();
    if let Some((_, cluster)) = kept.as_ref().filter(|(known, _)| known == address) {
        return cluster.clone();
    }
    let cluster = client(&observer.cluster, vec![address.to_owned()], CALL_WITHIN);
    *kept = Some((address.to_owned(), cluster.clone()));
    cluster
}

/// `None` if the token may not ask, or the nodes' release does not know the call.
fn permitted<T>(result: Result<T, impl Into<Error>>) -> Result<Option<T>> {
    match result.map_err(Into::into) {
        Ok(value) => Ok(Some(value)),
        Err(error) => match error.kind() {
            ErrorKind::PermissionDenied | ErrorKind::InvalidInput => Ok(None),
            _ => Err(error),
        },
    }
}

async fn contents(
    observer: &Observer,
    address: &str,
    status: &v1::StatusResponse,
    before: Option<&Contents>,
    names: &[String],
) -> Result<Contents> {
    let leader = leader_client(observer, address);
    let (listed, mirrors, slots, groups) = tokio::join!(
        leader.list_volumes(),
        leader.mirror_report(None),
        slots::list(&leader, None),
        leader.list_objects(Kind::ProxyGroup.name(), None),
    );
    let (mirrors, slots) = (permitted(mirrors)?, permitted(slots)?);
    let (mut listed, directory) = match listed {
        Err(ClusterError::Denied(_)) => (
            volume_of_directory(&leader, status, before, names).await?,
            true,
        ),
        listed => (listed?, false),
    };
    let admin = !matches!(groups, Err(ClusterError::Denied(_)));
    let groups = match (permitted(groups)?, listed.as_slice()) {
        (Some(objects), _) => Some(objects.into_iter().filter_map(proxy_group).collect()),
        (None, [only]) => permitted(leader.list_proxy_groups(&only.name).await)?.map(|all| {
            let each = all.into_iter().map(|it| ProxyGroup {
                members: it.group.map_or(0, |group| group.addresses.len()),
                name: it.name,
            });
            each.collect()
        }),
        (None, _) => None,
    };
    let scope = Scope {
        admin,
        directory,
        mirrors: mirrors.is_some(),
        slots: slots.is_some(),
        proxy_groups: groups.is_some(),
    };
    let (mut mirrors, slots) = (mirrors.unwrap_or_default(), slots.unwrap_or_default());
    let (at, mut clients) = (Instant::now(), clients(status, before));
    if let Some(wanted) = &observer.url.volume {
        listed.retain(|it| it.name == *wanted);
        mirrors.unmirrored.retain(|it| it.name == *wanted);
        clients.retain(|client| listed.iter().any(|it| it.id == client.status.volume));
    }
    let each = listed.iter();
    let mut volumes: Vec<Volume> = each
        .map(|it| volume(it, &mirrors.mirrors, &slots, before))
        .collect();
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    if !directory {
        // Nodes of earlier releases report quotas only to a session.
        let kind = status.caller.as_ref().map(v1::CallerToken::kind);
        let with_quotas = matches!(kind, Some(TokenKind::Admin | TokenKind::Volume));
        refresh_extras(observer, &leader, &mut volumes, with_quotas).await;
        let mut buckets = observer.buckets.lock().await;
        buckets.refresh(observer, &leader, &mut volumes).await;
    }
    Ok(Contents {
        at,
        time: SystemTime::now(),
        cluster_id: status.cluster_id,
        volumes,
        clients,
        unmirrored: mirrors.unmirrored,
        proxy_groups: groups.unwrap_or_default(),
        scope,
    })
}

/// A token that is limited to a directory may not list volumes, so it must know its volume's name.
async fn volume_of_directory(
    leader: &Cluster,
    status: &v1::StatusResponse,
    before: Option<&Contents>,
    candidates: &[String],
) -> Result<Vec<v1::Volume>> {
    let known = before.iter().flat_map(|it| &it.volumes);
    let mut names: Vec<String> = known.map(|it| it.name.clone()).collect();
    names.extend(status.caller.iter().map(|it| it.volume.clone()));
    // Nodes of earlier releases do not tell the name, but they hide all other volumes.
    if names.is_empty() {
        names = candidates.to_vec();
    }
    for name in names {
        match leader.get_volume(&name).await {
            Err(ClusterError::NotFound(_)) => {}
            found => return Ok(vec![found?]),
        }
    }
    Ok(Vec::new())
}

fn proxy_group(object: v1::AdminObject) -> Option<ProxyGroup> {
    let Some(Is::ProxyGroup(group)) = object.is else {
        return None;
    };
    Some(ProxyGroup {
        name: object.name,
        members: group.addresses.len(),
    })
}

fn volume(
    record: &v1::Volume,
    mirrors: &[v1::MirrorStatus],
    slots: &[SlotStatus],
    before: Option<&Contents>,
) -> Volume {
    let info = VolumeInfo::from(record);
    let slots = slots
        .iter()
        .filter(|it| it.slot.volume == info.name && !it.slot.holds_a_dump());
    let slots = slots.map(
        |SlotStatus {
             slot,
             silent_ms,
             doing,
             ..
         }| Slot {
            name: slot.mirror.clone(),
            cluster_id: u32::from_str_radix(&slot.cluster, 16).unwrap_or(0),
            paused: slot.state == "paused",
            invalid: (slot.state == "invalid").then(|| slot.why.clone()),
            applied: slot.applied,
            complete: slot.complete,
            silent_ms: *silent_ms,
            doing: doing.as_deref().map(Doing::named),
        },
    );
    let mut volume = Volume {
        slots: slots.collect(),
        id: info.id,
        name: info.name,
        origin: heliofs_proto::lineage::origin(&info.uuid).to_owned(),
        bucket_uuid: info.uuid.clone(),
        bucket: text::redact(&info.bucket),
        second_bucket: record.second.as_ref().map(|it| text::redact(&it.bucket)),
        position: info.position,
        used_bytes: info.used_bytes,
        used_inodes: info.used_inodes,
        bytes_max: info.capacity_bytes,
        inodes_max: info.inodes,
        dirty_segments: info.dirty_segments,
        lacks_maintenance: info.lacks_maintenance,
        cipher: info.encrypt,
        trash_days: info.trash_days,
        fence_store: info.fence_store.as_deref().map(text::redact),
        fenced: info.read_only_because,
        mirror_of: record.mirror.clone(),
        replication: mirrors.iter().find(|it| it.volume == info.id).cloned(),
        buckets: Vec::new(),
        extras: Extras::default(),
    };
    let mut earlier = before.iter().flat_map(|it| &it.volumes);
    if let Some(earlier) = earlier.find(|it| it.is_same(&volume) && volume.mirror_of.is_none()) {
        volume.extras = earlier.extras.clone();
    }
    volume
}

/// Reads the quotas and backups of the volumes whose turn it is.
async fn refresh_extras(
    observer: &Observer,
    leader: &Cluster,
    all: &mut [Volume],
    with_quotas: bool,
) {
    let is_due = |it: &&mut Volume| {
        let copies = it.replication.as_ref().and_then(|it| it.copies.as_ref());
        let has_own_backup = copies.is_some_and(|it| it.backup_from.is_some());
        (it.mirror_of.is_none()
            || has_own_backup
            || matches!(it.extras.backup, BackupState::Some(_)))
            && it.extras.at.is_none_or(|at| at.elapsed() > EXTRAS_EVERY)
    };
    let due = all.iter_mut().filter(is_due).enumerate();
    let due: BTreeMap<_, _> = due.map(|(place, it)| ((it.extras.at, place), it)).collect();
    let mut each = Vec::new();
    for volume in due.into_values() {
        let target = Target {
            cluster: leader.clone(),
            url: observer.url_of(&volume.name),
            volume: volume.name.clone(),
        };
        each.push(read_extras(target, &mut volume.extras, with_quotas));
        if each.len() == EXTRAS_AT_ONCE {
            join_all(std::mem::take(&mut each)).await;
            if !observer.is_single {
                break;
            }
        }
    }
    join_all(each).await;
}

async fn read_extras(target: Target, extras: &mut Extras, with_quotas: bool) {
    let ask = v1::InspectRequest {
        volume: target.volume.clone(),
        quotas: true,
        ..v1::InspectRequest::default()
    };
    let quotas = async {
        match with_quotas {
            true => target.cluster.inspect(ask).await.map(|it| it.quotas),
            false => Ok(Vec::new()),
        }
    };
    let (quotas, backup) = tokio::join!(
        tokio::time::timeout(CALL_WITHIN, quotas),
        tokio::time::timeout(CALL_WITHIN, backup::read(&target)),
    );
    extras.has_quotas = with_quotas && matches!(quotas, Ok(Ok(_)));
    match quotas {
        Ok(Ok(quotas)) => extras.quotas = quotas,
        Ok(Err(error)) => tracing::debug!(%error, "cannot read the quotas; the earlier ones stay"),
        Err(_) => tracing::debug!("reading the quotas timed out; the earlier ones stay"),
    }
    let late = |_| BackupState::Unknown("The request timed out.".to_owned());
    extras.backup = backup.unwrap_or_else(late);
    extras.at = Some(Instant::now());
}

fn clients(leader: &v1::StatusResponse, before: Option<&Contents>) -> Vec<Client> {
    let key = |it: &v1::SessionStatus| (it.volume, it.session);
    let earlier = before.iter().flat_map(|it| &it.clients);
    let earlier: HashMap<_, _> = earlier.map(|it| (key(&it.status), it)).collect();
    let each = leader.sessions.iter().map(|status| Client {
        rates: earlier.get(&key(status)).and_then(|it| rates(it, status)),
        status: v1::SessionStatus {
            host: text::name(&status.host),
            mount_point: text::name(&status.mount_point),
            build: text::name(&status.build),
            ..status.clone()
        },
    });
    each.collect()
}

/// `None` for a client that has fallen silent, or whose counters have restarted.
fn rates(earlier: &Client, status: &v1::SessionStatus) -> Option<Rates> {
    let (then, now) = (earlier.status.activity?, status.activity?);
    if !status.connected || u128::from(status.silent_ms) > CALL_WITHIN.as_millis() {
        return None;
    }
    let seconds = match now.uptime_ms.checked_sub(then.uptime_ms)? {
        0 => return earlier.rates,
        millis => millis as f64 / 1000.0,
    };
    let rate = |now: u64, then: u64| Some(now.checked_sub(then)? as f64 / seconds);
    Some(Rates {
        read_bytes: rate(now.read_bytes, then.read_bytes)?,
        written_bytes: rate(now.written_bytes, then.written_bytes)?,
        operations: rate(now.operations, then.operations)?,
        operation_us: rate(now.operation_us, then.operation_us)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(uptime_ms: u64, written_bytes: u64) -> v1::SessionStatus {
        v1::SessionStatus {
            connected: true,
            activity: Some(v1::ClientActivity {
                uptime_ms,
                written_bytes,
                ..v1::ClientActivity::default()
            }),
            ..v1::SessionStatus::default()
        }
    }

    #[test]
    fn one_empty_node_does_not_revoke_a_token_during_an_outage() {
        let verdict = |refusing: usize| {
            let each = (0..3).map(|node| match node < refusing {
                true => Err(ClusterError::TokenRefused {
                    peer: String::new(),
                }),
                false => Ok(v1::StatusResponse::default()),
            });
            rejection_by_nodes(&each.map(|it| (String::new(), it)).collect::<Vec<_>>())
        };
        assert!(verdict(1).is_none() && verdict(2).is_some());
    }

    #[test]
    fn rates_use_the_clients_clock_and_are_unknown_after_a_restart_or_silence() {
        let mut client = Client {
            status: report(1000, 100),
            rates: None,
        };
        client.rates = rates(&client, &report(3000, 500));
        assert_eq!(client.rates.unwrap().written_bytes, 200.0);
        assert_eq!(rates(&client, &report(1000, 100)), client.rates);
        assert_eq!(rates(&client, &report(5000, 7)), None);
        let silent = v1::SessionStatus {
            silent_ms: 10_000,
            ..report(1000, 100)
        };
        assert_eq!(rates(&client, &silent), None);
    }
}
