//! How long `raftlock transfer-leader` takes.

use std::time::{Duration, Instant};

use crate::support::cli::{finish, raftlock};
use crate::support::{PATIENT, Processes};

#[tokio::test]
#[ignore = "measures real time: .ci/run performance"]
async fn a_frozen_endpoint_does_not_delay_a_transfer() {
    let cluster = Processes::start(3, PATIENT).await;
    let leader = cluster.leader().await;
    let [old, new, frozen] = [0, 1, 2].map(|offset| &cluster.servers[(leader + offset) % 3]);
    cluster.until_voter(leader, &new.name, 3).await;
    cluster.signal((leader + 2) % 3, libc::SIGSTOP);
    let (endpoints, began) = (format!("{},{}", old.listen, frozen.listen), Instant::now());
    finish(raftlock(["transfer-leader", &new.name, "--endpoints", &endpoints])).exits(0);
    assert!(began.elapsed() < Duration::from_millis(1500), "{:?}", began.elapsed());
}
