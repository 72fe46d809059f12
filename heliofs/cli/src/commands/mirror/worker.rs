//! `heliofs mirror worker`: copies objects into a mirror's own bucket, without a mount.

mod placement;
mod tasks;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use heliofs_proto::text::plural;
use heliofs_proxy::readiness::Readiness;
use heliofs_sdk::internal::BUILD;
use heliofs_sdk::internal::copying::{CopyMetrics, WorkerHost};
use heliofs_sdk::internal::health::{self, Health, SessionHealth};
use meta_client::regions::RegionSet;
use meta_client::{Region, Session, SessionOptions};
use mirror_sync::copy::{CopyProgress, Host};
use parking_lot::Mutex;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use self::tasks::Tasks;
use super::At;
use crate::locate::buckets::BucketAccess;
use crate::locate::connect::host_name;
use crate::locate::regions;
use crate::service::serve_metrics::{self, Exposed};
use crate::service::signals::Stop;
use crate::show::failure::{Failure, Outcome};
use crate::show::units::{self, show_size};
use crate::show::{output, progress};

/// How often progress is shown, and whether all is copied looked at.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// How long `--once` retries while copies fail and the backlog does not shrink, besides the time
/// that it needs to try each object once.
const STUCK_MAX: Duration = Duration::from_secs(60);

/// What is copied where, and how fast.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    at: At,
    #[command(flatten)]
    buckets: BucketAccess,
    /// How many objects to copy concurrently.
    #[arg(long, default_value_t = 16, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    threads: u16,
    /// Exit when everything that can be copied is copied, with status 4 if objects are
    /// quarantined or keep failing.
    #[arg(long)]
    once: bool,
    /// The most bytes per second to write to the replica bucket. 0 means no limit.
    #[arg(long, value_parser = units::parse_large_size, default_value = "0", value_name = "SIZE")]
    upload_limit: u64,
    /// The most bytes per second to read from both buckets together. 0 means no limit.
    #[arg(long, value_parser = units::parse_large_size, default_value = "0", value_name = "SIZE")]
    download_limit: u64,
    /// Check both buckets against the metadata at this interval, unless a mount or another worker
    /// does so first. Missing objects are copied again, or restored to the source bucket if the
    /// credentials allow it. 0s disables the check for this worker.
    #[arg(long, value_parser = units::parse_duration, default_value = "7d", value_name = "TIME")]
    sync_interval: Duration,
    /// Serve /metrics and /ready at this address.
    #[arg(long, value_name = "ADDR")]
    metrics: Option<SocketAddr>,
}

fn as_json(volume: &str, progress: &CopyProgress) -> serde_json::Value {
    json!({
        "volume": volume,
        "copied_segments": progress.copied_segments,
        "copied_bytes": progress.copied_bytes,
        "pulled_bytes": progress.pulled_bytes,
        "found_segments": progress.found_segments,
        "repacked_segments": progress.repacked_segments,
        "bad_segments": progress.bad_segments,
    })
}

/// Begins a session that can copy objects in `region`.
async fn attach(target: &Region) -> Outcome<Session> {
    let session_options = SessionOptions {
        volume: target.volume.clone(),
        host: host_name(),
        mount_point: "(mirror worker)".to_owned(),
        build: BUILD.to_owned(),
        read_only: true,
        short_lived: true,
        ..SessionOptions::default()
    };
    let session = Session::attach(target.cluster.clone(), session_options).await?;
    let welcome = session.welcome();
    let failure = if welcome.second.is_none() {
        Failure::new(format!("{} has no replica bucket", target.volume))
            .hint("`heliofs mirror bucket` gives a mirror one; a source needs a worker only after a failover")
    } else if welcome.read_only {
        Failure::new("a read-only token cannot copy objects into the replica bucket")
            .hint("create a token for the volume in the mirror's cluster, without --read-only")
    } else {
        return Ok(session);
    };
    session.detach().await;
    Err(failure)
}

pub(super) async fn run(options: Options, json: bool) -> Outcome {
    let mut signals = Stop::catch()?;
    let at = &options.at;
    let regions = regions::locate(&at.access, &at.url, at.name.as_deref()).await?;
    let target = match placement::choose(&regions).await {
        Some(region) => region,
        None if regions.has_several() => regions.newest().await?,
        None => regions.first(),
    };
    let access = options.buckets.clone().or_saved(&at.url)?.for_one_volume();
    let registry = prometheus::Registry::new();
    let host = Arc::new(WorkerHost {
        session: Mutex::new(attach(&target).await?),
        probe: Mutex::default(),
        progress: Mutex::default(),
        metrics: CopyMetrics::new(&registry, &target.volume),
    });
    let mut tasks = Tasks::start(&options, &access, &host).await?;
    let stop = CancellationToken::new();
    if let Some(listen) = options.metrics {
        let (for_session, for_probe) = (host.clone(), host.clone());
        let health = SessionHealth::start(
            Health::new(&target.volume, &registry),
            Box::new(move || Some(for_session.session())),
            Box::new(move || for_probe.probe.lock().clone()),
        )
        .await;
        let exposed = Exposed {
            metrics: Box::new(move || serve_metrics::encode(&registry)),
            unready: Box::new(move || health.unready().map(str::to_owned)),
        };
        serve_metrics::start(listen, None, exposed, stop.clone()).await?;
    }
    let bar = progress::bar("copying", 0, false, json);
    let watching = watch(&options, &regions, &access, &host, &mut tasks, &bar);
    let outcome = tokio::select! {
        outcome = watching => outcome,
        signal = signals.wait() => {
            tracing::info!(signal, "stopping");
            if options.once {
                Err(Failure::new(format!("interrupted by {signal} before everything was copied")))
            } else {
                Ok(0)
            }
        }
    };
    stop.cancel();
    tasks.stop().await;
    bar.finish_and_clear();
    let session = host.session.lock().clone();
    session.detach().await;
    let quarantined = outcome?;
    let done = host.progress.lock().clone();
    if json {
        output::print_json(&as_json(&target.volume, &done))?;
    } else {
        output::line(format_args!(
            "copied {} ({}), {} of them pulled from the source",
            plural(done.copied_segments, "object", "objects"),
            show_size(done.copied_bytes),
            show_size(done.pulled_bytes)
        ))?;
    }
    if quarantined > 0 {
        return Err(Failure::damaged(format!(
            "{} could not be copied from the source bucket", plural(quarantined, "object", "objects")))
        .hint("`heliofs mirror status --missing` lists them; `heliofs mirror bucket --retry` retries them"));
    }
    Ok(())
}

/// Moves the worker to another of its clusters if that needs it more.
async fn relocate(regions: &RegionSet, host: &WorkerHost, tasks: &mut Tasks) -> Outcome {
    let former = host.session();
    let chosen = placement::choose(regions).await;
    let Some(region) = chosen.filter(|region| !region.cluster.is(&former.cluster())) else {
        return Ok(());
    };
    let session = attach(&region).await?;
    // No task may act on one region's bucket with the other region's session.
    tasks.stop().await;
    *host.session.lock() = session;
    former.detach().await;
    let peers = region.cluster.peers().join(",");
    tracing::info!(peers, "the worker copies for another cluster now");
    Ok(())
}

/// Until all is copied, with `--once`; how many objects are quarantined then. Renews the session,
/// and restarts the tasks when the cluster or the buckets change.
async fn watch(
    options: &Options,
    regions: &RegionSet,
    access: &heliofs_sdk::internal::BucketAccess,
    host: &Arc<WorkerHost>,
    tasks: &mut Tasks,
    bar: &indicatif::ProgressBar,
) -> Outcome<u64> {
    let mut placed = Instant::now();
    let (mut least_left, mut shrunk) = (u64::MAX, Instant::now());
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        if !options.once && placed.elapsed() >= health::CHECK_EVERY {
            if let Err(failure) = relocate(regions, host, tasks).await {
                tracing::warn!(
                    why = failure.message(),
                    "cannot move to the cluster that needs a worker"
                );
            }
            placed = Instant::now();
        }
        let session = host.session.lock().clone();
        if let Some(why) = session.gone() {
            tracing::warn!(why, "the session has ended; starting a new one");
            match session.renew().await {
                Ok(renewed) => *host.session.lock() = renewed,
                Err(error) => tracing::warn!(%error, "cannot start a new session yet"),
            }
            continue;
        }
        if !tasks.serve(&session.welcome()) {
            tasks.stop().await;
            match Tasks::start(options, access, host).await {
                Ok(started) => *tasks = started,
                Err(failure) if options.once => return Err(failure),
                Err(failure) => {
                    tracing::warn!(
                        why = failure.message(),
                        "cannot open the volume's new buckets yet"
                    );
                    // The next attempt needs the credentials that are current by then.
                    session.reconnect();
                    tokio::time::sleep(health::CHECK_EVERY).await;
                }
            }
        }
        let done = host.progress.lock().clone();
        bar.set_length(done.copied_segments + done.under_way + done.waiting);
        bar.set_position(done.copied_segments);
        if !options.once || done.under_way > 0 {
            continue;
        }
        let target = session.region();
        let mirrors = target.cluster.mirror_status(Some(&target.volume)).await?;
        let status = mirrors.into_iter().find(|it| it.copies.is_some());
        let status = status.unwrap_or_default();
        let copies = status.copies.unwrap_or_default();
        let left = copies.backlog().0;
        if copies.walk == 0 && left == 0 {
            return Ok(copies.quarantined_segments);
        }
        if copies.walk != 0 || left < least_left {
            (least_left, shrunk) = (left, Instant::now());
        }
        let stalled = Duration::from_millis(status.copy_stalled_ms).min(shrunk.elapsed());
        // The copier pauses for a second after failures.
        let one_pass = Duration::from_secs(left / u64::from(options.threads));
        if stalled >= STUCK_MAX + one_pass && !status.copy_error.is_empty() {
            let objects = plural(left, "object", "objects");
            let message = format!("{objects} could not be copied: {}", status.copy_error);
            return Err(Failure::damaged(message)
                .hint("remove the cause and repeat the command; without --once, it keeps trying"));
        }
    }
}
