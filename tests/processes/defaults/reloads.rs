//! An authentication error names a failed reload of the client's credentials.

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use raftlock_harness::cluster::{PATIENCE, eventually};

use crate::security::tls::{TestCa, cert_dir};
use crate::support::cli::{Running, Server, finish, raftlock};

#[test]
fn run_names_the_auth_token_file_when_it_loses_its_lock() {
    let dir = tempfile::tempdir().unwrap();
    let [acl, token_file] = ["auth.toml", "app.token"].map(|name| dir.path().join(name));
    let token = finish(raftlock(["token", "app"])).exits(0);
    let anonymous = "[anonymous]\nobserve = true\n";
    fs::write(&acl, format!("{anonymous}{}lock = ['*']\n", token.stderr)).unwrap();
    fs::write(&token_file, token.stdout).unwrap();
    let mut server = Server::with(|serve| _ = serve.arg("--auth").arg(&acl));

    let mut run = server.command(["run", "job", "--ttl=10s", "sh", "-c", "echo started >&2; cat"]);
    run.env("RAFTLOCK_AUTH_TOKEN_FILE", &token_file).stdin(Stdio::piped());
    let mut run = Running::start(run);
    run.line(|line| (line == "started").then_some(()));

    fs::remove_file(&token_file).unwrap();
    fs::write(&acl, anonymous).unwrap();
    server.stop(libc::SIGTERM);
    server.start_with(|serve| _ = serve.arg("--auth").arg(&acl));

    assert_eq!(run.wait().code(), Some(76));
    let errors = run.rest();
    assert!(errors.contains("cannot read auth token file"), "{errors}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_certificate_names_the_failed_reload() {
    let dir = tempfile::tempdir().unwrap();
    let (ca, retired) = (TestCa::new("ours"), TestCa::new("retired"));
    let server = Server::with_tls(&cert_dir(dir.path(), "server", &ca.pem, &ca.certify(|_| {})));
    let own = cert_dir(dir.path(), "client", &ca.pem, &retired.certify(|_| {}));
    let client = raftlock::Client::builder().endpoints([&server.address]).tls(&own);
    let client = client.lazy().unwrap();

    fs::write(own.join("tls.key"), "").unwrap();
    let error = eventually("the client has tried to reload", async || {
        let error = client.get("job").await.unwrap_err().to_string();
        error.contains("cannot reload the certificates").then_some(error)
    });
    let error = error.await;
    assert!(error.contains("rejected our certificate") && error.contains("tls.key"), "{error}");
}

/// The file may be half written.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_auth_token_file_is_named_and_read_again() {
    let dir = tempfile::tempdir().unwrap();
    let [acl, token_file] = ["auth.toml", "app.token"].map(|name| dir.path().join(name));
    let token = finish(raftlock(["token", "app"])).exits(0);
    fs::write(&acl, format!("[anonymous]\nobserve = true\n{}lock = ['*']\n", token.stderr))
        .unwrap();
    let server = Server::with(|serve| _ = serve.arg("--auth").arg(&acl));

    fs::write(&token_file, "\n").unwrap();
    let client = raftlock::Client::builder().endpoints([&server.address]);
    let client = client.auth_token_file(&token_file).lazy().unwrap();
    let error = client.lock("job").wait(Duration::from_secs(1)).await.unwrap_err();
    assert!(error.to_string().contains("the auth token file is empty"), "{error}");
    assert!(error.is_retryable());

    fs::write(&token_file, token.stdout).unwrap();
    assert!(client.lock("job").wait(PATIENCE).await.unwrap().is_held());
}
