//! In-process tests of the server library (the store, the coordinator and embedded servers), plus
//! checks of the source layout and the manual.

mod coordinator;
mod disk;
mod embedded;
mod grpc_health;
mod http;
mod imports;
mod manual;
mod store_crash;
mod store_log;
mod store_open;
mod store_snapshot;
mod tidy;
