//! Plans what running totals and moving averages read besides the steps of the answer.

use jiff::Timestamp;

use super::{QueryPlan, StoredFrom, days_from, plan, tile};
use crate::limits::POINTS_PER_GROUP_MAX;
use crate::query::request::{Running, ScanPlan, Step, StepWidth, TimeRange, Zone};
use crate::retention::Retention;
use crate::time::Grain;

/// The buckets that shards count, and which of them are steps of the answer.
#[derive(Clone, Debug, PartialEq)]
pub struct Reading {
    pub scan: ScanPlan,
    /// The step of each bucket. `None` if it is only read for the averages after it.
    pub steps: Vec<Option<u32>>,
}

impl Reading {
    /// Reads the steps of the plan, and nothing else.
    pub fn of(plan: &QueryPlan) -> Self {
        Self { scan: plan.scan.clone(), steps: (0..plan.scan.buckets).map(Some).collect() }
    }

    /// For the requested range: also the steps before it that a moving average needs, as far as
    /// their windows are still stored.
    pub fn of_current(
        current: &QueryPlan,
        running: Option<Running>,
        zone: &Zone,
        retention: Retention,
        now_ms: i64,
    ) -> Self {
        let Some(Running::Average { steps }) = running else { return Self::of(current) };
        let with_lead = |lead: u16| {
            let (width, first_ms) = (current.step?, *current.starts.first()?);
            let range = TimeRange { from_ms: back(first_ms, lead, width, zone)?, ..current.range };
            let whole = plan(range, Step::Every(width), zone, retention, now_ms).ok()?;
            let is_stored = range.from_ms >= days_from(retention, now_ms);
            (is_stored && whole.starts.ends_with(&current.starts)).then_some(whole)
        };
        let longest = || {
            let shorter = Vec::from_iter(1..steps - 1);
            let stored = shorter.partition_point(|lead| with_lead(*lead).is_some());
            with_lead(*shorter[..stored].last()?)
        };
        let Some(whole) = (steps > 1).then(|| with_lead(steps - 1).or_else(longest)).flatten()
        else {
            return Self::of(current);
        };
        let lead = (whole.starts.len() - current.starts.len()) as u32;
        let steps = (0..whole.scan.buckets).map(|bucket| bucket.checked_sub(lead)).collect();
        Self { scan: whole.scan, steps }
    }

    /// For the range of a comparison, whose calendar differs from that of the answer: it may lack
    /// a 31st or an hour, or have one that is compared with nothing. Totals and averages follow
    /// its own calendar.
    pub fn of_earlier(
        earlier: &QueryPlan,
        running: Option<Running>,
        zone: &Zone,
        retention: Retention,
        now_ms: i64,
    ) -> Self {
        let (Some(running), Some(width)) = (running, earlier.step) else {
            return Self::of(earlier);
        };
        let kept = StoredFrom::new(retention, now_ms);
        let border = |at_ms: i64| {
            let is_stored = width >= StepWidth::Day || kept.is_border(at_ms);
            (is_stored && at_ms >= kept.day_from).then(|| kept.nearest(at_ms))
        };
        let mut reading = Self { scan: ScanPlan::default(), steps: Vec::new() };
        let mut room = POINTS_PER_GROUP_MAX.saturating_sub(earlier.starts.len());
        let mut end_ms = None;
        for ((step, read), start_ms) in (0..).zip(earlier.covered()).zip(&earlier.starts) {
            let Some(TimeRange { mut from_ms, to_ms }) = read else { continue };
            match running {
                Running::Total => from_ms = end_ms.unwrap_or(from_ms),
                Running::Average { steps } => {
                    if end_ms.is_none() && steps > 1 {
                        from_ms = border(*start_ms).map_or(from_ms, |at_ms| at_ms.min(from_ms));
                    }
                    let mut starts = vec![from_ms];
                    let before = (1..steps).take(room);
                    for at_ms in before.map_while(|n| border(back(*start_ms, n, width, zone)?)) {
                        if starts.last().copied() <= end_ms {
                            break;
                        }
                        starts.push(end_ms.map_or(at_ms, |end_ms| at_ms.max(end_ms)));
                    }
                    room -= starts.len() - 1;
                    for pair in starts.windows(2).rev() {
                        reading.push(pair[1], pair[0], None);
                    }
                }
            }
            reading.push(from_ms, to_ms, Some(step));
            end_ms = Some(to_ms);
        }
        if reading.steps.is_empty() { Self::of(earlier) } else { reading }
    }

    fn push(&mut self, from_ms: i64, to_ms: i64, step: Option<u32>) {
        tile(from_ms, to_ms, Grain::Day, self.scan.buckets, &mut self.scan.slices);
        self.scan.buckets += 1;
        self.steps.push(step);
    }
}

/// The start of the step that is `count` steps before the one at `start_ms`.
fn back(start_ms: i64, count: u16, width: StepWidth, zone: &Zone) -> Option<i64> {
    let count = i64::from(count);
    let Some(unit) = width.unit() else { return start_ms.checked_sub(count * width.ms()) };
    let date = zone.rules.to_datetime(Timestamp::from_millisecond(start_ms).ok()?).date();
    zone.start_of(unit.after(date, -count).ok()?).ok()
}
