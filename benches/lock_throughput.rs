//! Measures acquire/release pairs through the SDK. Several pairs run concurrently, each on its
//! own lock.
//!
//! Each pair takes two round trips and two commits, and every commit waits for an fsync. The more
//! pairs run concurrently, the more operations share an fsync.

use criterion::{
    BenchmarkId, Criterion, SamplingMode, Throughput, criterion_group, criterion_main,
};
use futures_util::future::join_all;
use raftlock::Client;
use raftlock_benches::tempdir_on_disk;
use raftlock_server::config::Config;
use raftlock_testing::Cluster;
use std::cell::LazyCell;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::time::Instant;

const IN_FLIGHT: [usize; 4] = [1, 16, 64, 256];

/// A new server is slower until its write-ahead log has reached its full size, which takes about
/// 1,000 consecutive pairs.
const WARM_UP_PAIRS: usize = 1_100;

/// Limits the warm-up on a slow disk.
const WARM_UP_LIMIT: Duration = Duration::from_secs(10);

fn lock_throughput(c: &mut Criterion) {
    let runtime = Runtime::new().expect("a runtime");
    for (title, servers) in [("one_node", 1), ("three_nodes", 3)] {
        let dir = tempdir_on_disk(env!("CARGO_TARGET_TMPDIR"));
        let on_disk = |config: &mut Config| config.data_dir = dir.path().join(&config.node_name);
        let cluster = runtime.block_on(Cluster::start_with(servers, on_disk));
        let client = runtime.block_on(Client::connect(cluster.endpoints())).expect("a leader");
        // Lazy, so that a filter or `--list` skips it.
        let warm = LazyCell::new(|| runtime.block_on(warm_up(&client)));
        let mut group = c.benchmark_group(format!("lock_throughput/{title}"));
        group.sampling_mode(SamplingMode::Flat).sample_size(10);
        group.warm_up_time(Duration::from_millis(500)).measurement_time(Duration::from_secs(3));
        for in_flight in IN_FLIGHT {
            group.throughput(Throughput::Elements(in_flight as u64));
            group.bench_function(BenchmarkId::from_parameter(in_flight), |bencher| {
                LazyCell::force(&warm);
                bencher.to_async(&runtime).iter(|| {
                    join_all((0..in_flight).map(|number| acquire_and_release(&client, number)))
                });
            });
        }
        group.finish();
        runtime.block_on(client.close());
        runtime.block_on(cluster.end());
    }
}

async fn warm_up(client: &Client) {
    let began = Instant::now();
    for _ in (0..WARM_UP_PAIRS).take_while(|_| began.elapsed() < WARM_UP_LIMIT) {
        acquire_and_release(client, 0).await;
    }
}

async fn acquire_and_release(client: &Client, number: usize) {
    let guard = client.lock(format!("bench:{number}")).await.expect("granted");
    guard.release().await.expect("released");
}

criterion_group!(benches, lock_throughput);
criterion_main!(benches);
