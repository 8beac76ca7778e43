//! Records how many shards count each hot event (an event name that is too frequent for one shard).
//! This number is the event's width. The cluster first plans a new width; it takes effect once
//! every shard has agreed.

use std::collections::BTreeMap;
use std::sync::Arc;

use tallymesh_protocol::cardinality::MetricBudget;
use tallymesh_protocol::hot::{HotEvents, PlannedWidths, Width};
use tallymesh_protocol::limits::HOT_EVENTS_MAX;

use super::MetaState;

pub(super) fn is_none(hot: &Arc<HotEvents>) -> bool {
    hot.is_empty()
}

impl MetaState {
    /// Returns the configured widths (numbers of shards that count an event) that are not in effect
    /// yet, by event name.
    pub fn asked_widths(&self) -> BTreeMap<String, u16> {
        let asked = self.intake.hot_events.shards.iter();
        let asked = asked.map(|(event, shards)| (event, (*shards).min(self.width_max())));
        asked
            .filter(|(event, shards)| *shards > self.hot.newest(event))
            .map(|(event, shards)| (event.clone(), shards))
            .collect()
    }

    /// The latest timestamp that an event accepted so far may have, UTC milliseconds.
    pub fn latest_said_ms(&self, now_ms: i64) -> i64 {
        let tolerance = i64::try_from(self.intake.future_tolerance_ms).unwrap_or(i64::MAX);
        now_ms.saturating_add(tolerance).max(self.future_until_ms.unwrap_or(i64::MIN))
    }

    /// Returns the maximum number of shards that can count one event. Widths are powers of two, so
    /// this is the shard count rounded down to a power of two. The rounding only matters for
    /// clusters in tests.
    fn width_max(&self) -> u16 {
        let shards = self.placement.len().max(1);
        1 << shards.ilog2()
    }

    /// Applies the configured widths from the beginning of time, since nothing has been counted
    /// yet.
    pub(super) fn widen_from_the_start(&mut self) {
        self.hot = Arc::new(HotEvents::from_the_start(&self.asked_widths()));
        self.widen_budgets();
    }

    /// # Errors
    /// Returns why the plan was refused.
    pub(super) fn widen(
        &mut self,
        settings_version: u64,
        shards: BTreeMap<String, u16>,
        from_ms: i64,
        agree_by_ms: i64,
    ) -> Result<(), String> {
        if settings_version != self.settings_version {
            return Err(format!(
                "the settings are at version {}, not {settings_version}: plan again",
                self.settings_version
            ));
        }
        if self.hot.planned.is_some() {
            return Err("the shards have not agreed to the last change yet".to_owned());
        }
        let fits = |(event, shards): (&String, &u16)| {
            shards.is_power_of_two()
                && *shards <= self.width_max()
                && *shards > self.hot.newest(event)
        };
        if shards.is_empty() || !shards.iter().all(fits) {
            return Err("a width is a power of two, more than before and at most the number of \
                        shards"
                .to_owned());
        }
        let new = shards.keys().filter(|event| !self.hot.widths.contains_key(*event)).count();
        if self.hot.widths.len() + new > HOT_EVENTS_MAX {
            return Err(format!(
                "{HOT_EVENTS_MAX} event names are hot already, which is the limit"
            ));
        }
        let Some(settings) = &mut self.settings else {
            return Err("there is no cluster yet".to_owned());
        };
        settings.definitions_version += 1;
        let definitions_version = settings.definitions_version;
        Arc::make_mut(&mut self.hot).planned =
            Some(PlannedWidths { shards, from_ms, agree_by_ms, definitions_version });
        self.widen_budgets();
        Ok(())
    }

    /// Ends the planned change of widths (numbers of shards that count an event). The change takes
    /// effect if the shards agreed (`agreed_ms`), and is dropped otherwise.
    ///
    /// # Errors
    /// Fails if the change is no longer planned, or the shards agreed too late.
    pub(super) fn widened(
        &mut self,
        definitions_version: u64,
        agreed_ms: Option<i64>,
    ) -> Result<(), String> {
        let planned = self
            .hot
            .planned
            .as_ref()
            .filter(|planned| planned.definitions_version == definitions_version);
        let Some(planned) = planned.cloned() else {
            return Err("the outcome of this change was decided already".to_owned());
        };
        if agreed_ms.is_some_and(|agreed_ms| agreed_ms > planned.agree_by_ms) {
            return Err("the shards agreed too late".to_owned());
        }
        let hot = Arc::make_mut(&mut self.hot);
        hot.planned = None;
        if agreed_ms.is_some() {
            for (event, shards) in planned.shards {
                hot.widths
                    .entry(event)
                    .or_default()
                    .push(Width { shards, from_ms: planned.from_ms });
            }
        }
        Ok(())
    }

    /// Gives each shard that counts a hot event the full key budget for that event name. The
    /// budgets of other names are divided among the shards.
    pub(super) fn widen_budgets(&mut self) {
        let Some(budget) =
            self.settings.as_mut().and_then(|settings| settings.cardinality.as_mut())
        else {
            return;
        };
        let planned = self.hot.planned.iter().flat_map(|planned| planned.shards.keys());
        for event in self.hot.widths.keys().chain(planned) {
            let own = *budget.metrics.get(event).unwrap_or(&budget.per_metric);
            budget.metrics.insert(event.clone(), MetricBudget { event: own.defined, ..own });
        }
    }

    /// If the future tolerance shrinks, records the latest timestamp that the old tolerance
    /// allowed.
    pub(super) fn note_future(&mut self, tolerance_ms: u64, at_ms: i64) {
        if tolerance_ms < self.intake.future_tolerance_ms {
            self.future_until_ms = Some(self.latest_said_ms(at_ms));
        }
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::cardinality::CardinalityBudget;
    use tallymesh_protocol::hot::HotSettings;
    use tallymesh_protocol::shard_settings::ShardSettings;

    use super::super::settings::{IntakeSettings, SettingsChange};
    use super::super::{MetaCommand, Placement};
    use super::*;

    fn state(asked: &[(&str, u16)]) -> MetaState {
        let shards = asked.iter().map(|(event, shards)| ((*event).to_owned(), *shards)).collect();
        let intake = IntakeSettings {
            hot_events: Arc::new(HotSettings { shards, ..HotSettings::default() }),
            ..IntakeSettings::default()
        };
        let cardinality = Some(intake.cardinality.part(8));
        let settings = ShardSettings {
            definitions_version: 1,
            cardinality,
            ..tallymesh_storage::shard::initial_settings()
        };
        MetaState {
            placement: vec![Placement::default(); 8],
            settings: Some(settings),
            intake,
            ..MetaState::default()
        }
    }

    fn widen(state: &mut MetaState, event: &str, shards: u16) -> Result<(), String> {
        let shards = BTreeMap::from([(event.to_owned(), shards)]);
        state.apply(MetaCommand::Widen {
            settings_version: state.settings_version,
            shards,
            from_ms: 900,
            agree_by_ms: 50,
        })
    }

    #[test]
    fn width_takes_effect_once_all_shards_agree_and_only_grows() {
        let mut state = state(&[("view", 4)]);
        assert_eq!(state.asked_widths(), BTreeMap::from([("view".to_owned(), 4)]));
        for shards in [0, 1, 3, 16] {
            assert!(widen(&mut state, "view", shards).is_err(), "{shards}");
        }
        widen(&mut state, "view", 4).expect("planned");
        assert_eq!((state.definitions_version(), state.hot.newest("view")), (2, 1));
        assert!(widen(&mut state, "other", 2).is_err(), "one after the other");
        let agreed = |definitions_version, agreed_ms| MetaCommand::Widened {
            definitions_version,
            agreed_ms,
        };
        assert!(state.apply(agreed(1, Some(10))).is_err(), "of another plan");
        assert!(state.apply(agreed(2, Some(51))).is_err(), "too late");
        state.apply(agreed(2, Some(50))).expect("in time");
        assert!(state.apply(agreed(2, None)).is_err(), "it is decided");
        assert_eq!(
            (state.hot.at("view", 899), state.hot.at("view", 900), state.asked_widths().len()),
            (1, 4, 0)
        );
        assert!(widen(&mut state, "view", 2).is_err());

        widen(&mut state, "view", 8).expect("planned");
        state.apply(agreed(3, None)).expect("nothing comes of it");
        assert_eq!((state.hot.newest("view"), state.hot.planned.is_none()), (4, true));
        let saved = serde_json::to_string(&state).expect("json");
        assert_eq!(serde_json::from_str::<MetaState>(&saved).expect("reads"), state);
    }

    #[test]
    fn hot_event_has_its_full_key_budget_on_each_shard() {
        let mut state = state(&[]);
        let of_view = |state: &MetaState| {
            let budget = state
                .settings
                .as_ref()
                .and_then(|settings| settings.cardinality.clone())
                .expect("a budget");
            budget.of(tallymesh_protocol::key::MetricKind::Default, "view")
        };
        let whole = state.intake.cardinality.keys_per_metric;
        assert!(of_view(&state) < whole);
        widen(&mut state, "view", 2).expect("planned");
        assert_eq!(of_view(&state), whole);
        let cardinality =
            CardinalityBudget { keys_per_metric: 7_000, ..state.intake.cardinality.clone() };
        let shards = state
            .settings
            .clone()
            .map(|settings| ShardSettings { cardinality: Some(cardinality.part(8)), ..settings });
        state
            .apply(MetaCommand::Set(SettingsChange { shards, ..SettingsChange::default() }))
            .expect("set");
        assert_eq!(of_view(&state), 7_000);
    }

    #[test]
    fn lower_future_tolerance_still_covers_accepted_timestamps() {
        let mut state = state(&[]);
        assert_eq!(state.latest_said_ms(1_000), 3_601_000);
        let intake = IntakeSettings { future_tolerance_ms: 1_000, ..IntakeSettings::default() };
        state
            .apply(MetaCommand::Set(SettingsChange {
                at_ms: 5_000,
                intake: Some(intake),
                ..SettingsChange::default()
            }))
            .expect("set");
        assert_eq!(
            (state.latest_said_ms(6_000), state.latest_said_ms(4_000_000)),
            (3_605_000, 4_001_000)
        );
        let stale = MetaCommand::Widen {
            settings_version: 0,
            shards: BTreeMap::from([("a".to_owned(), 2)]),
            from_ms: 0,
            agree_by_ms: 0,
        };
        assert!(state.apply(stale).is_err(), "reckoned by other settings");
    }
}
