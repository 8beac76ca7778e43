//! Formats an event as a readable line, or as a CSV record.

use std::collections::BTreeMap;

use serde_json::Value;
use serde_json::value::RawValue;
use tallymesh_protocol::query::answer::{csv_field, no_formula};
use tallymesh_protocol::time::rfc3339;

use crate::output::printable;

const DIM: &str = "\x1b[2m";
const BOLD: &str = "\x1b[1m";
const RED: &str = "\x1b[31m";
const GREEN: &str = "\x1b[32m";
const RESET: &str = "\x1b[0m";

/// How much of an event's id and properties is shown, in characters.
#[derive(Clone, Copy)]
pub struct Widths {
    identity: usize,
    properties: usize,
}

impl Widths {
    /// For events that scroll by.
    pub const GLANCE: Self = Self { identity: 12, properties: 100 };
    pub const WHOLE: Self = Self { identity: usize::MAX, properties: usize::MAX };
}

/// The columns of CSV output.
const COLUMNS: [&str; 12] = [
    "timestamp",
    "event",
    "event_id",
    "user_id",
    "anonymous_id",
    "session_id",
    "source",
    "device_type",
    "country_code",
    "value",
    "weight",
    "properties",
];

pub fn csv_header() -> String {
    format!("{}\r\n", COLUMNS.join(","))
}

/// Formats an event as a CSV record (RFC 4180). Null and missing fields are empty, and properties
/// are JSON. Texts are escaped so that spreadsheets do not run them as formulas.
pub fn as_csv(json: &str) -> String {
    let event = members(json);
    let fields = COLUMNS.map(|column| match event.get(column).map(|value| value.get()) {
        None | Some("null") => String::new(),
        Some(number) if number.parse::<f64>().is_ok() => number.to_owned(),
        Some(other) => csv_field(&no_formula(&plain(other))).into_owned(),
    });
    format!("{}\r\n", fields.join(","))
}

/// The members of a JSON object as they are written, because a [`Value`] rounds long numbers.
fn members(json: &str) -> BTreeMap<String, &RawValue> {
    serde_json::from_str(json).unwrap_or_default()
}

/// Formats an event as one line, with colours on a terminal. Control characters are removed, so
/// that events cannot manipulate the terminal.
pub fn for_people(json: &str, widths: Widths, with_colour: bool) -> String {
    let Ok(event) = serde_json::from_str::<Value>(json) else {
        return printable(json);
    };
    let text = |names: &[&str]| names.iter().find_map(|n| event[*n].as_str()).map(printable);
    let time = match &event["timestamp"] {
        Value::Number(n) => n.as_i64().map(rfc3339),
        other => other.as_str().map(printable),
    };
    let name = text(&["event", "event_name"]).unwrap_or_default();
    let place = ["source", "device_type", "country_code"]
        .map(|f| text(&[f]).unwrap_or_else(|| "–".to_owned()))
        .join(" ");
    let who = text(&["user_id", "anonymous_id"])
        .or_else(|| text(&["session_id"]).map(|id| format!("session:{id}")))
        .map_or_else(|| "–".to_owned(), |id| shortened(&id, widths.identity));
    let value = event["value"].as_f64().map(|v| format!(" value={v}")).unwrap_or_default();
    let properties = members(members(json).get("properties").map_or("", |object| object.get()));
    let properties: String = properties
        .iter()
        .map(|(name, value)| printable(&format!(" {name}={}", plain(value.get()))))
        .collect();
    let properties = shortened(&properties, widths.properties);
    let [dim, bold, reset] = if with_colour { [DIM, colour_of(&name), RESET] } else { [""; 3] };
    let time = time.unwrap_or_default();
    format!(
        "{dim}{time:<24}{reset}  {bold}{name:<18}{reset}  {place:<22}  \
         {who:<12}{value}{dim}{properties}{reset}"
    )
}

/// Whether an event name has a word that begins with `error` or `exception`, as `$exception` and
/// `PaymentError` do, but not `terror`.
pub fn is_error(name: &str) -> bool {
    let mut words = name.split(|c: char| !c.is_ascii_alphabetic()).map(str::to_ascii_lowercase);
    name.contains("Error")
        || name.contains("Exception")
        || words.any(|word| word.starts_with("error") || word.starts_with("exception"))
}

fn colour_of(name: &str) -> &'static str {
    if is_error(name) || name.contains("fail") {
        RED
    } else if name.contains("purchase") || name.contains("signup") {
        GREEN
    } else {
        BOLD
    }
}

fn shortened(text: &str, chars_max: usize) -> String {
    if text.chars().count() <= chars_max {
        return text.to_owned();
    }
    text.chars().take(chars_max - 1).chain(['…']).collect()
}

/// The text of a JSON string, or any other JSON as it is.
fn plain(json: &str) -> String {
    serde_json::from_str(json).unwrap_or_else(|_| json.to_owned())
}

/// The number of skipped events, from a frame of kind `lagged`.
pub fn skipped_events(data: &str) -> String {
    let number = serde_json::from_str::<Value>(data).ok().and_then(|v| match v {
        Value::Object(map) => map.values().find_map(Value::as_u64),
        other => other.as_u64(),
    });
    number.map_or_else(|| "some".to_owned(), |n| n.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn for_people(json: &str, with_colour: bool) -> String {
        super::for_people(json, Widths::GLANCE, with_colour)
    }

    #[test]
    fn errors_are_recognised_by_a_word_of_their_name() {
        let errors = ["error_occurred", "Error", "HTTPError", "$exception", "JS ERROR"];
        assert!(errors.into_iter().all(is_error) && !is_error("mirror_terror_movie"));
    }

    #[test]
    fn a_list_of_events_has_whole_ids_and_properties() {
        let (id, url) = ("ada.lovelace@example.com", "x".repeat(200));
        let event = format!(r#"{{"event":"a","user_id":"{id}","properties":{{"url":"{url}"}}}}"#);
        let line = super::for_people(&event, Widths::WHOLE, false);
        assert!(line.ends_with(&format!("{id} url={url}")), "{line}");
    }

    #[test]
    fn long_numbers_keep_their_digits() {
        let id = "123456789012345678901234567890";
        let event = format!(r#"{{"event":"a","value":-1.5,"properties":{{"id":{id}}}}}"#);
        assert_eq!(as_csv(&event), format!(",a,,,,,,,,-1.5,,\"{{\"\"id\"\":{id}}}\"\r\n"));
        assert!(for_people(&event, false).ends_with(&format!(" id={id}")));
    }

    #[test]
    fn an_event_is_one_line() {
        let line = for_people(
            r#"{"event":"purchase","timestamp":"2026-01-01T12:00:00Z","source":"web","country_code":"US","user_id":"u_1","value":19,"properties":{"plan":"team"}}"#,
            false,
        );
        assert_eq!(
            line,
            "2026-01-01T12:00:00Z      purchase            web – US                u_1          \
             value=19 plan=team"
        );
        assert!(for_people(r#"{"event":"error_occurred"}"#, true).contains(RED));
        assert!(
            for_people(r#"{"event":"a","session_id":"0123456789abcdef"}"#, false)
                .ends_with("session:012…")
        );
    }

    #[test]
    fn an_event_is_one_record_of_csv() {
        let record = as_csv(
            r#"{"event":"a,b","timestamp":"2026-01-01T12:00:00Z","user_id":null,"value":1.5,"properties":{"plan":"te\"am"}}"#,
        );
        assert_eq!(
            record,
            "2026-01-01T12:00:00Z,\"a,b\",,,,,,,,1.5,,\"{\"\"plan\"\":\"\"te\\\"\"am\"\"}\"\r\n"
        );
        assert_eq!(record.matches(',').count() - 1, csv_header().matches(',').count());
        assert!(as_csv(r#"{"event":"=1+1","value":-5}"#).starts_with(",'=1+1,,,,,,,,-5,"));
    }

    #[test]
    fn an_event_cannot_steer_the_terminal() {
        let line =
            for_people("{\"event\":\"a\\u001b[2J\",\"properties\":{\"\\u0007\":\"x\\ny\"}}", false);
        assert!(!line.chars().any(char::is_control), "{line:?}");
        assert!(!for_people("not json \u{1b}[2J", false).chars().any(char::is_control));
    }

    #[test]
    fn the_number_skipped_is_read_in_any_shape() {
        assert_eq!(
            [skipped_events("{\"missed\":12}"), skipped_events("7"), skipped_events("?")],
            ["12", "7", "some"]
        );
    }
}
