//! Authorization on real servers: a client with valid credentials must not be able to access other
//! principals' locks or sessions.

mod waiters;

use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use raftlock::environment::{ClientEnvironment, ConnectTarget};
use raftlock::tls::{self, TlsDirectory, TlsFiles};
use raftlock::{Client, ErrorKind, ServerChannel};
use raftlock_harness::cluster::{eventually, soon};
use raftlock_proto::v1::admin_client::AdminClient;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::session_lost::Reason;
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::{self, SessionOp, SessionRequest, ticket_outcome};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use crate::support::cli::{finish, raftlock, sh};
use crate::support::{CALM, Processes};

/// Starts three servers with TLS and this ACL file, and creates certificates for the principals
/// `billing` and `reports`.
async fn start(acl: &str) -> (Processes, AclFile) {
    let file = AclFile::new(acl);
    // `CALM` sets long election timeouts, because an election would fail the calls of a client that
    // does not retry.
    let cluster = Processes::start_with_tls(3, &[CALM, &[&file.flag()]].concat()).await;
    certify(&cluster, "billing,reports");
    (cluster, file)
}

fn certify(cluster: &Processes, clients: &str) {
    let mut cert = raftlock(["cert", "--client", clients]);
    cert.arg(cluster.tls(""));
    finish(cert).exits(0).complains(&["for cluster raftlock, signed by the existing CA in"]);
}

/// The file for `--auth`.
struct AclFile(TempDir);

impl AclFile {
    fn new(content: &str) -> AclFile {
        let file = AclFile(tempfile::tempdir().expect("a directory"));
        file.write(content);
        file
    }

    /// Replaces the file atomically.
    fn write(&self, content: &str) {
        let new = self.0.path().join("new");
        std::fs::write(&new, content).expect("written");
        std::fs::rename(new, self.0.path().join("auth.toml")).expect("replaced");
    }

    fn flag(&self) -> String {
        format!("--auth={}", self.0.path().join("auth.toml").display())
    }
}

async fn connect(address: &str, tls: &Path) -> ServerChannel {
    let dir = TlsDirectory::open(tls, TlsFiles::client_config).expect("it was made");
    let (dial, target) =
        (tls::over(ClientEnvironment::production().dial, dir), ConnectTarget::named(address));
    let connection = dial(target.clone()).await.expect("it listens");
    raftlock::channel(connection, &target, None, Duration::from_secs(10)).await.expect("it serves")
}

/// A gRPC client that can send arbitrary requests, without the SDK's checks and retries.
struct RawClient {
    locks: RaftLockClient<ServerChannel>,
    admin: AdminClient<ServerChannel>,
    requests: mpsc::Sender<SessionRequest>,
    events: Streaming<v1::SessionResponse>,
}

impl RawClient {
    async fn new(cluster: &Processes, at: usize, name: &str) -> RawClient {
        let channel = connect(&cluster.servers[at].listen, &cluster.tls(name)).await;
        let mut locks = RaftLockClient::new(channel.clone());
        let (requests, receiver) = mpsc::channel(4);
        let events =
            locks.session(ReceiverStream::new(receiver)).await.expect("it serves").into_inner();
        RawClient { locks, admin: AdminClient::new(channel), requests, events }
    }

    /// Sends an operation on the session stream, and returns the first event of the response.
    async fn ask(&mut self, op: Op) -> Event {
        self.requests
            .send(SessionRequest { ops: vec![SessionOp { op: Some(op) }] })
            .await
            .expect("open");
        let response = self.events.message().await.expect("open").expect("a response");
        response.events.into_iter().next().and_then(|event| event.event).expect("an event")
    }

    async fn open(&mut self, secret: &[u8]) -> u64 {
        let secret = secret.to_vec().into();
        let owner = "w".into();
        let open = v1::OpenSession {
            key: 1,
            secret,
            owner,
            ttl_ms: 600_000,
            attachment: 1,
            ..Default::default()
        };
        match self.ask(Op::Open(open)).await {
            Event::Opened(opened) => opened.session,
            other => panic!("{other:?}"),
        }
    }

    async fn resume(&mut self, session: u64, secret: &[u8]) -> Event {
        let secret: prost::bytes::Bytes = secret.to_vec().into();
        let secret_before_rights = secret.clone();
        self.ask(Op::Resume(v1::ResumeSession {
            key: 2,
            session,
            secret,
            attachment: 9,
            secret_before_rights,
        }))
        .await
    }

    /// Returns the fencing token, or the reason for the rejection.
    async fn acquire(&mut self, session: u64, ticket: u64, names: &[&str]) -> Result<u64, String> {
        let names = names.iter().map(ToString::to_string).collect();
        let acquire = v1::Acquire { session, ticket, names, ..Default::default() };
        match self.ask(Op::Acquire(acquire)).await {
            Event::Outcome(v1::TicketOutcome {
                outcome: Some(ticket_outcome::Outcome::Granted(it)),
                ..
            }) => Ok(it.token),
            Event::Outcome(v1::TicketOutcome {
                outcome: Some(ticket_outcome::Outcome::Error(it)),
                ..
            }) => Err(it.reason),
            other => panic!("{other:?}"),
        }
    }

    async fn lock(&mut self, name: &str, client_id: &str) -> Result<v1::LockResponse, Status> {
        let request = v1::LockRequest {
            resource_id: name.to_owned(),
            client_id: client_id.to_owned(),
            ttl_seconds: 600,
            request_id: "1".to_owned(),
            ..Default::default()
        };
        self.locks.lock(request).await.map(|response| response.into_inner())
    }

    async fn list(
        &mut self,
        prefix: &str,
        page_token: &str,
    ) -> Result<v1::ListLocksResponse, Status> {
        let (prefix, page_token) = (prefix.to_owned(), page_token.to_owned());
        let request =
            v1::ListLocksRequest { prefix, page_size: 1, page_token, ..Default::default() };
        self.locks.list_locks(request).await.map(|response| response.into_inner())
    }
}

fn denied<T: std::fmt::Debug>(response: Result<T, Status>) -> String {
    let status = response.expect_err("it is not allowed");
    assert_eq!(status.code(), Code::PermissionDenied, "{status:?}");
    status.message().to_owned()
}

const TWO_PRINCIPALS: &str =
    "[billing]\nlock = [\"payment:*\"]\n[reports]\nlock = [\"report:*\"]\n";

#[tokio::test(flavor = "multi_thread")]
async fn a_principal_can_access_only_its_own_locks_on_every_server_and_after_a_failover() {
    let (mut cluster, _file) = start(TWO_PRINCIPALS).await;
    let mut billing = RawClient::new(&cluster, 0, "billing").await;
    let token = billing.lock("payment:1", "w").await.expect("permitted").fencing_token;
    billing.lock("payment:2", "w").await.expect("permitted");
    let secret = [7; 16];
    let session = billing.open(&secret).await;
    let held = billing.acquire(session, 1, &["payment:3"]).await.expect("permitted");
    let next_page = billing.list("payment:", "").await.expect("permitted").next_page_token;
    assert!(!next_page.is_empty(), "there are three locks");
    let on_disk = bound_secret(&cluster.servers[0].data);

    let leader = cluster.leader().await;
    for has_failed_over in [false, true] {
        for at in (0..3).filter(|at| !has_failed_over || *at != leader) {
            let mut reports = RawClient::new(&cluster, at, "reports").await;
            // The response must not reveal whether the lock is held, free, or has never existed.
            for name in ["payment:1", "payment:4", "payment:", "report", "x"] {
                let text = denied(reports.lock(name, "w").await);
                assert_eq!(text, format!("reports does not have permission to lock {name:?}"));
                denied(
                    reports
                        .locks
                        .get_lock(v1::GetLockRequest {
                            resource_id: name.into(),
                            ..Default::default()
                        })
                        .await,
                );
            }
            let (unlock, renew) = unlock_and_renew("payment:1", "w", token);
            denied(reports.locks.unlock(unlock).await);
            denied(reports.locks.renew(renew).await);
            for prefix in ["", "pay", "payment:", "repor"] {
                denied(reports.list(prefix, "").await);
                denied(reports.list(prefix, &next_page).await);
            }
            let listed = reports.list("report:", &next_page).await;
            assert!(listed.as_ref().map_or(true, |page| page.locks.is_empty()), "{listed:?}");
            denied(reports.admin.status(v1::StatusRequest {}).await);
            denied(reports.admin.change_members(v1::ChangeMembersRequest::default()).await);

            // Resuming a session requires its secret, which the servers store in a form that is
            // bound to the principal. Neither the original nor the stored form may let another
            // principal resume the session.
            for stolen in [&secret[..], &on_disk] {
                let response = reports.resume(session, stolen).await;
                assert!(
                    matches!(&response, Event::Lost(lost) if lost.reason() == Reason::Expired),
                    "{response:?}"
                );
            }
            let own = reports.open(&secret).await;
            assert_ne!(own, session, "secrets are scoped to their principal");
            let both = ["report:1", "payment:4"];
            assert_eq!(reports.acquire(own, 1, &both).await, Err("PERMISSION_DENIED".to_owned()));
        }
        if !has_failed_over {
            cluster.kill(leader);
            cluster.leader().await;
            cluster.ready().await;
        }
    }
    let mut billing = RawClient::new(&cluster, (leader + 1) % 3, "billing").await;
    match billing.resume(session, &secret).await {
        Event::Resumed(resumed) => {
            assert_eq!(resumed.held, [v1::HeldTicket { ticket: 1, token: held }])
        }
        other => panic!("the session is gone: {other:?}"),
    }
    assert_eq!(billing.lock("payment:1", "w").await.expect("permitted").fencing_token, token);
}

/// The secret of the only session, in the form that is stored in the data directory.
fn bound_secret(data: &Path) -> Vec<u8> {
    let files =
        std::fs::read_dir(data).expect("a directory").map(|entry| entry.expect("a file").path());
    let found = files.filter(|path| path.is_file()).find_map(|path| {
        let bytes = std::fs::read(path).expect("readable");
        let at = bytes.windows(4).position(|window| window == b"RLK1")?;
        Some(bytes[at..at + 16].to_vec())
    });
    found.expect("the log has it")
}

#[tokio::test(flavor = "multi_thread")]
async fn principals_with_the_same_permissions_cannot_release_each_others_locks() {
    let (cluster, _file) = start("[billing]\nlock = [\"*\"]\n[reports]\nlock = [\"*\"]\n").await;
    let mut billing = RawClient::new(&cluster, 0, "billing").await;
    let token = billing.lock("a", "w").await.expect("it is free").fencing_token;
    for at in 0..3 {
        let mut reports = RawClient::new(&cluster, at, "reports").await;
        assert!(
            !reports.lock("a", "w").await.expect("a response").success,
            "the same client_id is another owner"
        );
        for client_id in ["w", "billing/w"] {
            let (unlock, renew) = unlock_and_renew("a", client_id, token);
            assert!(!reports.locks.unlock(unlock).await.expect("a response").into_inner().success);
            assert!(!reports.locks.renew(renew).await.expect("a response").into_inner().success);
        }
    }
    let unlock = |client: &str| {
        let mut unlock =
            raftlock(["unlock", "a", "--id", "w", "--endpoints", &cluster.endpoints(), "--tls"]);
        unlock.arg(cluster.tls(client));
        finish(unlock)
    };
    unlock("reports").exits(75);
    unlock("billing").exits(0);
}

fn unlock_and_renew(
    name: &str,
    client_id: &str,
    fencing_token: u64,
) -> (v1::UnlockRequest, v1::RenewRequest) {
    let (resource_id, client_id) = (name.to_owned(), client_id.to_owned());
    let renew = v1::RenewRequest {
        resource_id: resource_id.clone(),
        client_id: client_id.clone(),
        fencing_token,
        ..Default::default()
    };
    (v1::UnlockRequest { resource_id, client_id, fencing_token, ..Default::default() }, renew)
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_requires_the_force_permission() {
    let (cluster, _file) = start("[billing]\nlock = [\"*\"]\n[reports]\nforce = [\"a\"]\n").await;
    let run = |client: &str, arguments: &[&str]| {
        let mut command = raftlock(arguments);
        command.args(["--endpoints", &cluster.endpoints(), "--tls"]).arg(cluster.tls(client));
        finish(command)
    };
    for name in ["a", "b"] {
        run("billing", &["lock", name]).exits(0);
    }
    let rejected = run("billing", &["revoke", "a"]).exits(77);
    rejected.complains(&["billing does not have permission to revoke \"a\" (force)"]);
    run("reports", &["revoke", "b", "--token", "1"]).exits(77);
    run("reports", &["revoke", "a"]).exits(0);
    assert!(
        run("billing", &["get", "a"]).exits(0).stdout.contains("revoked by reports/cli-client")
    );
    run("reports", &["lock", "a"]).exits(77);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_principal_without_permissions_is_denied_every_method() {
    let (cluster, _file) = start("[reports]\n").await;
    let channel = connect(&cluster.servers[0].listen, &cluster.tls("reports")).await;
    let described: prost_types::FileDescriptorSet =
        prost::Message::decode(raftlock_proto::DESCRIPTOR).expect("a descriptor");
    let mut calls = 0;
    for service in described.file.iter().flat_map(|file| &file.service) {
        for method in &service.method {
            calls += 1;
            let path = format!("/raftlock.v1.{}/{}", service.name(), method.name());
            // Session streams and batches are authorized per operation, not per call.
            if !method.client_streaming() && method.name() != "Batch" {
                assert_eq!(call(channel.clone(), &path).await, Code::PermissionDenied, "{path}");
            }
        }
    }
    assert!(calls > 7, "{calls}");

    let (resource_id, client_id) = ("k".to_owned(), "me".to_owned());
    let lock = v1::LockRequest {
        resource_id: resource_id.clone(),
        client_id: client_id.clone(),
        ..Default::default()
    };
    let renew = v1::RenewRequest {
        resource_id: resource_id.clone(),
        client_id: client_id.clone(),
        ..Default::default()
    };
    let unlock = v1::UnlockRequest { resource_id, client_id, ..Default::default() };
    use v1::batch_operation::Operation::{Lock, Renew, Unlock};
    let mut client = v1::raft_lock_client::RaftLockClient::new(channel);
    let outcomes =
        raftlock_harness::batch::outcomes(&mut client, [Lock(lock), Renew(renew), Unlock(unlock)])
            .await;
    for outcome in outcomes.expect("a response") {
        let is_denied = matches!(&outcome, v1::batch_result::Outcome::Error(error) if error.code == "permission_denied");
        assert!(is_denied, "{outcome:?}");
    }
}

/// Calls the method at `path` with an empty message, and returns the status code.
async fn call(channel: ServerChannel, path: &str) -> Code {
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.expect("it serves");
    let codec =
        raftlock_proto::WireCodec::<v1::StatusRequest, v1::ChangeMembersResponse>::default();
    let path = path.parse().expect("a path");
    match client.unary(tonic::Request::new(v1::StatusRequest {}), path, codec).await {
        Ok(_) => Code::Ok,
        Err(status) => status.code(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_an_auth_token_from_the_acl_file_locks_out_its_clients() {
    let made = finish(raftlock(["token", "worker"])).exits(0);
    let token = made.stdout.trim();
    let acl = |lines: &str| format!("{lines}\nlock = [\"a\"]\n");
    let (cluster, file) = start(&acl(&made.stderr)).await;
    // The client has no certificate of its own, only the CA's.
    let ca = cluster.ca_only();
    let builder = Client::builder()
        .endpoints(cluster.endpoints())
        .tls(ca.path())
        .default_ttl(Duration::from_secs(5));
    let client = builder.clone().auth_token(token).connect().await.expect("it has the token");
    let guard = client.lock("a").await.expect("granted");
    let info = client.get("a").await.expect("it may read it");
    assert!(info.holders[0].owner.starts_with("worker/"), "{info:?}");
    // The auth token file may be a pipe, which can be read only once.
    let mut piped = sh(
        r#"printf %s "$TOKEN" | raftlock get a --auth-token-file /dev/stdin --tls "$0" --endpoints "$1""#,
    );
    piped.arg(ca.path()).arg(cluster.endpoints()).env("TOKEN", token);
    finish(piped).exits(0);

    let replaced = finish(raftlock(["token", "worker"])).exits(0);
    file.write(&acl(&replaced.stderr));
    soon("the holder loses its lock", guard.lost()).await;
    let rejected = builder.clone().auth_token(token).connect().await.expect_err("it is old");
    assert_eq!(
        (rejected.kind(), rejected.to_string()),
        (ErrorKind::PermissionDenied, "the auth token matches no principal in the ACL file".into())
    );
    let new =
        builder.auth_token(replaced.stdout.trim()).connect().await.expect("it has the new token");
    let next = new.lock("a").await.expect("the lock ended with its TTL");
    assert!(next.token() > guard.token());
    for at in 0..3 {
        let reloaded = async || {
            Some(cluster.log(at)).filter(|log| log.contains("a new rights file is in use"))
        };
        let log = eventually("the server reloads the ACL file", reloaded).await;
        assert!(!log.contains("rlk_"), "{log}");
    }
    cluster.until_logged("refused address=127.0.0.1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_principal_cancels_its_waiting_calls() {
    let both = "[billing]\nlock = [\"a\"]\n[reports]\nlock = [\"a\"]\n";
    let (cluster, file) = start(both).await;
    let mut billing = RawClient::new(&cluster, 0, "billing").await;
    billing.lock("a", "w").await.expect("it is free");
    let waiting = (0..3).map(async |at| {
        let request = v1::LockRequest {
            resource_id: "a".to_owned(),
            client_id: format!("at-{at}"),
            ttl_seconds: 60,
            wait_ms: 600_000,
            ..Default::default()
        };
        let mut reports = RawClient::new(&cluster, at, "reports").await;
        reports.locks.lock(request).await.expect_err("it is locked out").code()
    });
    let lock_out = async {
        eventually("they wait", async || (cluster.status(0).await?.waiters == 3).then_some(()))
            .await;
        file.write("[billing]\nlock = [\"a\"]\n");
    };
    let (ends, ()) = tokio::join!(join_all(waiting), lock_out);
    assert_eq!(ends, [Code::Unauthenticated; 3]);
    eventually("no waiters remain", async || (cluster.status(0).await?.waiters == 0).then_some(()))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn enabling_authorization_on_a_running_cluster_loses_no_lock() {
    let mut cluster = Processes::start_with_tls(3, &[]).await;
    certify(&cluster, "billing");
    let client =
        Client::builder().endpoints(cluster.endpoints()).tls(cluster.tls("billing")).owner("w");
    let client = client.connect().await.expect("it has a certificate");
    let guard = client.lock("payment:1").await.expect("granted");

    let everything = "[anonymous]\nlock = [\"*\"]\nforce = [\"*\"]\nobserve = true\n";
    let file = AclFile::new(everything);
    for at in 0..3 {
        assert_eq!(cluster.terminate(at).await, Some(0));
        cluster.use_tls(at, &[&file.flag()]);
        cluster.spawn(at);
        cluster.ready().await;
    }
    for (content, principals) in
        [(format!("{everything}{TWO_PRINCIPALS}"), 3), (TWO_PRINCIPALS.to_owned(), 2)]
    {
        file.write(&content);
        for at in 0..3 {
            eventually("the server uses the new file", async || {
                let page = cluster.get(at, "/metrics").await.1;
                (page.matches("raftlock_principal_calls_total{").count() == principals)
                    .then_some(())
            })
            .await;
        }
        // Force the client to reconnect to another server, which must resume a session that
        // predates the ACL file.
        let leader = cluster.leader().await;
        cluster.kill(leader);
        cluster.leader().await;
        let next = client.lock("payment:2").await.expect("permitted");
        next.release().await.expect("held");
        assert!(guard.is_held(), "{:?}", guard.state());
        cluster.spawn(leader);
        cluster.ready().await;
    }
    let holder = client.get("payment:1").await.expect("permitted").holders.remove(0);
    assert_eq!((holder.token, &*holder.owner), (guard.token(), "w"));
    guard.release().await.expect("it was held all the time");
    let rejected = client.lock("report:1").await.expect_err("not permitted");
    assert_eq!(rejected.kind(), ErrorKind::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_without_an_acl_file_cannot_forward_requests() {
    let mut cluster = Processes::start_with_tls(3, &[]).await;
    let file = AclFile::new(TWO_PRINCIPALS);
    let open = (cluster.leader().await + 1) % 3;
    for at in (0..3).filter(|at| *at != open) {
        cluster.terminate(at).await;
        cluster.use_tls(at, &[&file.flag()]);
        cluster.spawn(at);
    }
    // If the server without an ACL file has become the leader, restart it so that another server
    // takes over.
    if cluster.leader().await == open {
        cluster.kill(open);
        cluster.leader().await;
        cluster.spawn(open);
    }
    eventually("the follower logs the cause", async || {
        cluster.log(open).contains("start this server with --auth").then_some(())
    })
    .await;
    let mut client =
        RaftLockClient::new(connect(&cluster.servers[open].listen, &cluster.tls("client")).await);
    let request = v1::GetLockRequest { resource_id: "payment:1".into(), ..Default::default() };
    assert_eq!(
        client.get_lock(request).await.expect_err("not forwarded").code(),
        Code::Unavailable
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rate_limited_principal_keeps_its_locks_and_does_not_delay_others() {
    let (cluster, _file) =
        start(&format!("{TWO_PRINCIPALS}[slow]\nlock = [\"*\"]\nrate = 2\n")).await;
    certify(&cluster, "slow");
    let connect = async |name: &str| {
        Client::builder()
            .endpoints(&cluster.servers[0].listen)
            .tls(cluster.tls(name))
            .connect()
            .await
    };
    let (slow, billing) =
        (connect("slow").await.expect("known"), connect("billing").await.expect("known"));
    let guard = slow.lock("a").await.expect("the first");
    let mut raw = RawClient::new(&cluster, 0, "slow").await;
    let mut count = 0;
    let rejected = eventually("it is rate limited", async || {
        count += 1;
        raw.lock(&format!("b{count}"), "w").await.err()
    })
    .await;
    assert_eq!(rejected.code(), Code::ResourceExhausted, "{rejected:?}");
    guard.extend(Duration::from_secs(60)).await.expect("renewals are free");
    for name in ["payment:1", "payment:2", "payment:3", "payment:4"] {
        billing.lock(name).await.expect("billing has no rate limit").release().await.expect("held");
    }
    guard.release().await.expect("releases are free");
}

/// A client retries an acquire whose response was lost. If the retry were rejected, the client
/// would hold a lock without knowing.
#[tokio::test(flavor = "multi_thread")]
async fn a_holder_can_retry_renew_and_release_whatever_its_rate_and_permissions() {
    let oncall = "[billing]\nread = [\"*\"]\n";
    let (cluster, file) = start(&format!("{oncall}[slow]\nlock = [\"*\"]\nrate = 1\n")).await;
    certify(&cluster, "slow");
    let mut clients = Vec::new();
    for at in 0..3 {
        let (mut slow, secret, name) =
            (RawClient::new(&cluster, at, "slow").await, [at as u8; 16], format!("a{at}"));
        let session = slow.open(&secret).await;
        let token = eventually("the rate limit allows it", async || {
            slow.acquire(session, 1, &[&name]).await.ok()
        })
        .await;
        assert_eq!(slow.acquire(session, 1, &[&name]).await, Ok(token), "the same grant");
        assert_eq!(slow.open(&secret).await, session, "the same session");
        let mut ticket = 1;
        let rejected = eventually("a new acquire is rate limited", async || {
            ticket += 1;
            slow.acquire(session, ticket, &[&format!("b{at}-{ticket}")]).await.err()
        });
        assert_eq!(rejected.await, "RATE_LIMITED");

        let unary = format!("c{at}");
        let granted =
            eventually("the rate allows it", async || slow.lock(&unary, "w").await.ok()).await;
        let again = slow.lock(&unary, "w").await.expect("a retry");
        assert_eq!((again.success, again.fencing_token), (true, granted.fencing_token));
        clients.push((slow, session, name, token, granted.fencing_token));
    }

    file.write(&format!("{oncall}[slow]\nlock = [\"z\"]\n"));
    let mut billing = RawClient::new(&cluster, 0, "billing").await;
    for (at, (mut slow, session, name, token, unary_token)) in clients.into_iter().enumerate() {
        eventually("the new file applies", async || {
            cluster.log(at).contains("a new rights file is in use").then_some(())
        })
        .await;
        assert_eq!(slow.acquire(session, 1, &[&name]).await, Ok(token), "a retry");
        assert_eq!(slow.acquire(session, 999, &[&name]).await, Err("PERMISSION_DENIED".to_owned()));

        let resource_id = format!("c{at}");
        assert_eq!(slow.lock(&resource_id, "w").await.expect("a retry").fencing_token, unary_token);
        denied(slow.lock(&resource_id, "other").await);
        let (unlock, renew) = unlock_and_renew(&resource_id, "w", unary_token);
        assert!(slow.locks.renew(renew.clone()).await.expect("permitted").into_inner().success);
        assert!(slow.locks.unlock(unlock).await.expect("permitted").into_inner().success);
        denied(slow.locks.renew(renew).await);
        denied(slow.lock(&resource_id, "w").await);
        let seen =
            billing.locks.get_lock(v1::GetLockRequest { resource_id, ..Default::default() }).await;
        assert_eq!(seen.expect("it may read").into_inner().holders, []);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_acl_file_is_rejected_at_startup_and_ignored_on_reload() {
    let (cluster, file) = start(TWO_PRINCIPALS).await;
    let wrong = AclFile::new("[billing]\nlokc = [\"a\"]\n");
    let dir = tempfile::tempdir().expect("a directory");
    let mut serve = raftlock(["serve", &wrong.flag(), "--allow-volatile-data", "--data-dir"]);
    serve.arg(dir.path());
    finish(serve)
        .exits(2)
        .complains(&["--auth: ", "auth.toml: line 2, column 1: unknown field `lokc`"]);

    file.write("[billing]\nlock = [\"*\"]\n[");
    eventually("the metric says so", async || {
        cluster
            .get(0, "/metrics")
            .await
            .1
            .contains("raftlock_reload_failed{file=\"auth\"} 1")
            .then_some(())
    })
    .await;
    let mut billing = RawClient::new(&cluster, 0, "billing").await;
    denied(billing.lock("x", "w").await);
    billing.lock("payment:1", "w").await.expect("the old file applies");
    cluster.until_logged("the ACL file is invalid").await;
}
