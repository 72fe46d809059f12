//! Prometheus metrics of a node, and whether it can serve. The command shows both over HTTP.

mod backups;
mod cluster;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::ids::VolumeId;
use heliofs_proto::task::SpawnBoxed;
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use prometheus::core::Collector;
use prometheus::{
    GaugeVec, Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, Opts, Registry,
    TextEncoder, exponential_buckets,
};

use crate::backup::Board;
use crate::context::NodeContext;
use crate::mirrors::MirrorBoard;
use crate::observer::{AppliedItem, ApplyObserver};
use crate::raft::admin::RaftAdmin;
use crate::read_gate::RoundCounts;
use crate::sessions::hub::Hub;
use crate::store::{LogStore, State};

/// A node is ready while at most this many committed entries wait to be applied: a second's worth under load.
const APPLY_LAG_MAX: u64 = 10_000;

/// All metrics of a node.
pub struct Metrics {
    registry: Registry,
    commands: IntCounterVec,
    group_commands: Histogram,
    apply_seconds: Histogram,
    read_round_seconds: Histogram,
    read_rounds_failed: IntCounter,
    sessions: IntGauge,
    connected: IntGauge,
    opens: IntGauge,
    told: IntGauge,
    inline_stored: IntGauge,
    inline_granted: IntGauge,
    inline_spent: IntCounter,
    log_bytes: IntGauge,
    applied: IntGauge,
    committed: IntGauge,
    last_log: IntGauge,
    flushed: IntGauge,
    term: IntGauge,
    cluster_id: IntGauge,
    leads: IntGauge,
    has_quorum: IntGauge,
    ready: IntGauge,
    disk_free: IntGauge,
    mirror_lag_seconds: GaugeVec,
    mirror_lag_entries: GaugeVec,
    scrapes: IntCounter,
    backups: Board,
    pub(crate) bucket_checker: crate::buckets::Installed,
    /// Held from a look to its text: the volumes are put in anew.
    looking: Mutex<()>,
}

fn register<C: Collector + Clone + 'static>(registry: &Registry, made: prometheus::Result<C>) -> C {
    let metric = made.expect("the name is a valid metric name");
    registry
        .register(Box::new(metric.clone()))
        .expect("the name is registered once");
    metric
}

impl Metrics {
    /// All zero.
    pub fn new() -> Arc<Self> {
        let registry = Registry::new();
        let gauge = |name, help| register(&registry, IntGauge::new(name, help));
        let counter = |name, help| register(&registry, IntCounter::new(name, help));
        let by_volume =
            |name, help| register(&registry, GaugeVec::new(Opts::new(name, help), &["volume"]));
        // Each bucket is twice the one before.
        let histogram = |name, help, first, count| {
            let buckets =
                exponential_buckets(first, 2.0, count).expect("start and factor are positive");
            let options = HistogramOpts::new(name, help).buckets(buckets);
            register(&registry, Histogram::with_opts(options))
        };
        // Times from 50 µs, less than one synced write, to 3 s, more than an election.
        let seconds = |name, help| histogram(name, help, 50e-6, 17);
        let commands = Opts::new("heliofs_meta_commands_total", "Replicated commands applied");
        Arc::new(Self {
            commands: register(&registry, IntCounterVec::new(commands, &["outcome"])),
            group_commands: histogram(
                "heliofs_meta_apply_group_commands",
                "Commands applied and written in one batch",
                1.0,
                11, // Up to 1,024.
            ),
            apply_seconds: seconds(
                "heliofs_meta_apply_seconds",
                "Time to apply and write one batch of log entries",
            ),
            read_round_seconds: seconds(
                "heliofs_meta_read_index_seconds",
                "Duration of one read-index round, which makes waiting reads linearizable",
            ),
            read_rounds_failed: counter(
                "heliofs_meta_read_index_failed_total",
                "Read-index rounds that found no leader or no quorum",
            ),
            sessions: gauge(
                "heliofs_meta_sessions_count",
                "Client sessions; reported by the leader",
            ),
            connected: gauge(
                "heliofs_meta_streams_count",
                "Client sessions connected to this node",
            ),
            opens: gauge("heliofs_meta_opens_count", "Inodes held open by sessions"),
            told: gauge(
                "heliofs_meta_interest_inodes",
                "Inodes that clients may have cached and get invalidations for",
            ),
            inline_stored: gauge(
                "heliofs_meta_inline_stored_bytes",
                "Inline data that waits to be moved to a bucket; reported by the leader",
            ),
            inline_granted: gauge(
                "heliofs_meta_inline_granted_bytes",
                "Allowance for inline data that clients have not spent; reported by the leader",
            ),
            inline_spent: counter(
                "heliofs_meta_inline_spent_bytes_total",
                "Allowance for inline data that clients spent while this node was the leader",
            ),
            log_bytes: gauge(
                "heliofs_meta_log_bytes",
                "Approximate size of the retained Raft log",
            ),
            applied: gauge(
                "heliofs_meta_applied_index",
                "Index of the last applied log entry",
            ),
            committed: gauge(
                "heliofs_meta_committed_index",
                "Index of the last committed log entry",
            ),
            last_log: gauge("heliofs_meta_last_log_index", "Index of the last log entry"),
            flushed: gauge(
                "heliofs_meta_flushed_index",
                "Index of the last log entry that is durable in the state database",
            ),
            term: gauge("heliofs_meta_term_number", "Current Raft term"),
            cluster_id: gauge(
                "heliofs_meta_cluster_id_number",
                "ID of the cluster that this node belongs to; 0 until it has joined one",
            ),
            leads: gauge(
                "heliofs_meta_leader_bool",
                "1 while this node is the leader and has a quorum",
            ),
            has_quorum: gauge(
                "heliofs_meta_quorum_bool",
                "1 while this node is a leader with a quorum, or is caught up with one",
            ),
            ready: gauge(
                "heliofs_meta_ready_bool",
                "1 while /ready responds with 200",
            ),
            disk_free: gauge(
                "heliofs_meta_disk_free_bytes",
                "Free space on the disk that holds the data directory",
            ),
            mirror_lag_seconds: by_volume(
                "heliofs_meta_mirror_lag_seconds",
                "Replication lag of a mirrored volume; reported by the mirror's leader",
            ),
            mirror_lag_entries: by_volume(
                "heliofs_meta_mirror_lag_entries",
                "Known changes at the source that a mirrored volume has not applied yet",
            ),
            scrapes: counter(
                "heliofs_meta_scrapes_total",
                "Scrapes of this node's metrics",
            ),
            backups: Board::default(),
            bucket_checker: Arc::default(),
            looking: Mutex::default(),
            registry,
        })
    }

    /// Starts the probe that readiness depends on, and exports the metrics of calls to peers.
    pub(crate) fn watch_quorum(&self, node: &NodeContext) {
        let failed_votes = node.raft.dialer.failed_votes.total.clone();
        register(&self.registry, Ok(failed_votes));
        let snapshots = node.raft.dialer.snapshot_bytes.clone();
        register(&self.registry, Ok(snapshots.sent));
        register(&self.registry, Ok(snapshots.reused));
        let (reads, leadership) = (node.reads.clone(), node.leadership.clone());
        let probe = node.raft.quorum.clone();
        node.tasks
            .spawn_boxed(probe.run(reads, leadership, node.cancel.clone()));
    }

    /// Where the writer of backups reports.
    pub(crate) fn backups(&self) -> &Board {
        &self.backups
    }

    /// What the read gate counts in.
    pub(crate) fn rounds(&self) -> RoundCounts {
        RoundCounts {
            seconds: self.read_round_seconds.clone(),
            failed: self.read_rounds_failed.clone(),
        }
    }

    /// What the apply task calls.
    pub fn observer(self: &Arc<Self>) -> Arc<dyn ApplyObserver> {
        self.clone()
    }
}

impl ApplyObserver for Metrics {
    fn applied(&self, items: &[AppliedItem<'_>]) {
        self.group_commands.observe(items.len() as f64);
        let refused = items.iter().filter(|item| item.reply.error != 0).count();
        self.commands
            .with_label_values(&["refused"])
            .inc_by(refused as u64);
        self.commands
            .with_label_values(&["done"])
            .inc_by((items.len() - refused) as u64);
    }

    fn took(&self, spent: Duration) {
        self.apply_seconds.observe(spent.as_secs_f64());
    }

    fn reset(&self) {}
}

/// What a node shows of itself.
#[derive(Clone)]
pub struct Shown {
    /// Counted as things happen.
    pub metrics: Arc<Metrics>,
    /// Looked at when asked.
    pub hub: Hub,
    /// Looked at when asked.
    pub raft: RaftAdmin,
    /// Looked at when asked.
    pub log: LogStore,
    /// Looked at when asked.
    pub mirrors: MirrorBoard,
    /// Looked at when asked.
    pub state: State,
    /// Whose disk is looked at when asked.
    pub data_dir: PathBuf,
}

impl Shown {
    fn look(&self) {
        let metrics = &self.metrics;
        let status = self.raft.status();
        let set =
            |gauge: &IntGauge, value: u64| gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        set(&metrics.applied, status.applied_index);
        set(&metrics.committed, status.committed_index);
        set(&metrics.last_log, status.last_log_index);
        set(&metrics.flushed, status.flushed_index);
        set(&metrics.term, status.term);
        set(&metrics.cluster_id, status.cluster_id.into());
        let leads = status.role == "leader";
        let has_quorum = self.raft.quorum_problem().is_none();
        set(&metrics.leads, u64::from(leads && has_quorum));
        set(&metrics.has_quorum, u64::from(has_quorum));
        set(&metrics.ready, u64::from(self.not_ready().is_none()));
        set(&metrics.log_bytes, self.log.bytes());
        let (mut sessions, mut connected, mut opens, mut told) = (0, 0, 0, 0);
        for volume in self.hub.volumes() {
            let sizes = volume.soft().sizes();
            sessions += sizes.sessions;
            connected += sizes.streams;
            opens += sizes.opens;
            told += sizes.told;
        }
        set(&metrics.sessions, sessions as u64);
        set(&metrics.connected, connected as u64);
        set(&metrics.opens, opens as u64);
        set(&metrics.told, told as u64);
        let inline = self.hub.inline_usage();
        set(
            &metrics.inline_stored,
            if leads { inline.stored } else { 0 },
        );
        set(&metrics.inline_granted, inline.granted);
        let uncounted = inline.spent.saturating_sub(metrics.inline_spent.get());
        metrics.inline_spent.inc_by(uncounted);
        // Of a disk that can't be looked at, the last word stays.
        if let Ok(disk) = statvfs(&self.data_dir) {
            let free = disk.blocks_available().saturating_mul(disk.fragment_size());
            set(&metrics.disk_free, free);
        }
        metrics.mirror_lag_seconds.reset();
        metrics.mirror_lag_entries.reset();
        for volume in self.state.volumes() {
            let follows = volume
                .mirror
                .is_some_and(|mirror| !mirror.was_handed_over());
            let told = self.mirrors.status(VolumeId(volume.id));
            let Some(mirror) = told.filter(|_| follows) else {
                continue;
            };
            let volume = [volume.name.as_str()];
            let (seconds, entries) = (mirror.lag_ms as f64 / 1000.0, mirror.lag_entries as f64);
            let lag = metrics.mirror_lag_seconds.with_label_values(&volume);
            lag.set(seconds);
            let lag = metrics.mirror_lag_entries.with_label_values(&volume);
            lag.set(entries);
        }
        metrics.scrapes.inc();
    }

    /// All metrics in Prometheus' text format.
    pub fn text(&self) -> Result<String, prometheus::Error> {
        let _looking = self.metrics.looking.lock();
        self.look();
        let mut families = self.metrics.registry.gather();
        if self.metrics.leads.get() == 1 {
            families.extend(cluster::gather(&self.state, &self.mirrors));
            families.extend(backups::gather(&self.state, &self.metrics.backups));
        }
        TextEncoder::new().encode_to_string(&families)
    }

    /// Why clients should not be sent here; `None`: they may.
    pub fn not_ready(&self) -> Option<String> {
        let status = self.raft.status();
        if !status.fatal.is_empty() {
            return Some(format!("stopped: {}", status.fatal));
        }
        if status.cluster_id == 0 {
            return Some("not part of a formed cluster".to_owned());
        }
        if status.leader == 0 {
            return Some("no leader is known".to_owned());
        }
        if meta_transport::tls::Status::serves_expired_certificate() {
            return Some("its TLS certificate has expired or is not valid yet".to_owned());
        }
        if let Some(problem) = self.raft.quorum_problem() {
            return Some(problem.to_owned());
        }
        let behind = status.committed_index.saturating_sub(status.applied_index);
        (behind > APPLY_LAG_MAX)
            .then(|| format!("{behind} committed entries are waiting to be applied"))
    }
}
