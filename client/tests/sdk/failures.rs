//! Tests how a failed acquire reaches the metrics and its span. The conformance suite checks which
//! calls emit a `failed` event.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use raftlock::{Client, FailureKind, LockEvent};
use raftlock_testing::{Cluster, Stub};
use tracing_subscriber::fmt::format::FmtSpan;

use crate::support::*;

#[rustfmt::skip]
mod readme {
    use metrics::{counter, histogram};
    use raftlock::LockEvent;

    pub fn record(event: &LockEvent) {
        match event {
            LockEvent::Acquired { waited, .. } => histogram!("lock_wait_seconds").record(*waited),
            LockEvent::Lost { reason, .. } => counter!("locks_lost_total", "cause" => reason.code()).increment(1),
            LockEvent::Failed { failure, .. } => counter!("lock_failures_total", "failure" => failure.code()).increment(1),
            _ => {} // Released, Skipped, Failover, and whatever later releases add
        }
    }
}

/// Keeps the counters, by their names and labels.
#[derive(Default)]
struct Counters(Mutex<BTreeMap<String, Arc<AtomicU64>>>);

impl Recorder for Counters {
    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let labels = String::from_iter(key.labels().map(|label| label.value()));
        let name = format!("{} {labels}", key.name());
        Counter::from_arc(self.0.lock().unwrap().entry(name).or_default().clone())
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }

    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
}

#[test]
fn the_tested_hook_is_the_readmes() {
    let (_, snippet) = include_str!("../../README.md").split_once("fn record(").unwrap();
    let (snippet, _) = snippet.split_once("\n}\n").unwrap();
    assert!(include_str!("failures.rs").contains(&snippet.replace('\n', "\n    ")));
}

#[tokio::test]
async fn the_readmes_metrics_show_a_hung_holder() {
    let cluster = Cluster::start(1).await;
    let _hung = cluster.connect().await.lock("k").await.unwrap();

    let counters = Arc::new(Counters::default());
    let recorder = counters.clone();
    let hook =
        move |event: &LockEvent| metrics::with_local_recorder(&*recorder, || readme::record(event));
    let builder = Client::builder().endpoints(cluster.endpoints()).on_event(hook);
    let client = builder.connect().await.unwrap();

    // The first call also opens a session, which a short wait might not outlast.
    assert!(client.lock("k").try_acquire().await.unwrap().is_none());
    assert!(client.lock("k").wait(s(2.0)).await.is_err());

    let count = |name: &str| Some(counters.0.lock().unwrap().get(name)?.load(Ordering::Relaxed));
    raftlock_testing::wait::until("the timeout is counted", || {
        count("lock_failures_total timeout") == Some(1)
    });
    assert_eq!(count("lock_failures_total busy"), Some(1));
}

#[tokio::test(start_paused = true)]
async fn a_failure_has_all_names_and_the_time_waited() {
    let net = Net::default();
    let (sender, mut events) = raftlock::event_queue(raftlock::EventFilter::All);
    let client = net.builder("down:1").event_queue(sender).lazy().unwrap();

    client.lock_all(["a", "b"]).wait(s(3.0)).await.unwrap_err();
    client.lock("").await.unwrap_err();

    let failures = taken(&mut events).await.into_iter().filter_map(|event| match event {
        LockEvent::Failed { names, waited, failure, .. } => {
            Some((names.join(","), waited.as_secs(), failure))
        }
        _ => None,
    });
    let expected = [
        ("a,b".into(), 3, FailureKind::Unavailable),
        (String::new(), 0, FailureKind::InvalidArgument),
    ];
    assert_eq!(Vec::from_iter(failures), expected);
}

#[tokio::test]
async fn the_span_and_the_debug_log_have_the_kind() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let subscriber =
        tracing_subscriber::fmt().with_max_level(tracing::Level::DEBUG).with_ansi(false);
    let subscriber =
        subscriber.with_span_events(FmtSpan::CLOSE).with_writer(file.reopen().unwrap());
    let _collecting = tracing::subscriber::set_default(subscriber.finish());

    let stub = Stub::new();
    stub.deny("k");
    stub.client().lock("k").wait(s(1.0)).await.unwrap_err();

    let log = std::fs::read_to_string(file.path()).unwrap();
    assert!(log.contains(r#"lock.acquire{name="k" failure="timeout"}"#), "{log}");
    let line = log.lines().find(|line| line.contains("lock not acquired")).expect(&log);
    assert!(line.contains("DEBUG") && line.contains("waited="), "{line}");
}
