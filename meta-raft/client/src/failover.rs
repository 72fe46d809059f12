//! Calls of the Regions service, through which the clusters of a volume find each other.

use std::collections::BTreeMap;

use heliofs_proto::v1::regions_client::RegionsClient;
use heliofs_proto::v1::{self, admin_object::Is};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::cluster::{Answer, Cluster, Search, root_cause};
use crate::error::ClusterError;

impl Cluster {
    /// Makes an idempotent call at the leader. `None`: the node is of a release without the service.
    pub(crate) async fn call_service<B: Clone, T, F>(
        &self,
        body: B,
        call: impl Fn(Channel, Request<B>) -> F,
    ) -> Result<Option<T>, ClusterError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut search = Search::new(self);
        loop {
            for peer in self.order(None) {
                let called = call(self.channel(&peer)?, self.request(body.clone()));
                let timeout = self.options().attempt_timeout;
                let failure = match tokio::time::timeout(timeout, called).await {
                    Ok(Ok(response)) => return Ok(Some(response.into_inner())),
                    Ok(Err(status)) if status.code() == Code::Unimplemented => return Ok(None),
                    Ok(Err(status)) => self.judge(&peer, &status),
                    Err(elapsed) => Answer::Broken(root_cause(&elapsed)),
                };
                match failure {
                    Answer::Refused(error) => search.refused(error)?,
                    Answer::Elsewhere(leader, detail) => {
                        search.note(&peer, &detail, true);
                        self.learn_leader(leader);
                    }
                    Answer::Unreachable(detail) | Answer::Broken(detail) => {
                        search.note(&peer, &detail, false);
                    }
                }
            }
            search.check()?;
            tokio::time::sleep(search.pace()).await;
        }
    }

    /// Lists a volume's mirrors, and announces the `caller` to them if it is one. `None`: the
    /// cluster is of an earlier release.
    pub async fn exchange_regions(
        &self,
        volume: &str,
        caller: Option<v1::RegionAddress>,
    ) -> Result<Option<v1::ExchangeResponse>, ClusterError> {
        let body = v1::ExchangeRequest {
            volume: volume.to_owned(),
            caller,
            ..v1::ExchangeRequest::default()
        };
        self.exchange(body).await
    }

    /// As [`Self::exchange_regions`], with a whole request.
    #[doc(hidden)]
    pub async fn exchange(
        &self,
        body: v1::ExchangeRequest,
    ) -> Result<Option<v1::ExchangeResponse>, ClusterError> {
        self.call_service(body, |channel, ask| async move {
            RegionsClient::new(channel).exchange(ask).await
        })
        .await
    }

    /// Tells a former source which cluster accepts writes now. `false`: it is of an earlier release
    /// and ignored the notice.
    pub async fn leave_source(&self, body: v1::LeaveRequest) -> Result<bool, ClusterError> {
        let left = self.call_service(body, |channel, ask| async move {
            RegionsClient::new(channel).leave(ask).await
        });
        Ok(left.await?.is_some())
    }

    /// Makes a mirror or a demoted volume follow another cluster, whatever its nodes' flags say.
    pub async fn set_source(
        &self,
        body: v1::SetSourceRequest,
    ) -> Result<v1::SetSourceResponse, ClusterError> {
        let set = self.call_service(body, |channel, ask| async move {
            RegionsClient::new(channel).set_source(ask).await
        });
        Ok(set.await?.unwrap_or_else(|| v1::SetSourceResponse {
            unsupported: "the nodes run an earlier release".to_owned(),
        }))
    }

    /// The names and ids of the volumes in this deployment's further meta stores.
    pub async fn placed_volumes(&self) -> Result<BTreeMap<String, u32>, ClusterError> {
        let body = v1::ListPlacedRequest {};
        let listed = self.call_service(body, |channel, ask| async move {
            RegionsClient::new(channel).list_placed(ask).await
        });
        if let Some(listed) = listed.await? {
            return Ok(listed.ids.into_iter().collect());
        }
        // A mirror of an earlier release's cluster has an admin token.
        let objects = match self.list_objects("volume", None).await {
            // That release has no meta stores.
            Err(ClusterError::Invalid(_)) => Vec::new(),
            objects => objects?,
        };
        let placed = objects.into_iter().filter_map(|object| match object.is {
            Some(Is::Volume(placed)) => Some((object.name, placed.id)),
            _ => None,
        });
        Ok(placed.collect())
    }
}
