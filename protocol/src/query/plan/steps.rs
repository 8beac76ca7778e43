//! Computes where steps begin in a time zone.
//!
//! Days, weeks and months are those of the local calendar, so a day has 23 to 25 hours. Shorter
//! steps follow the local clock: in Kathmandu (+05:45) an hour begins at 15 minutes past the hour
//! in UTC. A new step begins wherever the offset changes, so the hour that is repeated in autumn
//! becomes two steps, and not one of double length.

use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::error::{ErrorCode, Problem};
use crate::query::request::{CalendarUnit, StepWidth, TimeRange, Zone};

/// The starts of the steps in order. The first is at or before the start of the range, the others
/// are inside.
///
/// # Errors
/// The range is outside of the calendar.
pub(crate) fn starts(range: TimeRange, width: StepWidth, zone: &Zone) -> Result<Vec<i64>, Problem> {
    let starts = match width.unit() {
        Some(unit) => calendar_steps(range, unit, zone),
        None => clock_steps(range, width.ms(), &zone.rules),
    };
    starts.map_err(|e| {
        Problem::new(ErrorCode::BadRange, format!("the range is outside of the calendar: {e}"))
            .field("from")
    })
}

fn calendar_steps(
    range: TimeRange,
    unit: CalendarUnit,
    zone: &Zone,
) -> Result<Vec<i64>, jiff::Error> {
    let first = zone.rules.to_datetime(Timestamp::from_millisecond(range.from_ms)?).date();
    let mut date = unit.first_of(first, zone.week_start)?;
    let mut starts: Vec<i64> = Vec::new();
    loop {
        let start = zone.start_of(date)?;
        if start >= range.to_ms {
            return Ok(starts);
        }
        // A date that the time zone skipped completely begins where the next one does.
        match starts.last_mut() {
            Some(last) if start <= *last || start <= range.from_ms => *last = start.max(*last),
            _ => starts.push(start),
        }
        date = unit.after(date, 1)?;
    }
}

fn clock_steps(range: TimeRange, width_ms: i64, rules: &TimeZone) -> Result<Vec<i64>, jiff::Error> {
    let first = Timestamp::from_millisecond(range.from_ms)?;
    let mut offset_ms = offset_ms(rules, first);
    let since = rules
        .preceding(Timestamp::from_millisecond(range.from_ms + 1)?)
        .map(|t| t.timestamp())
        .find(|t| changes_offset(rules, *t));
    let mut changes = rules
        .following(first)
        .map(|t| t.timestamp())
        .take_while(|t| t.as_millisecond() < range.to_ms)
        .filter(|t| changes_offset(rules, *t))
        .peekable();
    let floor = |at: i64, offset_ms: i64| at - (at + offset_ms).rem_euclid(width_ms);
    let mut at =
        floor(range.from_ms, offset_ms).max(since.map_or(i64::MIN, Timestamp::as_millisecond));
    let mut starts = Vec::with_capacity((range.length_ms() / width_ms + 2) as usize);
    while at < range.to_ms {
        starts.push(at);
        at = floor(at, offset_ms) + width_ms;
        if let Some(change) = changes.next_if(|c| c.as_millisecond() <= at) {
            at = change.as_millisecond();
            offset_ms = self::offset_ms(rules, change);
        }
    }
    Ok(starts)
}

fn offset_ms(rules: &TimeZone, at: Timestamp) -> i64 {
    i64::from(rules.to_offset(at).seconds()) * 1_000
}

/// Whether the offset itself changes, and not only the name or the daylight saving flag.
fn changes_offset(rules: &TimeZone, at: Timestamp) -> bool {
    Timestamp::from_second(at.as_second() - 1)
        .is_ok_and(|before| rules.to_offset(before) != rules.to_offset(at))
}
