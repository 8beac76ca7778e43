//! Rules and incidents as they appear in responses.

use std::collections::BTreeMap;

use serde::Serialize;
use tallymesh_cluster::meta::MetaState;
use tallymesh_cluster::meta::documents::Document;
use tallymesh_node_services::alerts::delivery::{self, Delivery};
use tallymesh_node_services::alerts::{RULES, channels, metrics, rule, silences, standing};
use tallymesh_protocol::alert::{
    Affected, Cause, Group, Incident, Rule, Silence, Standing, Suspect,
};
use tallymesh_protocol::time::rfc3339;
use utoipa::ToSchema;

use crate::App;
use crate::caller::Caller;

/// State of an alert rule. `ok`: the condition is not met. `pending`: the condition is met, but has
/// not held long enough yet. `firing`: an incident is open. `silenced`: an incident is open, but
/// notifications are suppressed. `unknown`: the value cannot be determined, or there is not enough
/// history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = AlertState)]
pub enum State {
    Ok,
    /// The condition holds, but not for long enough yet.
    Pending,
    Firing,
    /// There is an incident, but nobody is notified.
    Silenced,
    /// The numbers are unknown, or there is not enough history to compare with.
    Unknown,
}

/// An alert rule with its state.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = Alert)]
pub struct Alert {
    /// Name of the rule.
    pub name: String,
    /// Version of the rule, incremented on every change. Send it as `version` with an update to
    /// avoid overwriting a concurrent change.
    pub version: u64,
    /// When the rule was last changed.
    #[schema(format = DateTime)]
    pub changed: String,
    /// Id of the key that last changed the rule. Null if no key was required.
    #[schema(required)]
    pub by: Option<String>,
    /// The rule.
    pub rule: Rule,
    /// Its state.
    pub state: State,
    /// When the rule became pending, firing or unknown. Null if it is `ok`.
    #[schema(required, format = DateTime)]
    pub since: Option<String>,
    /// When there will be enough history to evaluate the rule. Null if there is already enough, or
    /// if the time is unknown.
    #[schema(required, format = DateTime)]
    pub judged_from: Option<String>,
    /// Why the state is unknown, and which channels are missing or failed to accept the last
    /// message.
    pub troubles: Vec<String>,
    /// The open incident. Null if there is none.
    #[schema(required)]
    pub incident: Option<ShownIncident>,
}

/// An incident.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = Incident)]
pub struct ShownIncident {
    /// Id of the incident.
    pub id: String,
    /// Name of the rule.
    pub rule: String,
    /// Names of the metrics that the rule monitors.
    pub metrics: Vec<String>,
    /// When it began.
    #[schema(format = DateTime)]
    pub from: String,
    /// When it ended. Null while it is open.
    #[schema(required, format = DateTime)]
    pub to: Option<String>,
    /// Whether the incident is open but notifications are currently suppressed.
    pub silenced: bool,
    /// The affected groups.
    pub groups: Vec<ShownGroup>,
    /// Number of additional groups that are not listed.
    pub more: u32,
    /// Names of the channels that were due to be notified. Empty if the incident was silenced or
    /// predates the rule.
    pub told: Vec<String>,
    /// Delivery result of the last message to each channel in `told`.
    pub deliveries: Vec<ShownDelivery>,
    /// The result of the cause analysis. Null if none has been run.
    #[schema(required)]
    pub cause: Option<ShownCause>,
}

/// Delivery state of a message. `waiting`: it will be sent or retried. `taken`: the channel
/// accepted it. `refused`: the channel refused it or was unreachable for six hours. `forgotten`:
/// the message is too old for its outcome to be known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = DeliveryState)]
pub enum DeliveryState {
    /// It will be sent, or tried again.
    Waiting,
    /// The channel accepted it.
    Taken,
    /// The channel refused it, or could not be reached for six hours. If the channel is changed
    /// while the incident is open, it is notified again.
    Refused,
    /// That was too long ago to be known.
    Forgotten,
}

/// The result of notifying a channel.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = Delivery)]
pub struct ShownDelivery {
    /// Name of the channel.
    pub channel: String,
    /// State of the message.
    pub state: DeliveryState,
    /// When the message was accepted or refused, or when it started waiting. Null if unknown.
    #[schema(required, format = DateTime)]
    pub at: Option<String>,
    /// The channel's response, if it did not accept the message.
    #[schema(required)]
    pub answer: Option<String>,
}

/// What the events of an incident have in common.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = IncidentCause)]
pub struct ShownCause {
    /// When the analysis was run.
    #[schema(format = DateTime)]
    pub at: String,
    /// Values that changed differently from the rest, most significant first. Empty if all values
    /// changed in the same way.
    pub suspects: Vec<ShownSuspect>,
    /// Names of the properties that were compared.
    pub looked: Vec<String>,
}

/// A value that changed differently from the rest.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = Suspect)]
pub struct ShownSuspect {
    /// Name of the property.
    pub dimension: String,
    /// The value. Null represents events without the property.
    #[schema(required)]
    pub value: Option<String>,
    /// When the change began, which may be long before the alert fired.
    #[schema(format = DateTime)]
    pub since: String,
    /// Number of events with this value since the change began.
    pub now: f64,
    /// Number of events expected if this value had changed like the rest.
    pub expected: f64,
}

impl From<&Cause> for ShownCause {
    fn from(cause: &Cause) -> Self {
        let suspect = |suspect: &Suspect| ShownSuspect {
            dimension: suspect.dimension.clone(),
            value: suspect.value.clone(),
            since: rfc3339(suspect.since_ms),
            now: suspect.now,
            expected: suspect.expected.round(),
        };
        Self {
            at: rfc3339(cause.at_ms),
            suspects: cause.suspects.iter().map(suspect).collect(),
            looked: cause.looked.clone(),
        }
    }
}

fn delivery_of(state: &MetaState, tenant: &str, incident: &str, channel: &str) -> ShownDelivery {
    let (state, at_ms, answer) = match delivery::of(state, tenant, incident, channel) {
        None => (DeliveryState::Forgotten, None, None),
        Some(Delivery::Waiting { since_ms, said }) => {
            (DeliveryState::Waiting, Some(since_ms), said)
        }
        Some(Delivery::Taken { at_ms }) => (DeliveryState::Taken, Some(at_ms), None),
        Some(Delivery::Refused { at_ms, said }) => {
            (DeliveryState::Refused, Some(at_ms), Some(said))
        }
    };
    ShownDelivery { channel: channel.to_owned(), state, at: at_ms.map(rfc3339), answer }
}

/// A group that an incident affects.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = IncidentGroup)]
pub struct ShownGroup {
    /// Value of each dimension. Empty without `group_by`.
    pub group: BTreeMap<String, Option<String>>,
    /// When the condition was first met.
    #[schema(format = DateTime)]
    pub from: String,
    /// When the condition stopped being met. Null if it is still met.
    #[schema(required, format = DateTime)]
    pub to: Option<String>,
    /// The worst value. Null if there is none.
    #[schema(required)]
    pub value: Option<f64>,
    /// The expected value at the time of the worst value, if the rule detects changes. Null
    /// otherwise.
    #[schema(required)]
    pub expected: Option<f64>,
    /// Human-readable summary of this group's values.
    pub says: String,
}

/// All rules of a tenant, except those that only a newer build understands.
pub fn all(app: &App, caller: &Caller) -> Vec<Alert> {
    let agreed = app.router.agreed();
    let (state, tenant, now_ms) = (agreed.state(), caller.tenant.as_str(), app.now_ms());
    let silences = silences(state, tenant);
    state
        .documents
        .of(tenant, RULES)
        .filter_map(|(name, document)| Alert::new(state, tenant, name, document, &silences, now_ms))
        .collect()
}

impl ShownIncident {
    pub fn new(name: &str, rule: &Rule, incident: &Incident) -> Self {
        let group = |affected: &Affected| ShownGroup {
            group: affected.group.clone(),
            from: rfc3339(affected.from_ms),
            to: affected.to_ms.map(rfc3339),
            value: affected.value,
            expected: affected.expected,
            says: incident
                .unknown
                .as_ref()
                .map_or_else(|| rule.says(affected), |why| format!("it cannot be judged: {why}")),
        };
        Self {
            id: incident.id.clone(),
            rule: name.to_owned(),
            metrics: metrics(rule),
            from: rfc3339(incident.from_ms),
            to: incident.to_ms.map(rfc3339),
            silenced: false,
            groups: incident.groups.iter().map(group).collect(),
            more: incident.more,
            told: incident.told.as_ref().map(|told| told.to.clone()).unwrap_or_default(),
            deliveries: Vec::new(),
            cause: incident.cause.as_ref().map(Into::into),
        }
    }

    /// Adds the results of notifying channels.
    pub fn delivered(self, state: &MetaState, tenant: &str) -> Self {
        let deliveries =
            self.told.iter().map(|channel| delivery_of(state, tenant, &self.id, channel)).collect();
        Self { deliveries, ..self }
    }
}

/// Whether an incident is open, and all its groups are silenced.
pub fn is_silenced(incident: &Incident, is_silent: impl Fn(&Group) -> bool) -> bool {
    incident.to_ms.is_none()
        && incident
            .groups
            .iter()
            .filter(|affected| affected.to_ms.is_none())
            .all(|affected| is_silent(&affected.group))
}

impl Alert {
    fn new(
        state: &MetaState,
        tenant: &str,
        name: &str,
        document: &Document,
        silences: &[(String, Silence)],
        now_ms: i64,
    ) -> Option<Self> {
        let rule = rule(document).ok()?;
        let (_, standing) = standing(state, tenant, name);
        let is_silent =
            |group: &Group| silences.iter().any(|(_, silence)| silence.covers(name, group, now_ms));
        let (of, since_ms) = state_of(&standing, is_silent);
        let silenced = of == State::Silenced;
        let unjudged = standing.unjudged.iter().map(|unjudged| {
            let yet = if unjudged.is_young { " yet" } else { "" };
            format!("it cannot be judged{yet}: {}", unjudged.why)
        });
        let judged_from_ms = standing.unjudged.as_ref().and_then(|unjudged| unjudged.until_ms);
        let of_channels = rule.to.iter().filter_map(|channel| {
            if !channels(state, tenant).any(|known| known == channel) {
                return Some(format!("there is no channel `{channel}`: nobody is told there"));
            }
            let failure = state.alerts.sent(tenant, channel)?.failure.as_ref()?;
            Some(format!(
                "the channel `{channel}` failed to deliver the last notification: {failure}"
            ))
        });
        Some(Self {
            name: name.to_owned(),
            version: document.newest.version,
            changed: rfc3339(document.newest.at_ms),
            by: document.newest.by.clone(),
            state: of,
            since: since_ms.map(rfc3339),
            judged_from: judged_from_ms.map(rfc3339),
            troubles: unjudged.chain(of_channels).collect(),
            incident: standing.open.as_ref().map(|incident| ShownIncident {
                silenced,
                ..ShownIncident::new(name, &rule, incident).delivered(state, tenant)
            }),
            rule,
        })
    }
}

fn state_of(standing: &Standing, is_silent: impl Fn(&Group) -> bool) -> (State, Option<i64>) {
    let Standing { unjudged, open, pending_since_ms, .. } = standing;
    if let Some(incident) = open {
        let state = match (is_silenced(incident, is_silent), &incident.unknown) {
            (true, _) => State::Silenced,
            (false, Some(_)) => State::Unknown,
            (false, None) => State::Firing,
        };
        return (state, Some(incident.from_ms));
    }
    match (unjudged, pending_since_ms) {
        (Some(unjudged), _) => (State::Unknown, Some(unjudged.since_ms)),
        (None, Some(since_ms)) => (State::Pending, Some(*since_ms)),
        (None, None) => (State::Ok, None),
    }
}
