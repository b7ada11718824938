//! The settings that are not fields of [`Config`]. Applications may write that struct as a literal,
//! so a new field would break them.

use std::sync::Arc;

use crate::api::log_level::LogControl;
use crate::config::{Config, ConfigError, IssuerKeys};

/// The upper bound of `threads`. Raft's single thread is the bottleneck long before this, so a
/// larger number is probably a typo.
const THREADS_MAX: usize = 256;

/// Additional settings for [`Node::start_with`](crate::Node::start_with). Start with the default
/// and override the fields you need.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ExtraConfig {
    /// The issuers whose JWTs the server verifies. Requires an ACL file, which maps each JWT to
    /// a principal.
    pub jwks: Vec<IssuerKeys>,
    /// Lead only when no other server can. Use this for a tiebreaker in a distant region.
    pub last_resort_leader: bool,
    /// Lets `raftlock log-level` change this process's log level. With `None`, the server rejects
    /// such requests.
    pub log_control: Option<Arc<dyn LogControl>>,
    /// The number of threads for Raft and client connections, from 1 to 256. The runtime that
    /// starts the server counts as the first one, and runs Raft. The others serve client
    /// connections. With `None` or 1, that runtime also serves the clients.
    pub threads: Option<usize>,
}

impl ExtraConfig {
    /// Validates these settings together with `config`. The error names the invalid setting.
    pub fn validate(&self, config: &Config) -> Result<(), ConfigError> {
        if let Some(threads) = self.threads.filter(|threads| !(1..=THREADS_MAX).contains(threads)) {
            let problem = format!("must be between 1 and {THREADS_MAX}, got {threads}");
            return Err(ConfigError { field: "threads", problem });
        }

        let invalid = |problem: String| Err(ConfigError { field: "jwks", problem });
        if !self.jwks.is_empty() && config.auth.is_none() {
            return invalid(
                "requires `auth`, because the ACL file maps each JWT to a principal".into(),
            );
        }
        for (at, keys) in self.jwks.iter().enumerate() {
            if self.jwks[..at].iter().any(|earlier| earlier.issuer == keys.issuer) {
                return invalid(format!(
                    "issuer {:?} is listed twice: put all of its keys in one file",
                    keys.issuer
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn issuers_need_an_acl_file_and_are_listed_once() {
        let mut config = Config::new("n1", "data");
        let mut extra =
            ExtraConfig { jwks: vec!["a=1.json".parse().expect("valid")], ..Default::default() };
        assert!(extra.validate(&config).expect_err("no ACL file").problem.contains("`auth`"));
        config.auth = Some("auth.toml".into());
        assert_eq!(extra.validate(&config), Ok(()));
        extra.jwks.push("a=2.json".parse().expect("valid"));
        assert!(extra.validate(&config).expect_err("a duplicate").problem.contains("twice"));
    }
}
