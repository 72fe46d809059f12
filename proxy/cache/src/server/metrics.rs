//! What a member counts. What it reads from buckets, `heliofs_blockstore_get_bytes_total` says.

use prometheus::{Histogram, HistogramOpts, IntCounter, IntGauge, IntGaugeVec, Opts, Registry};

/// Names: `heliofs_proxy_<name>`.
#[derive(Clone, Debug)]
pub(super) struct Metrics {
    /// Bytes answered from disk.
    pub(super) hit_bytes: IntCounter,
    /// Bytes answered while they came from the bucket.
    pub(super) passed_bytes: IntCounter,
    pub(super) requests: IntCounter,
    pub(super) refused: IntCounter,
    pub(super) fetches: IntCounter,
    pub(super) fetch_seconds: Histogram,
    pub(super) unsound: IntCounter,
    pub(super) evictions: IntCounter,
    pub(super) disk_bytes: IntGauge,
    pub(super) disk_full: IntGauge,
    pub(super) dirty_bytes: IntGauge,
    pub(super) dirty_seconds: IntGauge,
    pub(super) uploaded_bytes: IntCounter,
    pub(super) writeback: IntGaugeVec,
}

impl Metrics {
    pub(super) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let counter = |name: &str, help: &str| {
            let counter = IntCounter::new(format!("heliofs_proxy_{name}"), help)?;
            registry.register(Box::new(counter.clone()))?;
            Ok::<_, prometheus::Error>(counter)
        };
        let gauge = |name: &str, help: &str| {
            let gauge = IntGauge::new(format!("heliofs_proxy_{name}"), help)?;
            registry.register(Box::new(gauge.clone()))?;
            Ok::<_, prometheus::Error>(gauge)
        };
        let fetch_seconds = Histogram::with_opts(
            HistogramOpts::new(
                "heliofs_proxy_fetch_seconds",
                "Time until a range was there as a whole",
            )
            .buckets(prometheus::exponential_buckets(0.005, 2.0, 14)?),
        )?;
        registry.register(Box::new(fetch_seconds.clone()))?;
        let writeback = Opts::new(
            "heliofs_proxy_writeback_bool",
            "1: it takes writes instead of the bucket",
        );
        let writeback = IntGaugeVec::new(writeback, &["volume"])?;
        registry.register(Box::new(writeback.clone()))?;
        Ok(Self {
            writeback,
            dirty_bytes: gauge("dirty_bytes", "Bytes on disk that the bucket may lack")?,
            dirty_seconds: gauge(
                "dirty_oldest_seconds",
                "For how long the oldest of them has been here",
            )?,
            uploaded_bytes: counter(
                "uploaded_bytes_total",
                "Bytes of dirty segments that it uploaded",
            )?,
            hit_bytes: counter("hit_bytes_total", "Bytes answered from disk")?,
            passed_bytes: counter(
                "passed_bytes_total",
                "Bytes answered while they came from the bucket",
            )?,
            requests: counter("requests_total", "Requests for objects")?,
            refused: counter("refused_total", "Requests without the secret")?,
            fetches: counter("fetches_total", "Ranges asked for at buckets")?,
            fetch_seconds,
            unsound: counter(
                "unsound_total",
                "Ranges from buckets that failed verification",
            )?,
            evictions: counter("evictions_total", "Ranges that gave way to others")?,
            disk_bytes: gauge("disk_bytes", "Bytes kept on disk")?,
            disk_full: gauge("disk_full", "1: the disk takes nothing more")?,
        })
    }
}
