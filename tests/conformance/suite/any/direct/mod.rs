//! Tests that need the servers' own addresses, or the process ID of the driver.

mod certificates;
mod contract;
mod endpoints;
mod events;
mod features;
mod loggers;
mod proxies;
mod recovery;
mod shortages;
mod tokens;
mod watches;
