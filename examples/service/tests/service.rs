//! Tests three instances of the service against three RaftLock servers and PostgreSQL. `DATABASE_URL` must point to an empty
//! database, and the `raftlock` binary must be in `PATH`.

use std::process::{Child, Command};
use std::time::Duration;

use raftlock_testing::Servers;
use rustix::process::{Pid, Signal, kill_process};
use sqlx::PgPool;

struct Service {
    process: Child,
    address: String,
}

impl Service {
    async fn start(locks: &Servers) -> Service {
        let port = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = port.local_addr().expect("an address").to_string();
        drop(port);
        let mut command = Command::new(env!("CARGO_BIN_EXE_payments"));
        command.arg(&address).env("RAFTLOCK_ENDPOINTS", locks.endpoints());
        let service = Service { process: command.spawn().expect("it starts"), address };
        while service.charge(0).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        service
    }

    async fn charge(&self, payment: i64) -> reqwest::Result<u16> {
        let url = format!("http://{}/payments/{payment}/charge", self.address);
        Ok(reqwest::Client::new().post(url).send().await?.status().as_u16())
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

#[tokio::test]
async fn payments_are_charged_once_and_settled_by_one_process_at_a_time() {
    let database =
        PgPool::connect(&std::env::var("DATABASE_URL").expect("a database")).await.expect("it responds");
    sqlx::raw_sql(include_str!("../tables.sql")).execute(&database).await.expect("the database is empty");
    sqlx::query("INSERT INTO payments SELECT generate_series(1, 20)").execute(&database).await.expect("done");
    let mut locks = Servers::start(3).await;
    let mut services =
        [Service::start(&locks).await, Service::start(&locks).await, Service::start(&locks).await];

    // Every payment is sent to all three instances. Halfway through, the RaftLock leader is killed.
    let leader = locks.leader().await;
    for payment in 1..=20 {
        if payment == 10 {
            locks.kill(leader);
        }
        let [one, two, three] = &services;
        let sent = tokio::join!(one.charge(payment), two.charge(payment), three.charge(payment));
        let mut statuses = [sent.0, sent.1, sent.2].map(|response| response.expect("it responds"));
        statuses.sort();
        assert_eq!(statuses, [200, 409, 409], "payment {payment}");
    }

    // Shut down the instances gracefully, one at a time, while a settlement is in progress.
    for service in &mut services {
        tokio::time::sleep(Duration::from_millis(700)).await;
        kill_process(Pid::from_child(&service.process), Signal::TERM).expect("it runs");
        assert!(service.process.wait().expect("ours").success());
    }
    let settled = "SELECT token, extract(epoch FROM began)::float8, extract(epoch FROM ended)::float8 FROM settlements ORDER BY began";
    let settled: Vec<(i64, f64, Option<f64>)> =
        sqlx::query_as(settled).fetch_all(&database).await.expect("read");
    let leaders = settled.chunk_by(|one, next| one.0 == next.0).count();
    assert!(leaders >= 2, "{settled:?}");
    for pair in settled.windows(2) {
        let ended = pair[0].2.expect("each settlement ends");
        let pause = pair[1].1 - ended;
        assert!(
            (0.0..1.0).contains(&pause),
            "the next one begins {pause} s after the one before: {settled:?}"
        );
    }
}
