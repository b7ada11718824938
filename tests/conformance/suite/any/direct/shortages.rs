//! How a client behaves while its application is out of threads or file descriptors, and
//! afterwards. The application is the driver: the process that wraps the client under test.
//!
//! The thread shortage is injected into libc with `LD_PRELOAD`. Go starts its threads without libc,
//! so it is unaffected. At a real thread limit, the Go runtime exits the process.

use std::path::PathBuf;
use std::process::Command;

use raftlock_harness::cluster::soon;
use raftlock_harness::proxy::Proxy;
use tempfile::TempDir;

use crate::conformance::driver::{Driver, sdk};
use crate::conformance::json::failures::are_renewed;
use crate::conformance::json::losses::successors;
use crate::support::Processes;

/// The driver must report a loss before the next grant. The Rust and Python clients expire this
/// lease only 50 ms before the cluster does, which is too tight for a test. So `delay` makes the
/// cluster wait another 2 s before it grants the expired lock again.
const LEASE: &str = "ttl=5000 delay=2000";

#[derive(Clone, Copy, PartialEq)]
enum Resource {
    Threads,
    Descriptors,
}

/// Deprives a driver of one resource. This needs no support from the driver, so it works with the
/// driver of any release.
struct Shortage {
    resource: Resource,
    pid: u32,
    directory: TempDir,
}

impl Shortage {
    /// Starts a driver, without beginning the shortage.
    ///
    /// For a thread shortage, the endpoints use `localhost`, so that the test covers DNS lookups,
    /// which need a thread. For a descriptor shortage, they use an IP address: the resolver could
    /// not open `/etc/hosts`, and would query a real name server.
    async fn start_driver(resource: Resource, endpoints: &str) -> (Shortage, Driver) {
        let mut shortage =
            Shortage { resource, pid: 0, directory: TempDir::new().expect("a directory") };
        let (source, library) = (shortage.file("no_threads.c"), shortage.file("no_threads.so"));
        std::fs::write(&source, include_str!("no_threads.c")).expect("written");
        let compiled =
            Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
        assert!(compiled.expect("cc starts").success());
        let marker = shortage.file("marker");
        let variables = [("LD_PRELOAD", library.as_path()), ("NO_THREADS", marker.as_path())];
        let host = if resource == Resource::Threads { "localhost" } else { "127.0.0.1" };
        let driver = Driver::with(&endpoints.replace("127.0.0.1", host), &variables).await;
        shortage.pid = driver.pid();
        (shortage, driver)
    }

    fn begin(&self) {
        match self.resource {
            Resource::Threads => std::fs::write(self.file("marker"), "").expect("written"),
            // The limit allows only stdin, stdout and stderr, so the client cannot even reuse a
            // descriptor that it closes.
            Resource::Descriptors => self.limit_descriptors(3),
        }
    }

    fn end(&self) {
        match self.resource {
            Resource::Threads => std::fs::remove_file(self.file("marker")).expect("removed"),
            Resource::Descriptors => self.limit_descriptors(1024),
        }
    }

    fn limit_descriptors(&self, count: u32) {
        let arguments = [format!("--pid={}", self.pid), format!("--nofile={count}:")];
        assert!(
            Command::new("prlimit").args(arguments).status().expect("prlimit starts").success()
        );
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}

/// Retries until an acquire succeeds, because the client may still be backing off after its
/// last failure.
async fn works_again(driver: &mut Driver) {
    let acquired =
        async { while !driver.ask("again", "lock again", "").await.starts_with("held") {} };
    soon("the client works again", acquired).await;
    driver.ask("again", "release", "released").await;
    driver.ask("watch", "watch again", "state").await;
}

async fn holders_are_notified_in_time(resource: Resource) {
    let cluster = Processes::start(1, &[]).await;
    let (proxy, sdk) = (Proxy::to(&cluster.endpoints()), sdk(&cluster).await);
    let (shortage, mut driver) = Shortage::start_driver(resource, &proxy.address).await;
    let _busy = sdk.lock("busy").await.expect("free");
    let mut held = driver.hold(1, LEASE).await;
    held.push((
        "leader".into(),
        driver.number("leader", &format!("lead leader {LEASE}"), "working").await,
    ));
    let next = successors(&cluster, &sdk, &held).await;

    shortage.begin();
    // These calls occupy any idle threads and connections, and then ask for more. They may fail.
    for number in 0..8 {
        driver.tell(&format!("watch-{number}"), "watch busy");
        driver.tell(&format!("wait-{number}"), "lock busy");
    }
    // Renewals must continue during a thread shortage. During a descriptor shortage, a client may
    // be unable to open a connection.
    if resource == Resource::Threads {
        are_renewed(&sdk, &held).await;
    }
    proxy.cut();
    for ((name, _), next) in held.iter().zip(next) {
        let (told, began) = (driver.says(name, "lost").await.1, next.await.expect("no panic"));
        assert!(told < began, "{name}: two holders for {:?}", told - began);
    }

    shortage.end();
    proxy.heal();
    driver.says("leader", "working").await;
    works_again(&mut driver).await;
}

async fn a_client_outlasts_a_shortage_at_its_first_call(resource: Resource) {
    let cluster = Processes::start(1, &[]).await;
    let (shortage, mut driver) = Shortage::start_driver(resource, &cluster.endpoints()).await;
    shortage.begin();
    driver.ask("first", "lock first wait=0", "").await;
    shortage.end();
    works_again(&mut driver).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn holders_without_threads_renew_and_learn_of_a_loss_in_time() {
    holders_are_notified_in_time(Resource::Threads).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn holders_without_descriptors_learn_of_a_loss_in_time() {
    holders_are_notified_in_time(Resource::Descriptors).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_first_call_without_threads_does_not_disable_the_client() {
    a_client_outlasts_a_shortage_at_its_first_call(Resource::Threads).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_first_call_without_descriptors_does_not_disable_the_client() {
    a_client_outlasts_a_shortage_at_its_first_call(Resource::Descriptors).await;
}
