//! Tests the SDK against scripted servers, over connections that the test can break.

mod support;

mod acquire;
mod block_on;
mod capacity;
mod close;
mod coordination;
mod dns;
mod events;
mod every;
mod failover;
mod failures;
mod guard;
mod idle_sessions;
mod leader_move;
mod max_hold;
mod nesting;
mod network;
mod order;
mod paused_stub;
mod reader;
mod reads;
mod replacement;
mod run_blocking;
#[cfg(unix)]
mod sigterm;
mod single_server;
mod spare_sessions;
mod spread;
mod stream_limit;
mod stub;
mod threads;
mod watch;
mod work;
