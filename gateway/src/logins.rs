//! Tells all connections that use a password when the servers have rejected that password.
//!
//! Some Redis libraries keep using a connection after `NOAUTH`, and send their new password only on
//! a new connection. Unless the gateway closes their whole pool, their renewals keep failing.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio_util::sync::CancellationToken;

use crate::cluster::Credentials;

/// The passwords of the open connections, so at most one entry per connection.
///
/// A rejected password is removed. It may become valid again, as during a rollout of the ACL file,
/// and then gets a new entry.
#[derive(Clone, Default)]
pub struct Logins(Arc<Mutex<HashMap<Credentials, PasswordUsers>>>);

#[derive(Default)]
struct PasswordUsers {
    connections: usize,
    rejected: CancellationToken,
}

/// One connection's use of a password. It has an entry in [`Logins`] until `rejected` is canceled.
pub struct Login {
    logins: Logins,
    credentials: Credentials,
    rejected: CancellationToken,
}

impl Logins {
    /// Returns `None` for the gateway's own credentials, which a client cannot fix by reconnecting.
    pub fn add(&self, credentials: &Credentials) -> Option<Login> {
        if *credentials == Credentials::Gateway {
            return None;
        }

        let mut passwords = self.lock();
        let users = passwords.entry(credentials.clone()).or_default();
        users.connections += 1;
        Some(Login {
            logins: self.clone(),
            credentials: credentials.clone(),
            rejected: users.rejected.clone(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Credentials, PasswordUsers>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Login {
    /// Marks the password as rejected, for every connection that uses it.
    pub fn reject(&self) {
        let mut passwords = self.logins.lock();
        if !self.rejected.is_cancelled() {
            passwords.remove(&self.credentials);
            self.rejected.cancel();
        }
    }

    /// Waits until the password has been rejected on any connection. Cancel safe.
    pub async fn rejected(&self) {
        self.rejected.cancelled().await;
    }
}

impl Drop for Login {
    fn drop(&mut self) {
        let mut passwords = self.logins.lock();
        if self.rejected.is_cancelled() {
            return;
        }

        let users = passwords
            .get_mut(&self.credentials)
            .expect("only a rejection removes a password in use");
        users.connections -= 1;
        if users.connections == 0 {
            passwords.remove(&self.credentials);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_forgotten_with_its_last_connection() {
        let logins = Logins::default();
        let credentials = Credentials::password(b"secret").expect("a valid password");
        let add = || logins.add(&credentials).expect("a client's password");

        let rejected = [add(), add()];
        rejected[0].reject();
        let later = [add(), add()];
        rejected[1].reject();
        drop(rejected);
        assert!(!later[0].rejected.is_cancelled());
        assert_eq!(logins.lock().len(), 1);

        drop(later);
        assert!(logins.lock().is_empty());
    }
}
