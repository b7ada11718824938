//! Tests the check of a single-server cluster against the other endpoints, in paused time. The
//! conformance suite tests its verdicts.

use raftlock_proto::{CLUSTER_ID_KEY, reason};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::support::*;

#[tokio::test(start_paused = true)]
async fn the_check_does_not_use_up_a_short_wait() {
    let net = Net::default();
    let (mut single, silent) = (net.server("a:1"), net.server("b:1"));
    silent.set(State::BlackHole);
    let details = ErrorDetails::with_error_info(reason::SINGLE_SERVER, "raftlock", []);
    let mut rejection = Status::with_error_details(Code::FailedPrecondition, "alone", details);
    rejection.metadata_mut().insert(CLUSTER_ID_KEY, CLUSTER.parse().unwrap());
    single.reject(Some(rejection));
    single.serve_sessions(&table::Table::default());

    let acquiring = tokio::spawn(net.client("a:1,b:1").lock("k").wait(s(0.4)).acquire());
    tokio::time::sleep(s(0.3)).await;
    single.reject(None);
    drop(acquiring.await.unwrap().unwrap());
}
