//! A partition of real TCP connections. The other cases are in
//! `tests/sim/tests/scenarios/partitions.rs`.

use raftlock_harness::cluster::{TestCluster, soon};

use crate::raw::{Stream, acquire, lock, patient, reason};

#[tokio::test]
async fn a_partitioned_leader_responds_to_its_callers_and_serves_them_again_after_the_partition() {
    let cluster = TestCluster::start(3).await;
    let old = cluster.leader().await;
    let mut client = cluster.client(old).await;
    let mut stream = Stream::open(&cluster, old).await;
    let session = stream.session().await;

    cluster.isolate(old);
    stream.say([acquire(session, 1, "s".into())]).await;
    let response = soon("the call gets a response", client.lock(patient(lock("k", "a")))).await;
    let status = response.expect_err("nothing is granted without a quorum");
    assert!(
        ["NO_LEADER", "NOT_LEADER", "OUTCOME_UNKNOWN"].contains(&reason(&status).as_str()),
        "{status:?}"
    );
    stream.hear_draining().await;

    cluster.heal();
    stream.hear_moved().await;
    let held = stream.resume(session).await;
    stream.say([acquire(session, 1, "s".into())]).await;
    let token = stream.granted(1).await;
    assert!(held.iter().all(|held| held.token == token), "granted twice: {held:?} and {token}");
    cluster.end().await;
}
