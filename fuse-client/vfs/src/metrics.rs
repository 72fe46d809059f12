//! What a mount counts.

use std::time::Duration;

use prometheus::core::Collector;
use prometheus::{
    HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, Opts, Registry,
};

use crate::recovery::cause::Cause;

macro_rules! ops {
    ($($op:ident = $name:literal,)*) => {
        /// Every operation that the kernel may ask for; the label `op`.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[allow(missing_docs)]
        pub enum Op {
            $($op,)*
        }

        impl Op {
            const ALL: &[Self] = &[$(Self::$op,)*];

            /// The label's value.
            pub fn name(self) -> &'static str {
                [$($name,)*][self as usize]
            }
        }
    };
}

ops! {
    Lookup = "lookup",
    GetAttr = "getattr",
    SetAttr = "setattr",
    ReadLink = "readlink",
    MkNod = "mknod",
    MkDir = "mkdir",
    Unlink = "unlink",
    RmDir = "rmdir",
    SymLink = "symlink",
    Rename = "rename",
    Link = "link",
    Open = "open",
    Read = "read",
    Write = "write",
    Flush = "flush",
    Release = "release",
    Fsync = "fsync",
    OpenDir = "opendir",
    ReadDir = "readdir",
    ReleaseDir = "releasedir",
    FsyncDir = "fsyncdir",
    StatFs = "statfs",
    SetXattr = "setxattr",
    GetXattr = "getxattr",
    ListXattr = "listxattr",
    RemoveXattr = "removexattr",
    Create = "create",
    GetLock = "getlk",
    SetLock = "setlk",
    Fallocate = "fallocate",
    Lseek = "lseek",
    CopyFileRange = "copy_file_range",
}

/// See the module. One instance per mount.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// Time from the kernel's request to the answer, by operation.
    seconds: Vec<prometheus::Histogram>,
    /// Answers that were errors, by operation. ENOENT of lookups and the like count too.
    errors: Vec<IntCounter>,
    /// Bytes that programs read.
    pub read_bytes: IntCounter,
    /// Bytes that programs wrote.
    pub written_bytes: IntCounter,
    /// Lookups and attributes that the cache answered.
    pub cache_hits: IntCounter,
    /// Those that took a round trip.
    pub cache_misses: IntCounter,
    /// System calls of the mount on its own files.
    pub(crate) probes: IntCounter,
    /// Flushes that failed; their data waits for the next one.
    pub flush_failures: IntCounter,
    /// Uncommitted bytes in memory.
    pub buffered_bytes: IntGauge,
    /// For how long the oldest data that programs wrote has been waiting to be stored.
    pub unsaved_oldest_seconds: IntGauge,
    /// What is staged and not in the bucket yet, on disk.
    pub staged_bytes: IntGauge,
    /// Records of it; one or more per file.
    pub staged_files: IntGauge,
    /// For how long the oldest of it has been waiting.
    pub staged_oldest_seconds: IntGauge,
    /// Dead segments that this mount deleted from the bucket.
    pub deleted_segments: IntCounter,
    pub(crate) compacted_bytes: IntCounter,
    /// Changes of names and attributes that were answered ahead of the cluster.
    pub ahead_changes: IntCounter,
    /// Batches in which those took effect.
    pub ahead_batches: IntCounter,
    /// Those of them that did not, and will not.
    pub ahead_lost: IntCounter,
    /// Losses of a file's acknowledged data, by [`Cause`].
    data_lost: [IntCounter; Cause::ALL.len()],
    /// Records in `staging/conflicts`.
    pub(crate) conflict_records: IntGauge,
}

fn registered<T: Collector + Clone + 'static>(
    registry: Option<&Registry>,
    metric: T,
) -> prometheus::Result<T> {
    registry.map_or(Ok(()), |it| it.register(Box::new(metric.clone())))?;
    Ok(metric)
}

impl Metrics {
    /// Registers with `registry`, if any. Two mounts of one process need registries (or label sets) of their own.
    ///
    /// Errors: a metric of the same name is registered already.
    pub fn new(volume: &str, registry: Option<&Registry>) -> Result<Self, prometheus::Error> {
        let labelled = |name: &str, help: &str| Opts::new(name, help).const_label("volume", volume);
        let seconds = HistogramVec::new(
            HistogramOpts::from(labelled(
                "heliofs_fuse_op_seconds",
                "Latency of FUSE requests, by operation",
            ))
            .buckets(prometheus::exponential_buckets(5e-6, 2.0, 22)?),
            &["op"],
        )?;
        let errors = IntCounterVec::new(
            labelled(
                "heliofs_fuse_errors_total",
                "FUSE requests that returned an error, by operation",
            ),
            &["op"],
        )?;
        let counter =
            |name, help| registered(registry, IntCounter::with_opts(labelled(name, help))?);
        let gauge = |name, help| registered(registry, IntGauge::with_opts(labelled(name, help))?);
        let seconds = registered(registry, seconds)?;
        let errors = registered(registry, errors)?;
        let ops = || Op::ALL.iter().map(|op| [op.name()]);
        let lost = labelled(
            "heliofs_fuse_data_lost_total",
            "Times that a file's acknowledged data was lost, by reason",
        );
        let lost = registered(registry, IntCounterVec::new(lost, &["reason"])?)?;
        counter(
            "heliofs_fuse_time_slices_total",
            "Always 0. It remains for dashboards of release 0.2.0.",
        )?;
        Ok(Self {
            // Every series starts at 0, or `increase` would miss the first loss.
            data_lost: Cause::ALL.map(|cause| lost.with_label_values(&[cause.label()])),
            conflict_records: gauge(
                "heliofs_fuse_conflict_records",
                "Records of rejected data in staging/conflicts",
            )?,
            seconds: ops().map(|op| seconds.with_label_values(&op)).collect(),
            errors: ops().map(|op| errors.with_label_values(&op)).collect(),
            read_bytes: counter(
                "heliofs_fuse_read_bytes_total",
                "Bytes read by applications",
            )?,
            written_bytes: counter(
                "heliofs_fuse_written_bytes_total",
                "Bytes written by applications",
            )?,
            cache_hits: counter(
                "heliofs_fuse_cache_hits_total",
                "Metadata requests served from the client's cache",
            )?,
            cache_misses: counter(
                "heliofs_fuse_cache_misses_total",
                "Metadata requests that needed a round trip to the cluster",
            )?,
            probes: counter(
                "heliofs_fuse_probes_total",
                "System calls with which the mount has refreshed or flushed the kernel's cache of a file",
            )?,
            flush_failures: counter("heliofs_fuse_flush_failures_total", "Flushes that failed")?,
            buffered_bytes: gauge("heliofs_fuse_buffered_bytes", "Uncommitted bytes in memory")?,
            unsaved_oldest_seconds: gauge(
                "heliofs_fuse_unsaved_oldest_seconds",
                "Age of the oldest unflushed data",
            )?,
            staged_bytes: gauge(
                "heliofs_fuse_staged_bytes",
                "Bytes staged on local disk and not yet uploaded to the bucket",
            )?,
            staged_files: gauge(
                "heliofs_fuse_staged_files",
                "Files of staged data on local disk",
            )?,
            staged_oldest_seconds: gauge(
                "heliofs_fuse_staged_oldest_seconds",
                "Age of the oldest staged data",
            )?,
            deleted_segments: counter(
                "heliofs_fuse_deleted_segments_total",
                "Dead segments deleted from the bucket",
            )?,
            compacted_bytes: counter(
                "heliofs_fuse_compacted_bytes_total",
                "Bytes that compaction has written to the bucket. Divide it by the bytes that programs have written to get its write amplification",
            )?,
            ahead_changes: counter(
                "heliofs_fuse_ahead_changes_total",
                "Namespace operations acknowledged before commit (deferred operations)",
            )?,
            ahead_batches: counter(
                "heliofs_fuse_ahead_batches_total",
                "Batches of deferred operations sent to the cluster",
            )?,
            ahead_lost: counter(
                "heliofs_fuse_ahead_lost_total",
                "Deferred operations that were acknowledged and then lost",
            )?,
        })
    }

    pub(crate) fn lost_data(&self, cause: Cause) {
        self.data_lost[cause as usize].inc();
    }

    /// How many operations have ended, and their total latency in seconds. Lock requests are left
    /// out, because one that waits for an hour says nothing about the file system.
    pub(crate) fn operations(&self) -> (u64, f64) {
        let counted = Op::ALL.iter().filter(|op| **op != Op::SetLock);
        let counted = counted.map(|op| &self.seconds[*op as usize]);
        counted.fold((0, 0.0), |(count, seconds), it| {
            (count + it.get_sample_count(), seconds + it.get_sample_sum())
        })
    }

    /// An operation ended.
    pub fn ended(&self, op: Op, took: Duration, failed: bool) {
        self.seconds[op as usize].observe(took.as_secs_f64());
        if failed {
            self.errors[op as usize].inc();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_operation_has_its_own_place() {
        for (place, op) in Op::ALL.iter().enumerate() {
            assert_eq!(*op as usize, place, "{}", op.name());
        }
        let registry = Registry::new();
        let metrics = Metrics::new("v", Some(&registry)).unwrap();
        metrics.ended(Op::CopyFileRange, Duration::ZERO, true);
        assert!(
            registry
                .gather()
                .iter()
                .any(|family| family.name() == "heliofs_fuse_errors_total")
        );
        assert!(Metrics::new("v", Some(&registry)).is_err());
    }
}
