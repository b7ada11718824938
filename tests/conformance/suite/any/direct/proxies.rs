//! A busy client keeps working when a proxy retires its connections, as nginx does at each reload.

use std::sync::atomic::{AtomicBool, Ordering};

use raftlock_harness::http_proxy::HttpProxy;

use crate::conformance::driver::{Driver, SharedDriver, sdk};
use crate::support::Processes;

/// Makes one grant after another, so that the client's connection is never silent.
async fn make_grants(driver: &SharedDriver, is_done: &AtomicBool) {
    for number in 0.. {
        let id = format!("grant-{number}");
        let reply = driver.ask(&id, "lock busy").await;
        assert!(reply.starts_with("held"), "{reply}");
        assert_eq!(driver.ask(&id, "release").await, "released");

        if is_done.load(Ordering::SeqCst) {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_busy_client_reads_revokes_and_watches_after_a_proxy_reload() {
    let cluster = Processes::start(1, &[]).await;
    let other_client = sdk(&cluster).await;
    let theirs = other_client.lock("theirs").await.expect("free");
    let watched = other_client.lock("watched").await.expect("free");

    let proxy = HttpProxy::default();
    let mut driver = Driver::start(&proxy.listen(cluster.endpoints()).await).await;
    let token = driver.number("ours", "lock ours", "held").await;
    let driver = driver.share();

    let is_done = AtomicBool::new(false);
    let reload_and_call = async {
        for (id, command, expected) in [
            ("get", "get ours".to_owned(), format!("state 0 {token}")),
            ("holds", format!("holds ours {token}"), "holds true".to_owned()),
            (
                "revoke",
                format!("revoke theirs {} stuck", theirs.token()),
                "revocation true".to_owned(),
            ),
            ("watch", "watch watched".to_owned(), format!("state 0 {}", watched.token())),
        ] {
            proxy.reload();
            assert_eq!(driver.ask(id, &command).await, expected);
        }
        is_done.store(true, Ordering::SeqCst);
    };
    tokio::join!(make_grants(&driver, &is_done), reload_and_call);

    assert!(proxy.connections() > 1, "the reloads had no effect");
    assert_eq!(driver.ask("ours", "check").await, "valid");
    assert!(other_client.holds("ours", token.into()).await.expect("a response"));
}
