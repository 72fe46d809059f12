//! The Clients service: ends a client's session before its timeout.

use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{self, clients_server::Clients};
use meta_leader::Caller as _;
use tonic::{Request, Response, Status};

use super::admin::AdminService;
use super::checks::Answer;
use super::status;
use crate::auth::Grant;

#[tonic::async_trait]
impl Clients for AdminService {
    async fn evict(&self, request: Request<v1::EvictRequest>) -> Answer<v1::EvictResponse> {
        let grant = Grant::of(&request)?;
        let v1::EvictRequest { volume, session } = request.into_inner();
        self.ctx.check_lead()?;
        self.ctx.catch_up().await?;
        let record = self.named(&volume)?;
        if record.mirror.is_some() {
            return Err(Status::invalid_argument(format!(
                "volume `{volume}` is a mirror here: clients can be evicted only at its source"
            )));
        }
        let sessions = self.ctx.hub.volume(VolumeId(record.id));
        let sessions = sessions
            .map_err(|found| status::corrupt(&self.ctx.damage, "sessions", &found))?
            .ok_or_else(|| Status::unavailable("the leader has just changed"))?;
        tracing::info!(
            session,
            volume,
            token = grant.name(),
            "an operator evicts a client"
        );
        let leader = self.ctx.leader();
        // A session that is already gone is no error, because clients repeat this call.
        let evicted = leader.evict(&sessions, session).await;
        evicted.map_err(status::propose)?;
        Ok(Response::new(v1::EvictResponse {}))
    }
}
