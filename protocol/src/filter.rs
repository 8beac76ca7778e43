//! Parses and evaluates the filters of queries. For a dimension `dim`:
//!
//! - `dim:value` matches one value, and `dim:a|b` any of several. `!dim:value` matches all others.
//! - `dim:` matches null, and `dim:""` the empty text.
//! - `dim*=text` matches values that contain the text, `dim^=text` those that begin with it, and
//!   `dim$=text` those that end with it.
//! - `dim~=expression` matches a regular expression.
//!
//! `(?i)` before the values ignores case. The escapes are `\|`, `\:`, `\,`, `\"` and `\\`.
//!
//! Null and the empty text are different values everywhere except in PromQL, where an empty label
//! means no label. Its selector for `""` therefore matches both, and becomes `[None, Some("")]`
//! here.

mod pattern;

pub use pattern::{Likeness, Pattern, Said};
use serde::{Deserialize, Serialize};

use crate::limits::PATTERN_BYTES_MAX;

/// Notation of the empty text.
pub const EMPTY_TEXT: &str = "\"\"";
/// Prefix of values that are compared without regard to case.
const ANY_CASE: &str = "(?i)";

/// A condition on one dimension.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "Written", into = "Written")]
pub struct Filter {
    pub dimension: String,
    /// `!dim:...`: none of the values.
    pub negated: bool,
    /// Any of these values; `None` is null.
    pub values: Vec<Option<String>>,
    /// A text pattern, used instead of values.
    pub like: Option<Pattern>,
}

/// The wire format of a filter. A filter with a pattern omits `values`, so a build that does not
/// know patterns rejects it instead of matching nothing.
#[derive(Serialize, Deserialize)]
struct Written {
    dimension: String,
    negated: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    values: Option<Vec<Option<String>>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    like: Option<Pattern>,
}

impl From<Filter> for Written {
    fn from(Filter { dimension, negated, values, like }: Filter) -> Self {
        Self { dimension, negated, values: like.is_none().then_some(values), like }
    }
}

impl From<Written> for Filter {
    fn from(Written { dimension, negated, values, like }: Written) -> Self {
        Self { dimension, negated, values: values.unwrap_or_default(), like }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    #[error("a filter is `dimension:value`; there is no `:` in it")]
    NoColon,
    #[error("the dimension before `:` is empty")]
    NoDimension,
    #[error("`\\` must be followed by `|`, `:`, `,`, `\"` or `\\`")]
    BadEscape,
    #[error(
        "the text is missing: `path*=price` matches paths that contain `price`; for an empty \
         value write `path:`"
    )]
    NoText,
    #[error("the expression cannot be read: {0}")]
    BadPattern(String),
    #[error(
        "`\\b` supports the letters of all languages, which needs too much memory; write \
         `(?-u:\\b)`"
    )]
    WordBoundary,
    #[error(
        "the expression needs too much memory: repeat less (`{{1,9}}` for `{{1,99}}`), or write \
         `[a-z0-9_]` for `\\w` and `[0-9]` for `\\d`"
    )]
    LargePattern,
    #[error("the pattern is over {PATTERN_BYTES_MAX} bytes long")]
    LongPattern,
}

impl Filter {
    /// A filter for any of these values; `None` is null.
    pub fn any_of(
        dimension: impl Into<String>,
        values: impl IntoIterator<Item = Option<String>>,
    ) -> Self {
        Self {
            dimension: dimension.into(),
            negated: false,
            values: values.into_iter().collect(),
            like: None,
        }
    }

    /// A filter for none of these values.
    pub fn none_of(
        dimension: impl Into<String>,
        values: impl IntoIterator<Item = Option<String>>,
    ) -> Self {
        Self { negated: true, ..Self::any_of(dimension, values) }
    }

    /// Parses a filter.
    ///
    /// # Errors
    /// See [`FilterError`].
    pub fn parse(text: &str) -> Result<Self, FilterError> {
        let (negated, text) = match text.strip_prefix('!') {
            Some(rest) => (true, rest),
            None => (false, text),
        };
        let (dimension, how, rest) = head(text)?;
        if dimension.is_empty() {
            return Err(FilterError::NoDimension);
        }
        let (any_case, rest) =
            rest.strip_prefix(ANY_CASE).map_or((false, rest), |rest| (true, rest));
        let values = if how == Likeness::Matches { vec![expression(rest)] } else { values(rest)? };
        if how == Likeness::Is && !any_case {
            return Ok(Self { dimension, negated, values, like: None });
        }
        let texts: Vec<String> =
            values.into_iter().collect::<Option<_>>().ok_or(FilterError::NoText)?;
        let like = Some(Said { how, any_case, texts }.try_into()?);
        Ok(Self { dimension, negated, values: Vec::new(), like })
    }

    /// Whether this also applies to the ids of raw events. Events may have a property `event_id` as
    /// well, for example in ticketing, so either can match. Metrics know only the property.
    pub fn is_on_event_id(&self) -> bool {
        self.dimension == "event_id"
    }

    /// Whether a value of the dimension passes the filter.
    pub fn matches(&self, value: Option<&str>) -> bool {
        passes(self.negated, &self.values, self.like.as_ref(), value)
    }

    /// Whether the `value` of an event passes the filter. Values are compared as numbers,
    /// because the same number can be written in different ways.
    pub fn matches_number(&self, value: Option<f64>) -> bool {
        if self.like.is_some() {
            return self.matches(value.map(|value| value.to_string()).as_deref());
        }
        let is_it = |text: &Option<String>| match text {
            None => value.is_none(),
            Some(text) => value.is_some() && text.parse().ok() == value,
        };
        self.values.iter().any(is_it) != self.negated
    }
}

/// Whether a value passes, given the values or the pattern of a filter.
pub(crate) fn passes(
    negated: bool,
    values: &[Option<String>],
    like: Option<&Pattern>,
    value: Option<&str>,
) -> bool {
    let is_meant = match like {
        None => values.iter().any(|v| v.as_deref() == value),
        Some(like) => value.is_some_and(|text| like.is_in(text)),
    };
    is_meant != negated
}

/// Splits a filter into the dimension, the kind of comparison, and the rest.
fn head(text: &str) -> Result<(String, Likeness, &str), FilterError> {
    let mut dimension = String::new();
    let mut chars = text.char_indices();
    while let Some((at, c)) = chars.next() {
        let found = Likeness::ALL.into_iter().find(|how| text[at..].starts_with(how.sign()));
        match (c, found) {
            ('\\', _) => match chars.next() {
                Some((_, e @ ('|' | ':' | ',' | '"' | '\\' | '='))) => dimension.push(e),
                _ => return Err(FilterError::BadEscape),
            },
            (_, Some(how)) => return Ok((dimension, how, &text[at + how.sign().len()..])),
            (c, None) => dimension.push(c),
        }
    }
    Err(FilterError::NoColon)
}

/// Unescapes a regular expression. It has its own escapes, so only commas are escaped here.
fn expression(text: &str) -> Option<String> {
    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match (c, chars.clone().next()) {
            ('\\', Some(',')) => {}
            ('\\', Some(next)) => {
                out.extend([c, next]);
                chars.next();
            }
            _ => out.push(c),
        }
    }
    Some(out).filter(|text| !text.is_empty())
}

fn values(text: &str) -> Result<Vec<Option<String>>, FilterError> {
    let mut values = Vec::new();
    let mut current = String::new();
    // Whether the text contains no backslash, so that it need not be unescaped.
    let mut is_plain = true;
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some(e @ ('|' | ':' | ',' | '"' | '\\' | '(')) => {
                    is_plain = false;
                    current.push(e);
                }
                _ => return Err(FilterError::BadEscape),
            },
            '|' => {
                values.push(value(std::mem::take(&mut current), is_plain));
                is_plain = true;
            }
            c => current.push(c),
        }
    }
    values.push(value(current, is_plain));
    Ok(values)
}

fn value(text: String, is_plain: bool) -> Option<String> {
    match text.as_str() {
        "" => None,
        EMPTY_TEXT if is_plain => Some(String::new()),
        _ => Some(text),
    }
}

fn escaped(text: &str) -> String {
    text.chars().fold(String::with_capacity(text.len()), |mut out, c| {
        if matches!(c, '|' | ':' | ',' | '\\') {
            out.push('\\');
        }
        out.push(c);
        out
    })
}

/// Escapes everything that could be taken for the end of the dimension.
fn escaped_dimension(name: &str) -> String {
    Likeness::ALL
        .into_iter()
        .skip(1)
        .fold(escaped(name), |name, how| name.replace(how.sign(), &how.sign().replace('=', "\\=")))
}

/// The inverse of [`expression`].
fn escaped_expression(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => out.extend([Some(c), chars.next()].into_iter().flatten()),
            ',' => out.push_str("\\,"),
            c => out.push(c),
        }
    }
    out
}

fn escaped_value(value: Option<&str>) -> String {
    match value {
        None => String::new(),
        Some("") => EMPTY_TEXT.to_owned(),
        Some(EMPTY_TEXT) => r#"\"\""#.to_owned(),
        Some(text) => escaped(text),
    }
}

impl std::fmt::Display for Filter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (how, any_case, values) = match self.like.as_ref().map(Pattern::said) {
            None => (
                Likeness::Is,
                false,
                self.values.iter().map(|value| escaped_value(value.as_deref())).collect::<Vec<_>>(),
            ),
            Some(Said { how: Likeness::Matches, any_case, texts }) => (
                Likeness::Matches,
                *any_case,
                texts.iter().map(|text| escaped_expression(text)).collect(),
            ),
            Some(Said { how, any_case, texts }) => {
                (*how, *any_case, texts.iter().map(|text| escaped_value(Some(text))).collect())
            }
        };
        let values = values.join("|");
        let case = if any_case { ANY_CASE } else { "" };
        // Escape a value that itself begins with `(?i)`.
        let escape =
            if how != Likeness::Matches && values.starts_with(ANY_CASE) { "\\" } else { "" };
        let not = if self.negated { "!" } else { "" };
        write!(f, "{not}{}{}{case}{escape}{values}", escaped_dimension(&self.dimension), how.sign())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_print_as_they_were_parsed() {
        for (text, dimension, negated, values) in [
            ("device_type:mobile", "device_type", false, vec![Some("mobile")]),
            ("!country_code:US|DE", "country_code", true, vec![Some("US"), Some("DE")]),
            ("source:", "source", false, vec![None]),
            (r#"source:"""#, "source", false, vec![Some("")]),
            (r#"!source:web||"""#, "source", true, vec![Some("web"), None, Some("")]),
            (r#"source:\"\""#, "source", false, vec![Some(r#""""#)]),
            (r#"source:"web""#, "source", false, vec![Some(r#""web""#)]),
            ("a\\:b:c\\|d|e:f", "a:b", false, vec![Some("c|d"), Some("e:f")]),
        ] {
            let filter = Filter::parse(text).expect(text);
            assert_eq!(filter.dimension, dimension);
            assert_eq!(filter.negated, negated);
            assert_eq!(filter.values.iter().map(Option::as_deref).collect::<Vec<_>>(), values);
            assert_eq!(Filter::parse(&filter.to_string()).as_ref(), Ok(&filter));
        }
        assert_eq!(Filter::parse("mobile"), Err(FilterError::NoColon));
        assert_eq!(Filter::parse(":x"), Err(FilterError::NoDimension));
        assert_eq!(Filter::parse("a:b\\"), Err(FilterError::BadEscape));
    }

    #[test]
    fn pattern_filters_match_and_print_as_they_were_parsed() {
        for (text, yes, no) in [
            ("path*=price", "/prices", "/Price"),
            ("path*=(?i)price|COST", "/Costs", "/docs"),
            ("path^=/docs", "/docs/a", "/a/docs"),
            ("path$=.html", "a.html", "a.html?b"),
            ("path^=https://", "https://a.example", "http://a.example"),
            (r"path~=^/blog/\d{1\,3}$", "/blog/123", "/blog/1234"),
            (r"path~=(?i)(a|b)\.c", "x B.C", "a+c"),
            ("country:(?i)us|de", "US", "us "),
            (r"country:\(?i)us", "(?i)us", "US"),
            (r"a*\=b:c", "c", "b:c"),
            (r#"path*="""#, "anything", ""),
        ] {
            let filter = Filter::parse(text).expect(text);
            assert!(filter.matches(Some(yes)), "{text} {yes}");
            assert!(no.is_empty() || !filter.matches(Some(no)), "{text} {no}");
            assert!(!filter.matches(None), "{text}");
            let negated = Filter::parse(&format!("!{text}")).expect(text);
            assert!(!negated.matches(Some(yes)) && negated.matches(None), "!{text}");
            assert_eq!(Filter::parse(&filter.to_string()).as_ref(), Ok(&filter), "{filter}");
            let json = serde_json::to_string(&filter).expect("JSON");
            assert_eq!(serde_json::from_str::<Filter>(&json).expect("reads"), filter, "{json}");
            assert_eq!(
                json.contains("\"values\""),
                filter.like.is_none(),
                "an older build must not take it for no values: {json}"
            );
        }
        assert_eq!(Filter::parse(r"a*\=b:c").map(|filter| filter.dimension), Ok("a*=b".to_owned()));
        for (text, error) in [
            ("a*=", FilterError::NoText),
            ("a*=b|", FilterError::NoText),
            ("a~=", FilterError::NoText),
            ("*=b", FilterError::NoDimension),
        ] {
            assert_eq!(Filter::parse(text), Err(error), "{text}");
        }
    }

    #[test]
    fn null_is_a_separate_value() {
        let null = Filter::parse("source:").expect("valid");
        assert!(null.matches(None) && !null.matches(Some("")) && !null.matches(Some("web")));
        let not_web = Filter::parse("!source:web").expect("valid");
        assert!(not_web.matches(None) && !not_web.matches(Some("web")));
        let empty = Filter::parse(r#"source:"""#).expect("valid");
        assert!(empty.matches(Some("")) && !empty.matches(None) && !empty.matches(Some(r#""""#)));
    }
}
