//! Prepares one line of a file for sending: finds the event's time and id, in whichever fields the
//! line has them, and adds them as the fields that the node reads.
//!
//! An event without an id gets one derived from its line, and from how many times the same line
//! occurred earlier in the file. So each line is counted once, however often the file is sent: even
//! if the file has grown, lost its first lines, was corrected in places, has different line
//! endings, or is split into requests differently.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet};

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use serde_json::value::RawValue;
use tallymesh_protocol::event::parse::{likely_time, parse_event, readable, sanitize};
use tallymesh_protocol::hash::key_hash;

use crate::client::CliError;

/// Maximum number of distinct lines without an id; each takes 9 to 18 bytes of memory.
const LINES_KNOWN_MAX: usize = 50_000_000;

/// The names under which the node finds a time.
const TIME_FIELDS: [&str; 5] =
    ["timestamp", "@timestamp", "event_time", "event_timestamp", "occurred_at"];

/// The fields that hold an event's time, id and user.
#[derive(Clone, Debug, Default)]
pub struct Fields {
    pub time: Option<String>,
    pub id: Option<String>,
    pub user: Option<String>,
    /// The label of the import.
    pub import: Option<String>,
    /// Time zone of times without an offset.
    pub zone: Option<TimeZone>,
    /// Whether events without a time are counted at the current time, even if another field looks
    /// like a time.
    pub as_of_now: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prepared {
    Ready,
    /// The time field is missing. The event would be counted at the current time, which could not
    /// be corrected later.
    WithoutTime,
}

/// Prepares the lines of a file, in order.
pub struct Lines {
    fields: Fields,
    known: KnownLines,
    /// Whether any line so far had the field that [`Fields::id`] names.
    has_seen_id: bool,
    /// Whether any line so far had a user.
    has_seen_user: bool,
    /// How many lines so far had a label other than [`Fields::import`].
    pub with_other_label: u64,
    /// How many lines so far had the field that [`Fields::user`] names.
    pub with_user_field: u64,
}

impl Lines {
    pub fn new(fields: Fields) -> Self {
        let known = KnownLines::default();
        Self {
            fields,
            known,
            has_seen_id: false,
            has_seen_user: false,
            with_other_label: 0,
            with_user_field: 0,
        }
    }

    /// How many lines so far had no id.
    pub fn known_by_text(&self) -> u64 {
        self.known.lines
    }

    /// Appends `line` to `out` in the form in which it is sent. The caller passes the line's number
    /// in its file.
    ///
    /// # Errors
    /// The time, the id or the user seems to be in a field that was not named, or there are too many lines
    /// without ids.
    pub fn make(
        &mut self,
        number: u64,
        line: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<Prepared, CliError> {
        let as_it_is = |out: &mut Vec<u8>| {
            out.extend_from_slice(line);
            Ok(Prepared::Ready)
        };
        // Anything that is not a JSON object is sent unchanged: the node rejects it and records the
        // reason.
        let Ok(text) = std::str::from_utf8(line) else { return as_it_is(out) };
        let Some(members) = text.strip_suffix('}') else { return as_it_is(out) };
        let sanitized = if parse_event(text).is_err() { sanitize(text) } else { None };
        let plain = sanitized.as_ref().map_or(text, |sanitized| &sanitized.text);
        let mut more = String::new();
        // In a CloudEvent, these attributes take precedence over our fields.
        let has = |field: &str| plain.contains(field) && member(plain, field).is_some();
        let is_cloud = has("specversion") && !has("event") && !has("event_name");
        let (time_name, id_name) =
            if is_cloud { ("time", "id") } else { ("timestamp", "event_id") };
        let usual = || std::iter::once(time_name).chain(TIME_FIELDS).find(|field| has(field));
        let time_field =
            self.fields.time.as_deref().or_else(|| self.fields.zone.as_ref().and_then(|_| usual()));
        if let Some(field) = time_field {
            match member(plain, field) {
                Some(time) => more.push_str(&format!(
                    ",\"{time_name}\":{}",
                    in_zone(time, self.fields.zone.as_ref())
                )),
                None if serde_json::from_str::<Object<'_>>(plain).is_ok() => {
                    return Ok(Prepared::WithoutTime);
                }
                None => return as_it_is(out),
            }
        }
        if let Some(field) = &self.fields.id {
            if let Some(id) = member(plain, field) {
                more.push_str(&format!(",\"{id_name}\":{id}"));
                self.has_seen_id = true;
            } else if !self.has_seen_id
                && let Some(meant) = misnamed(plain, field)
            {
                // A second run with the right name would count every line again.
                return Err(CliError::Usage(format!(
                    "line {number} has no `{field}`: did you mean `--id-field {meant}`?"
                )));
            }
        }
        if let Some(user) = self.fields.user.as_ref().and_then(|field| member(plain, field)) {
            more.push_str(&format!(",\"user_id\":{user}"));
            self.with_user_field += 1;
        }
        if let Some(import) = self.fields.import.as_ref().filter(|_| plain.contains("import_label"))
        {
            let own = member(plain, "properties.import_label").or(member(plain, "import_label"));
            self.with_other_label +=
                u64::from(own.is_some_and(|own| own.trim_matches('"') != import));
        }
        let with_more = if more.is_empty() {
            String::new()
        } else {
            format!("{}{more}}}", plain.strip_suffix('}').unwrap_or(plain))
        };
        // Ignore an invalid value without refusing the whole event, as the node does.
        let read = readable(if more.is_empty() { plain } else { &with_more });
        let Some(event) = read.as_deref().ok().and_then(|text| parse_event(text).ok()) else {
            out.extend_from_slice(format!("{members}{more}}}").as_bytes());
            return Ok(Prepared::Ready);
        };
        if event.timestamp_ms.is_none()
            && !self.fields.as_of_now
            && let Some((field, time)) = likely_time(&event)
        {
            let time: String = time.chars().take(40).collect();
            return Err(CliError::Usage(format!(
                "line {number} has no `timestamp`, but `{field}` looks like one ({time}): add \
                 `--time-field {field}`, or `--as-of-now` to count events without a time as of now"
            )));
        }
        self.has_seen_user |= event.user_id.is_some();
        if !self.has_seen_user {
            ask_about_user(number, plain, self.fields.user.as_deref())?;
        }
        if event.event_id.is_none() {
            more.push_str(&format!(",\"event_id\":\"{}\"", self.known.id(line)?));
        }
        out.extend_from_slice(members.as_bytes());
        out.extend_from_slice(more.as_bytes());
        out.push(b'}');
        Ok(Prepared::Ready)
    }
}

/// Refuses a line without a user if it names one as other products do, or nearly as `named`. It
/// would count for nobody, and a second run would be taken for duplicates.
fn ask_about_user(number: u64, line: &str, named: Option<&str>) -> Result<(), CliError> {
    if let Some(field) = named {
        let Some(meant) = misnamed(line, field).filter(|_| field != "user_id") else {
            return Ok(());
        };
        let hint = format!("line {number} has no `{field}`: did you mean `--user-field {meant}`?");
        return if meant == field { Ok(()) } else { Err(CliError::Usage(hint)) };
    }
    // Searching is much cheaper than parsing.
    let known = [("userId", "user_id"), ("userID", "user_id"), ("distinct_id", "distinct_id")];
    let mut found = known.into_iter().filter(|(name, _)| line.contains(name));
    match found.find_map(|(_, plain)| misnamed(line, plain)) {
        None => Ok(()),
        Some(meant) => Err(CliError::Usage(format!(
            "line {number} has no `user_id`, but `{meant}` looks like one: add `--user-field \
             {meant}`, or `--user-field user_id` to count such events without a user"
        ))),
    }
}

type Object<'a> = BTreeMap<String, &'a RawValue>;

/// The JSON of a member at a path such as `properties.date`. A name that itself contains a dot
/// takes precedence. Null counts as missing.
fn member<'a>(object: &'a str, path: &str) -> Option<&'a str> {
    let members: Object<'a> = serde_json::from_str(object).ok()?;
    let found = match members.get(path) {
        Some(value) => value.get(),
        None => {
            let (first, rest) = path.split_once('.')?;
            member(members.get(first)?.get(), rest)?
        }
    };
    (found != "null" && found != "\"\"").then_some(found)
}

/// The path of another member that differs from `path` only by case, `_`, `-`, or by being a
/// property. A looser guess could name a field that is not unique, which would lose events.
fn misnamed(object: &str, path: &str) -> Option<String> {
    let plain = |path: &str| {
        path.strip_prefix("properties.").unwrap_or(path).replace(['_', '-'], "").to_lowercase()
    };
    let names = |object: &str| {
        Some(Vec::from_iter(serde_json::from_str::<Object<'_>>(object).ok()?.into_keys()))
    };
    let properties = member(object, "properties").and_then(names).into_iter().flatten();
    let mut all =
        names(object)?.into_iter().chain(properties.map(|name| format!("properties.{name}")));
    all.find(|other| plain(other) == plain(path) && member(object, other).is_some())
}

/// Returns a time as JSON. If it has no UTC offset and `zone` is given, adds the offset of that
/// zone.
fn in_zone<'a>(time: &'a str, zone: Option<&TimeZone>) -> Cow<'a, str> {
    let moment = |zone: &TimeZone| {
        let text: String = serde_json::from_str(time).ok()?;
        let clock = text.get(10..)?;
        let has_offset =
            clock.contains(['+', '-']) || clock.ends_with(|c: char| c.is_ascii_alphabetic());
        let local: DateTime =
            text.trim_ascii().replacen(',', ".", 1).parse().ok().filter(|_| !has_offset)?;
        Some(Cow::Owned(format!("\"{}\"", zone.to_timestamp(local).ok()?)))
    };
    zone.and_then(moment).unwrap_or(Cow::Borrowed(time))
}

/// The lines without an id that were seen so far, keyed by 64 bits of their hash. Two lines with
/// the same hash still get different ids.
#[derive(Default)]
struct KnownLines {
    lines: u64,
    once: HashSet<u64>,
    /// Number of repeats of each line that occurred more than once.
    more: HashMap<u64, u32>,
}

impl KnownLines {
    fn id(&mut self, line: &[u8]) -> Result<String, CliError> {
        self.lines += 1;
        let short = (key_hash(line) >> 64) as u64;
        let before = if self.once.insert(short) {
            0
        } else {
            let more = self.more.entry(short).or_default();
            *more += 1;
            *more
        };
        if self.once.len() > LINES_KNOWN_MAX {
            let detail = format!(
                "more than {LINES_KNOWN_MAX} lines have no id: name a field with an id with \
                 `--id-field`, or send the file in parts"
            );
            return Err(CliError::Usage(detail));
        }
        let mut bytes = Vec::with_capacity(line.len() + 4);
        bytes.extend_from_slice(line);
        bytes.extend_from_slice(&before.to_le_bytes());
        Ok(format!("{:032x}", key_hash(&bytes)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn made(fields: Fields, file: &[&str]) -> Vec<String> {
        let mut lines = Lines::new(fields);
        let make = |line: &&str| {
            let mut out = Vec::new();
            let made = lines.make(1, line.as_bytes(), &mut out).expect("clear");
            (made == Prepared::Ready).then(|| String::from_utf8(out).expect("text"))
        };
        file.iter().filter_map(make).collect()
    }

    /// How many events are counted if these files are sent one after the other.
    fn counted(files: &[&[&str]]) -> usize {
        let id = |line: &String| {
            parse_event(&readable(line).expect("valid"))
                .expect("valid")
                .event_id
                .expect("an id")
                .into_owned()
        };
        let ids = |file: &&[&str]| made(Fields::default(), file).iter().map(id).collect::<Vec<_>>();
        files.iter().flat_map(ids).collect::<BTreeSet<_>>().len()
    }

    #[test]
    fn a_misnamed_id_field_is_refused_until_a_line_has_had_it() {
        let mut lines = Lines::new(Fields { id: Some("order_id".to_owned()), ..Fields::default() });
        let mut make = |members: &str| {
            let line = format!(r#"{{"event":"a",{members}}}"#);
            lines.make(1, line.as_bytes(), &mut Vec::new()).map_err(|error| error.to_string())
        };
        let nested = r#""properties":{"orderId":7}"#;
        assert!(make(nested).is_err_and(|why| why.contains("--id-field properties.orderId")));
        for members in [r#""user_id":"u""#, r#""order_id":null"#, r#""order_id":7"#, nested] {
            assert_eq!(make(members), Ok(Prepared::Ready), "{members}");
        }
    }

    #[test]
    fn each_line_counts_once_whatever_becomes_of_the_file() {
        let file = [
            r#"{"event":"a"}"#,
            r#"{"event":"b"}"#,
            r#"{"event":"a"}"#,
            r#"{"event":"a","event_id":""}"#,
            r#"{"event":"c","value":"x","y":NaN}"#,
        ];
        assert_eq!(counted(&[&file, &file]), 5);
        let grown = [&file[..], &[r#"{"event":"a"}"#, r#"{"event":"d"}"#]].concat();
        assert_eq!(counted(&[&file, &grown, &file[..2], &grown[3..]]), 7);
        let corrected = [file[0], r#"{"event":"B"}"#, file[2], file[3], file[4]];
        assert_eq!(counted(&[&file, &corrected]), 6);
    }

    #[test]
    fn lines_are_sent_as_they_are_but_for_what_they_lack() {
        let file = [
            r#"{"event":"a","event_id":"1"}"#,
            "nope",
            r#"{"event":7}"#,
            "{}",
            "[1]",
            r#"{"event":"a","#,
        ];
        assert_eq!(made(Fields::default(), &file), file);
    }

    #[test]
    fn time_and_id_are_taken_from_the_fields_that_are_named() {
        let fields = Fields {
            time: Some("date".to_owned()),
            id: Some("meta.key".to_owned()),
            ..Fields::default()
        };
        let file = [
            r#"{"event":"a","date":1767268800.5,"meta":{"key":7}}"#,
            r#"{"event":"b","date":"2026-01-01T12:00Z","timestamp":1}"#,
            r#"{"event":"c"}"#,
            "{",
        ];
        let sent = made(fields, &file);
        assert_eq!(sent.len(), 3, "what has no date is not sent: {sent:?}");
        let event = parse_event(&sent[0]).expect("valid");
        assert_eq!(
            (event.timestamp_ms, event.event_id.as_deref()),
            (Some(1_767_268_800_500), Some("7"))
        );
        let event = parse_event(&sent[1]).expect("valid");
        assert_eq!(
            (event.timestamp_ms, event.event_id.map(|id| id.len())),
            (Some(1_767_268_800_000), Some(32))
        );
    }

    #[test]
    fn named_fields_take_precedence_over_the_envelope_of_a_cloud_event() {
        let (time, id) = (Some("data.at".to_owned()), Some("data.order".to_owned()));
        let line = r#"{"specversion":"1.0","type":"a","source":"s","id":"1",
            "time":"2025-03-01T00:00:00Z","data":{"at":1767268800,"order":"7"}}"#;
        let sent = made(Fields { time, id, ..Fields::default() }, &[line]);
        let event = parse_event(&sent[0]).expect("valid");
        assert_eq!(event.timestamp_ms, Some(1_767_268_800_000));
        assert_eq!(event.event_id.as_deref(), Some("s\n7"));
    }

    #[test]
    fn a_user_under_another_name_is_asked_about() {
        for (line, field) in [
            (r#"{"event":"a","userId":"ada"}"#, "userId"),
            (r#"{"event":"a","properties":{"distinct_id":"ada"}}"#, "properties.distinct_id"),
        ] {
            for user in [None, Some(field.to_uppercase().replace("PROPERTIES.", ""))] {
                let mut lines = Lines::new(Fields { user, ..Fields::default() });
                let asked = lines.make(1, line.as_bytes(), &mut Vec::new()).expect_err(line);
                assert!(asked.to_string().contains(&format!("--user-field {field}")), "{asked}");
            }
            for (field, user) in [(field, Some("ada")), ("user_id", None)] {
                let sent =
                    made(Fields { user: Some(field.to_owned()), ..Fields::default() }, &[line]);
                assert_eq!(parse_event(&sent[0]).expect("valid").user_id.as_deref(), user);
            }
        }
    }

    #[test]
    fn the_zone_applies_to_every_name_of_the_time() {
        for field in TIME_FIELDS {
            let line = format!(r#"{{"event":"a","{field}":"2026-01-01 12:00:00"}}"#);
            let sent = made(Fields { zone: Some(TimeZone::UTC), ..Fields::default() }, &[&line]);
            assert_eq!(parse_event(&sent[0]).expect(field).timestamp_ms, Some(1_767_268_800_000));
        }
    }

    #[test]
    fn times_without_an_offset_are_of_the_zone_that_is_named() {
        let zone = TimeZone::get("Europe/Berlin").expect("known");
        let time = |sent: &str| {
            let fields = Fields { zone: Some(zone.clone()), ..Fields::default() };
            let line = format!(r#"{{"event":"a","timestamp":{sent}}}"#);
            made(fields, &[&line]).first().and_then(|line| parse_event(line).ok()?.timestamp_ms)
        };
        for sent in [
            r#""2026-01-01 13:00:00""#,
            r#""2026-01-01T13:00""#,
            r#""2026-01-01T12:00:00Z""#,
            r#""2026-01-01 12:00:00+00""#,
            "1767268800",
        ] {
            assert_eq!(time(sent), Some(1_767_268_800_000), "{sent}");
        }
        assert_eq!(
            time(r#""2026-01-02""#),
            Some(1_767_268_800_000 + 11 * 3_600_000),
            "midnight there"
        );
        assert_eq!(time(r#""soon""#), None);
    }

    #[test]
    fn a_time_under_another_name_is_asked_about() {
        let ask = |line: &str, fields: Fields| {
            Lines::new(fields).make(3, line.as_bytes(), &mut Vec::new()).map_err(|e| e.to_string())
        };
        for (line, field) in [
            (r#"{"event":"a","date":1767268800.123}"#, "--time-field date"),
            (r#"{"event":"a","time":"2026-01-01T12:00:00Z"}"#, "--time-field time"),
            (r#"{"event":"a","lat":"52.520008","ts":"1767268800"}"#, "--time-field ts"),
            (
                r#"{"event":"a","properties":{"created_at":"01/02/2026 10:00"}}"#,
                "--time-field properties.created_at",
            ),
        ] {
            let error = ask(line, Fields::default()).expect_err(line);
            assert!(error.contains(field) && error.contains("line 3"), "{error}");
            assert_eq!(
                ask(line, Fields { as_of_now: true, ..Fields::default() }),
                Ok(Prepared::Ready)
            );
        }
        for line in [
            r#"{"event":"a","time":12.5}"#,
            r#"{"event":"a","@timestamp":1767268800}"#,
            r#"{"event":"a","updated":"never"}"#,
            r#"{"event":"a"}"#,
        ] {
            assert_eq!(ask(line, Fields::default()), Ok(Prepared::Ready), "{line}");
        }
    }
}
