//! Decides whether memory, the files or the log is wrong when they do not add up.
//!
//! Apart from its windows, a shard counts events and ids by metric and hour as they arrive, in the
//! feed of changes. Snapshots include these counts. For hours that the feed still has, memory and
//! the snapshot are each compared with their own counts. For older hours the side with fewer events
//! is taken to be wrong, because events can get lost but never appear out of nothing.

pub(super) mod contents;

use std::ops::Range;

use hashbrown::{HashMap, HashSet};
use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::query::audit::{Difference, Differences, Layer, LayerAudit};
use tallymesh_protocol::time::{DAY_MS, Grain, rfc3339};

use super::departed::Departed;
use super::in_files::InFiles;
use super::recount::Recount;
use super::{Counted, FILES_ADVICE, InMemory, MetricName, Unknown};
use crate::shard::changes::{ChangesSave, NotedHour};
use crate::windows::{Opener, Sums, Tally};

/// Length of the period that is compared in one pass. It limits the memory needed for the counts.
const PART_MS: i64 = 7 * DAY_MS;

const MEMORY_ADVICE: &str = "Restart this node: it then rebuilds its memory from its snapshot and \
                             its log. If the audit differs again afterwards, please report it.";

/// The figures of one hour of a metric, from every source.
#[derive(Clone, Copy, Debug, Default)]
struct Hour {
    /// Number of events in windows.
    memory: u64,
    files: u64,
    log: Counted,
    /// Counts that were recorded as events arrived: until now, and until the snapshot. `None` if
    /// they have been dropped since.
    noted: Option<(Counted, Counted)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Fault {
    layer: Layer,
    expected: u64,
    found: u64,
    what: &'static str,
}

/// Looks up the name of a class of metrics.
pub(super) type NameOf<'a, 'n> = &'a dyn Fn(u32) -> Option<&'n MetricName>;

impl Hour {
    /// Returns the discrepancy in this hour, if there is one. `is_known` is set if the files and
    /// the log could be read.
    fn fault(&self, is_known: bool) -> Option<Fault> {
        let fault = |layer: Layer, expected: u64, found: u64, what: &'static str| {
            (expected != found).then_some(Fault { layer, expected, found, what })
        };
        let in_windows = |now: Counted| {
            fault(
                Layer::Memory,
                now.events,
                self.memory,
                "windows do not have the events that were counted",
            )
        };
        if !is_known {
            return in_windows(self.noted?.0);
        }
        let Some((now, then)) = self.noted else {
            let expected = self.files + self.log.events;
            return if self.memory < expected {
                fault(
                    Layer::Memory,
                    expected,
                    self.memory,
                    "events of the snapshot or of the log since are missing",
                )
            } else {
                fault(
                    Layer::Snapshot,
                    self.memory - self.log.events,
                    self.files,
                    "events are missing that were there before it",
                )
            };
        };
        let brought = then.plus(self.log);
        let others = Fault {
            layer: Layer::Memory,
            expected: brought.events,
            found: now.events,
            what: "as many events as in the log, but different ones",
        };
        fault(
            Layer::Memory,
            brought.events,
            now.events,
            "it does not have the events that the log brought",
        )
        .or((now.id_sum != brought.id_sum).then_some(others))
        .or_else(|| in_windows(now))
        .or_else(|| {
            fault(
                Layer::Snapshot,
                then.events,
                self.files,
                "windows in the files do not have the events that were counted",
            )
        })
    }
}

/// The figures of a replica, and the differences found.
#[derive(Debug, Default)]
pub(super) struct Judge {
    /// Number of hours compared, summed over all metrics.
    pub hours: u64,
    /// Number of events in the period: in memory, in the files, and in files and log together.
    pub events: u64,
    pub events_in_files: Option<u64>,
    pub events_expected: Option<u64>,
    /// Number of events since the snapshot, regardless of event time: according to the log, and as
    /// counted in memory.
    pub events_in_log: Option<u64>,
    pub events_since_files: Option<u64>,
    /// Event time from which everything was compared, if older history files are not on this
    /// machine; UTC milliseconds.
    pub read_from_ms: Option<i64>,
    /// Result for history files, if there are any.
    pub warm: Option<LayerAudit>,
    pub differences: Differences,
    /// The pairs of metric class and day in which a difference was found.
    pub(super) faulty: HashSet<(u32, i64)>,
}

impl Judge {
    /// Compares the event counts in memory, in the snapshot files and in the log for `period`, and
    /// collects the differences.
    ///
    /// # Errors
    /// [`Unknown::Cancelled`].
    pub fn new(
        memory: &InMemory,
        files: Option<&InFiles>,
        log: Option<&Recount>,
        period: &Range<i64>,
        history: Opener<'_>,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<Self, Unknown> {
        let nothing = files.and(log).map(|_| 0);
        let mut judge = Self {
            events_in_files: nothing,
            events_expected: nothing,
            events_in_log: log.map(|log| log.all.events),
            events_since_files: files
                .map(|files| memory.counters.events.saturating_sub(files.counters.events)),
            ..Self::default()
        };
        let named = log.map_or(&[][..], |log| log.metrics.as_slice());
        let name = |class: u32| {
            memory
                .name(class)
                .or_else(|| named.get((class as usize).checked_sub(memory.metrics_len())?))
        };
        let mut departed =
            Departed::new(&memory.windows, files.map(|files| &files.windows), history);
        let mut start_ms = period.start;
        while start_ms < period.end {
            let part = start_ms..start_ms.saturating_add(PART_MS).min(period.end);
            start_ms = part.end;
            let mut here = memory
                .windows
                .tally(|key| memory.class_of_key(key), &part, should_stop)
                .ok_or(Unknown::Cancelled)?;
            let in_files = |files: &InFiles| {
                let class_of =
                    |key: u32| memory.class_of_metric(*files.metric_of.get(key as usize)?);
                files.windows.tally(class_of, &part, should_stop).ok_or(Unknown::Cancelled)
            };
            let mut there = files.map(in_files).transpose()?;
            departed.add(memory, &part, &mut here, there.as_mut(), should_stop)?;
            leave_out_incomplete(memory, &mut here);
            there.iter_mut().for_each(|there| leave_out_incomplete(memory, there));
            let whole_from_ms = Grain::ALL.map(|grain| {
                memory.whole_from_ms[grain as usize].max(departed.read_from_ms[grain as usize])
            });
            let whole = part.start.max(whole_from_ms[Grain::Hour as usize])..part.end;
            let events_there = there.as_ref().map(|there| &there[Grain::Hour as usize].events);
            let hours = hours_of(
                memory,
                &here[Grain::Hour as usize].events,
                events_there,
                files,
                log,
                &whole,
            );
            judge.compare_hours(&hours, nothing.is_some(), &name);
            judge.compare_grains(&here, whole_from_ms, &part, &name);
            let brought = there
                .zip(log)
                .map(|([_, there, _], log)| contents::brought(memory, there.contents, log, &part));
            judge.compare_contents(&here, brought.as_ref(), whole_from_ms, &part, &name);
        }
        judge.warm = departed.compare(period, &mut judge.differences, should_stop)?;
        judge.read_from_ms = departed
            .read_from_ms
            .into_iter()
            .max()
            .filter(|read_from_ms| *read_from_ms > period.start);
        if let Some((files, log)) = files.zip(log) {
            let since = Counted {
                events: memory.counters.events.wrapping_sub(files.counters.events),
                id_sum: memory.counters.id_sum.wrapping_sub(files.counters.id_sum),
            };
            // Comparing the totals also catches differences in hours outside the period.
            if since != log.all && !log.takes_back && judge.differences.total == 0 {
                let what = "since the snapshot other events were counted than the log has; they \
                            are not of the time that was compared";
                let difference = Difference::of_all(Layer::Memory, what, MEMORY_ADVICE);
                judge.differences.push(Difference {
                    expected: Some(log.all.events),
                    found: Some(since.events),
                    ..difference
                });
            }
        }
        Ok(judge)
    }

    fn compare_hours(
        &mut self,
        hours: &HashMap<(u32, i64), Hour>,
        is_known: bool,
        name: NameOf<'_, '_>,
    ) {
        let mut faults: Vec<(i64, u32, Fault)> = Vec::new();
        let (mut in_files, mut in_log) = (0, 0);
        for (&(class, hour_ms), hour) in hours {
            if name(class).is_some_and(|name| name.kind == MetricKind::Default) {
                self.events += hour.memory;
                in_files += hour.files;
                in_log += hour.log.events;
            }
            faults.extend(hour.fault(is_known).map(|fault| (hour_ms, class, fault)));
        }
        self.hours += hours.len() as u64;
        self.events_in_files = self.events_in_files.map(|events| events + in_files);
        self.events_expected = self.events_expected.map(|events| events + in_files + in_log);
        faults.sort_unstable_by_key(|(hour_ms, class, _)| (*hour_ms, *class));
        for (hour_ms, class, fault) in faults {
            self.note(fault, class, name, hour_ms, Grain::Hour);
        }
    }

    /// Checks that minutes add up to hours, and hours to days, for the times at which these grains
    /// are still kept.
    fn compare_grains(
        &mut self,
        here: &[Tally; 3],
        whole_from_ms: [i64; 3],
        period: &Range<i64>,
        name: NameOf<'_, '_>,
    ) {
        let [minutes, hours, days] = here.each_ref().map(|tally| &tally.events);
        let mut hours_of_days = Sums::new();
        for (&(class, hour_ms), events) in hours {
            *hours_of_days.entry((class, Grain::Day.floor(hour_ms))).or_default() += events;
        }
        let [minute_ms, hour_ms, day_ms] = whole_from_ms;
        let pairs = [
            (
                minutes,
                hours,
                minute_ms.max(hour_ms),
                Grain::Hour,
                "its minutes do not add up to the hour",
            ),
            (
                &hours_of_days,
                days,
                hour_ms.max(day_ms),
                Grain::Day,
                "its hours do not add up to the day",
            ),
        ];
        for (parts, wholes, whole_from_ms, grain, what) in pairs {
            let last_ms = if grain == Grain::Day {
                period.end.saturating_sub(DAY_MS)
            } else {
                period.end - 1
            };
            let mut places: Vec<(i64, u32)> = parts
                .keys()
                .chain(wholes.keys())
                .map(|&(class, start_ms)| (start_ms, class))
                .collect();
            places.retain(|(start_ms, _)| (whole_from_ms..=last_ms).contains(start_ms));
            places.sort_unstable();
            places.dedup();
            for (start_ms, class) in places {
                let events =
                    |sums: &Sums| sums.get(&(class, start_ms)).copied().unwrap_or_default();
                let (expected, found) = (events(wholes), events(parts));
                if expected != found {
                    self.note(
                        Fault { layer: Layer::Memory, expected, found, what },
                        class,
                        name,
                        start_ms,
                        grain,
                    );
                }
            }
        }
    }

    fn note(
        &mut self,
        fault: Fault,
        class: u32,
        name: NameOf<'_, '_>,
        start_ms: i64,
        grain: Grain,
    ) {
        let Fault { layer, expected, found, what } = fault;
        let difference = of_window(layer, what, name(class), start_ms, grain);
        self.differences.push(Difference {
            expected: Some(expected),
            found: Some(found),
            ..difference
        });
        self.faulty.insert((class, Grain::Day.floor(start_ms)));
    }
}

/// Describes a difference in a window of a metric.
pub(super) fn of_window(
    layer: Layer,
    what: &str,
    name: Option<&MetricName>,
    start_ms: i64,
    grain: Grain,
) -> Difference {
    let advice = if layer == Layer::Snapshot { FILES_ADVICE } else { MEMORY_ADVICE };
    Difference {
        metric: name.map(|name| name.metric.clone()),
        is_defined: name.is_some_and(|name| name.kind == MetricKind::Defined),
        window: Some(rfc3339(start_ms)),
        grain: Some(grain),
        ..Difference::of_all(layer, what, advice)
    }
}

/// Excludes the days on which a metric is incomplete. They are excluded at every grain, so that
/// the grains still agree.
fn leave_out_incomplete(memory: &InMemory, tallies: &mut [Tally; 3]) {
    for tally in tallies {
        tally.events.retain(|(class, start_ms), _| {
            !memory.is_incomplete(*class, Grain::Day.floor(*start_ms))
        });
        tally.contents.retain(|(class, day_ms), _| !memory.is_incomplete(*class, *day_ms));
    }
}

/// Combines the figures of all sources for the hours that are complete in every source.
fn hours_of(
    memory: &InMemory,
    here: &Sums,
    there: Option<&Sums>,
    files: Option<&InFiles>,
    log: Option<&Recount>,
    whole: &Range<i64>,
) -> HashMap<(u32, i64), Hour> {
    let mut hours: HashMap<(u32, i64), Hour> = HashMap::new();
    let is_incomplete = |class, hour_ms| memory.is_incomplete(class, Grain::Day.floor(hour_ms));
    for (place, events) in here.iter().filter(|(place, _)| whole.contains(&place.1)) {
        hours.entry(*place).or_default().memory = *events;
    }
    for (place, events) in there.into_iter().flatten().filter(|(place, _)| whole.contains(&place.1))
    {
        hours.entry(*place).or_default().files = *events;
    }
    if let Some(log) = log {
        let classes = memory.classes_of(&log.metrics);
        for (&(metric, hour_ms), counted) in
            log.hours.iter().filter(|(place, _)| whole.contains(&place.1))
        {
            let class =
                classes.get(metric as usize).filter(|class| !is_incomplete(**class, hour_ms));
            if let Some(&class) = class {
                let hour = hours.entry((class, hour_ms)).or_default();
                hour.log = hour.log.plus(*counted);
            }
        }
    }
    let singles = memory.singles();
    let noted = |changes: &ChangesSave| -> Vec<((u32, i64), Counted, bool)> {
        let of = |hour: NotedHour| {
            let class =
                memory.class_of_metric(hour.metric).filter(|class| singles[*class as usize])?;
            let counted = Counted { events: hour.events, id_sum: hour.id_sum };
            (whole.contains(&hour.hour_ms) && !is_incomplete(class, hour.hour_ms)).then_some((
                (class, hour.hour_ms),
                counted,
                hour.is_whole,
            ))
        };
        changes.hours().filter_map(of).collect()
    };
    let then: HashMap<(u32, i64), Counted> = files
        .map(|files| noted(&files.changes))
        .unwrap_or_default()
        .into_iter()
        .map(|(place, counted, _)| (place, counted))
        .collect();
    for (place, now, _) in noted(&memory.changes).into_iter().filter(|(.., is_whole)| *is_whole) {
        hours.entry(place).or_default().noted =
            Some((now, then.get(&place).copied().unwrap_or_default()));
    }
    hours
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counted(events: u64) -> Counted {
        Counted { events, id_sum: events * 1_000 }
    }

    fn of(
        memory: u64,
        files: u64,
        log: u64,
        noted: Option<(u64, u64)>,
    ) -> Option<(Layer, u64, u64)> {
        let hour = Hour {
            memory,
            files,
            log: counted(log),
            noted: noted.map(|(now, then)| (counted(now), counted(then))),
        };
        hour.fault(true).map(|fault| (fault.layer, fault.expected, fault.found))
    }

    #[test]
    fn a_layer_that_differs_from_its_own_totals_is_wrong() {
        assert_eq!(of(10, 7, 3, Some((10, 7))), None);
        assert_eq!(
            of(9, 7, 3, Some((9, 7))),
            Some((Layer::Memory, 10, 9)),
            "an event of the log was never applied"
        );
        assert_eq!(of(9, 7, 3, Some((10, 7))), Some((Layer::Memory, 10, 9)), "a window lost one");
        assert_eq!(of(10, 6, 3, Some((10, 7))), Some((Layer::Snapshot, 7, 6)));
    }

    #[test]
    fn for_forgotten_hours_the_layer_with_fewer_events_is_wrong() {
        assert_eq!(of(10, 7, 3, None), None);
        assert_eq!(of(9, 7, 3, None), Some((Layer::Memory, 10, 9)));
        assert_eq!(of(10, 6, 3, None), Some((Layer::Snapshot, 7, 6)));
    }

    #[test]
    fn equal_counts_of_different_events_are_a_difference() {
        let noted = Some((Counted { events: 10, id_sum: 1 }, counted(7)));
        let hour = Hour { memory: 10, files: 7, log: counted(3), noted };
        assert_eq!(hour.fault(true).map(|fault| fault.layer), Some(Layer::Memory));
        assert_eq!(hour.fault(false), None, "there is nothing to hold it against");
    }
}
