//! Metrics of the TLS certificates that this process uses.

use std::time::UNIX_EPOCH;

use meta_transport::Certificate;
use meta_transport::tls::Status;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{GaugeVec, IntGauge, Opts, Registry};

/// Creates a registry that exports the certificate metrics. Without TLS it exports nothing.
pub(crate) fn registry() -> Registry {
    let registry = Registry::new();
    registry
        .register(Box::new(Certificates::new()))
        .expect("the registry is empty");
    registry
}

struct Certificates {
    expiry: GaugeVec,
    rejected: IntGauge,
}

impl Certificates {
    fn new() -> Self {
        let expiry = Opts::new(
            "heliofs_tls_certificate_expiry_timestamp_seconds",
            "When a certificate that is in use expires, in Unix time",
        );
        let rejected = IntGauge::new(
            "heliofs_tls_reload_failed_bool",
            "1 while changed certificate files are rejected and the previous ones stay in use",
        );
        Self {
            expiry: GaugeVec::new(expiry, &["kind", "subject"]).expect("the names are valid"),
            rejected: rejected.expect("the name is valid"),
        }
    }

    /// `merge` chooses between certificates that have the same subject.
    fn add(&self, kind: &str, certificate: &Certificate, merge: fn(f64, f64) -> f64) {
        let until = certificate.until.duration_since(UNIX_EPOCH);
        let until = until.unwrap_or_default().as_secs_f64();
        let series = self.expiry.with_label_values(&[kind, &certificate.subject]);
        series.set(match series.get() {
            other if other > 0.0 => merge(other, until),
            _ => until,
        });
    }
}

impl Collector for Certificates {
    fn desc(&self) -> Vec<&Desc> {
        [self.expiry.desc(), self.rejected.desc()].concat()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let all = Status::of_process();
        if all.is_empty() {
            return Vec::new();
        }
        // New gauges, so that the series of a replaced certificate disappears.
        let now = Self::new();
        for status in &all {
            if let Some(own) = &status.own {
                now.add("server", own, f64::min);
            }
            for authority in &status.authorities {
                // A CA file may hold a CA and its renewal.
                now.add("ca", authority, f64::max);
            }
        }
        let is_rejected = all.iter().any(|status| status.rejected.is_some());
        now.rejected.set(is_rejected.into());
        [now.expiry.collect(), now.rejected.collect()].concat()
    }
}
