//! Builds the client that the `DRIVER_…` environment variables describe, and prints its events
//! and warnings.

use std::io::{self, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use raftlock::{ClientBuilder, LockEvent};
use raftlock_testing::{Servers, Stub};
use tokio::sync::mpsc;

use crate::commands::Driver;
use crate::options::millis;

pub static IS_LOG_BLOCKED: AtomicBool = AtomicBool::new(false);

pub fn driver(fixture: Option<&Servers>) -> anyhow::Result<Driver> {
    let variable = |name: &str| std::env::var(format!("DRIVER_{name}")).ok();
    let mut builder = ClientBuilder::from_env()?;
    if let Some(servers) = fixture {
        builder = builder.endpoints(servers.endpoints());
    }
    if let Some(ms) = variable("TTL") {
        builder = builder.default_ttl(millis(&ms)?);
    }
    if let Some(ms) = variable("MAX_HOLD") {
        builder = builder.default_max_hold(millis(&ms)?);
    }
    if let Some(ms) = variable("CONNECT_TIMEOUT") {
        builder = builder.connect_timeout(millis(&ms)?);
    }
    if let Some(directory) = variable("TLS_PEM") {
        let read = |file| std::fs::read(Path::new(&directory).join(file));
        builder = builder
            .tls_ca_pem(read("ca.crt")?)
            .tls_identity_pem(read("tls.crt")?, read("tls.key")?);
    }
    if variable("TLS_SYSTEM").is_some() {
        builder = builder.tls_system_roots();
    }
    let mode = variable("EVENTS");
    if mode.is_some() {
        let log = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_ansi(false);
        log.with_writer(|| LogLine).init();
    }
    if let Some(level) = variable("LOG") {
        let level = if level == "all" { tracing::Level::TRACE } else { tracing::Level::INFO };
        let writer = || {
            while IS_LOG_BLOCKED.load(Ordering::Relaxed) {
                std::thread::park();
            }
            io::sink()
        };
        tracing_subscriber::fmt().with_max_level(level).with_writer(writer).init();
    }
    // When the SDK's `every` skips a periodic job, the driver must print how long ago the job last
    // ran. `every` does not return that, so take it from the `Skipped` event.
    let (skipped, skips) = mpsc::unbounded_channel();
    let builder = builder.on_event(move |event| {
        if let LockEvent::Skipped { name, last_run, .. } = event {
            let _ = skipped.send((name.clone(), last_run.unwrap_or_default()));
        }
        mode.iter().for_each(|mode| hook(mode, event));
    });
    if variable("STUB").is_some() {
        let stub = Stub::with(builder)?;
        return Ok(Driver::new(stub.client(), Some(stub), skips));
    }
    Ok(Driver::new(builder.lazy()?, None, skips))
}

fn hook(mode: &str, event: &LockEvent) {
    if mode == "block" {
        loop {
            std::thread::park();
        }
    }
    let fields = match event {
        LockEvent::Acquired { names, token, waited: time, .. }
        | LockEvent::Released { names, token, held: time, .. } => {
            format!("{} {token} {}", names.join(","), time.as_millis())
        }
        LockEvent::Lost { names, token, held, reason, detail, .. } => {
            format!("{} {token} {} {} {detail}", names.join(","), held.as_millis(), reason.code())
        }
        LockEvent::Failed { names, waited, failure, .. } => {
            format!("{} {} {}", names.join(","), waited.as_millis(), failure.code())
        }
        LockEvent::Skipped { name, .. } => name.clone(),
        LockEvent::Failover { endpoint, reason, .. } => format!("{endpoint} {reason}"),
        _ => String::new(),
    };
    println!("event {} {}", event.kind(), fields.replace('\n', " "));
    assert_ne!(mode, "throw", "DRIVER_EVENTS asks for this panic");
}

/// Prints each log record as one `log …` line. Relies on `tracing_subscriber` writing each record
/// with a single call.
struct LogLine;

impl Write for LogLine {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        println!("log {}", String::from_utf8_lossy(line).trim().replace('\n', " "));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
