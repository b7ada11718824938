//! A chaos workload that acquires locks as the Go, JavaScript and Java clients do, with `Batch`
//! calls. It counts each lease from when it sent the request. The lease cannot have begun earlier,
//! so it is safe to use the lock without renewing it first.

use std::slice::from_ref;
use std::time::Duration;

use raftlock_proto::v1::batch_operation::Operation;
use raftlock_proto::v1::batch_result::Outcome;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{LockRequest, UnlockRequest};
use tokio::time::timeout;

use super::app::App;
use super::messages::{ClientReport, now};
use super::servers::connect;
use raftlock_harness::batch;

/// The TTL is short, because the lock stays held until it expires if the client is killed or the
/// response is lost.
const TTL_MS: i64 = 3_000;

const WAIT_MS: i64 = 2_000;

/// The timeout for one call. It must exceed `WAIT_MS`.
const LIMIT: Duration = Duration::from_secs(4);

impl App {
    /// Waits for a lock on a random server, holds it briefly, and releases it.
    pub(super) async fn lock_in_batch(&mut self) {
        let endpoints: Vec<String> = self.args().endpoints.split(',').map(str::to_owned).collect();
        let endpoint = &endpoints[self.rng.usize(0..endpoints.len())];
        let Ok(Ok(channel)) = timeout(LIMIT, connect(endpoint, self.args().tls.as_deref())).await
        else {
            return;
        };
        let (mut server, name) = (RaftLockClient::new(channel), self.some_lock());
        let (client_id, request_id) = (self.args().name.clone(), self.rng.u64(..).to_string());
        let request = LockRequest {
            resource_id: name.clone(),
            client_id: client_id.clone(),
            request_id: request_id.clone(),
            ttl_ms: TTL_MS,
            wait_ms: WAIT_MS,
            ..Default::default()
        };
        let (ask, sent) = (self.asks(from_ref(&name)), now());
        let Ok(Ok(response)) = timeout(LIMIT, batch::lock(&mut server, request)).await else {
            return;
        };
        if !response.success {
            let token = Some(response.fencing_token).filter(|token| *token != 0);
            return self.report(match response.done {
                true => ClientReport::FoundDone { call: ask.call, name, token, asked: ask.asked },
                false => {
                    ClientReport::Rejected { call: ask.call, names: vec![name], asked: ask.asked }
                }
            });
        }
        // A tenth of the lease is reserved for clock drift.
        let lease = Duration::from_millis(response.remaining_ms as u64 / 10 * 9);
        let left = |at: u64| lease.saturating_sub(Duration::from_nanos(at - sent));
        if left(now()).is_zero() {
            return;
        }
        let hold = self.granted(vec![name.clone()], response.fencing_token, ask);
        self.count("locks taken in batches");
        tokio::time::sleep(Duration::from_millis(self.rng.u64(0..200))).await;
        let at = now();
        if left(at).is_zero() {
            return self.report(ClientReport::Lost { hold, why: "its lease is over".to_owned() });
        }
        self.report_at(at, ClientReport::Held { hold, left: left(at).as_nanos() as u64 });
        self.report(ClientReport::Releasing { hold });
        let fencing_token = response.fencing_token;
        let unlock =
            UnlockRequest { resource_id: name, client_id, request_id, fencing_token, keep_ms: 0 };
        // Send the unlock twice, to simulate a retry.
        let released =
            timeout(LIMIT, batch::outcomes(&mut server, vec![Operation::Unlock(unlock); 2])).await;
        if let Ok(Ok([Outcome::Unlock(_), ..])) =
            released.as_ref().map(|outcomes| outcomes.as_deref())
        {
            self.report(ClientReport::Released { hold });
        }
    }
}
