//! Plans the earlier time range that a query is compared with, and decides which part of that range
//! belongs to each step of the query.

use jiff::{Span, Timestamp, ToSpan, Unit, ZonedDateTime};

use super::{QueryPlan, StoredFrom, is_distorted, scan, tile};
use crate::error::{ErrorCode, Problem};
use crate::query::request::{Compare, ScanPlan, StepWidth, TimeRange, Zone};
use crate::retention::Retention;
use crate::time::{DAY_MS, Grain, HOUR_MS, rfc3339};

/// How far back a comparison goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shift {
    /// A number of calendar days, keeping the time of day across clock changes.
    Days(i64),
    /// A number of calendar months, keeping the day of the month. If the earlier month is too
    /// short, the day has no counterpart.
    Months(i64),
    Ms(i64),
}

/// Plans the earlier range for a comparison with `current`, which is the plan for `asked`. Each
/// bucket is compared with the one at the same position in the calendar. Time that is still in the
/// future is left out, so an unfinished period is compared with the same part of the earlier one.
///
/// # Errors
/// 422: the calendar does not go back that far, or the stored windows cannot provide the steps of
/// the earlier range.
pub fn plan_earlier(
    current: &QueryPlan,
    asked: TimeRange,
    compare: Compare,
    zone: &Zone,
    retention: Retention,
    now_ms: i64,
) -> Result<QueryPlan, Problem> {
    let kept = StoredFrom::new(retention, now_ms);
    let shift = match compare {
        Compare::Previous => just_before(asked, current.step, zone, now_ms)?,
        Compare::Days(days) => Shift::Days(days),
        // Weeks are compared with weeks.
        Compare::Months(months) if current.step == Some(StepWidth::Week) => {
            Shift::Days(7 * (months * StepWidth::Month.ms() / WEEK_MS))
        }
        Compare::Months(months) => Shift::Months(months),
        Compare::From { at_ms } => back_to(at_ms, asked, current.step, zone)?,
    };
    let is_by_month = matches!(shift, Shift::Months(_));
    let is_cut =
        (asked.from_ms..asked.to_ms).contains(&now_ms) && asked.to_ms > Grain::Minute.ceil(now_ms);
    let earlier = |at_ms| shift.apply(at_ms, zone).map(|at| at.timestamp().as_millisecond());
    let (from_ms, mut to_ms) =
        (earlier(asked.from_ms)?, earlier(if is_cut { now_ms } else { asked.to_ms })?);
    if compare == Compare::Previous
        && (to_ms > asked.from_ms || (!is_cut && !is_by_month && asked.length_ms() % DAY_MS == 0))
    {
        // The earlier range ends where the requested one begins. After a clock change, the same
        // time of day could be an hour off.
        to_ms = asked.from_ms;
    }
    // The earlier month may not have the requested days.
    if from_ms >= to_ms && !is_cut && !is_by_month {
        return Err(no_earlier());
    }
    let covered_from_ms = kept.nearest(from_ms);
    // Adjacent ranges must share the same border.
    let covered_to_ms =
        if to_ms == asked.from_ms { current.range.from_ms } else { kept.nearest(to_ms) };
    let range = TimeRange { from_ms: covered_from_ms, to_ms: covered_to_ms.max(covered_from_ms) };
    // A total of a whole hour is no counterpart for a quarter of one, unless the requested range
    // was rounded alike.
    let elapsed_ms = current.range.to_ms.min(now_ms) - current.range.from_ms;
    let is_unlike = current.step.is_none()
        && from_ms < kept.minute_from
        && range.from_ms < range.to_ms
        && is_distorted(range, to_ms - from_ms)
        && is_distorted(range, elapsed_ms);
    let range = if is_unlike { TimeRange { to_ms: range.from_ms, ..range } } else { range };
    let mut plan = QueryPlan {
        range,
        rounded: is_unlike || range.from_ms != from_ms || (!is_cut && range.to_ms != to_ms),
        step: current.step,
        starts: vec![range.from_ms],
        scan: ScanPlan::default(),
        grain: Grain::Minute,
        kept_since_ms: kept.start_after(range.from_ms),
    };
    match current.step {
        None if range.from_ms < range.to_ms => plan.scan = scan(range, &[range.from_ms]),
        None => plan.scan.buckets = 1,
        Some(width) => {
            let there = current
                .starts
                .iter()
                .map(|start| shift.step(*start, width, zone))
                .collect::<Result<Vec<_>, _>>()?;
            (plan.scan, plan.rounded) = beside(&kept, range, width, &there, plan.rounded)?;
            plan.starts = there.into_iter().map(|step| step.at_ms).collect();
            // Days that only the earlier month has are not compared with anything.
            if let Some(last) = plan.scan.slices.last().filter(|_| is_by_month) {
                plan.range.to_ms = last.to_ms;
            }
        }
    }
    plan.grain = plan.scan.slices.iter().map(|s| s.grain).max().unwrap_or(Grain::Minute);
    Ok(plan)
}

/// A step of the earlier range.
#[derive(Clone, Copy)]
struct Place {
    at_ms: i64,
    /// The latest time at which it ends.
    until_ms: i64,
    /// Whether the step does not exist, because the clock skipped it or the month is shorter.
    is_missing: bool,
}

const WEEK_MS: i64 = 7 * DAY_MS;

/// The slices for the earlier steps, and whether any of them was rounded.
fn beside(
    kept: &StoredFrom,
    range: TimeRange,
    width: StepWidth,
    places: &[Place],
    rounded: bool,
) -> Result<(ScanPlan, bool), Problem> {
    let mut plan =
        ScanPlan { slices: Vec::with_capacity(places.len()), buckets: places.len() as u32 };
    let (mut end_ms, mut rounded) = (range.from_ms, rounded);
    for (bucket, place) in places.iter().enumerate().filter(|(_, place)| !place.is_missing) {
        let next_ms = places[bucket + 1..]
            .iter()
            .find(|next| !next.is_missing)
            .map_or(i64::MAX, |next| next.at_ms)
            .min(place.until_ms);
        let begins_ms =
            if bucket == 0 { range.from_ms } else { kept.nearest(place.at_ms).max(end_ms) };
        let ends_ms = if next_ms >= range.to_ms {
            range.to_ms
        } else {
            kept.nearest(next_ms).min(range.to_ms)
        };
        if begins_ms >= ends_ms {
            continue;
        }
        let is_moved = place.at_ms > range.from_ms && begins_ms != place.at_ms;
        if is_moved && width < StepWidth::Day {
            let detail = format!(
                "the earlier range is not available in steps of {}: finer windows are not stored \
                 that long",
                width.as_str()
            );
            return Err(Problem::new(ErrorCode::GrainUnavailable, detail).field("compare"));
        }
        rounded |= is_moved;
        tile(begins_ms, ends_ms, Grain::Day, bucket as u32, &mut plan.slices);
        end_ms = ends_ms;
    }
    Ok((plan, rounded))
}

/// Returns the shift to the immediately preceding range. Ranges of whole days, even if the last day
/// is unfinished, move by whole days, so that days are compared with days. Shorter ranges move by
/// their own length, in whole steps.
fn just_before(
    range: TimeRange,
    step: Option<StepWidth>,
    zone: &Zone,
    now_ms: i64,
) -> Result<Shift, Problem> {
    let length_ms = range.length_ms();
    if length_ms % DAY_MS == 0 && step != Some(StepWidth::Month) {
        return Ok(Shift::Days(length_ms / DAY_MS));
    }
    let (from, to) = (local(range.from_ms, zone)?, local(range.to_ms, zone)?);
    if step == Some(StepWidth::Month) {
        // A range of whole months moves back by that number of months.
        let whole = from.until((Unit::Month, &to)).map_err(|_| no_earlier())?.get_months();
        let is_all = from.checked_add(whole.months()).is_ok_and(|end| end >= to);
        return Ok(Shift::Months(i64::from(whole) + i64::from(!is_all)));
    }
    // Measured by local time, so that days with a clock change have 24 hours.
    let clock_ms = i64::try_from(from.datetime().duration_until(to.datetime()).as_millis())
        .map_err(|_| no_earlier())?;
    let is_day = from.start_of_day().is_ok_and(|start| start.timestamp() == from.timestamp());
    let is_days = clock_ms % DAY_MS == 0
        || step >= Some(StepWidth::Day)
        || (is_day && (clock_ms > DAY_MS || range.to_ms >= now_ms));
    if is_days && clock_ms > 0 {
        return Ok(Shift::Days((clock_ms + DAY_MS - 1) / DAY_MS));
    }
    let width_ms = step.map_or(1, StepWidth::ms);
    Ok(Shift::Ms((length_ms + width_ms - 1) / width_ms * width_ms))
}

/// Returns the shift to a range that begins at `at_ms`. It is measured in calendar units if both
/// ranges begin at the same time of day, or if the steps are such units: then only the date counts.
fn back_to(
    at_ms: i64,
    TimeRange { from_ms, to_ms }: TimeRange,
    step: Option<StepWidth>,
    zone: &Zone,
) -> Result<Shift, Problem> {
    if at_ms >= from_ms {
        let detail = format!(
            "`compare` is the start of an earlier range, but {} is not before {}",
            rfc3339(at_ms),
            rfc3339(from_ms)
        );
        return Err(Problem::new(ErrorCode::BadRange, detail).field("compare"));
    }
    let (here, there) = (local(from_ms, zone)?, local(at_ms, zone)?);
    if here.time() != there.time() && step < Some(StepWidth::Day) {
        return Ok(Shift::Ms(from_ms - at_ms));
    }
    let begins_month = |at: &ZonedDateTime| {
        at.day() == 1 && at.start_of_day().is_ok_and(|start| start.timestamp() == at.timestamp())
    };
    let is_by_month = match step {
        Some(StepWidth::Month) => here.day() == there.day(),
        Some(StepWidth::Week) => false,
        _ => [&here, &there, &local(to_ms, zone)?].into_iter().all(begins_month),
    };
    let unit = if is_by_month { Unit::Month } else { Unit::Day };
    let span = there.date().until((unit, here.date())).map_err(|_| no_earlier())?;
    match (span.get_months(), span.get_days()) {
        (0, 0) => Err(no_earlier()),
        (0, days) => Ok(Shift::Days(days.into())),
        (months, _) => Ok(Shift::Months(months.into())),
    }
}

impl Shift {
    fn apply(self, at_ms: i64, zone: &Zone) -> Result<ZonedDateTime, Problem> {
        match self {
            Self::Days(days) => {
                local(at_ms, zone)?.checked_sub(days.days()).map_err(|_| no_earlier())
            }
            Self::Months(months) => {
                let here = local(at_ms, zone)?;
                let there = Span::new().try_months(months).and_then(|span| here.checked_sub(span));
                let there = there.and_then(|there| {
                    if there.day() == here.day() {
                        Ok(there)
                    } else {
                        there.tomorrow()?.start_of_day()
                    }
                });
                there.map_err(|_| no_earlier())
            }
            Self::Ms(ms) => local(at_ms.checked_sub(ms).ok_or_else(no_earlier)?, zone),
        }
    }

    /// Returns the earlier step that the step beginning at `start_ms` is compared with.
    fn step(self, start_ms: i64, width: StepWidth, zone: &Zone) -> Result<Place, Problem> {
        // If a clock change repeated an hour in the earlier range, the repetition has no
        // counterpart in the requested range.
        let until = |at_ms: i64| if width < StepWidth::Day { at_ms + width.ms() } else { i64::MAX };
        if let Self::Days(days) = self
            && let Some(at_ms) = start_ms.checked_sub(days * DAY_MS)
            && clocks_stand(zone, start_ms, at_ms)
        {
            return Ok(Place { at_ms, until_ms: until(at_ms), is_missing: false });
        }
        let there = self.apply(start_ms, zone)?;
        let here = || local(start_ms, zone);
        let has_no_day = matches!(self, Self::Months(_)) && there.day() != here()?.day();
        if width >= StepWidth::Day {
            // The clock may skip midnight on either day.
            let day = there.start_of_day().map_err(|_| no_earlier())?;
            let at_ms = day.timestamp().as_millisecond();
            let until_ms = match self {
                Self::Months(_) if width == StepWidth::Day => {
                    day.tomorrow().map_err(|_| no_earlier())?.timestamp().as_millisecond()
                }
                _ => i64::MAX,
            };
            return Ok(Place { at_ms, until_ms, is_missing: has_no_day });
        }
        let is_missing =
            has_no_day || (!matches!(self, Self::Ms(_)) && there.time() != here()?.time());
        let at_ms = there.timestamp().as_millisecond();
        Ok(Place { at_ms, until_ms: until(at_ms), is_missing })
    }
}

/// Whether both times have the same offset from UTC and there is no clock change nearby, which is
/// true for most steps.
fn clocks_stand(zone: &Zone, here_ms: i64, there_ms: i64) -> bool {
    let offset =
        |at_ms: i64| Timestamp::from_millisecond(at_ms).ok().map(|at| zone.rules.to_offset(at));
    let there = offset(there_ms);
    there.is_some()
        && there == offset(here_ms)
        && there == offset(there_ms.saturating_sub(DAY_MS + HOUR_MS))
}

fn local(at_ms: i64, zone: &Zone) -> Result<ZonedDateTime, Problem> {
    Timestamp::from_millisecond(at_ms)
        .map(|at| at.to_zoned_datetime(zone.rules.clone()))
        .map_err(|_| no_earlier())
}

fn no_earlier() -> Problem {
    Problem::new(ErrorCode::BadRange, "there is no earlier range to compare with").field("compare")
}
