//! Broadcasts accepted events to clients that watch them arrive, as with `tallymesh tail`. While
//! nobody watches, this costs one atomic read for each request.
//!
//! A slow watcher never delays ingest. It loses the oldest events and is told how many. The buffer
//! is limited by the number of events and the size of each.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tallymesh_cluster::meta::tenants::is_within_share;
use tallymesh_protocol::definition::FieldRef;
use tallymesh_protocol::event::Event;
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::rfc3339;
use tallymesh_protocol::weight::{Weight, events_of};
use tokio::sync::broadcast;

/// Maximum size of the `properties` of a streamed event, in bytes. Larger ones are omitted, and the
/// event is marked accordingly.
pub const TAIL_PROPERTIES_BYTES_MAX: usize = 4_096;

/// One accepted event, ready to send.
#[derive(Clone, Debug, PartialEq)]
pub struct TailEvent {
    /// The event as a JSON object.
    pub json: Bytes,
    event: String,
    user_id: Option<String>,
    anonymous_id: Option<String>,
    session_id: Option<String>,
    source: Option<String>,
    device_type: Option<String>,
    country_code: Option<String>,
}

/// The fields that filters can use.
pub const TAIL_FIELDS: [&str; 7] =
    ["event", "source", "device_type", "country_code", "user_id", "anonymous_id", "session_id"];

/// What a watcher receives.
#[derive(Clone, Debug, PartialEq)]
pub enum Watched {
    Event(Arc<TailEvent>),
    /// The number of events that were lost because the watcher was slow.
    Missed(u64),
    /// The node is shutting down.
    Closed,
}

/// Handle to the broadcast. Clones share it.
#[derive(Clone, Debug)]
pub struct TailHub {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    /// One channel for each watched tenant, so that a busy tenant does not displace the events of
    /// others.
    channels: Mutex<HashMap<Tenant, broadcast::Sender<Arc<TailEvent>>>>,
    watchers: AtomicUsize,
    watchers_max: usize,
    buffer_events: usize,
}

/// Receives the events of one tenant. Unsubscribes on drop.
#[derive(Debug)]
pub struct Watcher {
    receiver: broadcast::Receiver<Arc<TailEvent>>,
    tenant: Tenant,
    shared: Arc<Shared>,
}

impl TailHub {
    /// Creates a hub. `buffer_events` is the buffer size for each watched tenant.
    pub fn new(buffer_events: usize, watchers_max: usize) -> Self {
        let shared = Shared {
            channels: Mutex::default(),
            watchers: AtomicUsize::new(0),
            watchers_max,
            buffer_events: buffer_events.max(1),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Whether anybody watches the tenant's events.
    pub fn is_watched(&self, tenant: &Tenant) -> bool {
        self.shared.watchers.load(Ordering::Relaxed) > 0
            && self.shared.channels.lock().contains_key(tenant)
    }

    /// Subscribes to a tenant's events. `None` if there are too many watchers, in all or of this
    /// tenant. Operators may use all places.
    pub fn watch(&self, tenant: Tenant) -> Option<Watcher> {
        let shared = &self.shared;
        let mut channels = shared.channels.lock();
        let free = shared.watchers_max - shared.watchers.load(Ordering::Relaxed);
        let held = channels.get(&tenant).map_or(0, broadcast::Sender::receiver_count);
        if !is_within_share(if tenant == Tenant::default() { 0 } else { held }, free) {
            return None;
        }
        shared.watchers.fetch_add(1, Ordering::Relaxed);
        let sender = channels
            .entry(tenant.clone())
            .or_insert_with(|| broadcast::channel(shared.buffer_events).0);
        Some(Watcher { receiver: sender.subscribe(), tenant, shared: shared.clone() })
    }

    pub fn publish(&self, tenant: &Tenant, events: Vec<TailEvent>) {
        if events.is_empty() {
            return;
        }
        // The last watcher has just left.
        let Some(sender) = self.shared.channels.lock().get(tenant).cloned() else { return };
        for event in events {
            // An error also means that the last watcher has left.
            let _ = sender.send(Arc::new(event));
        }
    }
}

impl Watcher {
    /// Waits for the next event, or returns how many were lost before it.
    pub async fn next(&mut self) -> Watched {
        match self.receiver.recv().await {
            Ok(event) => Watched::Event(event),
            Err(broadcast::error::RecvError::Lagged(missed)) => Watched::Missed(missed),
            Err(broadcast::error::RecvError::Closed) => Watched::Closed,
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let mut channels = self.shared.channels.lock();
        // The count still includes this watcher.
        if channels.get(&self.tenant).is_some_and(|sender| sender.receiver_count() <= 1) {
            channels.remove(&self.tenant);
        }
        self.shared.watchers.fetch_sub(1, Ordering::Relaxed);
    }
}

#[derive(serde::Serialize)]
struct Shown<'a> {
    event: &'a str,
    timestamp: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    event_id: Option<&'a str>,
    user_id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    anonymous_id: Option<&'a str>,
    session_id: Option<&'a str>,
    source: Option<&'a str>,
    device_type: Option<&'a str>,
    country_code: Option<&'a str>,
    value: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    weight: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    properties: Option<&'a serde_json::value::RawValue>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    properties_omitted: bool,
}

impl TailEvent {
    /// Prepares an event for sending to watchers. `now_ms` is used if the event has no timestamp.
    pub fn new(event: &Event<'_>, now_ms: i64) -> Self {
        let text = event.properties.filter(|p| p.len() <= TAIL_PROPERTIES_BYTES_MAX);
        let shown = Shown {
            event: &event.name,
            timestamp: rfc3339(event.timestamp_ms.unwrap_or(now_ms)),
            event_id: event.event_id.as_deref(),
            user_id: event.user_id.as_deref(),
            anonymous_id: event.anonymous_id.as_deref(),
            session_id: event.session_id.as_deref(),
            source: event.source.as_deref(),
            device_type: event.device_type.as_deref(),
            country_code: event.country_code.as_deref(),
            value: event.value,
            weight: (event.weight != Weight::default())
                .then(|| events_of(event.weight.millionths().into())),
            properties: text.and_then(|p| serde_json::from_str(p).ok()),
            properties_omitted: event.properties.is_some() && text.is_none(),
        };
        let owned = |text: &Option<std::borrow::Cow<'_, str>>| text.as_deref().map(str::to_owned);
        Self {
            json: serde_json::to_vec(&shown).unwrap_or_default().into(),
            event: event.name.to_string(),
            user_id: owned(&event.user_id),
            anonymous_id: owned(&event.anonymous_id),
            session_id: owned(&event.session_id),
            source: owned(&event.source),
            device_type: owned(&event.device_type),
            country_code: owned(&event.country_code),
        }
    }

    /// Whether the event matches all filters. A field that is not in [`TAIL_FIELDS`] counts as
    /// null.
    pub fn passes(&self, filters: &[Filter]) -> bool {
        filters.iter().all(|filter| {
            let value = match FieldRef::parse(&filter.dimension) {
                FieldRef::Event => Some(self.event.as_str()),
                FieldRef::UserId => self.user_id.as_deref(),
                FieldRef::AnonymousId => self.anonymous_id.as_deref(),
                FieldRef::SessionId => self.session_id.as_deref(),
                FieldRef::Source => self.source.as_deref(),
                FieldRef::DeviceType => self.device_type.as_deref(),
                FieldRef::CountryCode => self.country_code.as_deref(),
                FieldRef::Value
                | FieldRef::SchemaVersion
                | FieldRef::Property(_)
                | FieldRef::Profile(_) => None,
            };
            filter.matches(value)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(name: &'static str) -> Event<'static> {
        Event {
            name: name.into(),
            source: Some("web".into()),
            value: Some(2.5),
            properties: Some(r#"{"a":[1]}"#),
            ..Event::default()
        }
    }

    #[test]
    fn one_tenant_leaves_places_for_others() {
        let hub = TailHub::new(4, 8);
        let greedy = Vec::from_iter(std::iter::from_fn(|| hub.watch(Tenant::new("greedy"))));
        let operators = Vec::from_iter(std::iter::from_fn(|| hub.watch(Tenant::default())));
        assert_eq!((greedy.len(), operators.len()), (6, 2));
    }

    #[tokio::test]
    async fn slow_watcher_learns_how_many_events_it_missed() {
        let (hub, tenant) = (TailHub::new(4, 1), Tenant::default());
        assert!(!hub.is_watched(&tenant));
        let mut slow = hub.watch(tenant.clone()).expect("a place");
        assert!(hub.is_watched(&tenant) && hub.watch(tenant.clone()).is_none());
        hub.publish(&tenant, (0..10).map(|_| TailEvent::new(&event("page_view"), 0)).collect());
        assert_eq!(slow.next().await, Watched::Missed(6));
        assert!(matches!(slow.next().await, Watched::Event(_)));
        drop(slow);
        assert!(!hub.is_watched(&tenant));
    }

    #[tokio::test]
    async fn watchers_see_neither_events_nor_counts_of_other_tenants() {
        let (hub, one, other) = (TailHub::new(4, 2), Tenant::default(), Tenant::new("other"));
        let (mut first, mut second) =
            (hub.watch(one.clone()).expect("a place"), hub.watch(other.clone()).expect("a place"));
        hub.publish(&one, (0..10).map(|_| TailEvent::new(&event("page_view"), 0)).collect());
        hub.publish(&other, vec![TailEvent::new(&event("click"), 0)]);
        assert!(matches!(second.next().await, Watched::Event(seen) if seen.event == "click"));
        assert_eq!(first.next().await, Watched::Missed(6));
        drop(first);
        assert!(!hub.is_watched(&one) && hub.is_watched(&other));
    }

    #[test]
    fn an_event_shows_what_was_sent_and_leaves_out_huge_properties() {
        let shown: serde_json::Value =
            serde_json::from_slice(&TailEvent::new(&event("page_view"), 1_000).json).expect("JSON");
        assert_eq!(
            shown,
            serde_json::json!({"event": "page_view", "timestamp": "1970-01-01T00:00:01Z", "user_id": null, "session_id": null, "source": "web",
                "device_type": null, "country_code": null, "value": 2.5, "properties": {"a": [1]}})
        );
        let long = format!(r#"{{"a":"{}"}}"#, "x".repeat(TAIL_PROPERTIES_BYTES_MAX));
        let huge = Event { properties: Some(&long), ..event("page_view") };
        let shown: serde_json::Value =
            serde_json::from_slice(&TailEvent::new(&huge, 0).json).expect("JSON");
        assert_eq!(
            (&shown["properties_omitted"], shown.get("properties")),
            (&serde_json::Value::Bool(true), None)
        );
    }

    #[test]
    fn all_filters_must_hold() {
        let seen = TailEvent::new(&event("page_view"), 0);
        for (filters, passes) in [
            (vec![], true),
            (vec!["event:page_view", "source:web|api"], true),
            (vec!["event:page_view", "source:api"], false),
            (vec!["!event:page_view"], false),
            (vec!["country:"], true),
        ] {
            let filters: Vec<Filter> =
                filters.iter().map(|f| Filter::parse(f).expect("valid")).collect();
            assert_eq!(seen.passes(&filters), passes, "{filters:?}");
        }
    }
}
