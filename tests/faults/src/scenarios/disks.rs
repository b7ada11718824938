//! Chaos scenarios for disk faults: full disks, I/O errors, slow fsyncs and corruption.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use rustix::process::Signal;

use super::super::hosts::{Host, run};
use super::super::servers::{DISK_FAILED, DISK_FULL, PATIENCE, initial_members, within};
use super::super::testbed::{Scenario, Testbed};
use super::super::tools::{SyncFault, Traced};
use super::{Until, no_setup};

pub(super) const FULL: Scenario = Scenario {
    name: "P8",
    what: "disks fill up temporarily, on one server and on all",
    secs: 60,
    prepare: small_disks,
    run: |testbed, length| Box::pin(full(testbed, length)),
    min_counts: &[("disks filled", 12), ("full disks detected", 12)],
};

pub(super) const ERRORS: Scenario = Scenario {
    name: "P9",
    what: "fsync fails, once or permanently, on the leader or a follower",
    secs: 60,
    prepare: no_setup,
    run: |testbed, length| Box::pin(errors(testbed, length)),
    min_counts: &[("exits after a disk failure", 2)],
};

pub(super) const SLOW: Scenario = Scenario {
    name: "P10",
    what: "every fsync takes 200 ms to 3 s, or a single one takes 5 s",
    secs: 90,
    prepare: no_setup,
    run: |testbed, length| Box::pin(slow(testbed, length)),
    min_counts: &[("slow fsyncs", 20)],
};

pub(super) const DAMAGED: Scenario = Scenario {
    name: "P15",
    what: "bits are flipped and files are truncated while a server is down",
    secs: 60,
    prepare: no_setup,
    run: |testbed, length| Box::pin(damaged(testbed, length)),
    min_counts: &[("damaged disks", 4), ("damaged disks rejected", 2)],
};

/// Sizes of a disk sector and of a database page, in bytes.
const SECTOR: usize = 512;
const PAGE: usize = 4096;

/// How long a server may continue to serve after its disk has failed.
const FAILED_FOR: Duration = Duration::from_secs(2);

/// The maximum number of elections that one slow disk may cause. There can be several, because its
/// server may be reelected.
const ELECTIONS_OF_A_SLOW_DISK: u64 = 12;

fn small_disks(testbed: &mut Testbed) -> anyhow::Result<()> {
    for host in initial_members() {
        let data = testbed.servers.data(host);
        fs::create_dir_all(data)?;
        run(Command::new("mount").args(["-t", "tmpfs", "-o", "size=64m", "none"]).arg(data))?;
        testbed.servers.set_ballast(host, "8MiB");
    }
    Ok(())
}

async fn full(testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
    let until = Until::over(length);
    for who in (0..3).cycle().take_while(|_| until.is_not_yet()) {
        let hosts = match who {
            0 => vec![testbed.servers.leader().await?],
            1 => vec![testbed.servers.follower().await?],
            _ => initial_members().collect(),
        };
        let mut fills = Vec::new();
        for host in &hosts {
            fills.push(fill(testbed.servers.data(*host))?);
            testbed.count("disks filled");
        }
        testbed.pause(2_000..3_000).await?;
        for host in &hosts {
            // Either the server detected the full disk in time and rejects new locks, or a write
            // failed first and the server exited.
            match testbed.servers.status(*host).await {
                Some(seen) => {
                    ensure!(seen.disk_low, "{} did not notice that its disk is full", host.name())
                }
                None => expect_disk_full_exit(testbed, *host).await?,
            }
            testbed.count("full disks detected");
        }
        fills.iter().try_for_each(fs::remove_file)?;
        for host in &hosts {
            recover_from_full_disk(testbed, *host).await?;
        }
        testbed.servers.ready().await?;
        testbed.pause(1_000..2_000).await?;
    }
    Ok(())
}

async fn expect_disk_full_exit(testbed: &mut Testbed, host: Host) -> anyhow::Result<()> {
    let code = testbed.servers.wait_for_exit(host, FAILED_FOR).await?;
    ensure!(code == Some(DISK_FULL), "{} exited with {code:?}", host.name());
    Ok(())
}

/// Waits until a server has noticed the freed space, or restarts the server. A running server may
/// still exit, because a write can fail just before the space is freed.
async fn recover_from_full_disk(testbed: &mut Testbed, host: Host) -> anyhow::Result<()> {
    if testbed.servers.up().contains(&host) {
        let has_survived = within(PATIENCE, async || match testbed.servers.status(host).await {
            Some(seen) if seen.disk_low => None,
            seen => Some(seen.is_some()),
        });
        if has_survived
            .await
            .with_context(|| format!("{} is still low on disk space", host.name()))?
        {
            return Ok(());
        }
        expect_disk_full_exit(testbed, host).await?;
    }
    testbed.servers.start(host)
}

/// Writes a file until the disk is full.
fn fill(data: &Path) -> anyhow::Result<PathBuf> {
    let path = data.join("of-somebody-else");
    let mut file = File::create(&path)?;
    let mut chunk = vec![0_u8; 1 << 20];
    while !chunk.is_empty() {
        match file.write(&chunk) {
            Ok(_) => {}
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => {
                chunk.truncate(chunk.len() / 2)
            }
            Err(error) => return Err(error).context("filling a disk"),
        }
    }
    Ok(path)
}

async fn errors(testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
    let until = Until::over(length);
    let faults =
        [(true, SyncFault::FailsOnce), (false, SyncFault::Fails), (true, SyncFault::Fails)];
    for (at, (leads, fault)) in faults.iter().cycle().enumerate() {
        if at >= 2 && !until.is_not_yet() {
            break;
        }
        let host = if *leads {
            testbed.servers.leader().await?
        } else {
            testbed.servers.follower().await?
        };
        let traced = Traced::begin(testbed.servers.pid(host)?, fault, &testbed.dir).await?;
        // Until the clients have started, the server has nothing to write.
        let has_failed = within(PATIENCE, async || (traced.hits() > 0).then_some(()));
        has_failed.await.context("invalid: no call failed")?;
        let code = testbed.servers.wait_for_exit(host, FAILED_FOR).await?;
        ensure!(code == Some(DISK_FAILED), "{} exited with {code:?}", host.name());
        drop(traced);
        testbed.count("exits after a disk failure");
        let asked =
            within(Duration::from_secs(5), async || testbed.servers.holder("lock-0").await.ok());
        asked.await.context("the other servers stopped serving")?;
        replace_disk(testbed, host).await?;
    }
    Ok(())
}

/// Gives an empty disk to a server that is down. The server returns as a new member with its
/// old name.
pub(super) async fn replace_disk(testbed: &mut Testbed, host: Host) -> anyhow::Result<()> {
    testbed.servers.wipe(host)?;
    testbed.servers.start(host)?;
    testbed.servers.wait_for_voters(&initial_members().collect::<Vec<_>>()).await?;
    testbed.count("disks replaced");
    Ok(())
}

async fn slow(testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
    testbed.keep_lock_per_client("slow", Duration::from_secs(10)).await?;
    let until = Until::over(length);
    let times = [5_000, 200, 1_000, 3_000];
    for (ms, leads) in
        times.into_iter().zip([true, true, false, true]).cycle().take_while(|_| until.is_not_yet())
    {
        let host = if leads {
            testbed.servers.leader().await?
        } else {
            testbed.servers.follower().await?
        };
        let term = testbed.servers.status(host).await.context("the server does not respond")?.term;
        let time = Duration::from_millis(ms);
        let fault = if ms == 5_000 { SyncFault::LastsOnce(time) } else { SyncFault::Lasts(time) };
        let traced = Traced::begin(testbed.servers.pid(host)?, &fault, &testbed.dir).await?;
        testbed.pause(5_000..7_000).await?;
        let hits = traced.hits();
        drop(traced);
        testbed.add("slow fsyncs", hits);
        testbed.servers.ready().await?;
        let leader = testbed.servers.leader().await?;
        let elections = testbed
            .servers
            .status(leader)
            .await
            .context("the server does not respond")?
            .term
            .saturating_sub(term);
        testbed.add("elections under slow disks", elections);
        ensure!(
            elections <= ELECTIONS_OF_A_SLOW_DISK,
            "{elections} elections with an fsync of {time:?}"
        );
    }
    // The locks acquired at the start must still be held, because their 10 s TTL is longer than any
    // fsync delay.
    testbed.check_kept().await
}

async fn damaged(testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
    let until = Until::over(length);
    for everywhere in [true, false].into_iter().cycle().take_while(|_| until.is_not_yet()) {
        let host = testbed.servers.follower().await?;
        let what = if everywhere {
            testbed.servers.signal(host, Signal::TERM)?;
            testbed.servers.wait_for_exit(host, PATIENCE).await?;
            corrupt_every_sector(testbed, host)?
        } else {
            testbed.kill(host)?;
            damage(testbed, host)?
        };
        testbed.count("damaged disks");
        testbed.servers.start(host)?;
        // A server that detects the corruption refuses to start. A single fault can go undetected,
        // though: a truncated WAL, for example, looks like a valid older state. Either way, the
        // scenario then replaces the disk, as an operator would.
        let ended =
            within(Duration::from_secs(3), async || testbed.servers.has_ended(host).transpose())
                .await;
        match ended.transpose()? {
            Some(Some(DISK_FAILED)) => testbed.count("damaged disks rejected"),
            Some(code) => bail!("{}: {} exited with {code:?}", what, host.name()),
            None if everywhere => bail!("{}: {} started despite the corruption", what, host.name()),
            None => testbed.kill(host)?,
        }
        replace_disk(testbed, host).await?;
        testbed.pause(500..1_000).await?;
    }
    Ok(())
}

/// Flips a bit in every sector of `raft.db`, so that the server cannot miss the corruption. The
/// server was stopped cleanly, so its whole Raft log is in this file, and none of it is in the WAL.
fn corrupt_every_sector(testbed: &mut Testbed, host: Host) -> anyhow::Result<String> {
    let path = testbed.servers.data(host).join("raft.db");
    let mut bytes = fs::read(&path)?;
    // The first page stays intact. Without a valid header, SQLite would reject the file before the
    // store reads any row.
    for sector in bytes.chunks_mut(SECTOR).skip(PAGE / SECTOR) {
        sector[testbed.rng.usize(0..SECTOR)] ^= 1 << testbed.rng.u8(0..8);
    }
    fs::write(&path, bytes)?;
    Ok(format!("{} with a bit flipped in every sector", path.display()))
}

/// Flips a bit in one of a server's files, or truncates the file.
fn damage(testbed: &mut Testbed, host: Host) -> anyhow::Result<String> {
    let entries = fs::read_dir(testbed.servers.data(host))?.collect::<Result<Vec<_>, _>>()?;
    let is_data = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        name.ends_with(".db") || name.ends_with("-wal")
    };
    let mut files: Vec<PathBuf> =
        entries.iter().map(|entry| entry.path()).filter(is_data).collect();
    files.retain(|path| fs::metadata(path).is_ok_and(|file| file.len() > 0));
    files.sort();
    ensure!(!files.is_empty(), "{} has no files to damage", host.name());
    let path = files[testbed.rng.usize(0..files.len())].clone();
    let mut bytes = fs::read(&path)?;
    let at = testbed.rng.usize(0..bytes.len());
    let what = if testbed.rng.bool() {
        bytes[at] ^= 1 << testbed.rng.u8(0..8);
        "a bit flipped"
    } else {
        bytes.truncate(at);
        "cut"
    };
    fs::write(&path, bytes)?;
    Ok(format!("{} {what} at {at}", path.display()))
}
