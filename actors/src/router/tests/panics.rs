//! Tests that every actor restarts after a panic under load, and that nothing is lost. A log entry
//! that panics every time it is applied must stop only its own shard, or the metadata group.

use std::cell::Cell;
use std::rc::Rc;

use tallymesh_cluster::meta::audit::Author;
use tallymesh_cluster::meta::group::machine::planted;
use tallymesh_replica::local::log_writer::LOG_WRITER;
use tallymesh_replica::raft::runtime::{Hooks, set_hooks};
use tallymesh_storage::clock::SystemClock;
use tallymesh_storage::disk::{RealDisk, SimDisk};
use tallymesh_supervision::{ActorState, ActorStatus};
use tokio::task::JoinHandle;

use super::cluster::alone;
use super::*;
use crate::router::lifecycle::start;

const SHARDS: u16 = 4;
/// Events of one request, for each shard.
const EVENTS: u64 = 10;

/// Waits until `is_so` is true for an actor.
async fn until(
    router: &ShardRouter,
    name: &str,
    is_so: impl Fn(&ActorStatus) -> bool,
) -> ActorStatus {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        // A shard is not listed while it is reopened.
        let actor = router.actors().into_iter().find(|actor| actor.name == name);
        if let Some(actor) = actor.as_ref().filter(|actor| is_so(actor)) {
            return actor.clone();
        }
        assert!(Instant::now() < deadline, "{name}: {actor:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Sends new events to every shard until it is told to stop, and repeats each batch until it is
/// acknowledged. Returns the number of requests.
fn load(router: &ShardRouter) -> (watch::Sender<bool>, JoinHandle<u64>) {
    let (end, ended) = watch::channel(false);
    let router = router.clone();
    let sending = async move {
        let mut sent = 0;
        while !*ended.borrow() {
            let events = batch(sent * EVENTS..(sent + 1) * EVENTS);
            let mut parts: Vec<(ShardId, Bytes)> =
                (0..router.shards()).map(|shard| (ShardId(shard), events.clone())).collect();
            while !parts.is_empty() {
                let outcomes = router.append(parts.clone(), TIMEOUT).await;
                parts = parts
                    .into_iter()
                    .zip(outcomes)
                    .filter(|(_, outcome)| outcome.is_err())
                    .map(|(part, _)| part)
                    .collect();
                tokio::time::sleep(Duration::from_millis(u64::from(!parts.is_empty()))).await;
            }
            sent += 1;
        }
        sent
    };
    (end, tokio::spawn(sending))
}

/// Makes every running actor panic, one after the other.
async fn panic_all(router: &ShardRouter) {
    let (end, sending) = load(router);
    let supervised =
        router.supervisor().list().into_iter().filter(|actor| actor.state == ActorState::Running);
    let names: Vec<String> = supervised.map(|actor| actor.name).collect();
    let of_peers: &[&str] = if router.cluster().is_some() {
        &["connections", "gossip", "failure-detector"]
    } else {
        &[]
    };
    let is_there = |name: &&str| names.iter().any(|found| found == name);
    assert!([LOG_WRITER, "snapshots", "shards"].iter().chain(of_peers).all(is_there), "{names:?}");
    for name in &names {
        assert!(router.supervisor().panic(name), "{name}");
        let again =
            until(router, name, |actor| actor.restarts == 1 && actor.state == ActorState::Running)
                .await;
        assert!(again.failure.is_some_and(|why| why.contains("panic")), "{name}");
    }
    for shard in router.local().running() {
        let name = format!("shard-{}", shard.parts.id);
        let before =
            until(router, &name, |actor| actor.state == ActorState::Running).await.restarts;
        let Some(running) =
            router.local().slot(shard.parts.id).and_then(|slot| slot.running().cloned())
        else {
            panic!("it runs")
        };
        running.panic();
        until(router, &name, |actor| actor.restarts > before && actor.state == ActorState::Running)
            .await;
    }
    // Makes the writer's own thread panic, in the middle of a batch.
    let before = until(router, LOG_WRITER, |_| true).await.restarts;
    router.local().log().append(u16::MAX - 9, Vec::new(), Box::new(|_| panic!("on purpose")));
    until(router, LOG_WRITER, |actor| {
        actor.restarts > before && actor.state == ActorState::Running
    })
    .await;
    end.send_replace(true);
    let sent = tokio::time::timeout(TIMEOUT, sending).await.expect("it goes on").expect("no panic");
    assert!(sent > 0);
    assert!(router.append(vec![(ShardId(0), batch(0..1))], TIMEOUT).await[0].is_ok());
    assert_eq!(
        counts(router).await,
        (0..router.shards()).map(|shard| (shard, sent * EVENTS)).collect(),
        "each event once"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_actor_of_a_single_node_restarts_after_a_panic_without_losing_data() {
    let dir = tempfile::tempdir().expect("directory");
    let real = || options(Arc::new(RealDisk), Arc::new(SystemClock::new()), dir.path(), SHARDS);
    let router = ShardRouter::start(real()).await.expect("start");
    panic_all(&router).await;
    let before = counts(&router).await;
    router.shutdown().await;
    let router = ShardRouter::start(real()).await.expect("start again");
    assert_eq!(counts(&router).await, before);
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_actor_of_a_cluster_node_restarts_after_a_panic_without_losing_data() {
    let dir = tempfile::tempdir().expect("directory");
    let options = options(Arc::new(RealDisk), Arc::new(SystemClock::new()), dir.path(), 2);
    let (waiting, _) = watch::channel(String::new());
    let router = ShardRouter::start_cluster(options, alone(), &waiting).await.expect("starts");
    until(&router, "introduction", |actor| actor.state == ActorState::Ended).await;
    panic_all(&router).await;
    router.shutdown().await;
}

/// Makes entries of shard 1 with this index panic when they are applied on this thread. 0 means
/// none.
fn poison() -> Rc<Cell<u64>> {
    let entry = Rc::new(Cell::new(0));
    let (poisoned, next) = (entry.clone(), Cell::new(0_u64));
    set_hooks(Some(Hooks {
        spawned: Box::new(|_, _| {}),
        random: Box::new(move |_| {
            next.set(next.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
            next.get()
        }),
        pause: Box::new(|_| Duration::ZERO),
        may_run: Box::new(|_, _| true),
        changed: Box::new(move |_, change| {
            assert!(
                change.shard != ShardId(1)
                    || change.log_id.index != poisoned.get()
                    || poisoned.get() == 0,
                "a poisoned entry"
            );
        }),
    }));
    entry
}

/// Makes the next entry of shard 1 panic every time it is applied, and checks that only this shard
/// stops.
async fn stops_at_a_poisoned_entry(router: &ShardRouter, poisoned: &Cell<u64>) {
    let both = |events: std::ops::Range<u64>| {
        [0, 1].map(|shard| (ShardId(shard), batch(events.clone()))).to_vec()
    };
    assert!(router.append(both(0..10), TIMEOUT).await.iter().all(Result::is_ok));
    let entry = router.status()[1].last_log_index + 1;
    poisoned.set(entry);
    let outcomes = router.append(both(10..20), Duration::from_secs(3)).await;
    assert!(outcomes[0].is_ok() && outcomes[1].is_err(), "{outcomes:?}");
    let stopped = until(router, "shard-1", |actor| actor.state == ActorState::Failed).await;
    assert_eq!(stopped.restarts, 1, "it is not begun a third time: {stopped:?}");
    assert!(
        stopped
            .failure
            .is_some_and(|why| why.contains(&format!("entry {entry} panicked, and again")))
    );
    tokio::time::sleep(Duration::from_secs(2)).await;
    until(router, "shard-1", |actor| actor.state == ActorState::Failed && actor.restarts == 1)
        .await;
    assert!(
        router.status()[1]
            .stopped
            .as_ref()
            .is_some_and(|why| why.contains(&format!("entry {entry}")))
    );
    assert!(
        router.append(vec![(ShardId(0), batch(20..30))], TIMEOUT).await[0].is_ok(),
        "the node lives"
    );
}

/// A single node on a simulated disk, in virtual time.
async fn simulated(disk: &SimDisk) -> ShardRouter {
    let clock = Arc::new(VirtualClock { start: Instant::now() });
    start::start(
        options(Arc::new(disk.clone()), clock, Path::new("/data"), 2),
        Blocking::Inline,
        None,
    )
    .await
    .expect("starts")
}

#[test]
fn shard_that_keeps_panicking_restarts_less_and_less_often_and_is_reported() {
    run(async {
        let router = simulated(&SimDisk::new()).await;
        let (began, mut panics) = (Instant::now(), 0);
        while began.elapsed() < Duration::from_secs(60) {
            if let Some(running) =
                router.local().slot(ShardId(1)).and_then(|slot| slot.running().cloned())
                && !running.parts.stop.is_set()
            {
                running.panic();
                panics += 1;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!((10..20).contains(&panics), "{panics} in a minute");
        let troubles = router.troubles();
        assert!(
            troubles.len() == 1
                && troubles[0].contains("shard-1 keeps failing")
                && troubles[0].contains("its actor panicked")
        );
        until(&router, "shard-1", |actor| actor.state == ActorState::Running).await;
        assert!(router.append(vec![(ShardId(1), batch(0..10))], TIMEOUT).await[0].is_ok());
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(router.troubles(), Vec::<String>::new(), "it has been well for a while");
        router.shutdown().await;
    });
}

/// Waits until the metadata group has stopped for good. Returns the message for operators.
async fn undecided(router: &ShardRouter) -> String {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(told) =
            router.troubles().into_iter().find(|told| told.contains("cannot be changed"))
        {
            return told;
        }
        assert!(Instant::now() < deadline, "{:?}", router.troubles());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

fn has_tenant(router: &ShardRouter, name: &str) -> bool {
    router.agreed().state().tenants.contains_key(name)
}

/// Proposes a command that panics on every node. The metadata group gives up after two attempts,
/// and the node continues with its previous state.
async fn lives_with_a_poisoned_decision(router: &ShardRouter, poison: &'static str) {
    router.add_tenant(&Author::default(), Tenant::new("before")).await.expect("added");
    planted::TENANTS.lock().insert(poison.to_owned());
    // The call would keep retrying until its own long time limit, so it is cut short here.
    let refused = tokio::time::timeout(
        Duration::from_secs(1),
        router.add_tenant(&Author::default(), Tenant::new(poison)),
    )
    .await;
    assert!(!matches!(refused, Ok(Ok(()))));
    let told = undecided(router).await;
    assert!(told.contains("applying entry") && told.contains("and again"), "{told}");
    let later = router.add_tenant(&Author::default(), Tenant::new("later")).await;
    assert!(later.is_err_and(|why| why.contains("applying entry")));
    assert!(has_tenant(router, "before") && !has_tenant(router, poison));
    assert!(
        router.append(vec![(ShardId(0), batch(0..10))], TIMEOUT).await[0].is_ok(),
        "the node lives"
    );
}

#[test]
fn metadata_entry_that_panics_twice_is_named_and_the_node_keeps_working() {
    const POISON: &str = "poison-alone";
    let disk = SimDisk::new();
    run(async {
        let router = simulated(&disk).await;
        lives_with_a_poisoned_decision(&router, POISON).await;
        router.shutdown().await;
        let router = simulated(&disk).await;
        assert!(
            undecided(&router).await.contains("and again"),
            "another process tries it anew, as often"
        );
        assert!(router.append(vec![(ShardId(0), batch(10..20))], TIMEOUT).await[0].is_ok());
        router.shutdown().await;
        // As if the node was upgraded to a build that can apply the entry.
        planted::TENANTS.lock().remove(POISON);
        let router = simulated(&disk).await;
        assert!(
            has_tenant(&router, "before")
                && has_tenant(&router, POISON)
                && router.troubles().is_empty()
        );
        router.add_tenant(&Author::default(), Tenant::new("after")).await.expect("added");
        assert_eq!(counts(&router).await[&0], 20);
        router.shutdown().await;
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_node_keeps_working_with_a_metadata_entry_that_panics() {
    let dir = tempfile::tempdir().expect("directory");
    let peers = alone();
    let start = async || {
        let options = options(Arc::new(RealDisk), Arc::new(SystemClock::new()), dir.path(), 2);
        let (waiting, _) = watch::channel(String::new());
        ShardRouter::start_cluster(options, peers.clone(), &waiting).await.expect("starts")
    };
    let router = start().await;
    lives_with_a_poisoned_decision(&router, "poison-among-peers").await;
    router.shutdown().await;
    let router = start().await;
    assert!(undecided(&router).await.contains("applying entry"));
    assert!(router.append(vec![(ShardId(0), batch(10..20))], TIMEOUT).await[0].is_ok());
    router.shutdown().await;
}

#[test]
fn shard_whose_entry_panics_twice_stops_and_names_it() {
    let disk = SimDisk::new();
    run(async {
        let poisoned = poison();
        let router = simulated(&disk).await;
        stops_at_a_poisoned_entry(&router, &poisoned).await;
        router.shutdown().await;
        let router = simulated(&disk).await;
        until(&router, "shard-1", |actor| actor.state == ActorState::Failed).await;
        assert!(
            router.append(vec![(ShardId(0), batch(30..40))], TIMEOUT).await[0].is_ok(),
            "nor does it keep the node from starting"
        );
        router.shutdown().await;
        // As if the node was upgraded to a build that can apply the entry.
        poisoned.set(0);
        let router = simulated(&disk).await;
        assert_eq!(counts(&router).await, BTreeMap::from([(0, 40), (1, 20)]));
        router.shutdown().await;
        set_hooks(None);
    });
}

#[tokio::test]
async fn replica_whose_entry_panics_twice_stops_and_names_it() {
    let dir = tempfile::tempdir().expect("directory");
    let options = options(Arc::new(RealDisk), Arc::new(SystemClock::new()), dir.path(), 2);
    let (waiting, _) = watch::channel(String::new());
    let poisoned = poison();
    let router = ShardRouter::start_cluster(options, alone(), &waiting).await.expect("starts");
    stops_at_a_poisoned_entry(&router, &poisoned).await;
    router.shutdown().await;
    set_hooks(None);
}
