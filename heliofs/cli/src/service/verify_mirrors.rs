//! Runs the comparison of `heliofs mirror verify` periodically on a mirror's leader.

mod history;

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use heliofs_admin::mirror::verify::{Found, Volumes};
use heliofs_proto::task::SpawnBoxed;
use heliofs_proto::v1::{MirrorComparison, MirrorOf, MirrorState, Volume};
use meta_client::Token;
use meta_server::NodeContext;
use mirror_sync::Sources;
use parking_lot::Mutex;
use prometheus::{GaugeVec, Opts, Registry};

use self::history::{History, Record};
use super::serve_metrics::encode;
use crate::show::failure::{Failure, Outcome, While};

/// Each comparison transfers all of a volume's metadata. Digests are compared continuously.
pub(crate) const INTERVAL_DEFAULT: Duration = Duration::from_secs(24 * 3600);

/// In the data directory.
const HISTORY_FILE: &str = "mirror-verify.json";

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// How long the mirror may take to reach the position at which the source is read.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(60);

/// Compares one volume at a time. It only reports: an operator decides whether to reload.
pub(crate) struct Verifier {
    node: Arc<NodeContext>,
    sources: Sources,
    /// The token of this node's own cluster.
    token: Token,
    /// In seconds.
    interval: u64,
    history: Mutex<History>,
}

fn now() -> u64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH);
    elapsed.unwrap_or_default().as_secs()
}

impl Verifier {
    /// Runs until the node stops. Returns `None` if `interval` is zero, which disables it.
    pub(crate) fn start(
        node: &Arc<NodeContext>,
        sources: Sources,
        token: Token,
        interval: Duration,
    ) -> Option<Arc<Self>> {
        if interval.is_zero() {
            return None;
        }
        let verifier = Arc::new(Self {
            node: Arc::clone(node),
            sources,
            token,
            interval: interval.as_secs().max(1),
            history: Mutex::new(history::load(&node.config.data_dir.join(HISTORY_FILE))),
        });
        let (running, cancel) = (Arc::clone(&verifier).run(), node.cancel.clone());
        node.tasks
            .spawn_boxed(cancel.run_until_cancelled_owned(running));
        Some(verifier)
    }

    async fn run(self: Arc<Self>) {
        let mut leadership = self.node.leadership.clone();
        while leadership
            .wait_for(|it| it.leading().is_some())
            .await
            .is_ok()
        {
            tokio::select! {
                biased;
                _ = leadership.wait_for(|it| it.leading().is_none()) => {}
                () = self.lead() => {}
            }
        }
    }

    async fn lead(&self) {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let mirrors = self.mirrors();
            let records = mirrors
                .iter()
                .map(|(name, _, it)| (name.clone(), it.clone()));
            let mut history: History = records.collect();
            self.remember(&history).await;
            // A stopped mirror never reaches the source's position. It becomes overdue.
            let next = mirrors
                .into_iter()
                .filter(|(_, mirror, _)| mirror.state() == MirrorState::Following)
                .min_by_key(|(_, _, record)| record.next_attempt(self.interval));
            if let Some((name, mirror, mut record)) = next
                && record.next_attempt(self.interval) <= now()
            {
                report(&name, self.compare(&name, &mirror).await, &mut record);
                history.insert(name, record);
                self.remember(&history).await;
            }
        }
    }

    /// The volumes that should follow a source, each with the record of its current load.
    fn mirrors(&self) -> Vec<(String, MirrorOf, Record)> {
        let with_record = |volume: Volume| {
            let mirror = volume
                .mirror
                .filter(|it| !it.was_handed_over() && !it.drill)?;
            let load = (volume.id, mirror.load);
            let record = match self.history.lock().get(&volume.name) {
                Some(record) if record.load == load => record.clone(),
                _ => Record {
                    load,
                    since: now(),
                    ..Record::default()
                },
            };
            Some((volume.name, mirror, record))
        };
        let volumes = self.node.state.volumes().into_iter();
        volumes.filter_map(with_record).collect()
    }

    /// Makes the results part of the mirrors' status.
    fn publish(&self, history: &History) {
        let all = history.iter().map(|(name, record)| {
            let comparison = MirrorComparison {
                completed: record.compared.unwrap_or(0),
                differing_records: record.differing,
                failures: record.failures,
                due: record.due(self.interval),
            };
            (name.clone(), comparison)
        });
        self.node.mirrors.set_comparisons(all.collect());
    }

    async fn remember(&self, history: &History) {
        self.publish(history);
        if *self.history.lock() == *history {
            return;
        }
        let (path, copy) = (
            self.node.config.data_dir.join(HISTORY_FILE),
            history.clone(),
        );
        let saved = tokio::task::spawn_blocking(move || history::save(&path, &copy)).await;
        if let Err(failure) = saved.while_("write a file").flatten() {
            let why = failure.message();
            tracing::warn!(why, "cannot store when mirrors were last verified");
        }
        self.history.lock().clone_from(history);
    }

    async fn compare(&self, name: &str, mirror: &MirrorOf) -> Outcome<Found> {
        let source = self.sources.of(name);
        let source = source.ok_or_else(|| Failure::new("this node does not follow its source"))?;
        let volumes = Volumes {
            source: &source,
            source_name: &mirror.volume,
            mirror: &super::node::client(&self.node, &self.token),
            mirror_name: name,
        };
        volumes.compare(CATCH_UP_WITHIN).await
    }

    /// The results in Prometheus' text format.
    pub(crate) fn metrics(&self) -> prometheus::Result<String> {
        let registry = Registry::new();
        let gauge = |name: &str, help: &str| {
            let gauge = GaugeVec::new(Opts::new(name, help), &["volume"])?;
            registry.register(Box::new(gauge.clone())).map(|()| gauge)
        };
        let differing = gauge(
            "heliofs_meta_mirror_verify_differing_records",
            "Records of this node that differed from the source's in its last comparison",
        )?;
        let failed = gauge(
            "heliofs_meta_mirror_verify_failed_bool",
            "1 if the last attempt to compare a mirror with its source did not complete",
        )?;
        let completed = gauge(
            "heliofs_meta_mirror_verify_completed_timestamp_seconds",
            "When the last comparison completed, in Unix time; 0 if none has",
        )?;
        let due = gauge(
            "heliofs_meta_mirror_verify_due_timestamp_seconds",
            "When the next comparison is due, in Unix time",
        )?;
        let leads = self.node.leadership.borrow().leading().is_some();
        for (name, _, record) in self.mirrors() {
            let set =
                |gauge: &GaugeVec, value: u64| gauge.with_label_values(&[&name]).set(value as f64);
            // An election does not repair this node's records, so it must not end that alert.
            set(&differing, record.differing);
            if leads {
                set(&failed, u64::from(record.failures > 0));
                set(&completed, record.compared.unwrap_or(0));
                set(&due, record.due(self.interval));
            }
        }
        Ok(encode(&registry))
    }
}

/// Logs the outcome of a comparison and enters it in `record`.
fn report(volume: &str, outcome: Outcome<Found>, record: &mut Record) {
    let found = match outcome {
        Ok(found) => found,
        Err(failure) => {
            let why = failure.message();
            tracing::warn!(volume, why, "cannot compare the mirror with its source");
            record.failures = record.failures.saturating_add(1);
            record.failed = now();
            return;
        }
    };
    match found.differences.first() {
        None => tracing::info!(
            volume,
            records = found.records,
            "the mirror matches its source"
        ),
        Some(first) => tracing::error!(
            volume,
            records = found.differ,
            first = first.record,
            "the mirror differs from its source: `heliofs mirror verify` lists the records, and \
             `heliofs mirror reload` replaces them"
        ),
    }
    record.compared = Some(now());
    record.differing = found.differ;
    record.failures = 0;
}
