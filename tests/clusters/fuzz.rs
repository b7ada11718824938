//! Sends mutated and forged requests to the gRPC methods of a real server. Each must get a
//! documented status code, and the server must continue to serve. (`tests/sim/run fuzz` tests
//! the decoders.)

use std::time::Duration;

use crate::raw::lock;
use prost::Message;
use raftlock_harness::cluster::{TestCluster, soon};
use raftlock_harness::raw_codec::RawCodec;
use raftlock_proto::peer::{self, peer_client::PeerClient};
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::*;
use raftlock_sim::fuzz::change;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// The number of mutated requests per method. Each takes between a fraction of a millisecond and
/// the duration of a commit.
const INPUTS: usize = 300;

/// The status codes that a server may return for any request. INTERNAL and UNKNOWN would be server
/// bugs. A waiting call may exceed its deadline.
const ALLOWED_CODES: [Code; 9] = [
    Code::Ok,
    Code::InvalidArgument,
    Code::NotFound,
    Code::PermissionDenied,
    Code::FailedPrecondition,
    Code::ResourceExhausted,
    Code::Unavailable,
    Code::DeadlineExceeded,
    Code::Aborted,
];

fn requests() -> Vec<(&'static str, Vec<Vec<u8>>)> {
    let short = LockRequest { ttl_seconds: 1, request_id: "r".into(), ..lock("k", "c") };
    let permits =
        LockRequest { mode: Mode::Permits.into(), permits: 1, capacity: 2, ..short.clone() };
    let (resource_id, client_id, fencing_token) = ("k".to_owned(), "c".to_owned(), 7);
    let unlock = UnlockRequest {
        resource_id: resource_id.clone(),
        client_id: client_id.clone(),
        fencing_token,
        ..UnlockRequest::default()
    };
    let renew = RenewRequest {
        resource_id: resource_id.clone(),
        client_id,
        fencing_token,
        ..RenewRequest::default()
    };
    let list =
        ListLocksRequest { prefix: "k".into(), page_size: 10, ..ListLocksRequest::default() };
    let nobody = change_members_request::Change::Remove("nobody".into());
    vec![
        ("RaftLock/Lock", vec![short.encode_to_vec(), permits.encode_to_vec()]),
        ("RaftLock/Unlock", vec![unlock.encode_to_vec()]),
        ("RaftLock/Renew", vec![renew.encode_to_vec()]),
        (
            "RaftLock/GetLock",
            vec![GetLockRequest { resource_id, ..Default::default() }.encode_to_vec()],
        ),
        ("RaftLock/ListLocks", vec![list.encode_to_vec()]),
        ("Admin/Status", vec![StatusRequest {}.encode_to_vec()]),
        (
            "Admin/ChangeMembers",
            vec![ChangeMembersRequest { change: Some(nobody), force: false }.encode_to_vec()],
        ),
    ]
}

async fn connected(address: &str) -> Grpc<Channel> {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"));
    let mut grpc = Grpc::new(endpoint.expect("an address").connect().await.expect("it listens"));
    grpc.ready().await.expect("connected");
    grpc
}

/// Sends mutations of the `valid` requests to a method. Returns how many were rejected
/// as malformed.
async fn send_mutations(
    grpc: &mut Grpc<Channel>,
    rng: &mut fastrand::Rng,
    path: &str,
    valid: &[Vec<u8>],
) -> usize {
    let mut rejected = 0;
    for _ in 0..INPUTS {
        let mut bytes = valid[rng.usize(0..valid.len())].clone();
        change(rng, &mut bytes, valid);
        let code = send_unary(grpc, path, bytes.clone()).await;
        assert!(
            ALLOWED_CODES.contains(&code) || code == Code::Cancelled,
            "{path} returns {code:?} for {bytes:02x?}"
        );
        rejected += usize::from(code == Code::InvalidArgument);
    }
    rejected
}

/// Sends `bytes` as a unary request. The short deadline limits requests that wait for a lock.
async fn send_unary(grpc: &mut Grpc<Channel>, path: &str, bytes: Vec<u8>) -> Code {
    let mut request = Request::new(bytes);
    request.set_timeout(Duration::from_millis(500));
    let path = path.parse().expect("a path");
    let sent: Result<tonic::Response<Vec<u8>>, Status> = grpc.unary(request, path, RawCodec).await;
    grpc.ready().await.expect("the connection stays open");
    sent.map_or_else(|status| status.code(), |_| Code::Ok)
}

/// Sends one message on a stream and closes it. Returns how the stream ended.
async fn send_on_stream(grpc: &mut Grpc<Channel>, path: &str, bytes: Vec<u8>) -> Code {
    let path = path.parse().expect("a path");
    let stream = Request::new(tokio_stream::iter([bytes]));
    let begun: Result<tonic::Response<tonic::Streaming<Vec<u8>>>, Status> =
        grpc.streaming(stream, path, RawCodec).await;
    let end = match begun {
        Err(status) => status.code(),
        Ok(responses) => {
            let mut responses = responses.into_inner();
            loop {
                match soon("a response or the end of the stream", responses.message()).await {
                    Ok(Some(_)) => {}
                    Ok(None) => break Code::Ok,
                    Err(status) => break status.code(),
                }
            }
        }
    };
    grpc.ready().await.expect("the connection stays open");
    end
}

async fn still_serves(cluster: &TestCluster, name: &str) {
    let response = cluster.client(0).await.lock(lock(name, "still")).await.expect("it serves");
    assert!(response.into_inner().success, "{name}");
}

#[tokio::test]
async fn mutated_requests_get_a_documented_status_code() {
    let cluster = TestCluster::start(1).await;
    let mut grpc = connected(&cluster.address(0)).await;
    let mut rng = fastrand::Rng::with_seed(1);
    for (method, valid) in requests() {
        let rejected =
            send_mutations(&mut grpc, &mut rng, &format!("/raftlock.v1.{method}"), &valid).await;
        assert!(rejected < INPUTS, "{method}: all rejected, so no request got past the decoder");
        still_serves(&cluster, method).await;
    }
    cluster.end().await;
}

#[tokio::test]
async fn mutated_session_messages_get_a_response_or_close_the_stream() {
    let cluster = TestCluster::start(1).await;
    let mut grpc = connected(&cluster.address(0)).await;
    let mut rng = fastrand::Rng::with_seed(2);
    let open = OpenSession {
        key: 1,
        secret: vec![7; 16].into(),
        owner: "o".into(),
        ttl_ms: 1_000,
        number: 1,
        attachment: 1,
        unless_repeated: None,
    };
    let acquire = Acquire { session: 1, ticket: 1, names: vec!["k".into()], ..Acquire::default() };
    let ops = [Op::Open(open), Op::Acquire(acquire), Op::Close(CloseSession { session: 1 })];
    let message = |ops: &[Op]| SessionRequest {
        ops: ops.iter().map(|op| SessionOp { op: Some(op.clone()) }).collect(),
    };
    let valid: Vec<Vec<u8>> =
        (1..=ops.len()).map(|count| message(&ops[..count]).encode_to_vec()).collect();
    for _ in 0..INPUTS {
        let mut bytes = valid[rng.usize(0..valid.len())].clone();
        change(&mut rng, &mut bytes, &valid);
        let end = send_on_stream(&mut grpc, "/raftlock.v1.RaftLock/Session", bytes.clone()).await;
        assert!(ALLOWED_CODES.contains(&end), "it ends with {end:?} after {bytes:02x?}");
    }
    still_serves(&cluster, "after").await;
    cluster.end().await;
}

/// First fuzzes the messages that any peer may send: pings, and discovery, which needs no envelope
/// (the sender's identity). Then fuzzes Raft messages from another cluster. Raft messages from
/// members are out of scope, because Raft trusts its members.
#[tokio::test]
async fn mutated_peer_messages_do_no_harm() {
    let cluster = TestCluster::start(1).await;
    // On a busy machine the first election may take two attempts.
    let term = cluster.status(cluster.leader().await).term;
    let mut grpc = connected(&cluster.configs[0].peer_listen).await;
    let mut rng = fastrand::Rng::with_seed(3);
    let mut discovery =
        PeerClient::connect(format!("http://{}", cluster.configs[0].peer_listen)).await.unwrap();
    let us = discovery
        .hello(peer::HelloRequest::default())
        .await
        .expect("the server responds")
        .into_inner();
    let target = us.me.clone().expect("it has a name").id;
    let envelope = |cluster_id: &[u8]| peer::Envelope {
        cluster_id: cluster_id.to_vec().into(),
        sender: 99,
        sender_boot: 1,
        target,
        sender_nonce: 5,
    };
    let (ours, foreign) = (Some(envelope(&us.cluster_id)), Some(envelope(&[7; 16])));

    for (method, valid) in discovery_messages(&us).into_iter().chain([ping(ours)]) {
        send_mutations(&mut grpc, &mut rng, &format!("/raftlock.peer.v1.Peer/{method}"), &valid)
            .await;
        still_serves(&cluster, method).await;
    }
    for (method, message) in log_messages(&foreign) {
        let path = format!("/raftlock.peer.v1.Peer/{method}");
        assert_eq!(
            send_unary(&mut grpc, &path, message.clone()).await,
            Code::PermissionDenied,
            "{method}"
        );
        send_mutations(&mut grpc, &mut rng, &path, &[message]).await;
        still_serves(&cluster, method).await;
    }
    for (method, message) in streamed_messages(&foreign) {
        let path = format!("/raftlock.peer.v1.Peer/{method}");
        assert_eq!(
            send_on_stream(&mut grpc, &path, message.clone()).await,
            Code::PermissionDenied,
            "{method}"
        );
    }
    // On the peer port, a client call is accepted only if a member forwards it with its envelope.
    let unknown =
        send_unary(&mut grpc, "/raftlock.v1.RaftLock/Lock", lock("k", "c").encode_to_vec()).await;
    assert_eq!(unknown, Code::InvalidArgument);
    for (path, valid) in streamed_messages(&foreign) {
        let path = format!("/raftlock.peer.v1.Peer/{path}");
        for _ in 0..INPUTS {
            let mut bytes = valid.clone();
            change(&mut rng, &mut bytes, std::slice::from_ref(&valid));
            let end = send_on_stream(&mut grpc, &path, bytes.clone()).await;
            assert!(
                ALLOWED_CODES.contains(&end) || end == Code::Cancelled,
                "{path} ends with {end:?} after {bytes:02x?}"
            );
        }
        still_serves(&cluster, &path).await;
    }
    assert_eq!(cluster.status(0).term, term, "there was no election");
    cluster.end().await;
}

type Valid = (&'static str, Vec<Vec<u8>>);

fn discovery_messages(us: &peer::HelloReply) -> Vec<Valid> {
    let server = peer::Node {
        name: "n9".into(),
        peer_address: "127.0.0.1:1".into(),
        client_address: "127.0.0.1:2".into(),
        boot: 1,
        rules: 1,
    };
    let member = peer::Member { id: 99, node: Some(server) };
    let proposal = peer::Proposal {
        cluster_name: us.cluster_name.clone(),
        cluster_id: vec![7; 16].into(),
        proposer: 99,
        members: vec![member.clone()],
    };
    let hello = peer::HelloRequest { proposal: Some(proposal) };
    let join = peer::JoinRequest { cluster_name: "another".into(), member: Some(member) };
    vec![("Hello", vec![hello.encode_to_vec()]), ("Join", vec![join.encode_to_vec()])]
}

fn ping(envelope: Option<peer::Envelope>) -> Valid {
    let me =
        peer::Node { name: "n9".into(), peer_address: "127.0.0.1:1".into(), ..Default::default() };
    ("Ping", vec![peer::PingRequest { envelope, me: Some(me) }.encode_to_vec()])
}

fn log_id() -> peer::LogId {
    peer::LogId { term: 9, node: 99, index: 1_000 }
}

fn vote() -> Option<peer::Vote> {
    Some(peer::Vote { term: 9, node: 99, committed: true })
}

fn append(envelope: &Option<peer::Envelope>) -> peer::AppendRequest {
    let entry =
        peer::Entry { id: Some(log_id()), payload: Some(peer::entry::Payload::Blank(true)) };
    peer::AppendRequest {
        envelope: envelope.clone(),
        vote: vote(),
        prev: None,
        entries: vec![entry],
        commit: Some(log_id()),
        mark: None,
    }
}

fn log_messages(envelope: &Option<peer::Envelope>) -> [(&'static str, Vec<u8>); 4] {
    let ballot = peer::VoteRequest {
        envelope: envelope.clone(),
        vote: vote(),
        last_log: Some(log_id()),
        leadership_transfer: false,
        pre_vote: false,
    };
    let transfer = peer::TransferRequest {
        envelope: envelope.clone(),
        from_leader: vote(),
        to: 99,
        last_log: Some(log_id()),
    };
    [
        ("AppendOnce", append(envelope).encode_to_vec()),
        ("Vote", ballot.encode_to_vec()),
        ("TransferLeader", transfer.encode_to_vec()),
        (
            "Lead",
            peer::LeadRequest { envelope: envelope.clone(), checks_rights: true }.encode_to_vec(),
        ),
    ]
}

fn streamed_messages(envelope: &Option<peer::Envelope>) -> [(&'static str, Vec<u8>); 2] {
    let meta =
        peer::SnapshotMeta { id: "s".into(), last_log: Some(log_id()), ..Default::default() };
    let snapshot = peer::SnapshotRequest {
        envelope: envelope.clone(),
        vote: vote(),
        meta: Some(meta),
        ..Default::default()
    };
    [("Append", append(envelope).encode_to_vec()), ("Snapshot", snapshot.encode_to_vec())]
}
