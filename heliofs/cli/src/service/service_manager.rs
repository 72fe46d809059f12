//! Notifies the service manager when this process is ready and when it stops, for `Type=notify`.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use sd_notify::NotifyState;

/// This process serves requests.
pub(crate) const READY: NotifyState<'static> = NotifyState::Ready;
/// This process is shutting down.
pub(crate) const STOPPING: NotifyState<'static> = NotifyState::Stopping;

/// Sends `state` to the service manager. Without one it does nothing.
pub(crate) fn tell(state: NotifyState<'_>) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    let sent = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => send_to_abstract(name, &state),
        None => sd_notify::notify(std::slice::from_ref(&state)),
    };
    if let Err(error) = sent {
        tracing::warn!(?socket, %error, %state, "cannot notify the service manager");
    }
}

/// sd_notify(3) allows a socket in the abstract namespace, but the crate takes its name for a path.
fn send_to_abstract(name: &[u8], state: &NotifyState<'_>) -> io::Result<()> {
    let address = SocketAddr::from_abstract_name(name)?;
    UnixDatagram::unbound()?.send_to_addr(format!("{state}\n").as_bytes(), &address)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_in_the_abstract_namespace_is_notified() {
        let name = format!("heliofs-test-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).unwrap();
        let manager = UnixDatagram::bind_addr(&address).unwrap();
        send_to_abstract(name.as_bytes(), &READY).unwrap();
        let mut received = [0; 64];
        let length = manager.recv(&mut received).unwrap();
        assert_eq!(&received[..length], b"READY=1\n");
    }
}
