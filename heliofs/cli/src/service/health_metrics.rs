//! Exports the health assessment of `heliofs status` as metrics of the leader.

use std::sync::Arc;
use std::time::Duration;

use heliofs_admin::health::model::Observation;
use heliofs_admin::health::observe::Observer;
use heliofs_admin::health::{Health, Level};
use heliofs_proto::task::SpawnBoxed;
use meta_client::{MetaUrl, Token};
use meta_server::NodeContext;
use parking_lot::Mutex;
use prometheus::{IntGauge, IntGaugeVec, Opts, Registry};

use super::serve_metrics::encode;

/// Together with the reuse of bucket checks, this shows a problem well within a minute.
const ASSESS_EVERY: Duration = Duration::from_secs(10);

/// The latest assessment, while this node leads.
#[derive(Clone, Default)]
pub(crate) struct HealthMetrics(Arc<Mutex<Option<Health>>>);

impl HealthMetrics {
    /// Assesses the cluster until the node stops. A failed poll is a problem like any other.
    pub(crate) fn start(node: &Arc<NodeContext>, token: Token) -> Self {
        let metrics = Self::default();
        let running = metrics.clone().run(Arc::clone(node), token);
        node.tasks
            .spawn_boxed(node.cancel.clone().run_until_cancelled_owned(running));
        metrics
    }

    async fn run(self, node: Arc<NodeContext>, token: Token) {
        let mut leadership = node.leadership.clone();
        while leadership
            .wait_for(|it| it.leading().is_some())
            .await
            .is_ok()
        {
            tokio::select! {
                biased;
                _ = leadership.wait_for(|it| it.leading().is_none()) => *self.0.lock() = None,
                () = self.lead(&node, &token) => {}
            }
        }
    }

    /// Returns after a poll that failed, because the node's address or token may have changed.
    async fn lead(&self, node: &NodeContext, token: &Token) {
        // The node logs a token file that cannot be read.
        let changed = token.changed().ok().flatten();
        let cluster = super::node::client(node, changed.as_ref().unwrap_or(token));
        let url = MetaUrl {
            peers: cluster.peers(),
            volume: None,
        };
        let (observer, mut seen) = (Observer::new(url, &cluster), Observation::default());
        loop {
            seen = observer.poll(&seen, &[]).await;
            *self.0.lock() = Some(Health::of_cluster(&cluster, seen.clone()));
            tokio::time::sleep(ASSESS_EVERY).await;
            if !seen.is_live() {
                return;
            }
        }
    }

    /// The metrics in Prometheus' text format.
    pub(crate) fn text(&self) -> prometheus::Result<String> {
        let Some(health) = self.0.lock().clone() else {
            return Ok(String::new());
        };
        let healthy = IntGauge::new(
            "heliofs_meta_healthy_bool",
            "1 while the leader's health assessment finds nothing worse than a notice",
        )?;
        healthy.set(health.healthy.into());
        let problems = Opts::new(
            "heliofs_meta_problems_count",
            "Problems that the leader's health assessment finds; `heliofs status` describes them",
        );
        let problems = IntGaugeVec::new(problems, &["volume", "kind", "level"])?;
        // One series always exists, so that a sum is 0 instead of absent.
        problems
            .with_label_values(&["", "cluster", Level::Critical.name()])
            .set(0);
        for problem in &health.problems {
            let volume = problem.volume.as_deref().unwrap_or_default();
            problems
                .with_label_values(&[volume, problem.kind, problem.level.name()])
                .inc();
        }
        let registry = Registry::new();
        registry.register(Box::new(healthy))?;
        registry.register(Box::new(problems))?;
        Ok(encode(&registry))
    }
}
