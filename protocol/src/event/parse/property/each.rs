//! Iterates over all properties of an event. Parquet files need this, because they store some
//! properties in columns of their own.

use super::Member;
use crate::event::parse::scan::Scanner;
use crate::event::parse::token::{Kind, text_of};
use crate::limits::JSON_DEPTH_MAX;

/// Passes the members of an object to `visit`, in order: the name, the value, and the original text
/// of both. `None` if the object cannot be parsed to its end.
pub fn each_member<'a>(
    object: &'a str,
    mut visit: impl FnMut(&str, Member<'a>, &'a str),
) -> Option<()> {
    let mut scanner = Scanner::new(object, 0)?;
    scanner.members(JSON_DEPTH_MAX, |key, value| {
        // The span of a string token does not include its quotes.
        let end = value.start()
            + value.len()
            + usize::from(matches!(value.kind(), Kind::Text | Kind::Escaped));
        let member = object.get(key.start().checked_sub(1)?..end)?;
        visit(&text_of(key, object)?, Member::of(value, object), member);
        Some(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_returned_in_order_with_their_original_text() {
        let mut seen = Vec::new();
        let whole = each_member(
            r#"{ "a" : "x\"y", "\u0062":1.50,"c":{"d":[1]} , "e":null}"#,
            |name, value, text| {
                seen.push((name.to_owned(), value.json().into_owned(), text));
            },
        );
        let right = [
            ("a", r#""x\"y""#, r#""a" : "x\"y""#),
            ("b", "1.50", r#""\u0062":1.50"#),
            ("c", r#"{"d":[1]}"#, r#""c":{"d":[1]}"#),
            ("e", "null", r#""e":null"#),
        ];
        assert_eq!(
            seen,
            right.map(|(name, value, text)| (name.to_owned(), value.to_owned(), text))
        );
        assert_eq!(whole, Some(()));
        assert_eq!(each_member(r#"{"a":1,"b":"#, |_, _, _| ()), None, "it ends early");
    }
}
