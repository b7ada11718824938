//! JWTs as auth tokens, on real servers. The conformance suite tests the five clients.

mod expiry;
mod keys;
mod rejections;
mod released;
pub mod rotation;

use std::fmt::Debug;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use raftlock::ServerChannel;
use raftlock::auth_token::{AuthToken, TokenSource};
use raftlock::environment::{ClientEnvironment, ConnectTarget};
use raftlock_harness::cluster::eventually;
use raftlock_harness::http;
use raftlock_harness::issuer::{
    ISSUER, SigningKey, acl_rule, claims, publish, replace_file, unix_now,
};
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{GetLockRequest, GetLockResponse};
use tempfile::TempDir;
use tokio::time::Instant;
use tonic::Status;

use crate::support::{CALM, Processes};

/// An issuer's JWKS file, and an ACL file that maps the issuer's JWTs to the principal `payments`.
/// `[anonymous]` may use every lock, so the tests notice if a server treats an invalid JWT as
/// anonymous instead of rejecting it.
pub struct IssuerFiles {
    pub issuer: String,
    directory: TempDir,
}

impl IssuerFiles {
    pub fn new(issuer: &str, keys: &[&SigningKey]) -> IssuerFiles {
        let files = IssuerFiles {
            issuer: issuer.to_owned(),
            directory: tempfile::tempdir().expect("a directory"),
        };
        let acl = format!(
            "[anonymous]\nlock = ['*']\nobserve = true\n[payments]\nlock = ['*']\n{}\n",
            acl_rule(issuer)
        );
        replace_file(&files.path("auth.toml"), &acl);
        publish(&files.jwks(), keys);
        files
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub fn jwks(&self) -> PathBuf {
        self.path("jwks.json")
    }

    /// Servers that use these files, and are not started yet.
    fn servers(&self, count: usize) -> Processes {
        let auth = format!("--auth={}", self.path("auth.toml").display());
        let jwks = format!("--jwks={}={}", self.issuer, self.jwks().display());
        Processes::of(count, &[CALM, &[&auth, &jwks]].concat())
    }

    pub async fn start(&self, count: usize) -> Processes {
        let mut cluster = self.servers(count);
        (0..count).for_each(|at| cluster.spawn(at));
        cluster.ready().await;
        cluster
    }
}

/// A JWT that is valid for longer than any test runs.
fn lasting_token(key: &SigningKey) -> String {
    key.sign(&claims(ISSUER, unix_now() + 3_600))
}

/// Opens a connection that sends this auth token with every call.
async fn connect(address: &str, token: &str) -> RaftLockClient<ServerChannel> {
    let (target, token) =
        (ConnectTarget::named(address), AuthToken::new(TokenSource::Text(token.into()), false));
    let connection =
        (ClientEnvironment::production().dial)(target.clone()).await.expect("it listens");
    let channel =
        raftlock::channel(connection, &target, Some(&token), Duration::from_secs(60)).await;
    RaftLockClient::new(channel.expect("it serves"))
}

async fn get(
    client: &mut RaftLockClient<ServerChannel>,
    name: &str,
) -> Result<GetLockResponse, Status> {
    let request = GetLockRequest { resource_id: name.to_owned(), ..Default::default() };
    Ok(client.get_lock(request).await?.into_inner())
}

/// Makes a call that causes the server to reload the JWKS file. The server waits only 1 s for the
/// reload, which a busy machine can exceed. The call is retried in that case only.
async fn reloading<T: Debug>(mut call: impl AsyncFnMut() -> T) -> T {
    eventually("the server reads the JWKS file", async || {
        let (began, response) = (Instant::now(), call().await);
        let gave_up = began.elapsed() >= Duration::from_secs(1)
            && format!("{response:?}").contains("failed to load the JWKS file");
        (!gave_up).then_some(response)
    })
    .await
}

async fn metric(cluster: &Processes, at: usize, name: &str) -> u64 {
    http::metric(&cluster.http(at), name).await
}

/// How many signatures all servers have checked.
async fn verifications(cluster: &Processes) -> u64 {
    let each = (0..cluster.servers.len())
        .map(|at| metric(cluster, at, "raftlock_jwt_verifications_total"));
    join_all(each).await.into_iter().sum()
}
