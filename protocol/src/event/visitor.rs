//! What is known about the sender of a request from a browser, beyond the content of its events:
//! the location, from the IP address, and the device, from the user agent. The address itself is
//! not stored.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use crate::definition::FieldRef;
use crate::event::Event;

/// The device type given to bots, if marking of bots is enabled.
pub const BOT: &str = "bot";
/// Name of the property that labels the events of an import.
pub const IMPORT_LABEL: &str = "import_label";
const PROPERTIES: [&str; 6] = ["region", "city", "os", "browser", "bot", IMPORT_LABEL];

type Known = Option<Cow<'static, str>>;

/// Data about the sender of one request. Values in the event itself take precedence.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Visitor {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub country_code: Known,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Known,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub city: Known,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device_type: Known,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub os: Known,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub browser: Known,
    /// Label of the import that the request belongs to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub import_label: Known,
    /// Whether the visitor is a bot. `None` if this was not checked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_bot: Option<bool>,
    /// Whether the device type is set to [`BOT`] whatever the events say, because a page that a bot
    /// loads still reports `desktop`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_marked: bool,
}

impl Visitor {
    /// The default dimensions of an event from this visitor, in key order.
    pub fn dimensions<'e>(&'e self, event: &'e Event<'_>) -> [Option<&'e str>; 3] {
        let [source, device, country] = event.default_dimensions();
        [source, self.device(device), country.or(self.country_code.as_deref())]
    }

    /// The event with missing fields filled in.
    pub fn completed<'e>(&self, event: &Event<'e>) -> Event<'e> {
        let [_, device, country] =
            self.dimensions(event).map(|text| text.map(|text| Cow::Owned(text.to_owned())));
        Event { device_type: device, country_code: country, ..event.clone() }
    }

    fn device<'e>(&'e self, said: Option<&'e str>) -> Option<&'e str> {
        if self.is_marked { Some(BOT) } else { said.or(self.device_type.as_deref()) }
    }

    /// The value of a field for an event from this visitor. `said` is the event's own value.
    pub(crate) fn complete<'e>(
        &'e self,
        event: &Event<'_>,
        field: &FieldRef,
        said: Option<Cow<'e, str>>,
    ) -> Option<Cow<'e, str>> {
        if self.is_marked && *field == FieldRef::DeviceType {
            return Some(Cow::Borrowed(BOT));
        }
        said.or_else(|| self.known(event, field).map(Cow::Borrowed))
    }

    fn known(&self, event: &Event<'_>, field: &FieldRef) -> Option<&str> {
        let known = match field {
            FieldRef::DeviceType => &self.device_type,
            FieldRef::CountryCode => &self.country_code,
            FieldRef::Property(name) => return self.property(event, name),
            _ => return None,
        };
        known.as_deref()
    }

    fn property(&self, event: &Event<'_>, name: &str) -> Option<&str> {
        // If the event names a different country, the visitor's region and city do not apply.
        let is_there = || event.country_code.is_none() || event.country_code == self.country_code;
        let known = match name {
            "region" if is_there() => &self.region,
            "city" if is_there() => &self.city,
            "os" => &self.os,
            "browser" => &self.browser,
            IMPORT_LABEL => &self.import_label,
            "bot" => return self.is_bot.map(|is_bot| if is_bot { "true" } else { "false" }),
            _ => return None,
        };
        known.as_deref()
    }

    /// Data about the visitor that metrics can read as properties of the event.
    pub(crate) fn properties(
        &self,
        event: &Event<'_>,
    ) -> impl Iterator<Item = (&'static str, &str)> {
        PROPERTIES.into_iter().filter_map(|name| Some((name, self.property(event, name)?)))
    }
}
