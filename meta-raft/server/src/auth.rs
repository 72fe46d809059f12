//! Who may call what: `authorization: Bearer <text>` on every call.
//!
//! - this file: what a node says itself, [`TokenBearer`]
//! - [`authority`]: what a text is good for; [`grant`]: what its holder may see and do
//! - [`rules`]: which tokens a call takes; [`guard`]: refuses calls

pub mod authority;
pub mod grant;
pub mod guard;
pub mod rules;

use std::sync::Arc;

use arc_swap::ArcSwap;
use subtle::ConstantTimeEq;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

pub use authority::Authority;
pub use grant::Grant;
pub use guard::Guarded;

/// The token is not fit for a header.
#[derive(Debug, thiserror::Error)]
pub enum BadToken {
    /// A server without a token would let everybody in.
    #[error("the cluster token is empty")]
    Empty,
    /// Headers are visible ASCII.
    #[error("the cluster token has characters other than visible ASCII")]
    NotAscii,
}

fn header(token: &str) -> Result<MetadataValue<Ascii>, BadToken> {
    if token.is_empty() {
        return Err(BadToken::Empty);
    }
    let mut value =
        MetadataValue::try_from(format!("Bearer {token}")).map_err(|_| BadToken::NotAscii)?;
    value.set_sensitive(true);
    Ok(value)
}

/// Adds a node's token to its calls. Clones change together.
#[derive(Clone)]
pub struct TokenBearer {
    value: Arc<ArcSwap<MetadataValue<Ascii>>>,
}

impl TokenBearer {
    /// Adds `token`.
    pub fn new(token: &str) -> Result<Self, BadToken> {
        Ok(Self {
            value: Arc::new(ArcSwap::from_pointee(header(token)?)),
        })
    }

    /// Adds `token` from the next call on.
    pub fn change(&self, token: &str) -> Result<(), BadToken> {
        self.value.store(Arc::new(header(token)?));
        Ok(())
    }
}

impl Interceptor for TokenBearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let value = MetadataValue::clone(&self.value.load());
        request.metadata_mut().insert("authorization", value);
        Ok(request)
    }
}

/// Rejects calls that do not carry one fixed token, with `Unauthenticated`. Wrap a service in it:
/// `FooServer::with_interceptor(foo, check)`.
#[deprecated(
    since = "0.2.0",
    note = "it ignores the cluster's access tokens and their revocation; use `Guarded`"
)]
#[derive(Clone)]
pub struct TokenCheck {
    expected: MetadataValue<Ascii>,
}

#[allow(deprecated, reason = "this implements the deprecated type")]
impl TokenCheck {
    /// Accepts only `token`. Fails if the token is empty or is not valid in a header.
    pub fn new(token: &str) -> Result<Self, BadToken> {
        Ok(Self {
            expected: header(token)?,
        })
    }
}

#[allow(deprecated, reason = "this implements the deprecated type")]
impl Interceptor for TokenCheck {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let Some(given) = request.metadata().get("authorization") else {
            return Err(Status::unauthenticated(
                "the call carries no cluster token (authorization: Bearer ...)",
            ));
        };
        // The comparison takes constant time, so that latency does not reveal how much of a guess
        // is right.
        if bool::from(given.as_bytes().ct_eq(self.expected.as_bytes())) {
            Ok(request)
        } else {
            Err(Status::unauthenticated("the cluster token is wrong"))
        }
    }
}

#[cfg(test)]
#[allow(deprecated, reason = "the deprecated type must keep working")]
mod tests {
    use super::*;

    fn request(token: &str) -> Request<()> {
        let mut bearer = TokenBearer::new(token).unwrap();
        bearer.call(Request::new(())).unwrap()
    }

    #[test]
    fn a_token_check_accepts_only_its_own_token() {
        let mut check = TokenCheck::new("secret").unwrap();
        assert!(check.call(request("secret")).is_ok());
        for (request, why) in [
            (request("secreT"), "is wrong"),
            (request("secret2"), "is wrong"),
            (Request::new(()), "no cluster token"),
        ] {
            let status = check.call(request).unwrap_err();
            assert_eq!(status.code(), tonic::Code::Unauthenticated);
            assert!(status.message().contains(why), "{status}");
        }
    }

    #[test]
    fn a_token_check_needs_a_token_that_fits_into_a_header() {
        assert!(matches!(TokenCheck::new(""), Err(BadToken::Empty)));
        assert!(matches!(TokenCheck::new("a\nb"), Err(BadToken::NotAscii)));
    }
}
