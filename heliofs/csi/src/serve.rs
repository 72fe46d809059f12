//! Serves gRPC on a Unix socket, and tracks whether the process is ready.

use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use heliofs_sdk::internal::While;
use heliofs_sdk::{Error, Result};
use parking_lot::Mutex;
use tokio::net::{UnixListener, UnixStream};
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;

/// How long calls in progress may delay the end. Their callers repeat those that take longer.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a process cannot serve, for its readiness probe. Clones share their state.
#[derive(Clone)]
pub struct Readiness(Arc<Mutex<Option<String>>>);

impl Default for Readiness {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Some("starting".to_owned()))))
    }
}

impl Readiness {
    /// `None` means that the process is ready.
    pub fn problem(&self) -> Option<String> {
        self.0.lock().clone()
    }

    pub(crate) fn set(&self, problem: Option<String>) {
        *self.0.lock() = problem;
    }
}

/// Listens at `path`, in place of a socket that a dead process has left. Only this user may connect.
pub(crate) async fn listen(path: &Path) -> Result<UnixListener> {
    let doing = format!("listen at {}", path.display());
    if UnixStream::connect(path).await.is_ok() {
        return Err(Error::new(format!("cannot {doing}: another process does"))
            .hint("each installation of the driver needs its own driver name"));
    }
    match fs::symlink_metadata(path) {
        Ok(found) if found.file_type().is_socket() => fs::remove_file(path).while_(&doing)?,
        // Binding fails on anything else, with a better message.
        _ => {}
    }
    let listener = UnixListener::bind(path).while_(&doing)?;
    fs::set_permissions(path, Permissions::from_mode(0o600)).while_(&doing)?;
    Ok(listener)
}

/// Serves `routes` until `cancel`, and then removes the socket at `path`.
pub(crate) async fn serve(
    (listener, path): (UnixListener, &Path),
    routes: Routes,
    cancel: &CancellationToken,
) -> Result {
    let server = Server::builder()
        .add_routes(routes)
        .serve_with_incoming_shutdown(UnixListenerStream::new(listener), cancel.cancelled());
    let overdue = async {
        cancel.cancelled().await;
        tokio::time::sleep(STOP_TIMEOUT).await;
    };
    tokio::select! {
        served = server => served.while_(format_args!("serve {}", path.display()))?,
        () = overdue => tracing::warn!("stopping although calls are in progress"),
    }
    ignore_missing(fs::remove_file(path)).while_(format_args!("remove {}", path.display()))
}

/// Treats the removal of something that does not exist as a success.
pub(crate) fn ignore_missing(removed: std::io::Result<()>) -> std::io::Result<()> {
    match removed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
