//! Opens the listening sockets of the server and the Redis gateway. Not part of the stable API.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket};

/// The accept backlog, sized for a whole fleet reconnecting after a failover. The operating system
/// may impose a lower limit.
const BACKLOG: u32 = 4_096;

/// Listens on the first of `addresses` that works. `[::]` means every IPv6 and IPv4 address,
/// whatever the system's default is, and also works on a host without IPv6.
pub fn listen(addresses: &[SocketAddr]) -> io::Result<TcpListener> {
    let mut listener =
        Err(io::Error::new(io::ErrorKind::NotFound, "the host name resolved to no addresses"));
    for address in addresses {
        listener = listener.or_else(|_| listen_on(*address, TcpSocket::new_v6));
    }
    listener
}

fn listen_on(
    mut address: SocketAddr,
    new_v6: fn() -> io::Result<TcpSocket>,
) -> io::Result<TcpListener> {
    let socket = match address.is_ipv6().then(new_v6) {
        None => TcpSocket::new_v4()?,
        Some(Ok(socket)) => {
            SockRef::from(&socket).set_only_v6(false)?;
            socket
        }
        Some(Err(_)) if address.ip().is_unspecified() => {
            address.set_ip(Ipv4Addr::UNSPECIFIED.into());
            TcpSocket::new_v4()?
        }
        Some(Err(error)) => return Err(error),
    };

    // On Windows, this option would allow two listeners on one port.
    #[cfg(unix)]
    socket.set_reuseaddr(true)?;

    // Accepted connections inherit these options, so connections from dead hosts do not stay
    // open forever.
    socket.set_keepalive(true)?;
    // The default of two hours is too long for a NAT, which forgets an idle connection after a
    // few minutes.
    #[cfg(unix)]
    SockRef::from(&socket).set_tcp_keepalive(
        &socket2::TcpKeepalive::new().with_time(std::time::Duration::from_secs(60)),
    )?;

    socket.bind(address)?;
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn only_the_wildcard_address_falls_back_to_ipv4_on_a_host_without_ipv6() {
        let no_ipv6 = || Err(io::ErrorKind::Unsupported.into());
        let listener = listen_on("[::]:0".parse().unwrap(), no_ipv6).unwrap();
        TcpStream::connect(("127.0.0.1", listener.local_addr().unwrap().port())).await.unwrap();
        assert!(listen_on("[::1]:0".parse().unwrap(), no_ipv6).is_err());
    }
}
