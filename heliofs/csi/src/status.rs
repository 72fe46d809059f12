//! Maps errors to the gRPC codes that the CSI specification prescribes.

use heliofs_sdk::{Error, ErrorKind};
use tonic::{Code, Status};

/// The result of a step of a call.
pub(crate) type Outcome<T = ()> = Result<T, Status>;

/// The result of a call.
pub(crate) type Reply<T> = Outcome<tonic::Response<T>>;

/// The message includes the hint, because users see only this text in `kubectl describe`.
pub(crate) fn status(error: impl Into<Error>) -> Status {
    let error = error.into();
    let code = match error.kind() {
        ErrorKind::NotFound => Code::NotFound,
        ErrorKind::AlreadyExists => Code::AlreadyExists,
        ErrorKind::PermissionDenied => Code::PermissionDenied,
        ErrorKind::ReadOnly | ErrorKind::NotADirectory => Code::FailedPrecondition,
        ErrorKind::InvalidInput | ErrorKind::Usage => Code::InvalidArgument,
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Code::ResourceExhausted,
        // Every call is idempotent, so a retry resolves an unknown outcome.
        ErrorKind::Unavailable | ErrorKind::UnknownOutcome | ErrorKind::Stale => Code::Unavailable,
        _ => Code::Internal,
    };
    // The hints of usage errors refer to the command line.
    match error.hint_text().filter(|_| code != Code::InvalidArgument) {
        Some(hint) => Status::new(code, format!("{error} ({hint})")),
        None => Status::new(code, error.message()),
    }
}

/// Reads "cannot {doing}: {error}".
pub(crate) fn internal<E: std::fmt::Display>(
    doing: impl std::fmt::Display,
) -> impl FnOnce(E) -> Status {
    let doing = doing.to_string();
    move |error| Status::internal(format!("cannot {doing}: {error}"))
}

/// Runs `work` on a thread that may block.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Outcome<T> + Send + 'static,
) -> Outcome<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(internal("complete the call"))?
}

/// Rejects a request that lacks a required string.
pub(crate) fn require(field: &str, value: &str) -> Outcome {
    match value.is_empty() {
        true => Err(Status::invalid_argument(format!("{field} is missing"))),
        false => Ok(()),
    }
}
