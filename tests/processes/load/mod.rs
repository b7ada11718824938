//! Tests that need an otherwise idle machine. Each module has a stage in the full run.

mod overload;
mod performance;
mod slow_disks;
