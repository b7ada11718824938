//! One round of discovery: sends `Hello` to every seed, and summarizes the responses. No state is
//! carried over between rounds. To bootstrap a cluster, one server *proposes* it, and each proposed
//! member *promises* to join it. The parent module describes the protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use raftlock_proto::peer::{self, HelloReply, HelloRequest, Proposal};

use super::{Bootstrap, BootstrapPlan, proposer_of};
use crate::peers::identity::ClusterId;
use crate::peers::links::{Lane, PeerCallError, PeerLinks};
use crate::raft::Member;

/// The timeout for a `Hello` call. A round's calls run concurrently, so its responses are at most
/// this far apart.
pub(super) const RESPONSE_LIMIT: Duration = Duration::from_secs(2);

/// The result of one round of `Hello` calls.
#[derive(Debug, Default)]
pub struct Seen {
    /// This server's active promise at the start of the round.
    pub promise: Option<Proposal>,
    /// The proposer of `promise` reports that it has abandoned the proposal.
    pub is_abandoned: bool,
    /// A different server responds at the proposer's address.
    pub proposer_is_gone: bool,
    /// Seeds without a cluster that have made no promise, or the same promise as this server.
    pub pristine: BTreeMap<(String, u64), Member>,
    /// Seeds that have made a different promise.
    pub bound: Vec<String>,
    /// The servers that belong to a cluster.
    pub members: Vec<MemberSeen>,
    /// The names of the servers that have seen a running cluster.
    pub knowing: Vec<String>,
    /// The number of servers behind the seed addresses.
    pub seeds: usize,
    /// The addresses that the seeds resolved to. A name that did not resolve is listed as it is.
    pub seed_addresses: Vec<String>,
    /// One of the seeds is this server.
    pub among_seeds: bool,
    /// Addresses without a usable response, each with the reason.
    pub silent: Vec<String>,
}

#[derive(Debug)]
pub struct MemberSeen {
    pub name: String,
    pub cluster: ClusterId,
    /// The IDs of all members of the server's cluster, including its own.
    pub ids: BTreeSet<u64>,
    /// Whether the server is serving requests, or is too old to say.
    pub serves: bool,
}

impl Seen {
    /// Whether `expect` servers are a majority of the possible initial members, so that two
    /// disjoint groups cannot both bootstrap. The possible members are the seeds plus this server,
    /// which need not be a seed itself.
    pub fn is_majority(&self, expect: usize) -> bool {
        expect * 2 > self.seeds + usize::from(!self.among_seeds)
    }

    /// With `--grant-after`, this server is meant to replace a lost cluster. It must not join the
    /// survivors of that cluster, which will never serve again. So if none of `members` is serving
    /// and this server has made no promise, clears `members` and returns the name of one of them.
    pub fn leave_out_lost_cluster(&mut self) -> Option<String> {
        if self.promise.is_some() || self.members.iter().any(|member| member.serves) {
            return None;
        }
        self.members.drain(..).next().map(|member| member.name)
    }
}

impl Bootstrap {
    /// Sends `Hello` to the seeds. If this server has promised to join a proposed cluster, also
    /// asks the proposed members, to learn whether that cluster was created.
    pub(super) async fn ask(&self, plan: &BootstrapPlan, links: &PeerLinks) -> Seen {
        let mut seen = Seen { promise: self.active_promise(), ..Seen::default() };
        let mut names = plan.seeds.clone();
        for proposed in seen.promise.iter().flat_map(|promise| &promise.members) {
            let address = proposed.node.clone().unwrap_or_default().peer_address;
            if proposed.id != self.me().0 && !names.contains(&address) {
                names.push(address);
            }
        }

        let responses =
            join_all(names.iter().map(|name| hello_all(links, name, RESPONSE_LIMIT))).await;
        for (at, (name, responses)) in names.iter().zip(responses).enumerate() {
            let is_seed = at < plan.seeds.len();
            if is_seed {
                seen.seeds += count_servers(&responses);
                seen.seed_addresses.extend(responses.iter().map(|(address, _)| address.clone()));
            }
            for (address, response) in responses {
                self.note(&mut seen, is_seed, name, &address, response);
            }
        }
        seen
    }

    /// Says why a seed gave no response.
    fn describe_failure(&self, name: &str, address: &str, error: &PeerCallError) -> String {
        let remedy = "--seeds needs peer ports (--peer-listen, 50052 by default)";
        if error.is_from_client_port() {
            return format!("{name} is a client port, but {remedy}");
        }

        // The error already names the address.
        let failure = if name == address { error.to_string() } else { format!("{name}: {error}") };

        // With TLS, a client port just stays silent, because it waits for the caller to
        // speak first.
        let port = |address: &str| address.rsplit_once(':').map(|(_, port)| port.to_owned());
        if port(address) == port(&self.me().1.client_address) {
            return format!("{failure} (this is probably a client port, but {remedy})");
        }
        failure
    }

    /// Adds one response to `seen`. `name` is the configured name, and `address` is the resolved
    /// address that was called.
    fn note(
        &self,
        seen: &mut Seen,
        is_seed: bool,
        name: &str,
        address: &str,
        response: Result<HelloReply, PeerCallError>,
    ) {
        let seed = if name == address { name.to_owned() } else { format!("{name} ({address})") };
        let hello = match response {
            Ok(hello) if hello.cluster_name == self.cluster_name => hello,
            Ok(HelloReply { cluster_name: theirs, .. }) => {
                let ours = &self.cluster_name;
                seen.silent.push(format!(
                    "{seed} belongs to a different cluster, {theirs:?}, not {ours:?}"
                ));
                return;
            }
            Err(error) => {
                seen.silent.push(self.describe_failure(name, address, &error));
                return;
            }
        };

        let Some(peer::Member { id, node: Some(server) }) = hello.me else {
            seen.silent.push(format!("{seed} did not identify itself"));
            return;
        };
        if id == self.me().0 {
            seen.among_seeds |= is_seed;
            if hello.nonce != self.nonce {
                // The other directory may hold a cluster's data by now, but this one does not.
                seen.silent.push(format!(
                    "{seed} is running on a copy of this server's data directory: stop this server and \
                     empty its data directory, which holds no locks"
                ));
            }
            return;
        }

        if let Some(promise) = &seen.promise {
            let is_proposer = promise.proposer == id;
            seen.is_abandoned |= is_proposer && hello.abandoned.contains(&promise.cluster_id);
            seen.proposer_is_gone |=
                !is_proposer && [name, address].contains(&&*proposer_of(promise).peer_address);
        }

        if let Some(cluster) = ClusterId::from_slice(&hello.cluster_id) {
            let ids = hello.members.iter().map(|member| member.id).chain([id]).collect();
            // Bootstrapping beside a cluster that might be serving could give a lock two holders.
            let serves = hello.serves || hello.nonce == 0;
            seen.members.push(MemberSeen { name: server.name, cluster, ids, serves });
            return;
        }

        if hello.knows_cluster {
            seen.knowing.push(server.name.clone());
        }
        if !is_seed {
            return;
        }
        match hello.promise {
            // The seed has promised to join another proposal, so there is no point in asking it for
            // a promise.
            Some(given) if seen.promise.as_ref() != Some(&given) => {
                seen.bound.push(format!("{} (to {})", server.name, proposer_of(&given).name));
            }
            _ => drop(seen.pristine.insert((server.name.clone(), id), server)),
        }
    }
}

/// An address, and the result of calling it.
pub(super) type SeedResponse = (String, Result<HelloReply, PeerCallError>);

/// Sends `Hello` to every address that `name` currently resolves to.
pub(super) async fn hello_all(links: &PeerLinks, name: &str, limit: Duration) -> Vec<SeedResponse> {
    let hellos = links.resolve(name).await.into_iter().map(|address| async move {
        let response = hello(links, &address, None, limit).await;
        (address, response)
    });
    join_all(hellos).await
}

/// Asks the server at `address` to identify itself and, if `proposal` is given, to promise to
/// join it.
pub async fn hello(
    links: &PeerLinks,
    address: &str,
    proposal: Option<Proposal>,
    limit: Duration,
) -> Result<HelloReply, PeerCallError> {
    let request = HelloRequest { proposal };
    links
        .call(
            Lane::Control,
            address,
            limit,
            |mut peer| async move { peer.client.hello(request).await },
        )
        .await
}

/// The number of servers behind one seed. An unresponsive address counts as a server. But a server
/// with an IPv4 and an IPv6 address may listen on only one, and must not count twice. So each
/// address family is counted separately, and the larger count is used.
fn count_servers(responses: &[SeedResponse]) -> usize {
    let mut ids = BTreeSet::new();
    let mut ipv4_servers = BTreeSet::new();
    let mut ipv6_servers = BTreeSet::new();
    for (address, response) in responses {
        let id = response.as_ref().ok().and_then(|hello| Some(hello.me.as_ref()?.id));
        ids.extend(id);
        let servers = if address.starts_with('[') { &mut ipv6_servers } else { &mut ipv4_servers };
        servers.insert(id.ok_or(address));
    }

    ids.len().max(ipv4_servers.len()).max(ipv6_servers.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::test_store;

    #[test]
    fn a_server_on_a_copy_of_the_data_directory_is_not_mistaken_for_this_one() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let server = Bootstrap::open("c".into(), (7, Member::default()), 70, test_store(&dir));
        let server = server.expect("a valid store");
        let says = |nonce| {
            let me = Some(peer::Member { id: 7, node: Some(Member::default()) });
            let hello = HelloReply { cluster_name: "c".into(), me, nonce, ..HelloReply::default() };
            let mut seen = Seen::default();
            server.note(&mut seen, true, "a:1", "a:1", Ok(hello));
            seen.silent
        };
        assert!(says(70).is_empty());
        assert!(says(71)[0].contains("a copy"));
    }

    #[test]
    fn the_servers_behind_a_seed_are_counted_by_id_and_by_unresponsive_address() {
        let silent =
            || Err(PeerCallError::Timeout { address: String::new(), limit: RESPONSE_LIMIT });
        let server =
            |id| Ok(HelloReply { me: Some(peer::Member { id, node: None }), ..Default::default() });
        let count = |responses: Vec<(&str, Result<HelloReply, PeerCallError>)>| {
            let responses =
                responses.into_iter().map(|(address, response)| (address.to_owned(), response));
            count_servers(&responses.collect::<Vec<_>>())
        };
        assert_eq!(count(vec![("n1:1", silent())]), 1);
        assert_eq!(
            count(vec![
                ("10.0.0.1:1", server(1)),
                ("10.0.0.2:1", server(2)),
                ("10.0.0.3:1", silent())
            ]),
            3
        );
        assert_eq!(
            count(vec![("10.0.0.1:1", server(1)), ("10.1.0.1:1", server(1))]),
            1,
            "one server on two networks"
        );
        assert_eq!(
            count(vec![("127.0.0.1:1", server(1)), ("[::1]:1", silent())]),
            1,
            "it listens on IPv4 only"
        );
    }
}
