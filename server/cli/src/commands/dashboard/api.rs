//! The dashboard's API: the same calls as `health`, `list`, `get`, `why`, `history`, `teams`
//! and `revoke`.

use raftlock_proto::v1::{GetLockRequest, ListLocksRequest, LockSummary, RevokeRequest};
use serde_json::{Value, json};

use super::{headline, lock_history, quotas};
use crate::args::target::Target;
use crate::commands::cluster::{status, teams};
use crate::commands::locks::revoke::call;
use crate::commands::locks::wait_graph::{Blocker, WaitGraph, WaitLink, newest_hold};
use crate::commands::locks::{get, list};
use crate::output::failure::Failure;
use crate::output::json::as_json;

/// How many contended locks the dashboard shows. It picks the locks with the most waiters.
const WAITED_FOR_MAX: u32 = 300;

/// How many locks of one deadlock the dashboard gets. A card shows eight.
const CYCLE_LOCKS_MAX: usize = 32;

/// The page size when the dashboard lists all locks.
const PAGE_SIZE: u32 = 100;

/// Handles API calls by calling the cluster with this process's credentials.
pub struct DashboardApi<'a> {
    pub target: &'a Target,
    pub read_only: bool,
}

impl DashboardApi<'_> {
    /// Handles the API method named `call`. Returns `None` if there is no such method.
    pub async fn handle(&self, call: &str, params: &Value) -> Option<Result<Value, Failure>> {
        let text = |field: &str| params[field].as_str().unwrap_or_default().to_owned();
        let token =
            || params["token"].as_u64().or_else(|| text("token").parse().ok()).unwrap_or_default();

        let response = match call {
            "overview" => Ok(self.overview(text("prefix")).await),
            "list" => {
                let prefix = text("prefix");
                let page_token = text("page_token");
                let request = ListLocksRequest {
                    prefix,
                    page_token,
                    page_size: PAGE_SIZE,
                    ..Default::default()
                };
                let page = list::page(&request, self.target).await;
                page.map(|page| as_json("ListLocksResponse", &page))
            }
            "lock" => self.lock(text("name"), token()).await,
            "deadlocks" => self.deadlocks(text("prefix")).await,
            "history" => lock_history::of_lock(text("name"), self.target).await,
            "lost" => lock_history::lost(text("prefix"), self.target).await,
            "quotas" => {
                teams::ask_each(self.target).await.map(|reports| quotas::nearly_used(&reports))
            }
            "revoke" if self.read_only => Err(Failure::NotAllowed(
                "cannot revoke: the dashboard was started with --read-only".to_owned(),
            )),
            "revoke" => {
                let request = RevokeRequest {
                    resource_id: text("name"),
                    fencing_token: token(),
                    client_id: self.target.person(),
                    reason: text("reason"),
                    at_once: params["at_once"].as_bool().unwrap_or_default(),
                };
                let revoked = call::ask(request, "", self.target).await;
                let revoked =
                    revoked.map_err(|reason| reason.into_failure("the lock may have been revoked"));
                revoked.map(|response| as_json("RevokeResponse", &response))
            }
            _ => return None,
        };
        Some(response.map(for_javascript))
    }

    /// The first page of a lock's holders and waiters. Also includes the holder with
    /// `fencing_token`, unless that is 0.
    async fn lock(&self, resource_id: String, fencing_token: u64) -> Result<Value, Failure> {
        let request = GetLockRequest { resource_id, ..Default::default() };
        let mut lock = get::ask(request.clone(), self.target).await?;
        if lock.holders.last().is_some_and(|last| last.fencing_token < fencing_token) {
            let request = GetLockRequest { fencing_token, ..request };
            lock.holders.extend(get::ask(request, self.target).await?.holders);
        }
        Ok(as_json("GetLockResponse", &lock))
    }

    /// The deadlocks among all locks with waiters, which may not be in the overview.
    async fn deadlocks(&self, prefix: String) -> Result<Value, Failure> {
        let graph = WaitGraph::read(prefix, self.target).await?;
        let found = graph.deadlocks(&graph.locks, self.target).await?;
        let cycles: Value = found.cycles.iter().map(|cycle| deadlock(cycle)).collect();
        Ok(json!({ "cycles": cycles, "incomplete": found.is_incomplete }))
    }

    /// The status of the servers, and the locks that have waiters. If either query fails, the
    /// result still contains the other.
    async fn overview(&self, prefix: String) -> Value {
        let request = ListLocksRequest {
            prefix,
            waited_for: true,
            page_size: WAITED_FOR_MAX,
            ..Default::default()
        };
        let (servers, locks) =
            tokio::join!(status::ask_all(self.target), list::page(&request, self.target));

        let health = headline::of(&servers);
        let servers: Vec<Value> = servers
            .iter()
            .map(|(endpoint, response)| {
                let mut server = match response {
                    Ok(status) => as_json("StatusResponse", status),
                    Err(Failure::NotAllowed(why)) => {
                        json!({ "error": "permission_denied", "message": why })
                    }
                    Err(why) if why.to_string().contains("refused") => json!({ "error": "gone" }),
                    Err(_) => json!({ "error": "frozen" }),
                };
                server["endpoint"] = json!(endpoint);
                server
            })
            .collect();

        let mut view = json!({
            "health": health,
            "servers": servers,
            "locks": [],
            "read_only": self.read_only,
        });
        if self.target.is_named {
            // The dashboard shows `raftlock` commands for the user to copy, and these need the same
            // `--endpoints`.
            view["endpoints"] = json!(self.target.endpoints.join(","));
        }

        match locks {
            Ok(page) => {
                view["locks"] = page.locks.iter().map(row).collect();
                view["more"] = json!(!page.next_page_token.is_empty());
            }
            Err(failure) => {
                view["error"] = match failure {
                    Failure::NoLeader(_) => json!("unavailable"),
                    _ => json!("refused"),
                };
                view["message"] = json!(failure.to_string());
            }
        }
        view
    }
}

/// Converts integers of 2^53 or more to strings, because JavaScript would round them.
/// `--token-floor` can raise fencing tokens that high.
fn for_javascript(value: Value) -> Value {
    const SAFE_INTEGER_MAX: u64 = (1 << 53) - 1;
    match value {
        Value::Number(number) if number.as_u64() > Some(SAFE_INTEGER_MAX) => {
            json!(number.to_string())
        }
        Value::Object(fields) => {
            fields.into_iter().map(|(key, value)| (key, for_javascript(value))).collect()
        }
        Value::Array(values) => values.into_iter().map(for_javascript).collect(),
        other => other,
    }
}

/// The fields that the lock list and its cards need. Kept small: the dashboard fetches hundreds of
/// rows every two seconds.
fn row(lock: &LockSummary) -> Value {
    let owner = |owner: &str| json!({ "owner": owner });
    let holder = lock
        .holders
        .iter()
        .find(|holder| holder.fencing_token == lock.fencing_token && !holder.done);
    json!({
        "ttl_ms": holder.map_or(0, |holder| holder.ttl_ms),
        "remaining_ms": lock.remaining_ms,
        "name": lock.resource_id,
        "owner": lock.owner,
        "fencing_token": lock.fencing_token,
        "revoked": lock.revoked,
        "holder_count": lock.holder_count,
        "queue_length": lock.queue_length,
        "held_ms": lock.held_ms,
        "longest_held_ms": lock.longest_held_ms,
        "waiting_ms": lock.waiting_ms,
        "holders": lock.holders.iter().map(|holder| owner(&holder.owner)).collect::<Value>(),
        "waiters": lock.waiters.iter().map(|waiter| owner(&waiter.owner)).collect::<Value>(),
    })
}

/// A deadlock's size, the hold to revoke, and its first locks. Each lock's `blocker` waits for the
/// next lock.
fn deadlock(cycle: &[WaitLink<'_>]) -> Value {
    let lock = |WaitLink { lock, blocker, .. }: &WaitLink<'_>| {
        let holder = match blocker {
            Blocker::Holder(holder) => Some(*holder),
            Blocker::Head(_) => lock.holders.first(),
        };
        json!({
            "name": lock.resource_id,
            "owner": holder.map_or("", |holder| &holder.owner),
            "blocker": blocker.owner(),
            "holder_count": lock.holder_count,
            "queue_length": lock.queue_length,
        })
    };

    let locks: Value = cycle.iter().take(CYCLE_LOCKS_MAX).map(lock).collect();
    let revoke = newest_hold(cycle)
        .map(|(name, holder)| json!({ "name": name, "token": holder.fencing_token }));
    json!({ "size": cycle.len(), "locks": locks, "revoke": revoke })
}
