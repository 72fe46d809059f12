//! The Sessions service.

use std::sync::Arc;

use heliofs_proto::v1::{self, sessions_server::Sessions};
use meta_leader::Leader;
use tonic::{Request, Response, Streaming};

use super::Context;
use super::outbox::Frames;
use crate::auth::Grant;
use crate::grpc::checks::Answer;

/// The service.
#[derive(Clone)]
pub struct SessionsService {
    leader: Arc<Leader>,
}

impl SessionsService {
    /// Over the node's parts.
    pub fn new(ctx: Context) -> Self {
        Self {
            leader: ctx.leader(),
        }
    }
}

#[tonic::async_trait]
impl Sessions for SessionsService {
    type AttachStream = Frames;

    async fn attach(&self, request: Request<Streaming<v1::ClientFrame>>) -> Answer<Frames> {
        let caller = Box::new(Grant::of(&request)?);
        let inbound = Box::pin(request.into_inner());
        self.leader.attach(caller, inbound).await.map(Response::new)
    }
}
