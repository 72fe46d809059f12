//! Finds the further meta store that keeps a volume, and finds it again after it has moved.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, select_ok};
use heliofs_proto::v1;
use tokio::sync::Semaphore;
use tonic::Response;

use super::{or_nothing, unanswered};
use crate::cluster::Cluster;
use crate::error::ClusterError;

/// Response metadata with the volume's number in the deployment.
const NUMBER_KEY: &str = "heliofs-volume-number";

/// Every client of a store that is down asks the first store this often.
const ASK_EVERY: Duration = Duration::from_secs(2);

pub(super) struct Placement {
    pub(super) addresses: Vec<String>,
    /// A later volume of the same name has another one. Earlier releases do not send it.
    number: Option<u32>,
}

/// Where a further meta store's addresses are registered.
#[derive(Clone)]
pub(crate) struct Registry {
    first: Cluster,
    volume: String,
    number: u32,
    /// Held during a question and the pause after it.
    turn: Arc<Semaphore>,
}

impl Cluster {
    pub(super) fn placement<'a>(
        &'a self,
        volume: &'a str,
    ) -> BoxFuture<'a, Result<Placement, ClusterError>> {
        let asked = self.peers().into_iter().map(|peer| {
            let request = self.request(v1::GetVolumeRequest {
                name: volume.to_owned(),
            });
            let call = |mut client: v1::admin_client::AdminClient<_>| async move {
                or_nothing(client.locate_volume(request).await).map(read)
            };
            Box::pin(async move {
                let answer = self.call_peer(&peer, call).await;
                answer.map_err(|answer| unanswered(&peer, answer))
            })
        });
        let first = select_ok(asked);
        Box::pin(async { Ok(first.await?.0) })
    }

    /// The further meta store that keeps a volume, or `None` if no such store does. While its
    /// nodes do not serve a call, the handle asks this cluster for their new addresses.
    ///
    /// Errors: as for [`Cluster::locate`].
    pub async fn meta_store_of(&self, volume: &str) -> Result<Option<Self>, ClusterError> {
        let Placement { addresses, number } = self.placement(volume).await?;
        if addresses.is_empty() {
            return Ok(None);
        }
        let store = Self::new(addresses, self.token(), self.options().clone());
        if let Some(number) = number {
            store.registry().get_or_init(|| Registry {
                first: self.clone(),
                volume: volume.to_owned(),
                number,
                turn: Arc::new(Semaphore::new(1)),
            });
        }
        Ok(Some(store))
    }

    /// Called after a failed attempt. It asks in the background, because a further store must work
    /// while the first one is down.
    pub(crate) fn look_for_move(&self) {
        let Some(registry) = self.registry().get() else {
            return;
        };
        let Ok(turn) = Arc::clone(&registry.turn).try_acquire_owned() else {
            return;
        };
        let (store, registry) = (self.clone(), registry.clone());
        tokio::spawn(async move {
            match registry.first.placement(&registry.volume).await {
                Ok(now) if now.number == Some(registry.number) => store.add_peers(now.addresses),
                // Its addresses may be those of another cluster.
                Ok(_) => tracing::debug!("the volume's name now belongs to another volume"),
                Err(error) => tracing::debug!(%error, "cannot ask where the meta store is"),
            }
            tokio::time::sleep(ASK_EVERY).await;
            drop(turn);
        });
    }

    /// What the store has said about itself stays, since it may be newer than the registration.
    fn add_peers(&self, mut addresses: Vec<String>) {
        let known = self.peers();
        addresses.retain(|it| !known.contains(it));
        if !addresses.is_empty() {
            tracing::info!(?addresses, "the meta store has new addresses");
            addresses.extend(self.learned());
            self.learn_peers(&addresses);
        }
    }
}

fn read(response: Response<v1::MetaStore>) -> Response<Placement> {
    let number = response.metadata().get(NUMBER_KEY);
    let number = number.and_then(|it| it.to_str().ok()?.parse().ok());
    response.map(|store| Placement {
        addresses: store.addresses,
        number,
    })
}
