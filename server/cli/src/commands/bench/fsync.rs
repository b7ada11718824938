//! Measures the latency of a 4 KiB write and fsync, which is a lower bound on the latency of a
//! replicated write.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use hdrhistogram::Histogram;
use raftlock_server::clock::SystemClock;

use super::results::histogram;

/// The size of the test file, which is overwritten cyclically like a write-ahead log.
const FILE_BYTES: usize = 4 << 20;

const PAGE: usize = 4096;

/// The number of writers that simulates three servers on one disk.
pub const WRITERS: usize = 3;

/// Writes in `writers` threads for at least `time`, each to its own file in `directory`. Returns
/// the latencies of all writes, in microseconds.
pub fn measure_fsyncs(
    directory: &Path,
    writers: usize,
    time: Duration,
) -> io::Result<Histogram<u64>> {
    let mut all = histogram();
    std::thread::scope(|scope| {
        let writing: Vec<_> = (0..writers)
            .map(|number| scope.spawn(move || one_writer(directory, number, time)))
            .collect();
        for writer in writing {
            all.add(writer.join().expect("a writer does not panic")?)
                .expect("all have the same bounds");
        }
        Ok(all)
    })
}

fn one_writer(directory: &Path, number: usize, time: Duration) -> io::Result<Histogram<u64>> {
    let path = directory.join(format!("floor-{number}"));
    let file = File::options().create(true).truncate(true).read(true).write(true).open(&path)?;
    file.write_all_at(&vec![1; FILE_BYTES], 0)?;
    file.sync_all()?;

    let clock = SystemClock::shared();
    let mut times = histogram();
    let began = clock.monotonic();
    let pages = (0..FILE_BYTES / PAGE).cycle();
    for (turn, page) in pages.enumerate() {
        let at = clock.monotonic();
        if at - began >= time {
            break;
        }
        file.write_all_at(&[turn as u8; PAGE], (page * PAGE) as u64)?;
        file.sync_data()?;
        times.saturating_record((clock.monotonic() - at).as_micros() as u64);
    }

    std::fs::remove_file(path)?;
    Ok(times)
}
