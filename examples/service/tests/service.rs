//! Tests three instances of the service against three RaftLock servers and PostgreSQL.
//! `DATABASE_URL` must point to an empty database, and the `raftlock` binary must be in `PATH`.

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

async fn until(database: &PgPool, condition: &'static str) {
    let is_true =
        async || sqlx::query_scalar::<_, bool>(condition).fetch_one(database).await.expect("read");
    raftlock_testing::wait::eventually(condition, async || is_true().await.then_some(())).await;
}

#[tokio::test]
async fn payments_are_charged_once_and_settled_by_one_process_at_a_time() {
    let database = PgPool::connect(&std::env::var("DATABASE_URL").expect("a database"))
        .await
        .expect("it responds");
    sqlx::raw_sql(include_str!("../tables.sql"))
        .execute(&database)
        .await
        .expect("the database is empty");
    sqlx::query("INSERT INTO payments SELECT generate_series(1, 22), 500")
        .execute(&database)
        .await
        .expect("done");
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

    // The provider's responses are delayed while one holder loses its lock, and another's caller
    // disconnects. Neither caller retries, so the sweep must finish both payments.
    let mut delay = database.begin().await.expect("a transaction");
    let in_flight = "INSERT INTO provider VALUES ('payment:21', 500), ('payment:22', 500)";
    sqlx::query(in_flight).execute(&mut *delay).await.expect("done");
    let revoke = async {
        until(&database, "SELECT state = 'charging' FROM payments WHERE id = 21").await;
        let mut raftlock =
            Command::new(std::env::var("RAFTLOCK_PROGRAM").unwrap_or("raftlock".into()));
        raftlock.args(["revoke", "payment:21", "--now", "--endpoints", &locks.endpoints()]);
        assert!(raftlock.status().expect("it starts").success());
    };
    assert_eq!(tokio::join!(services[0].charge(21), revoke).0.expect("it responds"), 503);
    tokio::select! {
        response = services[1].charge(22) => panic!("{response:?}"),
        () = until(&database, "SELECT state = 'charging' FROM payments WHERE id = 22") => {}
    }
    delay.commit().await.expect("done");

    // A holder that has not noticed its successor's claim records nothing.
    sqlx::query("INSERT INTO payments VALUES (23, 500)").execute(&database).await.expect("done");
    let mut delay = database.begin().await.expect("a transaction");
    sqlx::query("INSERT INTO provider VALUES ('payment:23', 500)")
        .execute(&mut *delay)
        .await
        .expect("done");
    let overtake = async {
        until(&database, "SELECT state = 'charging' FROM payments WHERE id = 23").await;
        sqlx::query("UPDATE payments SET token = token + 1 WHERE id = 23")
            .execute(&mut *delay)
            .await
            .expect("done");
        delay.commit().await.expect("done");
    };
    assert_eq!(tokio::join!(services[2].charge(23), overtake).0.expect("it responds"), 503);

    until(&database, "SELECT count(settlement) = 23 FROM ledger").await;
    until(
        &database,
        "SELECT sum(cents) = 0 AND count(*) FILTER (WHERE cents > 0) = 23 FROM provider",
    )
    .await;
    until(&database, "SELECT count(*) = 20 FROM provider WHERE cents > 0 AND calls = 1").await;

    let forgotten =
        "INSERT INTO payments VALUES (24, 500, 'charging', 0, now() - interval '6 hours')";
    sqlx::query(forgotten).execute(&database).await.expect("done");
    assert_eq!(services[0].charge(24).await.expect("it responds"), 500);

    // From now on, each settlement leaves an entry for the next one.
    let busy = "CREATE FUNCTION busy() RETURNS trigger LANGUAGE plpgsql
                AS 'BEGIN INSERT INTO ledger SELECT min(payment) - 1, 1 FROM ledger; RETURN NULL; END';
                CREATE TRIGGER busy AFTER INSERT ON provider FOR EACH ROW EXECUTE FUNCTION busy();
                INSERT INTO ledger VALUES (0, 1)";
    sqlx::raw_sql(busy).execute(&database).await.expect("done");

    // Shut down the instances gracefully, one at a time, while a settlement is in progress.
    for service in &mut services {
        tokio::time::sleep(Duration::from_millis(700)).await;
        kill_process(Pid::from_child(&service.process), Signal::TERM).expect("it runs");
        assert!(service.process.wait().expect("ours").success());
    }
    let settled =
        "SELECT token, extract(epoch FROM began)::float8, extract(epoch FROM ended)::float8 FROM settlements
                   WHERE id IN (SELECT settlement FROM ledger WHERE payment <= 0) ORDER BY began";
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
