//! What needs an operator's attention, each with commands. The thresholds are those of the alerts.
//!
//! These rules use no I/O and no clock.

mod buckets;
mod mirrors;
mod times;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use heliofs_backup::lineage::Standing;
use heliofs_proto::limits::MIRROR_SILENT_AFTER;
use heliofs_proto::v1::QuotaKind;

use crate::health::deployment::{Deployment, Mirror, Region};
use crate::health::model::{BackupState, Client, Node, Reach, Volume, share};
use crate::health::{Command, Level, Problem, Subject, text};

const ENTRIES_BEHIND_MAX: u64 = 10_000;
const NODE_SILENT_MAX_MS: u64 = 5000;
const CLIENT_SILENT_MAX_MS: u64 = 10_000;
pub const UNFLUSHED_MAX: Duration = Duration::from_secs(120);
pub const RECOVERY_POINT_MAX: Duration = Duration::from_secs(15 * 60);

impl Problem {
    fn detail(&mut self, sentences: impl Into<String>) -> &mut Self {
        self.detail = sentences.into();
        self
    }

    fn symptom_of(&mut self, region: &Region) -> &mut Self {
        self.symptom_of = Some(region.name.clone());
        self
    }

    fn run(&mut self, purpose: &'static str, arguments: String) -> &mut Self {
        self.commands.push(Command::new(purpose, arguments));
        self
    }
}

/// The problems so far, and what the next ones are about.
#[derive(Default)]
struct List {
    problems: Vec<Problem>,
    subject: Subject,
    region: String,
    volume: Option<String>,
    staleness: Option<String>,
}

impl List {
    fn add(&mut self, level: Level, kind: &'static str, title: String) -> &mut Problem {
        self.problems.push(Problem {
            level,
            kind,
            title,
            detail: String::new(),
            commands: Vec::new(),
            subject: self.subject,
            region: self.region.clone(),
            volume: self.volume.clone(),
            staleness: self.staleness.clone(),
            symptom_of: None,
        });
        self.problems.last_mut().expect("one was just added")
    }
}

/// How full a limit is, as a level.
pub fn fullness(share: f64) -> Level {
    match share {
        0.99.. => Level::Critical,
        0.9.. => Level::Warning,
        _ => Level::Ok,
    }
}

/// The most severe first.
pub fn find<X>(all: &Deployment<X>) -> Vec<Problem> {
    let all = &all.detached();
    let mut list = List::default();
    for region in &all.regions {
        (list.subject, list.volume, list.staleness) = (Subject::Cluster, None, None);
        list.region.clone_from(&region.name);
        cluster(&mut list, all, region);
        let Some(now) = region.contents().map(|it| it.time) else {
            continue;
        };
        list.staleness = region.staleness();
        unmirrored(&mut list, region);
        for volume in region.volumes() {
            (list.subject, list.volume) = (Subject::Volume, Some(volume.name.clone()));
            role(&mut list, all, region, volume);
            buckets::find(&mut list, region, volume, now);
            if volume.mirror_of.is_none() && all.successor(region, volume).is_none() {
                limits(&mut list, region, volume);
                backup(&mut list, region, volume);
                slots(&mut list, region, volume);
                maintenance(&mut list, region, volume);
            }
            if let Some(status) = &volume.replication {
                if let Some(mirror) = all.mirror(region, volume) {
                    list.subject = Subject::Mirror;
                    mirrors::replication(&mut list, &mirror, status);
                    mirrors::comparison(&mut list, &mirror, status, now);
                    if matches!(volume.extras.backup, BackupState::Some(_)) {
                        backup(&mut list, region, volume);
                        mirrors::backup_of_chain(&mut list, &mirror, status);
                    }
                }
                mirrors::copies(&mut list, region, volume, status);
            }
        }
        list.subject = Subject::Client;
        for one in region.clients() {
            let volume = region
                .volumes()
                .iter()
                .find(|it| it.id == one.status.volume);
            list.volume = volume.map(|it| it.name.clone());
            client(&mut list, region, one);
        }
    }
    list.problems.sort_by_key(|it| Reverse(it.level));
    list.problems
}

fn cluster(list: &mut List, all: &Deployment, region: &Region) {
    let (name, meta) = (&region.name, region.meta());
    let advice = match &region.seen.reach {
        Reach::Live | Reach::Connecting => None,
        Reach::Rejected(why) => Some((why, "Check the token file.")),
        Reach::Unreachable(why) => Some((why, "It may be down, or only partitioned from here.")),
        Reach::NoLeader(why) => Some((why, "It may have lost its quorum, or be overloaded.")),
    };
    if let Some((why, advice)) = advice {
        let problem = list.add(
            Level::Critical,
            "cluster",
            format!("{} {}", region.subject(), region.outage()),
        );
        problem.detail(format!("{why} {advice} {}", region.data_age()));
        problem.run("Check the nodes", format!("raft status {meta}"));
        let is_standby = |it: &Mirror| {
            it.source.is_some_and(|source| source.index == region.index)
                && it.region.seen.is_live()
                && it.is_promotable()
        };
        if let Some(mirror) = all.mirrors().into_iter().find(is_standby) {
            problem.run(
                "If it is lost, rehearse the failover",
                mirror.forced_dry_run(),
            );
        }
    }
    if !matches!(region.seen.reach, Reach::Unreachable(_)) {
        membership(list, region);
        for one in region.seen.nodes.iter() {
            node(list, region, one);
        }
    }
    let builds = region.seen.nodes.iter().map(|it| it.build.as_str());
    let builds: BTreeSet<&str> = builds.filter(|it| !it.is_empty()).collect();
    if builds.len() > 1 {
        let title = format!("The nodes of {name} run different releases");
        let builds = Vec::from_iter(builds).join(" and ");
        list.add(Level::Notice, "releases", title)
            .detail(format!("They run {builds}. Finish the rolling upgrade."))
            .run("See which", format!("raft status {meta} --json"));
    }
}

/// Problems of which nodes form the cluster.
fn membership(list: &mut List, region: &Region) {
    let nodes = &region.seen.nodes;
    let mut clusters: BTreeMap<u32, Vec<&str>> = BTreeMap::new();
    for node in nodes.iter() {
        if let Some(id) = node.cluster_id {
            clusters.entry(id).or_default().push(&node.address);
        }
    }
    if clusters.len() > 1 {
        let title = format!("The nodes belong to {} separate clusters", clusters.len());
        let each = clusters
            .iter()
            .map(|(id, nodes)| format!("Cluster {id:08x} has {}.", nodes.join(", ")));
        let problem = list.add(Level::Critical, "separate-clusters", title);
        problem.detail(format!(
            "{} They do not replicate to each other, and a client may reach any of them. Only the \
             first node of a cluster may be started with --init. Keep the cluster that has your \
             volumes, start the other nodes with new data directories and without --init, and add \
             them with `heliofs raft add`.",
            Vec::from_iter(each).join(" ")
        ));
        for nodes in clusters.values() {
            let url = text::quote(&format!("helio://{}", nodes.join(",")));
            problem.run("List the volumes of one", format!("status {url}"));
        }
    }
    let responding = nodes.iter().filter(|it| it.error.is_none()).count();
    if responding > 0 && responding * 2 <= nodes.len() {
        let title = format!(
            "In {}, only {responding} of {} nodes respond",
            region.name,
            nodes.len()
        );
        list.add(Level::Warning, "minority", title)
            .symptom_of(region)
            .detail("Start the others.")
            .run(
                "If their disks are permanently lost",
                "raft recover --help".to_owned(),
            );
    }
}

fn node(list: &mut List, region: &Region, node: &Node) {
    let meta = region.meta();
    let who = match node.id {
        Some(id) => format!("Node {id} of {}", region.name),
        None => format!("The node {} of {}", node.address, region.name),
    };
    let remove = |problem: &mut Problem, purpose| {
        if let Some(id) = node.id {
            problem.run(purpose, format!("raft remove {meta} {id}"));
        }
    };
    if let Some(error) = &node.error {
        let problem = list.add(Level::Warning, "node", format!("{who} does not respond"));
        problem.symptom_of(region);
        problem.detail(format!("{}: {}", node.address, text::sentence(error)));
        problem.commands.push(Command {
            purpose: "Start it on its host",
            line: "systemctl start heliofs-meta@node".to_owned(),
        });
        remove(problem, "Only if its disk is lost");
    } else if let Some(why) = &node.fatal {
        let problem = list.add(Level::Critical, "node", format!("{who} has stopped"));
        remove(
            problem.detail(text::sentence(why)),
            "If its data is damaged, replace it",
        );
    } else if node.role == "unformed" {
        let (id, address) = (node.id.unwrap_or_default(), text::quote(&node.address));
        list.add(Level::Warning, "node", format!("{who} is not a member"))
            .detail("It has not joined a cluster, so it has no copy of the metadata.")
            .run(
                "Once the cluster has a leader, add it",
                format!("raft add {meta} {id} {address}"),
            );
    } else if node.silent_ms > NODE_SILENT_MAX_MS {
        let silence = text::millis(node.silent_ms);
        list.add(
            Level::Warning,
            "node",
            format!("{who} is partitioned from its leader"),
        )
        .symptom_of(region)
        .detail(format!("The leader has not heard from it for {silence}."))
        .run(
            "After you repair the network",
            format!("raft status {meta}"),
        );
    } else if node.entries_behind > ENTRIES_BEHIND_MAX {
        let entries = text::number(node.entries_behind);
        list.add(Level::Warning, "node", format!("{who} is behind"))
            .detail(format!("It has yet to apply {entries} log entries."))
            .run("Watch it catch up", format!("raft status {meta}"));
    } else if node.lacks_commits {
        let problem = list.add(Level::Warning, "node", format!("{who} is behind"));
        problem
            .detail("It lacks committed log entries, so it cannot stand in for another node.")
            .run("Watch it catch up", format!("raft status {meta}"));
        remove(problem, "If it does not, check its disk, or replace it");
    } else if node.role == "learner" {
        let (id, address) = (node.id.unwrap_or_default(), text::quote(&node.address));
        list.add(Level::Warning, "node", format!("{who} does not vote"))
            .detail("It cannot stand in for another node until it has been added in full.")
            .run(
                "Finish adding it",
                format!("raft add {meta} {id} {address}"),
            );
    }
    times::find(list, region, node, &who);
    if node.disk_nearly_full {
        list.add(
            Level::Critical,
            "disk",
            format!("{who} has a nearly full disk"),
        )
        .detail("Free space on the disk of its data directory, or enlarge it.")
        .run("Compact its database", format!("raft compact {meta}"));
    }
    if !node.corrupt.is_empty() {
        let problem = list.add(
            Level::Critical,
            "corrupt",
            format!("{who} has corrupt metadata"),
        );
        let volumes = node.corrupt.join(", ");
        remove(
            problem.detail(format!("It affects {volumes}.")),
            "Replace the node",
        );
    }
}

fn unmirrored(list: &mut List, region: &Region) {
    for missing in region.contents().iter().flat_map(|it| &it.unmirrored) {
        let title = match missing.name.as_str() {
            "" => format!("{} cannot list the volumes of its source", region.subject()),
            name => format!("{name} is not mirrored in {}", region.name),
        };
        list.add(Level::Critical, "unmirrored", title)
            .detail(text::sentence(&missing.why))
            .run("Check it", format!("mirror status {}", region.meta()));
    }
}

/// Problems of who writes the volume.
fn role(list: &mut List, all: &Deployment, region: &Region, volume: &Volume) {
    let (name, place, meta) = (&volume.name, &region.name, region.meta_of(volume));
    let rejoin = |of: &str| format!("mirror rejoin {meta} --of {of}");
    let demoted = volume
        .mirror_of
        .as_ref()
        .filter(|it| it.was_handed_over() && !it.drill);
    if let Some(of) = demoted.filter(|it| !it.demotion_reason.is_empty() || it.source.is_empty()) {
        let title = format!("{name} in {place} is read-only and follows no source");
        let problem = list.add(Level::Critical, "demoted", title);
        problem.detail(match of.demotion_reason.as_str() {
            "" => "An unknown cluster has taken the volume over.".to_owned(),
            reason => text::sentence(reason),
        });
        if Standing::says_behind(&of.demotion_reason) {
            problem.run(
                "Roll it forward",
                format!("backup recover {meta} --in-place"),
            );
        }
        // An address from the bucket is never suggested, because the command sends a token there.
        problem.run(
            "If another cluster writes it now, follow that one",
            rejoin("SOURCE"),
        );
    } else if let Some(of) = demoted {
        let successor = all.at(&of.source, region);
        let successor = successor.map_or_else(|| text::redact(&of.source), |it| it.name.clone());
        let title = format!("{name} in {place} is a former source and follows nothing");
        list.add(Level::Warning, "former-source", title)
            .detail(format!("It was handed over to {successor}, so it is read-only, and it is no standby until it rejoins."))
            .run("Make it a mirror", rejoin(&text::quote(&of.source)));
    } else if volume.mirror_of.is_none()
        && let Some((other, copy)) = all.successor(region, volume)
    {
        let (level, title) = match region.seen.is_live() && volume.fenced.is_none() {
            true => (
                Level::Critical,
                format!("Two regions accept writes to {name}"),
            ),
            false => (
                Level::Warning,
                format!("{name} has moved from {place} to {}", other.name),
            ),
        };
        list.add(level, "superseded", title)
            .detail(format!(
                "{} continues it in epoch {}. Changes that only {place} has will not be merged.",
                other.name, copy.position.epoch.0
            ))
            .run(
                "Make the former source a mirror",
                rejoin(&other.meta_of(copy)),
            );
    } else if let Some((other, copy)) = all.copies(region, volume).find(|(other, copy)| {
        let writes = |it: &Volume| it.mirror_of.is_none() && it.fenced.is_none();
        let is_same_epoch = copy.position.epoch == volume.position.epoch;
        writes(volume) && writes(copy) && is_same_epoch && region.index < other.index
    }) {
        let title = format!("Two regions accept writes to {name}");
        list.add(Level::Critical, "superseded", title)
            .detail(format!(
                "{place} and {} both write it in epoch {}. Stop the clients of one of them. Its \
                 changes will not be merged.",
                other.name, copy.position.epoch.0
            ))
            .run(
                "To give up the first of the two",
                rejoin(&other.meta_of(copy)) + " --force",
            );
    } else if let Some(why) = &volume.fenced {
        list.add(
            Level::Critical,
            "fenced",
            format!("{name} in {place} is fenced and read-only"),
        )
        .detail(text::sentence(why))
        .run("Check the fence store", format!("config {meta}"));
    }
}

fn limits(list: &mut List, region: &Region, volume: &Volume) {
    let (name, meta) = (&volume.name, region.meta_of(volume));
    let bytes = (
        "capacity",
        "--capacity SIZE",
        text::size as fn(u64) -> String,
    );
    let inodes = (
        "inode limit",
        "--inodes N",
        text::number as fn(u64) -> String,
    );
    let mut check = |who: &str, raise: &dyn Fn(&str) -> String, used: [u64; 2], max: [u64; 2]| {
        for (((limit, flag, show), used), max) in [bytes, inodes].into_iter().zip(used).zip(max) {
            let share = share(used, max).unwrap_or(0.0);
            if fullness(share) != Level::Ok {
                let title = format!("{who} uses {:.0}% of its {limit}", (share * 100.0).floor());
                list.add(fullness(share), "limit", title)
                    .detail(format!("It uses {} of {}.", show(used), show(max)))
                    .run("Raise the limit", raise(flag));
            }
        }
    };
    check(
        &format!("{name} in {}", region.name),
        &|flag| format!("config {meta} {flag}"),
        [volume.used_bytes, volume.used_inodes],
        [volume.bytes_max, volume.inodes_max],
    );
    for quota in &volume.extras.quotas {
        let (who, subject) = match quota.kind() {
            QuotaKind::User => (format!("User {}", quota.id), format!("--uid {}", quota.id)),
            QuotaKind::Group => (format!("Group {}", quota.id), format!("--gid {}", quota.id)),
            _ => ("A directory".to_owned(), "--path DIR".to_owned()),
        };
        check(
            &format!("{who} in {name}"),
            &|flag| format!("quota set {meta} {subject} {flag}"),
            [quota.used_bytes, quota.used_inodes],
            [quota.bytes_max, quota.inodes_max],
        );
    }
}

fn backup(list: &mut List, region: &Region, volume: &Volume) {
    let (name, meta) = (&volume.name, region.meta_of(volume));
    let backup = match &volume.extras.backup {
        BackupState::NotRead | BackupState::Unknown(_) => return,
        BackupState::None => {
            let title = format!("{name} in {} has no backup", region.name);
            list.add(Level::Notice, "no-backup", title)
                .detail("A backup can restore an earlier moment. A mirror without one repeats every mistake.")
                .run("Create one", format!("backup create {meta}"));
            return;
        }
        BackupState::Some(backup) => backup,
    };
    let title = match backup.age {
        Some(age) if age > RECOVERY_POINT_MAX => Some(format!(
            "The recovery point of {name} is {} old",
            text::span(age)
        )),
        _ if backup.problem.is_some() => Some(format!("The backup of {name} has a problem")),
        None => Some(format!("The backup of {name} has no recovery point yet")),
        Some(_) => None,
    };
    if let Some(title) = title {
        let why = backup
            .problem
            .as_deref()
            .unwrap_or("recent changes cannot be restored");
        let problem = list.add(Level::Warning, "backup", title);
        problem
            .detail(text::sentence(why))
            .run("See why", format!("backup status {meta}"));
        if backup.is_full {
            problem.detail += " Removing files frees no space meanwhile, because the backup retains the \
                               data of the last moment that it can restore.";
            problem.run(
                "Only if you cannot enlarge the bucket, give up the backup to free that space",
                format!("backup rm {meta}"),
            );
        }
    }
    if let Some((_, Some(error))) = &backup.verification {
        let title = format!("The backup of {name} failed its verification");
        list.add(Level::Critical, "backup-verification", title)
            .detail(text::sentence(error))
            .run("Verify it again", format!("backup verify {meta}"));
    }
}

fn maintenance(list: &mut List, region: &Region, volume: &Volume) {
    if volume.lacks_maintenance {
        let (name, meta) = (&volume.name, region.meta_of(volume));
        let title = format!(
            "Nobody deletes the unused objects of {name} in {}",
            region.name
        );
        list.add(Level::Notice, "maintenance", title)
            .detail(
                "No client runs background jobs, so the bucket keeps growing. Keep a writable mount \
                 or gateway running without --no-bgjob, or run these commands regularly.",
            )
            .run("Compact", format!("compact {meta}"))
            .run("Delete the objects", format!("gc {meta} --delete"));
    }
}

fn slots(list: &mut List, region: &Region, volume: &Volume) {
    for slot in &volume.slots {
        let who = format!(
            "The slot {} of {} in {}",
            slot.name, volume.name, region.name
        );
        let arguments = format!(
            "{} {} {}",
            region.meta(),
            text::quote(&volume.name),
            text::quote(&slot.name)
        );
        let delete = format!("mirror delete {arguments}");
        let is_silent = Duration::from_millis(slot.silent_ms) > MIRROR_SILENT_AFTER;
        if let Some(why) = &slot.invalid {
            let why = text::sentence(why);
            list.add(Level::Warning, "slot", format!("{who} is invalid"))
                .detail(format!(
                    "{why} Its mirror reloads when it returns, unless it waits for `mirror reload`."
                ))
                .run("If the mirror is gone for good", delete);
        } else if slot.paused {
            list.add(Level::Warning, "slot", format!("{who} is paused"))
                .detail("Its mirror receives no changes.")
                .run("Resume it", format!("mirror resume {arguments}"));
        } else if let Some(doing) = slot.doing.filter(|it| it.is_blocked() || is_silent) {
            list.add(Level::Warning, "slot", format!("{who} does not advance"))
                .detail(format!("Its mirror shows `{doing}`."))
                .run("See why", "status MIRROR".to_owned());
        } else if is_silent {
            let silence = text::millis(slot.silent_ms);
            list.add(Level::Warning, "slot", format!("{who} is silent"))
                .detail(format!("Its mirror last reported {silence} ago. The slot retains log and deleted objects."))
                .run("If the mirror is gone for good", delete);
        }
    }
}

fn client(list: &mut List, region: &Region, client: &Client) {
    let status = &client.status;
    if let Some((bytes, age)) = client.unflushed().filter(|it| it.1 > UNFLUSHED_MAX) {
        let title = format!("{} has not flushed for {}", client.label(), text::span(age));
        let problem = list.add(Level::Critical, "unflushed", title);
        problem.detail(format!(
            "{} exists only on that host. Its log says why the bucket or the cluster does not take it.",
            text::size(bytes)
        ));
        // Anything else could be read as an option.
        match status.mount_point.starts_with('/') {
            true => problem.run(
                "Watch it on that host",
                format!("stats {}", text::quote(&status.mount_point)),
            ),
            false => problem.run("Check the cluster", format!("status {}", region.meta())),
        };
    } else if status.silent_ms > CLIENT_SILENT_MAX_MS
        && client.may_keep_data()
        && !client.has_exited()
    {
        let silence = text::millis(status.silent_ms);
        list.add(
            Level::Warning,
            "client",
            format!("{} is silent", client.label()),
        )
        .detail(format!(
            "{} has not heard from it for {silence}. Its session and locks will expire.",
            region.subject()
        ))
        .run(
            "Check the cluster from that host",
            format!("status {}", region.meta()),
        );
    }
}
