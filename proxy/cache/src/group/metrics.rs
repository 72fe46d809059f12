//! What a mount counts of its proxy group.

use heliofs_proto::v1::ProxyUse;
use prometheus::{GaugeVec, IntCounter, IntGauge, Opts, Registry};

/// Names: `heliofs_group_<name>`; the volume's name is a constant label.
#[derive(Clone, Debug)]
pub(super) struct Metrics {
    /// Parts of objects that came from a member.
    pub(super) gets: IntCounter,
    pub(super) get_bytes: IntCounter,
    /// What was written here and handed over.
    pub(super) given_bytes: IntCounter,
    /// What members took instead of the bucket.
    pub(super) handed_bytes: IntCounter,
    /// Parts that the bucket had to give.
    pub(super) passed_by: IntCounter,
    /// Of those and the others: asked for at both, since the member was late.
    pub(super) hedged: IntCounter,
    pub(super) wrong: IntCounter,
    pub(super) members: IntGauge,
    pub(super) members_out: IntGauge,
    round_trip_seconds: GaugeVec,
}

impl Metrics {
    /// From now on this group serves.
    pub(super) fn serves(&self, used: &ProxyUse) {
        self.round_trip_seconds.reset();
        self.round_trip_seconds
            .with_label_values(&[&used.group, &used.why])
            .set(used.round_trip_us as f64 / 1e6);
    }

    pub(super) fn new(volume: &str, registry: &Registry) -> Result<Self, prometheus::Error> {
        let opts = |name: &str, help: &str| {
            Opts::new(format!("heliofs_group_{name}"), help).const_label("volume", volume)
        };
        let counter = |name: &str, help: &str| {
            let counter = IntCounter::with_opts(opts(name, help))?;
            registry.register(Box::new(counter.clone()))?;
            Ok::<_, prometheus::Error>(counter)
        };
        let gauge = |name: &str, help: &str| {
            let gauge = IntGauge::with_opts(opts(name, help))?;
            registry.register(Box::new(gauge.clone()))?;
            Ok::<_, prometheus::Error>(gauge)
        };
        let round_trip = opts(
            "round_trip_seconds",
            "Round-trip time to the proxy group in use, by group name and the reason it was chosen",
        );
        let round_trip_seconds = GaugeVec::new(round_trip, &["group", "why"])?;
        registry.register(Box::new(round_trip_seconds.clone()))?;
        Ok(Self {
            round_trip_seconds,
            gets: counter("gets_total", "Object ranges read from the proxy group")?,
            get_bytes: counter("get_bytes_total", "Bytes read from the proxy group")?,
            given_bytes: counter(
                "given_bytes_total",
                "Bytes sent to the proxy group's cache after their upload to the bucket",
            )?,
            handed_bytes: counter(
                "writeback_bytes_total",
                "Bytes written to two group members instead of the bucket (writeback)",
            )?,
            passed_by: counter(
                "passed_by_total",
                "Object ranges read from the bucket instead of the proxy group",
            )?,
            hedged: counter(
                "hedged_total",
                "Hedged reads: ranges also requested from the bucket because a member was slow",
            )?,
            wrong: counter(
                "wrong_total",
                "Ranges from the proxy group that failed verification",
            )?,
            members: gauge("members", "Members of the proxy group")?,
            members_out: gauge(
                "members_out",
                "Members that currently receive no requests because they failed",
            )?,
        })
    }
}
