//! Simulates the kubelet and the Kubernetes API server: keeps writing short-lived JWTs to a token
//! file, and rotates the signing key.
//!
//! `JWT_SIGNING_KEY` names a PEM file with the RSA key to start with, and `JWT_ISSUER` sets the
//! issuer. Both are optional.

use std::cell::Cell;
use std::path::PathBuf;
use std::time::Duration;

use raftlock_harness::cluster::eventually;
use raftlock_harness::issuer::{
    ISSUER, SigningKey, claims, publish, replace_file, sleep_until_unix, unix_now,
};
use tokio::time::sleep;

use super::IssuerFiles;
use crate::support::Processes;

const LIFETIME_SECONDS: u64 = 4;

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Three servers, and the token file for their clients.
pub struct TokenRotation {
    pub cluster: Processes,
    pub token_file: PathBuf,
    files: IssuerFiles,
    key: SigningKey,
    /// The expiry time of the latest short-lived JWT, in Unix seconds.
    exp: Cell<u64>,
}

impl TokenRotation {
    pub async fn start() -> TokenRotation {
        let key = std::env::var_os("JWT_SIGNING_KEY").map_or_else(SigningKey::rsa, |path| {
            SigningKey::rsa_from_pem(
                &std::fs::read_to_string(path).expect("JWT_SIGNING_KEY names a file"),
            )
        });
        let files = IssuerFiles::new(
            &std::env::var("JWT_ISSUER").unwrap_or_else(|_| ISSUER.to_owned()),
            &[&key],
        );
        let (cluster, token_file) = (files.start(3).await, files.path("token"));
        TokenRotation { cluster, token_file, files, key, exp: Cell::new(0) }
    }

    /// Endpoints for three clients: only the leader, only a follower, and all servers.
    pub async fn endpoint_choices(&self) -> [String; 3] {
        let leader = self.cluster.leader().await;
        let only = |at: usize| self.cluster.servers[at % 3].listen.clone();
        [only(leader), only(leader + 1), self.cluster.endpoints()]
    }

    /// Keeps the token file current until `work` is done.
    pub async fn refreshing<T>(&self, work: impl Future<Output = T>) -> T {
        let refresh = async {
            loop {
                self.issue();
                sleep(REFRESH_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            never = refresh => never,
            done = work => done,
        }
    }

    /// Lets JWTs expire, and then replaces the signing key. This interrupts every open call and
    /// stream several times.
    pub async fn expire_and_rotate(&mut self) {
        // The file is replaced only after its token has expired, so clients retry with the
        // expired one.
        for _ in 0..2 {
            self.issue();
            sleep_until_unix(self.exp.get()).await;
            sleep(Duration::from_millis(300)).await;
        }

        // All clients switch to a long-lived JWT, which becomes invalid only when its signing key
        // is removed.
        self.write(unix_now() + 3_600);
        sleep_until_unix(self.exp.get() + 2).await;
        let next = SigningKey::p256();
        publish(&self.files.jwks(), &[&self.key, &next]);
        self.key = next;
        self.refreshing(async {
            self.wait_for_loads(2).await;
            publish(&self.files.jwks(), &[&self.key]);
            self.wait_for_loads(3).await;
            sleep_until_unix(self.exp.get()).await;
        })
        .await;
    }

    fn issue(&self) {
        self.exp.set(unix_now() + LIFETIME_SECONDS);
        self.write(self.exp.get());
    }

    fn write(&self, exp: u64) {
        replace_file(&self.token_file, &self.key.sign(&claims(&self.files.issuer, exp)));
    }

    /// Waits until each server has loaded this many versions of the JWKS file.
    async fn wait_for_loads(&self, count: usize) {
        for at in 0..3 {
            let loads = || self.cluster.log(at).matches("loaded the JWKS file").count();
            eventually("the server loads the keys", async || (loads() == count).then_some(()))
                .await;
        }
    }
}
