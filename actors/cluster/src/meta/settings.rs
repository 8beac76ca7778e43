//! Cluster-wide settings that an operator may change at runtime.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::cardinality::CardinalityBudget;
use tallymesh_protocol::completeness::DeletedFrom;
use tallymesh_protocol::hot::HotSettings;
use tallymesh_protocol::log_format::{
    FORMAT_JOURNEYS, FORMAT_OWN_RETENTION, FORMAT_RAW, FORMAT_SHARES,
};
use tallymesh_protocol::retention::{OwnRetention, Times};
use tallymesh_protocol::sampling::Sampling;
use tallymesh_protocol::shard_settings::{JourneySettings, ShardSettings};

use super::MetaState;

/// Maximum number of copies of a shard.
pub const COPIES_MAX: u8 = 7;
/// Number of copies under `auto`, once the cluster has at least this many members.
const COPIES_AUTO: u8 = 3;

/// The configured number of copies of every shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Copies {
    /// Depends on the number of members; see [`MetaState::copies`].
    #[default]
    Auto,
    Fixed(u8),
}

/// Settings that nodes apply when events arrive. No shard's state depends on them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IntakeSettings {
    /// How far ahead of the cluster's time an event may be, in milliseconds.
    pub future_tolerance_ms: u64,
    /// The cardinality budget of the whole cluster; each shard's share is in the shard settings.
    pub cardinality: CardinalityBudget,
    /// Which events are sampled.
    #[serde(default, skip_serializing_if = "keeps_all")]
    pub sampling: Arc<Sampling>,
    /// Settings for hot events, whose counting is spread over several shards.
    #[serde(default, skip_serializing_if = "is_left_alone")]
    pub hot_events: Arc<HotSettings>,
    /// Retention of individual metrics and tenants. Shards keep all data for the longest of these
    /// periods.
    #[serde(default, skip_serializing_if = "keeps_alike")]
    pub retention: Arc<OwnRetention>,
}

fn keeps_alike(retention: &Arc<OwnRetention>) -> bool {
    retention.is_none()
}

fn is_left_alone(hot_events: &Arc<HotSettings>) -> bool {
    **hot_events == HotSettings::default()
}

fn keeps_all(sampling: &Arc<Sampling>) -> bool {
    sampling.is_empty()
}

impl Default for IntakeSettings {
    fn default() -> Self {
        let cardinality = CardinalityBudget {
            keys_per_metric: 100_000,
            keys: 1_000_000,
            event_names: 2_000,
            metrics: Default::default(),
        };
        Self {
            future_tolerance_ms: 3_600_000,
            cardinality,
            sampling: Arc::default(),
            hot_events: Arc::default(),
            retention: Arc::default(),
        }
    }
}

/// A change of the settings; `None` leaves a value as it is. The proposer has validated the values
/// together: the rules belong to the configuration and may differ between builds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsChange {
    /// If set, the change is refused unless the settings are still at this version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_version: Option<u64>,
    /// The proposer's clock, in UTC milliseconds. It determines which data the old retention has
    /// already dropped.
    #[serde(default)]
    pub at_ms: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<Copies>,
    /// The shard settings, except for the definitions, which have a command of their own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shards: Option<ShardSettings>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub intake: Option<IntakeSettings>,
}

impl SettingsChange {
    /// Creates a change that only sets the number of copies.
    pub fn copies(copies: Copies) -> Self {
        Self { replication: Some(copies), ..Self::default() }
    }
}

impl MetaState {
    /// Names of settings in a node's configuration that differ from the cluster's.
    pub fn drift_of(&self, mine: &ShardSettings, intake: &IntakeSettings) -> Vec<String> {
        let Some(theirs) = &self.settings else { return Vec::new() };
        let differ = [
            ("windows.lateness", mine.lateness_ms != theirs.lateness_ms),
            ("dedup.horizon", mine.dedup_horizon_ms != theirs.dedup_horizon_ms),
            (
                "ingest.future_tolerance",
                intake.future_tolerance_ms != self.intake.future_tolerance_ms,
            ),
            ("retention.minute", mine.retention_minute_ms != theirs.retention_minute_ms),
            ("retention.hour", mine.retention_hour_ms != theirs.retention_hour_ms),
            ("retention.day", mine.retention_day_ms != theirs.retention_day_ms),
            ("retention.raw", mine.retention_raw_ms != theirs.retention_raw_ms),
            ("retention.journeys", mine.retention_journeys_ms() != theirs.retention_journeys_ms()),
            ("cardinality", intake.cardinality != self.intake.cardinality),
            ("sampling", intake.sampling != self.intake.sampling),
            ("hot_events", intake.hot_events != self.intake.hot_events),
            ("retention", intake.retention != self.intake.retention),
            // The cluster may have more metrics: those that were defined at runtime.
            (
                "metrics",
                mine.definitions.iter().any(|definition| !theirs.definitions.contains(definition)),
            ),
        ];
        differ
            .into_iter()
            .filter(|(_, differs)| *differs)
            .map(|(name, _)| name.to_owned())
            .collect()
    }

    /// Returns the number of copies that every shard should have now. Under `auto` it becomes three
    /// when the third member joins. With fewer members it stays unchanged: with two copies a write
    /// needs both nodes, so a second node would only add a way to fail; and removing a node must
    /// not remove copies elsewhere.
    pub fn copies(&self) -> u8 {
        match self.asked_copies {
            Copies::Fixed(copies) => copies,
            Copies::Auto if self.present().count() >= usize::from(COPIES_AUTO) => COPIES_AUTO,
            Copies::Auto => self
                .placement
                .iter()
                .map(|placement| placement.replicas.len())
                .max()
                .unwrap_or(1)
                .max(1) as u8,
        }
    }

    /// Whether shards stay on their nodes until a third member joins. They are copied at that
    /// point, so moving them now would be pointless.
    pub fn awaits_members(&self) -> bool {
        self.asked_copies == Copies::Auto && self.present().count() < usize::from(COPIES_AUTO)
    }

    /// Returns the retention of all metrics, including the general one for metrics without their
    /// own.
    pub fn own_retention(&self) -> OwnRetention {
        let own = OwnRetention::clone(&self.intake.retention);
        match &self.settings {
            Some(settings) if own.is_none() => OwnRetention { others: Times::of(settings), ..own },
            _ => own,
        }
    }

    /// Records which data the previous retention may have dropped.
    fn keep_whole(&mut self, before: &OwnRetention, at_ms: i64) {
        let after = self.own_retention();
        let Some(settings) = self.settings.as_ref().filter(|_| *before != after) else { return };
        let others = self.whole_since;
        // Only the retention times matter here.
        let plain = ShardSettings { definitions: Vec::new(), ..settings.clone() };
        let with_pairs = self.all_read(FORMAT_SHARES);
        self.own_whole.change([before, &after], others, &plain, at_ms, with_pairs);
        self.whole_since = others.changed(
            &before.others.put_into(plain.clone()),
            &after.others.put_into(plain),
            at_ms,
        );
    }

    /// Keeps of the gaps that [`Self::keep_whole`] has recorded only those in which shards may have
    /// deleted windows.
    ///
    /// # Errors
    /// The settings have changed again, so that shards may have deleted more.
    pub(super) fn confirm_gaps(
        &mut self,
        settings_version: u64,
        deleted: DeletedFrom,
    ) -> Result<(), String> {
        if settings_version != self.settings_version {
            return Err("the settings have changed again".to_owned());
        }
        self.whole_since = self.whole_since.confirmed_by(deleted).and(&self.evicted);
        self.own_whole.confirm(deleted);
        Ok(())
    }

    /// # Errors
    /// Returns why the change was refused.
    pub(super) fn set(&mut self, change: SettingsChange) -> Result<(), String> {
        let SettingsChange { from_version, at_ms, replication, shards, intake } = change;
        if let Some(from) = from_version.filter(|from| *from != self.settings_version) {
            return Err(format!(
                "the settings are at version {}, not {from}: read them again",
                self.settings_version
            ));
        }
        if let Some(Copies::Fixed(copies)) = replication {
            let members = self.present().count();
            if copies == 0 || copies > COPIES_MAX {
                return Err(format!(
                    "replication = {copies}: choose 1 to {COPIES_MAX} copies, or auto"
                ));
            }
            if usize::from(copies) > members {
                let nodes =
                    if members == 1 { "is 1 node" } else { &format!("are {members} nodes") };
                return Err(format!(
                    "replication = {copies} needs {copies} nodes, because each keeps at most one \
                     copy, and there {nodes}: start more first"
                ));
            }
        }
        if shards.as_ref().is_some_and(ShardSettings::keeps_raw) && !self.all_read(FORMAT_RAW) {
            // An older build's copies would lack the raw events and differ from all others.
            return Err("retention.raw: some node runs a build without support for raw events: \
                        upgrade all nodes first"
                .to_owned());
        }
        if shards.as_ref().is_some_and(|shards| shards.journeys.is_some())
            && !self.all_read(FORMAT_JOURNEYS)
        {
            // An older build would stop at the first entry about rows.
            return Err(
                "retention.journeys: some node runs a build without journey rows: upgrade \
                        all nodes first"
                    .to_owned(),
            );
        }
        if intake.as_ref().is_some_and(|intake| !intake.retention.is_none())
            && !self.all_read(FORMAT_OWN_RETENTION)
        {
            // An older build would treat expired data as complete.
            return Err("retention: some node runs a build without retention for single metrics: \
                        upgrade all nodes first"
                .to_owned());
        }
        let before = self.own_retention();
        if let Some(wanted) = shards {
            let Some(settings) = &mut self.settings else {
                return Err("there is no cluster yet".to_owned());
            };
            let (definitions_version, definitions) =
                (settings.definitions_version, std::mem::take(&mut settings.definitions));
            let generation = settings.journeys.map_or(self.settings_version, |on| on.generation);
            let journeys =
                wanted.journeys.map(|journeys| JourneySettings { generation, ..journeys });
            let wanted = ShardSettings { journeys, definitions_version, definitions, ..wanted };
            let known = std::mem::replace(settings, wanted);
            // Update only the dedup horizon; `keep_whole` handles the rest.
            let ids = self.whole_since.changed(&known, settings, at_ms).ids_ms;
            self.whole_since.ids_ms = ids;
        }
        if let Some(intake) = intake {
            self.note_future(intake.future_tolerance_ms, at_ms);
            self.intake = intake;
        }
        self.keep_whole(&before, at_ms);
        self.widen_budgets();
        self.asked_copies = replication.unwrap_or(self.asked_copies);
        self.settings_version += 1;
        Ok(())
    }
}
