//! Runs the planner and the leaders' steps together, while nodes come, die and are removed.

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use tallymesh_replica::raft::Group;

use super::*;
use crate::meta::settings::{Copies, SettingsChange};
use crate::meta::{MemberState, MetaCommand, Placement};
use crate::placement::plan::tests::{bootstrapped, descriptor, with_shares};
use crate::placement::rebalancer::steps::{GroupStep, next_step, successors, would_work};

const SEEDS: u64 = 1_000;
const SHARDS: usize = 6;
const ROUNDS_MAX: usize = 500;

struct Fleet {
    state: MetaState,
    nodes: NodeAvailability,
    groups: Vec<Group>,
}

impl Fleet {
    fn new(size: u64, copies: u8) -> Self {
        let mut state = bootstrapped(size, copies);
        state.placement.truncate(SHARDS);
        let group = |placement: &Placement| Group {
            voters: placement.replicas.iter().copied().collect(),
            is_membership_committed: true,
            ..Group::default()
        };
        let groups = state.placement.iter().map(group).collect();
        let nodes = NodeAvailability { alive: (1..=size).collect(), ..NodeAvailability::default() };
        Self { state, nodes, groups }
    }

    /// Lets each leader take one step, and plans. Returns whether anything changed.
    fn round(&mut self) -> bool {
        let (alive, mut has_changed) = (&self.nodes.alive, false);
        for (group, placement) in self.groups.iter_mut().zip(&self.state.placement) {
            assert!(group.has_majority(alive), "{group:?}");
            let candidates = group.leader.iter().chain(&group.voters);
            let leader = candidates.copied().find(|node| alive.contains(node)).expect("a voter");
            group.leader = Some(leader);
            group.last_log_index += 1_000;
            for member in group.voters.union(&group.learners).filter(|it| alive.contains(it)) {
                group.matched.insert(*member, group.last_log_index);
            }
            let ready = successors(&self.state, placement, leader, alive);
            match next_step(group, placement, leader, &ready) {
                GroupStep::AddLearner(member) => group.learners.extend([member]),
                GroupStep::RemoveLearner(member) => group.learners.retain(|it| *it != member),
                GroupStep::Transfer(target) => group.leader = Some(target),
                GroupStep::ChangeVoters(voters) if would_work(group, &voters, alive) => {
                    group.learners.retain(|it| !voters.contains(it));
                    group.voters = voters;
                }
                _ => continue,
            }
            has_changed = true;
        }
        let led = |shard: u16| Some((true, self.groups[usize::from(shard)].voters.clone()));
        let mut moves = Moves::new(&self.state, self.nodes.clone(), led);
        while let Some(step) = moves.next(&self.state) {
            assert_eq!(self.state.apply(step.command()), Ok(()), "{step:?}");
            has_changed = true;
        }
        has_changed
    }

    /// One fault, or one command of an operator. No shard loses its majority by it.
    fn disturb(&mut self, rng: &mut StdRng) {
        let (member, _) = self.state.present().choose(rng).expect("a member");
        let set = |state| MetaCommand::SetMemberState { member, state };
        let mut others = self.nodes.alive.clone();
        let is_alive = others.remove(&member);
        let command = match rng.random_range(0..8) {
            0 => {
                let number = self.state.members.len() as u64 + 1;
                self.nodes.alive.insert(number);
                MetaCommand::Admit { joining: descriptor(number), dead: Vec::new() }
            }
            1 => set(MemberState::Draining),
            2 => set(MemberState::Active),
            3 => MetaCommand::Set(SettingsChange::copies(Copies::Fixed(rng.random_range(1..=5)))),
            _ if is_alive => {
                if self.groups.iter().all(|group| group.has_majority(&others)) {
                    self.nodes.alive = others;
                }
                return;
            }
            4 => return self.nodes.lost.extend([member]),
            _ => set(MemberState::Removed),
        };
        // The number of copies may be refused.
        let _ = self.state.apply(command);
    }

    /// Gives up on the nodes that are down, and runs until nothing changes.
    fn settle(&mut self) {
        let members = self.state.present().map(|(member, _)| member);
        self.nodes.lost = members.filter(|member| !self.nodes.alive.contains(member)).collect();
        assert!((0..ROUNDS_MAX).any(|_| !self.round()), "shards move in circles");
    }

    /// Checks that all moves end, and that no shard does without a node that it could have.
    fn assert_settles(&mut self) {
        self.settle();
        let good = self.nodes.alive.iter().copied().filter(|node| self.state.is_active(*node));
        let good: BTreeSet<u64> = good.collect();
        let copies = usize::from(self.state.copies()).min(good.len());
        for (group, placement) in self.groups.iter().zip(&self.state.placement) {
            let seen = format!("{group:?}, {placement:?}, {:?}, good: {good:?}", self.nodes);
            assert_eq!(group.voters, BTreeSet::from_iter(placement.replicas.clone()), "{seen}");
            assert_eq!(group.voters.intersection(&good).count(), copies, "{seen}");
            assert!(group.learners.is_empty(), "{seen}");
        }
    }
}

#[test]
fn shards_get_their_copies_whatever_happens_to_nodes_during_moves() {
    for seed in 0..SEEDS {
        let rng = &mut StdRng::seed_from_u64(seed);
        let size: u8 = rng.random_range(2..=7);
        let mut fleet = Fleet::new(u64::from(size), rng.random_range(1..=size.min(5)));
        for _ in 0..rng.random_range(1..25) {
            fleet.disturb(rng);
            for _ in 0..rng.random_range(0..4) {
                fleet.round();
            }
        }
        println!("seed {seed}");
        fleet.assert_settles();
    }
}

#[test]
fn a_shard_without_a_majority_is_not_moved_and_holds_up_no_other_move() {
    let Fleet { mut state, nodes, .. } = Fleet::new(3, 3);
    state.placement.truncate(4);
    let (placed, other) = (BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 4, 5]));
    let led = [(true, placed.clone()), (true, other.clone()), (false, placed), (false, other)];
    let moves = Moves::new(&state, nodes, |shard| led.get(usize::from(shard)).cloned());
    assert_eq!(moves.moving, BTreeSet::from([1]));
    assert_eq!(moves.leaderless, BTreeSet::from([2, 3]));
}

#[test]
fn repairs_do_not_queue_behind_a_drain() {
    let Fleet { mut state, mut nodes, .. } = Fleet::new(5, 3);
    let placed = [vec![1, 2, 4], vec![1, 2], vec![1, 2, 5]];
    state.placement =
        placed.into_iter().map(|replicas| Placement { replicas, generation: 1 }).collect();
    let drain = MetaCommand::SetMemberState { member: 4, state: MemberState::Draining };
    state.apply(drain).expect("drains");
    nodes.alive.remove(&5);
    nodes.lost.insert(5);
    let reasons: Vec<Reason> = plan::all(state, &nodes, 3).iter().map(|step| step.reason).collect();
    assert_eq!(reasons, [Reason::Lost, Reason::Missing, Reason::Drain]);
}

#[test]
fn a_drain_goes_to_another_node_once_its_target_is_stalled() {
    let Fleet { mut state, mut nodes, .. } = Fleet::new(5, 3);
    state.placement = vec![Placement { replicas: vec![1, 2, 3], generation: 1 }];
    let drain = MetaCommand::SetMemberState { member: 3, state: MemberState::Draining };
    state.apply(drain).expect("drains");
    let mut round = |nodes: &NodeAvailability| {
        let mut moves = Moves::new(&state, nodes.clone(), |_| Some((true, [1, 2, 3].into())));
        let step = moves.next(&state)?;
        state.apply(step.command()).expect("is placed");
        Some((step.reason, step.to))
    };
    assert_eq!(round(&nodes), Some((Reason::Drain, vec![1, 2, 4])));
    assert_eq!(round(&nodes), None);
    nodes.stalled.insert(4);
    assert_eq!(round(&nodes), Some((Reason::Cancel, vec![1, 2, 3])));
    assert_eq!(round(&nodes), Some((Reason::Drain, vec![1, 2, 5])));
}

#[test]
fn moves_come_to_an_end_whatever_the_sizes_of_shards_and_disks() {
    for seed in 0..SEEDS / 4 {
        let (rng, mut fleet) = (&mut StdRng::seed_from_u64(seed), Fleet::new(4, 2));
        fleet.nodes.room = with_shares(&[(); 16].map(|()| rng.random_range(5..200))).room;
        for _ in 0..10 {
            fleet.disturb(rng);
            let room = &mut fleet.nodes.room;
            room.shards.values_mut().for_each(|size| size.history_bytes += rng.random_range(0..8));
            room.nodes.values_mut().for_each(|capacity| capacity.is_full = rng.random_bool(0.1));
            fleet.round();
        }
        fleet.settle();
        for (group, placement) in fleet.groups.iter().zip(&fleet.state.placement) {
            assert_eq!(
                group.voters,
                BTreeSet::from_iter(placement.replicas.clone()),
                "seed {seed}"
            );
        }
    }
}
