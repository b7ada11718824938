//! Validation of membership changes, as pure functions of the request and the membership.

use lock_table::Limits;
use raftlock_proto::majority;

use crate::raft::{ChangeRejected, Member, MembershipState};

/// Rejects an attempt to set a limit on requests, such as `ttl_ms_max`, to a looser value than its
/// default. That would have no effect, because servers and clients check each request against the
/// defaults first.
pub fn check_limit(name: &str, value: u64) -> Result<(), ChangeRejected> {
    const NARROWER: [&str; 7] = [
        "name_bytes_max",
        "owner_bytes_max",
        "request_id_bytes_max",
        "metadata_bytes_max",
        "ttl_ms_max",
        "wait_ms_max",
        "names_per_request_max",
    ];

    let mut first = Limits::standard();
    let bound = first
        .by_name()
        .into_iter()
        .find(|(known, _)| *known == name)
        .map_or(u64::MAX, |(_, at)| *at);

    let bound = match name {
        "ttl_ms_min" if value < bound => format!("at least {bound}"),
        _ if value > bound && NARROWER.contains(&name) => format!("at most {bound}"),
        _ => return Ok(()),
    };
    Err(ChangeRejected::Invalid(format!("{name}: must be {bound}, got {value}")))
}

/// Rejects going from several voters to one without `force`.
pub fn check_disks(voters: usize, next: usize, force: bool) -> Result<(), ChangeRejected> {
    match next == 1 && voters > 1 && !force {
        true => Err(ChangeRejected::Not(
            "this would leave a single voter, with every lock on only one disk: add a member first, or use --force"
                .to_owned(),
        )),
        false => Ok(()),
    }
}

/// Rejects removing the only voter without `force`.
pub fn check_only_voter(
    membership: &MembershipState,
    removed: u64,
    force: bool,
) -> Result<(), ChangeRejected> {
    match membership.voters.iter().eq([&removed]) && !force {
        true => Err(ChangeRejected::Not(
            "cannot remove the only voter: use --force to let another member take over".to_owned(),
        )),
        false => Ok(()),
    }
}

/// Validates the name and addresses that a server reports when it joins or restarts, because all
/// members will use and display them.
pub fn check_member(member: &Member) -> Result<(), ChangeRejected> {
    const TEXT_BYTES_MAX: usize = 255;
    let fields = [
        ("node-name", &member.name),
        ("peer-advertise", &member.peer_address),
        ("advertise", &member.client_address),
    ];
    for (field, text) in fields {
        if text.len() > TEXT_BYTES_MAX || text.chars().any(char::is_control) {
            return Err(ChangeRejected::Invalid(format!(
                "{field}: must be at most {TEXT_BYTES_MAX} bytes, without control characters"
            )));
        }
    }

    if member.name.is_empty() || member.peer_address.is_empty() {
        return Err(ChangeRejected::Invalid(
            "node-name and peer-advertise: must not be empty".to_owned(),
        ));
    }
    Ok(())
}

/// The names of these members, in alphabetical order.
pub fn names<'a>(membership: &MembershipState, ids: impl IntoIterator<Item = &'a u64>) -> String {
    let members = ids.into_iter().filter_map(|id| membership.members.get(id));
    let mut names: Vec<&str> = members.map(|member| member.name.as_str()).collect();
    names.sort_unstable();
    names.join(", ")
}

/// Lists the voters and the quorum size, for messages.
pub fn describe_voters(membership: &MembershipState) -> String {
    let voters = &membership.voters;
    let needed = match majority(voters.len()) {
        all if all == voters.len() => "all of them".to_owned(),
        some => format!("{some} of them"),
    };
    format!("Voters: {}; a quorum requires {needed}", names(membership, voters))
}

/// A member's id and name.
type Named = (u64, String);

/// Finds a member by its name or id. An ambiguous name is an error.
pub fn find(membership: &MembershipState, who: &str) -> Result<Named, ChangeRejected> {
    let found = matching(membership, who);
    match found[..] {
        [id] => Ok((id, membership.members[&id].name.clone())),
        [] => Err(ChangeRejected::NotFound(format!(
            "no member is named {who}; the members are {}",
            names(membership, membership.members.keys())
        ))),
        _ => Err(ChangeRejected::Invalid(format!(
            "{who} matches {} members: specify the member ID",
            found.len()
        ))),
    }
}

/// Finds the old and the new member of a replacement, by name or id. A server that comes back with
/// an empty disk joins as a new member under its old name. So if both names are the same, the live
/// member is taken as the new one.
pub fn find_pair(
    membership: &MembershipState,
    old: &str,
    new: &str,
    is_alive: impl Fn(u64) -> bool,
) -> Result<(Named, Named), ChangeRejected> {
    if old == new
        && let [one, other] = matching(membership, old)[..]
        && is_alive(one) != is_alive(other)
    {
        let (gone, living) = if is_alive(one) { (other, one) } else { (one, other) };
        return Ok(((gone, old.to_owned()), (living, new.to_owned())));
    }

    let old = find(membership, old)?;
    let new = find(membership, new)?;
    match old.0 == new.0 {
        true => {
            Err(ChangeRejected::Invalid("the old and new members must be different".to_owned()))
        }
        false => Ok((old, new)),
    }
}

fn matching(membership: &MembershipState, who: &str) -> Vec<u64> {
    match who.parse::<u64>() {
        Ok(id) if membership.members.contains_key(&id) => vec![id],
        _ => membership
            .members
            .iter()
            .filter(|(_, member)| member.name == who)
            .map(|(id, _)| *id)
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn membership(members: &[(u64, &str)]) -> MembershipState {
        let member = |name: &str| Member {
            name: name.to_owned(),
            peer_address: format!("{name}:1"),
            ..Member::default()
        };
        let mut membership = MembershipState::default();
        membership.members = members.iter().map(|(id, name)| (*id, member(name))).collect();
        membership
    }

    #[test]
    fn members_are_found_by_name_or_id() {
        let membership = membership(&[(11, "a"), (12, "b"), (13, "b")]);
        assert_eq!(find(&membership, "a"), Ok((11, "a".to_owned())));
        assert_eq!(find(&membership, "12"), Ok((12, "b".to_owned())));
        assert!(
            matches!(find(&membership, "b"), Err(ChangeRejected::Invalid(_))),
            "two have that name"
        );
        let Err(ChangeRejected::NotFound(text)) = find(&membership, "z") else {
            panic!("there is no z")
        };
        assert!(text.contains("a, b, b"), "{text}");
    }

    #[test]
    fn two_members_with_the_same_name_are_distinguished_by_liveness() {
        let membership = membership(&[(11, "a"), (12, "b"), (13, "b")]);
        let pair = find_pair(&membership, "b", "b", |id| id == 13).expect("one is dead, one alive");
        assert_eq!((pair.0.0, pair.1.0), (12, 13));
        assert!(find_pair(&membership, "b", "b", |_| true).is_err());
        assert!(find_pair(&membership, "a", "a", |_| true).is_err());
        assert_eq!(
            find_pair(&membership, "11", "13", |_| true).map(|pair| (pair.0.0, pair.1.0)),
            Ok((11, 13))
        );
    }

    #[test]
    fn a_joining_server_with_an_invalid_name_is_rejected() {
        let good = membership(&[(1, "a")]).members[&1].clone();
        assert_eq!(check_member(&good), Ok(()));
        for bad in ["", "a\nb", &"x".repeat(256)] {
            let bad = Member { name: bad.to_owned(), ..good.clone() };
            assert!(check_member(&bad).is_err(), "{:?}", bad.name);
        }
    }
}
