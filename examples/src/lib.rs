//! Starts a local cluster so that the examples run without any setup. Your own application does not
//! need this: pass your servers' addresses to [`raftlock::Client::connect`].

#![warn(missing_docs)]

use clap::Parser;
use raftlock_testing::Cluster;

#[derive(Parser)]
struct Args {
    /// Servers to connect to. If omitted, a three-server cluster is started in this process
    #[arg(long, value_name = "HOST:PORT,…")]
    endpoints: Option<String>,
}

/// The servers that an example uses.
pub struct Servers {
    /// The server addresses, in the format that [`raftlock::Client::connect`] accepts.
    pub endpoints: String,
    own: Option<Cluster>,
}

impl Servers {
    /// Uses the servers given with `--endpoints`, or starts three in this process.
    ///
    /// # Panics
    ///
    /// If the in-process servers fail to start.
    pub async fn find() -> Servers {
        if let Some(endpoints) = Args::parse().endpoints {
            return Servers { endpoints, own: None };
        }
        let own = Cluster::start(3).await;
        let endpoints = own.endpoints();
        println!("started three servers in this process: {endpoints}");
        Servers { endpoints, own: Some(own) }
    }

    /// The in-process cluster, whose servers an example may kill. `None` with `--endpoints`.
    pub fn local(&mut self) -> Option<&mut Cluster> {
        self.own.as_mut()
    }

    /// Stops the in-process servers, if any.
    pub async fn stop(self) {
        if let Some(own) = self.own {
            own.end().await;
        }
    }
}
