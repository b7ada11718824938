//! Compares the CPU time that three servers spend on an acquire/release pair through the SDK, unary
//! gRPC and JSON. 64 concurrent callers send their requests to the leader.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use h2::client::SendRequest;
use prost::Message;
use raftlock_proto::v1::{LockRequest, UnlockRequest};
use raftlock_testing::wait::at_most;
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::support::{CALM, Processes, cpu_seconds};

const GRPC: &str = "application/grpc";

/// Makes a call, and asserts that the response contains `word`.
async fn call(
    server: &SendRequest<Bytes>,
    method: &str,
    kind: &str,
    mut body: Vec<u8>,
    word: &[u8],
) {
    if kind == GRPC {
        body = [&[0], &(body.len() as u32).to_be_bytes()[..], &body].concat();
    }
    let request =
        http::Request::post(format!("http://localhost/{method}")).header("content-type", kind);
    let mut server = server.clone().ready().await.expect("it is up");
    let (response, mut sending) =
        server.send_request(request.body(()).expect("a request"), false).expect("sent");
    sending.send_data(body.into(), true).expect("sent");
    let (mut response, mut all) = (response.await.expect("a response").into_body(), Vec::new());
    while let Some(data) = response.data().await.transpose().expect("a response") {
        response.flow_control().release_capacity(data.len()).expect("it was received");
        all.extend_from_slice(&data);
    }
    assert!(
        all.windows(word.len()).any(|it| it == word),
        "{method}: {}",
        String::from_utf8_lossy(&all)
    );
}

/// The CPU time that all servers together spend on one call of `pair`, in microseconds.
async fn cost(cluster: &Processes, pair: impl AsyncFn(&str)) -> f64 {
    let used = || (0..3).map(|at| cpu_seconds(cluster.pid(at))).sum::<f64>();
    let (before, end) = (used(), Instant::now() + Duration::from_secs(1));
    let clients = (0..64).map(async |client| {
        let (name, mut pairs) = (format!("lock-{client}"), 0);
        while Instant::now() < end {
            pair(&name).await;
            pairs += 1;
        }
        pairs
    });
    let pairs: u32 = join_all(clients).await.into_iter().sum();
    (used() - before) * 1e6 / f64::from(pairs)
}

#[tokio::test]
#[ignore = "performance suite"]
async fn unary_calls_have_a_bounded_cpu_overhead_compared_to_the_sdk() {
    let cluster = Processes::start(3, CALM).await;
    let leader = &cluster.servers[cluster.leader().await].listen;
    let client = raftlock::Client::connect(leader.as_str()).await.expect("it serves");
    let stream = TcpStream::connect(leader).await.expect("it listens");
    stream.set_nodelay(true).expect("it is TCP");
    let (server, connection) = h2::client::handshake(stream).await.expect("it speaks HTTP/2");
    tokio::spawn(connection);

    let pair = async |kind, lock, unlock| {
        call(&server, "raftlock.v1.RaftLock/Lock", kind, lock, b"Lock acquired").await;
        call(&server, "raftlock.v1.RaftLock/Unlock", kind, unlock, b"Lock released").await;
    };
    let sdk =
        async |name: &str| client.lock(name).await.expect("free").release().await.expect("held");
    let empty = async |_: &str| {
        for _ in 0..2 {
            call(&server, "grpc.health.v1.Health/Check", GRPC, Vec::new(), &[8, 1]).await;
        }
    };
    let grpc = async |name: &str| {
        let lock =
            LockRequest { resource_id: name.into(), client_id: "me".into(), ..Default::default() };
        let unlock = UnlockRequest {
            resource_id: name.into(),
            client_id: "me".into(),
            ..Default::default()
        };
        pair(GRPC, lock.encode_to_vec(), unlock.encode_to_vec()).await;
    };
    let json = async |name: &str| {
        let body = format!(r#"{{"resourceId":"{name}","clientId":"me"}}"#).into_bytes();
        pair("application/json", body.clone(), body).await;
    };
    let mut rounds = Vec::new();
    for _ in 0..9 {
        let (sdk, empty) = (cost(&cluster, &sdk).await, cost(&cluster, &empty).await);
        rounds.push([sdk, empty, cost(&cluster, &grpc).await, cost(&cluster, &json).await]);
    }
    // The machine's speed can vary by 50% within seconds, so only costs from the same round
    // are compared.
    let mut middle = |ratio: fn(&[f64; 4]) -> f64| {
        rounds.sort_by(|a, b| ratio(a).total_cmp(&ratio(b)));
        rounds[rounds.len() / 2].map(|micros| Duration::from_secs_f64(micros / 1e6))
    };
    let [sdk, empty, grpc, _] = middle(|[sdk, empty, grpc, _]| grpc / (sdk + 3.0 * empty));
    let [.., beside_json, json] = middle(|[.., grpc, json]| json / grpc);
    println!(
        "SDK {sdk:?}, two empty calls {empty:?}, gRPC {grpc:?}; JSON {json:?}, beside {beside_json:?}"
    );
    // An "empty" call is a health check, which measures the overhead of gRPC itself. A unary pair
    // costs as much as an SDK pair, plus up to 2.6 times the cost of two empty calls, depending on
    // the machine.
    at_most("gRPC", grpc, sdk + 3 * empty);
    at_most("JSON", json, beside_json * 3 / 2);
}
