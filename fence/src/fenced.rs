//! An in-memory value that only the newest holder of a lock can access.

use std::error::Error;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::FencingToken;

/// A resource protected by fencing tokens. Works like a [`Mutex`], but rejects any token lower than
/// the highest it has seen.
///
/// - The check and the write are atomic: no other token is accepted while a [`FencedGuard`] exists.
/// - The same token is accepted repeatedly, so a holder can write more than once.
/// - Use one `Fenced` per resource, protected by a single lock. Fencing tokens increase across all
///   locks in a cluster, so a token from a different lock could shut out the legitimate holder.
/// - A panic does not poison the value. The next holder finds it as it was left, just as if the
///   previous holder had crashed midway.
///
/// The highest token is only kept in memory. If the resource outlives the process, as a file or a
/// device does, persist the token with the resource and restore it using
/// [`with_token`](Fenced::with_token). For databases, see [`sql`](crate::sql).
#[derive(Debug)]
pub struct Fenced<T>(Mutex<HighestSeen<T>>);

#[derive(Debug)]
struct HighestSeen<T> {
    highest: FencingToken,
    resource: T,
}

impl<T> Fenced<T> {
    /// Wraps a resource that has not seen a fencing token yet, and so accepts any.
    pub fn new(resource: T) -> Fenced<T> {
        Fenced::with_token(resource, FencingToken::from(0))
    }

    /// Wraps a resource that has already seen `highest`, such as the token stored with a file's
    /// last write.
    pub fn with_token(resource: T, highest: FencingToken) -> Fenced<T> {
        Fenced(Mutex::new(HighestSeen { highest, resource }))
    }

    /// Checks the fencing token and grants access to the resource. Blocks while another thread
    /// holds the guard, so do not hold the guard across an `await`.
    ///
    /// # Errors
    ///
    /// [`Stale`] if a higher token has been seen. The lock has passed to another holder, so stop
    /// and do not retry.
    pub fn lock(&self, token: FencingToken) -> Result<FencedGuard<'_, T>, Stale> {
        let mut seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if token < seen.highest {
            return Err(Stale { token, highest: seen.highest });
        }
        seen.highest = token;
        Ok(FencedGuard(seen))
    }
}

/// Exclusive access to a [`Fenced`] resource, until dropped.
#[derive(Debug)]
#[must_use = "if unused, the resource is unlocked immediately"]
pub struct FencedGuard<'a, T>(MutexGuard<'a, HighestSeen<T>>);

impl<T> Deref for FencedGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.resource
    }
}

impl<T> DerefMut for FencedGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0.resource
    }
}

/// The error for a stale fencing token: the resource has already seen a later holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stale {
    /// The rejected fencing token.
    pub token: FencingToken,
    /// The highest fencing token that the resource has seen.
    pub highest: FencingToken,
}

impl fmt::Display for Stale {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Stale { token, highest } = self;
        write!(f, "stale fencing token {token}: the highest seen is {highest}")
    }
}

impl Error for Stale {}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::thread;

    use super::*;

    fn token(number: u64) -> FencingToken {
        FencingToken::from(number)
    }

    #[test]
    fn a_lower_token_is_rejected_and_changes_nothing() {
        let fenced = Fenced::with_token(0, token(5));
        let stale = Stale { token: token(4), highest: token(5) };
        assert_eq!(fenced.lock(token(4)).unwrap_err(), stale);
        *fenced.lock(token(5)).unwrap() += 1;
        *fenced.lock(token(5)).unwrap() += 1;
        *fenced.lock(token(7)).unwrap() += 1;
        assert_eq!(fenced.lock(token(6)).unwrap_err().highest, token(7));
        assert_eq!(*fenced.lock(token(7)).unwrap(), 3);
    }

    #[test]
    fn a_lower_token_is_rejected_after_waiting_for_the_guard() {
        let fenced = Fenced::new(Vec::new());
        let mut next = fenced.lock(token(2)).unwrap();
        thread::scope(|threads| {
            let late = threads.spawn(|| fenced.lock(token(1)).map(drop));
            next.push(2);
            drop(next);
            assert_eq!(late.join().unwrap().unwrap_err().highest, token(2));
        });
        assert_eq!(*fenced.lock(token(2)).unwrap(), [2]);
    }

    #[test]
    fn a_panic_preserves_the_token_and_the_resource() {
        let fenced = Fenced::new(1);
        let died = catch_unwind(AssertUnwindSafe(|| {
            *fenced.lock(token(2)).unwrap() = 2;
            let _guard = fenced.lock(token(2)).unwrap();
            panic!("on purpose");
        }));
        assert!(died.is_err());
        assert_eq!(fenced.lock(token(1)).unwrap_err().highest, token(2));
        assert_eq!(*fenced.lock(token(2)).unwrap(), 2);
    }
}
