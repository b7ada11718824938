//! Tests that need the servers' own addresses.

pub mod leader;
