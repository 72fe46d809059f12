//! Whether a proxy or a gateway can serve, as load balancers and clients are told.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};

/// Reports the state of a service without blocking. The reasons are shown to unauthenticated
/// callers, so they must not name volumes, buckets or addresses.
pub trait Readiness: Send + Sync {
    /// Why the service should get no traffic; `None` if it is ready.
    fn unready(&self) -> Option<&'static str>;

    /// Whether a response could be stale, because the volume is written in another cluster now.
    fn is_superseded(&self) -> bool;
}

/// The HTTP response to a readiness probe: 200, or 503 with the reason from [`Readiness::unready`].
pub fn respond(unready: Option<&str>) -> Response {
    match unready {
        None => "ok\n".into_response(),
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")).into_response(),
    }
}
