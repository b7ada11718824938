//! Passwords, permissions and quotas. A gateway is "public" if other machines can reach it. These
//! tests bind such a gateway to `0.0.0.0`, but connect only over loopback.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use raftlock::auth_token::{AuthToken, TokenSource};
use raftlock_redis::{Gateway, Settings, StartError};
use raftlock_testing::Cluster;
use raftlock_testing::wait::eventually;
use raftlock_testing::wires::FreePorts;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout};

use crate::support::{RELEASE, Redis, assert_starts, request, settings, start};

const ANONYMOUS: &str = "[anonymous]\nlock = [\"*\"]\n";

/// What a client without a valid password must not be able to do.
const LOCKED_OUT: &str = "SET k v NX EX 600 => -NOAUTH\n GET k => -NOAUTH\n EVAL return(1) 0 => -NOAUTH\n SCRIPT LOAD return(1) => -NOAUTH\n INFO => -NOAUTH";

/// A principal's entry in the ACL file.
fn principal(name: &str, token: &str, permissions: &str) -> String {
    let hash: String = digest(&SHA256, token.as_bytes())
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    format!("[{name}]\ntokens = [\"sha256:{hash}\"]\n{permissions}\n")
}

fn billing(token: &str) -> String {
    principal("billing", token, "lock = [\"*\"]")
}

fn write_acl(directory: &Path, acl: &str) {
    std::fs::write(directory.join("next.toml"), acl).expect("written");
    std::fs::rename(directory.join("next.toml"), directory.join("auth.toml")).expect("renamed");
}

async fn with_acl(acl: &str) -> (Cluster, TempDir) {
    let directory = tempfile::tempdir().expect("a directory");
    write_acl(directory.path(), acl);
    (
        Cluster::start_with(1, |config| config.auth = Some(directory.path().join("auth.toml")))
            .await,
        directory,
    )
}

fn public(cluster: &Cluster) -> Settings {
    let mut settings = settings(cluster);
    (settings.listen, settings.insecure) = ("0.0.0.0:0".to_owned(), true);
    settings
}

async fn logged_in(address: &str, password: &str) -> Redis {
    let mut redis = Redis::connect(address).await;
    assert_eq!(redis.call(&["AUTH", password]).await, "OK");
    redis
}

async fn until_rejected(address: &str, password: &str) {
    let is_rejected = async || {
        Redis::connect(address)
            .await
            .call(&["AUTH", password])
            .await
            .starts_with("-NOAUTH")
            .then_some(())
    };
    eventually("the servers reload the ACL file", is_rejected).await;
}

#[tokio::test]
async fn a_public_gateway_never_falls_back_to_anonymous_access_or_its_own_auth_token() {
    for anonymous in ["", ANONYMOUS] {
        let (cluster, _acl) = with_acl(&(billing("rlk_right") + anonymous)).await;
        let mut settings = public(&cluster);
        settings.environment.auth_token =
            Some(AuthToken::new(TokenSource::Text("rlk_right".into()), false));
        let mut redis = Redis::connect(&start(settings).await).await;
        redis.check(LOCKED_OUT).await;
        for attempt in [
            "AUTH rlk_wrong",
            "AUTH ",
            "AUTH billing \t",
            "AUTH a\r\nb",
            "HELLO 3 AUTH rlk_right rlk_wrong",
        ] {
            let reply = redis.ask(attempt).await;
            assert!(reply.starts_with("-NOAUTH") && !reply.contains("rlk_"), "{attempt}: {reply}");
            redis.check(LOCKED_OUT).await;
        }
        assert!(redis.ask("HELLO 3 AUTH default rlk_right").await.contains("raftlock"));
        redis.check("SET k v NX EX 600 => OK\n EVAL return(1) 0 => 1").await;
    }
}

#[tokio::test]
async fn an_unauthenticated_client_has_a_size_limit_and_a_deadline() {
    let (cluster, _acl) = with_acl(&billing("rlk_right")).await;
    let address = start(public(&cluster)).await;
    let (mut known, mut silent) =
        (logged_in(&address, "rlk_right").await, Redis::connect(&address).await);
    assert_starts(
        &Redis::connect(&address).await.call(&["AUTH", &"x".repeat(20_000)]).await,
        "-REFUSED",
    );
    assert_starts(&silent.reply().await, "-NOAUTH the client did not authenticate");
    assert_eq!(silent.reply().await, "closed");
    known.check("PING => PONG").await;
}

/// The Helm chart's readiness probe checks only the port.
#[tokio::test]
async fn a_public_gateway_keeps_its_port_closed_while_it_checks_the_servers() {
    let silent_server = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let ports = FreePorts::take(1);
    let address = &ports.addresses[0];
    let mut settings =
        Settings::new(vec![silent_server.local_addr().expect("it is bound").to_string()]);
    settings.listen = address.replace("127.0.0.1", "0.0.0.0");
    settings.insecure = true;

    let probe_during_check = async {
        let _check = silent_server.accept().await.expect("the gateway connects");
        TcpStream::connect(address).await
    };
    let (started, probed) = tokio::join!(Gateway::bind(settings), probe_during_check);
    assert_eq!(probed.expect_err("the port is closed").kind(), ErrorKind::ConnectionRefused);
    assert!(matches!(started, Err(StartError::Unreachable(_))), "{started:?}");
}

#[tokio::test]
async fn a_public_gateway_reports_a_port_in_use_although_no_server_responds() {
    let occupant = TcpListener::bind("0.0.0.0:0").await.expect("a free port");
    let no_server = FreePorts::take(1);
    let mut settings = Settings::new(no_server.addresses.clone());
    settings.listen = occupant.local_addr().expect("it is bound").to_string();
    settings.insecure = true;

    let started = Gateway::bind(settings).await;
    let Err(StartError::Listen(_, cause)) = started else { panic!("{started:?}") };
    assert_eq!(cause.kind(), ErrorKind::AddrInUse);
}

#[tokio::test]
async fn a_public_gateway_does_not_start_without_tls_or_an_acl_file() {
    let cluster = Cluster::start(1).await;
    let mut plaintext = public(&cluster);
    plaintext.insecure = false;
    assert!(matches!(Gateway::bind(plaintext).await, Err(StartError::NeedsTls(_))));
    assert!(matches!(Gateway::bind(public(&cluster)).await, Err(StartError::NoAclFile(_))));
}

#[tokio::test]
async fn a_public_gateway_stops_serving_when_the_servers_lose_their_acl_file() {
    let (mut cluster, _acl) = with_acl(&billing("rlk_right")).await;
    let address = start(public(&cluster)).await;
    let (mut known, mut stranger) =
        (logged_in(&address, "rlk_right").await, Redis::connect(&address).await);
    cluster.stop(0).await;
    cluster.configs[0].auth = None;
    cluster.restart(0).await;
    cluster.ready().await;
    let (auth, lock) = tokio::join!(
        stranger.expect_no_leader(&["AUTH", "rlk_wrong"]),
        known.expect_no_leader(&["SET", "k", "v", "NX", "EX", "600"])
    );
    assert!(!auth.contains("ACL"), "{auth}");
    assert!(lock.contains("no ACL file"), "{lock}");
    Redis::connect(&address).await.check(LOCKED_OUT).await;
    assert!(cluster.connect().await.get("k").await.expect("a response").holders.is_empty());
}

#[tokio::test]
async fn a_removed_token_stops_working_on_open_connections() {
    // Each connection has its own token, because a rejection closes all connections with
    // that token.
    let old_tokens = ["locking", "scripting"]
        .map(|name| principal(name, &format!("rlk_{name}"), "lock = [\"*\"]"));
    let (cluster, acl) = with_acl(&(old_tokens.concat() + ANONYMOUS)).await;
    let address = start(public(&cluster)).await;
    let local = start(settings(&cluster)).await;
    let mut locking = logged_in(&address, "rlk_locking").await;
    let mut scripting = logged_in(&address, "rlk_scripting").await;
    let mut on_loopback = logged_in(&local, "rlk_locking").await;

    write_acl(acl.path(), &(billing("rlk_new") + ANONYMOUS));
    until_rejected(&address, "rlk_locking").await;
    locking.check_pipelined(LOCKED_OUT).await;
    on_loopback
        .check_pipelined("SET k v NX EX 600 => -NOAUTH\n SET k v NX EX 600 => -NOAUTH")
        .await;

    // The `HELLO` after each script keeps the connection open.
    let script_and_hello = [request(&["EVAL", "return 1", "0"]), request(&["HELLO"])].concat();
    eventually("scripts stop", async || {
        scripting.write(&script_and_hello).await;
        let reply = scripting.reply().await;
        scripting.reply().await;
        reply.starts_with("-NOAUTH").then_some(())
    })
    .await;
    scripting.check(LOCKED_OUT).await;
    scripting.check("AUTH rlk_new => OK\n SET k v NX EX 600 => OK").await;
}

/// go-redis, Jedis and node-redis send a new password only on a new connection.
#[tokio::test]
async fn a_rejected_password_closes_its_connections_unless_they_authenticate_again() {
    for is_public in [true, false] {
        let others = principal("shop", "rlk_shop", "lock = [\"*\"]");
        let (cluster, acl) = with_acl(&(billing("rlk_old") + &others)).await;
        let address = start(if is_public { public(&cluster) } else { settings(&cluster) }).await;
        let mut rejected = logged_in(&address, "rlk_old").await;
        let mut idle = logged_in(&address, "rlk_old").await;
        let mut prompt = logged_in(&address, "rlk_old").await;
        let mut mistyping = logged_in(&address, "rlk_old").await;
        let mut early = logged_in(&address, "rlk_old").await;
        early.check("AUTH rlk_shop => OK").await;
        let mut unrelated = logged_in(&address, "rlk_shop").await;

        write_acl(acl.path(), &(billing("rlk_new") + &others));
        until_rejected(&address, "rlk_old").await;
        let first_rejection = Instant::now();
        tokio::join!(
            rejected.check_pipelined("SET a v NX EX 600 => -NOAUTH\n GET b => -NOAUTH"),
            prompt.check_pipelined("GET a => -NOAUTH\n AUTH rlk_new => OK"),
            mistyping.check_pipelined("GET a => -NOAUTH\n AUTH rlk_wrong => -NOAUTH"),
        );

        // Without an error, which node-redis would take for the reply to its next command.
        assert_eq!(idle.reply().await, "closed");
        assert!(first_rejection.elapsed() >= Duration::from_secs(1));
        assert_eq!(rejected.reply().await, "closed");

        mistyping.check("AUTH rlk_new => OK").await;
        for redis in [&mut prompt, &mut mistyping, &mut early, &mut unrelated] {
            redis.check("SET k v NX EX 600 => OK\n DEL k => 1").await;
        }
    }
}

/// During a rollout of the ACL file, one server may reject a password that the others accept.
#[tokio::test]
async fn a_password_that_is_valid_again_keeps_its_new_connections() {
    let (cluster, acl) = with_acl(&billing("rlk_old")).await;
    let address = start(settings(&cluster)).await;
    let mut before = logged_in(&address, "rlk_old").await;
    let mut without_password = Redis::connect(&address).await;
    without_password.check("GET k => -NOAUTH").await;

    write_acl(acl.path(), &billing("rlk_new"));
    until_rejected(&address, "rlk_old").await;
    before.check("GET k => -NOAUTH").await;
    write_acl(acl.path(), &billing("rlk_old"));
    let mut after = Redis::connect(&address).await;
    eventually("the password is valid", async || {
        (after.ask("AUTH rlk_old").await == "OK").then_some(())
    })
    .await;

    assert_eq!(before.reply().await, "closed");
    let stays_open = timeout(Duration::from_millis(1_500), after.reply()).await.is_err();
    assert!(stays_open);
    without_password.check("AUTH rlk_old => OK").await;
}

#[tokio::test]
async fn the_gateway_reads_its_token_file_again() {
    let (cluster, acl) = with_acl(&billing("rlk_old")).await;
    let (mut settings, file) = (settings(&cluster), acl.path().join("token"));
    std::fs::write(&file, "rlk_old\n").expect("written");
    let source = TokenSource::File { path: file.clone(), read: raftlock_server::read_text };
    settings.environment.auth_token = Some(AuthToken::new(source, false));
    let address = start(settings).await;
    let mut redis = Redis::connect(&address).await;
    redis.check("SET k v NX EX 600 => OK").await;
    std::fs::write(&file, "rlk_new\r\n").expect("written");
    write_acl(acl.path(), &billing("rlk_new"));
    until_rejected(&address, "rlk_old").await;
    assert_eq!(redis.eval(RELEASE, "1 k v").await, "1");
}

#[tokio::test]
async fn permissions_and_quotas_apply_to_each_clients_own_principal() {
    let table = |name| {
        principal(
            name,
            &format!("rlk_{name}"),
            &format!("lock = [\"{name}:*\", \"both\"]\nlocks = 2"),
        )
    };
    let (cluster, _acl) = with_acl(&(table("billing") + &table("shop"))).await;
    let address = start(settings(&cluster)).await;
    let (mut billing, mut shop) =
        (logged_in(&address, "rlk_billing").await, logged_in(&address, "rlk_shop").await);
    Redis::connect(&address).await.check("SET both v NX EX 600 => -NOAUTH").await;
    billing.check("SET both v NX EX 600 => OK\n SET billing:1 v NX EX 600 => OK\n SET billing:2 v NX EX 600 => -REFUSED").await;
    shop.check(
        "SET billing:3 v NX EX 600 => -NOPERM
        GET billing:1 => -NOPERM
        DELIFEQ billing:1 v => -NOPERM
        SET both v NX EX 600 => nil
        DEL both => -NOPERM
        EXPIRE both 900 => -NOPERM
        SELECT 1 => OK
        SET shop:1 v NX EX 600 => OK",
    )
    .await;
    billing.check("EXPIRE both 900 => 1\n DEL both billing:1 => 2").await;
}

#[tokio::test]
async fn concurrent_commands_keep_their_own_credentials_and_replies() {
    let (cluster, _acl) =
        with_acl(&(billing("rlk_all") + &principal("web", "rlk_web", "lock = [\"web:*\"]"))).await;
    let address = start(settings(&cluster)).await;
    let cases = [("rlk_all", "pay", "OK"), ("rlk_web", "pay", "-NOPERM"), ("rlk_web", "web", "OK")];
    let mut clients = Vec::new();
    for (password, prefix, expected) in cases.into_iter().cycle().take(120) {
        clients.push((logged_in(&address, password).await, prefix, expected));
    }
    // Together, the values exceed the servers' size limit for one request, so the gateway must
    // split its batches.
    let value = "v".repeat(3_000);
    for (at, (redis, prefix, _)) in clients.iter_mut().enumerate() {
        redis.write(&request(&["SET", &format!("{prefix}:{at}"), &value, "NX", "EX", "600"])).await;
    }
    for (redis, _, expected) in &mut clients {
        assert_starts(&redis.reply().await, expected);
    }
}

#[tokio::test]
async fn a_script_may_declare_a_key_that_it_cannot_read_if_it_never_uses_it() {
    let (cluster, _directory) = with_acl("[anonymous]\nlock = [\"mine/*\"]\n").await;
    let mut redis = Redis::connect(&start(settings(&cluster)).await).await;
    redis.check("SET mine/a me NX EX 600 => OK").await;

    let script = "return redis.call('exists', KEYS[tonumber(ARGV[1])])";
    assert_eq!(redis.eval(script, "2 mine/a theirs/b 1").await, "1");
    assert_starts(&redis.eval(script, "2 mine/a theirs/b 2").await, "-NOPERM");
}
