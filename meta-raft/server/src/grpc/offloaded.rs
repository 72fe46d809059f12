//! [`Offloaded`]: keeps a service's work off the commit thread.

use std::convert::Infallible;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use heliofs_proto::task::SpawnBoxed;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;

/// Runs each call, and the tasks that it starts, on the runtime in which this was made. The call's
/// connection may be served by the commit thread, where Raft's heartbeats would wait for it.
#[derive(Clone)]
pub(super) struct Offloaded<S> {
    service: S,
    runtime: Handle,
}

impl<S> Offloaded<S> {
    pub(super) fn new(service: S) -> Self {
        let runtime = Handle::current();
        Self { service, runtime }
    }
}

impl<S: NamedService> NamedService for Offloaded<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for Offloaded<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let call = AbortOnDropHandle::new(self.runtime.spawn_boxed(self.service.call(request)));
        Box::pin(async {
            let failed =
                |error| Ok(Status::unavailable(format!("the call failed: {error}")).into_http());
            call.await.unwrap_or_else(failed)
        })
    }
}
