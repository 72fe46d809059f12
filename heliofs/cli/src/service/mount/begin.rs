//! From flags to a volume that is served, with a mount or without one.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fuse_client::mount::start::{self, Connected, Inherited};
use fuse_client::{MountOptions, Mounted};
use heliofs_proto::task::spawn_boxed;
use heliofs_proto::v1::MountFlags;
use heliofs_proxy::readiness::Readiness;
use heliofs_sdk::internal::{Attached, Client, Role, Worker, attach, attach_as};
use meta_client::Region;
use meta_client::regions::RegionSet;
use tokio_util::sync::CancellationToken;

use super::options::Serving;
use super::{subdir, utab};
use crate::locate::control::Counts;
use crate::locate::mounts::MountNote;
use crate::locate::regions;
use crate::service::serve_metrics::{self, Exposed};
use crate::service::{background, systemd};
use crate::show::failure::{Failure, Outcome, While};

/// How often a successor tries to take over the metrics port, which is free once its predecessor
/// has exited.
const REBIND_EVERY: Duration = Duration::from_millis(20);

/// After so many attempts, something else has the port.
const REBINDS_UNTIL_ERROR: u32 = 100;

impl Serving {
    /// Attaches a session, opens the bucket and mounts. Of several `regions` the one that writes the volume, now and later.
    pub(crate) async fn mount(
        &self,
        regions: Vec<Region>,
        note: &MountNote,
    ) -> Outcome<(Mounted, Counts)> {
        let attached = self.attach(regions, note, Worker::default(), false).await?;
        let session = attached.session.clone();
        let mounted = async {
            let connected = self.connect(&attached, note, None, false).await?;
            self.begin(attached, connected, false).await
        };
        let mounted = mounted.await;
        if mounted.is_err() {
            session.detach().await;
        }
        mounted
    }

    /// The first step of [`Serving::mount`]. `has_writes` says that a crashed worker may have left
    /// writes, which a mirror would reject.
    pub(crate) async fn attach(
        &self,
        regions: Vec<Region>,
        note: &MountNote,
        worker: Worker,
        has_writes: bool,
    ) -> Outcome<Attached> {
        let place = note.mount_point.to_string_lossy().into_owned();
        let (regions, is_recovering) = (regions::collect(regions), !worker.checks_buckets);
        if self.settings.needs_source || has_writes {
            regions.require_source();
        }
        attach_as(
            self.setup(is_recovering)?,
            regions,
            Role::Mount,
            place,
            worker,
        )
        .await
    }

    /// The restrictions of the options and of the token together.
    pub(crate) fn flags(&self, attached: &Attached) -> MountFlags {
        let mut flags = attached.session.welcome().flags.unwrap_or_default();
        flags.no_dev |= self.settings.no_dev;
        flags.no_suid |= self.settings.no_suid;
        flags.no_exec |= self.settings.no_exec;
        flags
    }

    /// The second step: mounts, or takes an `inherited` mount over. A keeper has its own guard.
    pub(crate) async fn connect(
        &self,
        attached: &Attached,
        note: &MountNote,
        inherited: Option<Inherited>,
        has_keeper: bool,
    ) -> Outcome<Connected> {
        if let Some(path) = note.subdir.as_ref().filter(|_| inherited.is_none()) {
            let root = subdir::find(&attached.session, &attached.volume, path).await?;
            attached.coherence.set_root(root);
        }
        attached
            .coherence
            .set_syncs_writes(self.settings.write_sync);
        if inherited.is_none() && background::is_child() && systemd::is_manager() {
            utab::mark_as_network(&attached.volume, &note.mount_point)?;
        }
        let (flags, guard) = (
            self.flags(attached),
            (!has_keeper).then(std::env::current_exe),
        );
        let options = MountOptions {
            volume: attached.volume.clone(),
            fs: attached.options.clone(),
            allow_other: self.settings.allow_other || nix::unistd::geteuid().is_root(),
            nonempty: self.may_hide_files,
            threads: self.settings.threads.unwrap_or(0),
            dev: !flags.no_dev,
            suid: !flags.no_suid,
            exec: !flags.no_exec,
            symfollow: !self.settings.no_symfollow,
            registry: Some(attached.registry.clone()),
            flush_marker: Some(note.flush_marker()),
            guard: guard.transpose().while_("find this program")?,
            ..MountOptions::default()
        };
        let runtime = tokio::runtime::Handle::current();
        let parts = (
            attached.session.clone(),
            attached.coherence.clone(),
            attached.store(),
        );
        let connected =
            start::connect(&runtime, parts, &note.mount_point, options, inherited).await;
        connected.map_err(|error| {
            Failure::new(format!(
                "cannot mount at {}: {error}",
                note.mount_point.display()
            ))
        })
    }

    /// The last step: serves the kernel, and starts everything beside the file system. A successor
    /// leaves the volume mounted after an error, for the worker that comes next.
    pub(crate) async fn begin(
        &self,
        attached: Attached,
        connected: Connected,
        is_successor: bool,
    ) -> Outcome<(Mounted, Counts)> {
        let mounted = connected.serve().map_err(Failure::new)?;
        let client = match attached.serve(mounted.fs()).await {
            Err(failure) if is_successor => {
                std::mem::forget(mounted);
                return Err(failure);
            }
            served => served?,
        };
        let counts = Box::new(client.metrics_source());
        match self.settings.metrics {
            Some(listen) if is_successor => drop(spawn_boxed(monitor_when_free(listen, client))),
            Some(listen) => monitor(listen, &client).await?,
            None => {}
        }
        Ok((mounted, counts))
    }

    /// Opens the volume for a gateway. `place` is its address, for `heliofs status`.
    pub(crate) async fn open(&self, regions: RegionSet, place: String) -> Outcome<Client> {
        let attached = attach(self.setup(false)?, regions, Role::Gateway, place).await?;
        let client = attached.start().await?;
        if let Some(listen) = self.settings.metrics {
            monitor(listen, &client).await?;
        }
        Ok(client)
    }
}

/// Serves `/metrics` and `/ready`.
async fn monitor(listen: SocketAddr, client: &Client) -> Outcome {
    let (health, fs) = (client.health.clone(), Arc::downgrade(&client.fs));
    let exposed = Exposed {
        metrics: Box::new(client.metrics_source()),
        unready: Box::new(move || {
            let cut_off =
                || "the lease has expired: partitioned from the metadata cluster".to_owned();
            let has_lease = fs.upgrade().is_some_and(|fs| fs.session().is_in_contact());
            let unready = health.unready().map(str::to_owned);
            unready.or_else(|| (!has_lease).then(cut_off))
        }),
    };
    // Lives as long as the process, which lives as long as the mount.
    serve_metrics::start(listen, None, exposed, CancellationToken::new()).await?;
    Ok(())
}

async fn monitor_when_free(listen: SocketAddr, client: Client) {
    let mut attempts = 0_u32;
    while let Err(failure) = monitor(listen, &client).await {
        attempts = attempts.saturating_add(1);
        if attempts == REBINDS_UNTIL_ERROR {
            tracing::error!(%failure, "metrics are not served; trying again");
        }
        tokio::time::sleep(REBIND_EVERY * (1 + attempts.min(REBINDS_UNTIL_ERROR) / 10)).await;
    }
}
