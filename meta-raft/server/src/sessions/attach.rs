//! The Sessions service.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use futures::stream::BoxStream;
use heliofs_proto::v1::{self, sessions_server::Sessions};
use meta_leader::Leader;
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Request, Response, Status, Streaming};

use super::Context;
use crate::auth::Grant;
use crate::clock::ClusterClock;
use crate::grpc::checks::Answer;

/// An unreachable bucket must not keep a cluster from starting.
const DELAY_MAX: Duration = Duration::from_secs(2);

/// Keeps sessions from a leader that has just started, while it checks its volumes' lineage. A later
/// check would find the same, but writes until then would go into an abandoned history.
#[derive(Clone, Default)]
pub(crate) struct Delay(Arc<Mutex<Option<CancellationToken>>>);

impl Delay {
    pub(crate) fn begin(&self) -> DropGuard {
        self.0
            .lock()
            .insert(CancellationToken::new())
            .clone()
            .drop_guard()
    }

    async fn wait(&self) {
        let Some(over) = self.0.lock().clone() else {
            return;
        };
        if tokio::time::timeout(DELAY_MAX, over.cancelled())
            .await
            .is_err()
        {
            over.cancel();
        }
    }
}

/// The service.
#[derive(Clone)]
pub struct SessionsService {
    leader: Arc<Leader>,
    delay: Delay,
    clock: ClusterClock,
}

impl SessionsService {
    /// Over the node's parts.
    pub fn new(ctx: Context) -> Self {
        Self {
            leader: ctx.leader(),
            delay: Delay::default(),
            clock: ctx.state.clock().clone(),
        }
    }

    pub(crate) fn after(self, delay: Delay) -> Self {
        Self { delay, ..self }
    }
}

#[tonic::async_trait]
impl Sessions for SessionsService {
    type AttachStream = BoxStream<'static, Result<v1::ServerFrame, Status>>;

    async fn attach(
        &self,
        request: Request<Streaming<v1::ClientFrame>>,
    ) -> Answer<Self::AttachStream> {
        let caller = Box::new(Grant::of(&request)?);
        let inbound = Box::pin(request.into_inner());
        if self.leader.leadership.borrow().leading().is_some() {
            self.delay.wait().await;
        }
        let (frames, clock) = (
            self.leader.attach(caller, inbound).await?,
            self.clock.clone(),
        );
        let stamped = frames.map_ok(move |frame| v1::ServerFrame {
            time: Some(clock.stamp().0),
            ..frame
        });
        Ok(Response::new(Box::pin(stamped)))
    }
}
