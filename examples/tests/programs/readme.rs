//! Compiles and tests verbatim copies of the Rust code in README.md and docs/comparison.md, and
//! checks the SQL in docs/guides/fencing.md.

use std::error::Error;
use std::time::Duration;

use raftlock::{Client, FencingToken};
use raftlock_fence::sql;
use raftlock_testing::Cluster;
use tokio::sync::{mpsc, watch};

const README: &str = include_str!("../../../README.md");
const COMPARISON: &str = include_str!("../../../docs/comparison.md");
const FENCING: &str = include_str!("../../../docs/guides/fencing.md");

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Every Rust snippet in the README and the comparison must appear in one of these files, which
/// proves that it compiles.
const COMPILED: [&str; 2] = [include_str!("../../first_lock.rs"), include_str!("readme.rs")];

type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

async fn campaign<F>(
    client: &Client,
    my_addr: &str,
    run_scheduler: impl Fn(FencingToken) -> F,
) -> Outcome
where
    F: Future<Output = ()>,
{
    client
        .lock("scheduler")
        .metadata("addr", my_addr)
        .lead(async |term| run_scheduler(term.token()).await)
        .await?;
    Ok(())
}

async fn follow(client: &Client, route: watch::Sender<Option<String>>) {
    let mut scheduler = client.watch("scheduler"); // in every process that needs to find the leader
    while let Ok(lock) = scheduler.next().await {
        route.send_replace(lock.holder().and_then(|leader| leader.metadata.get("addr").cloned()));
    }
}

#[rustfmt::skip]
async fn report(client: &Client, send_report: impl AsyncFn(FencingToken) -> Outcome<()>) -> Outcome<bool> {
    let sent = client
        .once("report:2026-12-17", 2 * DAY, async |turn| {
            send_report(turn.token()).await
        })
        .await?;
    Ok(sent)
}

/// The fenced code blocks in a Markdown page that are tagged with `language`.
pub fn blocks(page: &str, language: &str) -> Vec<String> {
    let parts = page.split("```").skip(1).step_by(2);
    parts
        .filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n'))
        .map(unindented)
        .collect()
}

pub fn unindented(code: &str) -> String {
    code.lines().map(|line| line.trim().to_owned() + "\n").collect()
}

#[test]
fn all_rust_code_is_compiled() {
    let (readme, comparison) = (blocks(README, "rust"), blocks(COMPARISON, "rust"));
    assert_eq!((readme.len(), comparison.len()), (1, 2));
    for part in readme.iter().chain(&comparison).flat_map(|block| block.split("\n\n")) {
        assert!(
            COMPILED.iter().any(|code| unindented(code).contains(part)),
            "this snippet is not compiled:\n{part}"
        );
    }
}

#[test]
fn the_fencing_guide_contains_the_tested_sql_statements() {
    let table = [sql::TABLE, sql::RAISE];
    let mysql_table = [sql::MYSQL_TABLE, sql::MYSQL_RAISE, sql::MYSQL_HIGHEST];
    for statement in [&table[..], &mysql_table].concat() {
        assert!(
            FENCING.contains(&format!("\n{statement};\n")),
            "not in docs/guides/fencing.md:\n{statement}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_per_row_fencing_sql_rejects_an_earlier_holder() {
    let cluster = Cluster::start(1).await;
    let client = cluster.connect().await;
    let early = client.lock("payment:42").await.expect("it is free").token();
    let late = client.lock("payment:42").await.expect("it was released").token();

    let database = rusqlite::Connection::open_in_memory().expect("SQLite");
    database
        .execute_batch("CREATE TABLE documents (id INTEGER, body TEXT)")
        .and_then(|()| database.execute_batch("INSERT INTO documents (id) VALUES (42)"))
        .expect("a table");
    let statements = &blocks(FENCING, "sql")[0];
    let (column, update) = statements.split_once("\n\n").expect("two statements");
    database.execute_batch(column).expect("it is SQL");
    let write = |token: FencingToken| {
        database.execute(update, (i64::from(token), "text", 42)).expect("it is SQL")
    };
    assert_eq!(write(late), 1);
    assert_eq!(write(early), 0, "a later holder has already written");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_candidate_leads_when_the_leader_is_gone() {
    let cluster = Cluster::start(1).await;
    let (leading, mut leads) = mpsc::unbounded_channel();
    let (route, mut followed) = watch::channel(None);
    let follower = Client::connect(cluster.endpoints()).await.expect("it responds");
    let following = tokio::spawn(async move { follow(&follower, route).await });
    let mut candidates = Vec::new();
    for number in 0..2 {
        let client = Client::connect(cluster.endpoints()).await.expect("it responds");
        let leading = leading.clone();
        candidates.push(tokio::spawn(async move {
            let lead = |token| {
                let _ = leading.send((number, token));
                std::future::pending()
            };
            campaign(&client, &number.to_string(), lead).await
        }));
    }
    let mut follows = async |leader: usize| {
        let found = followed.wait_for(|known| *known == Some(leader.to_string())).await;
        drop(found.expect("the watcher is running"));
    };
    let (first, token) = leads.recv().await.expect("one leads");
    follows(first).await;
    candidates[first].abort();
    let (second, next) = leads.recv().await.expect("the other leads");
    assert_eq!(second, 1 - first);
    assert!(next > token);
    follows(second).await;
    candidates.iter().for_each(|candidate| candidate.abort());
    following.abort();
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_report_is_sent_once() {
    let cluster = Cluster::start(1).await;
    let client = Client::connect(cluster.endpoints()).await.expect("it responds");
    assert!(report(&client, async |_| Ok(())).await.expect("sent"));
    assert!(!report(&client, async |_| Ok(())).await.expect("it was sent"));
    cluster.end().await;
}
