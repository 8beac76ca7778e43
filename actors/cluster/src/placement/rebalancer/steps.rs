//! Decides which change brings a Raft group closer to its placement.

use std::collections::{BTreeMap, BTreeSet};

use tallymesh_replica::raft::Group;

use crate::detector::transfer::TARGET_LAG_MAX;
use crate::meta::group::voters::can_change_to;
use crate::meta::{MetaState, Placement};
use crate::services::store_access::StoreHealth;

/// A learner at most this many entries behind its leader may become a voter.
const LEARNER_LAG_MAX: u64 = 64;

/// The next change to a group. Pure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupStep {
    Done,
    /// Complete a membership change that was interrupted in its joint configuration, with these
    /// voters.
    FinishJointConfig(BTreeSet<u64>),
    AddLearner(u64),
    /// Wait for a learner to catch up, or for the last change to be committed.
    Wait,
    ChangeVoters(BTreeSet<u64>),
    RemoveLearner(u64),
    Transfer(u64),
}

/// The placement with another preferred leader, if access to the history store calls for one. `me`
/// leads the group.
pub fn with_store_access(
    placement: &Placement,
    me: u64,
    is_draining: bool,
    ready: &BTreeSet<u64>,
    health: &BTreeMap<u64, StoreHealth>,
) -> Placement {
    let health_of = |member: &u64| health.get(member).copied().unwrap_or(StoreHealth::Working);
    // An older build reports nothing, and would hand the leadership back at once.
    let works = |member: &u64| health.get(member) == Some(&StoreHealth::Working);
    let mut members = placement.replicas.iter().copied();
    let first = if health_of(&me) == StoreHealth::CutOff {
        members.find(|member| works(member) && ready.contains(member))
    } else {
        members.next().filter(|preferred| health_of(preferred) <= health_of(&me))
    };
    // A drain must end, even if no other member has access.
    let others = placement.replicas.iter().copied().filter(|member| ready.contains(member));
    let first = first.or(others.min_by_key(health_of).filter(|_| is_draining));
    let mut placement = placement.clone();
    // The order of the others matters if this node has to leave the group.
    placement.replicas.sort_by_key(|member| (*member != first.unwrap_or(me), health_of(member)));
    placement
}

/// Which of the members that are `up` may take over from `me`. Draining ones may only if a move
/// cannot end otherwise.
pub fn successors(
    state: &MetaState,
    placement: &Placement,
    me: u64,
    up: &BTreeSet<u64>,
) -> BTreeSet<u64> {
    let active: BTreeSet<u64> = up.iter().copied().filter(|it| state.is_active(*it)).collect();
    let has_choice = placement.replicas.iter().any(|it| *it == me || active.contains(it));
    if has_choice { active } else { up.clone() }
}

/// Whether the group would still commit with these voters. A connection is not enough for that,
/// because a replica may have stopped.
pub fn would_work(group: &Group, voters: &BTreeSet<u64>, up: &BTreeSet<u64>) -> bool {
    let working = up.iter().copied().filter(|member| keeps_up(group, member)).collect();
    can_change_to(voters, &group.voters, &working)
}

/// Those of the `voters` that do not work, if a change to these voters has to wait for them.
pub fn held_back_by(
    group: &Group,
    voters: &BTreeSet<u64>,
    mut up: BTreeSet<u64>,
    has_stalled_disk: impl Fn(u64) -> bool,
) -> Option<BTreeSet<u64>> {
    up.retain(|member| !has_stalled_disk(*member));
    let is_awaited = |member: &u64| !up.contains(member) || !keeps_up(group, member);
    (!would_work(group, voters, &up)).then(|| voters.iter().copied().filter(is_awaited).collect())
}

fn keeps_up(group: &Group, member: &u64) -> bool {
    Some(*member) == group.leader || is_near(group, member, LEARNER_LAG_MAX)
}

/// Whether a member is at most `lag` entries behind.
fn is_near(group: &Group, member: &u64, lag: u64) -> bool {
    // A replica that has never answered is at 0, which is near the end of a short log.
    group.matched.get(member).is_some_and(|&index| index > 0 && index + lag >= group.last_log_index)
}

/// The next step that brings the group, led by `me`, closer to its placement. `ready` are members
/// that may become leader.
pub fn next_step(
    group: &Group,
    placement: &Placement,
    me: u64,
    ready: &BTreeSet<u64>,
) -> GroupStep {
    if !group.is_membership_committed {
        // The last change has not been committed yet.
        return GroupStep::Wait;
    }
    if let Some(voters) = group.voters_after_joint(me) {
        return GroupStep::FinishJointConfig(voters);
    }
    let wanted: BTreeSet<u64> = placement.replicas.iter().copied().collect();
    let may_lead = |member: &u64| {
        *member != me
            && group.voters.contains(member)
            && ready.contains(member)
            && is_near(group, member, TARGET_LAG_MAX)
    };
    // A leader that is not in the placement transfers its leadership first, while the group is
    // small: the target needs this node's vote and a majority.
    if !wanted.contains(&me)
        && let Some(target) = placement.replicas.iter().copied().find(|member| may_lead(member))
    {
        return GroupStep::Transfer(target);
    }
    let caught_up = |member: &u64| is_near(group, member, LEARNER_LAG_MAX);
    let missing: Vec<u64> =
        wanted.iter().copied().filter(|member| !group.voters.contains(member)).collect();
    if let Some(new) = missing.iter().find(|member| !group.learners.contains(member)) {
        return GroupStep::AddLearner(*new);
    }
    let (come, waited_for): (Vec<u64>, Vec<u64>) = missing.into_iter().partition(caught_up);
    if group.voters.len() < wanted.len() && !come.is_empty() {
        // The group grows to an odd number of voters, or to its final size. Two voters would be
        // worse than one, because the group stops if either fails.
        let grown: BTreeSet<u64> = group.voters.iter().copied().chain(come).collect();
        let is_safe = waited_for.is_empty() || !grown.len().is_multiple_of(2);
        return if is_safe { GroupStep::ChangeVoters(grown) } else { GroupStep::Wait };
    }
    // The voter that lags most goes first: it may be down, and then the others are needed.
    let unwanted = group.voters.difference(&wanted).copied().filter(|member| *member != me);
    let goes = unwanted.min_by_key(|member| group.matched.get(member).copied());
    if let Some(new) = come.first() {
        // The replaced member leaves in the same change, unless it leads.
        return GroupStep::ChangeVoters(
            group
                .voters
                .iter()
                .copied()
                .chain([*new])
                .filter(|member| Some(*member) != goes)
                .collect(),
        );
    }
    if !waited_for.is_empty() {
        return GroupStep::Wait;
    }
    if let Some(left) = goes {
        return GroupStep::ChangeVoters(
            group.voters.iter().copied().filter(|member| *member != left).collect(),
        );
    }
    if let Some(left) = group.learners.iter().find(|member| !wanted.contains(member)) {
        return GroupStep::RemoveLearner(*left);
    }
    // A leader that is in the placement hands over only to the preferred leader. Any other leader
    // waits until some member can take over.
    match placement.replicas.first().copied() {
        Some(first) if first != me && wanted.contains(&me) && may_lead(&first) => {
            GroupStep::Transfer(first)
        }
        _ => GroupStep::Done,
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_replica::raft::has_quorum;

    use super::*;

    fn group(voters: &[u64], learners: &[u64], matched: &[(u64, u64)]) -> Group {
        Group {
            leader: Some(1),
            leads: true,
            term: 3,
            last_log_index: 1_000,
            voters: voters.iter().copied().collect(),
            learners: learners.iter().copied().collect(),
            joint: None,
            is_membership_committed: true,
            matched: matched.iter().copied().collect(),
        }
    }

    fn placed(replicas: &[u64]) -> Placement {
        Placement { replicas: replicas.to_vec(), generation: 1 }
    }

    fn set(members: &[u64]) -> BTreeSet<u64> {
        members.iter().copied().collect()
    }

    #[test]
    fn new_replica_joins_as_learner_and_replaces_the_old_one_when_caught_up() {
        let (placement, ready) = (placed(&[1, 2, 4]), set(&[2, 3, 4]));
        let next = |group: &Group| next_step(group, &placement, 1, &ready);
        assert_eq!(next(&group(&[1, 2, 3], &[], &[])), GroupStep::AddLearner(4));
        assert_eq!(next(&group(&[1, 2, 3], &[4], &[(4, 10)])), GroupStep::Wait);
        assert_eq!(
            next(&group(&[1, 2, 3], &[4], &[(4, 990)])),
            GroupStep::ChangeVoters(set(&[1, 2, 4]))
        );
        assert_eq!(next(&group(&[1, 2, 4], &[3], &[])), GroupStep::RemoveLearner(3));
        assert_eq!(next(&group(&[1, 2, 4], &[], &[])), GroupStep::Done);
    }

    #[test]
    fn a_learner_that_has_never_answered_gets_no_vote_however_short_the_log() {
        let young = Group { last_log_index: 3, ..group(&[1], &[2], &[(2, 0)]) };
        assert_eq!(next_step(&young, &placed(&[1, 2]), 1, &set(&[2])), GroupStep::Wait);
    }

    #[test]
    fn leaving_leader_transfers_leadership_first() {
        let (placement, ready) = (placed(&[4, 2, 3]), set(&[2, 3, 4]));
        let near = [(2, 1_000), (3, 1_000)];
        assert_eq!(
            next_step(&group(&[1, 2, 3], &[], &near), &placement, 1, &ready),
            GroupStep::Transfer(2)
        );
        let successor = |voters: &[u64], learners: &[u64]| Group {
            leader: Some(2),
            ..group(voters, learners, &[(3, 1_000), (4, 1_000)])
        };
        assert_eq!(
            next_step(&successor(&[1, 2, 3], &[]), &placement, 2, &ready),
            GroupStep::AddLearner(4)
        );
        assert_eq!(
            next_step(&successor(&[1, 2, 3], &[4]), &placement, 2, &ready),
            GroupStep::ChangeVoters(set(&[2, 3, 4]))
        );
        assert_eq!(
            next_step(&successor(&[2, 3, 4], &[]), &placement, 2, &ready),
            GroupStep::Transfer(4)
        );
    }

    #[test]
    fn only_copy_moves_through_a_group_of_two() {
        let (placement, ready) = (placed(&[2]), set(&[2]));
        assert_eq!(
            next_step(&group(&[1], &[], &[]), &placement, 1, &ready),
            GroupStep::AddLearner(2)
        );
        assert_eq!(
            next_step(&group(&[1], &[2], &[(2, 1_000)]), &placement, 1, &ready),
            GroupStep::ChangeVoters(set(&[1, 2])),
            "it does not remove itself"
        );
        assert_eq!(
            next_step(&group(&[1, 2], &[], &[(2, 1_000)]), &placement, 1, &ready),
            GroupStep::Transfer(2)
        );
        assert_eq!(
            next_step(&group(&[1, 2], &[], &[(2, 10)]), &placement, 1, &ready),
            GroupStep::Done,
            "it lags"
        );
        let successor = Group { leader: Some(2), ..group(&[1, 2], &[], &[]) };
        assert_eq!(
            next_step(&successor, &placement, 2, &ready),
            GroupStep::ChangeVoters(set(&[2]))
        );
    }

    #[test]
    fn leadership_moves_to_the_preferred_leader_once_it_is_ready() {
        let placement = placed(&[2, 1, 3]);
        let near = group(&[1, 2, 3], &[], &[(2, 1_000), (3, 1_000)]);
        assert_eq!(next_step(&near, &placement, 1, &set(&[3])), GroupStep::Done, "it is not there");
        assert_eq!(next_step(&near, &placement, 1, &set(&[2, 3])), GroupStep::Transfer(2));
        assert_eq!(
            next_step(&group(&[1, 2, 3], &[], &[(2, 1)]), &placement, 1, &set(&[2])),
            GroupStep::Done,
            "it lags"
        );
    }

    /// Who leads once the leadership has come to rest, if `leader` does now.
    fn settled(mut leader: u64, health: [Option<StoreHealth>; 3]) -> u64 {
        let health: BTreeMap<_, _> =
            (1..).zip(health).filter_map(|(of, it)| Some((of, it?))).collect();
        let group = group(&[1, 2, 3], &[], &[(1, 1_000), (2, 1_000), (3, 1_000)]);
        for _ in 0..3 {
            let mut placement = placed(&[1, 2, 3]);
            // A member without a report stands for an older build.
            if health.contains_key(&leader) {
                placement = with_store_access(&placement, leader, false, &group.voters, &health);
            }
            match next_step(&group, &placement, leader, &group.voters) {
                GroupStep::Transfer(target) => leader = target,
                _ => return leader,
            }
        }
        panic!("the leadership goes round in circles: {health:?}");
    }

    #[test]
    fn leadership_leaves_a_node_that_is_cut_off_from_the_store_and_always_comes_to_rest() {
        use StoreHealth::{CutOff, Failing, Unchecked, Working};
        assert_eq!(settled(1, [CutOff, Failing, Working].map(Some)), 3);
        assert_eq!(settled(1, [Failing, Working, Working].map(Some)), 1, "it may be an outage");
        assert_eq!(settled(2, [Failing, Working, Working].map(Some)), 2);
        assert_eq!(settled(2, [Failing; 3].map(Some)), 1, "an outage does not stop balancing");
        let all = [None, Some(Working), Some(Unchecked), Some(Failing), Some(CutOff)];
        for (leader, case) in (1..=3).flat_map(|leader| (0..125).map(move |case| (leader, case))) {
            settled(leader, [case % 5, case / 5 % 5, case / 25].map(|at| all[at]));
        }
    }

    #[test]
    fn a_draining_leader_hands_over_although_the_preferred_one_is_cut_off() {
        let health = BTreeMap::from([(1, StoreHealth::CutOff)]);
        for (ready, successor) in [(set(&[1, 3]), 3), (set(&[1]), 1)] {
            let placement = with_store_access(&placed(&[1, 2, 3]), 2, true, &ready, &health);
            assert_eq!(placement.replicas[0], successor);
        }
    }

    #[test]
    fn interrupted_membership_change_is_finished_first() {
        let (old, new) = (set(&[1, 2, 3]), set(&[1, 2, 4]));
        let joint = Some([old.clone(), new.clone()]);
        let group = Group { joint, ..group(&[1, 2, 3, 4], &[], &[]) };
        // The placement may have changed again meanwhile.
        for wanted in [[1, 2, 4], [2, 3, 4], [1, 5, 6]] {
            let led_by = |leader| next_step(&group, &placed(&wanted), leader, &set(&[]));
            assert_eq!(led_by(1), GroupStep::FinishJointConfig(new.clone()));
            assert_eq!(led_by(3), GroupStep::FinishJointConfig(old.clone()));
        }
    }

    #[test]
    fn extra_copies_are_removed_and_missing_ones_added() {
        assert_eq!(
            next_step(&group(&[1], &[], &[]), &placed(&[1, 2]), 1, &set(&[])),
            GroupStep::AddLearner(2)
        );
        assert_eq!(
            next_step(&group(&[1], &[2], &[(2, 1_000)]), &placed(&[1, 2]), 1, &set(&[])),
            GroupStep::ChangeVoters(set(&[1, 2]))
        );
        assert_eq!(
            next_step(&group(&[1, 2], &[], &[(2, 1_000)]), &placed(&[1]), 1, &set(&[])),
            GroupStep::ChangeVoters(set(&[1]))
        );
    }

    #[test]
    fn one_copy_becomes_three_without_two_voters_in_between() {
        let (placement, ready) = (placed(&[1, 2, 3]), set(&[1, 2, 3]));
        let next = |voters: &[u64], learners: &[u64], matched: &[(u64, u64)]| {
            next_step(&group(voters, learners, matched), &placement, 1, &ready)
        };
        assert_eq!(next(&[1], &[], &[]), GroupStep::AddLearner(2));
        assert_eq!(next(&[1], &[2], &[(2, 1_000)]), GroupStep::AddLearner(3));
        assert_eq!(
            next(&[1], &[2, 3], &[(2, 1_000), (3, 7)]),
            GroupStep::Wait,
            "either of two would stop it"
        );
        assert_eq!(
            next(&[1], &[2, 3], &[(2, 1_000), (3, 1_000)]),
            GroupStep::ChangeVoters(set(&[1, 2, 3]))
        );
        assert_eq!(
            next(&[1, 2], &[3], &[(2, 1_000), (3, 1_000)]),
            GroupStep::ChangeVoters(set(&[1, 2, 3]))
        );
        assert!(
            has_quorum(&set(&[1, 2, 3]), &set(&[1, 2]))
                && !has_quorum(&set(&[1, 2]), &set(&[1, 3]))
        );
    }

    #[test]
    fn voters_change_only_if_newcomers_and_a_majority_keep_up() {
        let group = group(&[1, 2, 3], &[4], &[(2, 7), (3, 1_000), (4, 1_000)]);
        let works = |voters: &[u64]| would_work(&group, &set(voters), &set(&[1, 2, 3]));
        assert!(works(&[1, 3]));
        assert!(!works(&[1, 2]), "its replica has stopped");
        assert!(!works(&[1, 3, 4]), "it died after it had caught up");
    }

    #[test]
    fn a_change_waits_for_needed_members_that_are_stalled_behind_or_down() {
        let group = group(&[1, 2, 3], &[4], &[(2, 7), (3, 1_000), (4, 1_000)]);
        let awaited = |voters: &[u64], stalled: &[u64]| {
            held_back_by(&group, &set(voters), set(&[1, 2, 3]), |it| stalled.contains(&it))
        };
        assert_eq!(awaited(&[1, 3], &[2]), None);
        assert_eq!(awaited(&[1, 3], &[3]), Some(set(&[3])));
        assert_eq!(awaited(&[1, 2, 4], &[]), Some(set(&[2, 4])));
    }

    #[test]
    fn pending_membership_change_blocks_the_next() {
        let waits = Group { is_membership_committed: false, ..group(&[1, 2, 3], &[], &[]) };
        assert_eq!(next_step(&waits, &placed(&[1, 2, 4]), 1, &set(&[])), GroupStep::Wait);
    }
}
