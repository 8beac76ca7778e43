//! Includes the windows that were moved to history files in an audit. The audit compares memory
//! with the snapshot, so the windows of a file are added to each of the two that refers to the
//! file; then both still add up. Each file is also compared with the event count that the log
//! recorded for it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::query::audit::{Difference, Differences, Layer, LayerAudit};
use tallymesh_protocol::time::{Grain, rfc3339};

use super::{HISTORY_ADVICE, InMemory, MetricName, Unknown};
use crate::windows::{KeptFile, Opener, ScanStopped, Tally, WindowsSave};

/// Number of windows between checks of whether the audit should stop.
const LOOK_EVERY: u64 = 4_096;

/// A history file, and whether the state in memory, the snapshot or both refer to it.
struct Named<'a> {
    kept: &'a Arc<KeptFile>,
    in_memory: bool,
    in_snapshot: bool,
}

impl Named<'_> {
    fn is_within(&self, period: &Range<i64>) -> bool {
        self.kept.file.from_ms < period.end && self.kept.file.to_ms > period.start
    }
}

pub(super) struct Departed<'a> {
    files: Vec<Named<'a>>,
    open: Opener<'a>,
    /// For each grain, the event time from which all files could be read, UTC milliseconds.
    pub read_from_ms: [i64; 3],
}

impl<'a> Departed<'a> {
    pub fn new(
        memory: &'a WindowsSave,
        snapshot: Option<&'a WindowsSave>,
        open: Opener<'a>,
    ) -> Self {
        let mut files: BTreeMap<&str, Named<'a>> = BTreeMap::new();
        for kept in memory.history_files() {
            files.insert(&kept.file.name, Named { kept, in_memory: true, in_snapshot: false });
        }
        for kept in snapshot.into_iter().flat_map(WindowsSave::history_files) {
            files
                .entry(&kept.file.name)
                .or_insert(Named { kept, in_memory: false, in_snapshot: false })
                .in_snapshot = true;
        }
        Self { files: files.into_values().collect(), open, read_from_ms: [i64::MIN; 3] }
    }

    /// Adds the windows that begin in `period` to the totals of each layer (memory or snapshot)
    /// that refers to their file. Each file is read once.
    ///
    /// # Errors
    /// [`Unknown::Cancelled`].
    pub fn add(
        &mut self,
        memory: &InMemory,
        period: &Range<i64>,
        here: &mut [Tally; 3],
        mut there: Option<&mut [Tally; 3]>,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<(), Unknown> {
        for named in self.files.iter().filter(|named| named.is_within(period)) {
            let grain = named.kept.file.grain as usize;
            let Some(tally) = read(named.kept, self.open, memory, period, should_stop)? else {
                self.read_from_ms[grain] = self.read_from_ms[grain].max(named.kept.file.to_ms);
                continue;
            };
            if named.in_memory {
                here[grain].join(&tally);
            }
            if let Some(there) = there.as_deref_mut().filter(|_| named.in_snapshot) {
                there[grain].join(&tally);
            }
        }
        Ok(())
    }

    /// Compares the files on this machine that have windows of `period` with the event counts in
    /// the log. `None` if there are no such files. Only files of hourly windows are counted,
    /// because the other grains have the same events.
    ///
    /// # Errors
    /// [`Unknown::Cancelled`].
    pub fn compare(
        &self,
        period: &Range<i64>,
        differences: &mut Differences,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<Option<LayerAudit>, Unknown> {
        let (mut files, mut bytes, mut unread) = (0, 0, 0);
        let (mut events, mut expected) = (0, 0);
        for named in self
            .files
            .iter()
            .filter(|named| named.in_memory && !named.kept.is_stored() && named.is_within(period))
        {
            let file = &named.kept.file;
            let Some(found) = events_of(named.kept, self.open, should_stop)? else {
                unread += 1;
                continue;
            };
            (files, bytes) = (files + 1, bytes + file.bytes);
            if file.grain == Grain::Hour {
                (events, expected) = (events + found, expected + file.events);
            }
            if found != file.events {
                let what = format!("{} does not have the events that the log says", file.name);
                differences.push(Difference {
                    window: Some(rfc3339(file.from_ms)),
                    grain: Some(file.grain),
                    expected: Some(file.events),
                    found: Some(found),
                    ..Difference::of_all(Layer::Warm, what, HISTORY_ADVICE)
                });
            }
        }
        Ok(match (files, unread) {
            (0, 0) => None,
            (_, 0) => {
                Some(LayerAudit::compared(Layer::Warm, files, bytes, Some(events), Some(expected)))
            }
            _ => Some(LayerAudit::unknown(
                Layer::Warm,
                format!("{unread} files of windows that left memory do not open here"),
            )),
        })
    }
}

/// Counts the events in a file. `None` if it is not on this machine or cannot be read.
fn events_of(
    kept: &KeptFile,
    open: Opener<'_>,
    should_stop: &dyn Fn() -> bool,
) -> Result<Option<u64>, Unknown> {
    if should_stop() {
        return Err(Unknown::Cancelled);
    }
    let Some(file) = open(kept) else { return Ok(None) };
    let mut events = 0;
    let outcome = file.read(i64::MIN..i64::MAX, Wants::default(), &|_| true, &mut |row| {
        events += row.values.count;
        Ok(())
    });
    Ok(outcome.is_ok().then_some(events))
}

/// The aggregates that are compared.
const COMPARED: Wants =
    Wants { values: true, last: false, users: true, sessions: true, quantiles: false };

/// Reads a file. `None` if it is not on this machine or cannot be read.
fn read(
    kept: &KeptFile,
    open: Opener<'_>,
    memory: &InMemory,
    period: &Range<i64>,
    should_stop: &dyn Fn() -> bool,
) -> Result<Option<Tally>, Unknown> {
    if should_stop() {
        return Err(Unknown::Cancelled);
    }
    let Some(file) = open(kept) else { return Ok(None) };
    let keys = file.keys();
    let mut metrics: Vec<MetricName> = Vec::new();
    for place in 0..keys.len() as u32 {
        // The keys of a file are sorted by metric.
        if let Some(key) =
            keys.get(place).filter(|_| keys.metric(place) == Some(metrics.len() as u32))
        {
            metrics.push(MetricName {
                kind: key.kind,
                tenant: key.tenant.to_owned(),
                metric: key.metric.to_owned(),
            });
        }
    }
    let classes = memory.classes_of(&metrics);
    // Metrics are never removed. If one is missing from memory, the comparison with the layers that
    // still count it will report that.
    let class_of = |key: u32| {
        classes
            .get(keys.metric(key)? as usize)
            .copied()
            .filter(|class| memory.name(*class).is_some())
    };
    let not_counted = kept.not_counted(keys);
    let (grain, mut tally, mut windows) =
        (kept.file.grain.max(Grain::Hour), Tally::default(), 0u64);
    let outcome = file.read(period.clone(), COMPARED, &|key| class_of(key).is_some(), &mut |row| {
        windows += 1;
        if windows.is_multiple_of(LOOK_EVERY) && should_stop() {
            return Err(ScanStopped::Cancelled);
        }
        if let Some(class) = class_of(row.key).filter(|_| !not_counted.has(row.key, row.start_ms)) {
            *tally.events.entry((class, grain.floor(row.start_ms))).or_default() +=
                row.values.count;
            tally
                .contents
                .entry((class, Grain::Day.floor(row.start_ms)))
                .or_default()
                .add_window(&row.values);
        }
        Ok(())
    });
    match outcome {
        Ok(()) => Ok(Some(tally)),
        Err(ScanStopped::Cancelled) => Err(Unknown::Cancelled),
        Err(_) => Ok(None),
    }
}
