//! Tests of JWT authentication, with a wall clock that the tests set and with paused timers.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use raftlock_harness::issuer::{
    AUDIENCE, ISSUER, SigningKey, acl_rule, claims, publish, replace_file,
};
use raftlock_proto::v1::LockResponse;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::jwt::cache::JwtCache;
use super::jwt::unknown_keys::NEW_KEY_GRACE;
use super::jwt::{CLOCK_SKEW_MAX, GRACE};
use super::{AccessDenied, Acl, Requester};
use crate::config::{Config, IssuerKeys};
use crate::net::RemoteEnd;
use crate::system::clock::Clock;
use crate::system::mutex::lock;
use crate::system::reloader::{FileState, READ_INTERVAL};

const START: u64 = 1_800_000_000;
const EXP: u64 = START + 600;

#[derive(Debug)]
struct SettableClock(AtomicU64);

impl Clock for SettableClock {
    fn monotonic(&self) -> Duration {
        Duration::ZERO
    }

    fn unix_seconds(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

struct Verifying {
    acl: Arc<Acl>,
    clock: Arc<SettableClock>,
    jwks: PathBuf,
    _directory: tempfile::TempDir,
}

impl Verifying {
    fn with(keys: &[&SigningKey]) -> Verifying {
        let directory = tempfile::tempdir().expect("a directory");
        let (acl_path, jwks) =
            (directory.path().join("auth.toml"), directory.path().join("jwks.json"));
        replace_file(&acl_path, &format!("[payments]\n{}\nlock = ['*']", acl_rule(ISSUER)));
        publish(&jwks, keys);
        let issuers = vec![IssuerKeys { issuer: ISSUER.to_owned(), file: jwks.clone() }];
        let config = Config { auth: Some(acl_path), jwks: issuers, ..Config::new("n1", "data") };
        let clock = Arc::new(SettableClock(AtomicU64::new(START)));
        let acl = Acl::open(&config, clock.clone()).expect("valid").expect("an ACL file");
        for reloader in acl.jwts.reloaders() {
            tokio::spawn(reloader.clone().run(true));
        }
        let swept = acl.clone();
        tokio::spawn(async move { swept.jwts.forget_expired().await });
        Verifying { acl, clock, jwks, _directory: directory }
    }

    fn set_time(&self, seconds: u64) {
        self.clock.0.store(seconds, Ordering::Relaxed);
    }

    fn identify(&self, token: &str) -> Result<Requester, AccessDenied> {
        Requester::identify(
            &self.acl,
            RemoteEnd::default(),
            Some(format!("Bearer {token}").as_bytes()),
        )
    }

    async fn identify_after_reload(&self, token: &str) -> Result<Requester, AccessDenied> {
        let header = format!("Bearer {token}");
        Requester::identify_after_reload(
            &self.acl,
            RemoteEnd::default(),
            Some(header.as_bytes()),
            ISSUER,
        )
        .await
    }

    fn rejection(&self, token: &str) -> AccessDenied {
        self.identify(token).err().expect("the token is rejected")
    }

    fn cached(&self) -> usize {
        lock(&self.acl.jwts.cache).count()
    }
}

fn claims_with(claim: &str, value: impl Into<Value>) -> Value {
    let mut claims = claims(ISSUER, EXP);
    claims[claim] = value.into();
    claims
}

#[tokio::test(start_paused = true)]
async fn each_key_type_works_with_or_without_a_key_id_and_is_verified_once() {
    let keys = [SigningKey::rsa(), SigningKey::p256(), SigningKey::p256(), SigningKey::ed25519()];
    let server = Verifying::with(&keys.each_ref());
    for key in &keys {
        let without_id =
            key.sign_with(&json!({ "alg": key.jwk()["alg"] }), &claims_with("aud", AUDIENCE));
        for token in [key.sign(&claims(ISSUER, EXP)), without_id] {
            (0..3).for_each(|_| assert!(server.identify(&token).is_ok()));
        }
    }
    assert_eq!(server.acl.jwts.verifications(), 8);
}

#[tokio::test(start_paused = true)]
async fn the_error_for_an_expired_token_is_retryable_only_during_the_grace_period() {
    let key = SigningKey::ed25519();
    let (server, token) = (Verifying::with(&[&key]), key.sign(&claims(ISSUER, EXP)));
    server.set_time(EXP - 1);
    let open = server.identify(&token).expect("valid");
    assert_eq!(open.expired().now_or_never(), None);
    server.set_time(EXP);
    assert!(matches!(server.rejection(&token), AccessDenied::Expiring(_)));
    server.set_time(EXP + GRACE.as_secs());
    assert!(
        matches!(server.rejection(&token), AccessDenied::Expired(why) if why.contains("expired 5s ago"))
    );
    assert!(
        matches!(open.access(), Err(AccessDenied::Expiring(_))),
        "never final for an open stream"
    );

    assert_eq!(open.expelled().now_or_never(), None, "an admitted call may finish");
    let mut response = LockResponse { holder: "ann".to_owned(), ..Default::default() };
    open.redact("job", &mut response);
    assert_eq!(response.holder, "ann");
}

#[tokio::test(start_paused = true)]
async fn an_open_stream_notices_a_jump_of_the_wall_clock() {
    let key = SigningKey::ed25519();
    let server = Verifying::with(&[&key]);
    let open = server.identify(&key.sign(&claims(ISSUER, EXP))).expect("valid");
    let began = Instant::now();
    tokio::join!(open.expired(), async {
        sleep(Duration::from_secs(1)).await;
        server.set_time(EXP);
    });
    assert!(began.elapsed() < Duration::from_secs(10));
}

#[tokio::test(start_paused = true)]
async fn extreme_times_are_compared_without_overflow() {
    let key = SigningKey::ed25519();
    let server = Verifying::with(&[&key]);
    let identify = |claim, value: f64| server.identify(&key.sign(&claims_with(claim, value)));
    assert_eq!(identify("exp", 1e300).expect("valid").expired().now_or_never(), None);
    assert!(matches!(identify("exp", -1e300), Err(AccessDenied::Expired(_))));
    let skewed = (START + CLOCK_SKEW_MAX.as_secs()) as f64;
    assert!(identify("nbf", skewed).is_ok());
    assert!(identify("nbf", skewed + 1.0).is_err() && identify("nbf", 1e300).is_err());
}

#[tokio::test(start_paused = true)]
async fn key_rotation_invalidates_a_token_only_when_its_own_key_is_removed() {
    let (old, new) = (SigningKey::ed25519(), SigningKey::ed25519());
    let (server, token) = (Verifying::with(&[&old]), old.sign(&claims(ISSUER, EXP)));
    let open = server.identify(&token).expect("valid");
    publish(&server.jwks, &[&new, &old]);
    sleep(2 * READ_INTERVAL).await;
    assert!(open.access().is_ok() && server.identify(&token).is_ok());
    assert_eq!(server.acl.jwts.verifications(), 1);

    publish(&server.jwks, &[&new]);
    assert!(open.expired().await.to_string().contains("key was removed"));
    assert!(matches!(server.rejection(&token), AccessDenied::Expiring(_)));
    sleep(GRACE).await;
    assert!(matches!(server.rejection(&token), AccessDenied::Expired(_)));
    sleep(2 * READ_INTERVAL).await;
    let rejection = server.identify_after_reload(&token).await.err();
    assert!(matches!(rejection, Some(AccessDenied::UnknownKey { .. })), "a retired key is not new");

    publish(&server.jwks, &[&old]);
    assert!(server.identify_after_reload(&token).await.is_ok(), "a key can be added again");
}

#[tokio::test(start_paused = true)]
async fn reloads_for_unknown_keys_are_shared_and_rate_limited_but_still_find_a_new_key() {
    let [old, new, unknown] = [(); 3].map(|()| SigningKey::ed25519());
    let (server, began) = (Verifying::with(&[&old]), Instant::now());
    let forged = unknown.sign(&claims(ISSUER, EXP));
    for _ in 0..3 {
        let results = join_all((0..100).map(|_| server.identify_after_reload(&forged))).await;
        assert!(results.iter().all(|result| matches!(result, Err(AccessDenied::NewKey(_)))));
    }
    publish(&server.jwks, &[&old, &new]);
    assert!(server.identify_after_reload(&new.sign(&claims(ISSUER, EXP))).await.is_ok());
    let elapsed = began.elapsed();
    assert!(
        (600..1_000).contains(&elapsed.as_millis()),
        "four reads and three pauses took {elapsed:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn acl_file_changes_apply_to_cached_tokens() {
    let key = SigningKey::ed25519();
    let (server, token) =
        (Verifying::with(&[&key]), key.sign(&claims_with("aud", [AUDIENCE, "other"])));
    let open = server.identify(&token).expect("valid");
    let rule = acl_rule(ISSUER);
    server.acl.replace(&format!("[renamed]\n{rule}"));
    assert!(server.identify(&token).is_ok_and(|it| it.access().is_ok_and(|it| !it.may_read(None))));
    assert_eq!(server.acl.jwts.verifications(), 1);

    server.acl.replace(&format!("[a]\n{rule}\n[b]\n{}", rule.replace(AUDIENCE, "other")));
    assert!(server.rejection(&token).to_string().contains("both [a] and [b]"));
    server.acl.replace("[anonymous]\nlock = ['*']");
    assert!(matches!(open.expelled().now_or_never(), Some(AccessDenied::Unknown(_))));
}

#[tokio::test(start_paused = true)]
async fn rejected_and_expired_tokens_are_not_kept_in_the_cache() {
    let key = SigningKey::ed25519();
    let server = Verifying::with(&[&key]);
    for claims in
        [claims_with("sub", "nobody"), claims(ISSUER, START), claims_with("exp", Value::Null)]
    {
        server.rejection(&key.sign(&claims));
    }
    assert_eq!(server.cached(), 0);
    assert!(server.identify(&key.sign(&claims(ISSUER, EXP))).is_ok());
    sleep(2 * READ_INTERVAL).await;
    assert_eq!(server.cached(), 1);
    server.set_time(EXP);
    sleep(2 * READ_INTERVAL).await;
    assert_eq!(server.cached(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_principal_with_many_tokens_evicts_only_its_own() {
    let key = SigningKey::ed25519();
    let requester =
        Verifying::with(&[&key]).identify(&key.sign(&claims(ISSUER, EXP))).expect("valid");
    let (token, mut cache) = (requester.jwt().expect("a JWT"), JwtCache::new(8));
    for number in 0..200 {
        let principal = if [0, 1, 100].contains(&number) { "quiet" } else { "noisy" };
        cache.insert([number; 32], token.clone(), principal);
    }
    assert_eq!(cache.count(), 8);
    assert!([0, 1, 100, 199].iter().all(|number| cache.get(&[*number; 32]).is_some()));
}

#[tokio::test(start_paused = true)]
async fn a_new_key_causes_a_reload_even_if_the_token_has_no_key_id() {
    let (old, new) = (SigningKey::ed25519(), SigningKey::ed25519());
    let server = Verifying::with(&[&old]);
    let token = new.sign_with(&json!({ "alg": "EdDSA" }), &claims(ISSUER, EXP));
    publish(&server.jwks, &[&old, &new]);
    assert!(matches!(server.rejection(&token), AccessDenied::UnknownKey { .. }));
    assert!(server.identify_after_reload(&token).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn an_unknown_key_id_is_retryable_for_two_minutes_but_a_bad_signature_is_final() {
    let (trusted, unknown) = (SigningKey::ed25519(), SigningKey::ed25519());
    let server = Verifying::with(&[&trusted]);
    let reason = async |token: &str| {
        server.identify_after_reload(token).await.err().expect("rejected").reason()
    };
    let forged =
        unknown.sign_with(&json!({ "alg": "EdDSA", "kid": trusted.id() }), &claims(ISSUER, EXP));
    assert_eq!(reason(&forged).await, "UNAUTHENTICATED");

    sleep(2 * NEW_KEY_GRACE).await;
    let token = unknown.sign(&claims(ISSUER, EXP));
    assert_eq!(reason(&token).await, "NOT_SERVING");
    sleep(NEW_KEY_GRACE - Duration::from_secs(2)).await;
    assert_eq!(reason(&token).await, "NOT_SERVING");
    sleep(Duration::from_secs(2)).await;
    assert_eq!(reason(&token).await, "UNAUTHENTICATED");
}

#[tokio::test(start_paused = true)]
async fn a_malformed_key_raises_the_alert_and_does_not_block_a_rotation() {
    let [retired, damaged, new] = [(); 3].map(|()| SigningKey::ed25519());
    let server = Verifying::with(&[&retired, &damaged]);
    let mut malformed = damaged.jwk();
    malformed["x"] = "truncated".into();
    replace_file(&server.jwks, &json!({ "keys": [malformed, new.jwk()] }).to_string());
    sleep(4 * READ_INTERVAL).await;
    let is_accepted = |key: &SigningKey| server.identify(&key.sign(&claims(ISSUER, EXP))).is_ok();
    assert_eq!([&retired, &damaged, &new].map(is_accepted), [false, true, true]);
    let jwks = server.acl.jwts.reloaders().next().expect("an issuer");
    assert_eq!(jwks.state(), FileState::Invalid { prevents_start: false });

    publish(&server.jwks, &[&new]);
    sleep(2 * READ_INTERVAL).await;
    assert!(!is_accepted(&damaged));
    assert_eq!(jwks.state(), FileState::Valid);
}
