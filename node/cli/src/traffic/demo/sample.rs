//! An event of the sample traffic, and its JSON.

use std::io::Write;

use serde::Serialize;

/// The properties of an event; missing ones are left out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Properties {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub page: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub referrer: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub feature: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub button: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub query: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plan: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mail_domain: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load_ms: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duration_s: Option<u32>,
}

/// A compact event without heap allocations, because most events of a session are kept in memory
/// until their minute comes.
#[derive(Clone, Debug, PartialEq)]
pub struct SampleEvent {
    pub timestamp_ms: i64,
    pub session: u128,
    /// Position in the session. Together with `session`, it identifies the event.
    pub step: u16,
    pub name: &'static str,
    pub user: Option<u64>,
    pub source: &'static str,
    pub device: &'static str,
    pub country: &'static str,
    pub value: Option<f64>,
    pub properties: Properties,
}

impl SampleEvent {
    pub fn event_id(&self) -> String {
        format!("{:032x}-{:03x}", self.session, self.step)
    }

    /// Appends the event as a line of NDJSON.
    pub fn write_ndjson(&self, out: &mut Vec<u8>) {
        self.write_ndjson_from(self.source, out);
    }

    /// Like `write_ndjson`, but with a different source, which may be any text.
    pub fn write_ndjson_from(&self, source: &str, out: &mut Vec<u8>) {
        // Writing to a `Vec` cannot fail. All texts except the source are constants, and those
        // outside of `properties` need no escaping.
        let _ = write!(
            out,
            "{{\"event_id\":\"{:032x}-{:03x}\",\"event\":\"{}\",\"timestamp\":{},\"session_id\":\"\
             {:032x}\",\"user_id\":",
            self.session, self.step, self.name, self.timestamp_ms, self.session
        );
        let _ = match self.user {
            Some(user) => write!(out, "\"u_{user:06}\""),
            None => write!(out, "null"),
        };
        out.extend_from_slice(b",\"source\":");
        let _ = serde_json::to_writer(&mut *out, source);
        let _ = write!(
            out,
            ",\"device_type\":\"{}\",\"country_code\":\"{}\"",
            self.device, self.country
        );
        if let Some(value) = self.value {
            let _ = write!(out, ",\"value\":{value}");
        }
        if self.properties != Properties::default() {
            out.extend_from_slice(b",\"properties\":");
            let _ = serde_json::to_writer(&mut *out, &self.properties);
        }
        out.extend_from_slice(b"}\n");
    }
}
