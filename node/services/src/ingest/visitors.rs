//! Adds properties of the visitor to events that browsers send without them, if `[visitors]`
//! enables it. Country, region and city come from the IP address; device, system and browser from
//! request headers. The address and the headers themselves are not stored.
//!
//! Requests from servers are ignored, because their address and headers say nothing about the
//! people whose events they send.

mod agent;
mod geo_database;
mod proxy_detector;

use std::borrow::Cow;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::sync::Arc;

use axum::http::header::{ORIGIN, USER_AGENT};
use axum::http::{HeaderMap, HeaderName};
use parking_lot::Mutex;
use tallymesh_protocol::event::visitor::Visitor;
use tallymesh_storage::clock::Clock;

use crate::config::{self, Bots};
use crate::request::clients::{Client, named_by_proxies};
use agent::{Agent, Agents};
use geo_database::GeoDatabase;
use proxy_detector::{BrowserRequest, ProxyDetector};

/// Scripts in a page cannot set this header, and other programs have no reason to.
const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

pub struct Visitors {
    places: Option<GeoDatabase>,
    agents: Option<Agents>,
    /// Whether device, system and browser are recorded, or only bots are detected.
    tells_devices: bool,
    bots: Bots,
    proxies: Mutex<ProxyDetector>,
    clock: Arc<dyn Clock>,
}

/// The sender of a request from a browser.
#[derive(Clone, Debug)]
pub struct Sender {
    pub visitor: Arc<Visitor>,
    /// Whether the sender is a bot whose events are accepted but not counted.
    pub is_left_out: bool,
}

impl Visitors {
    /// Creates the service, or returns `None` if the configuration enables none of its features.
    pub fn new(config: &config::Visitors, clock: Arc<dyn Clock>) -> Option<Arc<Self>> {
        let places =
            (!config.places.is_empty()).then(|| GeoDatabase::open(Path::new(&config.places)));
        let agents = (config.devices || config.bots != Bots::Count).then(Agents::new);
        (places.is_some() || agents.is_some()).then(|| {
            let proxies = Mutex::new(ProxyDetector::default());
            Arc::new(Self {
                places,
                agents,
                tells_devices: config.devices,
                bots: config.bots,
                proxies,
                clock,
            })
        })
    }

    /// The sender of a request with events. `None` if it does not come from a browser.
    pub fn of(&self, client: &Client, headers: &HeaderMap) -> Option<Sender> {
        if !headers.contains_key(ORIGIN) && !headers.contains_key(FETCH_SITE) {
            return None;
        }
        let agent = self.agents.as_ref().and_then(|agents| agents.of(headers));
        let mut visitor = match &self.places {
            Some(places) => {
                self.observe(client, headers);
                client.address().map(|address| places.of(address)).unwrap_or_default()
            }
            None => Visitor::default(),
        };
        if let Some(agent) = agent {
            self.describe(&mut visitor, agent);
        }
        let is_left_out = self.bots == Bots::LeaveOut && visitor.is_bot == Some(true);
        Some(Sender { visitor: Arc::new(visitor), is_left_out })
    }

    fn describe(&self, visitor: &mut Visitor, agent: Agent) {
        visitor.is_bot = Some(agent.is_bot);
        visitor.is_marked = agent.is_bot && self.bots == Bots::Mark;
        if self.tells_devices {
            visitor.device_type = agent.device_type.map(Cow::Borrowed);
            visitor.os = agent.os.map(Cow::Borrowed);
            visitor.browser = agent.browser.map(Cow::Borrowed);
        }
    }

    fn observe(&self, client: &Client, headers: &HeaderMap) {
        let Some(address) = client.address() else { return };
        let mut agent = DefaultHasher::new();
        headers.get(USER_AGENT).hash(&mut agent);
        let is_proxied = named_by_proxies(headers).is_some_and(|named| named != address);
        self.proxies.lock().observe(
            self.clock.monotonic(),
            BrowserRequest { address, is_proxied, agent: agent.finish() },
        );
    }

    /// Reloads the geolocation database. It can be about 100 MB in size, so this blocks for a
    /// while.
    pub fn reload_places(&self) {
        if let Some(places) = &self.places {
            places.reload();
        }
    }

    /// Whether the geolocation database has changed since it was read.
    pub fn places_changed(&self) -> bool {
        self.places.as_ref().is_some_and(GeoDatabase::has_changed)
    }

    /// Warnings for operators. `now_ms` is UTC milliseconds.
    pub fn warnings(&self, now_ms: i64) -> Vec<String> {
        let Some(places) = &self.places else { return Vec::new() };
        places.warning(now_ms).into_iter().chain(self.proxies.lock().finding()).collect()
    }

    /// Logs once that visitors seem to be hidden behind a proxy.
    pub fn log_new_finding(&self) {
        if let Some(finding) = self.proxies.lock().new_finding() {
            tracing::warn!(detail = finding, "visitors seem to be behind a proxy");
        }
    }
}
