//! Plans shard moves. Pure: each call returns the next step for the current state. A dry run
//! repeats it until nothing is left to do.

mod loads;
mod shortened;

use std::collections::{BTreeMap, BTreeSet};

use tallymesh_replica::raft::has_quorum;

use crate::meta::{MemberState, MetaCommand, MetaState, Placement};
use crate::services::room::Room;
pub(crate) use loads::Loads;
pub(crate) use shortened::shortened_by;

/// Maximum number of steps in a dry run.
pub(crate) const STEPS_MAX: usize = 4_096;
/// Above this load, a node gives up replicas. It must not wait for 1, where deletion begins,
/// because the replicas of a shard differ a little in size.
const HIGH_LOAD: f64 = 0.95;
/// A shard is not moved to make room if it is less than this part of the average on its node.
const RELIEF_MIN: f64 = 0.1;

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
    /// A node is about to delete history that another has room for.
    Space,
    /// Replicas or leaders are unevenly distributed.
    Balance,
    /// An operator has asked for this very move.
    Requested,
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
            Self::Space => "disk space",
            Self::Balance => "balance",
            Self::Requested => "requested",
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
    fn newcomers(&self) -> impl Iterator<Item = u64> {
        self.to.iter().copied().filter(|member| !self.from.contains(member))
    }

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
    /// Nodes that have been silent or unable to write for a while. They get no new replicas.
    pub stalled: BTreeSet<u64>,
    /// Shards that are being moved, or have no leader to move them. They are left alone.
    pub busy: BTreeSet<u16>,
    pub room: Room,
}

/// Returns the next step, if there is anything to do.
pub fn next(state: &MetaState, availability: &NodeAvailability) -> Option<Step> {
    let loads = &Loads::new(state, availability);
    // Removed nodes come first, because no new placement may name one. Drains come after repairs,
    // because they wait for all other moves.
    evacuate(state, availability, loads, Reason::Removed)
        .or_else(|| evacuate(state, availability, loads, Reason::Lost))
        .or_else(|| add_missing(state, availability, loads))
        .or_else(|| evacuate(state, availability, loads, Reason::Drain))
        .or_else(|| remove_extra(state, availability))
        .or_else(|| make_room(state, availability, loads))
        .or_else(|| balance_replicas(state, availability, loads))
        .or_else(|| balance_leaders(state, availability))
}

/// Returns all steps until nothing is left to do, at most `max`.
pub fn all(mut state: MetaState, availability: &NodeAvailability, max: usize) -> Vec<Step> {
    carry_out(&mut state, availability, max)
}

/// Like [`all`], and leaves the state as it is after these steps.
fn carry_out(state: &mut MetaState, availability: &NodeAvailability, max: usize) -> Vec<Step> {
    let mut steps = Vec::new();
    while steps.len() < max
        && let Some(step) = next(state, availability)
        && state.apply(step.command()).is_ok()
    {
        steps.push(step);
    }
    steps
}

/// A step that only lacks room, and the member that lacks it, once nothing else is left to do.
/// Disks may differ in size, so balancing counts only if it leaves a member without any replica.
pub fn blocked(state: &MetaState, availability: &NodeAvailability) -> Option<(Step, u64)> {
    let step = next(state, &NodeAvailability { room: Room::default(), ..availability.clone() })?;
    let loads = Loads::new(state, availability);
    let target =
        step.newcomers().find(|it| !loads.has_room(*it, step.shard.into(), step.reason))?;
    let matters = step.reason != Reason::Balance || state.shards_of(target).next().is_none();
    (matters && next(state, availability).is_none()).then_some((step, target))
}

/// Whether replicas are about to move, or may stand in for those of a member that is or was down.
pub fn is_provisional(state: &MetaState, availability: &NodeAvailability) -> bool {
    let may_be_replaced = |member: u64| {
        let held = state.shards_of(member).count();
        let is_drained = held == 0 && !state.is_active(member);
        !availability.alive.contains(&member) && !is_drained && held < state.placement.len()
    };
    // A smaller group has no majority to replace a member with.
    (state.copies() > 2 && state.present().any(|(member, _)| may_be_replaced(member)))
        || drained_but_needed(state, availability).is_some()
        || next(state, availability).is_some_and(|step| step.newcomers().next().is_some())
}

/// A drained member without which the shards do not fit. That happens if its drain found no room,
/// and its replicas left while it was stopped.
pub fn drained_but_needed(state: &MetaState, availability: &NodeAvailability) -> Option<u64> {
    let members = || state.present().map(|(member, _)| member);
    let drained =
        members().find(|it| !state.is_active(*it) && state.shards_of(*it).next().is_none())?;
    let all_back = NodeAvailability { alive: members().collect(), ..availability.clone() };
    (!Loads::new(state, &all_back).all_fits_on_active()).then_some(drained)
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
/// leaving, stalled or full, or would end without a majority. Otherwise it would hold up others.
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
    let can_join = |member: &u64| {
        why(member).is_none()
            && !availability.stalled.contains(member)
            && !availability.room.is_full(*member)
    };
    if wanted.difference(voters).all(can_join)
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
fn evacuate(
    state: &MetaState,
    availability: &NodeAvailability,
    loads: &Loads<'_>,
    reason: Reason,
) -> Option<Step> {
    let why = |member: &u64| why_leaving(state, availability, member);
    let is_present = |member: &u64| why(member) != Some(Reason::Removed);
    movable_shards(state, availability).find_map(|(shard, placement)| {
        let at = placement.replicas.iter().position(|member| why(member) == Some(reason))?;
        let mut to = placement.replicas.clone();
        match loads.target(shard, &to, reason) {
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
fn add_missing(
    state: &MetaState,
    availability: &NodeAvailability,
    loads: &Loads<'_>,
) -> Option<Step> {
    let copies = usize::from(state.copies());
    movable_shards(state, availability)
        .filter(|(_, placement)| placement.replicas.len() < copies)
        .find_map(|(shard, placement)| {
            let mut filled = placement.clone();
            while filled.replicas.len() < copies
                && let Some(target) = loads.target(shard, &filled.replicas, Reason::Missing)
            {
                filled.replicas.push(target);
            }
            // A third node that lacks room may do so for good.
            let stays_pair = filled.replicas.len() == 2
                && copies.min(eligible_nodes(state, availability).count()) > 2;
            (filled != *placement && !stays_pair)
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

/// Moves the largest replica that fits elsewhere away from a node with a high load.
fn make_room(
    state: &MetaState,
    availability: &NodeAvailability,
    loads: &Loads<'_>,
) -> Option<Step> {
    eligible_nodes(state, availability).filter(|it| loads.of(*it) > HIGH_LOAD).find_map(|member| {
        let relief_min = RELIEF_MIN * loads.of(member) / loads.count(member) as f64;
        let held = movable_shards(state, availability).filter(|it| it.1.replicas.contains(&member));
        let moves = held.filter_map(|(shard, placement)| {
            let relief = Some(loads.of_shard(member, shard)).filter(|it| *it >= relief_min)?;
            let target = loads.emptier_than(member, shard)?;
            let to = replaced(placement, member, target);
            Some((relief, step(shard, placement, to, Reason::Space)?))
        });
        moves.max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, step)| step)
    })
}

fn replaced(placement: &Placement, old: u64, new: u64) -> Vec<u64> {
    placement.replicas.iter().map(|member| if *member == old { new } else { *member }).collect()
}

fn balance_replicas(
    state: &MetaState,
    availability: &NodeAvailability,
    loads: &Loads<'_>,
) -> Option<Step> {
    if state.awaits_members() {
        return None;
    }
    let count = |member: &u64| loads.count(*member);
    let mut targets: Vec<u64> = eligible_nodes(state, availability).collect();
    let mut sources = targets.clone();
    targets.sort_by_key(|member| (count(member), *member));
    sources.sort_by_key(|member| (std::cmp::Reverse(count(member)), *member));
    let pairs =
        targets.iter().flat_map(|target| sources.iter().map(move |source| (source, target)));
    pairs.filter(|(source, target)| count(source) > count(target) + 1).find_map(
        |(source, target)| {
            let all = movable_shards(state, availability).filter(|(shard, placement)| {
                placement.replicas.contains(source)
                    && !placement.replicas.contains(target)
                    && loads.has_room(*target, *shard, Reason::Balance)
            });
            // Shards led by the source are moved last. They need two leadership transfers, and an
            // operator may have placed them there a moment ago.
            let (shard, placement) = all.min_by_key(|(shard, placement)| {
                (placement.replicas.first() == Some(source), *shard)
            })?;
            step(shard, placement, replaced(placement, *source, *target), Reason::Balance)
        },
    )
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
pub(super) mod tests;
