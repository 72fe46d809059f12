//! From flags to a volume that is served, with a mount or without one.

use std::sync::Arc;

use fuse_client::{MountOptions, Mounted};
use heliofs_proxy::readiness::Readiness;
use heliofs_sdk::internal::{Attached, Client, Role, attach};
use meta_client::Region;
use meta_client::regions::RegionSet;
use tokio_util::sync::CancellationToken;

use super::options::Serving;
use crate::service::serve_metrics::{self, Exposed};
use crate::show::failure::{Failure, Outcome, While};
use crate::target::control::Counts;
use crate::target::mounts::MountNote;
use crate::target::regions;

impl Serving {
    /// Attaches a session, opens the bucket and mounts. Of several `regions` the one that writes the volume, now and later.
    pub(crate) async fn mount(
        &self,
        regions: Vec<Region>,
        note: &MountNote,
    ) -> Outcome<(Mounted, Counts)> {
        let place = note.mount_point.to_string_lossy().into_owned();
        let attached = attach(self.setup(), regions::collect(regions), Role::Mount, place).await?;
        let session = attached.session.clone();
        let mounted = self.mount_attached(attached, note).await;
        if mounted.is_err() {
            session.detach().await;
        }
        mounted
    }

    async fn mount_attached(
        &self,
        attached: Attached,
        note: &MountNote,
    ) -> Outcome<(Mounted, Counts)> {
        let flags = attached.session.welcome().flags.unwrap_or_default();
        let options = MountOptions {
            volume: attached.volume.clone(),
            fs: attached.options.clone(),
            allow_other: self.allow_other || nix::unistd::geteuid().is_root(),
            threads: self.threads.unwrap_or(0),
            dev: !(self.no_dev || flags.no_dev),
            suid: !(self.no_suid || flags.no_suid),
            exec: !(self.no_exec || flags.no_exec),
            symfollow: !self.no_symfollow,
            registry: Some(attached.registry.clone()),
            flush_marker: Some(note.flush_marker()),
            guard: Some(std::env::current_exe().while_("find this program")?),
            ..MountOptions::default()
        };
        let mounted = fuse_client::mount(
            &tokio::runtime::Handle::current(),
            attached.session.clone(),
            attached.coherence.clone(),
            attached.store(),
            &note.mount_point,
            options,
        )
        .await
        .map_err(|error| {
            Failure::new(format!(
                "cannot mount at {}: {error}",
                note.mount_point.display()
            ))
        })?;
        let client = attached.serve(mounted.fs()).await?;
        self.monitor(&client).await?;
        Ok((mounted, Box::new(client.metrics_source())))
    }

    /// Opens the volume for a gateway. `place` is its address, for `heliofs status`.
    pub(crate) async fn open(&self, regions: RegionSet, place: String) -> Outcome<Client> {
        let attached = attach(self.setup(), regions, Role::Gateway, place).await?;
        let client = attached.start().await?;
        self.monitor(&client).await?;
        Ok(client)
    }

    /// Serves `/metrics` and `/ready` if that was requested.
    async fn monitor(&self, client: &Client) -> Outcome {
        if let Some(listen) = self.metrics {
            let (health, fs) = (client.health.clone(), Arc::downgrade(&client.fs));
            let exposed = Exposed {
                metrics: Box::new(client.metrics_source()),
                unready: Box::new(move || {
                    let cut_off = || {
                        "the lease has expired: partitioned from the metadata cluster".to_owned()
                    };
                    let has_lease = fs.upgrade().is_some_and(|fs| fs.session().lease_valid());
                    let unready = health.unready().map(str::to_owned);
                    unready.or_else(|| (!has_lease).then(cut_off))
                }),
            };
            // Lives as long as the process, which lives as long as the mount.
            serve_metrics::start(listen, None, exposed, CancellationToken::new()).await?;
        }
        Ok(())
    }
}
