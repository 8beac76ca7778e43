//! Spreads hot events over several shards. Events are hot if there are too many of one name for a
//! single shard.
//!
//! Events of one name without device and country have the same home key for a whole site, and are
//! therefore all in one shard. Such a name can get a [`Width`], which is a number of shards. Its
//! events are then spread over that many shards by their id.
//!
//! When an event is sent again, it must reach the shard that knows its id, whichever node receives
//! it. So the shard depends only on the event's own content (name, id, time) and on [`HotEvents`],
//! which the cluster agrees on. `ops/adr/2026-12-20-hot-events.md` explains why two nodes can never
//! use different versions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Seed of the hash that selects a shard. Id tables and sampling also use the bits of ids, so an
/// independent hash is needed to keep the events evenly distributed.
const SEED: u64 = 0x484F_545F_4944;

/// Delay before a new width takes effect, in milliseconds. It is counted from the latest time that
/// an event can currently have.
pub const LEAD_MS: i64 = 120_000;
/// Time limit in milliseconds for all shards to agree to a new width (the number of shards that an
/// event name is spread over). If they do not, the change is cancelled.
pub const AGREE_MS: i64 = 30_000;
/// How far the clock of a client may be ahead, in milliseconds. If it is further ahead, the time
/// stated in an event no longer decides the width on its own.
pub const CLIENT_AHEAD_MS: i64 = 60_000;

// An event that was counted before all shards had agreed has a time before the start of the new
// width, with half a minute to spare for clock skew.
const _: () = assert!(AGREE_MS + CLIENT_AHEAD_MS + 30_000 <= LEAD_MS);

/// The operator's settings for hot event names, whose events are spread over several shards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HotSettings {
    /// Whether names that have far more events than others are spread over several shards
    /// automatically.
    pub automatic: bool,
    /// Minimum number of shards for each event name. Each must be a power of two.
    pub shards: BTreeMap<String, u16>,
}

impl Default for HotSettings {
    fn default() -> Self {
        Self { automatic: true, shards: BTreeMap::new() }
    }
}

/// How many neighbouring shards count the events of one home key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Width {
    /// Number of shards, a power of two.
    pub shards: u16,
    /// The width applies to events from this time on, in UTC milliseconds. [`i64::MIN`] covers all
    /// events.
    pub from_ms: i64,
}

/// New shard counts for event names, to which not all shards have agreed yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedWidths {
    /// Number of shards by event name.
    pub shards: BTreeMap<String, u16>,
    pub from_ms: i64,
    /// Cluster time by which all shards must have agreed.
    pub agree_by_ms: i64,
    /// The definitions version of the plan. A shard has agreed once it refuses batches created with
    /// an older version.
    pub definitions_version: u64,
}

/// All event names that are spread over several shards, or are planned to be.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotEvents {
    /// The history of shard counts for each event name, earliest first. Entries are kept forever,
    /// because old events may be sent again.
    pub widths: BTreeMap<String, Vec<Width>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planned: Option<PlannedWidths>,
}

impl HotEvents {
    /// Spreads each name over the given number of shards, for events of any time.
    pub fn from_the_start(shards: &BTreeMap<String, u16>) -> Self {
        let always = |shards: u16| vec![Width { shards, from_ms: i64::MIN }];
        let hot = shards.iter().filter(|(_, shards)| **shards > 1);
        Self {
            widths: hot.map(|(event, shards)| (event.clone(), always(*shards))).collect(),
            planned: None,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.widths.is_empty() && self.planned.is_none()
    }

    /// Returns the most recent shard count for an event name, even if it does not apply yet.
    pub fn newest(&self, event: &str) -> u16 {
        self.widths.get(event).and_then(|widths| widths.last()).map_or(1, |width| width.shards)
    }

    /// Returns the number of shards that events with this name and time are spread over.
    pub fn at(&self, event: &str, time_ms: i64) -> u16 {
        self.find(event, |from_ms| time_ms >= from_ms)
    }

    fn find(&self, event: &str, holds: impl Fn(i64) -> bool) -> u16 {
        let widths = self.widths.get(event).map(Vec::as_slice).unwrap_or_default();
        widths.iter().rev().find(|width| holds(width.from_ms)).map_or(1, |width| width.shards)
    }

    /// Returns the distance from the shard of an event's home key to the shard that counts the
    /// event. `None` if this is currently undecided. `said_ms` is the time in the event itself,
    /// which is the same for every resend. `time_ms` is the corrected time, which may differ by
    /// seconds if the client's clock is wrong. `id` is the id with the home key's bits.
    ///
    /// A client whose clock is far ahead may have sent events with a time after the start of a new
    /// width before that width existed. They were counted in the old shard, so the new width only
    /// applies from the actual time on.
    pub fn offset(&self, event: &str, said_ms: i64, time_ms: i64, id: u128) -> Option<u16> {
        let holds =
            |from_ms: i64| said_ms >= from_ms && time_ms >= from_ms.saturating_sub(CLIENT_AHEAD_MS);
        if self
            .planned
            .as_ref()
            .is_some_and(|planned| holds(planned.from_ms) && planned.shards.contains_key(event))
        {
            return None;
        }
        match self.find(event, holds) {
            0 | 1 => Some(0),
            shards => Some(xxh3_64_with_seed(&id.to_le_bytes(), SEED) as u16 & (shards - 1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hot(widths: &[(u16, i64)]) -> HotEvents {
        let widths = widths.iter().map(|&(shards, from_ms)| Width { shards, from_ms }).collect();
        HotEvents { widths: BTreeMap::from([("view".to_owned(), widths)]), planned: None }
    }

    #[test]
    fn ids_are_spread_evenly_and_doubling_the_width_halves_the_load() {
        let (four, eight) = (hot(&[(4, 0)]), hot(&[(8, 0)]));
        let mut counts = [0u32; 8];
        for id in (0..80_000u128).map(|n| n << 16 | 7) {
            let (of_four, of_eight) = (
                four.offset("view", 5, 5, id).expect("decided"),
                eight.offset("view", 5, 5, id).expect("decided"),
            );
            assert_eq!(of_eight % 4, of_four, "to where it went, or four shards further");
            counts[usize::from(of_eight)] += 1;
        }
        // Within five standard deviations.
        assert!(counts.iter().all(|count| count.abs_diff(10_000) < 500), "{counts:?}");
        assert_eq!(eight.offset("other", 5, 5, 1 << 70), Some(0));
    }

    #[test]
    fn the_width_at_the_time_of_an_event_decides_its_shard() {
        const SECOND: i64 = 1_000_000;
        let id = (0..)
            .map(|n| n << 20)
            .find(|id| hot(&[(2, 0)]).offset("view", 0, 0, *id) == Some(1))
            .expect("half of them");
        let hot = hot(&[(2, 0), (1, SECOND)]);
        let at = |said_ms, time_ms| hot.offset("view", said_ms, time_ms, id);
        assert_eq!(
            [at(-1, -1), at(0, 0), at(SECOND - 1, SECOND - 1), at(SECOND, SECOND)],
            [Some(0), Some(1), Some(1), Some(0)]
        );
        // A client whose clock is an hour ahead used this time before the width existed. A client
        // whose clock is behind still uses an earlier time long afterwards.
        assert_eq!([at(60_000, -3_540_000), at(-1, 3_600_000)], [Some(0), Some(0)]);
        assert_eq!(
            (hot.at("view", SECOND - 1), hot.newest("view"), hot.newest("other")),
            (2, 1, 1)
        );
    }

    #[test]
    fn undecided_events_have_no_shard() {
        let planned = PlannedWidths {
            shards: BTreeMap::from([("view".to_owned(), 4)]),
            from_ms: 100,
            agree_by_ms: 0,
            definitions_version: 2,
        };
        let hot = HotEvents { planned: Some(planned), ..HotEvents::default() };
        assert_eq!(
            (
                hot.offset("view", 100, 100, 9),
                hot.offset("view", 99, 99, 9),
                hot.offset("other", 100, 100, 9)
            ),
            (None, Some(0), Some(0))
        );
    }
}
