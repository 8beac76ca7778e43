//! Determines which stored windows each step of a query covers, both in the query's own time range
//! and in the range that it is compared with.

use super::ask::Width;
use super::calendar::{DAY, HOUR, MINUTE, Zone};

/// The first times for which minutes, hours and days are kept, and the time of the query.
#[derive(Clone, Copy, Debug)]
pub struct Kept {
    pub from: [i64; 3],
    pub now: i64,
}

impl Kept {
    /// Size of the finest window that is kept for this time.
    pub fn unit(&self, at: i64) -> i64 {
        let [minute_from, hour_from, _] = self.from;
        match at {
            at if at >= minute_from => MINUTE,
            at if at >= hour_from => HOUR,
            _ => DAY,
        }
    }

    /// Returns the start of the finest window that is kept for this time.
    pub fn window(&self, at: i64) -> i64 {
        at - at.rem_euclid(self.unit(at))
    }

    fn near(&self, at: i64) -> i64 {
        let (before, unit) = (self.window(at), self.unit(at));
        if 2 * (at - before) >= unit { before + unit } else { before }
    }

    fn is_recent(&self, at: i64) -> bool {
        at > self.now - self.now.rem_euclid(MINUTE) - MINUTE
    }

    fn edges(&self, from: i64, to: i64) -> (i64, i64) {
        let from = if self.is_recent(from) { self.window(from) } else { self.near(from) };
        let is_inside = self.is_recent(to) && self.window(to) < to;
        (from, if is_inside { self.window(to) + self.unit(to) } else { self.near(to) })
    }
}

/// The windows that are read.
#[derive(Clone, Debug)]
pub struct Reading {
    pub from: i64,
    pub to: i64,
    pub rounded: bool,
    /// For each step: its start in local time, and the range that is read. A query without steps
    /// has a single entry, which begins at the start of the range.
    pub steps: Vec<(i64, Option<(i64, i64)>)>,
}

impl Reading {
    /// The step to which a stored window belongs.
    pub fn step_of(&self, window: i64) -> Option<usize> {
        self.steps
            .iter()
            .position(|(_, read)| read.is_some_and(|(from, to)| (from..to).contains(&window)))
    }

    pub fn new(
        kept: Kept,
        zone: &Zone,
        from: i64,
        to: i64,
        width: Option<Width>,
    ) -> Result<Self, &'static str> {
        let (first, end) = kept.edges(from, to);
        if first >= end {
            return Err("grain_unavailable");
        }
        let is_future = to > kept.now - kept.now.rem_euclid(MINUTE);
        let mut reading = Self {
            from: first,
            to: end,
            rounded: first != from || (end != to && !is_future),
            steps: vec![(first, Some((first, end)))],
        };
        let Some(width) = width else { return Ok(reading) };
        if (to - from) / width.ms() >= 100_000 {
            return Err("too_many_points");
        }
        let starts = zone.steps(from, to, width);
        // The windows of a step end at the boundary nearest to the start of the next step.
        let borders: Vec<i64> =
            starts.iter().skip(1).map(|start| kept.near(*start)).chain([end]).collect();
        reading.steps.clear();
        let mut begin = first;
        for (start, border) in starts.into_iter().zip(borders) {
            let border = border.clamp(first, end);
            let is_off = start > first && start != begin;
            if border > begin {
                if is_off && width < Width::Day {
                    return Err("grain_unavailable");
                }
                reading.rounded |= is_off;
                reading.steps.push((start, Some((begin, border))));
            } else if border > first && begin < end {
                return Err("grain_unavailable");
            }
            begin = border;
        }
        Ok(reading)
    }

    /// Returns the earlier range that `current` is compared with. `from` and `to` are the bounds
    /// from which `current` was computed.
    pub fn earlier(
        kept: Kept,
        zone: &Zone,
        (from, to): (i64, i64),
        current: &Self,
        width: Option<Width>,
        compare: &str,
    ) -> Result<Self, &'static str> {
        let many =
            |unit: &str| compare.strip_suffix(unit).and_then(|count| count.parse::<i64>().ok());
        let back = match compare {
            "day" => Back::Days(1),
            "week" => Back::Days(7),
            "month" => Back::months(1, width),
            "year" => Back::months(12, width),
            _ => match (many("d"), many("mo")) {
                (Some(days), _) => Back::Days(days),
                (_, Some(months)) => Back::months(months, width),
                _ => Back::before(zone, from, to, width, kept.now),
            },
        };
        let is_by_month = matches!(back, Back::Months(_));
        let minute_end = kept.now + (-kept.now).rem_euclid(MINUTE);
        let is_running = from <= kept.now && to > minute_end;
        let (first, mut end) =
            (back.moment(zone, from), back.moment(zone, if is_running { kept.now } else { to }));
        if compare == "previous"
            && (end > from || (!is_running && !is_by_month && (to - from) % DAY == 0))
        {
            end = from;
        }
        if first >= end && !is_running && !is_by_month {
            return Err("bad_range");
        }
        let read_from = kept.near(first);
        let read_to = if end == from { current.from } else { kept.near(end) }.max(read_from);
        let mut rounded = read_from != first || (!is_running && read_to != end);
        let Some(width) = width else {
            // Hours or days that are a tenth off both ranges in length are not compared.
            let differs = |length: i64| (read_to - read_from - length).abs() * 10 > length;
            let is_unlike = kept.unit(first) > MINUTE
                && read_from < read_to
                && differs(end - first)
                && differs(current.to.min(kept.now) - current.from);
            let read_to = if is_unlike { read_from } else { read_to };
            let read = (read_from < read_to).then_some((read_from, read_to));
            return Ok(Self {
                from: read_from,
                to: read_to,
                rounded: rounded || is_unlike,
                steps: vec![(read_from, read)],
            });
        };
        let places: Vec<Option<i64>> =
            current.steps.iter().map(|(start, _)| back.step(zone, *start, width)).collect();
        let mut steps = Vec::new();
        let mut done = read_from;
        for (i, (start, _)) in current.steps.iter().enumerate() {
            let Some(place) = places[i] else {
                steps.push((back.moment(zone, *start), None));
                continue;
            };
            let next = places[i + 1..].iter().flatten().next().copied().unwrap_or(i64::MAX / 2);
            let next = match width {
                // If the current month is longer, its last days have no counterpart.
                Width::Day if is_by_month => next.min(zone.days_before(place, -1)),
                Width::Day | Width::Week | Width::Month => next,
                _ => next.min(place + width.ms()),
            };
            let begin = if i == 0 { read_from } else { kept.near(place).max(done) };
            let stop = if next >= read_to { read_to } else { kept.near(next) };
            if begin >= stop {
                steps.push((place, None));
                continue;
            }
            let is_off = place > read_from && begin != place;
            if is_off && width < Width::Day {
                return Err("grain_unavailable");
            }
            rounded |= is_off;
            steps.push((place, Some((begin, stop))));
            done = stop;
        }
        let read_to = if is_by_month && done > read_from { done } else { read_to };
        Ok(Self { from: read_from, to: read_to, rounded, steps })
    }
}

enum Back {
    Days(i64),
    Months(i64),
    Ms(i64),
}

impl Back {
    /// Returns how far back the immediately preceding range lies: in whole calendar months or days
    /// where they fit, otherwise by the length of the range.
    fn before(zone: &Zone, from: i64, to: i64, width: Option<Width>, now: i64) -> Self {
        if width == Some(Width::Month) {
            // As many months as the range touches, from the first day of the first one.
            let reaches = |months: &i64| zone.months_before(to, *months).0 <= from;
            return Self::Months((1..).find(reaches).expect("a range ends"));
        }
        if (to - from) % DAY == 0 {
            return Self::Days((to - from) / DAY);
        }
        let by_clock = to + zone.offset(to) - from - zone.offset(from);
        let begins_day = zone.steps(from, from + 1, Width::Day)[0] == from;
        let is_days = by_clock % DAY == 0
            || width >= Some(Width::Day)
            || (begins_day && (by_clock > DAY || to >= now));
        if is_days && by_clock > 0 {
            return Self::Days(-(-by_clock).div_euclid(DAY));
        }
        let unit = width.map_or(1, Width::ms);
        Self::Ms(-(from - to).div_euclid(unit) * unit)
    }

    /// A shift by this many months. With weekly steps it is rounded to whole weeks, so that weeks
    /// are compared with weeks.
    fn months(months: i64, width: Option<Width>) -> Self {
        if width == Some(Width::Week) {
            Self::Days(months * Width::Month.ms() / Width::Week.ms() * 7)
        } else {
            Self::Months(months)
        }
    }

    fn moment(&self, zone: &Zone, at: i64) -> i64 {
        match self {
            Self::Months(months) => zone.months_before(at, *months).0,
            Self::Days(days) => zone.days_before(at, *days),
            Self::Ms(ms) => at - ms,
        }
    }

    /// Returns the start of the earlier step that corresponds to `start`. `None` if there is none,
    /// for example because a clock change skips that hour.
    fn step(&self, zone: &Zone, start: i64, width: Width) -> Option<i64> {
        let there = self.moment(zone, start);
        if matches!(self, Self::Months(months) if zone.months_before(start, *months).1) {
            return None;
        }
        if width >= Width::Day {
            return Some(zone.steps(there, there + 1, Width::Day)[0]);
        }
        let clock = |at: i64| (at + zone.offset(at)).rem_euclid(DAY);
        (matches!(self, Self::Ms(_)) || clock(there) == clock(start)).then_some(there)
    }
}
