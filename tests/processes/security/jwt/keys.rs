//! JWKS files that are missing, invalid or replaced.

use std::time::Duration;

use raftlock_harness::cluster::eventually;
use raftlock_harness::issuer::{AUDIENCE, ISSUER, SigningKey, claims, publish, replace_file};
use serde_json::json;
use tonic::Code;

use super::{IssuerFiles, connect, get, lasting_token, metric, reloading, verifications};
use crate::support::cli::{Running, finish, raftlock};

const RELOAD_FAILED: &str = "raftlock_reload_failed{file=\"jwks\"}";

#[tokio::test(flavor = "multi_thread")]
async fn a_server_starts_without_a_jwks_file_and_keeps_its_keys_if_the_file_becomes_invalid() {
    let (key, next) = (SigningKey::rsa(), SigningKey::p256());
    let files = IssuerFiles::new(ISSUER, &[]);
    std::fs::remove_file(files.jwks()).expect("removed");
    let cluster = files.start(1).await;
    let address = cluster.endpoints();
    let rejection =
        get(&mut connect(&address, &lasting_token(&key)).await, "job").await.expect_err("no keys");
    assert_eq!(rejection.code(), Code::Unavailable, "another server may have them: {rejection}");
    assert!(rejection.message().contains("failed to load the JWKS file"), "{rejection}");
    assert_eq!(metric(&cluster, 0, RELOAD_FAILED).await, 1);

    publish(&files.jwks(), &[&key]);
    let mut client = connect(&address, &lasting_token(&key)).await;
    reloading(async || get(&mut client, "job").await)
        .await
        .expect("the unknown key causes a reload");
    assert_eq!(metric(&cluster, 0, RELOAD_FAILED).await, 0);

    replace_file(&files.jwks(), "{\"keys\": [");
    eventually("the alert fires", async || {
        (metric(&cluster, 0, RELOAD_FAILED).await == 1).then_some(())
    })
    .await;
    eventually("it is logged", async || {
        cluster.log(0).contains("the previous keys stay in use").then_some(())
    })
    .await;
    get(&mut client, "job").await.expect("a cached token");
    let uncached = key.sign(&claims(ISSUER, u32::MAX.into()));
    get(&mut connect(&address, &uncached).await, "job")
        .await
        .expect("a new token of the previous key");

    publish(&files.jwks(), &[&key, &next]);
    let mut client = connect(&address, &lasting_token(&next)).await;
    reloading(async || get(&mut client, "job").await).await.expect("the next key");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_is_verified_once_for_all_calls_and_connections() {
    let key = SigningKey::rsa();
    let files = IssuerFiles::new(ISSUER, &[&key]);
    let (cluster, token) = (files.start(1).await, lasting_token(&key));
    for _ in 0..3 {
        let mut client = connect(&cluster.endpoints(), &token).await;
        for _ in 0..10 {
            get(&mut client, "job").await.expect("accepted");
        }
    }
    assert_eq!(verifications(&cluster).await, 1);
}

#[test]
fn check_validates_jwks_files_and_names_the_issuers_of_an_acl_file() {
    let key = SigningKey::p256();
    let files = IssuerFiles::new(ISSUER, &[&key]);
    let check = |name: &str| finish(raftlock(["check".into(), files.path(name)]));
    check("auth.toml").exits(0).complains(&[&format!("--jwks {ISSUER}=FILE")]);

    let symmetric = json!({ "kty": "oct", "k": "c2VjcmV0" });
    replace_file(
        &files.jwks(),
        &format!("\u{feff}{}\r\n", json!({ "keys": [key.jwk(), symmetric] })),
    );
    let checked = check("jwks.json").exits(0).complains(&["key 2 is a symmetric key"]);
    assert!(checked.stdout.contains("valid JWKS file (signing keys: 1)"), "{}", checked.stdout);
    replace_file(&files.jwks(), &json!({ "keys": [{ "kid": 1 }, key.jwk()] }).to_string());
    check("jwks.json").exits(0).complains(&["warning: key 1 is malformed"]);
    replace_file(&files.jwks(), "{\"keys\": []}");
    check("jwks.json").exits(2).complains(&["no usable signing key"]);
    replace_file(&files.jwks(), "// our keys\n{\"keys\": []}");
    check("jwks.json").exits(2).complains(&["line 1", "invalid JSON"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wildcard_subject_grants_nothing_and_gets_a_warning() {
    let key = SigningKey::p256();
    let files = IssuerFiles::new(ISSUER, &[&key]);
    let rule = format!("jwt = [{{ issuer = '{ISSUER}', audience = '{AUDIENCE}', subject = '*' }}]");
    replace_file(
        &files.path("auth.toml"),
        &format!("[anonymous]\nobserve = true\n[all]\nlock = ['*']\n{rule}"),
    );
    let warning = "`*` is not a wildcard here";
    finish(raftlock(["check".into(), files.path("auth.toml")]))
        .exits(0)
        .complains(&["[all] subject", warning]);
    let cluster = files.start(1).await;
    eventually("the server warns", async || cluster.log(0).contains(warning).then_some(())).await;
    let rejection =
        get(&mut connect(&cluster.endpoints(), &lasting_token(&key)).await, "job").await;
    assert_eq!(rejection.expect_err("no principal matches").code(), Code::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread")]
async fn elect_waits_for_a_key_that_is_not_in_the_file_yet() {
    let (old, new) = (SigningKey::p256(), SigningKey::p256());
    let files = IssuerFiles::new(ISSUER, &[&old]);
    let cluster = files.start(1).await;
    let mut elect =
        raftlock(["elect", "job", "--endpoints", &cluster.endpoints(), "--", "echo", "elected"]);
    elect.env("RAFTLOCK_AUTH_TOKEN", lasting_token(&new));
    let elect = Running::printing(elect);
    // Wait longer than any timeout for a client's first connection, to prove that `elect`
    // keeps retrying.
    tokio::time::sleep(Duration::from_secs(12)).await;
    cluster.until_logged("is not in the JWKS file").await;
    publish(&files.jwks(), &[&old, &new]);
    elect.line(|line| (line == "elected").then_some(()));
}
