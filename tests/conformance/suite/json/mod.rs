//! Tests for the Go, JavaScript and Java clients. The Rust SDK and Python have their own tests of
//! failures. Except for those in `direct`, they also run behind a proxy, a slow network or DNS.

pub mod direct;
pub mod failures;
pub mod losses;
pub mod transfers;
