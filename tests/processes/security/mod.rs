//! TLS, authentication, authorization, quotas and the audit log.

mod audit;
mod authorization;
pub mod jwt;
mod principals;
mod quotas;
pub mod tls;
