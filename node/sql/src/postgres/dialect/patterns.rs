//! Rewrites the forms of `LIKE` that DataFusion lacks: `like any (…)`, and escape characters other
//! than the backslash.

use datafusion::sql::sqlparser::ast::{BinaryOperator, Expr};

use crate::plan::expressions::{boolean, literal, null, text};
use crate::postgres::values;

/// Returns the list in `x like any (array['a%', 'b%'])`, where it may also be `'{a%,b%}'`.
pub fn any_of(expr: &Expr) -> Option<Vec<Expr>> {
    let (Expr::Like { any: true, pattern, .. } | Expr::ILike { any: true, pattern, .. }) = expr
    else {
        return None;
    };
    let mut list = &**pattern;
    while let Expr::Nested(inner) | Expr::Cast { expr: inner, .. } = list {
        list = inner;
    }
    match list {
        Expr::Array(list) => Some(list.elem.clone()),
        list => {
            let list = values::list(literal(list)?).ok()?.into_iter();
            Some(list.map(|value| value.map_or_else(null, |value| text(&value))).collect())
        }
    }
}

/// Rewrites `x like any (…)` as `x like 'a%' or x like 'b%'`, because DataFusion has no `any`
/// there. The tree is balanced: in a chain, each `or` would be one level deeper.
pub fn spelled_out(expr: &Expr, patterns: &[Expr]) -> Expr {
    match patterns {
        [] => boolean(false),
        [one] => {
            let mut expr = expr.clone();
            if let Expr::Like { any, pattern, .. } | Expr::ILike { any, pattern, .. } = &mut expr {
                (*any, **pattern) = (false, one.clone());
            }
            expr
        }
        more => {
            let (left, right) = more.split_at(more.len() / 2);
            let (left, right) = (spelled_out(expr, left), spelled_out(expr, right));
            Expr::BinaryOp { left: left.into(), op: BinaryOperator::Or, right: right.into() }
        }
    }
}

/// Converts a `LIKE` pattern to one with backslash as its escape character.
pub fn escaped(pattern: &str, escape: &str) -> String {
    let (mut made, mut letters) = (String::new(), pattern.chars());
    while let Some(letter) = letters.next() {
        if escape.starts_with(letter) {
            made.push('\\');
            made.extend(letters.next());
        } else {
            made.extend((letter == '\\').then_some('\\').into_iter().chain([letter]));
        }
    }
    made
}
