//! Runs seeds of the simulation. `make sim FROM=.. SEEDS=..` runs more; see
//! `chaos-tests/README.md`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;

use tallymesh_chaos_tests::sim::{Options, Plan, Report, Weights, run};

/// Number of seeds that is enough to exercise every kind of fault. `make test` runs fewer.
const SEEDS: u64 = 200;
/// Number of seeds for a test of one kind of fault.
const MUTE_SEEDS: u64 = 12;
const SLOW_SEEDS: u64 = 12;
const SET_BACK_SEEDS: u64 = 40;

/// Runs seeds on all cores, starting them in order. Calls `seen` with each report as it arrives.
fn run_all(from: u64, count: u64, options: &Options, mut seen: impl FnMut(Report)) {
    let threads = std::thread::available_parallelism().map_or(2, usize::from);
    let next = AtomicU64::new(from);
    let (sender, reports) = mpsc::sync_channel(threads);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            let (sender, next) = (sender.clone(), &next);
            scope.spawn(move || {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= from + count || sender.send(run(seed, options)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        reports.into_iter().for_each(&mut seen);
    });
}

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Runs seeds with a changed plan, and asserts that all pass. Returns the number of snapshots that
/// were installed.
fn all_pass(change: fn(&mut Plan), seeds: u64) -> u64 {
    let is_traced = number("TALLYMESH_SIM_TRACE", 0) > 0;
    let options = Options { plan: Some(change), is_traced, ..Options::default() };
    let (mut failed, mut installed) = (Vec::new(), 0);
    run_all(number("TALLYMESH_SIM_FROM", 0), seeds, &options, |report| {
        installed += report.stats.installed;
        report.trace.iter().for_each(|line| println!("{line}"));
        if !report.violations.is_empty() {
            eprintln!("{}", report.failure());
            failed.push(report.seed);
        }
    });
    assert!(failed.is_empty(), "{failed:?}");
    installed
}

#[test]
fn nothing_is_lost_or_counted_twice_in_any_seed() {
    let (from, count) = (number("TALLYMESH_SIM_FROM", 0), number("TALLYMESH_SIM_SEEDS", SEEDS));
    let options = Options { is_traced: number("TALLYMESH_SIM_TRACE", 0) > 0, ..Options::default() };
    let (mut failed, mut done) = (Vec::new(), 0);
    let (mut acks, mut installed, mut terms, mut replaced, mut cut_short) = (0, 0, 0, 0, 0);
    run_all(from, count, &options, |report| {
        done += 1;
        let stats = report.stats;
        (acks, installed, terms, replaced) = (
            acks + stats.acks,
            installed + stats.installed,
            terms + stats.terms,
            replaced + stats.replaced,
        );
        cut_short += u64::from(report.is_cut_short);
        report.trace.iter().for_each(|line| println!("{line}"));
        if !report.violations.is_empty() {
            eprintln!("{}", report.failure());
            failed.push(report.seed);
        }
        if done % 100 == 0 {
            eprintln!("{done} of {count} seeds, {} failed", failed.len());
        }
        if count == 1 {
            eprintln!(
                "{:?} {stats:?} trace {:016x} of {} events",
                report.virtual_time, report.trace_hash, report.trace_events
            );
        }
    });
    eprintln!(
        "{done} seeds from {from}: {acks} acks, {terms} terms, {installed} snapshots installed, \
         {replaced} nodes replaced, {cut_short} cut short; failed: {failed:?}"
    );
    assert!(failed.is_empty(), "{} of {count} seeds fail: {failed:?}", failed.len());
    if count >= SEEDS {
        assert!(
            acks > count * 30 && terms > count && installed > count && replaced > count / 20,
            "the seeds are about something"
        );
    }
}

/// A follower whose answer to a snapshot is lost while its connection stays open must still catch
/// up.
#[test]
fn receivers_of_snapshots_that_never_answer_are_told_again() {
    fn mute(plan: &mut Plan) {
        plan.weights = Weights { snapshot: 30, isolate: 8, one_way: 4, ..Weights::default() };
        plan.fault_gap_ms = (30, 400);
        plan.keeps_entries = false;
        plan.mute_install = 1_000;
    }
    assert!(all_pass(mute, MUTE_SEEDS) > 0, "the seeds are about something");
}

/// Each election takes many syncs, so on disks that stay slow it takes longer than the pause after
/// which another candidate would try on quick ones.
#[test]
fn leaders_are_elected_while_each_sync_takes_a_second() {
    fn slow(plan: &mut Plan) {
        plan.weights = Weights { kill: 3, power_cut_of_all: 1, ..Weights::default() };
        plan.slower_us = 1_000_000;
        (plan.cut_after_vote, plan.cut_after_append, plan.cut_at_install) = (0, 0, 0);
        (plan.dropped, plan.mute_install) = (0, 0);
    }
    all_pass(slow, number("TALLYMESH_SIM_SEEDS", SLOW_SEEDS));
}

/// Enables only disk rollbacks, so that any data loss is a bug in the election.
fn set_back(plan: &mut Plan) {
    plan.weights = Weights { set_back: 4, set_back_with_all: 8, ..Weights::default() };
    plan.fault_gap_ms = (30, 800);
    (plan.cut_after_vote, plan.cut_after_append, plan.cut_at_install) = (0, 0, 0);
}

/// No acked event is lost when a disk is rolled back.
#[test]
fn what_one_disk_forgot_the_others_bring_back() {
    all_pass(set_back, number("TALLYMESH_SIM_SEEDS", SET_BACK_SEEDS));
}

#[test]
fn same_seed_is_the_same_run() {
    for seed in number("TALLYMESH_SIM_FROM", 0)
        ..number("TALLYMESH_SIM_FROM", 0) + number("TALLYMESH_SIM_TWICE", 6)
    {
        let options = Options { is_traced: true, ..Options::default() };
        let (once, twice) = (run(seed, &options), run(seed, &options));
        if let Some(at) = once.trace.iter().zip(&twice.trace).position(|(a, b)| a != b) {
            let from = at.saturating_sub(5);
            panic!(
                "seed {seed} goes apart at {at}:\n{:#?}\n{:#?}",
                &once.trace[from..=at],
                &twice.trace[from..=at]
            );
        }
        assert_eq!(
            (once.trace_hash, once.trace_events, once.stats),
            (twice.trace_hash, twice.trace_events, twice.stats),
            "seed {seed}"
        );
        assert!(once.trace_events > 200, "seed {seed} does something");
    }
}

/// Checks that the simulation finds bugs which are planted on purpose.
#[cfg(feature = "planted-bugs")]
mod planted {
    use tallymesh_storage::planted::Bug;

    use super::*;

    fn as_drawn(_: &mut Plan) {}

    /// Makes power failures more frequent, and shortens the gaps between faults.
    fn power(plan: &mut Plan) {
        plan.weights.power_cut += 12;
        plan.weights.power_cut_of_all += 6;
        plan.fault_gap_ms = (50, 500);
    }

    fn votes(plan: &mut Plan) {
        plan.cut_after_vote = 300;
        plan.weights.elect += 12;
        plan.weights.power_cut += 6;
        plan.fault_gap_ms = (50, 400);
    }

    fn snapshots(plan: &mut Plan) {
        // Disable these faults, because they wait until all replicas are equal, and a run is short.
        (plan.weights.set_back, plan.weights.set_back_with_all, plan.weights.lying_disk) =
            (0, 0, 0);
        plan.weights.snapshot += 30;
        plan.weights.kill += 6;
        plan.weights.power_cut += 4;
        plan.weights.isolate += 6;
        plan.blocking_us = (0, 300_000);
        plan.keeps_entries = false;
        plan.fault_gap_ms = (30, 400);
    }

    fn installs(plan: &mut Plan) {
        snapshots(plan);
        plan.cut_at_install = 500;
        plan.weights.isolate += 20;
    }

    fn members(plan: &mut Plan) {
        snapshots(plan);
        plan.weights.replace += 12;
    }

    fn disks(plan: &mut Plan) {
        plan.weights.failed_sync += 20;
        plan.weights.power_cut += 10;
        plan.fault_gap_ms = (50, 500);
    }

    fn partitions(plan: &mut Plan) {
        plan.weights.isolate += 20;
        plan.weights.one_way += 10;
        plan.weights.stop += 10;
        plan.readers = 4;
        plan.fault_gap_ms = (50, 800);
    }

    fn retries(plan: &mut Plan) {
        plan.shards = 4;
        partitions(plan);
    }

    /// Only hanging disks: the old leader still believes that it leads.
    fn hanging(plan: &mut Plan) {
        set_back(plan);
        plan.weights = Weights { hanging_disk: 1, ..Weights::default() };
        plan.readers = 4;
    }

    /// Only disks that lose writes which they reported as synced.
    fn lying(plan: &mut Plan) {
        set_back(plan);
        plan.weights = Weights { lying_disk: 1, ..Weights::default() };
    }

    /// The planted bug, the number of seeds within which it must be found, and the plan for these
    /// seeds.
    type Case = (Bug, u64, fn(&mut Plan));

    /// `Bug::VoteNotAwaited` is missing, because only one seed in about two thousand shows it.
    const CASES: [Case; 19] = [
        (Bug::AckBeforeFsync, 60, power),
        (Bug::FailedSyncTriedAgain, 60, disks),
        (Bug::TruncationNotDurable, 60, partitions),
        (Bug::SnapshotFilesNotSynced, 60, snapshots),
        (Bug::OlderSnapshotOverwrites, 1_000, installs),
        (Bug::DedupMissingFromSnapshot, 60, snapshots),
        (Bug::AnswersMissingFromSnapshot, 60, snapshots),
        (Bug::HashMapOrder, 20, as_drawn),
        (Bug::VoteNotPersisted, 60, votes),
        (Bug::MembershipMissingFromSnapshot, 60, members),
        (Bug::LocalClock, 20, as_drawn),
        (Bug::NoTermCheck, 60, partitions),
        (Bug::ReadWithoutBarrier, 60, partitions),
        (Bug::DeposedLeaderAcks, 20, partitions),
        (Bug::DoubtIgnored, 200, set_back),
        (Bug::DoubtIgnored, 200, lying),
        (Bug::ReadWithoutBarrier, 60, hanging),
        (Bug::OutcomesMixedUp, 40, as_drawn),
        (Bug::RetryToAnotherShard, 40, retries),
    ];

    #[test]
    #[ignore = "takes minutes: make planted"]
    fn every_planted_bug_is_caught() {
        let wanted = std::env::var("TALLYMESH_SIM_BUG").ok();
        let mut missed = Vec::new();
        for (bug, budget, plan) in CASES {
            if wanted.as_ref().is_some_and(|wanted| *wanted != format!("{bug:?}")) {
                continue;
            }
            let options = Options { bug: Some(bug), plan: Some(plan), ..Options::default() };
            let caught = first_failing(number("TALLYMESH_SIM_BUDGET", budget), &options);
            match caught {
                Some(report) => {
                    eprintln!("{bug:?}: seed {} of {budget}: {}", report.seed, report.violations[0])
                }
                None => missed.push(bug),
            }
        }
        assert!(missed.is_empty(), "not caught: {missed:?}");
    }

    /// The same seeds pass without the planted bug, which shows that the bug is what makes them
    /// fail.
    #[test]
    #[ignore = "takes minutes: make planted"]
    fn seeds_that_catch_bugs_pass_without_one() {
        for plan in [
            power, votes, snapshots, installs, members, disks, partitions, retries, set_back,
            hanging, lying,
        ] {
            let options = Options { plan: Some(plan), ..Options::default() };
            let report = first_failing(number("TALLYMESH_SIM_BUDGET", 8), &options);
            assert!(
                report.is_none(),
                "{}",
                report.map(|report| report.failure()).unwrap_or_default()
            );
        }
    }

    fn first_failing(budget: u64, options: &Options) -> Option<Report> {
        let threads = std::thread::available_parallelism().map_or(2, |n| n.get() as u64);
        for from in (0..budget).step_by(threads as usize) {
            let mut failing = Vec::new();
            run_all(from, threads.min(budget - from), options, |report| {
                failing.extend((!report.violations.is_empty()).then_some(report))
            });
            if !failing.is_empty() {
                failing.sort_by_key(|report| report.seed);
                return failing.into_iter().next();
            }
        }
        None
    }
}
