//! How clients handle expiring JWTs, the rotation of auth tokens and signing keys, and rejected auth
//! tokens.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use raftlock_harness::cluster::eventually;
use raftlock_harness::issuer::{ISSUER, SigningKey, claims, publish, unix_now};

use crate::conformance::driver::{Driver, sdk, waiters};
use crate::conformance::json::failures::are_renewed;
use crate::security::jwt::IssuerFiles;
use crate::security::jwt::rotation::TokenRotation;
use crate::support::Processes;
use crate::support::cli::{Done, Server, finish, raftlock, until};

/// The manual's steps. `tests/external/frameworks` runs them as root, for another user's service.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn rotating_an_auth_token_loses_no_lock() {
    let dir = tempfile::tempdir().expect("a directory");
    let [acl, token_file] = ["auth.toml", "app.token"].map(|name| dir.path().join(name));
    let replace = |path: &Path, text: &str| {
        fs::write(dir.path().join("new"), text).expect("written");
        fs::rename(dir.path().join("new"), path).expect("renamed");
    };
    let [old, new] = [(); 2].map(|()| finish(raftlock(["token", "app"])).exits(0));
    let accept = |tokens: &[&Done]| {
        let hashes =
            Vec::from_iter(tokens.iter().filter_map(|token| token.stderr.split('"').nth(1)));
        let anonymous = "[anonymous]\nobserve = true\nread = ['*']\n";
        replace(&acl, &format!("{anonymous}[app]\ntokens = {hashes:?}\nlock = ['*']\n"));
    };

    accept(&[&old]);
    replace(&token_file, &old.stdout);
    let server = Server::with(|serve| _ = serve.arg("--auth").arg(&acl));
    let is_accepted = |token: &Done| {
        let mut get = server.command(["get", "job"]);
        get.env("RAFTLOCK_AUTH_TOKEN", token.stdout.trim());
        finish(get).code == Some(0)
    };
    let mut driver =
        Driver::with(&server.address, &[("RAFTLOCK_AUTH_TOKEN_FILE", &token_file)]).await;
    let token = driver.number("job", "lock job ttl=10000", "held").await;

    accept(&[&old, &new]);
    until("the server accepts the new auth token", || is_accepted(&new));
    replace(&token_file, &new.stdout);
    accept(&[&new]);
    until("the server rejects the old auth token", || !is_accepted(&old));

    let held_ms = || server.run(["get", "job", "--json"]).json()["holders"][0]["held_ms"].as_u64();
    let rotated_ms = held_ms().expect("it is held");
    // A server may take five more seconds to close a stream with the old auth token.
    until("a whole TTL has passed", || held_ms().expect("it is held") > rotated_ms + 15_000);
    driver.still_holds(&[("job".to_owned(), token)]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn expiry_and_key_rotation_interrupt_no_lock_wait_or_watch() {
    let mut rotation = TokenRotation::start().await;
    let sdk = sdk(&rotation.cluster).await;
    let open = async {
        let mut clients = Vec::new();
        for (number, endpoints) in rotation.endpoint_choices().await.iter().enumerate() {
            let mut driver =
                Driver::with(endpoints, &[("RAFTLOCK_AUTH_TOKEN_FILE", &rotation.token_file)])
                    .await;
            let (own, busy) = (format!("own-{number}"), format!("busy-{number}"));
            let token = driver.number(&own, &format!("lock {own} ttl=10000"), "held").await;
            assert!(
                sdk.get(&own).await.expect("it serves").holders[0].owner.starts_with("payments/")
            );
            let blocker = sdk.lock(&busy).await.expect("free");
            driver.tell("wait", &format!("lock {busy}"));
            waiters(&rotation.cluster, 2 * number + 1).await;
            let second = tokio::spawn(sdk.lock(&busy).into_future());
            waiters(&rotation.cluster, 2 * number + 2).await;
            driver.tell("watch", &format!("watch {busy}"));
            driver.eventually_says("watch", &format!("state 2 {}", blocker.token())).await;
            clients.push((driver, (own, token), blocker, second));
        }
        clients
    };
    let clients = rotation.refreshing(open).await;

    rotation.expire_and_rotate().await;

    let check = async {
        let held: Vec<_> = clients.iter().map(|(_, held, ..)| held.clone()).collect();
        are_renewed(&sdk, &held).await;
        for (mut driver, held, blocker, second) in clients {
            driver.still_holds(&[held]).await;
            blocker.release().await.expect("released");
            let token = driver.token("wait", "held").await;
            assert!(!second.is_finished(), "the waiter lost its queue position");
            // This must be the very next line, which proves that the watch has reported no error
            // and no shorter queue meanwhile.
            driver.says("watch", &format!("state 1 {token}")).await;
            driver.end().await;
        }
    };
    rotation.refreshing(check).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn invalid_tokens_are_denied_with_their_cause() {
    let (key, untrusted) = (SigningKey::p256(), SigningKey::p256());
    let files = IssuerFiles::new(ISSUER, &[&key]);
    let (cluster, exp) = (files.start(1).await, unix_now() + 3_600);
    let header = serde_json::json!({ "alg": "ES256", "kid": key.id() });
    // This JWT is as large as those of Microsoft Entra ID. It must be rejected for its unknown
    // subject, not for its size.
    let mut large = claims(ISSUER, exp);
    (large["groups"], large["sub"]) = ("x".repeat(10_500).into(), "nobody".into());
    for (token, cause) in [
        (key.sign(&claims(ISSUER, unix_now() - 60)), "expired"),
        (untrusted.sign_with(&header, &claims(ISSUER, exp)), "signature is not valid"),
        (
            key.sign(&claims("https://other.example.com", exp)),
            "no keys for the auth token's issuer",
        ),
        (key.sign(&large), "matches no principal"),
    ] {
        let mut driver =
            Driver::configured(&cluster.endpoints(), &[("RAFTLOCK_AUTH_TOKEN", &token)]).await;
        let error = driver.ask("1", "lock job", "error denied").await;
        assert!(error.contains(cause) && !error.contains(&token), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_new_client_waits_for_a_key_that_is_not_in_the_file_yet() {
    let (old, new) = (SigningKey::p256(), SigningKey::p256());
    let files = IssuerFiles::new(ISSUER, &[&old]);
    let (cluster, token) = (files.start(1).await, new.sign(&claims(ISSUER, unix_now() + 3_600)));
    let mut driver =
        Driver::configured(&cluster.endpoints(), &[("RAFTLOCK_AUTH_TOKEN", &token)]).await;
    let publish_late = async {
        eventually("the client has tried", async || {
            cluster.log(0).contains("not in the JWKS file").then_some(())
        })
        .await;
        // Longer than a new client's connect timeout.
        tokio::time::sleep(std::time::Duration::from_secs(7)).await;
        publish(&files.jwks(), &[&old, &new]);
    };
    tokio::join!(driver.ask("1", "lock job", "held"), publish_late);
}

/// The client must check the size itself: the server's HTTP/2 library discards an oversized
/// request, so the server cannot return a helpful error.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn the_client_rejects_a_token_that_exceeds_the_header_limit() {
    let output =
        output_with("RAFTLOCK_AUTH_TOKEN", &"x".repeat(20_000), "is too long: 20000 bytes").await;
    assert!(!output.contains("xxxxxxxx"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn an_auth_token_in_place_of_a_file_name_is_not_printed() {
    // A JWT can be too long for a file name, which is a different error.
    for token in ["rlk_0a1b2c3d".to_owned(), format!("eyJ{}", "0a1b2c3d".repeat(100))] {
        let output = output_with("RAFTLOCK_AUTH_TOKEN_FILE", &token, "auth token file").await;
        assert!(!output.contains("0a1b2c3d"), "{output}");
    }
}

/// Requests a lock with this environment variable, waits for `cause`, and returns the driver's
/// stdout and stderr.
async fn output_with(variable: &str, value: &str, cause: &str) -> String {
    let files = IssuerFiles::new(ISSUER, &[&SigningKey::p256()]);
    let cluster = files.start(1).await;
    let output = File::create(files.path("output")).expect("a file");
    // `Driver` cannot be used here, because some drivers fail before they print `ready`.
    let mut command = Command::new("sh");
    command.args(["-c", &format!("exec {} 2>&1", std::env::var("DRIVER").expect("a driver"))]);
    command.env("RAFTLOCK_ENDPOINTS", cluster.endpoints()).env(variable, value);
    let mut driver = command.stdin(Stdio::piped()).stdout(output).spawn().expect("it starts");
    let _ = writeln!(driver.stdin.as_mut().expect("piped"), "1 lock job");
    let read = || std::fs::read_to_string(files.path("output")).expect("a file");
    eventually("the error names the cause", async || read().contains(cause).then_some(())).await;
    driver.wait().expect("it exits when its stdin closes");
    read()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn certificates_and_auth_tokens_get_their_permissions_and_rate_limits() {
    let dir = tempfile::tempdir().expect("a directory");
    let (acl, token_file) = (dir.path().join("auth.toml"), dir.path().join("token"));
    let (token, hash) = raftlock_server::auth::new_token();
    let permissions = "lock = [\"lock-*\"]\nrate = 5";
    std::fs::write(
        &acl,
        format!("[client]\n{permissions}\n[script]\ntokens = [\"{hash}\"]\n{permissions}\n"),
    )
    .expect("written");
    std::fs::write(&token_file, format!("\u{feff}{token}\r\n")).expect("written");
    let cluster = Processes::start_with_tls(1, &[&format!("--auth={}", acl.display())]).await;
    let (certificate, ca) = (cluster.tls("client"), cluster.ca_only());
    let by_token = [("RAFTLOCK_TLS", ca.path()), ("RAFTLOCK_AUTH_TOKEN_FILE", &token_file)];
    for credentials in [&[("RAFTLOCK_TLS", &*certificate)][..], &by_token] {
        let mut driver = Driver::with(&cluster.endpoints(), credentials).await;
        driver.hold(10, "ttl=600000").await;
        driver.ask("1", "lock foreign", "error denied").await;
        driver.end().await;
    }
    Driver::with(&cluster.endpoints(), &by_token[..1])
        .await
        .ask("1", "lock lock-1", "error denied")
        .await;

    // The client must not send its auth token to a server whose certificate is signed by an
    // untrusted CA.
    cluster.certify("other");
    std::fs::copy(cluster.tls("other/client/ca.crt"), ca.path().join("ca.crt")).expect("copied");
    Driver::with(&cluster.endpoints(), &by_token).await.ask("1", "lock lock-1", "error").await;
}
