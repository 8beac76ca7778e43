//! Decides how many shards count an event name. Pure; see [`Engine::step`]. A new leader of the
//! metadata group starts with an empty engine, because changes in progress are in the cluster's
//! state.

use std::collections::BTreeMap;

use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_protocol::hot::{AGREE_MS, HotEvents, LEAD_MS};
use tallymesh_protocol::log_format::FORMAT_HOT;

use super::load::{Load, Seen};

/// A shard is hot if its load is more than this many times the average of all shards, and more than
/// [`HOT_EVENTS_PER_S`].
const HOT_LOAD_RATIO: f64 = 1.6;
/// A shard with fewer events per second than this is never hot. A shard can handle a hundred times
/// this rate.
const HOT_EVENTS_PER_S: f64 = 500.0;
/// A shard has to be hot in this many checks in a row before anything is changed.
const HOT_CHECKS: u32 = 3;
/// An event name is spread over more shards as long as one of its shards is expected to exceed this
/// multiple of the average load. Names with less load than [`SPREAD_LOAD_MIN`] are exempt.
const TARGET_LOAD_RATIO: f64 = 1.25;
/// Minimum load of an event name on a shard that is worth spreading, as a fraction of the average
/// shard load.
const SPREAD_LOAD_MIN: f64 = 0.25;
/// Maximum number of event names in one change.
const NAMES_MAX: usize = 16;
/// Pause after a change that a shard did not agree to in time, in milliseconds. Each attempt forces
/// requests in flight to be encoded again.
const PAUSE_MS: i64 = 600_000;

#[derive(Debug, Default)]
pub struct Engine {
    /// Number of checks in a row that found a hot shard.
    hot_checks: u32,
    /// No change is planned before this time, UTC milliseconds.
    pause_until_ms: i64,
}

impl Engine {
    /// The next command for the metadata group, if any. `now_ms` is the cluster's time after the
    /// load was measured.
    pub fn step(&mut self, state: &MetaState, seen: &Seen, now_ms: i64) -> Option<MetaCommand> {
        if let Some(planned) = &state.hot.planned {
            self.hot_checks = 0;
            let definitions_version = planned.definitions_version;
            if now_ms > planned.agree_by_ms {
                self.pause_until_ms = now_ms + PAUSE_MS;
                return Some(MetaCommand::Widened { definitions_version, agreed_ms: None });
            }
            let have_agreed = seen.agreed.is_some_and(|version| version >= definitions_version);
            return have_agreed
                .then_some(MetaCommand::Widened { definitions_version, agreed_ms: Some(now_ms) });
        }
        // A shard that does not answer could not agree to a change either.
        if seen.agreed.is_none() || now_ms < self.pause_until_ms || !state.all_read(FORMAT_HOT) {
            return None;
        }
        let mut shards = state.asked_widths();
        if shards.is_empty()
            && state.intake.hot_events.automatic
            && let Some(load) = &seen.load
        {
            shards = self.too_hot(&state.hot, load);
        }
        (!shards.is_empty()).then(|| MetaCommand::Widen {
            settings_version: state.settings_version,
            shards,
            from_ms: state.latest_said_ms(now_ms).saturating_add(LEAD_MS),
            agree_by_ms: now_ms.saturating_add(AGREE_MS),
        })
    }

    fn too_hot(&mut self, hot: &HotEvents, load: &Load) -> BTreeMap<String, u16> {
        let changed = |from_ms: i64| (load.from_ms..=load.to_ms).contains(&from_ms);
        if hot.widths.values().flatten().any(|width| changed(width.from_ms)) {
            // The load was measured partly before and partly after a change. The next check has
            // better data.
            return BTreeMap::new();
        }
        let (spread, wider) = widen(hot, load);
        let lasted_s = (load.to_ms - load.from_ms).max(1) as f64 / 1e3;
        let is_hot = spread.hottest > HOT_LOAD_RATIO * spread.average
            && spread.hottest / lasted_s > HOT_EVENTS_PER_S;
        self.hot_checks = if is_hot { self.hot_checks + 1 } else { 0 };
        if self.hot_checks < HOT_CHECKS {
            return BTreeMap::new();
        }
        self.hot_checks = 0;
        wider
    }
}

/// The load of the hottest shard and the average load, with all agreed changes in effect.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Spread {
    pub hottest: f64,
    pub average: f64,
}

/// Returns the expected distribution of the load, and the event names that more shards should
/// count, each with its new number of shards.
pub(super) fn widen(hot: &HotEvents, load: &Load) -> (Spread, BTreeMap<String, u16>) {
    let mut expected = Expected::of(load);
    for event in hot.widths.keys() {
        // Some changes take effect later. Until then, the measured load does not show them.
        let (mut width, newest) = (hot.at(event, load.to_ms), hot.newest(event));
        while width < newest {
            expected.double(event, width);
            width *= 2;
        }
    }
    let spread = Spread { hottest: expected.hottest(), average: expected.average };
    let mut wider: BTreeMap<String, u16> = BTreeMap::new();
    loop {
        let width = |event: &String| wider.get(event).copied().unwrap_or_else(|| hot.newest(event));
        let may_grow = |event: &String| {
            usize::from(width(event)) < expected.shards.len()
                && (wider.contains_key(event) || wider.len() < NAMES_MAX)
        };
        // On each overloaded shard, find the event name with the most events. Of these names,
        // choose the one on the hottest shard.
        let largest = |events: &BTreeMap<String, f64>| {
            let growing = events.iter().filter(|(event, count)| {
                may_grow(event) && **count >= SPREAD_LOAD_MIN * expected.average
            });
            growing.max_by(|a, b| a.1.total_cmp(b.1)).map(|(event, _)| event.clone())
        };
        let warm = expected.shards.iter().map(|events| (events.values().sum::<f64>(), events));
        let warm = warm.filter(|(sum, _)| *sum > TARGET_LOAD_RATIO * expected.average);
        let next = warm
            .filter_map(|(sum, events)| Some((sum, largest(events)?)))
            .max_by(|a, b| a.0.total_cmp(&b.0));
        let Some((_, event)) = next else { break };
        let width = width(&event);
        expected.double(&event, width);
        wider.insert(event, 2 * width);
    }
    (spread, wider)
}

/// Expected number of events by shard and name.
struct Expected {
    shards: Vec<BTreeMap<String, f64>>,
    average: f64,
}

impl Expected {
    fn of(load: &Load) -> Self {
        let shards: Vec<BTreeMap<String, f64>> = load
            .shards
            .iter()
            .map(|events| {
                events.iter().map(|(event, count)| (event.clone(), *count as f64)).collect()
            })
            .collect();
        let all: f64 = shards.iter().flat_map(BTreeMap::values).sum();
        Self { average: all / shards.len().max(1) as f64, shards }
    }

    fn hottest(&self) -> f64 {
        self.shards.iter().map(|events| events.values().sum::<f64>()).fold(0.0, f64::max)
    }

    /// Doubles the number of shards that count a name. Each shard gives half of that name's events
    /// to the shard `width` positions after it.
    fn double(&mut self, event: &str, width: u16) {
        let (count, width) = (self.shards.len(), usize::from(width));
        let before: Vec<f64> =
            self.shards.iter().map(|events| events.get(event).copied().unwrap_or(0.0)).collect();
        for (at, events) in self.shards.iter_mut().enumerate() {
            let from = (at + count - width % count) % count;
            events.insert(event.to_owned(), (before[at] + before[from]) / 2.0);
        }
    }
}
