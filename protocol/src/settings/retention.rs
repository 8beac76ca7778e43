//! Retention overrides: individual metrics and tenants can have a different retention from
//! everything else.
//!
//! Shards keep all data for the longest of these times, and use log entries
//! ([`crate::history::Move::Expire`]) to delete data with a shorter retention. Queries are planned
//! with the retention of their metric.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::shard_settings::ShardSettings;
use crate::completeness::{DeletedFrom, WholeSince};
use crate::time::Grain;

/// The retention value that means "keep forever".
pub const FOREVER: u64 = u64::MAX;
/// Maximum number of [`OwnWhole::pairs`]. Beyond it, answers err towards incomplete.
const PAIRS_MAX: usize = 4_000;

/// Retention periods in milliseconds. Windows expire by event time, raw events by arrival time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Times {
    pub minute: u64,
    pub hour: u64,
    pub day: u64,
    pub raw: u64,
}

/// Like `Times`, but each value is optional.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnTimes {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub minute: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hour: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub day: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raw: Option<u64>,
}

impl OwnTimes {
    /// Returns these values, with missing ones taken from `other`.
    fn or(&self, other: &Self) -> Self {
        Self {
            minute: self.minute.or(other.minute),
            hour: self.hour.or(other.hour),
            day: self.day.or(other.day),
            raw: self.raw.or(other.raw),
        }
    }
}

fn limited(kept_ms: u64) -> Option<u64> {
    (kept_ms != FOREVER).then_some(kept_ms)
}

impl Times {
    pub fn of(settings: &ShardSettings) -> Self {
        let ms = |kept_ms: Option<u64>| kept_ms.unwrap_or(FOREVER);
        Self {
            minute: ms(settings.retention_minute_ms),
            hour: ms(settings.retention_hour_ms),
            day: ms(settings.retention_day_ms),
            raw: ms(settings.retention_raw_ms),
        }
    }

    /// Returns `settings` with these retention periods applied.
    pub fn put_into(&self, settings: ShardSettings) -> ShardSettings {
        ShardSettings {
            retention_minute_ms: limited(self.minute),
            retention_hour_ms: limited(self.hour),
            retention_day_ms: limited(self.day),
            retention_raw_ms: limited(self.raw),
            ..settings
        }
    }

    /// Applies overrides. Values that are not overridden are adjusted so that finer windows are
    /// never kept longer than coarser ones.
    #[must_use]
    pub fn with(&self, own: &OwnTimes) -> Self {
        let (minute, hour) = (own.minute.unwrap_or(0), own.hour.unwrap_or(0));
        let day = own.day.unwrap_or(self.day.max(hour).max(minute));
        let hour = own.hour.unwrap_or(self.hour.max(minute)).min(day);
        Self {
            minute: own.minute.unwrap_or(self.minute).min(hour),
            hour,
            day,
            raw: own.raw.unwrap_or(self.raw),
        }
    }

    fn each(&self, other: &Self, of: fn(u64, u64) -> u64) -> Self {
        Self {
            minute: of(self.minute, other.minute),
            hour: of(self.hour, other.hour),
            day: of(self.day, other.day),
            raw: of(self.raw, other.raw),
        }
    }

    /// Returns the retention of a grain. `None` means forever.
    pub fn of_grain(&self, grain: Grain) -> Option<u64> {
        limited(match grain {
            Grain::Minute => self.minute,
            Grain::Hour => self.hour,
            Grain::Day => self.day,
        })
    }
}

/// All retention settings of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnRetention {
    /// The general retention.
    pub others: Times,
    /// Overrides by metric name, for all tenants.
    pub metrics: BTreeMap<String, OwnTimes>,
    /// Overrides by tenant. Overrides for a metric take precedence over these.
    pub tenants: BTreeMap<String, OwnTimes>,
}

impl OwnRetention {
    /// Whether there are no overrides.
    pub fn is_none(&self) -> bool {
        self.metrics.is_empty() && self.tenants.is_empty()
    }

    pub fn of(&self, tenant: &str, metric: &str) -> Times {
        let nothing = OwnTimes::default();
        let of_tenant = self.tenants.get(tenant).unwrap_or(&nothing);
        self.others.with(&self.metrics.get(metric).unwrap_or(&nothing).or(of_tenant))
    }

    /// The shortest retention of any metric of a tenant.
    pub fn least_of(&self, tenant: &str) -> Times {
        // No metric has an empty name, so this gives the tenant's retention without a metric
        // override.
        let others = self.of(tenant, "");
        self.metrics
            .keys()
            .map(|metric| self.of(tenant, metric))
            .fold(others, |least, times| least.each(&times, u64::min))
    }

    /// All retention times of raw events, in milliseconds.
    pub fn raw_times(&self) -> impl Iterator<Item = u64> {
        self.metrics
            .values()
            .chain(self.tenants.values())
            .filter_map(|own| own.raw)
            .chain([self.others.raw])
    }

    /// Whether some raw events expire before the shards drop their files, which happens after the
    /// longest retention. With an override that is longer, this is true of all other events.
    pub fn has_shorter_raw(&self) -> bool {
        self.raw_times().min() < self.raw_times().max()
    }

    /// Returns the longest retention over the general setting and all overrides.
    pub fn longest(&self) -> Times {
        let own =
            self.metrics.values().chain(self.tenants.values()).map(|own| self.others.with(own));
        own.fold(self.others, |longest, times| longest.each(&times, u64::max))
    }
}

/// For each metric and tenant that ever had a retention override, the times since which its data is
/// complete. They are recorded because raising a retention does not bring deleted data back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnWhole {
    metrics: BTreeMap<String, WholeSince>,
    tenants: BTreeMap<String, WholeSince>,
    /// By tenant and metric, the times that are not the later of theirs. A metric's override can
    /// lift a tenant's shorter one, and a tenant's can have kept what others have lost.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pairs: BTreeMap<String, BTreeMap<String, WholeSince>>,
}

impl OwnWhole {
    pub fn is_none(&self) -> bool {
        self.metrics.is_empty() && self.tenants.is_empty()
    }

    /// The metrics that ever had an override.
    pub fn metrics(&self) -> impl Iterator<Item = &String> {
        self.metrics.keys()
    }

    /// Records a change of the overrides at `now_ms`. `others` are the times from which data
    /// without an override has been complete so far; `settings` are the settings of any one shard.
    /// `with_pairs` is false while some member's build does not record them.
    pub fn change(
        &mut self,
        [before, after]: [&OwnRetention; 2],
        others: WholeSince,
        settings: &ShardSettings,
        now_ms: i64,
        with_pairs: bool,
    ) {
        let known = self.clone();
        let changed = |tenant: &str, metric: &str| {
            let settings_of =
                |own: &OwnRetention| own.of(tenant, metric).put_into(settings.clone());
            let whole = known.of(others, tenant, metric);
            whole.changed(&settings_of(before), &settings_of(after), now_ms)
        };
        let metrics = known.metrics.keys().chain(before.metrics.keys()).chain(after.metrics.keys());
        let tenants = known.tenants.keys().chain(before.tenants.keys()).chain(after.tenants.keys());
        self.metrics = metrics.map(|name| (name.clone(), changed("", name))).collect();
        self.tenants = tenants.map(|name| (name.clone(), changed(name, ""))).collect();
        self.pairs.clear();
        if !with_pairs && known.pairs.is_empty() {
            return;
        }
        let mut room = PAIRS_MAX;
        for (tenant, of_tenant) in &mut self.tenants {
            for (metric, of_metric) in &self.metrics {
                let (exact, later) = (changed(tenant, metric), of_tenant.and(of_metric));
                if exact != later && room > 0 {
                    room -= 1;
                    self.pairs.entry(tenant.clone()).or_default().insert(metric.clone(), exact);
                } else if later.and(&exact) != later {
                    *of_tenant = of_tenant.and(&exact);
                }
            }
        }
    }

    /// The latest times of any metric or tenant.
    pub fn latest(&self) -> WholeSince {
        let pairs = self.pairs.values().flat_map(BTreeMap::values);
        let all = self.metrics.values().chain(self.tenants.values()).chain(pairs);
        all.fold(WholeSince::ALWAYS, WholeSince::and)
    }

    /// Forgets the times before which no window has been deleted.
    pub fn confirm(&mut self, deleted: DeletedFrom) {
        let pairs = self.pairs.values_mut().flat_map(BTreeMap::values_mut);
        for since in self.metrics.values_mut().chain(self.tenants.values_mut()).chain(pairs) {
            *since = since.confirmed_by(deleted);
        }
    }

    fn of(&self, others: WholeSince, tenant: &str, metric: &str) -> WholeSince {
        if let Some(exact) = self.pairs.get(tenant).and_then(|metrics| metrics.get(metric)) {
            return *exact;
        }
        match (self.metrics.get(metric), self.tenants.get(tenant)) {
            (None, None) => others,
            (Some(own), None) | (None, Some(own)) => *own,
            (Some(one), Some(other)) => one.and(other),
        }
    }
}

/// Returns the retention of a metric's windows, or with `*` that of all metrics of a tenant.
/// `others` are the times from which data without an override is complete, and `evicted` the times
/// before which data was deleted for lack of space.
pub fn retention_of(
    own: &OwnRetention,
    whole: &OwnWhole,
    others: WholeSince,
    evicted: &WholeSince,
    tenant: &str,
    metric: &str,
) -> Retention {
    let (times, since) = if metric == "*" {
        let each = whole.metrics().map(|metric| whole.of(others, tenant, metric));
        let all = each.fold(whole.of(others, tenant, ""), |since, own| since.and(&own));
        (own.least_of(tenant), all)
    } else {
        (own.of(tenant, metric), whole.of(others, tenant, metric))
    };
    let since = since.and(evicted);
    let ms = |grain: Grain| times.of_grain(grain);
    Retention {
        minute_ms: ms(Grain::Minute),
        hour_ms: ms(Grain::Hour),
        day_ms: ms(Grain::Day),
        whole_since: since,
        events: times.raw > 0,
    }
}

/// How long windows of each grain are kept, in milliseconds of event time. `None` means forever.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    pub minute_ms: Option<u64>,
    pub hour_ms: Option<u64>,
    pub day_ms: Option<u64>,
    /// Times from which windows are complete, after an earlier, shorter retention.
    pub whole_since: WholeSince,
    /// Whether raw events are stored too, for queries that windows cannot answer.
    pub events: bool,
}

impl Retention {
    pub fn of(settings: &ShardSettings, whole_since: WholeSince) -> Self {
        Self {
            minute_ms: settings.retention_minute_ms,
            hour_ms: settings.retention_hour_ms,
            day_ms: settings.retention_day_ms,
            whole_since,
            events: settings.keeps_raw(),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const DAY: u64 = 86_400_000;

    fn times(minute: u64, hour: u64, day: u64) -> Times {
        Times { minute: minute * DAY, hour: hour * DAY, day: day * DAY, raw: 30 * DAY }
    }

    fn own(metric: &str, times: OwnTimes) -> OwnRetention {
        OwnRetention {
            others: self::times(90, 700, 2_000),
            metrics: BTreeMap::from([(metric.to_owned(), times)]),
            ..OwnRetention::default()
        }
    }

    #[test]
    fn unset_retentions_are_inherited_and_finer_windows_are_never_kept_longer() {
        let others = times(90, 700, 2_000);
        let with = |minute: Option<u64>, day: Option<u64>| {
            others.with(&OwnTimes {
                minute: minute.map(|days| days * DAY),
                day: day.map(|days| days * DAY),
                ..OwnTimes::default()
            })
        };
        assert_eq!(with(None, Some(30)), times(30, 30, 30), "nothing is kept longer than days");
        assert_eq!(
            with(Some(3_000), None),
            times(3_000, 3_000, 3_000),
            "what minutes are kept for, hours are as well"
        );
        assert_eq!(with(Some(7), None), times(7, 700, 2_000));
    }

    #[test]
    fn retention_of_a_metric_overrides_its_tenant_and_shards_keep_the_longest() {
        let mut own = own("debug", OwnTimes { minute: Some(7 * DAY), ..OwnTimes::default() });
        own.tenants.insert(
            "acme".to_owned(),
            OwnTimes { minute: Some(FOREVER), raw: Some(0), ..OwnTimes::default() },
        );
        assert_eq!(own.of("acme", "debug"), Times { raw: 0, ..times(7, 700, 2_000) });
        assert_eq!((own.of("acme", "buy").minute, own.of("other", "buy")), (FOREVER, own.others));
        assert_eq!((own.longest().minute, own.longest().raw), (FOREVER, 30 * DAY));
        assert_eq!(
            (own.least_of("acme").minute, own.least_of("acme").raw, own.least_of("other").raw),
            (7 * DAY, 0, 30 * DAY)
        );
    }

    fn plain() -> ShardSettings {
        ShardSettings {
            lateness_ms: 0,
            dedup_horizon_ms: 0,
            retention_minute_ms: None,
            retention_hour_ms: None,
            retention_day_ms: None,
            retention_raw_ms: None,
            journeys: None,
            definitions_version: 1,
            definitions: Vec::new(),
            cardinality: None,
            last_by_value: false,
            records_earliest: false,
            id_aging: Default::default(),
        }
    }

    proptest! {
        #[test]
        fn each_metric_of_each_tenant_is_whole_since_its_own_last_raise(
            steps in vec((0..5, 0..2usize, any::<[Option<u8>; 3]>()), 0..12)
        ) {
            let (tenants, metrics) = (["a", "b", "c"], ["x", "y", "z"]);
            let mut own = OwnRetention { others: times(20, 80, 160), ..OwnRetention::default() };
            let (mut whole, mut others) = (OwnWhole::default(), WholeSince::ALWAYS);
            let mut expected = [[WholeSince::ALWAYS; 3]; 3];
            for (step, (kind, at, days)) in (30..).zip(steps) {
                let (before, now_ms) = (own.clone(), (10 * step * DAY) as i64);
                let [minute, hour, day] = days.map(|days| Some(u64::from(days?) * DAY));
                let new = OwnTimes { minute, hour, day, raw: None };
                match kind {
                    0 => own.others = own.others.with(&new),
                    1 => _ = own.metrics.insert(metrics[at].to_owned(), new),
                    2 => _ = own.tenants.insert(tenants[at].to_owned(), new),
                    3 => _ = own.metrics.remove(metrics[at]),
                    _ => _ = own.tenants.remove(tenants[at]),
                }
                let changed = |since: WholeSince, tenant, metric| {
                    let of = |own: &OwnRetention| own.of(tenant, metric).put_into(plain());
                    since.changed(&of(&before), &of(&own), now_ms)
                };
                whole.change([&before, &own], others, &plain(), now_ms, true);
                others = changed(others, "", "");
                for (tenant, row) in tenants.into_iter().zip(&mut expected) {
                    let found = |metric| {
                        retention_of(&own, &whole, others, &WholeSince::ALWAYS, tenant, metric)
                            .whole_since
                    };
                    for (metric, since) in metrics.into_iter().zip(&mut *row) {
                        *since = changed(*since, tenant, metric);
                        prop_assert_eq!(found(metric), *since, "{}, {}", tenant, metric);
                    }
                    prop_assert_eq!(found("*"), row[0].and(&row[1]).and(&row[2]));
                }
            }
        }
    }

    #[test]
    fn with_too_many_pairs_nothing_deleted_is_taken_for_whole() {
        let all = |days: u64| {
            let own = OwnTimes { day: Some(days * DAY), ..OwnTimes::default() };
            BTreeMap::from_iter((0..70).map(|name| (name.to_string(), own)))
        };
        let before =
            OwnRetention { others: times(9, 9, 900), tenants: all(30), ..OwnRetention::default() };
        let (after, mut whole) =
            (OwnRetention { metrics: all(900), ..before.clone() }, OwnWhole::default());
        whole.change([&before, &after], WholeSince::ALWAYS, &plain(), (100 * DAY) as i64, true);
        assert_eq!(whole.pairs.values().map(BTreeMap::len).sum::<usize>(), PAIRS_MAX);
        for (tenant, metric) in after.tenants.keys().zip(after.metrics.keys()) {
            assert_eq!(
                whole.of(WholeSince::ALWAYS, tenant, metric).day_ms,
                Some((70 * DAY) as i64)
            );
        }
    }

    #[test]
    fn data_deleted_by_a_shorter_retention_is_missing_only_for_that_metric() {
        let (none, short) = (
            OwnRetention { others: times(90, 700, 2_000), ..OwnRetention::default() },
            own("debug", OwnTimes { minute: Some(7 * DAY), ..OwnTimes::default() }),
        );
        let mut whole = OwnWhole::default();
        let day = |day: u64| (day * DAY) as i64;
        whole.change([&none, &short], WholeSince::ALWAYS, &plain(), day(1_000), true);
        whole.change([&short, &none], WholeSince::ALWAYS, &plain(), day(1_100), true);
        let since = |metric: &str| {
            retention_of(&none, &whole, WholeSince::ALWAYS, &WholeSince::ALWAYS, "default", metric)
                .whole_since
                .minute_ms
        };
        assert_eq!(
            [since("debug"), since("buy"), since("*")],
            [Some(day(1_093)), None, Some(day(1_093))]
        );
        let evicted = WholeSince::ALWAYS.after_eviction(Grain::Minute, day(1_095));
        let buy = retention_of(&none, &whole, WholeSince::ALWAYS, &evicted, "default", "buy");
        assert_eq!((buy.whole_since.minute_ms, buy.minute_ms), (Some(day(1_095)), Some(90 * DAY)));
    }
}
