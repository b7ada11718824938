//! Flags, environment variables and value parsers that several commands share.

pub mod env;
pub mod foreign_flags;
pub mod lease;
pub mod one_dash;
pub mod target;
pub mod timestamp;
pub mod values;
