//! `heliofs proxy`: a member of a proxy group. Serves objects of volumes to the mounts of a region, until it is told to stop.

mod keeper;
mod served;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use heliofs_proto::task::{SpawnBoxed, spawn_boxed};
use heliofs_proxy::server::{Quota, Uploader};
use heliofs_proxy::{Server, Volume};
use meta_client::Region;
use prometheus::Registry;
use serde_json::json;
use tokio::net::TcpListener;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use self::served::{AllServed, Served};
use crate::directories;
use crate::locate::buckets::BucketAccess;
use crate::locate::connect::Access;
use crate::service::executor::{runtime, service_threads};
use crate::service::log::{self, Role};
use crate::service::serve_metrics::Door;
use crate::service::signals::Stop;
use crate::service::{service_manager, tls};
use crate::show::failure::{Failure, Outcome, While};
use crate::show::output;
use crate::show::units::{self, show_size};

/// How long answers under way may take when it is told to stop.
const STOP_WITHIN: Duration = Duration::from_secs(10);

/// How long it uploads dirty segments before that. Service managers kill after 90 s.
const DRAIN_WITHIN: Duration = Duration::from_secs(70);

/// Mirrors, dumps and promotions wait for uploads.
const DELAY_MAX: Duration = Duration::from_secs(60);

/// Which volumes, and where to keep what.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// Volumes to serve: helio://HOST[,HOST…]/NAME, or names that `heliofs auth` saved. Join the URLs of one volume in several
    /// clusters with commas to follow a forced promotion.
    #[arg(value_name = "META-URL", required = true)]
    volumes: Vec<String>,
    /// Address to listen on for clients. Anyone with an access token for a volume can read its data
    /// here.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7880")]
    bind_addr: SocketAddr,
    /// Directory of the cache [default: /var/cache/heliofs-proxy, or ~/.cache/heliofs/proxy for
    /// other users than root].
    #[arg(long, value_name = "DIR")]
    disk_folder: Option<PathBuf>,
    /// Maximum size of the cache, as a size or as the percentage to which the disk may fill.
    #[arg(long, value_parser = parse_quota, default_value = "95%", value_name = "SIZE")]
    disk_quota: Quota,
    /// Give a volume this share of a full cache, relative to the others, whose weight is 1. Repeat
    /// the flag for several volumes [default: the least recently used data of any volume is
    /// evicted].
    #[arg(long, value_parser = parse_weight, value_name = "VOLUME=WEIGHT")]
    cache_weight: Vec<(String, NonZeroU32)>,
    /// Do not accept writes, even if the proxy group has writeback. Writes accepted earlier are
    /// still uploaded.
    #[arg(long)]
    no_writeback: bool,
    /// How long to delay the upload of a write that a second proxy also holds. At most 1m.
    #[arg(long, value_parser = parse_delay, default_value = "0s", value_name = "TIME", conflicts_with = "no_writeback")]
    writeback_delay: Duration,
    /// Check that the proxy could serve, then exit.
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    buckets: BucketAccess,
    #[command(flatten)]
    tls: tls::Options,
}

fn parse_delay(text: &str) -> Result<Duration, String> {
    let delay = Some(units::parse_duration(text)?).filter(|delay| *delay <= DELAY_MAX);
    delay.ok_or_else(|| "at most 1m, since mirrors and dumps wait for uploads".to_owned())
}

fn parse_weight(text: &str) -> Result<(String, NonZeroU32), String> {
    let parsed = text
        .split_once('=')
        .and_then(|(volume, weight)| Some((volume.to_owned(), weight.parse().ok()?)));
    parsed
        .ok_or_else(|| "expected a volume's name and a positive integer, as in models=3".to_owned())
}

/// Checks that each weight names one of the `served` volumes, and no volume has two.
fn cache_weights(
    given: &[(String, NonZeroU32)],
    served: &[String],
) -> Outcome<HashMap<String, NonZeroU32>> {
    let mut weights = HashMap::new();
    for (volume, weight) in given {
        let wrong = |why: &str| Failure::usage(format!("--cache-weight {volume}={weight}: {why}"));
        if !served.contains(volume) {
            return Err(wrong("this proxy does not serve that volume")
                .hint(format!("it serves {}", served.join(", "))));
        }
        if weights.insert(volume.clone(), *weight).is_some() {
            return Err(wrong("the volume already has a weight"));
        }
    }
    Ok(weights)
}

fn parse_quota(text: &str) -> Result<Quota, String> {
    let Some(percent) = text.strip_suffix('%') else {
        return match units::parse_large_size(text)? {
            0 => Err("the cache size must be greater than 0".to_owned()),
            bytes => Ok(Quota::Bytes(bytes)),
        };
    };
    match percent.parse() {
        Ok(percent @ 1..=100) => Ok(Quota::Percent(percent)),
        _ => Err("the percentage must be from 1% to 100%".to_owned()),
    }
}

pub(crate) fn run(options: Options, json: bool, verbose: u8) -> Outcome {
    log::start(Role::Service, verbose, None)?;
    runtime(service_threads())?.block_on(serve(options, json))
}

async fn serve(options: Options, json: bool) -> Outcome {
    let mut signals = Stop::catch()?;
    let tls = options
        .tls
        .clone()
        .of_proxy(options.access.tls_ca.clone())?;
    let registry = crate::service::tls_metrics::registry();
    let mut served = Vec::new();
    for url in &options.volumes {
        served.push(Arc::new(Served::open(&options, url, &registry).await?));
    }
    let served = Arc::new(AllServed(served));
    let names: Vec<String> = served.volumes().iter().map(|it| it.name.clone()).collect();
    let weights = cache_weights(&options.cache_weight, &names)?;
    let folder = options.disk_folder.clone().unwrap_or_else(default_folder);
    let server = open(&folder, options.disk_quota, &served, registry)?;
    server.set_cache_weights(weights);
    let listener = TcpListener::bind(options.bind_addr)
        .await
        .while_(format_args!("listen at {}", options.bind_addr))?;
    let address = listener.local_addr().while_("get the listening address")?;
    if json {
        output::line(json!({
            "address": address.to_string(),
            "volumes": names,
            "disk_folder": folder,
            "cached_bytes": server.cached_bytes(),
            "dirty_bytes": server.backlog().bytes,
        }))?;
    } else {
        output::line(format_args!(
            "{} {} at {address}, with {} in {}",
            if options.check {
                "can serve"
            } else {
                "serving"
            },
            names.join(", "),
            show_size(server.cached_bytes()),
            folder.display()
        ))?;
    }
    let stranded = server.stranded().segments;
    if stranded > 0 {
        tracing::error!(
            segments = stranded,
            "the disk folder holds writes of a volume that is not served; name it, so that they are uploaded"
        );
    }
    if options.check {
        return Ok(());
    }
    service_manager::tell(service_manager::READY);
    let stop = CancellationToken::new();
    let uploaders = Uploaders {
        server: Arc::clone(&server),
        delay: (!options.no_writeback).then_some(options.writeback_delay),
        tasks: TaskTracker::new(),
    };
    served.0.iter().try_for_each(|it| it.start(&uploaders))?;
    let door = Door::new(listener, tls).while_("get the listening address")?;
    let mut serving = spawn_boxed(server.serve(door, stop.clone()));
    let signal = tokio::select! {
        ended = &mut serving => {
            return ended
                .map_err(std::io::Error::other)
                .flatten()
                .while_("serve");
        }
        signal = signals.wait() => signal,
    };
    tracing::info!(signal, "stopping");
    // Readers and partners are served meanwhile.
    let drained = uploaders.drain(&mut signals, &folder).await;
    stop.cancel();
    if tokio::time::timeout(STOP_WITHIN, serving).await.is_err() {
        tracing::warn!("aborting the requests in flight; clients fall back to the bucket");
    }
    drained
}

/// One for each bucket that is served.
#[derive(Clone)]
struct Uploaders {
    server: Arc<Server>,
    /// See [`Uploader::new`].
    delay: Option<Duration>,
    tasks: TaskTracker,
}

impl Uploaders {
    /// The uploader runs until the result is dropped.
    fn start(&self, volume: &Arc<Volume>, region: &Region) -> Outcome<DropGuard> {
        let (server, volume) = (Arc::clone(&self.server), Arc::clone(volume));
        let uploader = Uploader::new(server, volume, region.clone(), self.delay);
        let uploader = uploader.while_("read the CA of --tls-ca")?;
        let stop = CancellationToken::new();
        self.tasks
            .spawn_boxed(stop.clone().run_until_cancelled_owned(uploader.run()));
        Ok(stop.drop_guard())
    }

    /// Waits until the buckets have everything. Errors: that takes too long, or a second signal comes.
    async fn drain(&self, signals: &mut Stop, folder: &Path) -> Outcome {
        self.server.drain();
        self.tasks.close();
        tokio::select! {
            () = self.tasks.wait() => return Ok(()),
            () = tokio::time::sleep(DRAIN_WITHIN) => {}
            _ = signals.wait() => {}
        }
        match self.server.backlog().bytes {
            0 => Ok(()),
            bytes => Err(Failure::new(format!(
                "{} of writes are not uploaded yet",
                show_size(bytes)
            ))
            .hint(format!(
                "keep {}, and restart the proxy, which resumes the uploads",
                folder.display()
            ))),
        }
    }
}

fn open(
    folder: &Path,
    quota: Quota,
    served: &Arc<AllServed>,
    registry: Registry,
) -> Outcome<Arc<Server>> {
    let server = Server::open(folder, quota, registry).map_err(|error| {
        let shown = folder.display();
        Failure::new(format!("cannot use {shown} as the disk folder: {error}"))
            .hint("set --disk-folder to a directory that only this proxy uses")
    })?;
    server.set_volumes(served.volumes());
    server.set_readiness(served.clone());
    Ok(server)
}

fn default_folder() -> PathBuf {
    match nix::unistd::geteuid().is_root() {
        true => PathBuf::from("/var/cache/heliofs-proxy"),
        false => directories::home("XDG_CACHE_HOME", ".cache").join("heliofs/proxy"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_weight_is_positive_and_names_a_served_volume_once() {
        for wrong in ["models", "models=0", "models=-1", "models=1.5"] {
            assert!(parse_weight(wrong).is_err(), "{wrong}");
        }
        let served = ["models".to_owned(), "logs".to_owned()];
        let weights = |given: &[&str]| {
            let given: Vec<_> = given.iter().map(|it| parse_weight(it).unwrap()).collect();
            cache_weights(&given, &served).map_err(|failure| failure.message().to_owned())
        };
        assert_eq!(weights(&["models=3"]).unwrap()["models"].get(), 3);
        assert!(
            weights(&["music=3"])
                .unwrap_err()
                .contains("does not serve")
        );
        assert!(
            weights(&["logs=3", "logs=2"])
                .unwrap_err()
                .contains("already")
        );
    }

    #[test]
    fn a_quota_is_a_size_or_a_part_of_the_disk() {
        assert_eq!(parse_quota("95%"), Ok(Quota::Percent(95)));
        assert_eq!(parse_quota("2G"), Ok(Quota::Bytes(2 << 30)));
        for wrong in ["0%", "101%", "%", "0", "much"] {
            assert!(parse_quota(wrong).is_err(), "{wrong}");
        }
    }
}
