//! Integration tests for in-process clusters over real TCP. Each server has its own ports and data directory.

use raftlock_harness::raw;

mod split_brain;
mod annotations;
mod bad_input;
mod batches;
mod cluster;
mod counters;
mod scale;
mod fuzz;
mod guards;
mod lease_versions;
mod disconnects;
mod links;
mod low_disk;
mod members;
mod address_changes;
mod partitions;
mod peers;
mod retire;
mod slow_links;
mod snapshots;
mod token_floor;
mod transfers;
mod waiters;
mod watches;
