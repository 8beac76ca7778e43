//! Parses the changes that clients send as JSON:
//! `{"user_id": "ada", "properties": {"plan": "pro"}}`. As in events, other top-level fields are
//! properties too. Null removes a property.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_json::value::RawValue;

use super::{Profile, Property, Value, WHEN_APPLIED};
use crate::event::parse::{sanitize, time_of};
use crate::event::{RejectCode, Rejection};
use crate::limits::{
    DIMENSION_BYTES_MAX, IDENTITY_BYTES_MAX, PROFILE_NAME_BYTES_MAX, PROFILE_PROPERTIES_MAX,
};

type Fields<'a> = BTreeMap<String, &'a RawValue>;

/// A parsed change for one user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientChange {
    pub user_id: String,
    pub change: Profile,
    /// Why some properties were left out.
    pub odd: Vec<String>,
}

impl ClientChange {
    /// Parses a change. `of` is the user, if already known. Times in the text come from a clock
    /// that is `ahead_ms` ahead.
    ///
    /// # Errors
    /// Fails if the whole change is rejected. An invalid property is only left out.
    pub fn read(
        text: &str,
        of: Option<&str>,
        is_of_page: bool,
        ahead_ms: i64,
    ) -> Result<Self, Rejection> {
        let read = |text: &str| read(text, of, is_of_page, ahead_ms);
        read(text).or_else(|why| match sanitize(text) {
            Some(sanitized) if why.code == RejectCode::BadJson => read(&sanitized.text),
            _ => Err(why),
        })
    }
}

/// Splits a body into changes: a single one, a list, or one per line.
///
/// # Errors
/// Fails if the body cannot be split.
pub fn items(body: &str) -> Result<Vec<&str>, Rejection> {
    let body = body.strip_prefix('\u{feff}').unwrap_or(body).trim_ascii();
    if body.starts_with('[') {
        let list: Vec<&RawValue> = serde_json::from_str(body)
            .map_err(|e| Rejection::new(RejectCode::BadJson, None, e.to_string()))?;
        return Ok(list.into_iter().map(RawValue::get).collect());
    }
    // A single change may be written over several lines.
    if serde_json::from_str::<&RawValue>(body).is_ok() {
        return Ok(vec![body]);
    }
    Ok(body.lines().map(str::trim_ascii).filter(|line| !line.is_empty()).collect())
}

fn read(
    text: &str,
    of: Option<&str>,
    is_of_page: bool,
    ahead_ms: i64,
) -> Result<ClientChange, Rejection> {
    let mut fields = object(text, None)?;
    let user_id = match fields.remove("user_id") {
        Some(sent) => id(sent.get())?,
        None => None,
    };
    let user_id = match (of, user_id) {
        (Some(of), Some(other)) if other != of => {
            let detail = format!("`user_id` is `{other}`, but the URL says `{of}`");
            return Err(Rejection::new(RejectCode::BadValue, Some("user_id"), detail));
        }
        (Some(of), _) => of.to_owned(),
        (None, Some(id)) => id.into_owned(),
        (None, None) => {
            return Err(Rejection::new(
                RejectCode::MissingField,
                Some("user_id"),
                "`user_id` is required",
            ));
        }
    };
    let said_ms = match fields.remove("timestamp").map(RawValue::get) {
        None | Some("null") => WHEN_APPLIED,
        Some(sent) => {
            let wrong = || {
                let shown: String = sent.chars().take(40).collect();
                let detail = format!(
                    "`timestamp` is not a valid time ({shown}): send RFC 3339 with an offset, or \
                     epoch milliseconds"
                );
                Rejection::new(RejectCode::BadTimestamp, Some("timestamp"), detail)
            };
            time_of(sent).ok_or_else(wrong)?.saturating_sub(ahead_ms)
        }
    };
    match fields.remove("properties").map(RawValue::get) {
        None | Some("null") => {}
        Some(own) => fields.extend(object(own, Some("properties"))?),
    }
    let (mut values, mut odd) = (Vec::with_capacity(fields.len()), Vec::new());
    for (name, sent) in &fields {
        match Sent::read(name, sent.get()) {
            Ok(value) => values.push((name.as_str(), value)),
            Err(why) => odd.push(why),
        }
    }
    if values.len() > PROFILE_PROPERTIES_MAX {
        let detail =
            format!("{} properties; a profile has at most {PROFILE_PROPERTIES_MAX}", values.len());
        return Err(Rejection::new(RejectCode::TooLarge, Some("properties"), detail));
    }
    let properties: Vec<Property<'_>> = values
        .iter()
        .map(|(name, sent)| Property { name, value: sent.value(), said_ms, is_of_page })
        .collect();
    Ok(ClientChange { user_id, change: Profile::of(&properties), odd })
}

fn object<'a>(text: &'a str, field: Option<&str>) -> Result<Fields<'a>, Rejection> {
    if !text.trim_ascii_start().starts_with('{') {
        let what = field.map_or("a profile".to_owned(), |field| format!("`{field}`"));
        let code = if field.is_some() { RejectCode::WrongType } else { RejectCode::NotAnObject };
        return Err(Rejection::new(code, field, format!("{what} must be a JSON object")));
    }
    serde_json::from_str(text).map_err(|e| Rejection::new(RejectCode::BadJson, None, e.to_string()))
}

/// Parses an id as in events: text, or an integer as text. Null and empty are `None`.
fn id(sent: &str) -> Result<Option<Cow<'_, str>>, Rejection> {
    let id = match sent.split_once('.') {
        _ if sent == "null" => return Ok(None),
        _ if sent.starts_with('"') => text_of(sent),
        Some((whole, zeroes)) if is_whole(whole) && zeroes.bytes().all(|b| b == b'0') => {
            Some(whole.into())
        }
        None if is_whole(sent) => Some(sent.into()),
        _ => None,
    };
    let wrong = |code, detail| Rejection::new(code, Some("user_id"), detail);
    let id = id.ok_or_else(|| {
        wrong(RejectCode::WrongType, "`user_id` must be a string or a whole number".to_owned())
    })?;
    if id.len() > IDENTITY_BYTES_MAX {
        return Err(wrong(
            RejectCode::BadValue,
            format!("`user_id` is {} bytes long, at most {IDENTITY_BYTES_MAX}", id.len()),
        ));
    }
    Ok((!id.is_empty()).then_some(id))
}

fn is_whole(number: &str) -> bool {
    let digits = number.strip_prefix('-').unwrap_or(number);
    !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit())
}

fn text_of(sent: &str) -> Option<Cow<'_, str>> {
    match sent.strip_prefix('"').and_then(|text| text.strip_suffix('"')) {
        Some(plain) if !plain.contains('\\') => Some(plain.into()),
        _ => serde_json::from_str::<String>(sent).ok().map(Cow::Owned),
    }
}

enum Sent<'a> {
    Removed,
    Text(Cow<'a, str>),
    Json(&'a str),
}

impl<'a> Sent<'a> {
    /// Parses a property.
    ///
    /// # Errors
    /// Returns the reason for leaving the property out.
    fn read(name: &str, json: &'a str) -> Result<Self, String> {
        let shown: String = name.chars().take(40).collect();
        if name.is_empty()
            || name.len() > PROFILE_NAME_BYTES_MAX
            || name.chars().any(char::is_control)
        {
            return Err(format!(
                "`{shown}` was left out: a name has 1-{PROFILE_NAME_BYTES_MAX} bytes and no \
                 control characters"
            ));
        }
        let value = match json {
            "null" => Self::Removed,
            text if text.starts_with('"') => Self::Text(
                text_of(text).ok_or_else(|| format!("`{shown}` was left out: it is not a text"))?,
            ),
            other => Self::Json(other),
        };
        let bytes = match value.value() {
            Value::Removed => 0,
            Value::Text(text) | Value::Json(text) => text.len(),
        };
        if bytes > DIMENSION_BYTES_MAX {
            return Err(format!(
                "`{shown}` was left out: it is {bytes} bytes long, at most {DIMENSION_BYTES_MAX}"
            ));
        }
        Ok(value)
    }

    fn value(&self) -> Value<'_> {
        match self {
            Self::Removed => Value::Removed,
            Self::Text(text) => Value::Text(text),
            Self::Json(json) => Value::Json(json),
        }
    }
}
