//! Runs audits, on request or on schedule. An audit compares all layers that store this node's
//! shards (log, memory, files and so on), one shard at a time. Every node sees the results through
//! [`tallymesh_cluster::services::audits::AuditQueue`]. They are also saved to a file, so that they
//! survive a restart.

mod saved_audit;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tallymesh_actors::ShardRouter;
use tallymesh_cluster::Route;
use tallymesh_cluster::services::audits::AuditOrder;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::query::audit::{AuditProgress, Layer, LayerAudit, NodeAudit, add_layer};
use tallymesh_protocol::time::{DAY_MS, Grain, MINUTE_MS};
use tallymesh_storage::clock::Clock;
use tallymesh_storage::disk::Disk;
use tallymesh_storage::shard::audit::CopyAudit;
use tallymesh_supervision::Context;

use crate::clickhouse::{Export, fleet};
use crate::lake::tables::Tables;
use crate::lake::{History, StoreListing};

/// Time limit of an audit. One that reaches it says so, and the next continues with the other
/// shards.
const TIME_MAX: Duration = Duration::from_secs(3_600);
/// How long after its start a node runs the first scheduled audit.
const FIRST_AFTER: Duration = Duration::from_secs(3_600);
/// If the last audit before a restart found differences, another audit runs this long after the
/// restart, which may have fixed them.
const AGAIN_AFTER: Duration = Duration::from_secs(60);
/// How often to check the schedule.
const SCHEDULE_TICK: Duration = Duration::from_secs(1);
/// Number of days to compare by default.
const DAYS_DEFAULT: i64 = 30;

/// Replaces the usual advice about a damaged log, which relies on the next snapshot.
const LOG_STOPPED: &str =
    "The log has stopped. See `tallymesh health` and ops/damaged-files.md before you restart.";

pub struct Auditor {
    pub router: ShardRouter,
    pub clickhouse: Option<Arc<Export>>,
    pub history: Arc<History>,
    pub tables: Arc<Tables>,
    pub disk: Arc<dyn Disk>,
    pub data_dir: PathBuf,
    /// Name of the node in its configuration.
    pub node: String,
    /// Interval of scheduled audits; zero disables them.
    pub every: Duration,
}

/// Stops the comparison if the audit is cancelled.
struct StopOnDrop(Arc<AtomicBool>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns the request for an audit of the default period, ending now.
pub fn order_of_now(now_ms: i64) -> AuditOrder {
    AuditOrder {
        run: now_ms.unsigned_abs(),
        from_ms: Grain::Day.floor(now_ms) - DAYS_DEFAULT * DAY_MS,
        to_ms: Grain::Hour.ceil(now_ms),
    }
}

/// Orders the copies, which are sorted by shard, so that they begin at `first` and wrap around.
fn in_turn(mut copies: Vec<(ShardId, bool)>, first: ShardId) -> Vec<(ShardId, bool)> {
    let before = copies.partition_point(|(shard, _)| *shard < first);
    copies.rotate_left(before);
    copies
}

/// The shard with which the next audit begins, if time ran out in `shard` after `done` other
/// copies. One that needs more than all the time must not keep the others from their turn.
fn first_after(shard: ShardId, done: u64) -> ShardId {
    if done == 0 { ShardId(shard.0.wrapping_add(1)) } else { shard }
}

impl Auditor {
    /// Runs audits until the node stops.
    pub async fn run(self: Arc<Self>, mut context: Context) {
        let clock = self.router.clock();
        let began = clock.monotonic();
        let (differed, mut first) = self.remember().await;
        let mut is_in_doubt = differed && !self.every.is_zero();
        loop {
            let next = async {
                tokio::select! {
                    order = self.router.audits().next() => Some(order),
                    () = tokio::time::sleep(SCHEDULE_TICK) => None,
                }
            };
            let Some(next) = context.wait(next).await else { return };
            let work = async {
                match next {
                    Some((order, should_stop)) => {
                        self.audit(&*clock, order, &mut first, should_stop).await
                    }
                    None if is_in_doubt
                        && clock.monotonic().saturating_sub(began)
                            >= AGAIN_AFTER.min(self.every) =>
                    {
                        is_in_doubt = false;
                        tracing::info!(
                            "starting an audit, because the last one before the restart found \
                             differences"
                        );
                        self.router.begin_audit(order_of_now(clock.wall_ms())).await;
                    }
                    None => {
                        self.keep_schedule(&*clock, clock.monotonic().saturating_sub(began)).await
                    }
                }
            };
            if context.wait(work).await.is_none() {
                return;
            }
        }
    }

    /// Loads the results of the last audit. Returns whether it found differences, and the shard
    /// with which the next one begins.
    async fn remember(&self) -> (bool, ShardId) {
        let (disk, dir) = (self.disk.clone(), self.data_dir.clone());
        let kept = tokio::task::spawn_blocking(move || saved_audit::read(&*disk, &dir))
            .await
            .ok()
            .flatten();
        let Some((audit, first)) = kept else { return (false, ShardId(0)) };
        let differs = audit.differences.total > 0;
        (self.router.audits().remember(audit) && differs, first)
    }

    /// Starts an audit on all nodes if one is due. Only the leader of the metadata group does this.
    async fn keep_schedule(&self, clock: &dyn Clock, up: Duration) {
        if self.every.is_zero() || !self.router.leads_metadata() {
            return;
        }
        let (now_ms, every_ms) = (clock.wall_ms().unsigned_abs(), self.every.as_millis() as u64);
        let is_due = |last: Option<u64>| {
            last.map_or(up >= FIRST_AFTER.min(self.every), |run| {
                now_ms >= run.saturating_add(every_ms)
            })
        };
        let run_of = |state: &tallymesh_cluster::services::audits::AuditState| {
            let (running, last) = (
                state.running.map(|running| running.run),
                state.last.as_ref().map(|last| last.run),
            );
            // An audit from a clock that was ahead must not hold up the next one.
            let runs = running.into_iter().chain(last);
            runs.filter(|run| run.saturating_sub(now_ms) < every_ms).max()
        };
        let mine = run_of(&self.router.audits().state());
        if !is_due(mine) {
            return;
        }
        // Other nodes may remember a more recent audit.
        let theirs = self
            .router
            .audits_elsewhere()
            .await
            .iter()
            .filter_map(|(_, state)| run_of(state.as_ref()?))
            .max();
        if is_due(mine.max(theirs)) {
            tracing::info!("starting a scheduled audit");
            self.router.begin_audit(order_of_now(clock.wall_ms())).await;
        }
    }

    /// Runs an audit that begins with the shard `first`, and advances that if time runs out.
    async fn audit(
        &self,
        clock: &dyn Clock,
        order: AuditOrder,
        first: &mut ShardId,
        should_stop: Arc<AtomicBool>,
    ) {
        let _stop = StopOnDrop(should_stop.clone());
        let began = clock.monotonic();
        let took = || clock.monotonic().saturating_sub(began);
        let AuditOrder { run, from_ms, to_ms } = order;
        let mut found = NodeAudit { run, from_ms, to_ms, ..NodeAudit::default() };
        let copies = self.router.local().copies();
        let mut progress = AuditProgress { run, copies: copies.len() as u64, done: 0 };
        self.router.audits().progress(progress);
        let led: Vec<ShardId> =
            copies.iter().filter(|(_, leads)| *leads).map(|(shard, _)| *shard).collect();
        for why in copies.iter().filter_map(|(shard, leads)| self.why_partial(*shard, *leads)) {
            add_layer(&mut found.layers, LayerAudit::unknown(Layer::Memory, why));
        }
        let mut listing = StoreListing::default();
        for (shard, leads) in in_turn(copies, *first) {
            let copy = self.copy(shard, leads, order, &mut listing, should_stop.clone());
            match tokio::time::timeout(TIME_MAX.saturating_sub(took()), copy).await {
                Ok(copy) => self.take(&mut found, shard, copy),
                Err(_) => {
                    let (done, copies) = (progress.done, progress.copies);
                    *first = first_after(shard, done);
                    found.ended_early = Some(format!(
                        "it ran out of time after {} min, with {done} of {copies} copies checked",
                        TIME_MAX.as_secs() / 60
                    ));
                    break;
                }
            }
            if should_stop.load(Ordering::Relaxed) {
                return;
            }
            progress.done += 1;
            self.router.audits().progress(progress);
        }
        match tokio::time::timeout(
            TIME_MAX.saturating_sub(took()),
            self.clickhouse(clock, led, order, &should_stop),
        )
        .await
        {
            Ok(rows) => {
                rows.into_iter().for_each(|(shard, rows)| self.take(&mut found, shard, rows))
            }
            Err(_) => {
                let why = || {
                    format!("ClickHouse was not compared within {} min", TIME_MAX.as_secs() / 60)
                };
                found.ended_early.get_or_insert_with(why);
            }
        }
        if should_stop.load(Ordering::Relaxed) {
            return;
        }
        let replicas = self.router.audit_replicas().await;
        replicas.layers.into_iter().for_each(|layer| add_layer(&mut found.layers, layer));
        found.differences.extend(replicas.differences);
        found.took_ms = took().as_millis() as u64;
        match found.differences.first() {
            Some(layer) => {
                tracing::error!(
                    layer = layer.as_str(),
                    differences = found.differences.total,
                    "the audit found differing counts; see `tallymesh audit` or /audit"
                );
            }
            None => tracing::info!(
                run,
                took_ms = found.took_ms,
                agrees = found.agrees(),
                "audit complete"
            ),
        }
        let (disk, dir, kept) = (self.disk.clone(), self.data_dir.clone(), found.clone());
        if self.router.audits().done(found) {
            let first = *first;
            // Ignore a panic: it has been logged, and the next audit writes the file again.
            let _ =
                tokio::task::spawn_blocking(move || saved_audit::write(&*disk, &dir, kept, first))
                    .await;
        }
    }

    fn take(&self, found: &mut NodeAudit, shard: ShardId, mut copy: CopyAudit) {
        let node = self
            .router
            .cluster()
            .map_or_else(|| self.node.clone(), |cluster| cluster.name_of(cluster.me()));
        for difference in &mut copy.differences.told {
            (difference.node, difference.shard) = (node.clone(), shard.0);
            if difference.layer == Layer::Log && self.router.local().log_stats().poisoned.is_some()
            {
                difference.advice = LOG_STOPPED.to_owned();
            }
        }
        copy.layers.into_iter().for_each(|layer| add_layer(&mut found.layers, layer));
        found.differences.extend(copy.differences);
    }

    /// Audits the layers of one replica. This excludes the layers that compare nodes, and
    /// ClickHouse, which is queried once for all shards. Add new layers here.
    async fn copy(
        &self,
        shard: ShardId,
        leads: bool,
        order: AuditOrder,
        listing: &mut StoreListing,
        should_stop: Arc<AtomicBool>,
    ) -> CopyAudit {
        let period = order.from_ms..order.to_ms;
        let mut found =
            match self.router.audit_copy(shard, period.clone(), should_stop.clone()).await {
                Ok(found) => found,
                Err(why) => {
                    let layers = [Layer::Log, Layer::Memory, Layer::Snapshot]
                        .map(|layer| LayerAudit::unknown(layer, why.clone()));
                    CopyAudit { layers: layers.to_vec(), ..CopyAudit::default() }
                }
            };
        // If tables are shared by all nodes, each shard's leader audits its part.
        if (leads || self.tables.is_here())
            && let Some(tables) = self.tables.audit(shard, &should_stop).await
        {
            found.layers.extend(tables.layers);
            found.differences.extend(tables.differences);
        }
        if !leads {
            // Only the leader reports the number of events, so that none is counted twice.
            for layer in &mut found.layers {
                (layer.events, layer.expected) =
                    (layer.events.map(|_| 0), layer.expected.map(|_| 0));
            }
        }
        // The layer `tables` relies on this for its files that were moved to the store.
        if leads
            && let Some(stored) =
                self.history.audit(&self.router, shard, &period, listing, &should_stop).await
        {
            found.layers.extend(stored.layers);
            found.differences.extend(stored.differences);
        }
        found
    }

    /// Says why agreement of a replica's layers does not vouch for its shard. Only a leader counts
    /// the events, and compares the store and ClickHouse.
    fn why_partial(&self, shard: ShardId, leads: bool) -> Option<String> {
        let local = self.router.local();
        if let Some(why) = local.why_stopped(shard).or_else(|| local.log_stats().poisoned) {
            return Some(format!("shard {shard} stopped: {why}"));
        }
        let route = self.router.cluster().map(|cluster| cluster.route(shard));
        let is_led = leads || matches!(route, Some(Route::There(_)));
        (!is_led).then(|| format!("shard {shard} has no leader"))
    }

    /// Compares ClickHouse with the shards that this node leads.
    async fn clickhouse(
        &self,
        clock: &dyn Clock,
        led: Vec<ShardId>,
        order: AuditOrder,
        should_stop: &AtomicBool,
    ) -> Vec<(ShardId, CopyAudit)> {
        let unknown = |why: String| CopyAudit {
            layers: vec![LayerAudit::unknown(Layer::ClickHouse, why)],
            ..CopyAudit::default()
        };
        let Some(export) = &self.clickhouse else {
            if !fleet::has_exporter(&self.router) {
                return Vec::new();
            }
            let why = format!("{} lacks clickhouse.url, and does not export its shards", self.node);
            return led.into_iter().map(|shard| (shard, unknown(why.clone()))).collect();
        };
        let lateness_ms = self.router.agreed().settings().lateness_ms;
        // Allows a minute for closed windows to be written.
        let closed_ms =
            Grain::Hour.floor(clock.wall_ms().saturating_sub_unsigned(lateness_ms) - MINUTE_MS);
        let audited =
            export.audit(led, order.from_ms..order.to_ms.min(closed_ms), should_stop).await;
        audited.into_iter().map(|(shard, rows)| (shard, rows.unwrap_or_else(unknown))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The shards that four audits begin to check, if each runs out of time after `done` copies.
    fn begun(done: usize) -> Vec<Vec<u16>> {
        let copies = [1, 4, 5, 9].map(|shard| (ShardId(shard), true));
        let (mut first, mut audits) = (ShardId(0), Vec::new());
        for _ in 0..4 {
            let turn = in_turn(copies.to_vec(), first);
            first = first_after(turn[done].0, done as u64);
            audits.push(turn[..=done].iter().map(|(shard, _)| shard.0).collect());
        }
        audits
    }

    #[test]
    fn an_audit_continues_where_the_last_one_ran_out_of_time() {
        assert_eq!(begun(2), [[1, 4, 5], [5, 9, 1], [1, 4, 5], [5, 9, 1]]);
        assert_eq!(begun(0), [[1], [4], [5], [9]], "no copy fits into the time");
        let after_last = in_turn(vec![(ShardId(1), true), (ShardId(4), false)], ShardId(5));
        assert_eq!(after_last, [(ShardId(1), true), (ShardId(4), false)]);
    }
}
