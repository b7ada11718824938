//! Keeps the manual in step with the code. The checks that need the command-line parser are in
//! `server/cli/src/manual_*.rs`.

mod api_reference;
mod clients;
mod line_length;
mod links;
mod references;
mod renewal_path;
