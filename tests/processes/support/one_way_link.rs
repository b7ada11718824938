//! A cluster with a follower that the leader can no longer dial, although the follower still
//! reaches the leader.

use raftlock::{Client, LockGuard};
use raftlock_harness::cluster::eventually;
use raftlock_harness::proxy::Proxy;

use crate::support::Processes;
use crate::support::cli::dead_endpoint;

pub struct OneWayLink {
    cluster: Processes,
    follower: usize,
    /// The address at which the other servers dial the follower.
    firewall: Proxy,
    /// The addresses at which the client under test dials the other servers. They work only after
    /// [`Self::block`].
    others: Vec<(usize, Proxy)>,
}

impl OneWayLink {
    /// Starts three servers with the default timeouts, whose links all work.
    pub async fn start() -> OneWayLink {
        let follower = 0;
        let mut cluster = Processes::of(3, &[]);
        let firewall = Proxy::to(&cluster.servers[follower].peer);
        let flags =
            [format!("--peer-advertise={}", firewall.address), "--last-resort-leader".to_owned()];
        cluster.servers[follower].args.extend(flags);
        (0..3).for_each(|at| cluster.spawn(at));
        cluster.ready().await;
        eventually("another server leads", async || {
            (cluster.leader().await != follower).then_some(())
        })
        .await;

        let others = [1, 2].map(|at| (at, Proxy::to(&dead_endpoint()))).into();
        OneWayLink { cluster, follower, firewall, others }
    }

    /// The endpoints of all servers. A client can only connect to the follower at first.
    pub fn endpoints(&self) -> String {
        let mut endpoints = vec![self.cluster.servers[self.follower].listen.as_str()];
        endpoints.extend(self.others.iter().map(|(_, proxy)| proxy.address.as_str()));
        endpoints.join(",")
    }

    /// Blocks the connections to the follower's peer port, and then acquires a lock, which the
    /// follower therefore misses.
    pub async fn block(&self, name: &str) -> (Client, LockGuard) {
        for (at, proxy) in &self.others {
            proxy.redirect(&self.cluster.servers[*at].listen);
        }
        self.firewall.cut();

        let endpoints = Vec::from_iter(self.others.iter().map(|(_, proxy)| proxy.address.as_str()));
        let holder =
            Client::connect(endpoints.join(",")).await.expect("the other servers have a quorum");
        let guard = holder.lock(name).await.expect("free");
        (holder, guard)
    }
}
