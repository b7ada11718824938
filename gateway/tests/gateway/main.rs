//! The gateway in front of in-process clusters. `tests/external/redis/` has the tests with real
//! libraries and a real Redis.

mod support;

mod access;
mod commands;
mod input;
mod packet_loss;
mod pipelines;
mod round_trips;
mod scripts;
mod servers;
