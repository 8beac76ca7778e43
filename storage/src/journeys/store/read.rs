//! Answers a query from stored rows. They are pinned under the shard's lock and read without it.

use std::sync::Arc;
use std::time::Duration;

use tallymesh_journeys::RunBuilder;
use tallymesh_protocol::query::journeys::{
    KindSaid, Meant, RowsState, RowsTable, ShardRowsQuery, StoredRows, WantedLinks,
};
use tallymesh_protocol::retention::OwnRetention;
use tallymesh_protocol::time::DAY_MS;

use super::blocks::BlockFile;
use super::kinds::{Table, own_gone_ms};
use super::removals::{Removals, Sieve};
use super::rows::{NumberedRun, Received, pour};
use super::{Head, JourneyStore, SealedParcel, Times};

/// Rows that the query needs are damaged or lost on this node. This is the answer without them,
/// which says that it is doubtful.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowsDamaged(pub Box<StoredRows>);

/// The rows of one tenant as they were at one log index.
pub struct PinnedJourneys {
    head: Head,
    delivered: u64,
    outbox: Vec<Arc<SealedParcel>>,
    table: Table,
    received: Vec<Arc<Received>>,
    files: Vec<Arc<BlockFile>>,
    own: Option<Arc<OwnRetention>>,
    log_time_ms: i64,
    now: Option<Duration>,
}

impl JourneyStore {
    /// Pins the rows of a tenant. `None` while some rows are still to be made from raw events.
    pub fn pin(
        &self,
        tenant: &str,
        own: Option<Arc<OwnRetention>>,
        log_time_ms: i64,
    ) -> Option<PinnedJourneys> {
        let is_added = |one: &&Arc<SealedParcel>| !one.parcel().is_removal;
        self.head.unfilled.is_empty().then(|| PinnedJourneys {
            head: self.head.clone(),
            delivered: self.outbox.delivered_id(),
            outbox: self.outbox.all().filter(is_added).cloned().collect(),
            table: self.kinds.tables.get(tenant).cloned().unwrap_or_default(),
            received: self.received.iter().filter(|one| one.tenant == tenant).cloned().collect(),
            files: self.files.clone(),
            own,
            log_time_ms,
            now: None,
        })
    }
}

fn is_asked(asked: &ShardRowsQuery, (from_ms, to_ms): Times) -> bool {
    from_ms <= asked.to_ms && to_ms >= asked.from_ms
}

fn checked(mut rows: StoredRows, is_damaged: bool) -> Result<StoredRows, RowsDamaged> {
    rows.state.is_doubtful |= is_damaged;
    if is_damaged { Err(RowsDamaged(Box::new(rows))) } else { Ok(rows) }
}

impl PinnedJourneys {
    /// Sets the time of the monotonic clock. Rows that were verified shortly before it are then not
    /// verified again.
    #[must_use]
    pub fn at(self, now: Duration) -> Self {
        Self { now: Some(now), ..self }
    }

    /// Returns the runs that overlap the time range of a query.
    ///
    /// # Errors
    /// See [`RowsDamaged`].
    pub fn find(&self, asked: &ShardRowsQuery) -> Result<StoredRows, RowsDamaged> {
        if let Some(wanted) = &asked.links {
            return self.find_links(asked, wanted);
        }
        let mut gone_ms = self.head.gone_ms.max(self.table.gone_ms);
        let mut lacks_groups = false;
        let mut table_of = |parcel, kinds: &[KindSaid], runs: Vec<NumberedRun>| {
            let Meant { meanings, groups, has_overflowed, .. } = asked.meant(kinds, &[]);
            lacks_groups |= has_overflowed;
            if let Some(own) = &self.own {
                let needed = kinds.iter().zip(&meanings).filter(|(_, meaning)| meaning.is_some());
                // A name whose events have all expired may have no kind.
                let named = asked.patterns.iter().flat_map(|one| one.names.iter().flatten());
                let names = needed.map(|(kind, _)| &kind.name).chain(named);
                for name in names.map(String::as_str).chain([""]) {
                    gone_ms = gone_ms.max(own_gone_ms(own, &asked.tenant, name, self.log_time_ms));
                }
            }
            let runs = runs.into_iter().map(|NumberedRun(number, run)| (number, run)).collect();
            RowsTable { parcel, meanings: meanings.into(), groups, runs }
        };
        let (runs, damaged) = self.received_runs(asked);
        let mut tables = vec![table_of(None, self.table.said(), runs)];
        for one in &self.outbox {
            let own = one.run_of(&asked.tenant).filter(|(_, run)| is_asked(asked, run.1.times()));
            tables.extend(own.map(|(kinds, run)| table_of(Some(one.id), kinds, vec![run.clone()])));
        }
        // An exception that has been lifted does not bring rows back.
        let kinds = self.table.all.iter().zip(tables[0].meanings.iter());
        let needed = kinds.filter(|(_, meaning)| meaning.is_some());
        let gone_ms = needed.map(|(kind, _)| kind.gone_ms).fold(gone_ms, i64::max);
        let needs_dimensions = !asked.filters.is_empty()
            || !asked.groups.is_empty()
            || asked.patterns.iter().any(|pattern| !pattern.filters.is_empty());
        let doubts = [self.head.doubtful, self.head.blurred.filter(|_| needs_dimensions)];
        let is_doubtful =
            lacks_groups || doubts.into_iter().flatten().any(|times| is_asked(asked, times));
        let state = RowsState { gone_ms, is_doubtful, ..self.state() };
        checked(StoredRows { state, tables }, !damaged.is_empty())
    }

    /// Returns one run with the wanted links of this shard's people. Runs in the outbox have links
    /// of other people, and are returned whole.
    fn find_links(
        &self,
        asked: &ShardRowsQuery,
        wanted: &WantedLinks,
    ) -> Result<StoredRows, RowsDamaged> {
        let (state, (runs, damaged)) = (self.state(), self.received_runs(asked));
        let times = (asked.from_ms.max(state.gone_ms), asked.to_ms);
        // The query has the links within its range already, if need be from raw events.
        let is_wanted =
            |(from_ms, to_ms): Times| wanted.is_outside((from_ms.max(times.0), to_ms.min(times.1)));
        let state = RowsState { is_doubtful: self.head.doubtful.is_some_and(is_wanted), ..state };
        let own = NumberedRun::by_content(wanted.pick(runs.iter().map(|run| &*run.1), times));
        let waiting = self.outbox.iter().filter_map(|one| {
            let (_, run) = one.run_of(&asked.tenant)?;
            let is_needed = is_asked(asked, run.1.times()) && wanted.may_be_in(&run.1);
            is_needed.then(|| (Some(one.id), run.clone()))
        });
        let table = |(parcel, NumberedRun(number, run))| RowsTable {
            parcel,
            runs: vec![(number, run)],
            ..RowsTable::default()
        };
        let own = Some((None, own)).filter(|(_, run)| !run.1.is_empty());
        let tables = own.into_iter().chain(waiting).map(table).collect();
        checked(StoredRows { state, tables }, damaged.into_iter().any(is_wanted))
    }

    fn state(&self) -> RowsState {
        RowsState {
            generation: Some(self.head.generation),
            gone_ms: self.head.gone_ms.max(self.table.gone_ms),
            since_ms: self.head.since_ms,
            is_doubtful: false,
            doubts_until_ms: self.head.doubtful.map(|(_, to_ms)| to_ms),
            received: self.head.cursors.clone(),
            delivered: self.delivered,
        }
    }

    /// The rows of this shard's people, and the times for which some cannot be read. Runs with
    /// deleted rows are copied without them, until the next snapshot has done that for good.
    fn received_runs(&self, asked: &ShardRowsQuery) -> (Vec<NumberedRun>, Vec<Times>) {
        let mut pending = Removals::of(&asked.tenant, &self.received);
        let (removals, table) = (&mut pending, &self.table);
        let (mut runs, mut damaged, gone_ms) = (Vec::new(), Vec::new(), self.head.gone_ms);
        // What remains of a link depends on all its reports of that day.
        let beyond_ms = if removals.is_empty() { 0 } else { DAY_MS };
        let reach = |(from_ms, to_ms): Times| {
            (from_ms.saturating_sub(beyond_ms), to_ms.saturating_add(beyond_ms))
        };
        let is_needed = |times: Times| is_asked(asked, reach(times)) && times.1 >= gone_ms;
        for file in self.files.iter().filter(|file| is_needed(file.entry.times())) {
            damaged.extend(file.blocks.is_none().then(|| reach(file.entry.times())));
            let blocks = file.blocks.iter().flatten();
            let blocks = blocks.filter(|one| asked.links.is_none() || one.entry.links > 0);
            for block in
                blocks.filter(|one| one.entry.tenant == asked.tenant && is_needed(one.entry.times))
            {
                let Some(run) = block.run_at(self.now) else {
                    damaged.push(reach(block.entry.times));
                    continue;
                };
                if removals.may_touch(block.entry.times) && removals.touches(&run.1) {
                    let mut rest = RunBuilder::default();
                    pour(&run.1, &mut Sieve { to: &mut rest, removals, table, gone_ms, order: 0 });
                    runs.push(NumberedRun::by_content(rest.build()));
                } else {
                    runs.push(run.clone());
                }
            }
        }
        for one in self.received.iter().filter(|one| !one.is_removal) {
            match one.times.filter(|times| is_needed(*times)) {
                Some(times) if removals.may_touch(times) => {
                    let (mut rest, order) = (RunBuilder::default(), one.order);
                    one.pour(&mut Sieve { to: &mut rest, removals, table, gone_ms, order });
                    runs.push(NumberedRun::by_content(rest.build()));
                }
                Some(_) => runs.push(one.run().clone()),
                None => {}
            }
        }
        let mut links = RunBuilder::default();
        pending.finish(gone_ms, &mut links);
        runs.push(NumberedRun::by_content(links.build()));
        runs.retain(|run| run.1.is_of(asked.from_ms, asked.to_ms));
        (runs, damaged)
    }
}
