//! Tests for all five clients. Except for those in `direct`, they also run behind a proxy, a slow
//! network or DNS.

mod direct;
mod failed_acquires;
mod jobs;
mod max_hold;
mod uses;
