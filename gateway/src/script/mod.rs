//! Caches Lua scripts, and decides on which thread they run.
//!
//! A script changes only a [`Draft`], a local copy of the keys, so it can safely be restarted. Each
//! script first runs inline, on the connection's own thread, with a budget too small to delay other
//! connections. That is enough for the scripts of lock libraries. A script that exceeds it starts
//! over with the full budget on a background thread, one script at a time. This also bounds memory:
//! there is at most one small Lua interpreter ("state") per runtime thread, and one large one in
//! the background.

mod sandbox;
mod values;

use std::cell::Cell;
use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::sync::Semaphore;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, timeout};

use crate::draft::{Draft, Stop};
use crate::rejection::Rejection;
use crate::resp::Word;
use sandbox::{Budget, OverBudget, Ran, Sandbox};

/// The maximum size of a script. The scripts of lock libraries are at most 2 KiB.
const SOURCE_BYTES_MAX: usize = 32 << 10;

/// The capacity of the cache. The oldest script is evicted first, and its client loads it again
/// after a `NOSCRIPT` error.
const CACHED_MAX: usize = 256;

/// The budget on the connection's own thread. A lock script takes a few dozen instructions for
/// each key.
const INLINE: Budget =
    Budget { instructions: 1_000, memory_bytes: 64 << 10, time: Duration::from_millis(1) };

/// The script time that consumes one unit of tokio's cooperative scheduling budget. A task has 128
/// units, so a connection that runs many scripts yields about every millisecond.
const BUDGET_UNIT_MICROS: u128 = 8;

/// The largest script that runs inline. The budget cannot interrupt compilation, so only this limit
/// keeps it short.
const INLINE_SOURCE_BYTES_MAX: usize = 4 << 10;

/// A thread's Lua state is replaced once compiled scripts and garbage have grown it beyond
/// this size.
const INLINE_STATE_BYTES_MAX: usize = 192 << 10;

/// The budget on the background thread. Ample for a script with 64 keys.
const FULL: Budget =
    Budget { instructions: 50_000, memory_bytes: 1 << 20, time: Duration::from_millis(100) };

/// How long a script waits for the background thread.
const QUEUE_LIMIT: Duration = Duration::from_secs(1);

thread_local! {
    static INLINE_STATE: Cell<Option<Sandbox>> = const { Cell::new(None) };
}

pub struct Script {
    /// The SHA-1 of the source, in lowercase hex.
    pub digest: String,
    source: Vec<u8>,
    /// Whether a run has shown that the script acquires locks.
    pub is_acquire: AtomicBool,
    /// The highest [`KeyUse`] value of any run so far, or 0 before the first run.
    key_use: AtomicU8,
}

/// Whether a run used only the keys declared in `KEYS`, or others too.
#[derive(Clone, Copy)]
pub enum KeyUse {
    Declared = 1,
    Undeclared = 2,
}

impl Script {
    pub fn record_key_use(&self, key_use: KeyUse) {
        self.key_use.fetch_max(key_use as u8, Ordering::Relaxed);
    }

    /// Whether the script has run at least once, and has only ever used keys from `KEYS`.
    pub fn declares_its_keys(&self) -> bool {
        self.key_use.load(Ordering::Relaxed) == KeyUse::Declared as u8
    }
}

pub struct Invocation {
    pub script: Arc<Script>,
    /// `KEYS` and `ARGV`. Without them, the script is only compiled.
    pub input: Option<(Vec<Word>, Vec<Word>)>,
}

pub struct Scripts {
    cache: Mutex<ScriptCache>,
    background: Arc<Semaphore>,
}

#[derive(Default)]
struct ScriptCache {
    by_digest: HashMap<Vec<u8>, Arc<Script>>,
    oldest_first: VecDeque<Vec<u8>>,
}

impl Scripts {
    pub fn new() -> Scripts {
        Scripts { cache: Mutex::default(), background: Arc::new(Semaphore::new(1)) }
    }

    pub fn get(&self, digest: &[u8]) -> Option<Arc<Script>> {
        self.cache().by_digest.get(&digest.to_ascii_lowercase()).cloned()
    }

    pub fn get_by_source(&self, source: &[u8]) -> Option<Arc<Script>> {
        self.get(digest_of(source).as_bytes())
    }

    pub fn flush(&self) {
        *self.cache() = ScriptCache::default();
    }

    /// Caches a script, if it compiles.
    pub async fn load(&self, source: &[u8]) -> Result<Arc<Script>, Rejection> {
        if source.len() > SOURCE_BYTES_MAX {
            let why =
                format!("a script may have at most {SOURCE_BYTES_MAX} bytes, got {}", source.len());
            return Err(Rejection::Refused(why));
        }

        let digest = digest_of(source);
        if let Some(script) = self.get(digest.as_bytes()) {
            return Ok(script);
        }

        let key = digest.clone().into_bytes();
        let script = Arc::new(Script {
            digest,
            source: source.to_vec(),
            is_acquire: AtomicBool::new(false),
            key_use: AtomicU8::new(0),
        });
        let compile = Arc::new(Invocation { script: script.clone(), input: None });
        if let Err(Stop::Rejected(rejection)) =
            self.run(&compile, Draft::new(Arc::default(), 0)).await
        {
            return Err(rejection);
        }

        let mut cache = self.cache();
        if cache.by_digest.insert(key.clone(), script.clone()).is_none() {
            cache.oldest_first.push_back(key);
        }
        if cache.oldest_first.len() > CACHED_MAX
            && let Some(oldest) = cache.oldest_first.pop_front()
        {
            cache.by_digest.remove(&oldest);
        }
        Ok(script)
    }

    pub async fn run(&self, invocation: &Arc<Invocation>, draft: Draft) -> Ran {
        consume_budget().await;
        let started = Instant::now();
        let inline = run_inline(invocation, draft.clone());
        for _ in 0..started.elapsed().min(INLINE.time).as_micros() / BUDGET_UNIT_MICROS {
            consume_budget().await;
        }
        if let Ok(ran) = inline {
            return ran;
        }

        let Ok(Ok(turn)) = timeout(QUEUE_LIMIT, self.background.clone().acquire_owned()).await
        else {
            return Err(Rejection::Refused(
                "too many long scripts are running; retry later".to_owned(),
            )
            .into());
        };

        let invocation = invocation.clone();
        let ran = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            Sandbox::new().run(&invocation, draft, FULL)
        });
        ran.await.unwrap_or(Err(OverBudget)).unwrap_or_else(|OverBudget| {
            let Budget { instructions, memory_bytes, time } = FULL;
            let limits =
                format!("{instructions} instructions, {memory_bytes} bytes of memory or {time:?}");
            Err(Rejection::Refused(format!("the script exceeded {limits}, and changed nothing"))
                .into())
        })
    }

    fn cache(&self) -> MutexGuard<'_, ScriptCache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn digest_of(source: &[u8]) -> String {
    let digest = digest(&SHA1_FOR_LEGACY_USE_ONLY, source);
    let digits = digest.as_ref().iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

fn run_inline(invocation: &Invocation, draft: Draft) -> Result<Ran, OverBudget> {
    if invocation.script.source.len() > INLINE_SOURCE_BYTES_MAX {
        return Err(OverBudget);
    }
    let sandbox = INLINE_STATE.take().unwrap_or_else(Sandbox::new);
    let ran = sandbox.run(invocation, draft, INLINE);
    if sandbox.memory_bytes() <= INLINE_STATE_BYTES_MAX {
        INLINE_STATE.set(Some(sandbox));
    }
    ran
}
