//! The SDK's client for a server in the same process, over an in-memory connection.
//!
//! The connection reaches the server's client-facing service, as a TCP connection would, so the
//! server forwards the client's sessions to whichever server is the leader. The client has no other
//! endpoint, though. If the server loses contact with its cluster, the client's guards are lost
//! when their leases expire. If the server fails or stops, it closes the client.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raftlock::environment::ClientEnvironment;
use raftlock::{Client, ClientBuilder};
use tokio::sync::mpsc;

use crate::net::{BoxFuture, Connection, Listen, RemoteEnd};

/// The accept backlog. It can be small, because a client opens one connection at a time.
const DIALS_WAITING_MAX: usize = 16;

/// The buffer size in each direction: enough for one message of a session stream.
const BYTES_UNREAD_MAX: usize = 64 * 1024;

async fn dial(port: mpsc::Sender<Connection>) -> io::Result<Connection> {
    let (near, far) = tokio::io::duplex(BYTES_UNREAD_MAX);
    let gone =
        |_| io::Error::new(io::ErrorKind::ConnectionRefused, "the embedded server has stopped");
    port.send(Box::new(far)).await.map_err(gone)?;
    Ok(Box::new(near))
}

/// The listener for in-memory connections. It is closed when the server stops.
struct InProcessPort(mpsc::Receiver<Connection>);

impl Listen for InProcessPort {
    fn address(&self) -> String {
        "in-process".to_owned()
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Connection, RemoteEnd)>> {
        Box::pin(async move {
            match self.0.recv().await {
                Some(connection) => Ok((connection, RemoteEnd::default())),
                // The client was dropped, so no more connections can arrive.
                None => std::future::pending().await,
            }
        })
    }
}

/// A server's in-process client, created on first use.
#[derive(Debug)]
pub struct InProcessClient {
    builder: ClientBuilder,
    client: OnceLock<Client>,
}

impl InProcessClient {
    /// The client, and the port on which the server must serve it. `endpoint` names the server in
    /// the client's errors.
    pub fn new(
        owner: &str,
        endpoint: &str,
        default_ttl: Duration,
    ) -> (Arc<InProcessClient>, Box<dyn Listen>) {
        let (dialer, port) = mpsc::channel(DIALS_WAITING_MAX);
        let mut environment = ClientEnvironment::production();
        // Every dial reaches this server, even if the cluster tells the client about
        // other addresses.
        environment.resolve = None;
        environment.dial = Arc::new(move |_| Box::pin(dial(dialer.clone())));

        let builder = Client::builder().endpoints(endpoint).owner(owner).default_ttl(default_ttl);
        let builder = builder.environment(environment);
        (
            Arc::new(InProcessClient { builder, client: OnceLock::new() }),
            Box::new(InProcessPort(port)),
        )
    }

    /// Returns the client. Every call returns the same one.
    pub fn client(&self) -> Result<Client, raftlock::Error> {
        if let Some(client) = self.client.get() {
            return Ok(client.clone());
        }
        let client = self.builder.clone().lazy()?;
        // If two threads create a client concurrently, the second client is dropped unused.
        Ok(self.client.get_or_init(|| client).clone())
    }

    /// Closes the client, if there is one: see [`Client::close`].
    pub async fn close(&self) {
        if let Some(client) = self.client.get() {
            client.close().await;
        }
    }
}
