//! The network between a client and the servers, which can be cut: connections stay open, and nothing passes.

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::support::Processes;

/// Its tasks end with the test's runtime.
pub struct Line {
    pub endpoints: String,
    is_cut: watch::Sender<bool>,
}

impl Line {
    pub async fn to(nodes: &Processes) -> Line {
        let (is_cut, mut endpoints) = (watch::Sender::new(false), Vec::new());
        for node in &nodes.nodes {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
            endpoints.push(listener.local_addr().expect("bound").to_string());
            let (server, is_cut) = (node.listen.clone(), is_cut.subscribe());
            tokio::spawn(async move {
                while let Ok((client, _)) = listener.accept().await {
                    tokio::spawn(pass_on(client, server.clone(), is_cut.clone()));
                }
            });
        }
        Line { endpoints: endpoints.join(","), is_cut }
    }

    pub fn cut(&self) {
        self.is_cut.send_replace(true);
    }

    /// New connections work. The old ones stay dead, as behind a firewall that has forgotten them.
    pub fn mend(&self) {
        self.is_cut.send_replace(false);
    }
}

async fn pass_on(
    mut client: TcpStream,
    server: String,
    mut is_cut: watch::Receiver<bool>,
) -> std::io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true).and(server.set_nodelay(true))?;
    tokio::select! {
        biased;
        _ = is_cut.wait_for(|is_cut| *is_cut) => {}
        _ = tokio::io::copy_bidirectional(&mut client, &mut server) => return Ok(()),
    }
    tokio::io::copy(&mut client, &mut tokio::io::sink()).await.map(drop)
}
