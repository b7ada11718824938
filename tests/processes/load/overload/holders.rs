//! Well-behaved holders that must keep their locks during a flood. They renew on time: with unary
//! calls, batches and the SDK through each server, and through the Redis gateway.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use raftlock::{Client, LockGuard, ServerChannel};
use raftlock_harness::batch;
use raftlock_proto::v1::batch_operation::Operation;
use raftlock_proto::v1::batch_result::Outcome;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{LockRequest, RenewRequest};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::Deployment;
use crate::redis::resp::{EXTEND, RedisConnection, Reply};

const TTL: Duration = Duration::from_secs(5);

/// The Go, JavaScript and Java clients give up their lock this long after they sent the last
/// confirmed renewal.
const TRUSTED: Duration = Duration::from_millis(4_500);

pub struct Holders {
    manual: Vec<ManualHolder>,
    guards: Vec<(Client, LockGuard)>,
}

struct ManualHolder {
    name: String,
    transport: Transport,
    renewed: Instant,
}

enum Transport {
    Unary(RaftLockClient<ServerChannel>),
    Batch(RaftLockClient<ServerChannel>),
    Redis(RedisConnection),
}

fn name(kind: &str) -> String {
    static HOLDERS: AtomicU32 = AtomicU32::new(0);
    format!("{kind}-{}", HOLDERS.fetch_add(1, Ordering::Relaxed))
}

pub async fn acquire(deployment: &Deployment) -> Holders {
    let (mut manual, mut guards) = (Vec::new(), Vec::new());
    for at in 0..3 {
        let role = ["leader", "follower", "other-follower"][at];
        for (kind, transport) in
            [("unary", Transport::Unary as fn(_) -> _), ("batch", Transport::Batch)]
        {
            let channel = deployment.cluster.channel((deployment.leader + at) % 3).await;
            let (mut client, name) =
                (RaftLockClient::new(channel.expect("it serves")), name(&format!("{kind}-{role}")));
            let lock = LockRequest {
                resource_id: name.clone(),
                client_id: name.clone(),
                ttl_seconds: 5,
                ..Default::default()
            };
            let renewed = Instant::now();
            assert!(client.lock(lock).await.expect("a response").into_inner().success);
            manual.push(ManualHolder { name, transport: transport(client), renewed });
        }
        let client = Client::connect(deployment.address(at)).await.expect("it serves");
        let guard = client.lock(name(&format!("sdk-{role}"))).ttl(TTL).await.expect("granted");
        guards.push((client, guard));
    }
    let (mut redis, name) =
        (RedisConnection::open(&deployment.gateway).await.expect("it listens"), name("redis"));
    let renewed = Instant::now();
    assert_eq!(
        redis.call(&["SET", &name, &name, "NX", "PX", "5000"]).await.expect("a reply"),
        Reply::Okay
    );
    manual.push(ManualHolder { name, transport: Transport::Redis(redis), renewed });
    Holders { manual, guards }
}

impl Holders {
    /// Renews all locks until `end`, and returns the duration of the slowest renewal. Panics if a
    /// lock is lost or a renewal is rejected.
    pub async fn keep_until(self, end: Instant) -> Duration {
        let (manual, automatic) = tokio::join!(
            join_all(self.manual.into_iter().map(|holder| holder.keep_until(end))),
            join_all(self.guards.iter().map(|(_, guard)| watch_until(guard, end)))
        );
        manual.into_iter().chain(automatic).max().expect("there are holders")
    }
}

/// Estimates the duration of the guard's slowest renewal by sampling its remaining lease. Panics if
/// the lock is lost.
async fn watch_until(guard: &LockGuard, end: Instant) -> Duration {
    let mut shortest = TTL;
    while Instant::now() < end {
        sleep(Duration::from_millis(20)).await;
        shortest = shortest.min(guard.remaining());
        assert!(guard.is_held(), "{}: {:?}", guard.name(), guard.loss_detail());
    }
    (TTL - TTL / 3).saturating_sub(shortest)
}

impl ManualHolder {
    async fn keep_until(mut self, end: Instant) -> Duration {
        let mut slowest = Duration::ZERO;
        while self.renewed + TTL / 3 < end {
            sleep_until(self.renewed + TTL / 3).await;
            let sent = Instant::now();
            let renewal = timeout_at(self.renewed + TRUSTED, self.renew()).await;
            assert_eq!(renewal, Ok(Ok(())), "{} has lost its lock", self.name);
            (self.renewed, slowest) = (sent, slowest.max(sent.elapsed()));
        }
        slowest
    }

    async fn renew(&mut self) -> Result<(), String> {
        let name = &self.name;
        let request = RenewRequest {
            resource_id: name.clone(),
            client_id: name.clone(),
            ..Default::default()
        };
        let outcome = match &mut self.transport {
            Transport::Redis(redis) => {
                return match redis.call(&["EVAL", EXTEND, "1", name, name, "5000"]).await {
                    Ok(Reply::Integer(1)) => Ok(()),
                    other => Err(format!("{other:?}")),
                };
            }
            Transport::Unary(client) => {
                client.renew(request).await.map(|response| Outcome::Renew(response.into_inner()))
            }
            Transport::Batch(client) => {
                let outcomes = batch::outcomes(client, vec![Operation::Renew(request); 2]).await;
                outcomes.map(|mut outcomes| outcomes.remove(1))
            }
        };
        match outcome {
            Ok(Outcome::Renew(response)) if response.success => Ok(()),
            other => Err(format!("{other:?}")),
        }
    }
}
