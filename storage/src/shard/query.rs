//! Answers a query in two steps: the data is pinned under the shard's lock, and then read without
//! the lock.

mod ad_hoc;
mod select;

use std::sync::Arc;

use hashbrown::HashMap;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::query::GroupKey;
use tallymesh_protocol::query::answer::{OtherEvents, PartialAnswer};
use tallymesh_protocol::query::gap::lost_in;
use tallymesh_protocol::query::request::{ScanPlan, ShardQuery, Slice};
use tallymesh_protocol::time::Grain;

use super::ShardState;
use super::keys::KeyId;
use crate::raw::RawOpener;
use crate::windows::{
    CellMap, HistoryView, KeptFile, KeyGroups, Opener, ScanStopped, WindowView, dropped_before_ms,
};
use ad_hoc::EventsRead;
use select::{Judged, judge, select, told_apart};

/// A query with references to all the data that it reads. The shard can continue to change while it
/// runs.
pub struct PinnedQuery {
    view: WindowView,
    /// The history files to read, and how their keys are selected. The shard may no longer know
    /// these keys.
    history: HistoryView,
    asked: Option<ShardQuery>,
    may_be_beyond: bool,
    /// Windows of the `__other__` keys that concern the query, in two groups: `SELECTED` are
    /// counted in the answer, `UNJUDGED` may or may not match. `None` if there are no such keys.
    others: Option<WindowView>,
    /// Set if no window can answer the query. The raw events are then read instead of windows.
    events: Option<Box<EventsRead>>,
    names_beyond: bool,
    groups: Vec<GroupKey>,
    wants: Wants,
    buckets: u32,
    cells_max: usize,
    metric_known: bool,
    watermark_ms: i64,
    applied_index: u64,
    is_cut: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryFailed {
    #[error("the answer has more than {cells_max} cells (groups x steps)")]
    TooManyCells { cells_max: usize },
    #[error("the query was cancelled")]
    Cancelled,
    #[error("a history file cannot be read")]
    History,
    #[error("{bytes} bytes of events would have to be read, and at most {bytes_max} are allowed")]
    TooMuch { bytes: u64, bytes_max: u64 },
}

impl From<ScanStopped> for QueryFailed {
    fn from(stopped: ScanStopped) -> Self {
        match stopped {
            ScanStopped::TooManyCells { cells_max } => Self::TooManyCells { cells_max },
            ScanStopped::Cancelled => Self::Cancelled,
            ScanStopped::History => Self::History,
        }
    }
}

/// The two groups of `__other__` keys: keys that the answer counts, and keys that may or may not
/// match the query.
const SELECTED: u32 = 0;
const UNJUDGED: u32 = 1;

impl ShardState {
    /// Selects the keys and pins the windows that a query reads.
    pub fn prepare(&self, query: &ShardQuery) -> PinnedQuery {
        let selection = select(&self.keys, query);
        let (events, nothing) = (self.events_of(query).map(Box::new), ScanPlan::default());
        let plan = if events.is_some() { &nothing } else { &query.plan };
        let history = self.windows.view_history(Some(&query.tenant), &plan.slices);
        PinnedQuery {
            view: self.windows.view(plan, selection.keys),
            asked: (!history.is_empty())
                .then(|| ShardQuery { plan: ScanPlan::default(), ..query.clone() }),
            history,
            may_be_beyond: selection.may_be_beyond,
            others: (!selection.others.is_empty())
                .then(|| self.view_others(&query.plan, &selection.others)),
            events,
            names_beyond: selection.names_beyond,
            groups: selection.groups,
            wants: query.wants,
            buckets: query.plan.buckets,
            cells_max: query.cells_max,
            metric_known: selection.metric_known,
            watermark_ms: self.watermark_ms(),
            applied_index: self.applied_index,
            is_cut: self.is_cut(plan)
                || self.lacks_own(query, plan)
                || lost_in(plan, self.lost_windows().of(&query.tenant)).next().is_some(),
        }
    }

    /// Whether a query covers windows that are past their retention or were deleted under a shorter
    /// one. The node that planned the query may not have known the current settings.
    fn is_cut(&self, plan: &ScanPlan) -> bool {
        let dropped_before_ms = Grain::ALL.map(|grain| {
            let kept_from_ms = self.kept_from_ms(grain);
            kept_from_ms.map_or(i64::MIN, |kept_from_ms| dropped_before_ms(grain, kept_from_ms))
        });
        let is_dropped = |slice: &Slice| slice.from_ms < dropped_before_ms[slice.grain as usize];
        // Slices are sorted by time, and few queries begin early enough to reach deleted windows,
        // so this check usually ends at once.
        let newest_ms = dropped_before_ms.into_iter().fold(i64::MIN, i64::max);
        plan.slices.iter().take_while(|slice| slice.from_ms < newest_ms).any(is_dropped)
    }

    fn view_others(&self, plan: &ScanPlan, others: &[(KeyId, bool)]) -> WindowView {
        let slices = plan.slices.iter().map(|slice| Slice { bucket: 0, ..*slice }).collect();
        let groups = others
            .iter()
            .map(|&(id, selected)| (id, if selected { SELECTED } else { UNJUDGED }))
            .collect();
        self.windows.view(&ScanPlan { slices, buckets: 1 }, KeyGroups::pairs(groups))
    }

    /// [`Self::prepare`] and [`PinnedQuery::run`] in one call.
    ///
    /// # Errors
    /// The answer has more cells than the query allows.
    pub fn query(&self, query: &ShardQuery) -> Result<PartialAnswer, QueryFailed> {
        self.prepare(query).run(&|| false).map(PartialAnswer::with_cells_only)
    }
}

/// Assigns numbers to groups by their values, for keys without an id.
pub(super) struct Groups {
    pub all: Vec<GroupKey>,
    numbers: HashMap<GroupKey, u32>,
    /// The catch-all group for everything that the query does not list separately.
    rest: Option<u32>,
}

impl Groups {
    pub fn of(query: &ShardQuery, mut all: Vec<GroupKey>) -> Self {
        if all.is_empty() {
            (all, _) = told_apart(query, all);
        }
        let rest = query.apart.as_ref().map(Vec::len);
        let numbers = all.iter().take(rest.unwrap_or(usize::MAX)).cloned().zip(0..).collect();
        Self { all, numbers, rest: rest.map(|rest| rest as u32) }
    }

    pub fn number(&mut self, group: GroupKey) -> u32 {
        if let Some(number) = self.numbers.get(&group) {
            return *number;
        }
        if let Some(rest) = self.rest {
            return rest;
        }
        let next = self.all.len() as u32;
        self.all.push(group.clone());
        self.numbers.insert(group, next);
        next
    }
}

/// Sentinel for "no group".
const NONE: u32 = u32::MAX;

impl PinnedQuery {
    /// Gives up reading some history files, and returns those that the query would have read. The
    /// caller has to report them as gaps.
    pub fn leave_out(&mut self, is_left_out: &dyn Fn(&KeptFile) -> bool) -> Vec<Arc<KeptFile>> {
        if let Some(events) = &mut self.events {
            return events.leave_out(is_left_out);
        }
        let left_out = self.history.leave_out(is_left_out);
        if self.history.is_empty() {
            self.asked = None;
        }
        left_out
    }

    /// Opens the history files that are needed, and returns those that are not on this machine.
    /// They have to be fetched, and the query prepared again.
    pub fn open_history(&mut self, open: Opener<'_>) -> Vec<Arc<KeptFile>> {
        self.history.open(open)
    }

    /// Like [`Self::open_history`], for queries that read raw events. `identities` are the hash
    /// keys of the tenant.
    pub fn open_events(
        &mut self,
        identities: Option<IdentityKeys>,
        open: RawOpener<'_>,
    ) -> Vec<Arc<KeptFile>> {
        self.events.as_mut().map_or_else(Vec::new, |events| events.open(identities, open))
    }

    /// Adds the windows from history files.
    fn read_history(
        &mut self,
        cells: &mut CellMap,
        other: &mut OtherEvents,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<(), ScanStopped> {
        let Some(query) = &self.asked else { return Ok(()) };
        let mut groups = Groups::of(query, std::mem::take(&mut self.groups));
        for part in self.history.parts() {
            let part = part?;
            // Indexed by the position of the key in the file.
            let judged: Vec<(u32, Option<bool>)> = (0..part.keys().len() as u32)
                .map(|place| {
                    let Judged { group, other } = part
                        .keys()
                        .get(place)
                        .map(|key| judge(query, key, self.may_be_beyond))
                        .unwrap_or_default();
                    (group.map_or(NONE, |group| groups.number(group)), other)
                })
                .collect();
            let is_read = |place: u32| {
                judged
                    .get(place as usize)
                    .is_some_and(|(group, other)| *group != NONE || other.is_some())
            };
            part.read(self.wants, &is_read, should_stop, &mut |bucket, window| {
                let (group, is_other) = judged[window.key as usize];
                match is_other {
                    Some(true) => other.counted += window.events,
                    Some(false) => other.unjudged += window.events,
                    None => {}
                }
                if group != NONE {
                    window.add_to(cells.cell(group, bucket)?)?;
                }
                Ok(())
            })?;
        }
        self.groups = groups.all;
        Ok(())
    }

    /// Runs the query. `should_stop` is called now and then and returns whether the deadline has
    /// passed or the client is gone.
    ///
    /// # Errors
    /// See [`QueryFailed`].
    pub fn run(mut self, should_stop: &dyn Fn() -> bool) -> Result<PartialAnswer, QueryFailed> {
        if let Some(events) = self.events.take() {
            let answer = events.count(should_stop)?;
            return Ok(PartialAnswer {
                watermark_ms: self.watermark_ms,
                applied_index: self.applied_index,
                ..answer
            });
        }
        let groups = self.groups.len() as u32;
        // History files may have groups that are not known yet.
        let mut cells = if self.history.is_empty() {
            CellMap::for_query(groups, self.buckets, self.cells_max, self.wants)
        } else {
            CellMap::new(groups, self.buckets, self.cells_max)
        };
        self.view.scan(self.wants, &mut cells, should_stop)?;
        let mut other = OtherEvents { names_beyond: self.names_beyond, ..OtherEvents::default() };
        if let Some(others) = &self.others {
            let mut counts = CellMap::new(2, 1, 2);
            others.scan(Wants::default(), &mut counts, should_stop)?;
            for cell in counts.into_cells() {
                let events =
                    if cell.group == SELECTED { &mut other.counted } else { &mut other.unjudged };
                *events += cell.values.count;
            }
        }
        let mut tiers = self.history.tiers();
        tiers.hot = tiers.has_files() && cells.has_cells();
        self.read_history(&mut cells, &mut other, should_stop)?;
        let (cells, counts) = self.view.finish(cells);
        Ok(PartialAnswer {
            groups: self.groups,
            cells,
            counts,
            metric_known: self.metric_known,
            watermark_ms: self.watermark_ms,
            applied_index: self.applied_index,
            other,
            is_cut: self.is_cut,
            gaps: Vec::new(),
            tiers,
        })
    }
}
