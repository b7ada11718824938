//! Support for mocking the client in application tests: a trait, and constructors for errors that
//! normally only the client creates.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;

use crate::client::Client;
use crate::error::{Done, EndpointFailure, Error, Unavailable, WaitTimeout};
use crate::guard::LockGuard;
use crate::info::{FencingToken, LockContention};

/// The future that the methods of [`Locker`] return.
///
/// ```
/// # #[tokio::main] async fn main() {
/// let holds: raftlock::LockerFuture<'_, bool> = Box::pin(async { Err(raftlock::Error::Closed) });
/// assert!(holds.await.is_err());
/// # }
/// ```
pub type LockerFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send + 'a>>;

/// The basic operations of a [`Client`], as a trait that your tests can mock. Accept a
/// `&dyn Locker` where a test must inject errors. A mock cannot construct a [`LockGuard`]. To
/// return one, delegate to `raftlock_testing::Stub`, which also implements this trait.
///
/// Code that needs more operations, such as `once` or per-lock options, can accept a `Client`. Test
/// it with `Stub::client`.
///
/// ```
/// # use std::time::Duration;
/// use raftlock::{Error, FencingToken, LockGuard, Locker, LockerFuture};
///
/// struct Outage;
///
/// impl Locker for Outage {
///     fn acquire(&self, _name: &str, _wait: Option<Duration>) -> LockerFuture<'_, LockGuard> {
///         Box::pin(async { Err(Error::unavailable(Duration::from_secs(5), Vec::new())) })
///     }
///
///     fn holds(&self, _name: &str, _token: FencingToken) -> LockerFuture<'_, bool> {
///         Box::pin(async { Ok(false) })
///     }
/// }
///
/// async fn charge(locks: &dyn Locker) -> Result<(), Error> {
///     locks.acquire("payment:42", Some(Duration::from_secs(5))).await?.release().await
/// }
///
/// # #[tokio::main] async fn main() {
/// assert!(charge(&Outage).await.is_err());
/// assert!(charge(&raftlock_testing::Stub::new()).await.is_ok());
/// # }
/// ```
pub trait Locker: Send + Sync {
    /// Acquires an exclusive lock with the client's defaults. Without `wait`, waits until the lock
    /// is granted. See [`Client::lock`].
    fn acquire(&self, name: &str, wait: Option<Duration>) -> LockerFuture<'_, LockGuard>;

    /// See [`Client::holds`].
    fn holds(&self, name: &str, token: FencingToken) -> LockerFuture<'_, bool>;
}

impl Locker for Client {
    fn acquire(&self, name: &str, wait: Option<Duration>) -> LockerFuture<'_, LockGuard> {
        Box::pin(self.lock(name).wait(wait.unwrap_or(Duration::MAX)).acquire())
    }

    fn holds(&self, name: &str, token: FencingToken) -> LockerFuture<'_, bool> {
        Box::pin(Client::holds(self, name.to_owned(), token))
    }
}

/// Constructors for tests. To set further details, match on the error and assign to its fields.
impl Error {
    /// Creates an [`Error::WaitTimeout`].
    pub fn wait_timeout(name: &str, waited: Duration) -> Error {
        Error::WaitTimeout(Box::new(WaitTimeout::new(
            name,
            waited,
            None,
            LockContention::default(),
        )))
    }

    /// Creates an [`Error::Done`] for a done mark that `owner` set and that expires after
    /// `remaining`.
    pub fn done(name: &str, owner: &str, remaining: Duration) -> Error {
        Error::Done(Box::new(Done {
            name: name.to_owned(),
            owner: owner.to_owned(),
            token: None,
            remaining,
            metadata: BTreeMap::new(),
            last_run: None,
        }))
    }

    /// Creates an [`Error::Unavailable`].
    pub fn unavailable(waited: Duration, endpoints: Vec<EndpointFailure>) -> Error {
        Error::Unavailable(Box::new(Unavailable { waited, endpoints }))
    }

    /// Creates an [`Error::Refused`].
    pub fn refused(reason: &str, message: &str) -> Error {
        Error::Refused { reason: reason.to_owned(), message: message.to_owned() }
    }
}

impl EndpointFailure {
    /// Creates a failure, for [`Error::unavailable`].
    pub fn new(endpoint: &str, reason: &str) -> EndpointFailure {
        EndpointFailure {
            endpoint: endpoint.to_owned(),
            address: None,
            reason: reason.to_owned(),
            source: None,
        }
    }
}
