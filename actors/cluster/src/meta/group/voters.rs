//! Chooses the voters of the metadata group. Pure.

use std::collections::BTreeSet;

use tallymesh_replica::raft::has_quorum;

use crate::meta::MetaState;

/// Maximum number of voters in the group; the other members are learners.
pub const META_VOTERS_MAX: usize = 5;
/// With fewer voters than this, the group tolerates no failure.
const VOTERS_MIN: usize = 3;

/// Chooses the voters, given the current ones, the nodes that are alive, and those that have been
/// down for long. `me` is the leader and stays a voter until it has handed over.
///
/// The number of voters is odd: an even number tolerates no additional failure, and with two voters
/// the failure of either stops the group. Draining and long-lost nodes vote only if there would be
/// fewer than three voters without them: they will not come back, and the next failure must not
/// cost the majority. If all nodes but one have been drained, that one votes alone, so that the
/// others can be stopped.
pub fn choose_voters(
    state: &MetaState,
    voters: &BTreeSet<u64>,
    alive: &BTreeSet<u64>,
    lost: &BTreeSet<u64>,
    me: u64,
) -> BTreeSet<u64> {
    let stays = |member: &u64| state.is_active(*member) && !lost.contains(member);
    let mut members: Vec<u64> = state.present().map(|(member, _)| member).collect();
    let is_in_use = |it: &u64| state.is_active(*it) || state.shards_of(*it).next().is_some();
    if let [last] = Vec::from_iter(members.iter().copied().filter(is_in_use))[..]
        && stays(&last)
    {
        // It needs a vote before it can take over.
        return if last == me { [me].into() } else { voters | &BTreeSet::from([last]) };
    }
    let staying = members.iter().filter(|member| stays(member)).count();
    let odd = |count: usize| count - usize::from(count.is_multiple_of(2));
    let count = match (staying, members.len()) {
        (VOTERS_MIN.., _) => odd(staying).min(META_VOTERS_MAX),
        (_, VOTERS_MIN..) => VOTERS_MIN,
        // If a larger group has shrunk to two members, both have every decision and stay voters.
        (_, present) => {
            members.iter().filter(|member| voters.contains(member)).count().clamp(1, present.max(1))
        }
    };
    members.sort_by_key(|member| {
        let (is_down, is_new) = (!alive.contains(member), !voters.contains(member));
        (*member != me, !stays(member), is_down && is_new, is_new, is_down, *member)
    });
    members.into_iter().take(count).collect()
}

/// Whether the group may change to these voters now: all new voters must be alive, and so must a
/// majority. Otherwise the change, and every decision after it, would wait for the missing voters.
pub fn can_change_to(
    wanted: &BTreeSet<u64>,
    voters: &BTreeSet<u64>,
    alive: &BTreeSet<u64>,
) -> bool {
    wanted.difference(voters).all(|newcomer| alive.contains(newcomer)) && has_quorum(wanted, alive)
}

#[cfg(test)]
mod tests {
    use tallymesh_peer::NodeId;

    use super::*;
    use crate::meta::{Member, MemberState, Placement};

    fn state(active: &[u64], draining: &[u64]) -> MetaState {
        let member = |number: &u64, state| {
            let name = format!("n{number}");
            (
                *number,
                Member {
                    node: NodeId::from_member(*number, 0),
                    name,
                    address: String::new(),
                    state,
                    reads: 0,
                },
            )
        };
        let active = active.iter().map(|number| member(number, MemberState::Active));
        let draining = draining.iter().map(|number| member(number, MemberState::Draining));
        MetaState { members: active.chain(draining).collect(), ..MetaState::default() }
    }

    fn set(members: &[u64]) -> BTreeSet<u64> {
        members.iter().copied().collect()
    }

    #[test]
    fn voters_grow_from_one_to_three_without_two() {
        let next = |active: &[u64], voters: &[u64]| {
            choose_voters(&state(active, &[]), &set(voters), &set(active), &set(&[]), 1)
        };
        assert_eq!(next(&[1], &[1]), set(&[1]));
        assert_eq!(next(&[1, 2], &[1]), set(&[1]), "the second one could only stop it");
        assert_eq!(next(&[1, 2, 3], &[1]), set(&[1, 2, 3]));
        assert_eq!(next(&[1, 2, 3, 4], &[1, 2, 3]), set(&[1, 2, 3]));
        assert_eq!(next(&[1, 2, 3, 4, 5, 6], &[1, 2, 3]), set(&[1, 2, 3, 4, 5]));
    }

    #[test]
    fn five_voters_shrink_to_three_when_two_are_draining_or_lost() {
        let all = set(&[1, 2, 3, 4, 5]);
        assert_eq!(
            choose_voters(&state(&[1, 2, 3], &[4, 5]), &all, &all, &set(&[]), 1),
            set(&[1, 2, 3])
        );
        assert_eq!(
            choose_voters(&state(&[1, 2, 3, 5], &[4]), &all, &all, &set(&[]), 1),
            set(&[1, 2, 3])
        );
        assert_eq!(
            choose_voters(&state(&[1, 2, 3, 4, 5], &[]), &all, &set(&[1, 2, 3]), &set(&[4, 5]), 1),
            set(&[1, 2, 3])
        );
        assert_eq!(
            choose_voters(&state(&[1, 2, 3, 4, 5], &[]), &all, &set(&[1, 2, 3]), &set(&[]), 1),
            all,
            "they may be back in a moment"
        );
        assert_eq!(
            choose_voters(&state(&[1, 2, 3], &[4, 5]), &all, &all, &set(&[]), 5),
            set(&[1, 2, 5]),
            "whoever leads hands over first"
        );
    }

    #[test]
    fn a_voter_that_is_down_is_the_first_to_go_when_the_group_shrinks() {
        let (state, all) = (state(&[1, 2, 3, 4], &[5]), set(&[1, 2, 3, 4, 5]));
        assert_eq!(choose_voters(&state, &all, &set(&[1, 3, 4, 5]), &set(&[]), 1), set(&[1, 3, 4]));
    }

    #[test]
    fn the_last_node_in_use_takes_over_and_votes_alone() {
        let (mut state, both) = (state(&[2], &[1]), set(&[1, 2]));
        assert_eq!(choose_voters(&state, &set(&[1]), &both, &set(&[]), 1), both);
        assert_eq!(choose_voters(&state, &both, &both, &set(&[]), 2), set(&[2]));
        state.placement = vec![Placement { replicas: vec![2, 1], generation: 1 }];
        assert_eq!(choose_voters(&state, &both, &both, &set(&[]), 2), both, "1 keeps a copy");
    }

    #[test]
    fn draining_node_keeps_its_vote_if_only_two_would_remain() {
        let all = set(&[1, 2, 3]);
        assert_eq!(choose_voters(&state(&[1, 2], &[3]), &all, &all, &set(&[]), 1), all);
        assert_eq!(
            choose_voters(&state(&[1, 2], &[]), &all, &all, &set(&[]), 1),
            set(&[1, 2]),
            "the third one was removed"
        );
    }

    #[test]
    fn vote_of_a_removed_or_lost_node_goes_to_a_live_one() {
        let voters = set(&[1, 2, 3]);
        assert_eq!(
            choose_voters(&state(&[1, 2, 9], &[]), &voters, &set(&[1, 2, 9]), &set(&[]), 2),
            set(&[1, 2, 9])
        );
        assert_eq!(
            choose_voters(&state(&[1, 2, 3, 4], &[]), &voters, &set(&[1, 2, 4]), &set(&[3]), 1),
            set(&[1, 2, 4])
        );
        assert_eq!(
            choose_voters(&state(&[1, 2, 3, 4], &[]), &voters, &set(&[1, 2, 4]), &set(&[]), 1),
            voters,
            "not for a restart"
        );
    }

    #[test]
    fn new_voters_and_a_majority_must_be_alive() {
        let one = set(&[1]);
        assert!(can_change_to(&set(&[1, 2, 3]), &one, &set(&[1, 2, 3])));
        assert!(
            !can_change_to(&set(&[1, 2, 3]), &one, &set(&[1, 2])),
            "the third one died as it came"
        );
        assert!(
            can_change_to(&set(&[1, 2, 4]), &set(&[1, 2, 3]), &set(&[1, 4])),
            "a voter starts anew"
        );
        assert!(
            !can_change_to(&set(&[1, 2, 3]), &set(&[1, 2, 3, 4, 5]), &set(&[1, 4, 5])),
            "it would stop where it goes on now"
        );
    }
}
