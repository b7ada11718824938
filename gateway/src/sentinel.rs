//! Replies to Redis Sentinel lookups. Each gateway names itself as the primary, so a client with a
//! list of sentinels uses the first gateway that is healthy.

use std::net::SocketAddr;

use raftlock::environment::look_up;
use tokio::time::{Instant, timeout_at};

use crate::rejection::Rejection;
use crate::resp::{Reply, Word};

/// The name of the primary in `SENTINEL MASTERS`: the default of Redis and its clients.
const PRIMARY_NAME: &str = "mymaster";

pub struct Primary {
    pub host: String,
    pub port: u16,
    /// The gateway is unhealthy. It reports the primary as down, because an error would keep
    /// redis-py from asking the next sentinel.
    pub is_down: bool,
}

impl Primary {
    pub fn look_up(&self, subcommand: &str, arguments: &[Word]) -> Result<Reply, Rejection> {
        let host = Reply::text(&self.host);
        let port = Reply::text(self.port.to_string());
        let flags = if self.is_down { "s_down,o_down,master" } else { "master" };
        let state = |name| {
            Reply::Map(vec![
                ("name", name),
                ("ip", host.clone()),
                ("port", port.clone()),
                ("flags", Reply::text(flags)),
                ("num-other-sentinels", Reply::text("2")),
            ])
        };

        Ok(match (subcommand, arguments) {
            ("get-master-addr-by-name", [_]) if self.is_down => Reply::Nil,
            ("get-master-addr-by-name", [_]) => Reply::Array(vec![host, port]),
            ("master", [name]) => state(Reply::Bulk(name.clone())),
            ("masters", []) => Reply::Array(vec![state(Reply::text(PRIMARY_NAME))]),
            ("sentinels" | "replicas" | "slaves", [_]) => Reply::Array(Vec::new()),
            _ => return Err(Rejection::unknown_subcommand(subcommand)),
        })
    }
}

/// The host to report as the primary. Prefers the name that the client sent in its TLS handshake
/// (SNI), because the client will check the certificate against the reported host. That name is
/// untrusted, so it must resolve to `reached`, the address that the client connected to. The
/// fallback is the IP address.
pub async fn own_host(reached: SocketAddr, tls_name: Option<&str>, deadline: Instant) -> String {
    let ip = reached.ip().to_canonical();
    if let Some(name) = tls_name
        && let Ok(Ok(addresses)) =
            timeout_at(deadline, look_up(&format!("{name}:{}", reached.port()))).await
        && addresses.iter().any(|address| address.ip() == ip)
    {
        return name.to_owned();
    }
    ip.to_string()
}
