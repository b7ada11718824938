//! A TCP proxy that injects faults between clients and one server. For links between in-process
//! servers, see [`wires`](crate::wires).

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::AsyncWriteExt;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

/// The proxy runs on its own thread until it is dropped, so the test's thread may block.
///
/// Faults are silent: connections stay open. A connection that has dropped data never recovers, as
/// if a firewall had lost its state.
pub struct Proxy {
    /// Where clients connect.
    pub address: String,
    link: watch::Sender<Link>,
    connections: Arc<AtomicUsize>,
    runtime: Option<Runtime>,
}

#[derive(Default)]
struct Link {
    server: String,
    drops_requests: bool,
    drops_responses: bool,
}

impl Proxy {
    /// Starts a proxy for the server at this address.
    pub fn to(server: &str) -> Proxy {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        listener.set_nonblocking(true).expect("a socket");
        let address = listener.local_addr().expect("bound").to_string();
        let (link, state) = watch::channel(Link { server: server.to_owned(), ..Link::default() });
        let connections = Arc::new(AtomicUsize::new(0));
        let counted = connections.clone();
        let runtime =
            Builder::new_multi_thread().worker_threads(1).enable_io().build().expect("a runtime");
        runtime.spawn(async move {
            let listener = TcpListener::from_std(listener).expect("a socket");
            while let Ok((client, _)) = listener.accept().await {
                counted.fetch_add(1, Ordering::SeqCst);
                tokio::spawn(forward(client, state.clone()));
            }
        });
        Proxy { address, link, connections, runtime: Some(runtime) }
    }

    /// Drops data in both directions.
    pub fn cut(&self) {
        self.link.send_modify(|link| (link.drops_requests, link.drops_responses) = (true, true));
    }

    /// Drops what the server sends. Requests still arrive.
    pub fn drop_responses(&self) {
        self.link.send_modify(|link| link.drops_responses = true);
    }

    /// Lets new connections work again.
    pub fn heal(&self) {
        self.link.send_modify(|link| (link.drops_requests, link.drops_responses) = (false, false));
    }

    /// Sends new connections to another server.
    pub fn redirect(&self, server: &str) {
        self.link.send_modify(|link| link.server = server.to_owned());
    }

    /// How many connections clients have opened.
    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // Dropping a runtime blocks, which tokio forbids in an async test. `shutdown_background`
        // does not block.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

async fn forward(mut client: TcpStream, link: watch::Receiver<Link>) -> io::Result<()> {
    let address = link.borrow().server.clone();
    let mut server = TcpStream::connect(address).await?;
    client.set_nodelay(true).and(server.set_nodelay(true))?;
    let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
    let requests = copy(from_client, to_server, link.clone(), |link| link.drops_requests);
    let responses = copy(from_server, to_client, link, |link| link.drops_responses);
    tokio::try_join!(requests, responses).map(drop)
}

async fn copy(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    mut link: watch::Receiver<Link>,
    drops: fn(&Link) -> bool,
) -> io::Result<()> {
    let copied = async {
        tokio::io::copy(&mut from, &mut to).await?;
        to.shutdown().await
    };
    tokio::select! {
        biased;
        _ = link.wait_for(drops) => {}
        ended = copied => return ended,
    }
    // Discard all further data, and ignore errors so that not even a connection reset reaches
    // the receiver.
    let _ = tokio::io::copy(&mut from, &mut tokio::io::sink()).await;
    Ok(())
}
