//! Reserves loopback ports for test servers.

use std::io;

use tokio::net::TcpSocket;

/// Unused loopback addresses.
///
/// On Linux, the ports stay reserved until this is dropped, even while a server is down. Each is
/// bound by a non-listening socket, so connections are refused and the kernel does not reassign the
/// port, but a server can still listen on it. On other systems, the ports were merely free when
/// they were chosen.
#[derive(Debug)]
pub struct FreePorts {
    /// The addresses, as `host:port`.
    pub addresses: Vec<String>,
    _held: Vec<TcpSocket>,
}

impl FreePorts {
    /// Reserves `count` ports.
    ///
    /// # Panics
    /// If not enough ports are free.
    pub fn take(count: usize) -> FreePorts {
        FreePorts::find(count).expect("failed to reserve ports")
    }

    /// Like [`take`](Self::take), but returns an error instead of panicking.
    pub fn find(count: usize) -> io::Result<FreePorts> {
        let mut held = (0..count).map(|_| bound()).collect::<io::Result<Vec<TcpSocket>>>()?;
        let address = |port: &TcpSocket| Ok(port.local_addr()?.to_string());
        let addresses = held.iter().map(address).collect::<io::Result<_>>()?;
        if !cfg!(target_os = "linux") {
            held.clear();
        }
        Ok(FreePorts { addresses, _held: held })
    }
}

fn bound() -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    // The server's listeners set `SO_REUSEADDR` too. It lets two sockets bind the same address as
    // long as only one listens.
    socket.set_reuseaddr(true)?;
    socket.bind(([127, 0, 0, 1], 0).into())?;
    Ok(socket)
}
