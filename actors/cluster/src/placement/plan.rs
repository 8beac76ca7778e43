//! Plans shard moves. Pure: each call returns the next step for the current state. A dry run
//! repeats it until nothing is left to do.

use std::collections::{BTreeMap, BTreeSet};

use tallymesh_replica::raft::has_quorum;

use crate::meta::{MemberState, MetaCommand, MetaState, Placement};

/// Why a shard is moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// A node with a replica is draining.
    Drain,
    /// A node with a replica has been away for too long.
    Lost,
    /// A node with a replica was removed.
    Removed,
    /// The shard has too few replicas.
    Missing,
    /// The shard has too many replicas.
    Extra,
    /// Replicas or leaders are unevenly distributed.
    Balance,
    /// A move cannot finish, so the shard stays where it is.
    Cancel,
}

impl Reason {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Drain => "drain",
            Self::Lost => "lost node",
            Self::Removed => "removed node",
            Self::Missing => "too few replicas",
            Self::Extra => "too many replicas",
            Self::Balance => "balance",
            Self::Cancel => "its move cannot finish",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub shard: u16,
    pub from_generation: u64,
    pub from: Vec<u64>,
    pub to: Vec<u64>,
    pub reason: Reason,
}

impl Step {
    pub fn command(&self) -> MetaCommand {
        MetaCommand::Place {
            shard: self.shard,
            from_generation: self.from_generation,
            replicas: self.to.clone(),
        }
    }
}

/// Which nodes are available, and which shards must not be moved.
#[derive(Clone, Debug, Default)]
pub struct NodeAvailability {
    pub alive: BTreeSet<u64>,
    /// Nodes that have been away for so long that their replicas are moved.
    pub lost: BTreeSet<u64>,
    /// Shards that are being moved, or have no leader to move them. They are left alone.
    pub busy: BTreeSet<u16>,
}

/// Returns the next step, if there is anything to do.
pub fn next(state: &MetaState, availability: &NodeAvailability) -> Option<Step> {
    // Removed nodes come first, because no new placement may name one. Drains come after repairs,
    // because they wait for all other moves.
    evacuate(state, availability, Reason::Removed)
        .or_else(|| evacuate(state, availability, Reason::Lost))
        .or_else(|| add_missing(state, availability))
        .or_else(|| evacuate(state, availability, Reason::Drain))
        .or_else(|| remove_extra(state, availability))
        .or_else(|| balance_replicas(state, availability))
        .or_else(|| balance_leaders(state, availability))
}

/// Returns all steps until nothing is left to do, at most `max`.
pub fn all(mut state: MetaState, availability: &NodeAvailability, max: usize) -> Vec<Step> {
    let mut steps = Vec::new();
    while steps.len() < max
        && let Some(step) = next(&state, availability)
        && state.apply(step.command()).is_ok()
    {
        steps.push(step);
    }
    steps
}

/// Members that may receive replicas.
fn eligible_nodes<'a>(
    state: &'a MetaState,
    availability: &'a NodeAvailability,
) -> impl Iterator<Item = u64> + 'a {
    let active = state.present().filter(|(_, member)| member.state == MemberState::Active);
    active.map(|(number, _)| number).filter(|number| availability.alive.contains(number))
}

fn replica_counts(state: &MetaState, of: impl Fn(&Placement) -> &[u64]) -> BTreeMap<u64, usize> {
    let mut replica_counts: BTreeMap<u64, usize> =
        state.present().map(|(number, _)| (number, 0)).collect();
    for member in state.placement.iter().flat_map(|placement| of(placement).iter()) {
        *replica_counts.entry(*member).or_default() += 1;
    }
    replica_counts
}

/// The eligible node with the fewest replicas that has none of this shard.
fn least_loaded(
    state: &MetaState,
    availability: &NodeAvailability,
    placement: &Placement,
) -> Option<u64> {
    let replica_counts = replica_counts(state, |placement| &placement.replicas);
    eligible_nodes(state, availability)
        .filter(|member| !placement.replicas.contains(member))
        .min_by_key(|member| (replica_counts.get(member).copied(), *member))
}

/// Returns the shards that may be moved now, with their placements, in order of shard number.
fn movable_shards<'a>(
    state: &'a MetaState,
    availability: &'a NodeAvailability,
) -> impl Iterator<Item = (usize, &'a Placement)> {
    state
        .placement
        .iter()
        .enumerate()
        .filter(|(shard, _)| !availability.busy.contains(&(*shard as u16)))
}

fn step(shard: usize, placement: &Placement, to: Vec<u64>, reason: Reason) -> Option<Step> {
    Some(Step {
        shard: shard as u16,
        from_generation: placement.generation,
        from: placement.replicas.clone(),
        to,
        reason,
    })
}

/// Why a member should have no replicas, if so.
fn why_leaving(state: &MetaState, availability: &NodeAvailability, member: &u64) -> Option<Reason> {
    match state.members.get(member).map(|member| member.state) {
        Some(MemberState::Removed) => Some(Reason::Removed),
        _ if availability.lost.contains(member) => Some(Reason::Lost),
        Some(MemberState::Draining) => Some(Reason::Drain),
        _ => None,
    }
}

/// Places a moving shard on its current `voters` again, if the move waits for a node that is
/// leaving, or would end without a majority. Otherwise it would hold up other moves for ever.
pub fn cancel(
    state: &MetaState,
    availability: &NodeAvailability,
    shard: u16,
    voters: &BTreeSet<u64>,
) -> Option<Step> {
    let why = |member: &u64| why_leaving(state, availability, member);
    let placement = state.placement.get(usize::from(shard))?;
    let wanted: BTreeSet<u64> = placement.replicas.iter().copied().collect();
    let can_vote = |member: &u64| matches!(why(member), None | Some(Reason::Drain));
    if wanted.difference(voters).all(|newcomer| why(newcomer).is_none())
        && has_quorum(&wanted, &wanted.iter().copied().filter(can_vote).collect())
    {
        return None;
    }
    let kept = placement.replicas.iter().filter(|member| voters.contains(member));
    let to = kept.chain(voters.difference(&wanted)).copied();
    let to = to.filter(|member| why(member) != Some(Reason::Removed)).collect();
    step(usize::from(shard), placement, to, Reason::Cancel)
}

/// Moves a replica away from a node that is leaving for this reason, if another node can take it.
fn evacuate(state: &MetaState, availability: &NodeAvailability, reason: Reason) -> Option<Step> {
    let why = |member: &u64| why_leaving(state, availability, member);
    let is_present = |member: &u64| why(member) != Some(Reason::Removed);
    movable_shards(state, availability).find_map(|(shard, placement)| {
        let at = placement.replicas.iter().position(|member| why(member) == Some(reason))?;
        let mut to = placement.replicas.clone();
        match least_loaded(state, availability, placement) {
            Some(target) => {
                to[at] = target;
                to.retain(is_present);
                step(shard, placement, to, reason)
            }
            // No node can take the replica, and its current node will not return, so the group
            // shrinks.
            None if reason == Reason::Removed && to.iter().any(is_present) => {
                to.retain(is_present);
                step(shard, placement, to, reason)
            }
            // No node can take the replica, but another one can at least lead.
            None if at == 0 => {
                let next = placement.replicas.iter().position(|member| {
                    why(member).is_none() && availability.alive.contains(member)
                })?;
                to.swap(0, next);
                step(shard, placement, to, reason)
            }
            None => None,
        }
    })
}

/// Adds all missing replicas of a shard in one step. Adding them one by one would turn a group of
/// one into a group of two, which stops if either node fails.
fn add_missing(state: &MetaState, availability: &NodeAvailability) -> Option<Step> {
    let copies = usize::from(state.copies());
    movable_shards(state, availability)
        .filter(|(_, placement)| placement.replicas.len() < copies)
        .find_map(|(shard, placement)| {
            let mut filled = placement.clone();
            while filled.replicas.len() < copies
                && let Some(target) = least_loaded(state, availability, &filled)
            {
                filled.replicas.push(target);
            }
            (filled != *placement)
                .then(|| step(shard, placement, filled.replicas, Reason::Missing))?
        })
}

/// Removes one surplus replica of a shard, preferably from a node that is down, then from one that
/// is leaving. Otherwise the node with the most replicas loses it, but not the preferred leader.
fn remove_extra(state: &MetaState, availability: &NodeAvailability) -> Option<Step> {
    let replica_counts = replica_counts(state, |placement| &placement.replicas);
    let (shard, placement) = movable_shards(state, availability)
        .find(|(_, placement)| placement.replicas.len() > usize::from(state.copies()))?;
    let rank = |at: &usize| {
        (
            !availability.alive.contains(&placement.replicas[*at]),
            why_leaving(state, availability, &placement.replicas[*at]).is_some(),
            *at > 0,
            replica_counts.get(&placement.replicas[*at]).copied(),
            *at,
        )
    };
    let goes = &placement.replicas[(0..placement.replicas.len()).max_by_key(rank)?];
    step(
        shard,
        placement,
        placement.replicas.iter().copied().filter(|member| member != goes).collect(),
        Reason::Extra,
    )
}

fn balance_replicas(state: &MetaState, availability: &NodeAvailability) -> Option<Step> {
    if state.awaits_members() {
        return None;
    }
    let replica_counts = replica_counts(state, |placement| &placement.replicas);
    let eligible: BTreeSet<u64> = eligible_nodes(state, availability).collect();
    let count = |member: &u64| replica_counts.get(member).copied().unwrap_or(0);
    let fewest = eligible.iter().copied().min_by_key(|member| (count(member), *member))?;
    let mut fullest: Vec<u64> =
        eligible.iter().copied().filter(|member| count(member) > count(&fewest) + 1).collect();
    fullest.sort_by_key(|member| (std::cmp::Reverse(count(member)), *member));
    fullest.into_iter().find_map(|member| {
        let movable = |placement: &Placement| {
            placement.replicas.contains(&member) && !placement.replicas.contains(&fewest)
        };
        let all = movable_shards(state, availability).filter(|(_, placement)| movable(placement));
        // Shards led by this member are moved last. They need two leadership transfers, and an
        // operator may have placed them there a moment ago.
        let (shard, placement) = all.min_by_key(|(shard, placement)| {
            (placement.replicas.first() == Some(&member), *shard)
        })?;
        let to = placement
            .replicas
            .iter()
            .map(|replica| if *replica == member { fewest } else { *replica })
            .collect();
        step(shard, placement, to, Reason::Balance)
    })
}

/// Reorders replicas, which moves leaders but no data.
fn balance_leaders(state: &MetaState, availability: &NodeAvailability) -> Option<Step> {
    let leads = replica_counts(state, |placement| placement.replicas.get(..1).unwrap_or(&[]));
    let eligible: BTreeSet<u64> = eligible_nodes(state, availability).collect();
    let count = |member: &u64| leads.get(member).copied().unwrap_or(0);
    let candidates = movable_shards(state, availability).filter_map(|(shard, placement)| {
        let leader = placement.replicas.first()?;
        let rest = placement.replicas.iter().skip(1).filter(|member| eligible.contains(member));
        let target = rest.min_by_key(|member| (count(member), **member))?;
        (count(leader) > count(target) + 1)
            .then(|| (count(leader) - count(target), shard, placement, *target))
    });
    let (_, shard, placement, target) =
        candidates.max_by_key(|(gain, shard, ..)| (*gain, std::cmp::Reverse(*shard)))?;
    let mut to = placement.replicas.clone();
    if let Some(at) = to.iter().position(|member| *member == target) {
        to.swap(0, at);
    }
    step(shard, placement, to, Reason::Balance)
}

#[cfg(test)]
pub(super) mod tests {
    use tallymesh_peer::NodeId;
    use tallymesh_storage::shard::initial_settings;

    use super::super::super::meta::settings::{Copies, SettingsChange};
    use super::*;
    use crate::bootstrap::NodeDescriptor;

    pub fn descriptor(number: u64) -> NodeDescriptor {
        NodeDescriptor {
            node: NodeId::from_member(number, 0),
            name: format!("n{number}"),
            address: format!("h{number}"),
            reads: 0,
        }
    }

    pub fn bootstrapped(nodes: u64, replication: u8) -> MetaState {
        let mut state = MetaState::default();
        let members = (1..=nodes).map(descriptor).collect();
        let asked_copies = Copies::Fixed(replication);
        let command = MetaCommand::Bootstrap {
            cluster_id: "x".to_owned(),
            shards: 16,
            replication,
            asked_copies,
            settings: initial_settings(),
            intake: Default::default(),
            tenants: Default::default(),
            members,
        };
        state.apply(command).expect("bootstrapped");
        state
    }

    /// A single node, as most clusters start.
    fn single_node() -> MetaState {
        let mut state = bootstrapped(1, 1);
        state.apply(MetaCommand::Set(SettingsChange::copies(Copies::Auto))).expect("set");
        state
    }

    fn availability(alive: impl IntoIterator<Item = u64>) -> NodeAvailability {
        NodeAvailability { alive: alive.into_iter().collect(), ..NodeAvailability::default() }
    }

    fn follow(state: &mut MetaState, availability: &NodeAvailability) -> Vec<Step> {
        let steps = all(state.clone(), availability, 1_000);
        assert!(steps.len() < 200, "it comes to an end");
        for step in &steps {
            let left = step.from.iter().filter(|member| !step.to.contains(member)).count();
            assert!(left <= 1, "one replica at a time");
            state.apply(step.command()).expect("applies");
        }
        steps
    }

    fn counts(state: &MetaState, of: impl Fn(&Placement) -> &[u64]) -> Vec<usize> {
        replica_counts(state, of).into_values().collect()
    }

    #[test]
    fn new_clusters_are_balanced() {
        for (nodes, replication) in [(1, 1), (2, 1), (3, 1), (3, 3), (4, 3), (5, 3), (7, 3)] {
            let mut state = bootstrapped(nodes, replication);
            let steps = follow(&mut state, &availability(1..=nodes));
            assert!(steps.iter().all(|step| step.reason == Reason::Balance));
            assert!(
                nodes > 3 || steps.is_empty(),
                "{nodes} nodes, {replication} copies: {steps:?}"
            );
        }
    }

    #[test]
    fn new_node_gets_its_share_of_replicas_and_leaders() {
        let mut state = bootstrapped(3, 3);
        state
            .apply(MetaCommand::Admit { joining: descriptor(4), dead: Vec::new() })
            .expect("let in");
        follow(&mut state, &availability(1..=4));
        assert_eq!(counts(&state, |p| &p.replicas), [12, 12, 12, 12]);
        assert_eq!(counts(&state, |p| &p.replicas[..1]), [4, 4, 4, 4]);
    }

    #[test]
    fn drained_node_ends_up_empty_or_without_leaders() {
        let mut state = bootstrapped(4, 3);
        state
            .apply(MetaCommand::SetMemberState { member: 2, state: MemberState::Draining })
            .expect("drains");
        follow(&mut state, &availability(1..=4));
        assert_eq!(state.shards_of(2).count(), 0);
        assert!(state.placement.iter().all(|p| p.replicas.len() == 3));

        let mut state = bootstrapped(3, 3);
        state
            .apply(MetaCommand::SetMemberState { member: 2, state: MemberState::Draining })
            .expect("drains");
        follow(&mut state, &availability(1..=3));
        assert!(state.placement.iter().all(|p| p.replicas.len() == 3 && p.replicas[0] != 2));
    }

    #[test]
    fn dead_node_keeps_its_replicas_until_it_counts_as_lost() {
        let mut state = bootstrapped(4, 3);
        let mut seen = availability([1, 3, 4]);
        let before = state.shards_of(2).count();
        follow(&mut state, &seen);
        assert_eq!(state.shards_of(2).count(), before);
        seen.lost.insert(2);
        let steps = follow(&mut state, &seen);
        assert!(steps.iter().any(|step| step.reason == Reason::Lost));
        assert_eq!(state.shards_of(2).count(), 0);
    }

    #[test]
    fn leader_with_fewer_shards_than_its_followers_keeps_them() {
        let mut state = bootstrapped(3, 3);
        for placement in &mut state.placement[..12] {
            placement.replicas = vec![1, 2, 3];
        }
        let seen = availability(1..=3);
        follow(&mut state, &seen);
        let leads = counts(&state, |p| &p.replicas[..1]);
        assert!(leads.iter().max().unwrap() - leads.iter().min().unwrap() <= 1, "{leads:?}");
    }

    #[test]
    fn shard_moved_by_an_operator_stays_and_others_balance_it() {
        for (nodes, replication) in [(4, 3), (5, 3), (7, 3)] {
            let balanced = {
                let mut state = bootstrapped(nodes, replication);
                follow(&mut state, &availability(1..=nodes));
                state
            };
            for shard in 0..balanced.placement.len() as u16 {
                let mut state = balanced.clone();
                let placement = state.placement[usize::from(shard)].clone();
                let to = (1..=nodes)
                    .find(|member| !placement.replicas.contains(member))
                    .expect("one without a copy");
                let replicas =
                    [to].into_iter().chain(placement.replicas[1..].iter().copied()).collect();
                state
                    .apply(MetaCommand::Place {
                        shard,
                        from_generation: placement.generation,
                        replicas,
                    })
                    .expect("moved");
                follow(&mut state, &availability(1..=nodes));
                assert_eq!(
                    state.placement[usize::from(shard)].replicas[0],
                    to,
                    "{nodes} nodes: shard {shard}"
                );
                let held = counts(&state, |p| &p.replicas);
                assert!(held.iter().max().unwrap() - held.iter().min().unwrap() <= 1, "{held:?}");
            }
        }
    }

    #[test]
    fn automatic_copies_become_three_with_the_third_member() {
        let mut state = single_node();
        state
            .apply(MetaCommand::Admit { joining: descriptor(2), dead: Vec::new() })
            .expect("let in");
        assert_eq!(
            follow(&mut state, &availability(1..=2)),
            [],
            "no shard leaves its only copy's node to be copied from another one later"
        );
        state
            .apply(MetaCommand::Admit { joining: descriptor(3), dead: Vec::new() })
            .expect("let in");
        assert_eq!(state.copies(), 3);
        let steps = follow(&mut state, &availability(1..=3));
        let copied = steps.iter().filter(|step| step.reason == Reason::Missing);
        assert_eq!(copied.clone().count(), 16);
        assert!(
            copied.into_iter().all(|step| step.from == [1] && step.to.len() == 3),
            "all copies at once"
        );
        assert_eq!(counts(&state, |p| &p.replicas), [16, 16, 16]);
        // The third node is removed. Its replicas are moved; those of the other nodes stay.
        state
            .apply(MetaCommand::SetMemberState { member: 3, state: MemberState::Removed })
            .expect("removed");
        follow(&mut state, &availability(1..=2));
        assert!(state.placement.iter().all(|p| p.replicas.len() == 2 && !p.replicas.contains(&3)));
        state
            .apply(MetaCommand::Admit { joining: descriptor(4), dead: Vec::new() })
            .expect("let in");
        follow(&mut state, &availability([1, 2, 4]));
        assert_eq!(counts(&state, |p| &p.replicas), [16, 16, 16]);
    }

    #[test]
    fn configured_number_of_copies_is_reached() {
        let mut state = bootstrapped(5, 3);
        for (copies, held) in [(5, 5), (1, 1), (3, 3)] {
            state
                .apply(MetaCommand::Set(SettingsChange::copies(Copies::Fixed(copies))))
                .expect("set");
            let before = state.clone();
            follow(&mut state, &availability(1..=5));
            assert!(
                state.placement.iter().all(|p| p.replicas.len() == held),
                "{copies}: {:?}",
                state.placement
            );
            let kept = |(now, was): (&Placement, &Placement)| {
                now.replicas.iter().any(|member| was.replicas.contains(member))
            };
            assert!(
                state.placement.iter().zip(&before.placement).all(kept),
                "one copy at least stays where it was"
            );
        }
        // The replica that is kept is on an available node.
        let mut alone = state.clone();
        alone.apply(MetaCommand::Set(SettingsChange::copies(Copies::Fixed(1)))).expect("set");
        follow(&mut alone, &availability([1, 2, 5]));
        assert!(
            alone
                .placement
                .iter()
                .all(|p| p.replicas.len() == 1 && p.replicas != [3] && p.replicas != [4])
        );
        let too_many = state.apply(MetaCommand::Set(SettingsChange::copies(Copies::Fixed(6))));
        assert!(too_many.is_err_and(|why| why.contains("6 nodes") && why.contains("are 5 nodes")));
        assert_eq!(state.copies(), 3);
    }

    #[test]
    fn surplus_replicas_leave_nodes_that_are_down_and_then_those_that_are_leaving() {
        let mut state = bootstrapped(3, 3);
        state.placement[0].replicas = vec![1, 2, 3];
        state.apply(MetaCommand::Set(SettingsChange::copies(Copies::Fixed(2)))).expect("set");
        let lost = NodeAvailability { lost: [2].into(), ..availability([1]) };
        assert_eq!(remove_extra(&state, &lost).expect("a step").to, [1, 3]);
        let drain = MetaCommand::SetMemberState { member: 2, state: MemberState::Draining };
        state.apply(drain).expect("drains");
        assert_eq!(remove_extra(&state, &availability(1..=3)).expect("a step").to, [1, 3]);
        assert_eq!(remove_extra(&state, &availability(2..=3)).expect("a step").to, [2, 3]);
    }

    #[test]
    fn moving_shards_are_not_moved_again() {
        let mut state = bootstrapped(2, 2);
        state
            .apply(MetaCommand::Admit { joining: descriptor(3), dead: Vec::new() })
            .expect("let in");
        state.apply(MetaCommand::Set(SettingsChange::copies(Copies::Fixed(3)))).expect("set");
        let busy = NodeAvailability { busy: (0..15).collect(), ..availability(1..=3) };
        assert_eq!(next(&state, &busy).map(|step| step.shard), Some(15));
        assert_eq!(next(&state, &NodeAvailability { busy: (0..16).collect(), ..busy }), None);
    }

    #[test]
    fn missing_replicas_are_placed_on_a_new_node() {
        let mut state = bootstrapped(2, 3);
        assert!(state.placement.iter().all(|p| p.replicas.len() == 2));
        state
            .apply(MetaCommand::Admit { joining: descriptor(3), dead: Vec::new() })
            .expect("let in");
        follow(&mut state, &availability(1..=3));
        assert!(state.placement.iter().all(|p| p.replicas.len() == 3));
        let leads = counts(&state, |p| &p.replicas[..1]);
        assert!(leads.iter().max().unwrap() - leads.iter().min().unwrap() <= 1, "{leads:?}");
    }
}
