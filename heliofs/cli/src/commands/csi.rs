//! `heliofs csi …`: runs one of the processes of the Kubernetes CSI driver.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use heliofs_csi::collector::Collector;
use heliofs_csi::{Readiness, check_driver_name, controller, mounter, node};
use heliofs_proto::task::spawn_boxed;
use tokio_util::sync::CancellationToken;

use crate::locate::control::{self, Question};
use crate::locate::mounts;
use crate::service::executor::runtime;
use crate::service::log::{self, Role};
use crate::service::serve_metrics::{self, Exposed};
use crate::service::signals::Stop;
use crate::show::failure::{Outcome, While};
use crate::show::units;

/// The part of the driver to run.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Create, clone, snapshot, expand and delete volumes. Run one for each Kubernetes cluster.
    Controller {
        #[command(flatten)]
        plugin: Plugin,
        /// The Unix socket for CSI calls.
        #[arg(long, value_name = "FILE")]
        socket: PathBuf,
        /// Watch PersistentVolumeClaims and snapshots with the pod's service account, in place of
        /// the standard provisioner, resizer and snapshotter sidecars.
        #[arg(long)]
        watch_claims: bool,
    },
    /// Make volumes available to pods. Run one on each node. Restarting it disturbs no mount.
    Node {
        #[command(flatten)]
        plugin: Plugin,
        /// The node's name in Kubernetes.
        #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        node_id: String,
        /// The directory that is shared with the mounter, at the same path as on the node. The
        /// socket for CSI calls is csi.sock in it.
        #[arg(long, value_name = "DIR")]
        state_dir: PathBuf,
        /// Register with the kubelet through a socket in this directory, which is usually
        /// /var/lib/kubelet/plugins_registry.
        #[arg(long, value_name = "DIR")]
        registration_dir: Option<PathBuf>,
        /// Comma-separated options for every mount. A volume's own options override them.
        #[arg(long, value_name = "OPTIONS")]
        mount_options: Vec<String>,
    },
    /// Run the mounts of one node for its node plugin. Stopping it ends those mounts.
    Mounter {
        /// The directory that is shared with the node plugin.
        #[arg(long, value_name = "DIR")]
        state_dir: PathBuf,
        /// The directory for the mounts' tokens and keys. It should be in memory.
        #[arg(long, value_name = "DIR", default_value = "/run/heliofs/secrets")]
        secrets_dir: PathBuf,
        /// The directory in which each mount gets a disk cache.
        #[arg(long, value_name = "DIR", default_value = "/var/cache/heliofs/csi")]
        cache_dir: PathBuf,
        /// Reject a mount if all mounts together might then need more memory than this. 0 means no
        /// limit.
        #[arg(long, value_parser = units::parse_large_size, default_value = "0", value_name = "SIZE")]
        memory_limit: u64,
        /// Keep up to this much of the disk caches of ended mounts, for a day at most. 0 removes a
        /// cache with its mount.
        #[arg(long, env = "HELIOFS_MOUNTER_IDLE_CACHE_SIZE", value_parser = units::parse_large_size, default_value = "10G", value_name = "SIZE")]
        idle_cache_size: u64,
        /// Serve the metrics of all mounts at this address.
        #[arg(long, env = "HELIOFS_MOUNTER_METRICS", value_name = "ADDR")]
        metrics: Option<SocketAddr>,
    },
    /// Free the bucket space of deleted claims, also while no pod has a mount. Run one for each
    /// heliofs volume.
    Collector {
        /// The name of the heliofs volume.
        #[arg(long, value_name = "NAME")]
        volume: String,
        /// A mounted Secret with the credentials that a mount of the volume would need.
        #[arg(long, value_name = "DIR")]
        credentials_dir: PathBuf,
        /// Serve /metrics and /ready at this address.
        #[arg(long, value_name = "ADDR")]
        metrics: Option<SocketAddr>,
    },
}

/// What the controller and the node plugin have in common.
#[derive(Args)]
pub(crate) struct Plugin {
    /// The name by which StorageClasses and PersistentVolumes refer to the driver.
    #[arg(long, value_name = "NAME", default_value = "csi.heliofs", value_parser = check_driver_name)]
    driver_name: String,
    /// A mounted Secret with the credentials for volumes that name no Secret of their own.
    #[arg(long, value_name = "DIR")]
    credentials_dir: Option<PathBuf>,
    /// Serve /ready at this address.
    #[arg(long, value_name = "ADDR")]
    health: Option<SocketAddr>,
}

async fn serve_health(
    address: Option<SocketAddr>,
    metrics: impl Fn() -> String + Send + Sync + 'static,
    cancel: &CancellationToken,
) -> Outcome<Readiness> {
    let ready = Readiness::default();
    if let Some(address) = address {
        let asked = ready.clone();
        let exposed = Exposed {
            metrics: Box::new(metrics),
            unready: Box::new(move || asked.problem()),
        };
        serve_metrics::start(address, None, exposed, cancel.clone()).await?;
    }
    Ok(ready)
}

/// Asks the mounts at or below `directory` all at once, so that those that hang delay no other.
fn read_metrics(directory: &Path) -> HashMap<PathBuf, String> {
    let mut notes = mounts::all().unwrap_or_else(|failure| {
        tracing::warn!(%failure, "cannot find the mounts");
        Vec::new()
    });
    notes.retain(|note| note.mount_point.starts_with(directory));
    let texts = parking_lot::Mutex::new(HashMap::new());
    std::thread::scope(|scope| {
        for note in notes {
            let texts = &texts;
            scope.spawn(move || match control::ask(&note, Question::Counts) {
                Ok(answer) => texts
                    .lock()
                    .extend(answer.counts.map(|it| (note.mount_point, it))),
                Err(error) => tracing::debug!(%error, "cannot read the metrics of a mount"),
            });
        }
    });
    texts.into_inner()
}

pub(crate) fn run(command: Command, verbose: u8) -> Outcome {
    log::start(Role::Service, verbose, None)?;
    // These processes mostly wait for others.
    let runtime = runtime(2)?;
    let outcome = runtime.block_on(serve(command));
    // A thread may be waiting for a mount that does not respond.
    runtime.shutdown_background();
    outcome
}

async fn serve(command: Command) -> Outcome {
    let (mut signals, cancel) = (Stop::catch()?, CancellationToken::new());
    let stop = cancel.clone();
    spawn_boxed(async move {
        let signal = signals.wait().await;
        tracing::info!(signal, "stopping");
        stop.cancel();
    });
    let program = std::env::current_exe().while_("find this program")?;
    match command {
        Command::Controller {
            plugin,
            socket,
            watch_claims,
        } => {
            let ready = serve_health(plugin.health, String::new, &cancel).await?;
            let config = controller::Config {
                driver: plugin.driver_name,
                socket,
                credentials: plugin.credentials_dir,
                watch_claims,
            };
            controller::run(config, ready, cancel).await
        }
        Command::Node {
            plugin,
            node_id,
            state_dir,
            registration_dir,
            mount_options,
        } => {
            let ready = serve_health(plugin.health, String::new, &cancel).await?;
            let config = node::Config {
                driver: plugin.driver_name,
                node_id,
                state_dir,
                registration_dir,
                credentials: plugin.credentials_dir,
                mount_options,
                program,
            };
            node::run(config, ready, cancel).await
        }
        Command::Mounter {
            state_dir,
            secrets_dir,
            cache_dir,
            memory_limit,
            idle_cache_size,
            metrics,
        } => {
            let config = mounter::Config {
                state_dir,
                secrets_dir,
                cache_dir,
                memory_limit,
                program,
            };
            let options = mounter::Options {
                idle_cache_bytes: idle_cache_size,
                read_metrics,
            };
            let server = mounter::Server::new(config, options)?;
            let asked = server.clone();
            let ready = serve_health(metrics, move || asked.metrics(), &cancel).await?;
            server.run(ready, cancel).await
        }
        Command::Collector {
            volume,
            credentials_dir,
            metrics,
        } => {
            let collector = Collector::default();
            let asked = collector.clone();
            let ready = serve_health(metrics, move || asked.metrics(), &cancel).await?;
            collector
                .run(&volume, &credentials_dir, ready, cancel)
                .await;
            Ok(())
        }
    }
}
