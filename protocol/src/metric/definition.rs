//! Metric definitions: metrics that users define, beside the default metric of each event name.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::filter::Filter;
use crate::key::DEFAULT_DIMENSIONS;
use crate::limits::{DEFINITIONS_MAX, DIMENSIONS_MAX, EVENT_NAME_BYTES_MAX};

/// Prefix of a dimension that is read from profiles.
pub const PREFIX: &str = "user.";

/// A `[[metrics]]` section of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetricDefinition {
    pub name: String,
    /// Names of the events that the metric counts.
    pub event: Vec<String>,
    /// Event fields or property names. A field takes precedence over a property of that name.
    /// `properties.x` always means a property of the event, `user.x` one of the user's profile.
    #[serde(default)]
    pub dimensions: Vec<String>,
    /// Source of the value: `value` or `properties.<name>`.
    #[serde(default = "default_value")]
    pub value: String,
    #[serde(default)]
    pub filter: Vec<String>,
    #[serde(default)]
    pub description: String,
}

fn default_value() -> String {
    "value".to_owned()
}

/// The node address used in example commands in messages, unless the caller knows a better one.
pub const DEFAULT_URL: &str = "http://127.0.0.1:7070";

impl MetricDefinition {
    /// Returns a `curl` command that creates this definition on the node at [`DEFAULT_URL`].
    pub fn curl(&self) -> String {
        let mut body = serde_json::json!({
            "name": self.name, "event": self.event, "dimensions": self.dimensions
        });
        if self.value != default_value() {
            body["value"] = self.value.as_str().into();
        }
        if !self.filter.is_empty() {
            body["filter"] = self.filter.as_slice().into();
        }
        if !self.description.is_empty() {
            body["description"] = self.description.as_str().into();
        }
        let quoted = body.to_string().replace('\'', r"'\''");
        format!(
            "curl {DEFAULT_URL}/v1/definitions -H 'content-type: application/json' -d '{quoted}'"
        )
    }

    /// Whether two definitions are the same apart from their descriptions.
    pub fn counts_like(&self, other: &Self) -> bool {
        let Self { name, event, dimensions, value, filter, description: _ } = self;
        (name, event, dimensions, value, filter)
            == (&other.name, &other.event, &other.dimensions, &other.value, &other.filter)
    }

    /// Whether the metric uses properties of user profiles.
    pub fn uses_profiles(&self) -> bool {
        let of_filters = self
            .filter
            .iter()
            .filter_map(|text| Filter::parse(text).ok())
            .map(|filter| filter.dimension);
        self.dimensions
            .iter()
            .cloned()
            .chain(of_filters)
            .any(|name| matches!(FieldRef::parse(&name), FieldRef::Profile(_)))
    }
}

/// The part of an event that a dimension, value or filter refers to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum FieldRef {
    Event,
    Source,
    DeviceType,
    CountryCode,
    SessionId,
    UserId,
    AnonymousId,
    Value,
    SchemaVersion,
    /// A key of `properties`, or an unknown top-level field.
    Property(String),
    /// A profile property such as `user.plan`. It is read from the event under that full name if
    /// present, otherwise from the user's profile as `plan`.
    Profile(String),
}

impl FieldRef {
    pub fn parse(text: &str) -> Self {
        match text {
            "event" | "event_name" => Self::Event,
            "source" => Self::Source,
            "device_type" | "device" => Self::DeviceType,
            "country_code" | "country" => Self::CountryCode,
            "session_id" => Self::SessionId,
            "user_id" => Self::UserId,
            "anonymous_id" => Self::AnonymousId,
            "value" => Self::Value,
            "schema_version" => Self::SchemaVersion,
            of_user if of_user.strip_prefix(PREFIX).is_some_and(|name| !name.is_empty()) => {
                Self::Profile(of_user.to_owned())
            }
            other => Self::Property(other.strip_prefix("properties.").unwrap_or(other).to_owned()),
        }
    }
}

/// A checked definition, prepared for fast evaluation.
#[derive(Clone, Debug)]
pub struct CompiledDefinition {
    pub definition: MetricDefinition,
    pub dimensions: Vec<FieldRef>,
    pub value: FieldRef,
    pub filters: Vec<(FieldRef, Filter)>,
}

impl CompiledDefinition {
    /// Whether any part of it needs the event's properties.
    pub fn needs_properties(&self) -> bool {
        self.properties().next().is_some()
    }

    /// Names of the properties that it reads, possibly with duplicates.
    fn properties(&self) -> impl Iterator<Item = &str> {
        let fields =
            self.dimensions.iter().chain(self.filters.iter().map(|(f, _)| f)).chain([&self.value]);
        fields.filter_map(|f| match f {
            FieldRef::Property(name) | FieldRef::Profile(name) => Some(name.as_str()),
            _ => None,
        })
    }

    /// Names of the profile properties that it reads, with [`PREFIX`], possibly with
    /// duplicates.
    pub fn of_profiles(&self) -> impl Iterator<Item = &str> {
        let fields = self.dimensions.iter().chain(self.filters.iter().map(|(f, _)| f));
        fields.filter_map(
            |f| if let FieldRef::Profile(name) = f { Some(name.as_str()) } else { None },
        )
    }
}

/// Returns the built-in metric `feature_usage`, which every cluster has unless it defines its own
/// metric with that name. It counts the uses of each feature for a built-in query, because the
/// default metric of an event does not include the event's properties.
pub fn ready_made() -> MetricDefinition {
    MetricDefinition {
        name: "feature_usage".to_owned(),
        event: vec!["feature_used".to_owned()],
        dimensions: vec!["feature".to_owned()],
        value: "value".to_owned(),
        filter: Vec::new(),
        description: "Features used, by feature".to_owned(),
    }
}

/// All definitions by which events are counted: a tenant's own, and then the built-in one unless
/// they replace it.
pub fn with_ready_made(mut own: Vec<MetricDefinition>) -> Vec<MetricDefinition> {
    let ready_made = ready_made();
    if own.iter().all(|definition| definition.name != ready_made.name) {
        own.push(ready_made);
    }
    own
}

fn length_bit(event: &str) -> u64 {
    1 << (event.len() % 64)
}

/// All definitions of a cluster at one version.
#[derive(Clone, Debug, Default)]
pub struct DefinitionSet {
    version: u64,
    /// User-defined metrics come first, before the built-in one.
    definitions: Vec<CompiledDefinition>,
    own: usize,
    by_event: hashbrown::HashMap<String, EventPlan>,
    /// A bitmap of the lengths (modulo 64) of the event names that have definitions. Most events
    /// have no definition, and this rules them out without a lookup.
    lengths: u64,
    uses_profiles: bool,
}

/// What has to be computed for events of one name.
#[derive(Clone, Debug, Default)]
pub struct EventPlan {
    definitions: Vec<u32>,
    /// Sorted names of the properties that the definitions read.
    properties: Vec<String>,
    /// The properties that may also be read from the user's profile.
    of_profiles: Vec<String>,
}

impl EventPlan {
    pub fn properties(&self) -> &[String] {
        &self.properties
    }

    /// The properties that are read from the user's profile if the event does not have them, by
    /// their name in the event: `user.plan`.
    pub fn of_profiles(&self) -> &[String] {
        &self.of_profiles
    }
}

/// Why a definition was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("metric `{metric}`: {detail}")]
pub struct DefinitionError {
    pub metric: String,
    pub detail: String,
}

impl DefinitionSet {
    /// Checks and compiles definitions.
    ///
    /// # Errors
    /// The first definition with an invalid name, no events, too many or duplicate dimensions, an
    /// unusable value, or an invalid filter.
    pub fn compile(
        version: u64,
        definitions: Vec<MetricDefinition>,
    ) -> Result<Self, DefinitionError> {
        let mut set = Self { version, own: definitions.len(), ..Self::default() };
        for definition in with_ready_made(definitions) {
            let fail = |detail: String| DefinitionError { metric: definition.name.clone(), detail };
            let name_is_bad = |n: &str| {
                n.is_empty()
                    || n == "*"
                    || n.len() > EVENT_NAME_BYTES_MAX
                    || n.chars().any(char::is_control)
            };
            if name_is_bad(&definition.name) {
                return Err(fail(format!(
                    "the name must be 1-{EVENT_NAME_BYTES_MAX} bytes without control characters, \
                     and not `*`"
                )));
            }
            if set.definitions.len() >= DEFINITIONS_MAX && set.definitions.len() < set.own {
                return Err(fail(format!("more than {DEFINITIONS_MAX} definitions")));
            }
            if set.get(&definition.name).is_some() {
                return Err(fail("defined twice".to_owned()));
            }
            if definition.event.is_empty() || definition.event.iter().any(|e| name_is_bad(e)) {
                return Err(fail("`event` must list at least one event name".to_owned()));
            }
            if definition.dimensions.len() > DIMENSIONS_MAX {
                return Err(fail(format!(
                    "{} dimensions, at most {DIMENSIONS_MAX}",
                    definition.dimensions.len()
                )));
            }
            if let Some((i, twice)) = definition
                .dimensions
                .iter()
                .enumerate()
                .find(|(i, d)| definition.dimensions[..*i].contains(d))
            {
                return Err(fail(format!("dimension {i} `{twice}` occurs twice")));
            }
            let value = FieldRef::parse(&definition.value);
            if !matches!(value, FieldRef::Value) && !definition.value.starts_with("properties.") {
                return Err(fail(format!(
                    "`value = \"{}\"` must be \"value\" or \"properties.<name>\"",
                    definition.value
                )));
            }
            let mut filters = Vec::with_capacity(definition.filter.len());
            for text in &definition.filter {
                let filter =
                    Filter::parse(text).map_err(|e| fail(format!("filter `{text}`: {e}")))?;
                if filter.like.is_some() {
                    return Err(fail(format!(
                        "filter `{text}`: a metric can only filter by whole values, \
                         `dimension:a|b`; queries can also filter by parts of them"
                    )));
                }
                filters.push((FieldRef::parse(&filter.dimension), filter));
            }
            let dimensions = definition.dimensions.iter().map(|d| FieldRef::parse(d)).collect();
            let index = set.definitions.len() as u32;
            let mut events = definition.event.clone();
            events.sort();
            events.dedup();
            for event in events {
                set.lengths |= length_bit(&event);
                set.by_event.entry(event).or_default().definitions.push(index);
            }
            set.definitions.push(CompiledDefinition { definition, dimensions, value, filters });
        }
        for plan in set.by_event.values_mut() {
            let distinct = |names: Vec<&str>| {
                names
                    .into_iter()
                    .map(str::to_owned)
                    .collect::<BTreeSet<String>>()
                    .into_iter()
                    .collect()
            };
            let used = || plan.definitions.iter().map(|&i| &set.definitions[i as usize]);
            let (properties, of_profiles) = (
                used().flat_map(|d| d.properties()).collect(),
                used().flat_map(|d| d.of_profiles()).collect(),
            );
            (plan.properties, plan.of_profiles) = (distinct(properties), distinct(of_profiles));
            set.uses_profiles |= !plan.of_profiles.is_empty();
        }
        Ok(set)
    }

    pub fn version(&self) -> u64 {
        self.version
    }

    pub fn is_empty(&self) -> bool {
        self.definitions.is_empty()
    }

    /// Whether any definition uses properties of user profiles.
    pub fn uses_profiles(&self) -> bool {
        self.uses_profiles
    }

    /// Returns the user-defined metrics, without the built-in one.
    pub fn iter(&self) -> impl Iterator<Item = &CompiledDefinition> {
        self.definitions[..self.own].iter()
    }

    /// Returns the built-in definition, unless another definition already uses its name.
    pub fn ready_made(&self) -> Option<&CompiledDefinition> {
        self.definitions.get(self.own)
    }

    pub fn get(&self, name: &str) -> Option<&CompiledDefinition> {
        self.definitions.iter().find(|d| d.definition.name == name)
    }

    /// The definitions that count events with this name.
    pub fn of_event(&self, event: &str) -> impl Iterator<Item = &CompiledDefinition> {
        self.plan_of(event).into_iter().flat_map(|plan| self.of_plan(plan))
    }

    /// What has to be computed for events with this name. `None` if no definition counts them.
    pub fn plan_of(&self, event: &str) -> Option<&EventPlan> {
        if self.lengths & length_bit(event) == 0 { None } else { self.by_event.get(event) }
    }

    /// Returns the definitions in a plan. The plan must come from this set.
    pub fn of_plan<'s>(
        &'s self,
        plan: &'s EventPlan,
    ) -> impl Iterator<Item = &'s CompiledDefinition> + 's {
        plan.definitions.iter().map(|&i| &self.definitions[i as usize])
    }

    /// Dimension names of a metric in key order: those of its definition, or the default ones.
    pub fn dimensions_of(&self, metric: &str) -> Vec<String> {
        match self.get(metric) {
            Some(d) => d.definition.dimensions.clone(),
            None => DEFAULT_DIMENSIONS.iter().map(|d| (*d).to_owned()).collect(),
        }
    }
}
