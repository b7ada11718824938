//! The flags that several commands share for the lock name, TTL, mode and metadata.

use std::time::Duration;

use crate::args::values;

/// The lock, and the TTL to request.
#[derive(Debug, clap::Args)]
pub struct LeaseArgs {
    /// Lock name.
    #[arg(value_name = "NAME")]
    pub resource: String,
    /// Lease duration, from 1s to 24h, such as 30s or 5m. A bare number is in seconds.
    ///
    /// Use at least 5s, or the lock may be lost during a leader failover. Without this flag, `run`,
    /// `once` and `elect` use 30s, `lock` uses the server's default TTL, and `renew` keeps the
    /// current TTL.
    #[arg(long, value_name = "TIME", value_parser = values::ttl, allow_negative_numbers = true)]
    pub ttl: Option<Duration>,
}

/// The lock mode, and the metadata to attach.
#[derive(Debug, clap::Args)]
pub struct HoldArgs {
    /// Acquire the lock in shared (read) mode, which admits other shared holders.
    #[arg(long, conflicts_with = "permits")]
    pub shared: bool,
    /// Use the lock as a semaphore: acquire N of its CAPACITY permits, such as 2/10.
    #[arg(long, value_name = "N/CAPACITY", value_parser = values::permits)]
    pub permits: Option<(u32, u32)>,
    /// Attach metadata to the lock, shown by `raftlock get`. Repeatable, up to 4 KiB in total.
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::key_value)]
    pub metadata: Vec<(String, String)>,
}
