//! Measures how many events of each name every shard receives. The numbers come from the shards'
//! change feeds, so nothing has to be counted during ingest. Pure.

use std::collections::BTreeMap;

use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::time::HOUR_MS;
use tallymesh_storage::shard::changes::{ChangedMetric, Changes};

/// Events that arrived between two checks. Only events with a current timestamp count, because
/// events of earlier hours always go to the same shard.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Load {
    /// Time of the previous check, UTC milliseconds.
    pub from_ms: i64,
    pub to_ms: i64,
    /// Events by shard and name.
    pub shards: Vec<BTreeMap<String, u64>>,
}

/// Result of one check of all shards.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Seen {
    /// The oldest definitions version of any shard. `None` if a shard did not answer.
    pub agreed: Option<u64>,
    /// `None` for the first check, or if a shard did not answer.
    pub load: Option<Load>,
}

#[derive(Debug, Default)]
pub struct Meter {
    shards: Vec<Counted>,
    looked_ms: i64,
}

#[derive(Debug, Default)]
struct Counted {
    until: u64,
    /// Event counts by metric number and hour, for the current hour and the one before.
    hours: BTreeMap<(u32, i64), u64>,
}

impl Meter {
    /// Returns the log index after which a shard should report changes.
    pub fn since(&self, shard: u16) -> u64 {
        self.shards.get(usize::from(shard)).map_or(u64::MAX, |counted| counted.until)
    }

    /// Evaluates the answers of all shards. If one is missing, the next check covers a longer time.
    pub fn take(&mut self, now_ms: i64, answers: Vec<Option<Changes>>) -> Seen {
        let Some(answers) = answers.into_iter().collect::<Option<Vec<Changes>>>() else {
            return Seen::default();
        };
        let agreed = answers.iter().map(|changes| changes.definitions_version).min();
        let is_first = self.shards.len() != answers.len();
        if is_first {
            self.shards = answers.iter().map(|_| Counted::default()).collect();
        }
        let from_ms = std::mem::replace(&mut self.looked_ms, now_ms);
        let counted = self
            .shards
            .iter_mut()
            .zip(answers)
            .map(|(counted, changes)| counted.take(from_ms, changes))
            .collect();
        Seen {
            agreed,
            load: (!is_first).then_some(Load { from_ms, to_ms: now_ms, shards: counted }),
        }
    }
}

impl Counted {
    fn take(&mut self, looked_ms: i64, changes: Changes) -> BTreeMap<String, u64> {
        let mut came = BTreeMap::new();
        self.until = changes.until;
        if changes.everything {
            self.hours.clear();
        }
        let metrics: BTreeMap<u32, &ChangedMetric> =
            changes.metrics.iter().map(|metric| (metric.metric, metric)).collect();
        let earliest_ms = looked_ms - 2 * HOUR_MS;
        self.hours.retain(|(_, hour_ms), _| *hour_ms > earliest_ms);
        for hour in changes.hours.iter().filter(|hour| hour.hour_ms > earliest_ms) {
            let before = self.hours.insert((hour.metric, hour.hour_ms), hour.events);
            // If the hour began before the first check that saw it, we cannot tell which of its
            // events are new.
            let new = match before {
                Some(before) => hour.events.saturating_sub(before),
                None if hour.hour_ms >= looked_ms => hour.events,
                None => 0,
            };
            let metric = metrics.get(&hour.metric);
            if let Some(metric) =
                metric.filter(|metric| metric.kind == MetricKind::Default && new > 0)
            {
                *came.entry(metric.name.clone()).or_default() += new;
            }
        }
        came
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_storage::shard::changes::ChangedHour;

    use super::*;

    fn changes(until: u64, hours: &[(u32, i64, u64)]) -> Option<Changes> {
        let metric = |metric: u32| ChangedMetric {
            metric,
            kind: if metric == 9 { MetricKind::Defined } else { MetricKind::Default },
            tenant: format!("t{metric}"),
            name: if metric == 9 { "mine" } else { "view" }.to_owned(),
        };
        let hour = |&(metric, hour, events): &(u32, i64, u64)| ChangedHour {
            metric,
            hour_ms: hour * HOUR_MS,
            index: until,
            events,
            id_sum: 0,
            is_whole: true,
            in_time: true,
            late_keys: None,
        };
        let metrics = hours.iter().map(|(number, ..)| metric(*number)).collect();
        Some(Changes {
            until,
            metrics,
            hours: hours.iter().map(hour).collect(),
            definitions_version: until,
            ..Changes::default()
        })
    }

    #[test]
    fn only_new_events_of_the_current_time_count_as_load() {
        let (mut meter, now_ms) = (Meter::default(), 100 * HOUR_MS + 5);
        assert_eq!(meter.since(0), u64::MAX);
        assert_eq!(
            meter.take(now_ms, vec![changes(7, &[]), changes(5, &[])]),
            Seen { agreed: Some(5), load: None }
        );
        assert_eq!((meter.since(0), meter.since(1)), (7, 5));
        let mut look = |hours: &[(u32, i64, u64)]| {
            let load = meter
                .take(now_ms + 10, vec![changes(8, hours), changes(8, &[])])
                .load
                .expect("a load");
            load.shards[0].get("view").copied()
        };
        assert_eq!(look(&[(1, 100, 1_000)]), None, "since when is not known");
        // The rows are: one event name from two tenants (the second in an hour that has just
        // begun), another metric, and an hour from yesterday.
        assert_eq!(look(&[(1, 100, 1_300), (2, 101, 40), (9, 100, 70), (1, 76, 5_000)]), Some(340));
        assert_eq!(look(&[]), None);
        assert_eq!(meter.take(now_ms, vec![changes(9, &[]), None]), Seen::default());
        assert_eq!(meter.since(0), 8, "it is asked from there again");
    }
}
