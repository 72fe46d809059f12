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
                "Time to fetch a complete range from the bucket",
            )
            .buckets(prometheus::exponential_buckets(0.005, 2.0, 14)?),
        )?;
        registry.register(Box::new(fetch_seconds.clone()))?;
        let writeback = Opts::new(
            "heliofs_proxy_writeback_bool",
            "1 if the proxy accepts writes for the volume before they reach the bucket (writeback)",
        );
        let writeback = IntGaugeVec::new(writeback, &["volume"])?;
        registry.register(Box::new(writeback.clone()))?;
        Ok(Self {
            writeback,
            dirty_bytes: gauge(
                "dirty_bytes",
                "Dirty bytes on disk that may not be in the bucket yet",
            )?,
            dirty_seconds: gauge("dirty_oldest_seconds", "Age of the oldest dirty segment")?,
            uploaded_bytes: counter(
                "uploaded_bytes_total",
                "Bytes of dirty segments uploaded to the bucket",
            )?,
            hit_bytes: counter("hit_bytes_total", "Bytes served from the disk cache")?,
            passed_bytes: counter(
                "passed_bytes_total",
                "Bytes served while they were being fetched from the bucket",
            )?,
            requests: counter("requests_total", "Requests for objects")?,
            refused: counter(
                "refused_total",
                "Requests rejected for lack of a valid access token",
            )?,
            fetches: counter("fetches_total", "Ranges requested from buckets")?,
            fetch_seconds,
            unsound: counter(
                "unsound_total",
                "Ranges from buckets that failed verification",
            )?,
            evictions: counter("evictions_total", "Ranges evicted from the disk cache")?,
            disk_bytes: gauge("disk_bytes", "Bytes in the disk cache")?,
            disk_full: gauge("disk_full", "1 if the cache disk accepts no more data")?,
        })
    }
}
