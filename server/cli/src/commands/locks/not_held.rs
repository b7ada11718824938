//! What `unlock` and `renew` say about a lock that the caller may not hold.

use crate::output::failure::Failure;
use crate::output::print;

/// Rewords the server's `message`, whose text is protocol and so never changes.
pub fn explain(name: &str, id: &str, message: &str) -> Failure {
    Failure::NotAcquired(
        reworded(name, id, message).unwrap_or_else(|| format!("{name}: {message}")),
    )
}

/// Whether the server's `message` says that the caller's own principal and `--id` hold the lock.
pub fn is_own_owner(message: &str) -> bool {
    message.rsplit_once(" ms more").is_some_and(|(_, rest)| !rest.is_empty())
}

fn reworded(name: &str, id: &str, message: &str) -> Option<String> {
    let (state, rest) = message.strip_prefix("Lock not held by you: ")?.rsplit_once(" ms more")?;
    let (state, left) = state.rsplit_once(" for ")?;
    let left = print::brief_ms(left.parse().ok()?);

    if let Some(owner) = state.strip_prefix("its work was done by ") {
        let owner = owner.strip_suffix(", and it stays closed")?;
        return Some(format!(
            "Lock not held by you: {name} was marked done by {owner}; the mark expires in {left}"
        ));
    }

    let owner = state.strip_prefix("held by ")?.strip_suffix(',')?;
    let hint = match id.split_once('/') {
        _ if !rest.is_empty() => {
            ", under a different fencing token, or through `raftlock run` or a client library"
                .to_owned()
        }
        Some((principal, _)) if owner == id => {
            format!("; your principal is added to --id automatically, so omit \"{principal}/\"")
        }
        _ => format!("; your --id is {id}"),
    };
    Some(format!("Lock not held by you: {name} is held by {owner} for another {left}{hint}"))
}
