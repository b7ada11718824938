//! Tells the operator how many failures a cluster tolerates, if some of its servers do not vote.

use raftlock_proto::v1::{MemberStatus, StatusResponse};

/// The voter counts that the manual recommends, largest first.
const RECOMMENDED_VOTERS: [usize; 2] = [5, 3];

/// Returns a note if the cluster has spare learners, which its operator may mistake for voters.
pub fn note(view: &StatusResponse) -> Option<String> {
    let voters: Vec<&MemberStatus> = view.voters().collect();

    // A learner with a voter's name is that voter on a new disk, and is about to replace it.
    let is_spare = |member: &&MemberStatus| {
        !member.is_dead() && !voters.iter().any(|voter| voter.name == member.name)
    };
    let spares = view.members.iter().filter(is_spare).count();
    if spares == 0 || voters.is_empty() {
        return None;
    }

    let servers = voters.len() + spares;
    let note = format!(
        "the cluster tolerates {}, because it has {} among its {servers} servers",
        counted(tolerated(voters.len()), "failure"),
        counted(voters.len(), "voter"),
    );
    let possible_counts = voters.len() + 1..=servers;
    match RECOMMENDED_VOTERS.into_iter().find(|count| possible_counts.contains(count)) {
        Some(count) => Some(format!(
            "{note}; to tolerate {}, run `raftlock members voters {count}`",
            tolerated(count)
        )),
        None => Some(note),
    }
}

fn tolerated(voters: usize) -> usize {
    (voters - 1) / 2
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is the name of a member. A name that ends with `!` is dead.
    fn note_for(voters: &str, learners: &str) -> Option<String> {
        let member = |word: &str, role: &str| MemberStatus {
            name: word[..1].to_owned(),
            role: role.to_owned(),
            state: if word.ends_with('!') { "dead" } else { "alive" }.to_owned(),
            ..Default::default()
        };
        let voters = voters.split_whitespace().map(|word| member(word, "voter"));
        let learners = learners.split_whitespace().map(|word| member(word, "learner"));
        note(&StatusResponse { members: voters.chain(learners).collect(), ..Default::default() })
    }

    #[test]
    fn more_voters_are_suggested_only_if_enough_learners_are_alive() {
        let suggested = |voters, learners| {
            let note = note_for(voters, learners).expect("there is a spare learner");
            note.split('`').nth(1).map(str::to_owned)
        };
        assert_eq!(suggested("a b c", "d e").as_deref(), Some("raftlock members voters 5"));
        assert_eq!(suggested("a", "b c").as_deref(), Some("raftlock members voters 3"));
        assert_eq!(suggested("a b c", "d e!"), None);
        assert_eq!(suggested("a b c d e", "f g"), None);
    }

    #[test]
    fn there_is_no_note_without_a_spare_learner() {
        assert_eq!(note_for("a b c", ""), None);
        assert_eq!(note_for("a b c", "d!"), None);
        assert_eq!(note_for("a b c!", "c"), None);
    }
}
