//! Serves the web console, for `heliofs console` and `heliofs up`.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::serve::ListenerExt;
use heliofs_console::Console;
use heliofs_proto::task::spawn_boxed;
use meta_transport::Tls;
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use super::serve_metrics::Door;
use crate::show::failure::{Failure, Outcome, While};

/// An address that is safe for a console.
pub(crate) struct Bound {
    door: Door,
    url: String,
    uses_tls: bool,
}

/// A console that accepts connections until this is dropped.
pub(crate) struct Served {
    /// Without a path.
    pub(crate) url: String,
    _task: AbortOnDropHandle<()>,
}

/// Errors: the address is taken, or browsers would send their tokens to it in plaintext.
pub(crate) async fn bind(listen: SocketAddr, tls: Option<Arc<Tls>>) -> Outcome<Bound> {
    let uses_tls = tls.is_some();
    if !uses_tls && !listen.ip().to_canonical().is_loopback() {
        return Err(Failure::usage(format!(
            "the console cannot listen at {listen} without TLS, because browsers send it their tokens"
        ))
        .hint("use a loopback address and an SSH tunnel, or run `heliofs console` with --tls-cert"));
    }
    let listener = TcpListener::bind(listen)
        .await
        .while_(format_args!("listen for the console at {listen}"))?;
    let address = listener.local_addr().while_("get the console's address")?;
    let scheme = if uses_tls { "https" } else { "http" };
    Ok(Bound {
        door: Door::new(listener, tls).while_("get the console's address")?,
        url: format!("{scheme}://{address}"),
        uses_tls,
    })
}

impl Bound {
    pub(crate) fn serve(self, console: Console) -> Served {
        let routes = console.router(self.uses_tls);
        let routes = routes.into_make_service_with_connect_info::<SocketAddr>();
        // Axum provides the peer's address of a custom listener only through this adapter.
        let door = self.door.tap_io(|_| {});
        let task = spawn_boxed(async move {
            if let Err(error) = axum::serve(door, routes).await {
                tracing::error!(%error, "the console is no longer served");
            }
        });
        Served {
            url: self.url,
            _task: AbortOnDropHandle::new(task),
        }
    }
}
