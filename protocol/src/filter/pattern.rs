//! Text patterns: values that contain, begin or end with a text, or match a regular expression,
//! optionally ignoring case.
//!
//! Every pattern is compiled to an automaton that reads each byte of a text once, and is refused
//! if the automaton would be too large. The cost of a query therefore depends on the amount of
//! data, never on the pattern.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use regex_automata::Input;
use regex_automata::dfa::{Automaton, StartKind, dense};
use regex_automata::nfa::thompson;
use regex_automata::util::syntax;
use serde::{Deserialize, Serialize};

use super::FilterError;
use crate::limits::PATTERN_BYTES_MAX;

/// Memory limit of an automaton, in bytes. Building it may use the same amount again.
const AUTOMATON_BYTES_MAX: usize = 2 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Likeness {
    Is,
    Contains,
    BeginsWith,
    EndsWith,
    Matches,
}

impl Likeness {
    pub const ALL: [Self; 5] =
        [Self::Is, Self::Contains, Self::BeginsWith, Self::EndsWith, Self::Matches];

    /// Returns the operator that is written between a dimension and its values.
    pub const fn sign(self) -> &'static str {
        match self {
            Self::Is => ":",
            Self::Contains => "*=",
            Self::BeginsWith => "^=",
            Self::EndsWith => "$=",
            Self::Matches => "~=",
        }
    }

    fn expression(self, text: &str) -> String {
        let literal = regex::escape(text);
        match self {
            Self::Is => format!("^(?:{literal})$"),
            Self::Contains => literal,
            Self::BeginsWith => format!("^{literal}"),
            Self::EndsWith => format!("{literal}$"),
            Self::Matches => text.to_owned(),
        }
    }
}

/// A pattern as it was written. A text matches if it matches any of `texts`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Said {
    pub how: Likeness,
    #[serde(default)]
    pub any_case: bool,
    pub texts: Vec<String>,
}

/// A compiled pattern. It is cheap to clone, and two patterns are equal if they were written in the
/// same way.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "Said", into = "Said")]
pub struct Pattern {
    said: Arc<Said>,
    automaton: Arc<dense::DFA<Vec<u32>>>,
}

impl Pattern {
    pub fn said(&self) -> &Said {
        &self.said
    }

    /// Whether a text matches.
    pub fn is_in(&self, text: &str) -> bool {
        // A search can only fail on a byte that makes the automaton quit, and this automaton has no
        // such bytes.
        self.automaton
            .try_search_fwd(&Input::new(text).earliest(true))
            .is_ok_and(|found| found.is_some())
    }
}

impl TryFrom<Said> for Pattern {
    type Error = FilterError;

    fn try_from(said: Said) -> Result<Self, FilterError> {
        let bytes: usize = said.texts.iter().map(String::len).sum();
        if bytes > PATTERN_BYTES_MAX {
            return Err(FilterError::LongPattern);
        }
        let expressions: Vec<String> =
            said.texts.iter().map(|text| said.how.expression(text)).collect();
        for expression in &expressions {
            // Only regular expressions from the user need checking. Those for the other kinds of
            // pattern are generated, and therefore valid.
            if said.how == Likeness::Matches
                && let Err(error) = syntax::parse(expression)
            {
                let why = error.to_string();
                let why = why.lines().last().unwrap_or_default();
                return Err(FilterError::BadPattern(
                    why.strip_prefix("error: ").unwrap_or(why).to_owned(),
                ));
            }
        }
        let limits = dense::Config::new()
            .start_kind(StartKind::Unanchored)
            .dfa_size_limit(Some(AUTOMATON_BYTES_MAX))
            .determinize_size_limit(Some(AUTOMATON_BYTES_MAX));
        let automaton = dense::Builder::new()
            .configure(limits)
            .syntax(syntax::Config::new().case_insensitive(said.any_case))
            .thompson(thompson::Config::new().nfa_size_limit(Some(AUTOMATON_BYTES_MAX)))
            .build_many(&expressions)
            .map_err(|error| {
                let has_boundary =
                    said.texts.iter().any(|text| text.contains(r"\b") || text.contains(r"\B"));
                let is_boundary = !error.is_size_limit_exceeded() && has_boundary;
                if is_boundary { FilterError::WordBoundary } else { FilterError::LargePattern }
            })?;
        Ok(Self { said: said.into(), automaton: automaton.into() })
    }
}

impl From<Pattern> for Said {
    fn from(pattern: Pattern) -> Self {
        Arc::unwrap_or_clone(pattern.said)
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.said == other.said
    }
}

impl Eq for Pattern {}

impl Hash for Pattern {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.said.hash(state);
    }
}

impl std::fmt::Debug for Pattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.said.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pattern(how: Likeness, any_case: bool, texts: &[&str]) -> Result<Pattern, FilterError> {
        Said { how, any_case, texts: texts.iter().map(|text| (*text).to_owned()).collect() }
            .try_into()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]

        /// In a literal text, regular expression metacharacters must match themselves.
        #[test]
        fn patterns_match_like_plain_code(
            text in "[ab.*(A\\\\ß]{0,6}", wanted in "[ab.*(A\\\\ß]{1,3}", other in "[abé]{1,2}"
        ) {
            for how in Likeness::ALL.into_iter().filter(|how| *how != Likeness::Matches) {
                let plain = |text: &str, wanted: &str| match how {
                    Likeness::Is | Likeness::Matches => text == wanted,
                    Likeness::Contains => text.contains(wanted),
                    Likeness::BeginsWith => text.starts_with(wanted),
                    Likeness::EndsWith => text.ends_with(wanted),
                };
                let exact = pattern(how, false, &[wanted.as_str(), other.as_str()]).expect("small");
                prop_assert_eq!(
                    exact.is_in(&text), plain(&text, &wanted) || plain(&text, &other), "{:?}", exact
                );
                let (lower, wanted_lower) = (text.to_lowercase(), wanted.to_lowercase());
                prop_assert_eq!(
                    pattern(how, true, &[wanted.as_str()]).expect("small").is_in(&text),
                    plain(&lower, &wanted_lower)
                );
            }
        }
    }

    #[test]
    fn common_expressions_are_accepted_and_expensive_ones_refused() {
        let matches = |expression: &str, text: &str| {
            pattern(Likeness::Matches, false, &[expression]).expect(expression).is_in(text)
        };
        for (expression, text, is_in) in [
            (r"^/blog/\d+$", "/blog/42", true),
            (r"^/blog/\d+$", "/blog/42/edit", false),
            (r"^/(docs|blog)/", "/docs/a", true),
            (r"(?i)chrome|safari", "Mobile Safari", true),
            (r"[\w.+-]+@example\.com", "ada.l@example.com", true),
            ("^$", "", true),
            (r"a{2,3}", "caab", true),
            (r"(?-u:\b)cat(?-u:\b)", "a cat sat", true),
            (r"(a+)+$", &"a".repeat(1_000), true),
            (r"(a+)+$", &format!("{}b", "a".repeat(1_000)), false),
        ] {
            assert_eq!(matches(expression, text), is_in, "{expression} {text:.20}");
        }
        for (expression, error) in [
            ("(", FilterError::BadPattern("unclosed group".to_owned())),
            (r"\w{300}x\w{300}", FilterError::LargePattern),
            (r"[ab]*a[ab]{25}", FilterError::LargePattern),
            (r"\bcat", FilterError::WordBoundary),
            (&"a".repeat(PATTERN_BYTES_MAX + 1), FilterError::LongPattern),
        ] {
            assert_eq!(
                pattern(Likeness::Matches, false, &[expression]).expect_err("refused"),
                error
            );
        }
    }
}
