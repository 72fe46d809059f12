//! Stands in front of a service and lets those calls in that their caller's token is good for.

use std::convert::Infallible;
use std::net::IpAddr;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use heliofs_proto::v1::TokenKind;
use meta_leader::Caller as _;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;
use tonic::transport::server::TcpConnectInfo;
use tonic::{Code, Status};

use super::authority::{Authority, KNOWN, refused};
use super::grant::Grant;
use super::rules;
use crate::store::State;

/// A service behind its guard. Calls that come in carry a [`Grant`].
#[derive(Clone)]
pub struct Guarded<S> {
    service: S,
    authority: Authority,
    origins: Option<State>,
}

impl<S> Guarded<S> {
    /// Guards `service`.
    pub fn new(service: S, authority: Authority) -> Self {
        Self {
            service,
            authority,
            origins: None,
        }
    }

    /// Also lets in a caller whose bearer is the origin of a volume here. Such a call has no grant.
    pub(crate) fn accepting_origins(self, state: State) -> Self {
        Self {
            origins: Some(state),
            ..self
        }
    }
}

impl<S: NamedService> NamedService for Guarded<S> {
    const NAME: &'static str = S::NAME;
}

/// Who makes a call, as far as its head says.
struct Caller {
    /// `None`: it carries no token.
    text: Option<String>,
    from: Option<IpAddr>,
    /// The tokens that the call takes.
    takers: &'static [TokenKind],
    /// It takes those of a volume also when they open one directory.
    heeds_directories: bool,
}

impl Caller {
    fn of(request: &http::Request<Body>) -> Self {
        let said = request.headers().get(http::header::AUTHORIZATION);
        // What is no token is a wrong one.
        let text = |said: &http::HeaderValue| {
            let said = said.to_str().unwrap_or_default();
            said.strip_prefix("Bearer ").unwrap_or_default().to_owned()
        };
        let from = request.extensions().get::<TcpConnectInfo>();
        Self {
            text: said.map(text),
            from: from.and_then(|from| Some(from.remote_addr()?.ip())),
            takers: rules::takers(request.uri().path()),
            heeds_directories: rules::heeds_directories(request.uri().path()),
        }
    }

    async fn admit(self, authority: &Authority) -> Result<Grant, Status> {
        let grant = authority.admit(self.text.as_deref(), self.from).await?;
        let name = grant.name();
        let why = match grant.is_one_of(self.takers) {
            true if self.heeds_directories || grant.directory().is_none() => return Ok(grant),
            true => format!(
                "the token `{name}` is limited to one directory: this operation requires a token \
                 for the whole volume"
            ),
            false if self.takers.contains(&TokenKind::Replication) => format!(
                "the token `{name}` does not permit this operation: it requires an admin token or \
                 a replication token"
            ),
            false => format!(
                "the token `{name}` does not permit this operation: it requires an admin token"
            ),
        };
        Err(refused(Code::PermissionDenied, why, KNOWN))
    }
}

impl<S> Service<http::Request<Body>> for Guarded<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    S::Future: Send,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        // The one that was polled is ready; the clone may not be.
        let clone = self.service.clone();
        let mut service = std::mem::replace(&mut self.service, clone);
        let authority = self.authority.clone();
        let caller = Caller::of(&request);
        let is_query = rules::is_query(request.uri().path());
        if authority.conflict.get().is_some() && request.uri().path() != "/heliofs.v1.Admin/Status"
        {
            // The caller goes to another node.
            let stopped =
                Status::unavailable("the node has stopped, because its leader has another history");
            return Box::pin(std::future::ready(Ok(stopped.into_http())));
        }
        let origin = self.origins.as_ref().zip(caller.text.as_ref());
        if origin.is_some_and(|(state, text)| state.volume_of_origin(text).is_some()) {
            return Box::pin(service.call(request));
        }
        Box::pin(async move {
            let grant = match caller.admit(&authority).await {
                Ok(grant) => grant,
                Err(status) => return Ok(status.into_http()),
            };
            let to_verify = is_query.then(|| grant.clone());
            request.extensions_mut().insert(grant);
            let response = service.call(request).await;
            // While it caught up for the query, the node may have applied an earlier revocation.
            match to_verify.map(|grant| grant.verify()) {
                Some(Err(status)) => Ok(status.into_http()),
                Some(Ok(_)) | None => response,
            }
        })
    }
}
