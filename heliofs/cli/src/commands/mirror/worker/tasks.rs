//! The background tasks of a worker for one pair of buckets.

use std::sync::Arc;

use blockstore::object::RateLimit;
use blockstore::{Bucket, StoreOptions};
use heliofs_proto::v1::Welcome;
use heliofs_sdk::internal::BucketAccess;
use heliofs_sdk::internal::copying::{self, WorkerHost};
use heliofs_sdk::internal::health::{self, Probe};
use heliofs_sdk::internal::readdress::{self, Open};
use mirror_sync::check::Checker;
use mirror_sync::copy::{Copier, Host, delete_dead};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::Options;
use crate::show::failure::Outcome;

/// Copies, checks and deletes objects, and follows changed credentials.
pub(super) struct Tasks {
    welcome: Arc<Welcome>,
    running: JoinSet<()>,
    stop: CancellationToken,
}

impl Tasks {
    /// Starts on the buckets that the host's session names. Nothing is copied while there is no
    /// source bucket.
    pub(super) async fn start(
        options: &Options,
        access: &BucketAccess,
        host: &Arc<WorkerHost>,
    ) -> Outcome<Self> {
        let welcome = host.session().welcome();
        let storage = welcome.storage.clone().unwrap_or_default();
        let (storage, second) = access.reloaded().apply(storage, welcome.second.clone())?;
        let store_options = StoreOptions {
            uploads_max: options.threads.into(),
            downloads_max: options.threads.into(),
            upload_bytes_per_second: options.upload_limit,
            download_budget: RateLimit::new(options.download_limit).map(Arc::new),
            ..StoreOptions::default()
        };
        let probe = health::open_probe(&storage, &welcome.prefix)?;
        *host.probe.lock() = Some(Probe::new(Arc::clone(&probe), None, None));
        let mut open = Open {
            own: vec![probe.reach()],
            second: Vec::new(),
        };
        let (mut running, stop) = (JoinSet::new(), CancellationToken::new());
        if let Some(second) = &second {
            let copied = copying::open(&welcome, &storage, second, &store_options)?;
            let checked = copying::open(&welcome, &storage, second, &store_options)?;
            // One that is another's must be noticed before anything is put into it.
            copied.own.check_marker(&storage.uuid).await?;
            copying::check_source_bucket(&welcome, &copied.second, second).await?;
            let own = Bucket::open(&storage, &welcome.prefix, &store_options)?;
            open.own
                .extend([&own, &copied.own, &checked.own].map(Bucket::reach));
            open.second = [&copied.second, &checked.second].map(Bucket::reach).into();
            let source = health::open_probe(second, &welcome.prefix)?;
            open.second.push(source.reach());
            *host.probe.lock() = Some(Probe::new(probe, Some(source), Some(&copied.own)));
            let copier = Copier::new(copied, host.clone(), options.threads.into())
                .counting_from(host.progress.lock().clone());
            running.spawn(copier.run(None, stop.clone()));
            if !options.sync_interval.is_zero() {
                let checker = Checker::new(checked, host.clone(), options.sync_interval);
                running.spawn(checker.run(stop.clone()));
            }
            running.spawn(delete_dead(own, host.clone(), stop.clone()));
        }
        let host = Arc::clone(host);
        running.spawn(readdress::follow(
            move || Some(host.session()),
            access.clone(),
            open,
            Arc::clone(&welcome),
            (storage, second),
            stop.clone(),
        ));
        Ok(Self {
            welcome,
            running,
            stop,
        })
    }

    /// Whether the tasks run, and on the buckets that `welcome` names.
    pub(super) fn serve(&self, welcome: &Welcome) -> bool {
        let (ours, theirs) = (readdress::of(&self.welcome), readdress::of(welcome));
        !self.stop.is_cancelled() && readdress::same(&ours, &theirs)
    }

    /// Stops the tasks and waits for their final reports.
    pub(super) async fn stop(&mut self) {
        self.stop.cancel();
        while let Some(ended) = self.running.join_next().await {
            if let Err(error) = ended {
                tracing::error!(%error, "a task of the worker failed");
            }
        }
    }
}
