//! Runs a campaign, which is one whole chaos test: starts a fleet and its clients, injects the
//! scheduled faults, and finally compares every answer with an independent count.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::clickhouse::ClickHouse;
use super::duckdb::DuckDb;
use super::growth::{self, Mishap};
use super::load::ledger::Ledger;
use super::load::pace::Pace;
use super::load::writers::WriterOptions;
use super::load::{Load, SEND_TIME_MAX, What, probes, readers, stream, writers};
use super::nemesis::plan::{Kind, Outlines, Step, plan};
use super::nemesis::{self, Fault};
use super::node::http::{Http, HttpOutcome};
use super::report::gaps::rounded;
use super::report::{Material, Report, StoreReport};
use super::store::Store;
use super::verify::truth::Truth;
use super::verify::{Verdict, verify};
use super::watch::Watch;
use super::{FOUNDED_WITHIN, Findings, Fleet, FleetOptions};

/// Time without faults at the beginning and at the end, for comparison.
const QUIET: Duration = Duration::from_secs(2);
/// Upper bound on steps per second, which limits the length of a schedule. A step takes a few
/// seconds.
const STEPS_PER_SECOND: f64 = 0.5;
/// Percentage of late events in runs that must move history to files.
const LATE_PERCENT: u8 = 50;
/// All replicas must be equal within this time after the last write.
const EQUAL_WITHIN: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub struct CampaignOptions {
    pub fleet: FleetOptions,
    pub seed: u64,
    pub kinds: Vec<Kind>,
    /// Duration after which no more faults begin.
    pub time: Duration,
    /// Maximum number of faults.
    pub steps_max: Option<usize>,
    pub lasts_max: Duration,
    pub writers: u16,
    pub writing: WriterOptions,
    pub readers: u64,
    pub read_every: Duration,
    /// Interval between two probes of one shard through one node.
    pub probe_every: Duration,
    /// If set, the fleet starts with one node and grows before the first fault. The value is the
    /// mishap to inject while it grows.
    pub grows: Option<Mishap>,
    /// A change to the cluster's settings to make during the run, in the format of
    /// `PUT /v1/settings`.
    pub asked_then: Option<Value>,
    /// Whether to kill all nodes at the end, and compare every answer again.
    pub power_cut_at_end: bool,
    /// A ClickHouse server to which the nodes export. It is killed repeatedly, and its data is
    /// checked at the end.
    pub clickhouse: Option<Arc<ClickHouse>>,
    /// Whether history is kept in an object store, into which faults are injected too. The schedule
    /// needs this before the store exists.
    pub with_store: bool,
    pub store: Option<Arc<Store>>,
}

impl CampaignOptions {
    pub fn new(nodes: usize, seed: u64, binary: PathBuf) -> Self {
        let mut fleet = FleetOptions::new(nodes, binary);
        stream::DEFINITIONS.clone_into(&mut fleet.config);
        Self {
            fleet,
            seed,
            kinds: Kind::ALL.to_vec(),
            time: Duration::from_secs(60),
            steps_max: None,
            lasts_max: Duration::from_secs(60),
            writers: 2 * nodes as u16,
            writing: WriterOptions {
                batches_per_second: 5.0,
                events_max: 300,
                late_percent: 10,
                duplicates: 0.05,
            },
            readers: nodes as u64,
            read_every: Duration::from_millis(100),
            probe_every: Duration::from_millis(200),
            grows: None,
            asked_then: None,
            power_cut_at_end: true,
            clickhouse: None,
            with_store: false,
            store: None,
        }
    }

    /// Adds a ClickHouse server to the campaign.
    ///
    /// # Errors
    /// ClickHouse is not installed.
    pub async fn add_clickhouse(&mut self) -> Result<()> {
        let clickhouse = ClickHouse::start().await?;
        self.fleet.settings.extend(clickhouse.settings());
        self.clickhouse = Some(clickhouse);
        Ok(())
    }

    /// Lets the fleet keep its history in a store: a new server, or the one that `url` names.
    ///
    /// # Errors
    /// See [`Store::open`].
    pub async fn add_store(&mut self, url: Option<&str>) -> Result<()> {
        let store = Store::open(url, self.fleet.nodes).await?;
        // If DuckDB is missing, say so before the campaign begins.
        DuckDb::of(&store)?;
        // Settings given explicitly come last and take precedence.
        self.fleet.settings.splice(0..0, store.settings());
        self.fleet.node_settings = store.node_settings();
        self.fleet.environment.extend(store.environment());
        // Only past hours are moved to files, so many events must be late.
        self.writing.late_percent = LATE_PERCENT;
        (self.with_store, self.store) = (true, Some(store));
        Ok(())
    }

    /// Returns the steps of the schedule: `steps_max` of them, or enough to fill the time.
    pub fn schedule(&self) -> Vec<Step> {
        let most = (self.time.as_secs_f64() * STEPS_PER_SECOND).ceil() as usize;
        let steps = self.steps_max.unwrap_or(most);
        let kinds = self
            .kinds
            .iter()
            .copied()
            .filter(|kind| self.is_large_enough_for(*kind) && self.lacks_for(*kind).is_none())
            .collect();
        let outlines = Outlines {
            nodes: self.fleet.nodes,
            shards: self.fleet.shards,
            kinds,
            steps,
            lasts_max: self.lasts_max,
        };
        plan(self.seed, &outlines)
    }

    /// Returns an option of `tallymesh chaos` that this kind of fault needs and the run lacks.
    pub fn lacks_for(&self, kind: Kind) -> Option<&'static str> {
        match kind {
            _ if kind.needs_store() && !self.with_store => Some("--store"),
            Kind::DiskFull if !self.fleet.has_small_disks => Some("--small-disks"),
            Kind::Upgrade if self.fleet.old_binary.is_none() => Some("--upgrade-from"),
            _ => None,
        }
    }

    /// Whether the fleet has enough nodes for this kind of fault.
    pub fn is_large_enough_for(&self, kind: Kind) -> bool {
        self.fleet.nodes >= kind.nodes_min(self.fleet.copies())
    }
}

/// The progress of a run.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    pub elapsed: Duration,
    pub doing: String,
    pub faults: usize,
    pub acked: u64,
    pub findings: usize,
}

/// Runs the campaign.
///
/// # Errors
/// The fleet could not be started. Anything else is in the report.
pub async fn run(options: &CampaignOptions, progress: &watch::Sender<Progress>) -> Result<Report> {
    progress.send_modify(|progress| "founding".clone_into(&mut progress.doing));
    let fleet = match options.grows {
        Some(_) => growth::start_alone(options.fleet.clone()).await?,
        None => Fleet::start(options.fleet.clone()).await?,
    };
    let fleet = Arc::new(fleet);
    let report = run_on(&fleet, options, progress).await;
    if !report.as_ref().is_ok_and(Report::passed) {
        fleet.keep();
    }
    report
}

/// Runs the campaign on a fleet that is ready. If the fleet is meant to grow, only its first node
/// is running.
///
/// # Errors
/// Fails if the first events are not accepted.
pub async fn run_on(
    fleet: &Arc<Fleet>,
    options: &CampaignOptions,
    progress: &watch::Sender<Progress>,
) -> Result<Report> {
    let by_schedule = async |load: &Arc<Load>, faults: &mut Vec<Fault>| {
        if let Some(mishap) = options.grows {
            progress.send_modify(|progress| {
                progress.doing = format!("grow from one node to {}, {mishap}", options.fleet.nodes)
            });
            growth::grow(load, mishap).await?;
        }
        for step in options.schedule() {
            // If a number of steps was requested, all of them run, however slow the machine is.
            if options.steps_max.is_none() && load.now_ms() > options.time.as_secs_f64() * 1e3 {
                break;
            }
            progress.send_modify(|progress| {
                (progress.doing, progress.faults) = (step.to_string(), faults.len())
            });
            faults.push(nemesis::step(load, &step).await?);
        }
        // The new build has to give the final answers, also from what the old one wrote.
        while let Some(target) = load.fleet.nodes.iter().position(|node| node.is_old()) {
            let (kind, lasts) = (Kind::Upgrade, Duration::ZERO);
            let step = Step { kind, target, other: 0, lasts, then: QUIET, break_off: false };
            progress.send_modify(|progress| {
                (progress.doing, progress.faults) = (step.to_string(), faults.len())
            });
            faults.push(nemesis::step(load, &step).await?);
        }
        while options.steps_max.is_none()
            && load.now_ms() < options.time.as_secs_f64() * 1e3
            && load.pause(QUIET).await
        {}
        Ok(())
    };
    during(fleet, options, progress, by_schedule).await
}

/// Runs clients while `harm` injects faults of any kind, and compares everything at the end.
///
/// # Errors
/// Fails if the first events are not accepted. Errors of `harm` are reported as findings.
pub async fn during(
    fleet: &Arc<Fleet>,
    options: &CampaignOptions,
    progress: &watch::Sender<Progress>,
    harm: impl AsyncFnOnce(&Arc<Load>, &mut Vec<Fault>) -> Result<()>,
) -> Result<Report> {
    let (findings, began) = (Findings::default(), Instant::now());
    let watching = Arc::new(Watch::new(fleet.clone(), findings.clone(), began));
    let ledger = Ledger::new(options.seed, findings.clone());
    let mut load = Load::new(fleet.clone(), watching.clone(), ledger, findings.clone(), began);
    load.store.clone_from(&options.store);
    let load = Arc::new(load);
    let (mut tasks, unwatch) = (JoinSet::new(), CancellationToken::new());
    tasks.spawn(watching.run(unwatch.clone()));
    tasks.spawn(tell(load.clone(), progress.clone(), unwatch.clone()));
    let mut clients = clients(&load, options).await?;
    if let Some(clickhouse) = &options.clickhouse {
        clients.spawn(clickhouse.clone().harm(load.clone(), options.seed));
    }

    if let Some(settings) = &options.asked_then {
        let asked = Http::again(async || {
            fleet.http.put(&fleet.nodes[0], "/v1/settings", settings, SEND_TIME_MAX).await
        })
        .await;
        anyhow::ensure!(
            matches!(asked, HttpOutcome::Answered(_)),
            "the settings were not changed: {asked:?}"
        );
    }
    if let Some(store) = &options.store {
        let (duckdb, load) = (DuckDb::of(store)?, load.clone());
        clients.spawn(async move { duckdb.read(&load).await });
    }
    let mut faults = Vec::new();
    load.pause(QUIET).await;
    findings.check(harm(&load, &mut faults).await);
    load.pause(QUIET).await;
    let cpu_seconds = fleet.cpu_seconds().await;
    // Taken now, because the final comparison kills all nodes.
    let changes = load.watch.leader_changes_ms();
    progress.send_modify(|progress| "settling".clone_into(&mut progress.doing));
    load.stop.cancel();
    while let Some(ended) = clients.join_next().await {
        findings.check(ended.context("a client"));
    }
    let (verdict, resent_at_end) = match at_end(&load, options, progress).await {
        Ok(end) => end,
        Err(error) => {
            findings.add(format!("{error:#}"));
            (Verdict::default(), 0)
        }
    };
    unwatch.cancel();
    while tasks.join_next().await.is_some() {}
    Ok(report(&load, options, &faults, &changes, verdict, resent_at_end, cpu_seconds))
}

async fn clients(load: &Arc<Load>, options: &CampaignOptions) -> Result<JoinSet<()>> {
    let keys = probes::find_keys(load, options.fleet.shards).await?;
    let mut clients = JoinSet::new();
    let watched = load.clone();
    clients.spawn(async move { Pace::watch(&watched).await });
    for writer in 0..options.writers {
        clients.spawn(writers::run(load.clone(), writer, options.writing));
    }
    for reader in 0..options.readers {
        clients.spawn(readers::run(
            load.clone(),
            reader,
            options.writers.max(1),
            options.read_every,
        ));
    }
    if options.store.is_some() {
        clients.spawn(readers::read_new(load.clone(), options.read_every));
    }
    for node in 0..load.fleet.nodes.len() {
        for (shard, &key) in keys.iter().enumerate() {
            clients.spawn(probes::run(load.clone(), node, shard as u16, key, options.probe_every));
        }
    }
    Ok(clients)
}

/// Resends everything until it is acknowledged, then compares all answers.
async fn at_end(
    load: &Arc<Load>,
    options: &CampaignOptions,
    progress: &watch::Sender<Progress>,
) -> Result<(Verdict, usize)> {
    let fleet = &load.fleet;
    fleet.proxy.links.clear(true);
    if let Some(store) = &load.store {
        store.proxy.clear();
    }
    fleet.all_ready(FOUNDED_WITHIN).await?;
    load.findings.check(fleet.check_network());
    let resent = writers::settle(load).await?;
    progress.send_modify(|progress| "comparing every answer".clone_into(&mut progress.doing));
    let truth = Truth::of(&load.ledger);
    load.findings.check(replicas_equal(fleet).await);
    let mut verdict = verify(fleet, &truth).await?;
    if options.power_cut_at_end && verdict.differences.is_empty() {
        progress.send_modify(|progress| {
            "killing all nodes, comparing once more".clone_into(&mut progress.doing)
        });
        for node in &fleet.nodes {
            node.kill().await?;
        }
        for node in &fleet.nodes {
            node.start().await?;
        }
        fleet.all_ready(FOUNDED_WITHIN).await.context("after all nodes were killed")?;
        let again = verify(fleet, &truth).await.context("after all nodes were killed")?;
        verdict.questions += again.questions;
        verdict.values += again.values;
        (verdict.lost, verdict.twice) = (again.lost, again.twice);
        verdict.differences.extend(
            again
                .differences
                .iter()
                .map(|difference| format!("after all nodes were killed: {difference}")),
        );
    }
    if let Some(clickhouse) = &options.clickhouse {
        progress.send_modify(|progress| {
            "comparing what ClickHouse has".clone_into(&mut progress.doing)
        });
        verdict.values += clickhouse.verify(&truth, &load.findings).await;
    }
    if let Some(store) = &options.store {
        progress.send_modify(|progress| {
            "comparing what DuckDB reads in the store".clone_into(&mut progress.doing)
        });
        match DuckDb::of(store)?.verify(fleet, &truth).await {
            Ok(values) => verdict.values_by_duckdb = values,
            Err(error) => load.findings.add(format!("{error:#}")),
        }
        load.findings.check(store.was_used(fleet).await);
    }
    Ok((verdict, resent))
}

/// Waits until the replicas of each shard have applied the same entries and have equal state.
async fn replicas_equal(fleet: &Fleet) -> Result<()> {
    let until = fleet.until("all replicas are equal", EQUAL_WITHIN, async || {
        let cluster = fleet.cluster(0).await.map_err(|error| format!("{error:#}"))?;
        for shard in cluster["shards"].as_array().into_iter().flatten() {
            let replicas = shard["replicas"].as_array().map_or(&[][..], Vec::as_slice);
            let state = |replica: &Value| (replica["applied"].clone(), replica["checksum"].clone());
            if replicas.iter().any(|replica| state(replica) != state(&replicas[0])) {
                return Err(format!("shard {}: {replicas:?}", shard["shard"]));
            }
        }
        Ok(())
    });
    until.await.map(drop)
}

async fn tell(load: Arc<Load>, progress: watch::Sender<Progress>, stop: CancellationToken) {
    let mut ticks = tokio::time::interval(Duration::from_millis(250));
    while !stop.is_cancelled() {
        ticks.tick().await;
        progress.send_modify(|progress| {
            progress.elapsed = Duration::from_secs_f64(load.now_ms() / 1e3);
            progress.acked = load.ledger.bounds.least(None);
            progress.findings = load.findings.list().len();
        });
    }
}

fn report(
    load: &Load,
    options: &CampaignOptions,
    faults: &[Fault],
    changes: &[f64],
    verdict: Verdict,
    resent_at_end: usize,
    cpu_seconds: f64,
) -> Report {
    let records = load.records();
    let material =
        Material { records: &records, faults, shards: options.fleet.shards, pace: &load.pace };
    let events = load.ledger.bounds.most(None) as usize;
    let mut findings = load.findings.list();
    let [failed_while_graceful, failed_while_slow] = material.failed_while_graceful();
    if failed_while_graceful > 0 {
        let mut why: Vec<String> = load
            .told()
            .into_iter()
            .filter(|(at, _)| material.is_graceful(*at))
            .map(|(_, why)| why)
            .collect();
        why.sort_unstable();
        why.dedup();
        findings.push(format!(
            "{failed_while_graceful} requests failed though nodes were only asked to end, or to \
             give or take shards: {}",
            why.join("; ")
        ));
    }
    Report {
        seed: options.seed,
        nodes: options.fleet.nodes,
        tls: options.fleet.tls,
        replication: options.fleet.replication.clone(),
        grown: options.grows,
        shards: options.fleet.shards,
        took_s: rounded(load.now_ms() / 1e3),
        events,
        writes: material.requests(|what| !what.is_read()),
        reads: material.requests(What::is_read),
        resent_at_end,
        verdict,
        faults: material.by_kind(),
        read_ms_during_faults: material.times(|what| what == What::Read, true),
        partial_read_ms_during_faults: material.times(|what| what == What::PartialRead, true),
        read_ms_quiet: material.times(What::is_read, false),
        write_ms_quiet: material.times(|what| !what.is_read(), false),
        failed_while_graceful,
        failed_while_slow,
        store: load.store.as_ref().map(|store| StoreReport {
            harmed: store.proxy.harmed(),
            damaged_files: load.damaged_files.load(Ordering::Relaxed),
            tables_read: load.tables_read.load(Ordering::Relaxed),
        }),
        times_slower: rounded(load.pace.median()),
        leader_changes: changes.len(),
        leader_changes_unexplained: changes.iter().filter(|&&at| !material.explains(at)).count(),
        cpu_seconds: rounded(cpu_seconds),
        events_per_cpu_second: rounded(events as f64 / cpu_seconds.max(0.001)),
        reasons: load.reasons(),
        schedule: faults.iter().map(|fault| fault.step.clone()).collect(),
        findings,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disks_and_upgrades_are_scheduled_only_where_they_are_possible() {
        let mut options = CampaignOptions::new(3, 1, PathBuf::from("new"));
        options.steps_max = Some(Kind::ALL.len());
        let scheduled = |options: &CampaignOptions| {
            let steps = options.schedule();
            [Kind::DiskFull, Kind::Upgrade].map(|kind| steps.iter().any(|step| step.kind == kind))
        };
        assert_eq!(scheduled(&options), [false, false]);
        (options.fleet.has_small_disks, options.fleet.old_binary) = (true, Some("old".into()));
        assert_eq!(scheduled(&options), [false, true]);
        options.with_store = true;
        assert_eq!(scheduled(&options), [true, true]);
    }
}
