//! Defines the required permission and the applicable quotas of every operation, for both unary
//! calls and session streams.
//!
//! The server that the client is connected to enforces the permission and the `rate` and `streams`
//! quotas (`access.rs`). The leader enforces the `locks` and `memory` quotas (`leader/ledger.rs`).
//! Both do so before anything is proposed. A test keeps `docs/reference/authorization.md` in sync.
//!
//! Health checks need no credentials, and gRPC reflection needs no permission. Neither reveals
//! anything about locks.

/// The permission that an operation requires for each of its lock names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// No permission. The operation requires a session secret, which gives access only to the
    /// principal's own sessions.
    Nothing,
    /// The `lock` permission, or the `share` permission if the lock is requested in shared mode.
    Acquire,
    /// `lock` or `share` for at least one lock.
    AnyLock,
    Share,
    Read,
    Force,
    Observe,
    Operate,
}

/// A limit that the ACL file can set for a principal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quota {
    Rate,
    Streams,
    Locks,
    Memory,
}

/// The policy for one operation: a row of the table below.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    pub permission: Permission,
    /// Whether the permission is waived for locks and sessions that the principal was
    /// already granted.
    pub exempts_holder: bool,
    quotas: &'static [Quota],
}

impl Policy {
    pub fn counts_toward(&self, quota: Quota) -> bool {
        self.quotas.contains(&quota)
    }
}

macro_rules! policies {
    ($($operation:ident $permission:ident $exempts_holder:literal [$($quota:ident)*])+) => {
        /// A unary call, or an operation of a session stream.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Operation {
            $($operation),+
        }

        impl Operation {
            #[cfg(test)]
            const ALL: &[Operation] = &[$(Operation::$operation),+];

            pub fn policy(self) -> Policy {
                match self {
                    $(Operation::$operation => Policy {
                        permission: Permission::$permission,
                        exempts_holder: $exempts_holder,
                        quotas: &[$(Quota::$quota),*],
                    }),+
                }
            }
        }
    };
}

policies! {
    // operation  permission  exempts holder  counts toward
    Lock          Acquire     true            [Rate Streams Locks Memory]
    Renew         Read        true            []
    Unlock        Share       true            [Memory]
    Annotate      Share       false           [Rate Memory]
    OpenSession   AnyLock     true            [Rate Streams Memory]
    ResumeSession Nothing     false           [Streams]
    Acquire       Acquire     true            [Rate Locks Memory]
    AnnotateGrant Nothing     false           [Rate Memory]
    RenewSessions Nothing     false           []
    Release       Nothing     false           []
    Cancel        Nothing     false           [Memory]
    CloseSession  Nothing     false           []
    Revoke        Force       false           []
    GetLock       Read        false           []
    ListLocks     Read        false           []
    History       Read        false           []
    Watch         Read        false           [Streams]
    Status        Observe     false           []
    Teams         Observe     false           []
    ChangeMembers Operate     false           []
    SetLogLevel   Operate     false           []
}

#[cfg(test)]
mod tests {
    use super::*;

    fn documented(policy: Policy) -> String {
        let permission = match policy.permission {
            Permission::Nothing => "none".to_owned(),
            Permission::Acquire => "`lock`, or `share` in shared mode".to_owned(),
            Permission::AnyLock => "`share` on any lock".to_owned(),
            other => format!("`{other:?}`").to_lowercase(),
        };
        let exemption = if policy.exempts_holder { ", unless already granted" } else { "" };
        let quotas: Vec<_> =
            policy.quotas.iter().map(|quota| format!("`{quota:?}`").to_lowercase()).collect();
        let quotas = if quotas.is_empty() { "nothing".to_owned() } else { quotas.join(", ") };
        format!("{permission}{exemption} | {quotas}")
    }

    #[test]
    fn the_manual_matches_the_policy_table() {
        let mut rows: Vec<(Vec<String>, String)> = Vec::new();
        for operation in Operation::ALL {
            let (name, policy) = (format!("`{operation:?}`"), documented(operation.policy()));
            match rows.iter_mut().find(|(_, same)| *same == policy) {
                Some((names, _)) => names.push(name),
                None => rows.push((vec![name], policy)),
            }
        }
        let rows: Vec<_> = rows
            .iter()
            .map(|(names, policy)| format!("| {} | {policy} |", names.join(", ")))
            .collect();
        let table = format!(
            "| operation | permission | counts toward |\n|---|---|---|\n{}\n\n",
            rows.join("\n")
        );
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/authorization.md");
        let text = std::fs::read_to_string(page).expect("the manual is in the repository");
        assert!(text.contains(&table), "{page} must contain:\n{table}");
    }
}
