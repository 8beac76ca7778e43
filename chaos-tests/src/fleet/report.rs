//! The result of a run, for people and (as JSON) for programs.

pub mod gaps;

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use super::growth::Mishap;
use super::load::pace::{Pace, SLOW};
use super::load::{Outcome, Record, What};
use super::nemesis::Fault;
use super::nemesis::plan::{Kind, Step};
use super::store::fault_proxy::Trouble;
use super::verify::Verdict;
use gaps::{Acks, Times, longest};

#[derive(Clone, Debug, Serialize)]
pub struct Report {
    pub seed: u64,
    pub nodes: usize,
    /// Mutual TLS between the nodes.
    pub tls: bool,
    pub replication: String,
    /// Set if the run began with one node: the mishap that was injected while nodes were added.
    pub grown: Option<Mishap>,
    pub shards: u16,
    pub took_s: f64,
    pub events: usize,
    /// Requests of writers and probes.
    pub writes: Requests,
    pub reads: Requests,
    /// Batches that had no ack when the faults were over.
    pub resent_at_end: usize,
    pub verdict: Verdict,
    /// Results by kind of fault.
    pub faults: BTreeMap<Kind, OfKind>,
    /// Response times in milliseconds of healthy nodes while other nodes had a fault.
    pub read_ms_during_faults: Times,
    /// Like `read_ms_during_faults`, for requests that accept partial answers.
    pub partial_read_ms_during_faults: Times,
    pub read_ms_quiet: Times,
    pub write_ms_quiet: Times,
    /// Requests that failed although only graceful operations were in progress. Failures while the
    /// machine was too slow ([`SLOW`]) are counted in `failed_while_slow` instead.
    pub failed_while_graceful: usize,
    pub failed_while_slow: usize,
    /// Set if the nodes keep their history in an object store.
    pub store: Option<StoreReport>,
    /// Median slowdown of the machine compared with idle.
    pub times_slower: f64,
    /// Number of leader changes while clients were running. The next field counts those that no
    /// fault explains.
    pub leader_changes: usize,
    pub leader_changes_unexplained: usize,
    pub cpu_seconds: f64,
    pub events_per_cpu_second: f64,
    /// Reasons for failed requests, and how often each occurred.
    pub reasons: BTreeMap<String, u64>,
    pub schedule: Vec<Step>,
    pub findings: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Requests {
    pub ok: usize,
    pub flagged: usize,
    pub refused: usize,
    pub unknown: usize,
}

/// Faults that were injected into the object store, and what was read from it.
#[derive(Clone, Debug, Default, Serialize)]
pub struct StoreReport {
    /// Number of affected requests by kind of fault.
    pub harmed: BTreeMap<Trouble, u64>,
    pub damaged_files: u64,
    /// How often DuckDB read a table during faults.
    pub tables_read: u64,
}

/// The results for one kind of fault. All times are in milliseconds.
#[derive(Clone, Debug, Default, Serialize)]
pub struct OfKind {
    pub times: usize,
    /// Longest time without an ack, for each shard that an affected node led.
    pub write_gap: Times,
    /// Like `write_gap`, for all other shards.
    pub write_gap_others: Times,
    /// Longest time without a complete answer, from any node.
    pub read_gap: Times,
    pub heal: Times,
}

/// Input of a report.
pub struct Material<'a> {
    pub records: &'a [Record],
    pub faults: &'a [Fault],
    pub shards: u16,
    pub pace: &'a Pace,
}

impl Material<'_> {
    pub fn requests(&self, is: impl Fn(What) -> bool) -> Requests {
        let mut requests = Requests::default();
        for record in self.records.iter().filter(|record| is(record.what)) {
            *match record.outcome {
                Outcome::Ok => &mut requests.ok,
                Outcome::Flagged => &mut requests.flagged,
                Outcome::Refused => &mut requests.refused,
                Outcome::Unknown => &mut requests.unknown,
            } += 1;
        }
        requests
    }

    pub fn by_kind(&self) -> BTreeMap<Kind, OfKind> {
        let acks = Acks::of(self.records);
        let answered = |record: &&Record| record.what.is_read() && record.outcome == Outcome::Ok;
        let mut answers: Vec<f64> =
            self.records.iter().filter(answered).map(|record| record.ended_ms).collect();
        answers.sort_by(f64::total_cmp);
        let mut gaps: BTreeMap<Kind, [Vec<f64>; 4]> = BTreeMap::new();
        for fault in self.faults {
            let [led, others, read, heal] = gaps.entry(fault.step.kind).or_default();
            for shard in 0..self.shards {
                let gap = acks.gap(shard, fault.began_ms, fault.over_ms);
                if fault.led.contains(&shard) { led.push(gap) } else { others.push(gap) }
            }
            read.push(longest(&answers, fault.began_ms, fault.over_ms));
            heal.push(fault.heal_ms);
        }
        let of_kind = |(kind, [led, others, read, heal]): (Kind, [Vec<f64>; 4])| {
            let of_kind = OfKind {
                times: heal.len(),
                write_gap: Times::of(led),
                write_gap_others: Times::of(others),
                read_gap: Times::of(read),
                heal: Times::of(heal),
            };
            (kind, of_kind)
        };
        gaps.into_iter().map(of_kind).collect()
    }

    /// Response times of healthy nodes, either during faults and recovery or in quiet times.
    pub fn times(&self, what: impl Fn(What) -> bool, during_faults: bool) -> Times {
        let in_fault = |record: &Record| {
            self.faults
                .iter()
                .any(|f| record.ended_ms >= f.began_ms && record.began_ms <= f.ended_ms + f.heal_ms)
        };
        let counts = |record: &&Record| {
            what(record.what)
                && !record.at_victim
                && in_fault(record) == during_faults
                && matches!(record.outcome, Outcome::Ok | Outcome::Flagged)
        };
        Times::of(
            self.records
                .iter()
                .filter(counts)
                .map(|record| record.ended_ms - record.began_ms)
                .collect(),
        )
    }

    /// Counts the requests that failed after a graceful operation and before any other fault.
    /// Returns two numbers: failures that a node is to blame for, and failures while the machine
    /// was too slow. Requests that a stopped node refused are not counted, because they were never
    /// sent.
    pub fn failed_while_graceful(&self) -> [usize; 2] {
        let failed = |record: &&Record| {
            matches!(record.outcome, Outcome::Unknown) && self.is_graceful(record.ended_ms)
        };
        let (excused, blamed): (Vec<&Record>, Vec<&Record>) = self
            .records
            .iter()
            .filter(failed)
            .partition(|record| self.pace.was_slow(record.began_ms, record.ended_ms));
        [blamed.len(), excused.len()]
    }

    /// Whether the last fault that began by this time was a graceful one.
    pub fn is_graceful(&self, at_ms: f64) -> bool {
        let last = self
            .faults
            .iter()
            .filter(|fault| fault.began_ms <= at_ms)
            .max_by(|a, b| a.began_ms.total_cmp(&b.began_ms));
        last.is_some_and(|fault| fault.step.kind.is_graceful())
    }

    /// Whether a fault can explain a leader change at this time. Faults of the whole store cannot.
    pub fn explains(&self, at_ms: f64) -> bool {
        // A node that has returned gets its shards back after three seconds, a few at a time.
        const AFTERMATH_MS: f64 = 6_000.0;
        self.faults
            .iter()
            .filter(|fault| !fault.victims.is_empty())
            .any(|fault| at_ms >= fault.began_ms && at_ms <= fault.over_ms + AFTERMATH_MS)
    }
}

impl Report {
    pub fn passed(&self) -> bool {
        self.findings.is_empty()
            && self.verdict.lost == 0
            && self.verdict.twice == 0
            && self.verdict.differences.is_empty()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "seed {}: {} nodes{}, replication {}, {} shards, {:.0} s",
            self.seed,
            self.nodes,
            if self.tls { " over TLS" } else { "" },
            self.replication,
            self.shards,
            self.took_s
        )?;
        if let Some(mishap) = self.grown {
            writeln!(f, "grown       from one node, {mishap}")?;
        }
        writeln!(
            f,
            "events      {}, lost {}, counted twice {}",
            self.events, self.verdict.lost, self.verdict.twice
        )?;
        writeln!(
            f,
            "compared    {} answers, {} values, {} differences",
            self.verdict.questions,
            self.verdict.values,
            self.verdict.differences.len()
        )?;
        for (name, requests) in [("writes", self.writes), ("reads", self.reads)] {
            let Requests { ok, flagged, refused, unknown } = requests;
            writeln!(
                f,
                "{name:<11} {ok} ok, {flagged} flagged, {refused} refused, {unknown} without an \
                 answer"
            )?;
        }
        writeln!(f, "at the end  {} batches sent again", self.resent_at_end)?;
        let quiet =
            |times: Times| format!("p50 {} p99 {} max {} ms", times.p50, times.p99, times.max);
        writeln!(
            f,
            "read        {} in quiet; during faults, at nodes that were well, {} for all or \
             nothing, {} for all or a flagged part",
            quiet(self.read_ms_quiet),
            quiet(self.read_ms_during_faults),
            quiet(self.partial_read_ms_during_faults)
        )?;
        writeln!(f, "write       {} in quiet", quiet(self.write_ms_quiet))?;
        write!(f, "graceful    {} failed requests", self.failed_while_graceful)?;
        match self.failed_while_slow {
            0 => writeln!(f)?,
            more => writeln!(
                f,
                ", {more} more while the machine was over {SLOW} times slower than idle"
            )?,
        }
        if let Some(StoreReport { harmed, damaged_files, tables_read }) = &self.store {
            let harmed: Vec<String> =
                harmed.iter().map(|(trouble, requests)| format!("{requests} {trouble}")).collect();
            let values = self.verdict.values_by_duckdb;
            writeln!(
                f,
                "store       requests harmed: {}; {damaged_files} files damaged on disks",
                harmed.join(", ")
            )?;
            writeln!(
                f,
                "DuckDB      {tables_read} looks on the way, {values} values compared at the end"
            )?;
        }
        writeln!(
            f,
            "leaders     {} changes, {} without a fault",
            self.leader_changes, self.leader_changes_unexplained
        )?;
        writeln!(
            f,
            "CPU         {:.1} s of all nodes, {:.0} events a CPU-second",
            self.cpu_seconds, self.events_per_cpu_second
        )?;
        if !self.faults.is_empty() {
            writeln!(
                f,
                "\nms p50/p99/max   times  write gap (led by a victim)  write gap (others)      \
                 read gap                heal"
            )?;
        }
        for (kind, of) in &self.faults {
            let cell = |times: Times| {
                if times.count == 0 {
                    "-".to_owned()
                } else {
                    format!("{}/{}/{}", times.p50, times.p99, times.max)
                }
            };
            let [led, others, read, heal] =
                [of.write_gap, of.write_gap_others, of.read_gap, of.heal].map(cell);
            writeln!(f, "{kind:<16} {:>5}  {led:<27}  {others:<22}  {read:<22}  {heal}", of.times)?;
        }
        if !self.reasons.is_empty() {
            writeln!(f, "\nfailures")?;
        }
        for (reason, times) in &self.reasons {
            writeln!(f, "{times:>6}  {reason}")?;
        }
        for (what, lines) in
            [("differences", &self.verdict.differences), ("FINDINGS", &self.findings)]
        {
            if !lines.is_empty() {
                writeln!(f, "\n{what}")?;
            }
            lines.iter().try_for_each(|line| writeln!(f, "  {line}"))?;
        }
        writeln!(f, "\n{}", if self.passed() { "PASSED" } else { "FAILED" })
    }
}
