//! Metrics of the replicated state: mirrors, copy backlogs, quotas and access tokens.
//!
//! Only the leader exports them, because a partitioned follower would report old values. They are
//! built for each scrape, so the series of a deleted volume or token disappear with it.

use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{self, QuotaKind, admin_object::Is};
use meta_core::{Corruption, query};
use prometheus::proto::MetricFamily;
use prometheus::{GaugeVec, IntCounterVec, Opts, Registry};

use super::register;
use crate::mirrors::MirrorBoard;
use crate::store::State;
use crate::store::objects::TOKEN;

/// How many quotas are read at once.
const QUOTAS_PAGE: usize = 1000;

pub(super) fn gather(state: &State, board: &MirrorBoard) -> Vec<MetricFamily> {
    let (registry, volumes) = (Registry::new(), state.volumes());
    mirrors(&registry, board, &volumes);
    copies(&registry, state, &volumes);
    quotas(&registry, state, &volumes);
    tokens(&registry, state);
    registry.gather()
}

pub(super) fn gauge(registry: &Registry, name: &str, help: &str, labels: &[&str]) -> GaugeVec {
    register(registry, GaugeVec::new(Opts::new(name, help), labels))
}

fn mirrors(registry: &Registry, board: &MirrorBoard, volumes: &[v1::Volume]) {
    let stalled = gauge(
        registry,
        "heliofs_meta_mirror_stalled_bool",
        "1 while a mirror is neither loading nor following its source",
        &["volume"],
    );
    for volume in volumes {
        if volume.is_drill() || volume.mirror.as_ref().is_none_or(|it| it.was_handed_over()) {
            continue;
        }
        // A mirror that nothing follows has no status, and no lag to alert on.
        let advances = board
            .status(VolumeId(volume.id))
            .is_some_and(|it| it.doing().advances());
        let series = stalled.with_label_values(&[&volume.name]);
        series.set(f64::from(!advances));
    }
    for wanted in board.unmirrored() {
        // The name is empty when the source's volumes cannot be listed.
        let name = Some(wanted.name.as_str()).filter(|name| !name.is_empty());
        stalled.with_label_values(&[name.unwrap_or("*")]).set(1.0);
    }
}

fn copies(registry: &Registry, state: &State, volumes: &[v1::Volume]) {
    let by_volume = |name, help| gauge(registry, name, help, &["volume"]);
    let segments = by_volume(
        "heliofs_meta_copy_pending_segments",
        "Segments waiting to be copied into the replica bucket",
    );
    let bytes = by_volume(
        "heliofs_meta_copy_pending_bytes",
        "Bytes waiting to be copied into the replica bucket",
    );
    let quarantined = by_volume(
        "heliofs_meta_copy_quarantined_segments",
        "Segments that could not be copied and were quarantined",
    );
    let copied = Opts::new(
        "heliofs_meta_copied_segments_total",
        "Segments copied into the replica bucket",
    );
    let copied = register(registry, IntCounterVec::new(copied, &["volume"]));
    for volume in volumes {
        let Some(backlog) = state.copy_state(VolumeId(volume.id)) else {
            continue;
        };
        let labels = [&volume.name];
        for (gauge, value) in [
            (&segments, backlog.backlog().0),
            (&bytes, backlog.backlog().1),
            (&quarantined, backlog.quarantined_segments),
        ] {
            gauge.with_label_values(&labels).set(value as f64);
        }
        let series = copied.with_label_values(&labels);
        series.inc_by(backlog.copied_segments);
    }
}

/// Exports the fullest quota of each kind: a series per directory or user would be unbounded.
fn quotas(registry: &Registry, state: &State, volumes: &[v1::Volume]) {
    let fullest = gauge(
        registry,
        "heliofs_meta_quota_used_ratio",
        "Used fraction of the fullest quota of a kind",
        &["volume", "kind", "resource"],
    );
    // A mirror has its source's quotas, and only the source can do something about them.
    for volume in volumes.iter().filter(|volume| volume.mirror.is_none()) {
        let read = for_each_quota(state, VolumeId(volume.id), |quota| {
            let kind = match quota.kind() {
                QuotaKind::Unspecified => "volume",
                QuotaKind::Directory => "directory",
                QuotaKind::User => "user",
                QuotaKind::Group => "group",
            };
            for (resource, used, limit) in [
                ("bytes", quota.used_bytes, quota.bytes_max),
                ("inodes", quota.used_inodes, quota.inodes_max),
            ] {
                if limit > 0 && !quota.removed {
                    let series = fullest.with_label_values(&[volume.name.as_str(), kind, resource]);
                    series.set(series.get().max(used as f64 / limit as f64));
                }
            }
        });
        if let Err(error) = read {
            tracing::error!(volume = volume.name, %error, "cannot read quotas for the metrics");
        }
    }
}

/// Visits the volume's own limits, as a quota without a kind, and then all of its quotas.
fn for_each_quota(
    state: &State,
    volume: VolumeId,
    visit: impl Fn(&v1::Quota),
) -> Result<(), Corruption> {
    state.snapshot_view(|view| {
        let settings = query::settings(view, volume)?.unwrap_or_default();
        let counters = query::counters(view, volume)?;
        visit(&v1::Quota {
            bytes_max: settings.capacity_bytes_max,
            inodes_max: settings.inodes_max,
            used_bytes: counters.used_bytes,
            used_inodes: counters.used_inodes,
            ..v1::Quota::default()
        });
        let mut after = (QuotaKind::Unspecified, 0);
        loop {
            let page = query::quotas(view, volume, after, QUOTAS_PAGE)?;
            page.iter().for_each(&visit);
            match page.last().map(|last| (last.kind(), last.id)) {
                Some(last) if last > after => after = last,
                _ => return Ok(()),
            }
        }
    })
}

fn tokens(registry: &Registry, state: &State) {
    let expiry = gauge(
        registry,
        "heliofs_meta_token_expiry_timestamp_seconds",
        "Expiry of an access token, in Unix time",
        &["token"],
    );
    let objects = state.objects().borrow().clone();
    for object in objects.of_kind(TOKEN) {
        if let Some(Is::Token(token)) = &object.is
            && token.expires != 0
        {
            let series = expiry.with_label_values(&[&object.name]);
            series.set((token.expires / 1_000_000_000) as f64);
        }
    }
}
