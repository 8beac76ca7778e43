//! Generates batches of events, spread over the last days, with exactly the requested number of
//! events.

use tallymesh_protocol::time::DAY_MS;

use crate::client::sender::Batch;
use crate::traffic::demo::sample::SampleEvent;
use crate::traffic::demo::traffic::Traffic;

/// Each pass generates this share of the missing events, so that it reaches `to_ms` without
/// exceeding the requested count. The next pass fills the gap.
const AIM: f64 = 0.8;
/// If at most this many events are missing, they are taken from the beginning of a final pass.
const LAST_PASS_MAX: u64 = 200;

pub struct GeneratedEvents {
    seed: u64,
    from_ms: i64,
    to_ms: i64,
    left: u64,
    pass: Box<dyn Iterator<Item = SampleEvent> + Send>,
    source: Option<String>,
    events_max: u64,
}

impl GeneratedEvents {
    /// Generates `count` events from the `days` before `to_ms`, in batches of `events_max`, all
    /// with this `source` if one is given.
    pub fn new(
        seed: u64,
        to_ms: i64,
        days: u16,
        count: u64,
        source: Option<String>,
        events_max: u64,
    ) -> Self {
        let from_ms = to_ms - i64::from(days) * DAY_MS;
        let pass = Box::new(std::iter::empty());
        Self { seed, from_ms, to_ms, left: count, pass, source, events_max: events_max.max(1) }
    }

    fn next_event(&mut self) -> Option<SampleEvent> {
        while self.left > 0 {
            if let Some(event) = self.pass.next() {
                self.left -= 1;
                return Some(event);
            }
            let to_ms = self.to_ms;
            let aim = if self.left <= LAST_PASS_MAX {
                (3 * self.left).max(30) as f64
            } else {
                self.left as f64 * AIM
            };
            let traffic = Traffic::new(self.seed, aim / ((to_ms - self.from_ms) / 1_000) as f64);
            // With another seed, the next pass has other event ids.
            self.seed = self.seed.wrapping_add(1);
            self.pass = Box::new(
                traffic.events_from(self.from_ms).take_while(move |e| e.timestamp_ms < to_ms),
            );
        }
        None
    }
}

impl Iterator for GeneratedEvents {
    type Item = Batch;

    fn next(&mut self) -> Option<Batch> {
        let mut body = Vec::new();
        let mut events = 0;
        while events < self.events_max {
            let Some(event) = self.next_event() else { break };
            match &self.source {
                Some(source) => event.write_ndjson_from(source, &mut body),
                None => event.write_ndjson(&mut body),
            }
            events += 1;
        }
        (events > 0).then(|| Batch::new(body, events))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn exactly_as_many_distinct_events_as_asked_for_up_to_the_end() {
        const NOW: i64 = 1_773_187_200_000;
        for (count, days) in [(1, 1), (50, 3), (4_000, 1), (20_000, 1), (20_000, 14)] {
            let mut made_up = GeneratedEvents::new(9, NOW, days, count, None, 100);
            let events: Vec<_> = std::iter::from_fn(|| made_up.next_event()).collect();
            assert_eq!(events.len() as u64, count);
            assert_eq!(
                events.iter().map(SampleEvent::event_id).collect::<HashSet<_>>().len(),
                events.len()
            );
            assert!(
                events
                    .iter()
                    .all(|e| (NOW - i64::from(days) * DAY_MS..NOW).contains(&e.timestamp_ms))
            );
            let seen: HashSet<i64> =
                events.iter().map(|e| e.timestamp_ms.div_euclid(DAY_MS)).collect();
            assert!(count < 4_000 || seen.len() >= usize::from(days), "{seen:?}");
            let newest = events.iter().map(|e| e.timestamp_ms).max().expect("events");
            assert!(
                count / u64::from(days) < 4_000 || newest > NOW - 10 * 60_000,
                "the newest is {} s old",
                (NOW - newest) / 1_000
            );
        }
    }

    #[test]
    fn batches_hold_what_they_say() {
        let sizes: Vec<_> =
            GeneratedEvents::new(9, 1_773_187_200_000, 1, 250, Some("kiosk \"7\"".to_owned()), 100)
                .map(|b| b.events)
                .collect();
        assert_eq!(sizes, [100, 100, 50]);
    }
}
