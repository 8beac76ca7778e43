//! Decides which faults happen, when and where. They are drawn from the seed with the plan's
//! weights.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tallymesh_replica::raft::runtime::scoped;
use tallymesh_replica::replicator::Replicator;
use tallymesh_storage::disk::{Disk, SimDisk};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::liveness::is_level;
use super::operator::{Fleet, any_cut};
use super::random::Random;
use super::world::net::NetConditions;
use super::world::node::{End, LOG_DIR, Node};
use super::world::{OUTSIDE, Order, World};

/// Time limit for the replicas to become equal again after a fault. If it passes, the next fault
/// that needs equal replicas is skipped.
const QUIET_WITHIN: Duration = Duration::from_secs(20);

struct Faults {
    world: Arc<World>,
    fleet: Arc<Fleet>,
    random: Random,
}

/// Injects faults until the fault period is over. Everything is repaired then, except for nodes
/// that are down; those restart later.
pub async fn run(world: Arc<World>, fleet: Arc<Fleet>, mut orders: mpsc::UnboundedReceiver<Order>) {
    let until = Instant::now() + world.plan.faults_for;
    let mut faults = Faults { random: Random::new(world.seed, "faults"), world, fleet };
    let (from, to) = faults.world.plan.fault_gap_ms;
    loop {
        let pause = faults.random.millis(from, to);
        tokio::select! {
            biased;
            () = tokio::time::sleep_until(until) => break,
            order = orders.recv() => match order {
                Some(Order::PowerCut(id)) => faults.cut_now(id).await,
                None => break,
            },
            () = sleep(pause) => faults.one().await,
        }
    }
    faults.mend().await;
}

impl Faults {
    async fn one(&mut self) {
        let weights = self.world.plan.weights.clone();
        let mut at = self.random.range(0, weights.sum());
        if weights.sum() == 0 {
            return;
        }
        let mut falls = |weight: u64| {
            let hit = at < weight;
            at = if hit { u64::MAX } else { at - weight.min(at) };
            hit
        };
        let nodes = self.world.all_nodes();
        let Some(node) = self.random.pick(&nodes).cloned() else { return };
        if falls(weights.power_cut) {
            self.power_cut(&node).await;
        } else if falls(weights.power_cut_of_all) {
            self.power_cut_of_all(&nodes).await;
        } else if falls(weights.kill) {
            self.kill(&node).await;
        } else if falls(weights.stop) {
            self.stop(&node);
        } else if falls(weights.isolate) {
            let others = nodes.iter().filter(|other| other.id != node.id);
            self.cut(others.flat_map(|other| [(node.id, other.id), (other.id, node.id)]).collect());
        } else if falls(weights.one_way) {
            let outward = self.random.per_mille(500);
            let others = nodes.iter().filter(|other| other.id != node.id);
            let pairs: Vec<_> = others
                .map(|other| if outward { (node.id, other.id) } else { (other.id, node.id) })
                .collect();
            let kept = self.random.range(1, pairs.len() as u64 + 1) as usize;
            self.cut(pairs.into_iter().take(kept).collect());
        } else if falls(weights.disk_full) {
            self.disk_full(&node);
        } else if falls(weights.failed_sync) {
            self.world.note(format_args!("n{}: the next sync fails", node.id));
            self.world.judge.lock().disks.fail(node.id);
            node.disk.fail_next_sync();
        } else if falls(weights.slow_disk) {
            self.slow_disk(&node);
        } else if falls(weights.flip) {
            self.flip(&node).await;
        } else if falls(weights.clock) {
            let by_ms = self.random.range(0, 240_000) as i64 - 120_000;
            self.world.note(format_args!("n{}: the clock jumps by {by_ms} ms", node.id));
            node.clock.jump(by_ms);
        } else if falls(weights.snapshot) {
            self.snapshots(&node);
        } else if falls(weights.elect) {
            self.elect(&node).await;
        } else if falls(weights.replace) {
            self.fleet.replace(&self.world, node.id);
        } else if falls(weights.wipe) {
            self.wipe(&node).await;
        } else if falls(weights.rough) {
            self.rough();
        } else if falls(weights.set_back) {
            self.set_back(&node, false).await;
        } else if falls(weights.set_back_with_all) {
            self.set_back(&node, true).await;
        } else if falls(weights.hanging_disk) {
            self.hanging_disk(&node);
        } else if falls(weights.lying_disk) {
            self.lying_disk(&node).await;
        }
    }

    fn down_for(&mut self) -> Duration {
        let far = if self.random.per_mille(200) { 6_000 } else { 1_500 };
        self.random.millis(20, far)
    }

    async fn end(&mut self, node: &Arc<Node>, how: End) {
        self.world.note(format_args!("n{}: {how:?}", node.id));
        let back = self.down_for();
        node.end(&self.world, how).await;
        self.fleet.comes_back(node.id, back);
    }

    /// Cuts the power during one of the next disk writes.
    async fn power_cut(&mut self, node: &Arc<Node>) {
        if node.running().is_none() {
            return;
        }
        let changes = self.random.range(1, 16);
        self.world.judge.lock().disks.fail(node.id);
        node.disk.fail_after(changes);
        let until = Instant::now() + Duration::from_millis(300);
        while !node.disk.is_cut() && Instant::now() < until {
            sleep(Duration::from_millis(1)).await;
        }
        let how = any_cut(&mut self.random);
        self.end(node, End::Power(how)).await;
    }

    async fn cut_now(&mut self, id: u64) {
        if let Some(node) = self.world.node(id).filter(|node| node.running().is_some()) {
            let how = any_cut(&mut self.random);
            self.end(&node, End::Power(how)).await;
        }
    }

    async fn power_cut_of_all(&mut self, nodes: &[Arc<Node>]) {
        let until = Instant::now() + self.random.millis(1, 30);
        for node in nodes {
            self.world.judge.lock().disks.fail(node.id);
            node.disk.fail_after(self.random.range(1, 8));
        }
        tokio::time::sleep_until(until).await;
        for node in nodes {
            if node.running().is_some() {
                let how = any_cut(&mut self.random);
                self.end(node, End::Power(how)).await;
            }
        }
    }

    async fn kill(&mut self, node: &Arc<Node>) {
        if node.running().is_some() {
            self.end(node, End::Kill).await;
        }
    }

    /// Pauses the process; it later continues without knowing that time has passed.
    fn stop(&mut self, node: &Arc<Node>) {
        let wait = self.random.millis(100, 6_000);
        self.world.note(format_args!("n{}: stopped for {wait:?}", node.id));
        self.world.hold(node.id);
        let (world, id) = (self.world.clone(), node.id);
        self.world.spawn(OUTSIDE, async move {
            sleep(wait).await;
            world.note(format_args!("n{id}: goes on"));
            world.go_on(id);
        });
    }

    fn cut(&mut self, pairs: Vec<(u64, u64)>) {
        let wait = self.random.millis(100, 5_000);
        self.world.note(format_args!("cut {pairs:?} for {wait:?}"));
        let (world, number) = (self.world.clone(), self.world.net.cut(pairs));
        self.world.spawn(OUTSIDE, async move {
            sleep(wait).await;
            world.net.mend(number);
        });
    }

    fn disk_full(&mut self, node: &Arc<Node>) {
        let used: usize = node.disk.files().values().map(Vec::len).sum();
        let room = self.random.range(0, 6_000);
        self.world.note(format_args!("n{}: {room} bytes of disk are left", node.id));
        self.world.judge.lock().disks.fail(node.id);
        node.disk.set_capacity(Some(used as u64 + room));
    }

    fn slow_disk(&mut self, node: &Arc<Node>) {
        let (slower, wait) = (self.random.range(10_000, 700_000), self.random.millis(200, 4_000));
        self.world.note(format_args!("n{}: syncs take {slower} us more for {wait:?}", node.id));
        node.slower_us.store(slower, Ordering::Relaxed);
        let (world, node) = (self.world.clone(), node.clone());
        world.spawn(OUTSIDE, async move {
            sleep(wait).await;
            node.slower_us.store(0, Ordering::Relaxed);
        });
    }

    /// Flips one bit in an old file while the process is down. The newest log file is excluded,
    /// because damage to its last record cannot be told from a torn write.
    async fn flip(&mut self, node: &Arc<Node>) {
        if node.running().is_none() || !self.fleet.doubt(node.id) {
            return;
        }
        self.end(node, End::Kill).await;
        let files = node.disk.files();
        let newest = files.keys().rfind(|path| path.starts_with(LOG_DIR)).cloned();
        let others: Vec<_> = files
            .iter()
            .filter(|(path, bytes)| Some(*path) != newest.as_ref() && !bytes.is_empty())
            .collect();
        let Some((path, bytes)) = self.random.pick(&others) else { return };
        let (offset, bit) =
            (self.random.range(0, bytes.len() as u64), self.random.range(0, 8) as u8);
        self.world.note(format_args!(
            "n{}: bit {bit} of byte {offset} turns in {}",
            node.id,
            path.display()
        ));
        self.world.judge.lock().disks.flip(node.id);
        let _ = node.disk.flip_bit(path, offset, bit);
    }

    fn snapshots(&mut self, node: &Arc<Node>) {
        if self.world.is_held(node.id) {
            return;
        }
        let Some(running) = node.running() else { return };
        for (shard, replica) in running.replicas.iter() {
            if self.random.per_mille(700) {
                self.world.note(format_args!("n{} is asked for a snapshot", node.id));
                replica.raft.trigger_snapshot();
            } else {
                self.world.note(format_args!("n{} carries its entries forward", node.id));
                running.log.carry_forward(shard.0, Box::new(drop));
            }
        }
    }

    async fn elect(&mut self, node: &Arc<Node>) {
        if self.world.is_held(node.id) {
            return;
        }
        let Some(running) = node.running() else { return };
        let replicas: Vec<_> = running.replicas.values().collect();
        if let Some(replica) = self.random.pick(&replicas) {
            self.world.note(format_args!("n{} stands for election", node.id));
            let _ = scoped(node.id, replica.raft.raft().trigger().elect(false)).await;
        }
    }

    /// Destroys the disk; a new node replaces the old one.
    async fn wipe(&mut self, node: &Arc<Node>) {
        if self.fleet.replace(&self.world, node.id).is_none() {
            return;
        }
        self.world.note(format_args!("n{} loses its disk", node.id));
        node.end(&self.world, End::Kill).await;
        self.fleet.forget(node.id);
        let disk: SimDisk = node.disk.clone();
        for path in disk.files().keys() {
            let _ = disk.remove(path);
        }
    }

    fn rough(&mut self) {
        let conditions = NetConditions {
            dropped: self.random.range(20, 400),
            doubled: self.random.range(0, 200),
            delay_us: (200, self.random.range(5_000, 400_000)),
        };
        let wait = self.random.millis(500, 4_000);
        self.world.note(format_args!("{conditions:?} for {wait:?}"));
        self.world.net.set_conditions(conditions);
        let world = self.world.clone();
        self.world.spawn(OUTSIDE, async move {
            sleep(wait).await;
            let plan = &world.plan;
            world.net.set_conditions(NetConditions {
                dropped: plan.dropped,
                doubled: plan.doubled,
                delay_us: plan.delay_us,
            });
        });
    }

    /// Ends all other faults and waits until all replicas are equal. Returns whether that happened
    /// in time. The other replicas then have everything that a rolled-back disk loses, and must not
    /// lose it too.
    async fn quiet(&mut self) -> bool {
        self.world.net.mend_all();
        let nodes = self.world.all_nodes();
        nodes.iter().for_each(|node| {
            self.world.go_on(node.id);
            node.slower_us.store(0, Ordering::Relaxed);
            node.hangs.send_replace(false);
            node.disk.set_capacity(None);
        });
        let until = Instant::now() + QUIET_WITHIN;
        while !(self.fleet.is_settled() && is_level(&self.world, &self.fleet.wanted())) {
            if Instant::now() >= until {
                return false;
            }
            sleep(Duration::from_millis(5)).await;
        }
        true
    }

    /// Rolls a disk back to an earlier state, either alone or while the power fails on all nodes.
    /// No other fault happens until all replicas are equal again: entries that were only on this
    /// disk and on another lost node could not be recovered by any election. After a power failure
    /// of all nodes, all of them return.
    async fn set_back(&mut self, node: &Arc<Node>, with_all: bool) {
        if !self.quiet().await || node.running().is_none() {
            return;
        }
        let past = node.disk.fork();
        let age = self.random.millis(50, 4_000);
        sleep(age).await;
        let is_whole = if with_all { self.lag(node).await } else { self.quiet().await };
        if !is_whole || self.world.all_nodes().iter().any(|node| node.running().is_none()) {
            return;
        }
        self.world.note(format_args!(
            "n{}: its disk is {age:?} older, the power goes for all: {with_all}",
            node.id
        ));
        let nodes = self.power_goes(node, with_all).await;
        node.disk.set_back(&past, any_cut(&mut self.random));
        self.power_comes_back(&nodes).await;
    }

    /// Cuts the power of this node or of all nodes. Returns the affected nodes.
    async fn power_goes(&mut self, node: &Arc<Node>, for_all: bool) -> Vec<Arc<Node>> {
        let nodes = if for_all { self.world.all_nodes() } else { vec![node.clone()] };
        for other in &nodes {
            let how = End::Power(any_cut(&mut self.random));
            self.world.judge.lock().disks.fail(other.id);
            other.end(&self.world, how).await;
        }
        nodes
    }

    /// Restarts these nodes after random delays, while an election waits for them. No other fault
    /// happens until all replicas are equal.
    async fn power_comes_back(&mut self, nodes: &[Arc<Node>]) {
        for node in nodes {
            let back = self.random.millis(20, 3_000);
            self.fleet.comes_back(node.id, back);
        }
        sleep(Duration::from_millis(100)).await;
        self.quiet().await;
    }

    /// Makes a replica on another node lag behind. With three replicas, only the third then has the
    /// newest acked entries, so it must become leader.
    async fn lag(&mut self, node: &Arc<Node>) -> bool {
        let others: Vec<u64> = self
            .world
            .all_nodes()
            .iter()
            .map(|other| other.id)
            .filter(|id| *id != node.id)
            .collect();
        let Some(lonely) = self.random.pick(&others).copied() else { return false };
        let all = self.world.all_nodes();
        let cut = all
            .iter()
            .filter(|other| other.id != lonely)
            .flat_map(|other| [(lonely, other.id), (other.id, lonely)])
            .collect();
        let number = self.world.net.cut(cut);
        sleep(self.random.millis(0, 600)).await;
        self.world.net.mend(number);
        true
    }

    /// Blocks all syncs of the node's disk for a while.
    fn hanging_disk(&mut self, node: &Arc<Node>) {
        let wait = self.random.millis(1_000, 12_000);
        self.world.note(format_args!("n{}: the disk hangs for {wait:?}", node.id));
        node.hangs.send_replace(true);
        let node = node.clone();
        self.world.spawn(OUTSIDE, async move {
            sleep(wait).await;
            node.hangs.send_replace(false);
        });
    }

    /// Makes the disk report syncs as done but lose the data when the power fails. The power fails
    /// either on this node while all replicas are equal, or on all nodes while another replica
    /// lags. If the remaining files are not from one point in time, the node is replaced.
    async fn lying_disk(&mut self, node: &Arc<Node>) {
        if !self.quiet().await || node.running().is_none() || !self.fleet.doubt(node.id) {
            return;
        }
        let (wait, with_all) = (self.random.millis(20, 3_000), self.random.per_mille(700));
        self.world.note(format_args!(
            "n{}: the disk lies about syncs for {wait:?}, then the power goes, for all: {with_all}",
            node.id
        ));
        self.world.judge.lock().disks.flip(node.id);
        node.disk.lie();
        sleep(wait).await;
        let with_all = with_all
            && self.lag(node).await
            && self.world.all_nodes().iter().all(|node| node.running().is_some());
        if !with_all && !self.quiet().await || node.running().is_none() {
            return;
        }
        let nodes = self.power_goes(node, with_all).await;
        self.power_comes_back(&nodes).await;
    }

    async fn mend(&mut self) {
        self.world.note(format_args!("the faults are over"));
        self.world.is_healing.store(true, Ordering::Relaxed);
        self.world.net.mend_all();
        for node in self.world.all_nodes() {
            node.slower_us.store(self.world.plan.slower_us, Ordering::Relaxed);
            node.hangs.send_replace(false);
            self.world.go_on(node.id);
            if node.disk.is_cut() && node.running().is_some() {
                let how = any_cut(&mut self.random);
                self.end(&node, End::Power(how)).await;
            }
            node.disk.set_capacity(None);
        }
    }
}
