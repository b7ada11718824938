//! The state of the browser demo: the workers, the simulated account that they write to, and the
//! effects of the last fault.
//!
//! Each button injects a fault. The *story* is the text that narrates the fault's effects to the
//! user, line by line.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Weak;
use std::time::Duration;

use raftlock::LockGuard;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::output::failure::Failure;

/// The workers' TTL: longer than a leader failover, and short enough for the user to watch a
/// lease expire.
pub const LEASE: Duration = Duration::from_secs(5);

/// How many recent writes the dashboard has room for.
const WRITES_MAX: usize = 6;

/// How long a story waits for another worker to get the lock. This is much longer than the TTL, to
/// allow for a busy machine.
const NEXT_HOLDER_LIMIT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Button {
    Freeze,
    Cut,
    Kill,
}

/// What a worker is currently doing.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Activity {
    Waits,
    Works,
    Frozen,
    Refused,
    CutOff,
    Stopped,
}

/// One write to the account.
#[derive(Clone, Copy, Default)]
pub struct AccountWrite {
    pub worker: &'static str,
    pub token: u64,
}

/// Shared by the workers and the dashboard. Only one fault is active at a time, so two servers and
/// two workers are always healthy.
#[derive(Default)]
pub struct DemoScene(watch::Sender<SceneState>);

#[derive(Default)]
struct SceneState {
    workers: BTreeMap<&'static str, (Activity, Weak<LockGuard>)>,
    /// The last write that the account accepted, which has the highest fencing token.
    accepted: AccountWrite,
    /// Recent writes, newest first. A rejected write is paired with the higher fencing token that
    /// caused the rejection, and stays in the list until the next story starts.
    writes: VecDeque<(AccountWrite, Option<u64>)>,
    button: Option<Button>,
    /// The button was pressed, but no task has started to inject its fault.
    is_pending: bool,
    is_playing: bool,
    story: Vec<String>,
}

impl DemoScene {
    /// Returns the current state to the browser. The request may also `press` a button, which is
    /// ignored while a story is in progress.
    pub fn handle(&self, request: &Value) -> Result<Value, Failure> {
        let pressed = Option::<Button>::deserialize(&request["press"]);
        let pressed = pressed.map_err(|error| Failure::Usage(format!("press: {error}")))?;
        self.0.send_if_modified(|state| {
            let begins = pressed.is_some() && !state.is_playing;
            if begins {
                state.button = pressed;
                state.is_pending = true;
                state.is_playing = true;
                state.story.clear();
                state.writes.retain(|(_, higher)| higher.is_none());
            }
            begins
        });

        let state = self.0.borrow();
        let workers = state.workers.iter().map(|(name, (activity, guard))| {
            let guard = guard.upgrade();
            let token = guard.as_ref().map(|guard| short(guard.token().get()));
            let left_ms = guard.map_or(0, |guard| guard.remaining().as_millis());
            json!({ "name": name, "activity": activity, "token": token, "left_ms": left_ms })
        });
        let writes = state.writes.iter().map(|(write, higher)| {
            json!({
                "worker": write.worker,
                "token": short(write.token),
                "refused_for": higher.map(short)
            })
        });

        Ok(json!({
            "workers": workers.collect::<Value>(),
            "writes": writes.collect::<Value>(),
            "ttl_ms": LEASE.as_millis(),
            "button": state.button,
            "is_playing": state.is_playing,
            "story": state.story,
        }))
    }

    /// Waits until `button` is pressed. Each press wakes only one caller, which must then call
    /// [`end_story`](Self::end_story). Cancel safe.
    pub async fn pressed(&self, button: Button) {
        let mut changes = self.0.subscribe();
        let claim_press = |state: &mut SceneState| {
            state.button == Some(button) && std::mem::take(&mut state.is_pending)
        };
        while !self.0.send_if_modified(claim_press) {
            changes.changed().await.expect("the sender is in `self`");
        }
    }

    /// Appends a line to the story.
    pub fn narrate(&self, line: String) {
        self.0.send_modify(|state| state.story.push(line));
    }

    pub fn end_story(&self) {
        self.0.send_modify(|state| state.is_playing = false);
    }

    pub fn show(&self, worker: &'static str, activity: Activity, guard: Weak<LockGuard>) {
        self.0.send_modify(|state| drop(state.workers.insert(worker, (activity, guard))));
    }

    /// Writes to the account, which checks fencing tokens as a database would. Fails with the
    /// higher token if `write` is stale.
    pub fn write(&self, write: AccountWrite) -> Result<(), u64> {
        let mut higher = None;
        self.0.send_modify(|state| {
            if write.token < state.accepted.token {
                higher = Some(state.accepted.token);
            } else {
                state.accepted = write;
            }

            state.writes.push_front((write, higher));
            // Keep the rejected write in the list when newer writes would push it out.
            if state.writes.iter().position(|(_, higher)| higher.is_some()) == Some(WRITES_MAX) {
                state.writes.swap(WRITES_MAX - 1, WRITES_MAX);
            }
            state.writes.truncate(WRITES_MAX);
        });
        higher.map_or(Ok(()), Err)
    }

    pub fn highest_token(&self) -> u64 {
        self.0.borrow().accepted.token
    }

    /// Waits for a write whose fencing token is above `token`. Returns `None` on timeout, which
    /// happens if a client other than the demo's workers holds the lock.
    pub async fn write_after(&self, token: u64) -> Option<AccountWrite> {
        let mut changes = self.0.subscribe();
        let written = changes.wait_for(|state| state.accepted.token > token);
        Some(tokio::time::timeout(NEXT_HOLDER_LIMIT, written).await.ok()?.ok()?.accepted)
    }
}

/// The last five digits of a fencing token, which are easier to compare at a glance than
/// all sixteen.
pub fn short(token: u64) -> String {
    format!("#{:05}", token % 100_000)
}
