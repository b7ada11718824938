//! Tells systemd when the server has started, and when it begins to stop. A unit with `Type=notify`
//! waits for the first message.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// How long a send may block if the service manager is not reading. The server stalls meanwhile.
const SEND_LIMIT: Duration = Duration::from_millis(100);

/// Reports that the server has started.
pub const READY: &str = "READY=1";

/// Reports that the server is shutting down.
pub const STOPPING: &str = "STOPPING=1";

/// Sends a message to the socket in NOTIFY_SOCKET. Does nothing if that variable is not set.
pub fn notify(message: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = send(&socket, message) {
        tracing::warn!(%error, ?socket, message, "cannot notify the service manager");
    }
}

fn send(name: &OsStr, message: &str) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_LIMIT))?;
    socket.send_to_addr(message.as_bytes(), &address(name)?)?;
    Ok(())
}

/// Parses a socket path. On Linux, a leading @ denotes an abstract socket.
fn address(name: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = std::os::unix::ffi::OsStrExt::as_bytes(name).strip_prefix(b"@") {
        return <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name);
    }
    SocketAddr::from_pathname(name)
}
