//! JWTs that a server must reject, and what it logs about them.

use std::io::ErrorKind;
use std::net::TcpListener;

use raftlock_harness::cluster::eventually;
use raftlock_harness::issuer::{ISSUER, SigningKey, claims, publish, unix_now};
use raftlock_proto::v1::ListLocksRequest;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;

use super::{IssuerFiles, connect, get, lasting_token, reloading};
use crate::support::cli::{finish, raftlock};

const OTHER_ISSUER: &str = "https://other.example.com";

/// Invalid JWTs, each with a substring of the expected error. The server trusts `key` for
/// [`ISSUER`], and `foreign` for [`OTHER_ISSUER`].
fn invalid_tokens(
    key: &SigningKey,
    foreign: &SigningKey,
    url: &str,
) -> Vec<(String, &'static str)> {
    let (valid, untrusted) = (claims(ISSUER, unix_now() + 3_600), SigningKey::rsa());
    let with = |claim: &str, value: Value| {
        let mut claims = valid.clone();
        claims[claim] = value;
        claims.as_object_mut().expect("an object").retain(|_, value| !value.is_null());
        key.sign(&claims)
    };
    let header = |algorithm: &str| json!({ "alg": algorithm, "kid": key.id() });
    let bringing = |field: &str, value: Value| {
        untrusted.sign_with(&json!({ "alg": "RS256", "kid": untrusted.id(), field: value }), &valid)
    };
    let (good, other) = (key.sign(&valid), with("sub", json!("nobody")));
    let spliced = format!(
        "{}.{}",
        good.rsplit_once('.').expect("a JWT").0,
        other.rsplit_once('.').expect("a JWT").1
    );
    vec![
        (with("exp", Value::Null), "no `exp` claim"),
        (with("exp", json!(unix_now() - 60)), "the auth token expired"),
        (with("exp", json!("never")), "not a valid JWT"),
        (with("nbf", json!(unix_now() + 3_000)), "not valid yet"),
        (with("aud", Value::Null), "no `aud` claim"),
        (with("aud", json!("vault")), "matches no principal"),
        (with("aud", json!(vec!["raftlock"; 33])), "33 audiences"),
        (with("sub", json!("nobody\nINFO forged line")), "subject \"nobody\\nINFO"),
        (with("iss", json!("https://unknown.example.com")), "no keys for the auth token's issuer"),
        (key.sign_with(&header("none"), &valid), "unsigned"),
        (key.sign_with(&header("HS256"), &valid), "symmetric algorithm"),
        (key.sign_with(&header("RS384"), &valid), "not its key's algorithm"),
        (key.sign_with(&header("PS256"), &valid), "not its key's algorithm"),
        (key.sign_with(&json!({ "alg": "RS256", "crit": ["unknown"] }), &valid), "not a valid JWT"),
        (spliced, "signature is not valid"),
        (foreign.sign(&valid), "is not in the JWKS file"),
        (foreign.sign_with(&header("RS256"), &valid), "signature is not valid"),
        (foreign.sign_with(&json!({ "alg": "RS256" }), &valid), "signature is not valid"),
        (foreign.sign(&claims(OTHER_ISSUER, unix_now() + 3_600)), "matches no principal"),
        (bringing("jwk", untrusted.jwk()), "is not in the JWKS file"),
        (bringing("jku", json!(url)), "is not in the JWKS file"),
        (bringing("x5u", json!(url)), "is not in the JWKS file"),
        (
            untrusted.sign_with(&json!({ "alg": "RS256", "jwk": untrusted.jwk() }), &valid),
            "signature is not valid",
        ),
        ("not.a.token".to_owned(), "not a valid JWT"),
    ]
}

/// The HTTP/1.1 response to a JSON call.
async fn get_as_json(address: &str, token: &str) -> String {
    let body = r#"{"resourceId":"job"}"#;
    let request = format!(
        "POST /raftlock.v1.RaftLock/GetLock HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\nauthorization: Bearer {token}\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let (mut stream, mut response) =
        (TcpStream::connect(address).await.expect("it listens"), String::new());
    stream.write_all(request.as_bytes()).await.expect("it reads");
    stream.read_to_string(&mut response).await.expect("it responds");
    response
}

fn assert_not_logged(log: &str, token: &str) {
    for part in token.split('.').skip(1).filter(|part| part.len() >= 20) {
        let line = log.lines().find(|line| line.contains(&part[part.len() - 20..]));
        assert_eq!(line, None, "a token is in the log");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_tokens_are_rejected_with_their_cause_and_no_token_is_logged() {
    let (key, foreign) = (SigningKey::rsa(), SigningKey::rsa());
    let files = IssuerFiles::new(ISSUER, &[&key]);
    publish(&files.path("other.json"), &[&foreign]);
    let mut cluster = files.servers(1);
    let server = &mut cluster.servers[0];
    server.args.push(format!("--jwks={OTHER_ISSUER}={}", files.path("other.json").display()));
    cluster.spawn_with(0, |serve| {
        serve.env("RAFTLOCK_LOG", "trace,openraft=warn");
    });
    cluster.ready().await;

    let (address, bait) =
        (cluster.endpoints(), TcpListener::bind("127.0.0.1:0").expect("a free port"));
    let invalid = invalid_tokens(
        &key,
        &foreign,
        &format!("http://{}/keys", bait.local_addr().expect("bound")),
    );
    for (token, cause) in &invalid {
        let rejection = reloading(async || get(&mut connect(&address, token).await, "job").await)
            .await
            .expect_err(cause);
        // An unknown key ID may belong to a key that has not reached the JWKS file yet, so that
        // error is retryable.
        let may_be_new = *cause == "is not in the JWKS file";
        let (code, status) =
            if may_be_new { (Code::Unavailable, 503) } else { (Code::Unauthenticated, 401) };
        assert_eq!(rejection.code(), code, "{cause}: {rejection}");
        assert!(rejection.message().contains(cause), "{cause}: {rejection}");
        let response = reloading(async || get_as_json(&address, token).await).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{cause}: {response}");
        assert_not_logged(&response, token);
    }
    bait.set_nonblocking(true).expect("a socket");
    assert_eq!(bait.accept().expect_err("no URL was fetched").kind(), ErrorKind::WouldBlock);

    let valid = lasting_token(&key);
    assert!(get_as_json(&address, &valid).await.starts_with("HTTP/1.1 200"));
    let padded = |bytes| {
        let mut claims = claims(ISSUER, unix_now() + 3_600);
        claims["groups"] = "x".repeat(bytes).into();
        key.sign(&claims)
    };
    let (with_200_groups, oversized) = (padded(10_500), padded(11_300));
    get(&mut connect(&address, &with_200_groups).await, "job")
        .await
        .expect("as large as Entra ID's tokens");
    assert!(get_as_json(&address, &with_200_groups).await.starts_with("HTTP/1.1 200"));
    assert!(get_as_json(&address, &oversized).await.contains("the limit is 15360"));
    // Go and Node.js clients do not mark the `authorization` header as sensitive. It must not
    // appear in the log even then.
    let mut plain = tonic::Request::new(ListLocksRequest::default());
    plain.metadata_mut().insert("authorization", format!("Bearer {valid}").parse().expect("ASCII"));
    let channel = cluster.channel(0).await.expect("it serves");
    RaftLockClient::new(channel).list_locks(plain).await.expect("accepted");
    let mut run = raftlock(["run", "job", "--endpoints", &address, "--", "true"]);
    run.env("RAFTLOCK_AUTH_TOKEN", &valid).env("RAFTLOCK_LOG", "trace");
    assert_not_logged(&finish(run).exits(0).stderr, &valid);

    assert_eq!(cluster.terminate(0).await, Some(0));
    let has_all =
        |log: &String| log.contains("TRACE") && log.contains("h2::") && log.contains("refused");
    let log =
        eventually("the log has trace lines", async || Some(cluster.log(0)).filter(has_all)).await;
    invalid
        .iter()
        .map(|(token, _)| token)
        .chain([&valid])
        .for_each(|token| assert_not_logged(&log, token));
}
