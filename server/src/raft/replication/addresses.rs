//! The current address of each member. A server may restart at a different address from the one in
//! the membership. It reports its address to every member that it reaches, and the leader then
//! updates the membership (`cluster/members/controller`).
//!
//! An address only says where to connect. `peers` verifies the identity of the server that
//! responds, so a wrong address can cause a delay, but never a miscounted vote.

use std::collections::BTreeMap;

use crate::raft::Member;

/// What each member has reported about itself since this server started, by id. Always contains
/// this server.
pub type AddressBook = BTreeMap<u64, Member>;

/// The newer description of member `id`: its own report, or its entry in the membership. `boot`
/// counts the member's restarts.
pub fn newest<'a>(book: &'a AddressBook, id: u64, listed: &'a Member) -> &'a Member {
    book.get(&id).filter(|said| said.boot > listed.boot).unwrap_or(listed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_from_the_latest_boot_wins() {
        let at = |boot, address: &str| Member {
            boot,
            peer_address: address.to_owned(),
            ..Member::default()
        };
        let listed = at(3, "old:1");
        assert_eq!(newest(&AddressBook::new(), 7, &listed), &listed);
        assert_eq!(newest(&AddressBook::from([(7, at(4, "new:1"))]), 7, &listed), &at(4, "new:1"));
        // The membership has a newer report than this server has received.
        assert_eq!(newest(&AddressBook::from([(7, at(2, "older:1"))]), 7, &listed), &listed);
    }
}
