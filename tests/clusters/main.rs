//! Integration tests for in-process clusters over real TCP. Each server has its own ports and
//! data directory.

use raftlock_harness::raw;

mod address_changes;
mod annotations;
mod bad_input;
mod batches;
mod cluster;
mod counters;
mod disconnects;
mod fuzz;
mod guards;
mod lease_versions;
mod links;
mod low_disk;
mod members;
mod old_versions;
mod partitions;
mod peers;
mod retire;
mod scale;
mod slow_links;
mod snapshots;
mod split_brain;
mod token_floor;
mod transfers;
mod waiters;
mod watches;
