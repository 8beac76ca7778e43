//! Plans a PromQL expression: converts its text to a tree of operations. Each leaf of that tree is
//! one query to the shards. Unsupported features are refused here, with their name and the part of
//! the expression that contains them.

mod durations;
mod functions;
mod leaf;
mod lowering;
mod tree;

use promql_parser::parser::{Expr, parse as parse_promql};
use tallymesh_protocol::time::MINUTE_MS;

pub use self::durations::{check_duration, format_duration, whole_minutes};
pub use self::leaf::{Leaf, LeafMatcher};
use self::lowering::Lowering;
pub use self::tree::{
    Arithmetic, Comparison, Function, Many, Matching, Node, Operator, OverTime, Plan, Relabel,
    Root, SetOperation, Span,
};
use crate::Failure;
use crate::limits::{PROMQL_BYTES_MAX, PROMQL_REGEXES_MAX, PROMQL_TOKENS_MAX};
pub use grouping::{Aggregation, Labels};

/// Maximum length of the part of an expression that is quoted in an error, in characters.
const SHOWN_CHARS: usize = 120;

/// Parses a PromQL expression and converts it to a plan.
///
/// # Errors
/// 400: the text is not valid PromQL, or exceeds a limit. 422: a feature is not supported.
pub fn plan(text: &str) -> Result<Plan, Failure> {
    plan_with_window(text, MINUTE_MS)
}

/// Like [`plan`], with another window length.
pub fn plan_with_window(text: &str, window_ms: i64) -> Result<Plan, Failure> {
    let expr = parse(text)?;
    let mut lowering = Lowering::new(window_ms);
    let root = match without_parens(&expr) {
        Expr::StringLiteral(text) => Root::Text(text.val.clone()),
        Expr::MatrixSelector(matrix) => {
            let (node, span) = lowering.windows(matrix)?;
            Root::Samples { node, span }
        }
        Expr::Subquery(subquery) => {
            let (node, span) = lowering.subquery(subquery)?;
            Root::Samples { node, span }
        }
        other => Root::Node(lowering.node(other)?),
    };
    Ok(lowering.plan(root))
}

/// Parses a single selector, for lookups of series and labels.
///
/// # Errors
/// As [`plan`].
pub fn selector(text: &str) -> Result<Leaf, Failure> {
    match &parse(text)? {
        Expr::VectorSelector(selector) => Leaf::of_lookup(selector),
        other => Err(Failure::bad_data(format!(
            "match[] must be a series selector, not `{}`",
            excerpt(other)
        ))),
    }
}

/// Returns the metrics that an expression uses. Empty if it is not valid PromQL.
pub fn metrics_in(text: &str) -> Vec<String> {
    plan(text)
        .map(|plan| plan.leaves.into_iter().filter_map(|leaf| leaf.metric).collect())
        .unwrap_or_default()
}

/// Formats an expression like Prometheus does.
///
/// # Errors
/// 400: the text is not valid PromQL, or exceeds a limit.
pub fn formatted(text: &str) -> Result<String, Failure> {
    parse(text).map(|expr| expr.prettify())
}

/// Returns the syntax tree, in the same form as Prometheus.
///
/// # Errors
/// As [`formatted`].
pub fn syntax_tree(text: &str) -> Result<serde_json::Value, Failure> {
    serde_json::to_value(parse(text)?)
        .map_err(|e| Failure::execution(format!("cannot serialize the syntax tree: {e}")))
}

fn parse(text: &str) -> Result<Expr, Failure> {
    let over = |what: &str, limit: usize| {
        Err(Failure::bad_data(format!("the expression has more than {limit} {what}")))
    };
    if text.len() > PROMQL_BYTES_MAX {
        return over("bytes", PROMQL_BYTES_MAX);
    }
    if tokens(text) > PROMQL_TOKENS_MAX {
        return over("tokens", PROMQL_TOKENS_MAX);
    }
    if regexes(text) > PROMQL_REGEXES_MAX {
        return over(
            "regular expressions (not counting plain alternatives such as `a|b`)",
            PROMQL_REGEXES_MAX,
        );
    }
    durations::check(text).map_err(|why| Failure::bad_data(format!("parse error: {why}")))?;
    let text = durations::without_raw_strings(text);
    // A last resort: a panic of the parser only fails this query.
    match std::panic::catch_unwind(|| parse_promql(&text)) {
        Ok(Ok(expr)) => Ok(expr),
        Ok(Err(e)) => Err(Failure::bad_data(format!("parse error: {e}"))),
        Err(_) => Err(Failure::bad_data("parse error: a number is out of range")),
    }
}

/// Counts the tokens outside of strings. Their number bounds the depth of the syntax tree.
fn tokens(text: &str) -> usize {
    let (mut count, mut in_word, mut quote, mut escaped) = (0, false, None, false);
    for c in text.chars() {
        if let Some(open) = quote {
            match c {
                _ if escaped => escaped = false,
                '\\' if open != '`' => escaped = true,
                c if c == open => quote = None,
                _ => {}
            }
            continue;
        }
        let is_word = c.is_alphanumeric() || matches!(c, '_' | ':' | '.');
        count += usize::from(!(c.is_whitespace() || is_word && in_word));
        in_word = is_word;
        if matches!(c, '"' | '\'' | '`') {
            quote = Some(c);
        }
    }
    count
}

/// Counts the regular expressions in a query, except plain alternations such as `a|b`.
fn regexes(text: &str) -> usize {
    let (mut count, mut before, mut is_regex) = (0, ' ', false);
    for (first, token) in durations::tokens(text) {
        match first {
            '#' => {}
            c if c.is_whitespace() => {}
            '"' | '\'' | '`' => {
                count += usize::from(is_regex && !is_plain_regex(token, first));
                is_regex = false;
            }
            '~' => is_regex = matches!(before, '=' | '!'),
            _ => is_regex = false,
        }
        before = first;
    }
    count
}

/// Whether the regular expression in a string literal needs no compilation.
fn is_plain_regex(string: &str, quote: char) -> bool {
    let inner = string.strip_prefix(quote).and_then(|s| s.strip_suffix(quote)).unwrap_or(string);
    let regex = if quote == '`' { inner.to_owned() } else { inner.replace("\\\\", "\\") };
    matches!(regex.as_str(), ".*" | ".+") || alternatives(&regex).is_some()
}

/// Returns the alternatives of a regular expression of the form `a|b` or `(a|b)`, or `None` if it
/// is more complex.
pub fn alternatives(regex: &str) -> Option<Vec<String>> {
    let inner = regex.strip_prefix('(').and_then(|r| r.strip_suffix(')')).unwrap_or(regex);
    let mut texts = vec![String::new()];
    let mut chars = inner.chars();
    while let Some(c) = chars.next() {
        let text = texts.last_mut()?;
        match c {
            // Escaped punctuation such as `\.` is plain text, but `\d` is not.
            '\\' => text.push(chars.next().filter(char::is_ascii_punctuation)?),
            '|' => texts.push(String::new()),
            '.' | '+' | '*' | '?' | '(' | ')' | '[' | ']' | '{' | '}' | '^' | '$' => return None,
            c => text.push(c),
        }
    }
    Some(texts)
}

/// Quotes a part of the expression for an error, shortened if necessary.
pub fn excerpt(part: &impl std::fmt::Display) -> String {
    let text = part.to_string();
    if text.chars().count() <= SHOWN_CHARS {
        text
    } else {
        format!("{}...", text.chars().take(SHOWN_CHARS).collect::<String>())
    }
}

fn unsupported(what: &str, part: &impl std::fmt::Display, instead: &str) -> Failure {
    Failure::execution(format!("{what} is not supported in `{}`{instead}", excerpt(part)))
}

fn without_parens(mut expr: &Expr) -> &Expr {
    while let Expr::Paren(inner) = expr {
        expr = &inner.expr;
    }
    expr
}

mod grouping;
#[cfg(test)]
mod tests;
