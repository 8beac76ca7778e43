//! Adds up how far people got in a funnel, by group and by the time at which they entered it.

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;

use super::quick::InDoubt;
use super::{Count, End, Found, Funnel, STEPS_MAX, Touch, Walker};
use crate::median::median;
use crate::people::Events;
use crate::{Packed, People, Row, Stop, Tally};

/// The number of people at each step of a funnel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// People who reached this step.
    pub people: Vec<u64>,
    /// People who got no further than this step, but still have time.
    pub open: Vec<u64>,
    /// People who got no further than this step because of an excluded event.
    pub excluded: Vec<u64>,
    /// People with an entry whose window for all steps has ended. Not counted by [`Series`].
    pub settled: u64,
    /// The number of people in `settled` who reached the last step from such an entry.
    pub settled_converted: u64,
    /// For each step, how long each person took to get there from the previous step, in
    /// milliseconds.
    took_ms: Vec<Vec<i64>>,
}

impl Counts {
    pub fn new(steps: usize) -> Self {
        Self {
            people: vec![0; steps],
            open: vec![0; steps],
            excluded: vec![0; steps],
            took_ms: vec![Vec::new(); steps],
            ..Self::default()
        }
    }

    fn add(&mut self, found: Found) {
        self.people[..found.reached].iter_mut().for_each(|people| *people += 1);
        match found.end {
            End::Open => self.open[found.reached - 1] += 1,
            End::Excluded => self.excluded[found.reached - 1] += 1,
            End::Converted | End::Dropped => {}
        }
    }

    /// Records how long each step of an attempt took.
    fn time<E: Events + ?Sized>(&mut self, events: &E, way: &[u32]) {
        for (step, pair) in way.windows(2).enumerate() {
            let [from, to] = [pair[0], pair[1]].map(|row| events.row(row as usize).time_ms);
            self.took_ms[step + 1].push((to - from).max(0));
        }
    }

    fn settle(&mut self, found: Found) {
        self.settled += 1;
        self.settled_converted += u64::from(found.end == End::Converted);
    }

    /// Multiplies the numbers of people, for an estimate from a sample.
    pub fn multiply(&mut self, so_many: u64) {
        [&mut self.people, &mut self.open, &mut self.excluded]
            .into_iter()
            .flatten()
            .for_each(|count| *count *= so_many);
        self.settled *= so_many;
        self.settled_converted *= so_many;
    }

    pub fn merge(&mut self, other: &Self) {
        for (own, theirs) in [
            (&mut self.people, &other.people),
            (&mut self.open, &other.open),
            (&mut self.excluded, &other.excluded),
        ] {
            own.iter_mut().zip(theirs).for_each(|(own, theirs)| *own += theirs);
        }
        self.settled += other.settled;
        self.settled_converted += other.settled_converted;
        self.took_ms
            .iter_mut()
            .zip(&other.took_ms)
            .for_each(|(own, theirs)| own.extend_from_slice(theirs));
    }

    /// Median time from the step before, in milliseconds. `None` if nobody reached the step.
    pub fn median_ms(&mut self, step: usize) -> Option<i64> {
        median(self.took_ms.get_mut(step)?)
    }
}

struct ByGroup<'f> {
    walker: Walker<'f>,
    touch: Touch,
    groups: HashMap<u32, Counts>,
    /// The rows of an earlier way, which only counts towards `settled`.
    earlier_way: Vec<u32>,
}

impl Tally for ByGroup<'_> {
    fn wants(&self, fits: u32) -> bool {
        self.walker.funnel.may_enter(fits)
    }

    #[inline(always)]
    fn add_packed(&mut self, events: Packed<'_>) -> bool {
        let Self { walker: Walker { funnel, quick, way, .. }, touch, groups, earlier_way } = self;
        if !funnel.is_quick() || funnel.count != Count::People || *touch != Touch::Entry {
            return false;
        }
        let mut find = |entries, way| quick.find(funnel, &events, entries, funnel.settled_ms, way);
        let found = match find(&funnel.entries, way) {
            Ok(Some(found)) => found,
            Ok(None) => return true,
            Err(InDoubt) => return false,
        };
        let earlier = funnel.settled_entries(funnel.over_before_ms(&[]));
        let settled = if earlier.contains(&found.entry_ms) {
            Some(found)
        } else if earlier.is_empty() {
            None
        } else {
            let Ok(settled) = find(&earlier, earlier_way) else { return false };
            settled
        };
        let group = events.row(way[0] as usize).context;
        let counts = groups.entry(group).or_insert_with(|| Counts::new(funnel.steps));
        counts.add(found);
        counts.time(&events, way);
        settled.into_iter().for_each(|found| counts.settle(found));
        true
    }

    fn add(&mut self, rows: &[Row]) {
        let Self { walker, touch, groups, .. } = self;
        let funnel = walker.funnel;
        let over_before_ms = funnel.over_before_ms(rows);
        let mut late = None;
        walker.each(rows, &mut |found, way| {
            let group = group_of(*touch, funnel, rows, way);
            let counts = groups.entry(group).or_insert_with(|| Counts::new(funnel.steps));
            counts.add(found);
            if found.entry_ms < over_before_ms {
                counts.settle(found);
            } else {
                late = Some(group);
            }
            counts.time(rows, way);
        });
        // This person entered again recently. The outcome of their earlier entries is already
        // final.
        let earlier = funnel.settled_entries(over_before_ms);
        if let Some(group) = late
            && funnel.count == Count::People
            && !earlier.is_empty()
        {
            walker.look_at(rows);
            if let Some((found, counts)) =
                walker.walk_from(rows, earlier).zip(groups.get_mut(&group))
            {
                counts.settle(found);
            }
        }
    }

    fn merge(&mut self, other: Self) {
        for (group, counts) in other.groups {
            match self.groups.entry(group) {
                Entry::Occupied(mut own) => own.get_mut().merge(&counts),
                Entry::Vacant(place) => {
                    place.insert(counts);
                }
            }
        }
    }
}

/// Counts by group ([`Row::context`]). `None` if the query was cancelled.
pub fn tally(
    people: &People,
    funnel: &Funnel,
    touch: Touch,
    should_stop: Stop<'_>,
) -> Option<HashMap<u32, Counts>> {
    let counted = people.count(
        || ByGroup {
            walker: Walker::new(funnel),
            touch,
            groups: HashMap::new(),
            earlier_way: Vec::new(),
        },
        should_stop,
    )?;
    Some(counted.groups)
}

/// Counts people by the time of their entry. People who entered in several time steps count in
/// each.
#[derive(Debug)]
pub struct Series<'s> {
    /// Start of each time step, in order.
    pub starts: &'s [i64],
    /// Maps each group to its line in the result. Groups that are not listed share one extra line
    /// at the end.
    pub lines: &'s HashMap<u32, usize>,
}

struct ByTime<'s, 'f> {
    series: &'s Series<'s>,
    walker: Walker<'f>,
    touch: Touch,
    /// Counts by line and time step.
    all: Vec<Vec<Counts>>,
}

impl Series<'_> {
    /// Counts by line and time step. `None` if the query was cancelled.
    pub fn tally(
        &self,
        people: &People,
        funnel: &Funnel,
        touch: Touch,
        should_stop: Stop<'_>,
    ) -> Option<Vec<Vec<Counts>>> {
        let none =
            || vec![vec![Counts::new(funnel.steps); self.starts.len()]; self.lines.len() + 1];
        let counted = people.count(
            || ByTime { series: self, walker: Walker::new(funnel), touch, all: none() },
            should_stop,
        )?;
        Some(counted.all)
    }
}

impl Tally for ByTime<'_, '_> {
    fn wants(&self, fits: u32) -> bool {
        self.walker.funnel.may_enter(fits)
    }

    fn add(&mut self, rows: &[Row]) {
        let Self { series, walker, touch, all } = self;
        let funnel = walker.funnel;
        by_time_step(walker, rows, series.starts, &mut |step, found, way| {
            let line = series.lines.get(&group_of(*touch, funnel, rows, way));
            all[line.copied().unwrap_or(series.lines.len())][step].add(found);
        });
    }

    fn merge(&mut self, other: Self) {
        self.all
            .iter_mut()
            .flatten()
            .zip(other.all.iter().flatten())
            .for_each(|(own, theirs)| own.merge(theirs));
    }
}

/// Passes each result of a person to `see` with its time step, in order of time.
fn by_time_step(
    walker: &mut Walker<'_>,
    rows: &[Row],
    starts: &[i64],
    see: &mut dyn FnMut(usize, Found, &[u32]),
) {
    let funnel = walker.funnel;
    if funnel.count != Count::People {
        // Each entry or visit is counted only in the time step in which it began.
        return walker.each(rows, &mut |found, way| {
            let begun = starts.partition_point(|start| *start <= found.entry_ms);
            if let Some(step) = begun.checked_sub(1) {
                see(step, found, way);
            }
        });
    }
    if walker.walk(rows).is_none() {
        return;
    }
    walker.look_at(rows);
    let mut from = rows.partition_point(|row| row.time_ms < funnel.entries.start);
    while let Some(row) = rows.get(from).filter(|row| row.time_ms < funnel.entries.end) {
        let step = starts.partition_point(|start| *start <= row.time_ms);
        let begin_ms = row.time_ms;
        let end_ms = starts.get(step).copied().unwrap_or(i64::MAX).min(funnel.entries.end);
        // Rows that are earlier than any entry, or too late for all, do not matter.
        let earliest =
            rows.partition_point(|row| row.time_ms < begin_ms.saturating_sub(funnel.grace_ms));
        let latest =
            rows.partition_point(|row| row.time_ms <= end_ms.saturating_add(funnel.window_ms));
        if step > 0
            && let Some(found) = walker.walk_from(&rows[earliest..latest], begin_ms..end_ms)
        {
            let way: Vec<u32> = walker.way().iter().map(|row| row + earliest as u32).collect();
            see(step - 1, found, &way);
        }
        from = rows.partition_point(|row| row.time_ms < end_ms).max(from + 1);
    }
}

struct Sliding<'s, 'f> {
    walker: Walker<'f>,
    starts: &'s [i64],
    span: usize,
    /// By time step and step of the funnel: how many more people count than one time step earlier.
    changes: Vec<[i64; STEPS_MAX]>,
}

impl Tally for Sliding<'_, '_> {
    fn wants(&self, fits: u32) -> bool {
        self.walker.funnel.may_enter(fits)
    }

    fn add(&mut self, rows: &[Row]) {
        let Self { walker, starts, span, changes } = self;
        // For each step of the funnel, the time step before which this person counts already.
        let mut counted_until = [0; STEPS_MAX];
        by_time_step(walker, rows, starts, &mut |at, found, _| {
            for (step, until) in counted_until[..found.reached].iter_mut().enumerate() {
                changes[at.max(*until)][step] += 1;
                *until = at + *span;
                changes[*until][step] -= 1;
            }
        });
    }

    fn merge(&mut self, other: Self) {
        let pairs = self.changes.iter_mut().flatten().zip(other.changes.iter().flatten());
        pairs.for_each(|(own, theirs)| *own += theirs);
    }
}

/// Counts for each time step the people who entered in it or in the `span - 1` time steps before,
/// each once. Only [`Counts::people`] is filled. `None` if the query was cancelled.
pub fn sliding(
    people: &People,
    funnel: &Funnel,
    starts: &[i64],
    span: usize,
    should_stop: Stop<'_>,
) -> Option<Vec<Counts>> {
    let none = || {
        let changes = vec![[0; STEPS_MAX]; starts.len() + span];
        Sliding { walker: Walker::new(funnel), starts, span, changes }
    };
    let changes = people.count(none, should_stop)?.changes;
    let mut counts = Counts::new(funnel.steps);
    let next = |changes: &[i64; STEPS_MAX]| {
        for (people, change) in counts.people.iter_mut().zip(changes) {
            *people = people.saturating_add_signed(*change);
        }
        counts.clone()
    };
    Some(changes[..starts.len()].iter().map(next).collect())
}

fn group_of(touch: Touch, funnel: &Funnel, rows: &[Row], way: &[u32]) -> u32 {
    let said = |row: &&Row| row.context != 0;
    let mut steps = way.iter().map(|row| &rows[*row as usize]);
    match touch {
        Touch::Entry => steps.next(),
        Touch::First => {
            // People who dropped out get their whole window. Otherwise a group that is only named
            // between the steps would consist of those who got on.
            let end_ms = if way.len() == funnel.steps {
                steps.map(|row| row.time_ms).max()
            } else {
                steps.next().map(|entry| entry.time_ms.saturating_add(funnel.window_ms))
            };
            rows.iter().find(said).filter(|row| Some(row.time_ms) <= end_ms)
        }
        Touch::Last => {
            let end = way.last().map_or(0, |row| *row as usize + 1);
            rows[..end].iter().rev().find(said)
        }
    }
    .map_or(0, |row| row.context)
}
