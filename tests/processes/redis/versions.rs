//! A released gateway and a current one serve the same locks, on released and on current servers.

use raftlock_harness::released;

use super::calls::{EXTEND_TO_ONE_HOUR, RELEASES, SET_NX, call, connect};
use super::gateway::GatewayProcess;
use super::resp::Reply;
use crate::support::{CALM, Processes, chosen_binary};

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs a released binary; `.ci/run upgrade` runs it"]
async fn gateways_of_two_versions_exclude_each_other_and_change_each_others_locks() {
    for server in [released::program(), chosen_binary()] {
        let cluster = Processes::start_binary(3, CALM, server).await;
        let gateways = [released::program(), chosen_binary()].map(|binary| {
            let mut gateway = GatewayProcess::new(&cluster.endpoints());
            gateway.binary = binary;
            gateway.spawn();
            gateway.wait_until_listening();
            gateway
        });
        let mut clients = [connect(&gateways[0]).await, connect(&gateways[1]).await];
        for (acquirer, other) in [(0, 1), (1, 0)] {
            assert_eq!(call(&mut clients[acquirer], SET_NX).await, Reply::Okay);
            assert_eq!(call(&mut clients[other], SET_NX).await, Reply::Nil);
            assert_eq!(call(&mut clients[other], EXTEND_TO_ONE_HOUR).await, Reply::Integer(1));
            let shorten = ["PEXPIRE", "job", "60000"];
            assert_eq!(call(&mut clients[1], &shorten).await, Reply::Integer(1));
            let remaining = call(&mut connect(&gateways[0]).await, &["PTTL", "job"]).await;
            assert!(matches!(remaining, Reply::Integer(1..=60_000)), "{remaining:?}");
            assert_eq!(call(&mut clients[other], RELEASES[0]).await, Reply::Integer(1));
        }
    }
}
