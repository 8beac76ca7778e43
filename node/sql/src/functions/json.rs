//! Reads and writes properties as JSON text.

use std::borrow::Cow;
use std::fmt::Write;

use tallymesh_protocol::event::parse::{Member, each_member};

/// Returns a member of a JSON object. If the name is repeated, the last one wins.
pub fn member<'a>(object: &'a str, name: &str) -> Option<Member<'a>> {
    let mut found = None;
    each_member(object, |member, value, _| {
        if member == name {
            found = Some(value);
        }
    });
    found.filter(|value| *value != Member::Null)
}

/// A value as `->>` returns it: texts without quotes, anything else as it was sent.
pub fn text(value: Member<'_>) -> Cow<'_, str> {
    match value {
        Member::Text(text) => text,
        other => other.json(),
    }
}

/// The value of a property that has its own column.
pub enum Cell<'a> {
    Text(&'a str),
    Number(f64),
    Boolean(bool),
}

impl Cell<'_> {
    pub fn text(&self) -> Cow<'_, str> {
        match self {
            Self::Text(text) => Cow::Borrowed(text),
            Self::Number(number) => Cow::Owned(number.to_string()),
            Self::Boolean(is_true) => Cow::Borrowed(if *is_true { "true" } else { "false" }),
        }
    }
}

/// Combines the values from property columns and the remaining properties into one JSON object.
pub fn whole<'a>(
    cells: impl Iterator<Item = (&'a str, Cell<'a>)>,
    rest: Option<&str>,
) -> Option<String> {
    let mut object = String::new();
    for (name, cell) in cells {
        // Skip the column if the remaining JSON also has this property: the JSON holds the original
        // value.
        if rest.is_some_and(|rest| member(rest, name).is_some()) {
            continue;
        }
        object.push(if object.is_empty() { '{' } else { ',' });
        let name = serde_json::Value::from(name);
        // Writing to a `String` cannot fail.
        let _ = match cell {
            Cell::Text(text) => write!(object, "{name}:{}", serde_json::Value::from(text)),
            Cell::Number(number) => write!(object, "{name}:{number}"),
            Cell::Boolean(is_true) => write!(object, "{name}:{is_true}"),
        };
    }
    if object.is_empty() {
        return rest.map(str::to_owned);
    }
    let inner = rest
        .and_then(|rest| rest.trim().strip_prefix('{')?.strip_suffix('}'))
        .unwrap_or_default()
        .trim();
    if !inner.is_empty() {
        object.push(',');
        object.push_str(inner);
    }
    object.push('}');
    Some(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_has_a_column_and_what_has_none_make_one_object() {
        let cells = || {
            [
                ("page", Cell::Text("/a\"b")),
                ("price", Cell::Number(2.0)),
                ("is_new", Cell::Boolean(true)),
            ]
            .into_iter()
        };
        assert_eq!(
            whole(cells(), None).as_deref(),
            Some(r#"{"page":"/a\"b","price":2,"is_new":true}"#)
        );
        assert_eq!(
            whole(cells(), Some(r#"{"price":2.50,"x":[1]}"#)).as_deref(),
            Some(r#"{"page":"/a\"b","is_new":true,"price":2.50,"x":[1]}"#)
        );
        assert_eq!(whole(std::iter::empty(), Some("{}")).as_deref(), Some("{}"));
        assert_eq!(whole(std::iter::empty(), None), None);
    }

    #[test]
    fn a_member_is_found_as_it_was_sent() {
        let object = r#"{"a":"x","b":1.50,"c":null,"d":{"e":[1]},"a":"y"}"#;
        let found = |name| member(object, name).map(|value| text(value).into_owned());
        assert_eq!(found("a").as_deref(), Some("y"));
        assert_eq!(found("b").as_deref(), Some("1.50"));
        assert_eq!((found("c"), found("z")), (None, None));
        assert_eq!(found("d").as_deref(), Some(r#"{"e":[1]}"#));
    }
}
