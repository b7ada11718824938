//! Random sequences of valid API calls against a leader with an ACL file and quotas, while it
//! applies large batches.
//!
//! The test keeps opening and closing a *large session*, which holds thousands of locks. The lock
//! table closes that session in several steps, so calls can arrive while it is half closed. To hit
//! such locks, the calls reuse the lock names, owners and fencing tokens of recent grants.
//!
//! The server must survive, return only documented errors, and bound its responses and its memory.
//! The environment variable `SEED` selects other sequences.

#![cfg(target_os = "linux")]

use std::collections::BTreeMap;
use std::sync::Mutex;

use futures_util::future::join_all;
use prost::Message;
use raftlock::ServerChannel;
use raftlock_harness::batch;
use raftlock_harness::cluster::soon;
use raftlock_proto::v1::batch_operation::Operation;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::ticket_outcome::Outcome;
use raftlock_proto::v1::{self, SessionOp, SessionRequest};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::support::{CALM, Processes, chosen_binary, largest_metadata, peak_memory};

const ACL: &str = "[anonymous]\nlock = [\"*\"]\nforce = [\"*\"]\nobserve = true\nlocks = 100_000\nmemory = \"256MiB\"\nstreams = 1_000\n";
const CALLERS: u64 = 32;

/// The number of acquires in the large session. Each has 64 lock names, so the lock table needs
/// several steps to close the session.
const TICKETS: u64 = 192;

/// The largest response that the SDK accepts.
const RESPONSE_BYTES_MAX: usize = 512 * 1024;
const MEMORY_BYTES_MAX: usize = 256 << 20;

/// A lock that is marked done: its job has finished, so every acquire is rejected. Each rejection
/// includes the lock's metadata, which has the maximum size.
const DONE: &str = "done";

type Client = RaftLockClient<ServerChannel>;

#[derive(Clone)]
struct Hold {
    name: String,
    owner: String,
    token: u64,
}

/// Two lists of granted holds: those of the large session, and those of unary calls.
#[derive(Default)]
struct Holds([Mutex<Vec<Hold>>; 2]);

impl Holds {
    fn pick(&self, rng: &mut StdRng) -> Hold {
        let holds = self.0[usize::from(rng.random_ratio(1, 3))].lock().unwrap();
        let fresh = Hold {
            name: format!("k{}", rng.random_range(0..4)),
            owner: format!("o{}", rng.random_range(0..3)),
            token: 1,
        };
        match holds.is_empty() || rng.random_ratio(1, 8) {
            true => fresh,
            false => holds[holds.len() - rng.random_range(1..=holds.len().min(16))].clone(),
        }
    }
}

fn metadata(rng: &mut StdRng) -> BTreeMap<String, String> {
    match rng.random_range(0..32) {
        0 => largest_metadata(),
        1..8 => [("k".to_owned(), "v".repeat(rng.random_range(0..4_096)))].into(),
        _ => BTreeMap::new(),
    }
}

fn operation(
    rng: &mut StdRng,
    Hold { name: resource_id, owner: client_id, token }: Hold,
) -> Operation {
    let request_id = if rng.random() { rng.random_range(0..64).to_string() } else { String::new() };
    let fencing_token = if rng.random_ratio(1, 4) { 0 } else { token };
    match rng.random_range(0..3) {
        0 => Operation::Lock(v1::LockRequest {
            resource_id,
            client_id,
            request_id,
            ttl_ms: 1_000,
            wait_ms: rng.random_range(0..2),
            mode: rng.random_range(0..2),
            metadata: metadata(rng),
            schedule: rng.random_ratio(1, 8).then_some(v1::Schedule {
                period_ms: 1_000,
                min_gap_ms: 1,
                elapsed_ms: 0,
            }),
            ..Default::default()
        }),
        1 => {
            let keep_ms = if rng.random_ratio(1, 4) { 1_000 } else { 0 };
            Operation::Unlock(v1::UnlockRequest {
                resource_id,
                client_id,
                fencing_token,
                request_id,
                keep_ms,
            })
        }
        _ => Operation::Renew(v1::RenewRequest {
            resource_id,
            client_id,
            fencing_token,
            ..Default::default()
        }),
    }
}

fn check_size(response: &impl Message) {
    assert!(
        response.encoded_len() <= RESPONSE_BYTES_MAX,
        "a response has {} bytes",
        response.encoded_len()
    );
}

async fn send_batch(client: &mut Client, operations: Vec<Operation>) -> Result<(), Status> {
    let mut missing = operations.len();
    let mut responses = client.batch(batch::request(operations)).await?.into_inner();
    while let Some(response) = responses.message().await? {
        check_size(&response);
        missing -= response.results.len();
    }
    assert_eq!(missing, 0, "each operation has a result");
    Ok(())
}

async fn call(client: &mut Client, rng: &mut StdRng, holds: &Holds) -> Result<(), Status> {
    let hold = holds.pick(rng);
    let Hold { name: resource_id, owner: client_id, token: fencing_token } = hold.clone();
    match rng.random_range(0..16) {
        0..5 => {
            let (metadata, sequence) = (metadata(rng), rng.random_range(1..4));
            client
                .annotate(v1::AnnotateRequest {
                    resource_id,
                    client_id,
                    fencing_token,
                    metadata,
                    sequence,
                })
                .await?;
        }
        5 => {
            let request = v1::RevokeRequest {
                resource_id,
                client_id,
                fencing_token,
                at_once: rng.random(),
                reason: String::new(),
            };
            // Spare the large session's holds, so that closing the session still has many locks
            // to release.
            if request.resource_id.starts_with('k') {
                client.revoke(request).await?;
            }
        }
        6 => check_size(
            client
                .get_lock(v1::GetLockRequest { resource_id, ..Default::default() })
                .await?
                .get_ref(),
        ),
        7 => {
            let request = v1::ListLocksRequest {
                page_size: rng.random_range(1..200),
                waited_for: rng.random(),
                ..Default::default()
            };
            check_size(client.list_locks(request).await?.get_ref());
        }
        8 => {
            let what = Some(v1::watch_request::What::Prefix("k".to_owned()));
            check_size(
                &client
                    .watch(v1::WatchRequest { what })
                    .await?
                    .into_inner()
                    .message()
                    .await?
                    .expect("the first states"),
            );
        }
        9 => {
            let operations = (0..rng.random_range(1..5)).map(|_| {
                let hold = holds.pick(rng);
                operation(rng, hold)
            });
            send_batch(client, operations.collect()).await?;
        }
        _ => match operation(rng, hold) {
            Operation::Lock(request) => {
                let response = client.lock(request).await?.into_inner();
                let granted =
                    Hold { name: resource_id, owner: client_id, token: response.fencing_token };
                holds.0[1].lock().unwrap().extend(response.success.then_some(granted));
            }
            Operation::Unlock(request) => drop(client.unlock(request).await?),
            Operation::Renew(request) => drop(client.renew(request).await?),
        },
    }
    Ok(())
}

async fn call_forever(mut client: Client, seed: u64, holds: &Holds) {
    let mut rng = StdRng::seed_from_u64(seed);
    loop {
        if let Err(status) = soon("a response", call(&mut client, &mut rng, holds)).await {
            let documented =
                [Code::InvalidArgument, Code::FailedPrecondition, Code::ResourceExhausted];
            assert!(documented.contains(&status.code()), "{status:?}");
        }
    }
}

/// Opens a session, acquires many locks, fails to acquire [`DONE`], and closes the session.
async fn large_session(client: &mut Client, round: u8, holds: &Holds) {
    let (requests, receiver) = mpsc::channel(TICKETS as usize);
    let send = async |op| {
        requests
            .send(SessionRequest { ops: vec![SessionOp { op: Some(op) }] })
            .await
            .expect("the stream is open")
    };
    let (secret, owner) = (vec![round; 16].into(), "o0".to_owned());
    send(Op::Open(v1::OpenSession {
        key: 1,
        secret,
        owner: owner.clone(),
        ttl_ms: 600_000,
        ..Default::default()
    }))
    .await;
    let mut responses =
        client.session(ReceiverStream::new(receiver)).await.expect("a stream").into_inner();
    let name = |ticket: u64, at: u64| format!("s{round}-{ticket}-{at}");
    loop {
        let response = soon("an event", responses.message())
            .await
            .expect("the stream is open")
            .expect("a message");
        check_size(&response);
        for event in response.events.into_iter().filter_map(|event| event.event) {
            match event {
                Event::Opened(v1::SessionOpened { session, .. }) => {
                    for ticket in 1..=TICKETS + 1 {
                        let names = if ticket <= TICKETS {
                            (0..64).map(|at| name(ticket, at)).collect()
                        } else {
                            vec![DONE.to_owned()]
                        };
                        send(Op::Acquire(v1::Acquire {
                            session,
                            ticket,
                            names,
                            ..Default::default()
                        }))
                        .await;
                    }
                }
                Event::Outcome(v1::TicketOutcome { session, ticket, outcome }) => {
                    match outcome.expect("an outcome") {
                        Outcome::Granted(v1::Granted { token, .. }) => {
                            holds.0[0].lock().unwrap().push(Hold {
                                name: name(ticket, 0),
                                owner: owner.clone(),
                                token,
                            });
                        }
                        Outcome::Refused(contention) => {
                            assert_eq!(contention.metadata, largest_metadata());
                            send(Op::Close(v1::CloseSession { session })).await;
                        }
                        other => panic!("{other:?}"),
                    }
                }
                Event::Lost(_) => return,
                other => panic!("{other:?}"),
            }
        }
    }
}

#[tokio::test]
async fn no_sequence_of_valid_calls_stops_the_leader_or_gets_an_unbounded_response() {
    raftlock_harness::cpu::reserve_core();
    let seed: u64 = std::env::var("SEED").map_or(1, |seed| seed.parse().expect("SEED is a number"));
    println!("SEED={seed}");
    let acl = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(acl.path(), ACL).expect("written");
    let flags = [CALM, &["--auth", acl.path().to_str().expect("UTF-8")]].concat();
    let mut servers = Processes::start_binary(1, &flags, chosen_binary()).await;
    let mut client = RaftLockClient::new(servers.channel(0).await.expect("it serves"));
    let lock = |owner: String| v1::LockRequest {
        resource_id: DONE.to_owned(),
        client_id: owner,
        ..Default::default()
    };
    client
        .lock(v1::LockRequest { metadata: largest_metadata(), ..lock("o0".to_owned()) })
        .await
        .expect("granted");
    let finish = v1::UnlockRequest {
        resource_id: DONE.to_owned(),
        client_id: "o0".to_owned(),
        keep_ms: 3_600_000,
        ..Default::default()
    };
    assert!(client.unlock(finish).await.expect("a response").into_inner().success);

    let holds = Holds::default();
    let callers = join_all(
        (0..CALLERS).map(|caller| call_forever(client.clone(), seed * CALLERS + caller, &holds)),
    );
    let rounds = async {
        for round in 0..raftlock_harness::sweep_size(3, 6) {
            large_session(&mut client, round, &holds).await;
        }
    };
    tokio::select! {
        _ = callers => unreachable!("they never end"),
        () = rounds => {}
    }
    let rejected = (0..256).map(|at| Operation::Lock(lock(format!("b{at}"))));
    soon("all results", send_batch(&mut client, rejected.collect())).await.expect("a batch");
    assert_eq!(servers.ended(0), None);
    assert!(
        peak_memory(servers.pid(0)) < MEMORY_BYTES_MAX,
        "{} bytes",
        peak_memory(servers.pid(0))
    );
}
