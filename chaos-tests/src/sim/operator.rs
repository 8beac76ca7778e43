//! Manages the simulated fleet: starts nodes that are down, initializes the Raft groups, and adds
//! and removes members one step at a time. Also starts elections and sends clock ticks to the
//! shards, as a real node does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use tallymesh_cluster::detector::SHORT_LOG_PAUSE;
use tallymesh_cluster::detector::campaigns::{LeaderStatus, Nodes};
use tallymesh_protocol::command::encode_configure;
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::raft::runtime::scoped;
use tallymesh_replica::raft::{Peer, RaftReplica};
use tallymesh_replica::replicator::Replicator;
use tallymesh_storage::clock::Clock;
use tallymesh_storage::disk::{PowerCut, Unsynced};
use tokio::time::{Instant, sleep, timeout};

use super::events::settings;
use super::random::Random;
use super::world::node::{End, Node, Running};
use super::world::{OUTSIDE, World};

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Time-out for one step of a membership change; the step is then retried.
const STEP_TIME: Duration = Duration::from_secs(3);
/// A new member becomes a voter when it lacks fewer entries than this.
const CAUGHT_UP: u64 = 20;

/// The intended members of the groups, and when nodes that are down restart.
pub struct Fleet {
    state: Mutex<State>,
}

struct State {
    wanted: BTreeSet<u64>,
    /// A node that is being removed; it stops when it is no longer a member of any group.
    leaving: Option<u64>,
    /// A node that may have to be replaced because its disk is damaged. No other node may be lost
    /// until then, or the majority would be gone.
    in_doubt: Option<u64>,
    back_at: BTreeMap<u64, Instant>,
    next_id: u64,
}

impl Fleet {
    /// Starts the nodes and initializes the groups with them as members.
    pub async fn found(world: &Arc<World>) -> Arc<Self> {
        let wanted: BTreeSet<u64> = (1..=world.plan.nodes).collect();
        for id in &wanted {
            let node = Node::new(world, *id);
            world.nodes.lock().insert(*id, node.clone());
            world.judge.lock().stats.boots += 1;
            node.boot(world).await.expect("a first start");
        }
        let members: BTreeMap<u64, Peer> = wanted.iter().map(|id| (*id, peer(*id))).collect();
        let first = world.node(1).and_then(|node| node.running()).expect("it has started");
        for replica in first.replicas.values() {
            scoped(1, replica.raft.raft().initialize(members.clone())).await.expect("a new group");
        }
        world.spawn(OUTSIDE, guard(world.clone()));
        let state = State {
            next_id: world.plan.nodes + 1,
            wanted,
            leaving: None,
            in_doubt: None,
            back_at: BTreeMap::new(),
        };
        let fleet = Arc::new(Self { state: Mutex::new(state) });
        for shard in (0..world.plan.shards).map(ShardId) {
            configure(world, shard).await;
        }
        world.spawn(OUTSIDE, starts(world.clone(), fleet.clone()));
        world.spawn(OUTSIDE, members_of_all(world.clone(), fleet.clone()));
        world.spawn(OUTSIDE, ticks(world.clone()));
        fleet
    }

    pub fn wanted(&self) -> Vec<u64> {
        self.state.lock().wanted.iter().copied().collect()
    }

    /// Whether no node is being added or removed.
    pub fn is_settled(&self) -> bool {
        self.state.lock().leaving.is_none()
    }

    /// Announces that the disk of this node will be damaged. Returns false if that is not allowed
    /// now.
    pub fn doubt(&self, id: u64) -> bool {
        let mut state = self.state.lock();
        let may = state.leaving.is_none() && state.in_doubt.is_none_or(|known| known == id);
        if may {
            state.in_doubt = Some(id);
        }
        may
    }

    /// Sets when a node that is about to go down restarts.
    pub fn comes_back(&self, id: u64, after: Duration) {
        self.state.lock().back_at.insert(id, Instant::now() + after);
    }

    /// Replaces `old` by a new, empty node. Does nothing while another replacement is in progress.
    pub fn replace(&self, world: &Arc<World>, old: u64) -> Option<u64> {
        let mut state = self.state.lock();
        if state.leaving.is_some()
            || state.in_doubt.is_some_and(|id| id != old)
            || !state.wanted.remove(&old)
        {
            return None;
        }
        let new = state.next_id;
        state.next_id += 1;
        state.wanted.insert(new);
        state.leaving = Some(old);
        world.nodes.lock().insert(new, Node::new(world, new));
        world.note(format_args!("n{new} is to replace n{old}"));
        state.back_at.insert(new, Instant::now());
        Some(new)
    }

    /// Records that this node's disk is gone, so the node never returns under the same id.
    pub fn forget(&self, id: u64) {
        self.state.lock().back_at.remove(&id);
    }

    fn is_wanted(&self, id: u64) -> bool {
        let state = self.state.lock();
        state.wanted.contains(&id) || state.leaving == Some(id)
    }
}

fn peer(id: u64) -> Peer {
    Peer { address: format!("n{id}") }
}

/// Returns a replica that believes it is the leader.
pub fn leader_of(world: &World, shard: ShardId) -> Option<(u64, Arc<RaftReplica>)> {
    world.all_nodes().iter().find_map(|node| {
        if world.is_held(node.id) {
            return None;
        }
        let running = node.running()?;
        let raft = running.replicas.get(&shard)?.raft.clone();
        let status = raft.status();
        (status.is_leader && status.leader == Some(node.id)).then_some((node.id, raft))
    })
}

async fn configure(world: &Arc<World>, shard: ShardId) {
    let wanted = settings(&world.plan);
    loop {
        if let Some((id, raft)) = leader_of(world, shard)
            && let Some(node) = world.node(id)
        {
            let command = encode_configure(node.clock.wall_ms(), &wanted);
            if let Ok(Ok(_)) = timeout(STEP_TIME, scoped(id, raft.propose(command))).await {
                return;
            }
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Returns the status of `leader` as seen from `node`, whose replica considers it the leader.
fn leader_status(world: &World, node: u64, shard: ShardId, leader: Option<u64>) -> LeaderStatus {
    let Some(leader) = leader else { return LeaderStatus::Lost };
    let is_reached = world.net.passes(node, leader) && world.net.passes(leader, node);
    let running = world.node(leader).and_then(|node| node.running()).filter(|_| is_reached);
    let leads = |running: &Running| {
        running.replicas.get(&shard).is_some_and(|replica| replica.raft.group().leads)
    };
    match running {
        _ if leader == node => LeaderStatus::Active,
        None => LeaderStatus::Lost,
        // A node with a hanging disk reports that itself.
        Some(_) if world.node(leader).is_some_and(|node| *node.hangs.borrow()) => {
            LeaderStatus::Lost
        }
        Some(running) if leads(&running) => LeaderStatus::Active,
        Some(_) => LeaderStatus::Unresponsive,
    }
}

/// Makes followers that have lost their leader stand for election, by the rule used in production
/// ([`FailureDetector`]): openraft's own elections are disabled, as in a real cluster.
async fn guard(world: Arc<World>) {
    loop {
        sleep(Duration::from_millis(40)).await;
        let nodes = world.all_nodes();
        for node in nodes.iter().filter(|node| !world.is_held(node.id)) {
            let Some(running) = node.running() else { continue };
            let reaches =
                |other: u64| world.net.passes(node.id, other) && world.net.passes(other, node.id);
            let is_there = |other: &u64| {
                world.node(*other).is_some_and(|other| other.running().is_some()) && reaches(*other)
            };
            for (shard, replica) in running.replicas.iter() {
                let group = replica.raft.group();
                let connected: BTreeSet<u64> = group
                    .voters
                    .iter()
                    .copied()
                    .filter(|id| *id == node.id || is_there(id))
                    .collect();
                let order: Vec<u64> = group.voters.iter().copied().collect();
                let sees = leader_status(&world, node.id, *shard, group.leader);
                let sync_time = |id| world.node(id).map_or(Duration::ZERO, |it| it.last_sync());
                let (me, now) = (node.id, world.now());
                let known = Nodes { me, connected: &connected, sync_time: &sync_time, now };
                let (is_due, lost_for) = {
                    let mut losses = running.losses.lock();
                    let is_due = losses.should_campaign(*shard, &group, sees, &order, known);
                    (is_due, losses.leaderless_for(*shard))
                };
                if !is_due {
                    continue;
                }
                if group.leader.is_none() && replica.behind.within(SHORT_LOG_PAUSE, node.id, &group)
                {
                    continue;
                }
                // The others must agree that the leader is gone.
                let agrees = |other: &&u64| {
                    let running = world.node(**other).and_then(|other| other.running());
                    let known = running.as_ref().and_then(|running| {
                        running.replicas.get(shard).map(|replica| replica.raft.group())
                    });
                    let is_lost = known.is_none_or(|group| {
                        !group.leads
                            && leader_status(&world, **other, *shard, group.leader)
                                != LeaderStatus::Active
                    });
                    if is_lost && let Some(voter) = running.and_then(|it| it.voter(*shard)) {
                        voter.give_up_leader();
                    }
                    is_lost
                };
                let others = connected
                    .iter()
                    .filter(|other| **other != node.id && Some(**other) != group.leader);
                if group.has_majority(&others.filter(agrees).copied().chain([node.id]).collect())
                    && let Some(voter) = running.voter(*shard)
                {
                    let (its_world, losses, shard, id) =
                        (world.clone(), running.losses.clone(), *shard, node.id);
                    world.spawn(node.id, async move {
                        if let Err(held) = voter.campaign(lost_for).await {
                            its_world.note(format_args!("n{id} s{shard} does not stand: {held}"));
                            losses.lock().defer(shard);
                        }
                    });
                } else {
                    running.losses.lock().found_no_majority(*shard, group.term);
                }
            }
        }
    }
}

/// Sends clock ticks to the shards, as a node's maintenance task does.
async fn ticks(world: Arc<World>) {
    loop {
        sleep(Duration::from_secs(1)).await;
        for node in world.all_nodes().iter().filter(|node| !world.is_held(node.id)) {
            if let Some(running) = node.running() {
                running.replicas.values().for_each(|replica| replica.owner.on_timer());
            }
        }
    }
}

/// Starts nodes that are due to come back, and restarts nodes whose replicas have stopped.
async fn starts(world: Arc<World>, fleet: Arc<Fleet>) {
    loop {
        for node in world.all_nodes().iter().filter(|node| !world.is_held(node.id)) {
            match node.running() {
                Some(running) => {
                    let stopped = running.stopped();
                    if let Some((shard, why)) = stopped.first() {
                        world.note(format_args!("n{} s{shard} has stopped: {why}", node.id));
                        restart(&world, &fleet, node, why).await;
                    }
                }
                None => start(&world, &fleet, node).await,
            }
        }
        sleep(LOOK_EVERY).await;
    }
}

async fn start(world: &Arc<World>, fleet: &Arc<Fleet>, node: &Arc<Node>) {
    let is_due = fleet.state.lock().back_at.get(&node.id).is_some_and(|at| *at <= Instant::now());
    if !is_due || !fleet.is_wanted(node.id) {
        return;
    }
    fleet.forget(node.id);
    world.note(format_args!("n{} starts", node.id));
    world.judge.lock().stats.boots += 1;
    // A start that hangs counts as failed.
    let started = timeout(Duration::from_secs(10), node.boot(world))
        .await
        .unwrap_or_else(|_| Err("it does not start in time".to_owned()));
    if let Err(why) = started {
        world.note(format_args!("n{} does not start: {why}", node.id));
        restart(world, fleet, node, &why).await;
    }
}

async fn restart(world: &Arc<World>, fleet: &Arc<Fleet>, node: &Arc<Node>, why: &str) {
    let is_damaged = world.judge.lock().disks.is_flipped(node.id);
    world.judge.lock().disks.stopped(node.id, why);
    let how =
        if node.disk.is_cut() { End::Power(world.random(node.id, any_cut)) } else { End::Kill };
    node.end(world, how).await;
    // A damaged node is replaced, not repaired. If another replacement is in progress, this is
    // retried.
    if is_damaged && fleet.replace(world, node.id).is_some() {
        return;
    }
    fleet.comes_back(node.id, world.random(node.id, |random| random.millis(50, 1_500)));
}

/// Draws one of the ways in which the power can fail.
pub fn any_cut(random: &mut Random) -> PowerCut {
    let unsynced = [Unsynced::Drop, Unsynced::Tear, Unsynced::Zero][random.range(0, 3) as usize];
    PowerCut { unsynced, seed: random.next() }
}

/// Changes the members of every group to the intended ones.
async fn members_of_all(world: Arc<World>, fleet: Arc<Fleet>) {
    loop {
        sleep(LOOK_EVERY).await;
        let mut done = true;
        for shard in (0..world.plan.shards).map(ShardId) {
            let step = timeout(STEP_TIME, members_of(&world, &fleet, shard)).await;
            done &= step.unwrap_or(false);
        }
        let leaving = fleet.state.lock().leaving;
        if let Some(old) = leaving.filter(|_| done) {
            world.note(format_args!("n{old} has left"));
            world.judge.lock().stats.replaced += 1;
            let node = world.nodes.lock().remove(&old);
            if let Some(node) = node {
                node.end(&world, End::Kill).await;
            }
            fleet.forget(old);
            let mut state = fleet.state.lock();
            state.leaving = None;
            state.in_doubt = state.in_doubt.filter(|id| *id != old);
        }
    }
}

/// Performs one step of a membership change. Returns true if nothing was left to do.
async fn members_of(world: &Arc<World>, fleet: &Arc<Fleet>, shard: ShardId) -> bool {
    let Some((id, raft)) = leader_of(world, shard) else { return false };
    let wanted: BTreeSet<u64> = fleet.wanted().into_iter().collect();
    let (voters, learners, applied, last, matching) = {
        let metrics = raft.raft().metrics();
        let metrics = metrics.borrow();
        let members = &metrics.membership_config;
        let voters: Vec<BTreeSet<u64>> = members.membership().get_joint_config().clone();
        let learners: BTreeSet<u64> = members.membership().non_write_voter_ids().collect();
        let applied = *members.log_id() <= metrics.last_applied;
        let matching = metrics.replication.clone().unwrap_or_default();
        (voters, learners, applied, metrics.last_log_index.unwrap_or(0), matching)
    };
    if !applied || voters.is_empty() {
        return false;
    }
    if voters == [wanted.clone()] {
        return learners.is_empty();
    }
    let known: BTreeSet<u64> = voters.iter().flatten().chain(&learners).copied().collect();
    let step = match wanted.difference(&known).next() {
        Some(new) => {
            world.note(format_args!("s{shard}: n{new} learns of n{id}"));
            scoped(id, raft.raft().add_learner(*new, peer(*new), false))
                .map(|r| r.map(drop).map_err(|e| e.to_string()))
                .boxed()
        }
        None => {
            let lacks = |new: &u64| {
                matching
                    .get(new)
                    .copied()
                    .flatten()
                    .map_or(last, |id| last.saturating_sub(id.index))
                    > CAUGHT_UP
            };
            if !world.plan.hasty && wanted.intersection(&learners).any(lacks) {
                return false;
            }
            world.note(format_args!("s{shard}: {wanted:?} vote, says n{id}"));
            scoped(id, raft.raft().change_membership(wanted.clone(), false))
                .map(|r| r.map(drop).map_err(|e| e.to_string()))
                .boxed()
        }
    };
    let done = step.await;
    world.note(format_args!("s{shard}: {done:?}"));
    false
}
