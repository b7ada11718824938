//! Compares the actual memory usage of lock tables with their own estimate.
//!
//! A server must neither use much more memory than its operator allowed, nor reject locks that
//! would fit. So the estimate in `src/table/memory.rs` must be close to the allocated size for
//! every kind of record.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering};

use lock_table::*;

/// An allocator that counts bytes like malloc: each block has an 8-byte header and is rounded up to
/// a multiple of 16.
struct Counting;

static TAKEN: AtomicUsize = AtomicUsize::new(0);

fn block(size: usize) -> usize {
    (size + 8).next_multiple_of(16).max(32)
}

// SAFETY: every call is forwarded unchanged to the system's allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        TAKEN.fetch_add(block(layout.size()), Ordering::Relaxed);
        // SAFETY: the caller upholds the contract of `GlobalAlloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        TAKEN.fetch_sub(block(layout.size()), Ordering::Relaxed);
        // SAFETY: as above.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// How many records of each kind a table gets. Enough for the maps' overhead per record to match
/// that of a large table.
const MANY: u64 = 20_000;

fn apply(table: &mut LockTable, commands: Vec<Command>) {
    // A server's table gets its commands from the log, and decoding can allocate differently.
    let batch = Batch::decode(&Batch { commands, ..Batch::new(0) }.encode()).expect("just encoded");
    table.begin(batch).expect("the previous batch is done");
    while !table.step(usize::MAX, &mut Vec::new()) {}
}

fn name(text: &str) -> Name {
    Name::new(text).expect("a valid name")
}

fn open(number: u64) -> Command {
    Command::Open {
        secret: Secret::new(u128::from(number).to_be_bytes()),
        owner: Owner::new("a-service").expect("a valid owner"),
        ttl: Ttl::new(60_000),
        number: RenewalNumber::new(1),
    }
}

/// An acquire, assigned round-robin to one of the first hundred sessions.
fn acquire(number: u64, names: &[String], entries: u64, entry_bytes: usize) -> Command {
    let entry = |at| (format!("key{at}"), "v".repeat(entry_bytes));
    Command::Acquire {
        session: SessionId::new(number % 100 + 1),
        ticket: Ticket::new(number / 100 + 1),
        names: names.iter().map(|text| name(text)).collect(),
        mode: LockMode::Exclusive,
        wait: Wait::Forever,
        metadata: Metadata::new((0..entries).map(entry).collect()),
        acked: Ticket::new(1),
        schedule: None,
    }
}

fn lock(number: u64) -> Command {
    Command::UnaryLock {
        owner: Owner::new(&format!("worker-{number}")).expect("a valid owner"),
        name: name(&format!("job-{number}")),
        request_id: RequestId::new(&format!("0a1b2c3d-0000-4000-8000-{number:012}")).ok(),
        ttl: Ttl::new(60_000),
        wait_ms: 0,
        mode: LockMode::Exclusive,
        metadata: Metadata::default(),
        call: CallId::new(number),
        schedule: None,
    }
}

fn unlock(number: u64) -> Command {
    let Command::UnaryLock { owner, name, request_id, .. } = lock(number) else {
        unreachable!("built as this variant")
    };
    Command::UnaryUnlock { owner, name, request_id, token: None, keep: None }
}

/// Releases a lock and marks it done.
fn finish(number: u64) -> Command {
    let Command::Acquire { session, ticket, acked, .. } = held(number) else {
        unreachable!("built as this variant")
    };
    Command::Release {
        session,
        ticket,
        token: Token::new(number + 1),
        acked,
        keep: Some(Ttl::new(60_000)),
    }
}

fn revoke(number: u64) -> Command {
    Command::Revoke {
        name: name(&format!("held:{number}")),
        token: Token::new(number + 1),
        at_once: false,
        by: Owner::new("an-operator").expect("a valid owner"),
        reason: RevokeReason::new("stuck since ten past three, nobody answers").ok(),
    }
}

fn held(number: u64) -> Command {
    acquire(number, &[format!("held:{number}")], 0, 0)
}

#[test]
fn the_estimate_is_close_to_the_allocated_memory() {
    let names =
        |text: &str, count: u64| (0..count).map(|at| format!("{text}:{at}")).collect::<Vec<_>>();
    let long = "n".repeat(100);
    type Made<'a> = &'a dyn Fn(u64) -> Command;
    let kinds: [(&str, u64, Made<'_>); 13] = [
        ("sessions", MANY, &|number| open(1_000 + number)),
        ("locks", MANY, &|number| acquire(number, &names(&format!("k{number}"), 1), 0, 0)),
        ("locks with long names", MANY, &|number| {
            acquire(number, &names(&format!("{long}{number}"), 1), 0, 0)
        }),
        ("multi-lock requests", MANY / 8, &|number| {
            acquire(number, &names(&format!("k{number}"), 8), 0, 0)
        }),
        ("waiters", MANY, &|number| acquire(number, &["k".to_owned()], 0, 0)),
        ("locks with a short note", MANY, &|number| {
            acquire(number, &names(&format!("k{number}"), 1), 1, 10)
        }),
        ("locks with 4 KB", MANY / 8, &|number| {
            acquire(number, &names(&format!("k{number}"), 1), 1, 4_000)
        }),
        ("locks with 64 entries", MANY / 8, &|number| {
            acquire(number, &names(&format!("k{number}"), 1), 64, 50)
        }),
        ("locks with 100 small entries", MANY / 8, &|number| {
            acquire(number, &names(&format!("k{number}"), 1), 100, 1)
        }),
        ("unary locks", MANY, &lock),
        ("finished request ids", MANY, &unlock),
        ("done marks", MANY, &finish),
        ("revocations", 4_000, &revoke),
    ];
    let mut wrong = Vec::new();
    for (what, count, made) in kinds {
        let mut table = LockTable::new();
        let settings = Settings { limits: Limits::standard(), voters: 3 };
        let configure = Command::Configure { settings, token_start: Token::new(0) };
        let commands = std::iter::once(configure).chain((0..100).map(open)).collect();
        apply(&mut table, commands);
        // These commands need held locks. Acquire those first, so that only the additional memory
        // is measured.
        if ["done marks", "revocations"].contains(&what) {
            apply(&mut table, (0..count).map(held).collect());
        }
        let (taken, estimated) = (TAKEN.load(Ordering::Relaxed), table.memory_bytes());
        for first in (0..count).step_by(500) {
            apply(&mut table, (first..count.min(first + 500)).map(made).collect());
        }
        let taken = (TAKEN.load(Ordering::Relaxed) - taken) as u64 / count;
        let estimated = (table.memory_bytes() - estimated) / count;
        println!("{what}: {taken} bytes each, estimated {estimated}");
        // The estimate for metadata is frozen, and allows for a less compact representation.
        let has_metadata =
            matches!(made(0), Command::Acquire { metadata, .. } if !metadata.is_empty());
        let allowed = if has_metadata { taken..=u64::MAX } else { taken * 9 / 10..=taken * 3 / 2 };
        if !allowed.contains(&estimated) {
            wrong.push(what);
        }
    }
    assert!(wrong.is_empty(), "wrong estimates: {wrong:?}");
}
