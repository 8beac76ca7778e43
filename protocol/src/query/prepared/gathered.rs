//! Merges the answers of the shards, and makes rows and a receipt of them.

use std::borrow::Cow;

use super::{PARTS, PreparedQuery, QueryRange, cursor, exact, too_many_rows, unknown_metric};
use crate::aggregate::{Accumulator, Distinct};
use crate::error::Problem;
use crate::hash::ShardId;
use crate::limits::{ANSWER_CELLS_MAX, ROWS_MAX};
use crate::query::answer::{
    Answer, Covered, PartialAnswer, Receipt, ShardsAnswered, Tiers, incomplete,
};
use crate::query::gap::{self, GAPS_MAX, Gap};
use crate::query::merge::{EarlierStep, Layout, Merged, Merger, TopCells, lay_out};
use crate::query::request::{Aggregate, MetricSelector, Order, Partial, Running, TimeRange};
use crate::time::rfc3339;

/// The merged answers of the shards for one [`QueryRange`].
#[derive(Clone, Debug, PartialEq)]
pub struct Gathered {
    merged: Merged,
    shards: ShardsAnswered,
    /// Whether some shard has already deleted requested windows.
    is_cut: bool,
    /// Since when raw events or rows are kept, if the range begins earlier.
    kept_since_ms: Option<i64>,
    gaps: Vec<Gap>,
    tiers: Tiers,
    /// Where the rows came from, if people were counted.
    row_sources: Vec<&'static str>,
}

impl Gathered {
    /// Has the receipt say where the rows for a count of people came from.
    #[must_use]
    pub fn with_row_sources(self, row_sources: Vec<&'static str>) -> Self {
        Self { row_sources, ..self }
    }

    /// Has the receipt say since when raw events or rows are kept, if `range` begins earlier.
    #[must_use]
    pub fn with_kept_since(self, since_ms: Option<i64>, range: &QueryRange) -> Self {
        let is_cause = self.is_cut && since_ms > Some(range.reads().from_ms);
        Self { kept_since_ms: since_ms.filter(|_| is_cause), ..self }
    }

    /// Whether every shard has answered.
    pub fn has_all_shards(&self) -> bool {
        self.shards.answered == self.shards.asked
    }

    /// The cells by group and step of the plan. Every shard has answered, unless the query allows
    /// otherwise.
    pub fn merged(&self) -> &Merged {
        &self.merged
    }

    /// Whether some shard has already deleted requested windows.
    pub fn is_cut(&self) -> bool {
        self.is_cut
    }

    /// What the shards left out because it is archived.
    pub fn gaps(&self) -> &[Gap] {
        &self.gaps
    }

    /// Takes away the values of all steps that depend on a gap: a chart would show them as a dip. A
    /// value for the whole range stays, as it does when a shard is missing. Returns these steps.
    fn forget_gaps(&mut self, range: &QueryRange, running: Option<Running>) -> Vec<bool> {
        let unknown = range.steps_in_gaps(&self.gaps, running);
        if !unknown.is_empty() && range.plan.step.is_some() {
            self.merged.forget(|step| unknown.get(step as usize) == Some(&true));
        }
        unknown
    }
}

impl PreparedQuery {
    /// Merges the shards' answers for one range. `asked` is the total number of shards; a shard
    /// without an entry in `answers` did not answer.
    ///
    /// # Errors
    /// A problem with the query itself; 503 or 504 if shards are missing and the query does not
    /// allow partial results; 404 if no shard knows the metric.
    pub fn gather(
        &self,
        asked: u32,
        answers: Vec<(ShardId, Result<PartialAnswer, Problem>)>,
    ) -> Result<Gathered, Problem> {
        let mut merger = Merger::new(ANSWER_CELLS_MAX);
        let (mut answered, mut is_cut) = (0, false);
        let (mut gaps, mut tiers) = (Vec::new(), Tiers::default());
        let mut failed: Vec<(ShardId, Problem)> = Vec::new();
        // If only some groups are requested separately, the last one contains all others.
        let rest = self.current.shard_query.apart.as_ref().map(Vec::len);
        for (shard, answer) in answers {
            match answer {
                Ok(mut answer) => {
                    if let Some(group) = rest.and_then(|rest| answer.groups.get_mut(rest)) {
                        group.clear();
                    }
                    is_cut |= answer.is_cut;
                    gaps.append(&mut answer.gaps);
                    tiers = tiers.and(answer.tiers_read());
                    merger.push(answer)?;
                    answered += 1;
                }
                Err(problem) if !problem.code.is_retryable() => return Err(problem),
                Err(problem) => failed.push((shard, problem)),
            }
        }
        if answered < asked && (self.query.partial == Partial::Fail || answered == 0) {
            return Err(incomplete(asked, answered, &failed));
        }
        // The largest cells may lie in a gap, and then others take their place.
        let merged = merger.finish(self.top_cells().filter(|_| gaps.is_empty()))?;
        let named_by_event = match &self.current.shard_query.metric {
            MetricSelector::Event(_) => true,
            MetricSelector::Events(read) => read.names.iter().flatten().eq([&self.query.metric]),
            MetricSelector::All | MetricSelector::Defined(_) | MetricSelector::AllDefined => false,
        };
        if named_by_event && !merged.metric_known && answered == asked {
            return Err(unknown_metric(&self.query.metric, [], merged.other.names_beyond));
        }
        let shards = ShardsAnswered { asked, answered };
        Ok(Gathered {
            merged,
            shards,
            is_cut,
            kept_since_ms: None,
            gaps,
            tiers,
            row_sources: Vec::new(),
        })
    }

    /// Returns the `TopCells` optimisation, if only a few cells will be read.
    fn top_cells(&self) -> Option<TopCells> {
        let query = &self.query;
        let is_first_page = !query.exact
            && query.running.is_none()
            && query.order == Order::ValueDescending
            && self.after.is_none()
            && self.earlier.is_none();
        let is_set =
            |aggregate: &&Aggregate| matches!(aggregate, Aggregate::Users | Aggregate::Sessions);
        if !is_first_page || query.aggregates.iter().filter(is_set).count() != 1 {
            return None;
        }
        let sets: fn(&mut Accumulator) -> &mut Distinct = match query.aggregates.first()? {
            Aggregate::Users => |values| &mut values.users,
            Aggregate::Sessions => |values| &mut values.sessions,
            _ => return None,
        };
        Some(TopCells { sets, cells: query.limit })
    }

    /// The latest time before which one of the ranges lacks expired data.
    fn kept_since_ms<'a>(&self, gathered: impl Iterator<Item = &'a Gathered>) -> Option<i64> {
        let ranges = self.earlier.iter().chain([&self.current]);
        let of_windows = ranges.filter_map(|range| range.plan.kept_since_ms);
        gathered.filter_map(|one| one.kept_since_ms).chain(of_windows).max()
    }

    /// Creates the answer. `freshness_ms` is the age of the oldest data that was read, `took_ms`
    /// the time since the request arrived.
    ///
    /// # Errors
    /// 422 if filled steps make the answer too large.
    pub fn answer(
        &self,
        mut current: Gathered,
        mut earlier: Option<Gathered>,
        freshness_ms: u64,
        took_ms: u64,
    ) -> Result<Answer, Problem> {
        let mut group_names = Cow::Borrowed(self.group_names.as_slice());
        // Exact counts add the partition as an extra group dimension, but only if there are cells.
        if self.query.exact && !current.merged.cells.is_empty() {
            group_names.to_mut().push(exact::PART.to_owned());
        }
        for merged in
            [Some(&mut current), earlier.as_mut()].into_iter().flatten().map(|g| &mut g.merged)
        {
            if self.group_names.is_empty() && merged.groups.is_empty() {
                merged.groups.push(vec![None; group_names.len()]);
            }
        }
        let covers_but_gaps = |gathered: &Gathered, query_range: &QueryRange| {
            gathered.has_all_shards()
                && !gathered.is_cut
                && query_range.plan.kept_since_ms.is_none()
        };
        if let Some(running) = self.query.running {
            let query_ranges = [
                (Some(&mut current), Some(&self.current)),
                (earlier.as_mut(), self.earlier.as_ref()),
            ];
            for (gathered, query_range) in query_ranges
                .into_iter()
                .filter_map(|(gathered, query_range)| gathered.zip(query_range))
            {
                let begun = query_range.plan.starts.partition_point(|start| *start <= self.now_ms);
                let is_ahead = |step: &Option<u32>| *step >= Some(begun as u32);
                let steps = query_range.steps.split(is_ahead).next().unwrap_or_default();
                // An empty step outside the gaps is a zero, and belongs into the averages. Steps
                // that depend on a gap lose their values below.
                let is_complete = covers_but_gaps(gathered, query_range);
                gathered.merged = std::mem::take(&mut gathered.merged).run(
                    running,
                    &self.query.aggregates,
                    steps,
                    is_complete,
                )?;
            }
        }
        let mut in_gaps = [current.forget_gaps(&self.current, self.query.running), Vec::new()];
        let (mut gaps, mut tiers) = (current.gaps.clone(), current.tiers);
        let mut is_covered = [covers_but_gaps(&current, &self.current), true];
        if let Some((gathered, query_range)) = earlier.as_mut().zip(self.earlier.as_ref()) {
            in_gaps[1] = gathered.forget_gaps(query_range, self.query.running);
            gaps.extend_from_slice(&gathered.gaps);
            tiers = tiers.and(gathered.tiers);
            is_covered[1] = covers_but_gaps(gathered, query_range);
        }
        let is_whole_but_gaps = is_covered == [true; 2];
        let both = || std::iter::once(&current).chain(&earlier);
        let was_read = |name: &&str| both().any(|one| one.row_sources.contains(name));
        let mut sources: Vec<String> =
            ["rows", "raw"].into_iter().filter(was_read).map(str::to_owned).collect();
        if sources.is_empty() {
            sources = if self.reads_events() { vec!["raw".to_owned()] } else { tiers.names() };
        }
        let earlier_steps = self.earlier.as_ref().map(earlier_steps).unwrap_or_default();
        let covers =
            if self.current.plan.rounded { self.current.plan.covered() } else { Vec::new() };
        // A group without a cell may have overflowed, so it is not known to have 0.
        let has_overflow = self.reads_events() && both().any(|one| one.merged.other.counted > 0);
        let layout = Layout {
            aggregates: &self.query.aggregates,
            group_names: &group_names,
            starts: self.current.plan.step.map(|_| self.current.plan.starts.as_slice()),
            order: self.query.order,
            limit: if self.query.exact { ROWS_MAX } else { self.query.limit },
            after: self.after.as_ref(),
            fill: self.query.fill,
            complete: is_covered.map(|is_covered| is_covered && !has_overflow),
            in_gaps: [&in_gaps[0], &in_gaps[1]],
            now_ms: self.now_ms,
            covers: &covers,
            earlier: &earlier_steps,
        };
        let page = lay_out(&layout, &current.merged, earlier.as_ref().map(|e| &e.merged))?;
        if self.query.top.is_some() && page.next.is_some() {
            return Err(too_many_rows(
                self.query.limit,
                "use fewer groups (`top`), or a longer step",
            ));
        }
        if self.query.exact && (page.next.is_some() || current.merged.other.counted > 0) {
            return Err(too_many_rows(
                ROWS_MAX / PARTS as usize,
                "`exact=1` only supports few groups and steps",
            ));
        }
        let rows =
            if self.query.exact { exact::added_up(&self.query, page.rows) } else { page.rows };
        let (range, has_steps) = (self.current.plan.range, self.current.plan.step.is_some());
        // No metric has a key, so nothing was ever written, and no window can be open or closed.
        let is_blank =
            self.current.shard_query.metric == MetricSelector::All && !current.merged.metric_known;
        Ok(Answer {
            data: rows.into(),
            cursor: page
                .next
                .map(|position| cursor::encode(self.query.fingerprint(), self.range, &position)),
            receipt: Receipt {
                complete: is_whole_but_gaps && gaps.is_empty(),
                lacks_data: is_covered
                    .map(|is_covered| !is_covered || !(has_steps || gaps.is_empty())),
                lacks_share: false,
                lacks_forgotten: false,
                from: rfc3339(range.from_ms),
                to: rfc3339(range.to_ms),
                rounded: self.current.plan.rounded
                    || self.earlier.as_ref().is_some_and(|query_range| query_range.plan.rounded),
                compared: self
                    .earlier
                    .as_ref()
                    .map(|query_range| Covered::of(query_range.plan.range)),
                shards: current.shards,
                kept_since: self.kept_since_ms(both()).map(rfc3339),
                archived: gap::bounded(gaps, GAPS_MAX),
                uncounted: Vec::new(),
                lost: None,
                late_open: None,
                watermark: current.merged.watermark_ms.filter(|_| !is_blank).map(rfc3339),
                freshness_ms,
                error: page.error,
                sampled: 1.0,
                other_share: current
                    .merged
                    .other_share()
                    .max(earlier.as_ref().map_or(0.0, |e| e.merged.other_share())),
                sources,
                grain: self.current.plan.grain.as_str().to_owned(),
                cache_age_ms: None,
                took_ms,
            },
        })
    }
}

fn earlier_steps(query_range: &QueryRange) -> Vec<EarlierStep> {
    let step = |(start_ms, covers): (&i64, Option<TimeRange>)| EarlierStep {
        start_ms: *start_ms,
        covers,
        is_rounded: query_range.plan.rounded,
    };
    query_range.plan.starts.iter().zip(query_range.plan.covered()).map(step).collect()
}
