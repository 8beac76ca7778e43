//! The delivery status of alert messages.

use tallymesh_cluster::meta::MetaState;
use tallymesh_cluster::meta::alerts::{CHANNELS, Sent};
use tallymesh_protocol::alert::{Incident, Message};

/// Status of the latest message about an incident to a channel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// Not delivered yet. `said` is the error of the last attempt.
    Waiting {
        since_ms: i64,
        said: Option<String>,
    },
    Taken {
        at_ms: i64,
    },
    /// Delivery was abandoned. Contains the last error.
    Refused {
        at_ms: i64,
        said: String,
    },
}

/// Returns the delivery status of the newest message about an incident to a channel. `None` if it
/// is not known: the message was sent too long ago, or by an earlier build.
pub fn of(state: &MetaState, tenant: &str, incident: &str, channel: &str) -> Option<Delivery> {
    let number = |id: &String| Message::number(id, incident, channel);
    let mut waiting = state
        .alerts
        .outbox()
        .iter()
        .filter(|(id, intent)| intent.tenant.as_str() == tenant && number(id).is_some());
    if let Some((_, intent)) = waiting.next() {
        return Some(Delivery::Waiting { since_ms: intent.at_ms, said: intent.failed.clone() });
    }
    let (_, sent) = state
        .alerts
        .results(tenant)
        .filter_map(|(id, sent)| Some((number(id)?, sent)))
        .max_by_key(|(number, _)| *number)?;
    Some(match &sent.failure {
        None => Delivery::Taken { at_ms: sent.at_ms },
        Some(said) => Delivery::Refused { at_ms: sent.at_ms, said: said.clone() },
    })
}

/// Whether a refused message should be sent again, because the channel's settings have changed
/// since.
pub fn is_untold(state: &MetaState, tenant: &str, incident: &Incident, channel: &str) -> bool {
    // If the result was forgotten, the channel's last one stands in, unless that is older.
    let told_ms = incident.told.as_ref().map_or(i64::MAX, |told| told.at_ms);
    let last = state.alerts.sent(tenant, channel).filter(|last| last.at_ms >= told_ms);
    let at_ms = match (of(state, tenant, &incident.id, channel), last) {
        (Some(Delivery::Refused { at_ms, .. }), _) => at_ms,
        (None, Some(Sent { at_ms, failure: Some(_) })) => *at_ms,
        _ => return false,
    };
    state
        .documents
        .get(tenant, CHANNELS, channel)
        .is_some_and(|document| document.newest.at_ms > at_ms)
}
