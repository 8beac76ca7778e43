//! Simulates replicas of shards with virtual network, clock and disk, in one thread. The same seed
//! gives the same run.
//!
//! The code that runs is that of the product: log, state machine, replicas and their messages,
//! group commit, log time, snapshots. Only its environment is simulated, through parameters that
//! the product has anyway: [`tallymesh_storage::disk::SimDisk`], a clock, a channel between
//! replicas, and a source of random numbers. See `chaos-tests/README.md`.

mod client;
mod clock;
mod events;
mod faults;
mod invariants;
pub mod liveness;
mod operator;
mod plan;
mod random;
mod world;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Once};
use std::time::Duration;

use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::raft::runtime::set_hooks;
use tallymesh_storage::disk::{PowerCut, Unsynced};
use tallymesh_storage::planted::Bug;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

pub use invariants::Stats;
use liveness::{HEALED_WITHIN, describe, has_leaders, is_level};
use operator::Fleet;
pub use plan::{Plan, Weights};
use random::Random;
use world::node::End;
use world::{OUTSIDE, World};

/// Options of a run.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// A bug to plant; needs the feature `planted-bugs`.
    pub bug: Option<Bug>,
    /// Changes the plan that was derived from the seed.
    pub plan: Option<fn(&mut Plan)>,
    /// Whether to keep the whole trace.
    pub is_traced: bool,
}

/// The result of a seed.
#[derive(Clone, Debug)]
pub struct Report {
    pub seed: u64,
    /// Hash of all events in order, with their virtual time.
    pub trace_hash: u64,
    pub trace_events: u64,
    pub trace: Vec<String>,
    pub violations: Vec<String>,
    /// Whether the run ended early because of a known debug assertion in openraft; see `KNOWN`.
    pub is_cut_short: bool,
    pub stats: Stats,
    pub virtual_time: Duration,
}

/// Debug assertions in openraft that are known to fail. A follower that has forgotten committed
/// entries in a restart truncates its log before it installs a snapshot, and openraft asserts that
/// the truncated part holds no membership entry. Without debug assertions it continues, and the
/// snapshot contains everything.
const KNOWN: [&str; 1] = ["committed membership cannot conflict with the leader"];

impl Report {
    /// The message for a failed seed.
    pub fn failure(&self) -> String {
        let violations = self.violations.join("\n  ");
        format!(
            "seed {} fails:\n  {violations}\nreplay: make sim FROM={} SEEDS=1 TRACE=1",
            self.seed, self.seed
        )
    }
}

thread_local! {
    static PANICS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// Keeps panics in a simulation from being printed, because they are reported as findings of its
/// seed.
fn catch_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            let is_ours = PANICS.with_borrow_mut(|panics| {
                panics.as_mut().map(|panics| panics.push(info.to_string())).is_some()
            });
            if !is_ours {
                usual(info);
            }
        }));
    });
}

/// Runs a seed in a separate thread.
///
/// # Panics
/// No thread can be started.
pub fn run(seed: u64, options: &Options) -> Report {
    catch_panics();
    let options = options.clone();
    let thread = std::thread::Builder::new()
        .name(format!("seed {seed}"))
        .spawn(move || run_here(seed, &options));
    match thread.expect("a thread").join() {
        Ok(report) => report,
        Err(_) => Report {
            seed,
            trace_hash: 0,
            trace_events: 0,
            trace: Vec::new(),
            violations: vec!["the simulation itself panicked".to_owned()],
            is_cut_short: false,
            stats: Stats::default(),
            virtual_time: Duration::ZERO,
        },
    }
}

fn run_here(seed: u64, options: &Options) -> Report {
    PANICS.set(Some(Vec::new()));
    plant(options.bug);
    let mut plan = Plan::draw(seed);
    if let Some(change) = options.plan {
        change(&mut plan);
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("runtime");
    let is_traced = options.is_traced;
    let (world, virtual_time) = runtime.block_on(async move {
        let (orders, received) = mpsc::unbounded_channel();
        let world = World::new(seed, plan, is_traced, orders);
        play(&world, received).await;
        let time = world.now();
        for node in world.all_nodes() {
            node.end(&world, End::Kill).await;
        }
        world.end_tasks(OUTSIDE).await;
        (world, time)
    });
    drop(runtime);
    set_hooks(None);
    plant(None);
    let (trace_hash, trace_events, trace) = world.trace();
    let mut judge = world.judge.lock();
    let mut violations = std::mem::take(&mut judge.violations);
    violations.extend(
        judge.disks.found.iter().map(|found| format!("no damage without a cause: {found}")),
    );
    let panics = PANICS.take().unwrap_or_default();
    let is_known = |panic: &String| KNOWN.iter().any(|known| panic.contains(known));
    let is_cut_short = panics.iter().any(is_known);
    violations.extend(
        panics
            .iter()
            .filter(|panic| !is_known(panic))
            .map(|panic| format!("nothing panics: {panic}")),
    );
    Report {
        seed,
        trace_hash,
        trace_events,
        trace,
        violations,
        is_cut_short,
        stats: judge.stats,
        virtual_time,
    }
}

#[cfg(feature = "planted-bugs")]
fn plant(bug: Option<Bug>) {
    tallymesh_storage::planted::plant(bug);
}

#[cfg(not(feature = "planted-bugs"))]
fn plant(bug: Option<Bug>) {
    assert!(bug.is_none(), "bugs are planted with the feature `planted-bugs`");
}

async fn play(world: &Arc<World>, orders: mpsc::UnboundedReceiver<world::Order>) {
    let founded = timeout(HEALED_WITHIN, Fleet::found(world)).await;
    let Ok(fleet) = founded else {
        return world
            .judge
            .lock()
            .fail("it heals", format!("no group was founded\n    {}", describe(world)));
    };
    client::spawn_all(world);
    faults::run(world.clone(), fleet.clone(), orders).await;
    if !has_failed(world) && settle(world, &fleet).await && world.plan.cut_at_end {
        power_cut_at_the_end(world, &fleet).await;
    }
}

fn has_failed(world: &World) -> bool {
    let judge = world.judge.lock();
    !judge.violations.is_empty()
        || !judge.disks.found.is_empty()
        || PANICS.with_borrow(|panics| panics.as_ref().is_some_and(|p| !p.is_empty()))
}

/// Ends all faults and waits until everything is acknowledged, all replicas have caught up, and all
/// counts are right. Returns whether that succeeded.
async fn settle(world: &Arc<World>, fleet: &Arc<Fleet>) -> bool {
    let began = Instant::now();
    let healed = timeout(HEALED_WITHIN, async {
        if world.plan.slower_us > 0 {
            while !has_leaders(world) {
                sleep(Duration::from_millis(50)).await;
            }
            world.note(format_args!("leaders after {:?}, and disks are quick", began.elapsed()));
            world.all_nodes().iter().for_each(|node| node.slower_us.store(0, Ordering::Relaxed));
        }
        // Writers notice that the run is over, and record the requests whose outcome they do not
        // know.
        while world.writing.load(Ordering::Relaxed) > 0 {
            sleep(Duration::from_millis(50)).await;
        }
        client::resend(world).await;
        while !(fleet.is_settled() && is_level(world, &fleet.wanted())) {
            if has_failed(world) {
                return;
            }
            sleep(Duration::from_millis(50)).await;
        }
    });
    if healed.await.is_err() {
        world.judge.lock().fail(
            "it heals",
            format!("not within {HEALED_WITHIN:?} after the last fault\n    {}", describe(world)),
        );
        return false;
    }
    if has_failed(world) {
        return false;
    }
    world.note(format_args!("healed after {:?}", began.elapsed()));
    let Some(totals) = totals(world, &fleet.wanted()) else { return false };
    world.judge.lock().settled(&totals);
    !has_failed(world)
}

/// Counts by shard and event name, which must be the same on all members.
fn totals(world: &Arc<World>, members: &[u64]) -> Option<BTreeMap<(ShardId, usize), u64>> {
    let mut random = Random::new(world.seed, "totals");
    let mut totals = BTreeMap::new();
    for id in members {
        let running = world.node(*id)?.running()?;
        for (shard, replica) in running.replicas.iter() {
            for name in 0..events::NAMES.len() {
                let query = events::query(name, &mut random);
                let answer = replica.state.read().state.query(&query).ok()?;
                let mut judge = world.judge.lock();
                judge.answer(*id, *shard, &query, &answer);
                totals.insert(
                    (*shard, name),
                    answer.cells.iter().map(|cell| cell.values.count).sum(),
                );
            }
        }
    }
    Some(totals)
}

/// Cuts the power of all nodes, so that everything not synced is lost. All acknowledged events must
/// be there afterwards.
async fn power_cut_at_the_end(world: &Arc<World>, fleet: &Arc<Fleet>) {
    for node in world.all_nodes() {
        world.judge.lock().disks.fail(node.id);
        node.end(world, End::Power(PowerCut { unsynced: Unsynced::Drop, seed: world.seed })).await;
        fleet.comes_back(node.id, Duration::from_millis(100));
    }
    settle(world, fleet).await;
}
