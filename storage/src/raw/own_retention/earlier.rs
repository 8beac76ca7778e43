//! Remembers which events expired under earlier settings, because a longer retention does not bring
//! them back. Without this, what is left of a day would pass for all of it.
//!
//! Each earlier setting is kept by itself: names take precedence over tenants, so one cutoff for
//! each name and each tenant could not say exactly what has expired.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::retention::{FOREVER, OwnRetention, OwnTimes};

/// Maximum number of earlier settings that are remembered, and of names and tenants in all of them.
const SETTINGS_MAX: usize = 32;
const EXCEPTIONS_MAX: usize = 4_096;
/// The cutoff of events of which none has expired.
const NONE_MS: i64 = i64::MIN;

/// The arrival times before which events had expired under one setting, UTC milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Cutoffs {
    others: i64,
    names: BTreeMap<String, i64>,
    tenants: BTreeMap<String, i64>,
}

impl Cutoffs {
    /// Cutoffs up to `oldest_ms` are left out, because no older event is kept anyway.
    fn new(own: Option<&OwnRetention>, now_ms: i64, oldest_ms: i64) -> Self {
        let cutoff = |kept_ms: u64| match now_ms.saturating_sub_unsigned(kept_ms) {
            gone_ms if kept_ms != FOREVER && gone_ms > oldest_ms => gone_ms,
            _ => NONE_MS,
        };
        let each = |all: &BTreeMap<String, OwnTimes>| {
            all.iter().filter_map(|(name, own)| Some((name.clone(), cutoff(own.raw?)))).collect()
        };
        Self {
            others: own.map_or(NONE_MS, |own| cutoff(own.others.raw)),
            names: own.map(|own| each(&own.metrics)).unwrap_or_default(),
            tenants: own.map(|own| each(&own.tenants)).unwrap_or_default(),
        }
    }

    fn of_tenant(&self, tenant: &str) -> i64 {
        self.tenants.get(tenant).copied().unwrap_or(self.others)
    }

    fn of(&self, tenant: &str, name: &str) -> i64 {
        self.names.get(name).copied().unwrap_or_else(|| self.of_tenant(tenant))
    }

    fn of_tenants(&self) -> impl Iterator<Item = i64> + '_ {
        self.tenants.values().copied().chain([self.others])
    }

    fn all(&self) -> impl Iterator<Item = i64> + '_ {
        self.names.values().copied().chain(self.of_tenants())
    }

    /// Whether every event that has expired by `other` has by these, too.
    fn covers(&self, other: &Self) -> bool {
        let least = self.of_tenants().fold(i64::MAX, i64::min);
        let most = other.of_tenants().fold(NONE_MS, i64::max);
        let covers_name = |name: &String| {
            *self.names.get(name).unwrap_or(&least) >= *other.names.get(name).unwrap_or(&most)
        };
        let covers_tenant = |tenant: &String| self.of_tenant(tenant) >= other.of_tenant(tenant);
        self.others >= other.others
            && self.names.keys().chain(other.names.keys()).all(covers_name)
            && self.tenants.keys().chain(other.tenants.keys()).all(covers_tenant)
    }
}

/// The events that expired under earlier settings, and would be kept under the current ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExpiredEarlier {
    /// Oldest first.
    settings: Vec<Cutoffs>,
    /// The latest cutoff of the settings for which there was no room. Events of any name may be
    /// missing before it, but none is hidden.
    doubtful_ms: Option<i64>,
    /// The latest cutoff of all, so that newer events need no look at the settings.
    latest_ms: Option<i64>,
}

impl ExpiredEarlier {
    pub fn is_none(&self) -> bool {
        self.latest_ms.is_none()
    }

    /// Records a change of the settings. No event that arrived before `oldest_ms` is kept.
    pub(in crate::raw) fn change(
        &mut self,
        [before, after]: [Option<&OwnRetention>; 2],
        now_ms: i64,
        oldest_ms: i64,
    ) {
        let [before, after] = [before, after].map(|own| Cutoffs::new(own, now_ms, oldest_ms));
        self.settings.retain(|older| !before.covers(older));
        self.settings.push(before);
        self.settings.retain(|older| !after.covers(older) && older.all().any(|ms| ms > oldest_ms));
        let exceptions = |all: &[Cutoffs]| -> usize {
            all.iter().map(|one| one.names.len() + one.tenants.len()).sum()
        };
        while self.settings.len() > SETTINGS_MAX || exceptions(&self.settings) > EXCEPTIONS_MAX {
            self.doubtful_ms = self.doubtful_ms.max(self.settings.remove(0).all().max());
        }
        self.latest_ms = self.cutoffs().max().max(self.doubtful_ms);
    }

    pub(super) fn cutoffs(&self) -> impl Iterator<Item = i64> + '_ {
        self.settings.iter().flat_map(Cutoffs::all)
    }

    /// Events of some name that arrived before this time may be missing, UTC milliseconds.
    pub fn latest_ms(&self) -> Option<i64> {
        self.latest_ms
    }

    /// Events with this name that arrived before this time have expired, UTC milliseconds.
    pub(super) fn kept_from_ms(&self, tenant: &str, name: &str) -> i64 {
        self.settings.iter().map(|one| one.of(tenant, name)).fold(NONE_MS, i64::max)
    }

    /// The latest of [`Self::kept_from_ms`] for any name.
    fn all_kept_from_ms(&self, tenant: &str) -> i64 {
        let of = |one: &Cutoffs| one.names.values().copied().fold(one.of_tenant(tenant), i64::max);
        self.settings.iter().map(of).fold(NONE_MS, i64::max)
    }

    /// Whether an event with this name and arrival has expired.
    pub fn is_gone(&self, tenant: &str, name: &str, arrived_ms: i64) -> bool {
        Some(arrived_ms) < self.latest_ms && arrived_ms < self.kept_from_ms(tenant, name)
    }

    /// Whether events of a tenant that arrived at this time or later may have expired.
    pub fn reaches(&self, tenant: &str, arrived_ms: i64) -> bool {
        Some(arrived_ms) < self.latest_ms && arrived_ms < self.all_kept_from_ms(tenant)
    }

    /// Events with these names, or else with any name, that arrived before this time may be
    /// missing, UTC milliseconds.
    pub(super) fn since_ms<'a>(
        &self,
        tenant: &str,
        names: Option<impl IntoIterator<Item = &'a String>>,
    ) -> Option<i64> {
        let since_ms = match names {
            Some(names) => names.into_iter().map(|name| self.kept_from_ms(tenant, name)).max(),
            None => Some(self.all_kept_from_ms(tenant)),
        };
        since_ms.filter(|since_ms| *since_ms > NONE_MS).max(self.doubtful_ms)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tallymesh_protocol::retention::Times;

    use super::*;

    const NAMES: [&str; 3] = ["a", "b", "c"];

    /// Exceptions for the first two of [`NAMES`], as names and as tenants.
    fn setting(others: u64, own: [Option<u64>; 4]) -> OwnRetention {
        let each = |own: &[Option<u64>]| {
            let times = |raw: &Option<u64>| OwnTimes { raw: *raw, ..OwnTimes::default() };
            NAMES.iter().zip(own).map(|(name, raw)| ((*name).to_owned(), times(raw))).collect()
        };
        let others = Times { raw: others, ..Times::default() };
        OwnRetention { others, metrics: each(&own[..2]), tenants: each(&own[2..]) }
    }

    fn any_setting() -> impl Strategy<Value = OwnRetention> {
        let time = || prop_oneof![0..60u64, Just(FOREVER)];
        (time(), prop::array::uniform4(prop::option::of(time())))
            .prop_map(|(others, own)| setting(others, own))
    }

    proptest! {
        #[test]
        fn exactly_the_events_that_expired_under_some_setting_are_gone(
            all in prop::collection::vec(any_setting(), 2..8),
        ) {
            let (mut earlier, end_ms) = (ExpiredEarlier::default(), |at: usize| 50 + 9 * at as i64);
            for (at, pair) in all.windows(2).enumerate() {
                earlier.change([Some(&pair[0]), Some(&pair[1])], end_ms(at), 0);
            }
            for (tenant, name) in NAMES.into_iter().flat_map(|one| NAMES.map(|name| (one, name))) {
                let cutoff = |at: usize| {
                    end_ms(at).saturating_sub_unsigned(all[at].of(tenant, name).raw).max(0)
                };
                prop_assert_eq!(
                    earlier.kept_from_ms(tenant, name).max(cutoff(all.len() - 1)),
                    (0..all.len()).map(cutoff).fold(0, i64::max)
                );
            }
        }
    }

    #[test]
    fn settings_for_which_there_is_no_room_make_all_names_incomplete_but_hide_nothing() {
        let mut earlier = ExpiredEarlier::default();
        let since_ms = |earlier: &ExpiredEarlier| earlier.since_ms("t", Some(&["buy".to_owned()]));
        for n in 0..=SETTINGS_MAX {
            assert_eq!(since_ms(&earlier), None);
            let mut own = setting(FOREVER, [None; 4]);
            own.metrics.insert(n.to_string(), OwnTimes { raw: Some(1), ..OwnTimes::default() });
            earlier.change([Some(&own), None], 100 + n as i64, 0);
        }
        assert_eq!((earlier.settings.len(), since_ms(&earlier)), (SETTINGS_MAX, Some(99)));
        assert_eq!(["buy", "1"].map(|name| earlier.is_gone("t", name, 5)), [false, true]);
    }
}
