//! Repairs events that would be rejected only because of an invalid value, and describes each
//! repair for the sender. A `value` that is not a number is left out, `properties` that were sent
//! as a string are read as the object in it, and `sanitize` replaces invalid characters and
//! numbers. One event may get several repairs.

use std::borrow::Cow;

use super::property::{find, whole};
use super::token::{Token, text_of};
use super::{check_grammar, parse_event, parse_event_within, sanitize};
use crate::event::{RejectCode, Rejection};
use crate::limits::JSON_DEPTH_MAX;

/// Maximum number of repairs per event, which equals the number of kinds of repair.
const REPAIRS_MAX: usize = 3;

const VALUE_LEFT_OUT: &str =
    "`value` is not a number (write 12.5, without unit, comma or spaces), and was left out";
const PROPERTIES_AS_TEXT: &str = "`properties` was a text, and was read as the JSON object in it";

/// A repaired event text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repaired {
    pub text: String,
    /// Descriptions of the repairs, for the sender.
    pub details: Vec<&'static str>,
}

/// Repairs a rejected event.
///
/// # Errors
/// Returns the rejection if the event cannot be repaired.
#[cold]
pub fn repair(text: &str, refused: Rejection, levels: usize) -> Result<Repaired, Rejection> {
    let (mut text, mut details, mut why) = (Cow::Borrowed(text), Vec::new(), refused);
    for _ in 0..REPAIRS_MAX {
        let Some((repaired, detail)) = repair_one(&text, &why) else { break };
        details.push(detail);
        text = Cow::Owned(repaired);
        let outcome = parse_event_within(&text, levels).map(drop);
        match outcome {
            Ok(()) => return Ok(Repaired { text: text.into_owned(), details }),
            // Report the previous error, because its position refers to the original text.
            Err(other) if other.code == RejectCode::BadJson => break,
            Err(other) => why = other,
        }
    }
    Err(why)
}

/// Returns the text of an event in a form that can be parsed: unchanged or repaired.
///
/// # Errors
/// Returns the rejection if the event is invalid and cannot be repaired.
pub fn readable(text: &str) -> Result<Cow<'_, str>, Rejection> {
    match parse_event(text).map(drop) {
        Ok(()) => Ok(Cow::Borrowed(text)),
        Err(why) => repair(text, why, JSON_DEPTH_MAX).map(|repaired| Cow::Owned(repaired.text)),
    }
}

fn repair_one(text: &str, why: &Rejection) -> Option<(String, &'static str)> {
    match (why.code, why.field.as_deref()) {
        (RejectCode::BadJson | RejectCode::BadValue, _) => {
            let sanitized = sanitize(text)?;
            let detail = sanitized.detail();
            Some((sanitized.text, detail))
        }
        (RejectCode::WrongType, Some("value")) => {
            Some((with_member(text, "value", "null")?, VALUE_LEFT_OUT))
        }
        (RejectCode::WrongType, Some("properties")) => {
            let mut found = [Token::default()];
            find(text, whole(text), &["properties"], &mut found);
            let held = text_of(found[0], text)?;
            let object = held.trim_ascii();
            // The text is inserted into the event, so it must be exactly one valid object.
            let is_object = object.starts_with('{') && check_grammar(object).is_ok();
            Some((
                with_member(text, "properties", object).filter(|_| is_object)?,
                PROPERTIES_AS_TEXT,
            ))
        }
        _ => None,
    }
}

/// Adds a member to an object. It takes precedence over earlier members of the same name.
fn with_member(object: &str, name: &str, value: &str) -> Option<String> {
    let members = object.trim_end_matches([' ', '\t', '\r', '\n']).strip_suffix('}')?;
    Some(format!("{members},\"{name}\":{value}}}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definition::FieldRef;
    use crate::event::parse::dimension_text;

    fn repaired(text: &str) -> Result<Repaired, Rejection> {
        repair(text, parse_event(text).expect_err(text), JSON_DEPTH_MAX)
    }

    #[test]
    fn an_invalid_number_removes_only_itself() {
        for sent in
            [r#""abc""#, r#""12,50""#, r#""5 EUR""#, r#""NaN""#, "true", "[1]", r#"{"amount":5}"#]
        {
            let text = format!(r#" {{"value":{sent},"event":"e","user_id":"u"}} "#);
            let repaired = repaired(&text).expect(sent);
            let event = parse_event(&repaired.text).expect(sent);
            assert_eq!(
                (&*event.name, event.user_id.as_deref(), event.value),
                ("e", Some("u"), None),
                "{sent}"
            );
            assert_eq!(repaired.details, [VALUE_LEFT_OUT]);
        }
        let both = repaired(r#"{"event":"e\ud83c","value":"abc","x":NaN}"#)
            .expect("each of them alone is nothing to reject it for");
        assert_eq!(both.details.len(), 2, "{both:?}");
        for (text, code) in [
            (r#"{"value":"abc"}"#, RejectCode::MissingField),
            (r#"{"event":"e","value":"abc","weight":-1}"#, RejectCode::BadValue),
            (r#"{"event":"e","value":nope}"#, RejectCode::BadJson),
            (r#"{"event":"e","user_id":[1]}"#, RejectCode::WrongType),
        ] {
            assert_eq!(repaired(text).map_err(|why| why.code), Err(code), "{text}");
        }
    }

    #[test]
    fn properties_sent_as_text_are_parsed_once_as_an_object() {
        let text = r#"{"event":"e","properties":" {\"plan\":\"pro\",\"n\":{}} "}"#;
        let repaired = repaired(text).expect("an object");
        let event = parse_event(&repaired.text).expect("valid");
        assert_eq!(
            dimension_text(&event, &FieldRef::Property("plan".to_owned())).as_deref(),
            Some("pro")
        );
        for held in [
            r#"{\"a\":1},\"event\":\"other\""#,
            "[1]",
            "",
            "abc",
            r#"{\"a\":NaN}"#,
            r#"{\"a\":1}}"#,
        ] {
            let text = format!(r#"{{"event":"e","properties":"{held}"}}"#);
            assert_eq!(
                super::repair(&text, parse_event(&text).expect_err(held), 64)
                    .map_err(|why| why.code),
                Err(RejectCode::WrongType),
                "{held}"
            );
        }
    }
}
