//! Compares values, users and sessions by metric and day. This only happens for metrics whose event
//! counts agree; different counts are reported on their own.

use std::collections::BTreeSet;
use std::ops::Range;

use tallymesh_protocol::query::audit::Layer;
use tallymesh_protocol::time::{DAY_MS, Grain};

use super::{Judge, NameOf, of_window};
use crate::shard::audit::InMemory;
use crate::shard::audit::recount::Recount;
use crate::windows::{Content, Contents, Tally};

/// Returns the combined content of the files and the log for the days of a period.
pub(crate) fn brought(
    memory: &InMemory,
    mut files: Contents,
    log: &Recount,
    period: &Range<i64>,
) -> Contents {
    let classes = memory.classes_of(&log.metrics);
    for (&(metric, day_ms), content) in
        log.days.iter().filter(|((_, day_ms), _)| period.contains(day_ms))
    {
        let is_complete = |class: &&u32| !memory.is_incomplete(**class, day_ms);
        if let Some(&class) = classes.get(metric as usize).filter(is_complete) {
            files.entry((class, day_ms)).or_default().join(content);
        }
    }
    files
}

/// The layer that is wrong, and a description.
type Fault = (Layer, &'static str);

/// Decides which side is wrong, and describes the fault. Users and sessions can get lost but never
/// appear out of nothing, so the side that lacks some is wrong. If the sums differ, memory is
/// blamed, because the files and the log are protected by checksums.
fn fault(memory: &Content, brought: &Content) -> Option<Fault> {
    if !memory.values.is_near(&brought.values) {
        return Some((
            Layer::Memory,
            "as many events as in files and log, but the sum of their values differs",
        ));
    }
    let sets = [
        (&memory.users, &brought.users, "users are missing", "users are missing that memory has"),
        (
            &memory.sessions,
            &brought.sessions,
            "sessions are missing",
            "sessions are missing that memory has",
        ),
    ];
    sets.into_iter().find_map(|(here, there, missing_here, missing_there)| {
        if here.lacks(there) {
            return Some((Layer::Memory, missing_here));
        }
        there.lacks(here).then_some((Layer::Snapshot, missing_there))
    })
}

impl Judge {
    /// Compares the days that are fully retained and could be read. `brought` is the content of the
    /// files plus the log, or `None` if they could not be read.
    pub(crate) fn compare_contents(
        &mut self,
        here: &[Tally; 3],
        brought: Option<&Contents>,
        whole_from_ms: [i64; 3],
        period: &Range<i64>,
        name: NameOf<'_, '_>,
    ) {
        let [minutes, hours, days] = here.each_ref().map(|tally| &tally.contents);
        let [minute_ms, hour_ms, day_ms] = whole_from_ms;
        let (all, whole_days) = (period.end, period.end.saturating_sub(DAY_MS - 1));
        if let Some(brought) = brought {
            self.compare_days(hours, brought, hour_ms..all, name, &fault);
        }
        let in_memory = |what: &'static str| {
            move |parts: &Content, whole: &Content| {
                let is_same = parts.values.is_near(&whole.values)
                    && parts.users == whole.users
                    && parts.sessions == whole.sessions;
                (!is_same).then_some((Layer::Memory, what))
            }
        };
        let of_minutes =
            in_memory("its minutes have other values, users or sessions than its hours");
        self.compare_days(minutes, hours, minute_ms.max(hour_ms)..all, name, &of_minutes);
        let of_hours = in_memory("its hours have other values, users or sessions than the day");
        self.compare_days(hours, days, hour_ms.max(day_ms)..whole_days, name, &of_hours);
    }

    /// Compares `one` with `other` for each day that begins within `days`, once per class of
    /// metrics.
    fn compare_days(
        &mut self,
        one: &Contents,
        other: &Contents,
        days: Range<i64>,
        name: NameOf<'_, '_>,
        fault: &dyn Fn(&Content, &Content) -> Option<Fault>,
    ) {
        let places = one.keys().chain(other.keys()).filter(|(_, day_ms)| days.contains(day_ms));
        let places: BTreeSet<(i64, u32)> = places.map(|&(class, day_ms)| (day_ms, class)).collect();
        let nothing = Content::default();
        for (day_ms, class) in places {
            let place = (class, day_ms);
            let (one, other) =
                (one.get(&place).unwrap_or(&nothing), other.get(&place).unwrap_or(&nothing));
            if let Some((layer, what)) = fault(one, other).filter(|_| !self.faulty.contains(&place))
            {
                self.differences.push(of_window(layer, what, name(class), day_ms, Grain::Day));
                self.faulty.insert(place);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::weight::WEIGHT_ONE;

    use super::*;

    fn of(events: Range<u64>) -> Content {
        let mut content = Content::default();
        events.for_each(|n| {
            content.add_event((n + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15), 0, n as f64, WEIGHT_ONE)
        });
        content
    }

    #[test]
    fn missing_users_blame_their_layer_and_other_sums_blame_memory() {
        let (all, same) = (of(0..40), of(0..40));
        assert_eq!(fault(&all, &same), None);
        let fewer = Content { values: all.values, ..of(0..30) };
        assert_eq!(fault(&fewer, &all), Some((Layer::Memory, "users are missing")));
        assert_eq!(fault(&all, &fewer).map(|(layer, _)| layer), Some(Layer::Snapshot));
        let odd = Content { values: of(0..39).values, ..all.clone() };
        assert_eq!(fault(&odd, &all).map(|(layer, _)| layer), Some(Layer::Memory));
    }
}
