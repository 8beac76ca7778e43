//! Plans which stored windows to read for a time range, a step and a time zone.
//!
//! Windows are stored in UTC with three grains, each with its own retention. A step in a given time
//! zone is read from the coarsest windows that fit into it: days in the middle, hours and minutes
//! at its edges. Where finer grains have already been deleted, an edge moves to the nearest
//! boundary between stored windows (`StoredFrom::nearest`). The same instant always moves to the
//! same boundary, so adjacent ranges neither share nor miss an event. [`QueryPlan::rounded`]
//! reports such a move.

mod earlier;
mod running;
mod steps;

use std::sync::LazyLock;

pub use earlier::plan_earlier;
pub use running::Reading;
pub(crate) use steps::starts as step_starts;

use super::request::{ScanPlan, Slice, Step, StepWidth, TimeRange, Zone};
use crate::error::{ErrorCode, Problem};
use crate::limits::{AUTO_POINTS_MAX, POINTS_PER_GROUP_MAX};
use crate::settings::retention::Retention;
use crate::time::{Grain, MINUTE_MS, rfc3339};

static UTC: LazyLock<Zone> = LazyLock::new(Zone::utc);

/// The windows that a query reads, and how they are distributed over the steps.
#[derive(Clone, Debug, PartialEq)]
pub struct QueryPlan {
    /// The range that is actually covered: each edge is at the nearest border between stored
    /// windows.
    pub range: TimeRange,
    /// Whether the covered range differs from the requested one.
    pub rounded: bool,
    /// The width of the steps, which `auto` may have chosen. `None` if there is one value for the
    /// range.
    pub step: Option<StepWidth>,
    /// Start of each step in order, UTC milliseconds. The first may be before the range.
    pub starts: Vec<i64>,
    pub scan: ScanPlan,
    /// The coarsest grain that is read.
    pub grain: Grain,
    /// The start of the oldest stored windows, if the range begins before it and so cannot be
    /// covered completely.
    pub kept_since_ms: Option<i64>,
}

impl QueryPlan {
    /// The range that is read for each step. `None` if nothing is read.
    pub(crate) fn covered(&self) -> Vec<Option<TimeRange>> {
        let mut steps = vec![None; self.scan.buckets as usize];
        for slice in &self.scan.slices {
            if let Some(step) = steps.get_mut(slice.bucket as usize) {
                let from_ms = step.map_or(slice.from_ms, |step: TimeRange| step.from_ms);
                *step = Some(TimeRange { from_ms, to_ms: slice.to_ms });
            }
        }
        steps
    }
}

/// Plans a query.
///
/// # Errors
/// 422: too many steps, or the stored windows cannot provide the range or the step.
pub fn plan(
    range: TimeRange,
    step: Step,
    zone: &Zone,
    retention: Retention,
    now_ms: i64,
) -> Result<QueryPlan, Problem> {
    let kept = StoredFrom::new(retention, now_ms);
    let covered = kept.cover(range)?;
    let (width, cut) = match step {
        Step::None => (None, Cut::whole(covered)),
        Step::Every(width) => (Some(width), steps(range, covered, width, zone, &kept)?),
        Step::Auto => {
            let (width, cut) = auto(range, covered, zone, &kept)?;
            (Some(width), cut)
        }
    };
    let scan = scan(covered, &cut.begins);
    let grain = scan.slices.iter().map(|s| s.grain).max().unwrap_or(Grain::Minute);
    let rounded = cut.rounded || kept.rounds(range, covered);
    Ok(QueryPlan {
        range: covered,
        rounded,
        step: width,
        starts: cut.starts,
        scan,
        grain,
        kept_since_ms: kept.start_after(covered.from_ms),
    })
}

/// Returns the range that is actually read for a requested range. Each edge moves to the nearest
/// boundary between stored windows, so that adjacent ranges neither share nor miss an event. Both
/// edges can move to the same boundary if the range contains no complete stored window.
pub fn nearest_kept(range: TimeRange, retention: Retention, now_ms: i64) -> TimeRange {
    StoredFrom::new(retention, now_ms).nearest_range(range)
}

/// Whether the range that is read is more than a tenth longer or shorter than the one asked for.
/// Its values then cannot be held against a limit, or against those of another range.
pub fn is_distorted(read: TimeRange, asked_ms: i64) -> bool {
    (read.length_ms() - asked_ms).abs() > asked_ms / 10
}

/// Time from which minute windows are stored.
pub fn minutes_from(retention: Retention, now_ms: i64) -> i64 {
    StoredFrom::new(retention, now_ms).minute_from
}

/// Time from which day windows, which are kept longest, are stored.
pub fn days_from(retention: Retention, now_ms: i64) -> i64 {
    StoredFrom::new(retention, now_ms).day_from
}

/// Returns the shortest range of complete stored windows that contains the given range. It is meant
/// for callers that must not miss anything and do not need an exact count.
pub fn kept_around(range: TimeRange, retention: Retention, now_ms: i64) -> TimeRange {
    let kept = StoredFrom::new(retention, now_ms);
    TimeRange {
        from_ms: kept.finest_at(range.from_ms).floor(range.from_ms),
        to_ms: kept.finest_at(range.to_ms).ceil(range.to_ms),
    }
}

/// Plans a scan for time windows that may overlap, each at least a minute long. There is one bucket
/// between any two consecutive borders, so every time window consists of whole buckets.
/// [`QueryPlan::starts`] has the starts of the buckets.
///
/// # Errors
/// 422: too many borders, or a border within a stored window.
pub fn plan_windows(
    windows: &[TimeRange],
    retention: Retention,
    now_ms: i64,
) -> Result<QueryPlan, Problem> {
    let kept = StoredFrom::new(retention, now_ms);
    // At the same border, ends are sorted before starts.
    let mut borders: Vec<(i64, i32)> =
        windows.iter().flat_map(|w| [(w.from_ms, 1), (w.to_ms, -1)]).collect();
    borders.sort_unstable();
    let mut plan = ScanPlan::default();
    let (mut starts, mut open) = (Vec::new(), 0);
    for (at, border) in borders.iter().enumerate() {
        open += border.1;
        let (from_ms, to_ms) = (border.0, borders.get(at + 1).map_or(border.0, |next| next.0));
        if !kept.is_border(from_ms) {
            let detail = format!(
                "{} is inside a window of {}, and finer ones are not stored that long: use a \
                 later time, or whole hours or days",
                rfc3339(from_ms),
                kept.finest_at(from_ms).as_str()
            );
            return Err(Problem::new(ErrorCode::GrainUnavailable, detail));
        }
        if open > 0 && from_ms < to_ms {
            tile(from_ms, to_ms, Grain::Day, plan.buckets, &mut plan.slices);
            starts.push(from_ms);
            plan.buckets += 1;
        }
    }
    if starts.len() > POINTS_PER_GROUP_MAX {
        let detail = format!("the windows have more than {POINTS_PER_GROUP_MAX} pieces");
        return Err(
            Problem::new(ErrorCode::TooManyPoints, detail).limit(POINTS_PER_GROUP_MAX as u64)
        );
    }
    let range = TimeRange {
        from_ms: borders.first().map_or(0, |b| b.0),
        to_ms: borders.last().map_or(0, |b| b.0),
    };
    let grain = plan.slices.iter().map(|s| s.grain).max().unwrap_or(Grain::Minute);
    Ok(QueryPlan {
        range,
        rounded: false,
        step: None,
        starts,
        scan: plan,
        grain,
        kept_since_ms: kept.start_after(range.from_ms),
    })
}

/// The steps of a plan, aligned to the stored windows.
struct Cut {
    /// Nominal start of each step, according to the time zone.
    starts: Vec<i64>,
    /// Start of the data that is read for each step.
    begins: Vec<i64>,
    /// Whether `starts` and `begins` differ for some step.
    rounded: bool,
}

impl Cut {
    fn whole(covered: TimeRange) -> Self {
        Self { starts: vec![covered.from_ms], begins: vec![covered.from_ms], rounded: false }
    }
}

fn auto(
    range: TimeRange,
    covered: TimeRange,
    zone: &Zone,
    kept: &StoredFrom,
) -> Result<(StepWidth, Cut), Problem> {
    // `auto` never chooses weeks or months.
    let fine_enough = StepWidth::ALL
        .into_iter()
        .filter(|w| *w <= StepWidth::Day && range.length_ms() / w.ms() <= AUTO_POINTS_MAX as i64);
    let mut last = None;
    for width in fine_enough.chain([StepWidth::Day]) {
        // If the hours of the time zone are shifted by half an hour against the stored ones, hours
        // in UTC are still more useful than days. The start times in the answer show that they are
        // UTC hours.
        let zones = [Some(zone), (width < StepWidth::Day).then_some(&*UTC)];
        for zone in zones.into_iter().flatten() {
            match steps(range, covered, width, zone, kept) {
                Ok(cut) => return Ok((width, cut)),
                Err(problem) => last = last.or(Some(problem)),
            }
        }
    }
    Err(last
        .unwrap_or_else(|| Problem::new(ErrorCode::GrainUnavailable, "no step fits").field("step")))
}

/// Returns the steps within the range, or an error if the stored windows cannot provide them.
fn steps(
    range: TimeRange,
    covered: TimeRange,
    width: StepWidth,
    zone: &Zone,
    kept: &StoredFrom,
) -> Result<Cut, Problem> {
    let too_many = |width: StepWidth| range.length_ms() / width.ms() >= POINTS_PER_GROUP_MAX as i64;
    let cut = |width: StepWidth| -> Result<Result<Cut, i64>, Problem> {
        Ok(kept.cut(covered, width, steps::starts(range, width, zone)?))
    };
    let coarser = || {
        let coarser = StepWidth::ALL.into_iter().filter(|w| *w > width && !too_many(*w));
        coarser.into_iter().find(|w| cut(*w).is_ok_and(|cut| cut.is_ok()))
    };
    if too_many(width) {
        let fits = coarser();
        let advice = fits.map_or("no step", StepWidth::as_str);
        let detail = format!(
            "a step of {} gives more than {POINTS_PER_GROUP_MAX} points for each group; {advice} \
             is possible",
            width.as_str()
        );
        return Err(
            unavailable(ErrorCode::TooManyPoints, detail, fits).limit(POINTS_PER_GROUP_MAX as u64)
        );
    }
    match cut(width)? {
        Ok(cut) => Ok(cut),
        Err(start) => {
            let fits = coarser();
            let detail = format!(
                "a step of {} in {} begins at {}, which is inside a window of {}, and finer ones \
                 are not stored that long: use a later `from`{}",
                width.as_str(),
                zone.name,
                rfc3339(start),
                kept.finest_at(start).as_str(),
                fits.map_or_else(
                    || ", `tz=UTC` or `step=none`".to_owned(),
                    |w| format!(" or `step={}`", w.as_str())
                ),
            );
            Err(unavailable(ErrorCode::GrainUnavailable, detail, fits))
        }
    }
}

fn unavailable(code: ErrorCode, detail: String, fits: Option<StepWidth>) -> Problem {
    let mut problem = Problem::new(code, detail).field("step");
    problem.suggested_step = fits.map(|w| w.as_str().to_owned());
    problem
}

/// The earliest time for which each grain is stored. Shards delete minute windows an hour at a time
/// and hour windows a day at a time, so these times are aligned to the next coarser grain.
struct StoredFrom {
    minute_from: i64,
    hour_from: i64,
    day_from: i64,
    /// Start of the current minute.
    running_ms: i64,
}

impl StoredFrom {
    fn new(retention: Retention, now_ms: i64) -> Self {
        let from = |kept_ms: Option<u64>, whole_since: Option<i64>, drops_by: Grain| {
            let by_age = kept_ms
                .and_then(|kept_ms| i64::try_from(kept_ms).ok())
                .map(|kept_ms| now_ms.saturating_sub(kept_ms));
            by_age
                .max(whole_since)
                .map_or(i64::MIN, |from_ms| drops_by.floor(from_ms.max(i64::MIN / 2)))
        };
        let since = retention.whole_since;
        let day_from = from(retention.day_ms, since.day_ms, Grain::Day);
        let hour_from = from(retention.hour_ms, since.hour_ms, Grain::Day).max(day_from);
        let minute_from = from(retention.minute_ms, since.minute_ms, Grain::Hour).max(hour_from);
        Self { minute_from, hour_from, day_from, running_ms: Grain::Minute.floor(now_ms) }
    }

    /// The start of the oldest windows, if it is later than `from_ms`.
    fn start_after(&self, from_ms: i64) -> Option<i64> {
        (from_ms < self.day_from).then_some(self.day_from)
    }

    fn finest_at(&self, time_ms: i64) -> Grain {
        if time_ms >= self.minute_from {
            Grain::Minute
        } else if time_ms >= self.hour_from {
            Grain::Hour
        } else {
            Grain::Day
        }
    }

    /// Whether there is a border between stored windows at this moment.
    fn is_border(&self, time_ms: i64) -> bool {
        self.finest_at(time_ms).floor(time_ms) == time_ms
    }

    /// Returns the nearest border between stored windows. A tie goes to the later border.
    fn nearest(&self, time_ms: i64) -> i64 {
        let grain = self.finest_at(time_ms);
        grain.floor(time_ms.saturating_add(grain.ms() / 2))
    }

    /// Moves both edges of a range to borders. The current and the previous minute are always
    /// included completely, so that queries about current events do not miss them.
    fn nearest_range(&self, range: TimeRange) -> TimeRange {
        let is_recent = |time_ms: i64| time_ms > self.running_ms - MINUTE_MS;
        let TimeRange { from_ms: from, to_ms: to } = range;
        let from_ms =
            if is_recent(from) { self.finest_at(from).floor(from) } else { self.nearest(from) };
        let to_ms = if is_recent(to) { self.finest_at(to).ceil(to) } else { self.nearest(to) };
        TimeRange { from_ms, to_ms }
    }

    fn cover(&self, range: TimeRange) -> Result<TimeRange, Problem> {
        let covered = self.nearest_range(range);
        if covered.from_ms < covered.to_ms {
            return Ok(covered);
        }
        let grain = self.finest_at(range.from_ms);
        let (from, to) = (grain.floor(range.from_ms), grain.ceil(range.to_ms));
        let detail = format!(
            "the range is too short: windows of {} are the finest that are stored for that time; \
             use {} to {}",
            grain.as_str(),
            rfc3339(from),
            rfc3339(to)
        );
        Err(Problem::new(ErrorCode::GrainUnavailable, detail).field("from"))
    }

    /// Whether `covered` differs from `asked`. A different end is ignored if the requested end is
    /// after the start of the current minute.
    fn rounds(&self, asked: TimeRange, covered: TimeRange) -> bool {
        covered.from_ms != asked.from_ms
            || (covered.to_ms != asked.to_ms && asked.to_ms <= self.running_ms)
    }

    /// Determines the data that is read for each step. Steps of a day or more may be moved to the
    /// nearest window boundary. A shorter step must begin exactly on one; otherwise its start is
    /// returned as `Err`.
    fn cut(&self, covered: TimeRange, width: StepWidth, starts: Vec<i64>) -> Result<Cut, i64> {
        let mut cut = Cut {
            starts: Vec::with_capacity(starts.len()),
            begins: Vec::with_capacity(starts.len()),
            rounded: false,
        };
        for (at, &start) in starts.iter().enumerate() {
            let next = starts
                .get(at + 1)
                .map_or(covered.to_ms, |next| self.nearest(*next).min(covered.to_ms));
            let begins =
                if at == 0 { covered.from_ms } else { self.nearest(start).max(covered.from_ms) };
            let is_outside = next <= covered.from_ms || begins >= covered.to_ms;
            if is_outside {
                continue;
            }
            let is_moved = start > covered.from_ms && begins != start;
            if begins >= next || (is_moved && width < StepWidth::Day) {
                return Err(start);
            }
            cut.rounded |= is_moved;
            cut.starts.push(start);
            cut.begins.push(begins);
        }
        Ok(cut)
    }
}

/// Covers each step with the coarsest windows that fit, which takes at most five slices per step.
fn scan(covered: TimeRange, begins: &[i64]) -> ScanPlan {
    let mut plan =
        ScanPlan { slices: Vec::with_capacity(begins.len()), buckets: begins.len() as u32 };
    for (bucket, from) in begins.iter().enumerate() {
        let to = begins.get(bucket + 1).copied().unwrap_or(covered.to_ms);
        tile(*from, to, Grain::Day, bucket as u32, &mut plan.slices);
    }
    plan
}

fn tile(from_ms: i64, to_ms: i64, grain: Grain, bucket: u32, slices: &mut Vec<Slice>) {
    let (inner_from, inner_to) = (grain.ceil(from_ms), grain.floor(to_ms));
    let finer = match grain {
        Grain::Day => Some(Grain::Hour),
        Grain::Hour => Some(Grain::Minute),
        Grain::Minute => None,
    };
    match finer {
        Some(finer) if inner_from >= inner_to => tile(from_ms, to_ms, finer, bucket, slices),
        Some(finer) => {
            tile(from_ms, inner_from, finer, bucket, slices);
            slices.push(Slice { from_ms: inner_from, to_ms: inner_to, grain, bucket });
            tile(inner_to, to_ms, finer, bucket, slices);
        }
        None if from_ms < to_ms => slices.push(Slice { from_ms, to_ms, grain, bucket }),
        None => {}
    }
}

#[cfg(test)]
mod tests;
