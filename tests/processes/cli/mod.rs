//! The client and operator commands: their output, errors and exit codes.

mod bench;
mod client;
mod crowds;
pub mod dashboard;
mod demo;
mod diagnosis;
mod every_server;
mod files;
mod hangs;
pub mod history;
pub mod incidents;
pub mod inputs;
mod log_level;
mod messages;
pub mod network;
pub mod revoke;
mod transfer;
mod watch;
mod why;
