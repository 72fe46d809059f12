//! [`Collector`]: a client that only does a volume's background jobs.
//!
//! Clients delete and compact objects, and a cluster of Jobs may have no mount for days. This is
//! not part of the controller, which has the admin token but no access to the bucket or the key.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use heliofs_sdk::Volume;
use meta_client::url::show_list;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::credentials::{BUCKET_CA, Credentials, Secrets};
use crate::serve::Readiness;
use crate::status::{Outcome, status};

/// The pause before the credentials are read again, or a failed attempt is repeated.
const CHECK_PAUSE: Duration = Duration::from_secs(5);
/// It is enough for the largest segment.
const BUFFER_BYTES: u64 = 128 << 20;

/// Clones share their state.
#[derive(Clone, Default)]
pub struct Collector(Arc<Mutex<Option<Client>>>);

struct Client {
    volume: Volume,
    /// The fingerprint of the credentials that it was opened with.
    credentials: String,
}

impl Collector {
    /// The client's metrics in the Prometheus text format.
    pub fn metrics(&self) -> String {
        self.0
            .lock()
            .as_ref()
            .map_or_else(String::new, |it| it.volume.metrics())
    }

    /// Keeps `volume` open with the mounted Secret in `directory` until `cancel`. Every failure is
    /// retried, because the volume and its token may be created after this process starts.
    pub async fn run(
        self,
        volume: &str,
        directory: &Path,
        ready: Readiness,
        cancel: CancellationToken,
    ) {
        while let Some(opened) = cancel
            .run_until_cancelled(self.open(volume, directory))
            .await
        {
            let problem = opened.err().map(|it| it.message().to_owned());
            if let Some(why) = problem.as_deref().filter(|_| problem != ready.problem()) {
                tracing::warn!(volume, why, "cannot open the volume yet");
            }
            ready.set(problem);
            cancel
                .run_until_cancelled(tokio::time::sleep(CHECK_PAUSE))
                .await;
        }
        self.replace(None).await;
    }

    /// Opens the volume, unless it is open with the current credentials.
    async fn open(&self, name: &str, directory: &Path) -> Outcome {
        let found = Credentials::new(Secrets::new(), Some(directory))?;
        let credentials = found.fingerprint();
        if self
            .0
            .lock()
            .as_ref()
            .is_some_and(|it| it.credentials == credentials)
        {
            return Ok(());
        }
        if found.get(BUCKET_CA).is_some() {
            heliofs_sdk::trust_bucket_ca(directory.join(BUCKET_CA)).map_err(status)?;
        }
        let mut config = found.client_config(directory)?;
        config.buffer_size = BUFFER_BYTES;
        config.follow_promotion = true;
        let url = show_list(&found.urls(name)?);
        let volume = Volume::open(&url, config).await.map_err(status)?;
        self.replace(Some(Client {
            volume,
            credentials,
        }))
        .await;
        tracing::info!(volume = name, "collecting garbage");
        Ok(())
    }

    async fn replace(&self, client: Option<Client>) {
        let former = std::mem::replace(&mut *self.0.lock(), client);
        if let Some(former) = former
            && let Err(error) = former.volume.close().await
        {
            tracing::warn!(%error, "cannot close the volume");
        }
    }
}
