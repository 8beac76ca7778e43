//! Answers queries from windows: those in memory first, then those in history files.

use std::time::Duration;

use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::query::GroupKey;
use tallymesh_protocol::query::answer::{OtherEvents, PartialAnswer, Tiers};
use tallymesh_protocol::query::gap::lost_in;
use tallymesh_protocol::query::request::{ScanPlan, ShardQuery, Slice};
use tallymesh_protocol::time::Grain;

use super::Groups;
use super::select::{Judged, judge, select};
use crate::shard::ShardState;
use crate::shard::keys::KeyId;
use crate::windows::{
    CellMap, KeyGroups, OpenPart, Opener, Remaining, ScanStopped, WindowView, dropped_before_ms,
};

/// The two groups of `__other__` keys: keys that the answer counts, and keys that may or may not
/// match the query.
const SELECTED: u32 = 0;
const UNJUDGED: u32 = 1;
/// Sentinel for "no group".
const NONE: u32 = u32::MAX;

/// The windows to aggregate, as they were at one log index, and what has been added up so far.
pub struct WindowsRead {
    view: WindowView,
    /// Windows of the `__other__` keys that concern the query, in two groups: `SELECTED` are
    /// counted in the answer, `UNJUDGED` may or may not match. `None` if there are no such keys.
    others: Option<WindowView>,
    /// Selects the keys of history files, which the shard may no longer know. `None` if no file is
    /// read.
    asked: Option<ShardQuery>,
    may_be_beyond: bool,
    wants: Wants,
    /// See [`super::PinnedQuery::at`].
    pub now: Option<Duration>,
    buckets: u32,
    cells_max: usize,
    metric_known: bool,
    is_cut: bool,
    /// The groups of the shard's keys. They move to `all_groups` when the first file is read.
    groups: Vec<GroupKey>,
    all_groups: Option<Groups>,
    cells: CellMap,
    other: OtherEvents,
    tiers: Tiers,
}

impl ShardState {
    /// Selects the keys and pins the windows that a query reads.
    pub(super) fn windows_of(&self, query: &ShardQuery) -> (WindowsRead, Remaining) {
        let (selection, plan) = (select(&self.keys, query), &query.plan);
        let remaining = Remaining::new(self.windows.files_read(Some(&query.tenant), &plan.slices));
        let read = WindowsRead {
            view: self.windows.view(plan, selection.keys),
            others: (!selection.others.is_empty())
                .then(|| self.view_others(plan, &selection.others)),
            asked: (!remaining.files().is_empty()).then(|| query.clone()),
            may_be_beyond: selection.may_be_beyond,
            wants: query.wants,
            now: None,
            buckets: plan.buckets,
            cells_max: query.cells_max,
            metric_known: selection.metric_known,
            is_cut: self.is_cut(plan)
                || self.lacks_own(query, plan)
                || lost_in(plan, self.lost_windows().of(&query.tenant)).next().is_some(),
            groups: selection.groups,
            all_groups: None,
            // The real one is allocated outside the lock.
            cells: CellMap::new(0, 0, 0),
            other: OtherEvents { names_beyond: selection.names_beyond, ..OtherEvents::default() },
            tiers: Tiers::default(),
        };
        (read, remaining)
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
}

impl WindowsRead {
    /// Adds up what remains, until a file has to be fetched.
    pub fn read(
        &mut self,
        remaining: &mut Remaining,
        open: Opener<'_>,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<(), ScanStopped> {
        if remaining.begin() {
            self.read_memory(should_stop)?;
        }
        let Self { asked: Some(query), cells, other, .. } = self else { return Ok(()) };
        while let Some((kept, file)) = remaining.open_next(open) {
            *(if kept.is_stored() { &mut self.tiers.cold } else { &mut self.tiers.warm }) = true;
            let of_shard = || Groups::of(query, std::mem::take(&mut self.groups));
            let groups = self.all_groups.get_or_insert_with(of_shard);
            let part = OpenPart::new(&query.plan.slices, &kept, &*file);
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
        Ok(())
    }

    fn read_memory(&mut self, should_stop: &dyn Fn() -> bool) -> Result<(), ScanStopped> {
        let groups = self.groups.len() as u32;
        // History files may have groups that are not known yet.
        self.cells = match self.asked {
            None => CellMap::for_query(groups, self.buckets, self.cells_max, self.wants),
            Some(_) => CellMap::new(groups, self.buckets, self.cells_max),
        };
        self.view.scan(self.wants, self.now, &mut self.cells, should_stop)?;
        self.tiers.hot = self.cells.has_cells();
        let Some(others) = self.others.take() else { return Ok(()) };
        let mut counts = CellMap::new(2, 1, 2);
        others.scan(Wants::default(), self.now, &mut counts, should_stop)?;
        for cell in counts.into_cells() {
            let OtherEvents { counted, unjudged, .. } = &mut self.other;
            *(if cell.group == SELECTED { counted } else { unjudged }) += cell.values.count;
        }
        Ok(())
    }

    pub fn finish(self) -> PartialAnswer {
        let (cells, counts) = self.view.finish(self.cells);
        PartialAnswer {
            groups: self.all_groups.map_or(self.groups, |groups| groups.all),
            cells,
            counts,
            metric_known: self.metric_known,
            other: self.other,
            is_cut: self.is_cut,
            // An answer from memory alone names no tiers.
            tiers: Tiers { hot: self.tiers.hot && self.tiers.has_files(), ..self.tiers },
            ..PartialAnswer::default()
        }
    }
}
