//! With default settings, the obvious use gives the right result, or fails with a message that
//! names the remedy.

mod background_tasks;
mod data_dir;
mod disks;
mod late_peers;
mod membership;
mod mistakes;
mod owner;
mod reloads;
mod request_id;
mod snapshots;
