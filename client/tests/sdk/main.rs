//! Tests the SDK against scripted servers, over connections that the test can break.

mod support;

mod acquire;
mod capacity;
mod close;
mod coordination;
mod every;
mod failover;
mod guard;
mod names;
mod network;
mod reads;
mod threads;
mod watch;
