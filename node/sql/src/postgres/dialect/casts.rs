//! Casts to types that DataFusion lacks, such as `regclass`.

use datafusion::sql::sqlparser::ast::{BinaryOperator, DataType, Expr, TimezoneInfo};

use crate::functions::times::without_offset;
use crate::plan::expressions::{
    arguments, array, cast, literal, null, null_text, number, text, written,
};
use crate::postgres::catalog::Relation;
use crate::postgres::lookup::{FORMAT_TYPE, TABLE_NAME, TABLE_OID};
use crate::postgres::names::parts;
use crate::postgres::{PUBLIC, types, values};

/// Types that are represented as text.
const TEXTS: [&str; 12] = [
    "name", "char", "bpchar", "json", "jsonb", "uuid", "citext", "unknown", "inet", "regproc",
    "regrole", "xml",
];
const WHOLE: [&str; 4] = ["oid", "xid", "cid", "tid"];

/// Returns the argument if the expression is a call of [`TABLE_NAME`].
fn named_by(expr: &Expr) -> Option<&Expr> {
    let Expr::Function(function) = expr else { return None };
    let is_it = function
        .name
        .0
        .last()
        .and_then(|part| part.as_ident())
        .is_some_and(|name| name.value == TABLE_NAME);
    arguments(function).first().copied().filter(|_| is_it)
}

/// Whether a cast may turn an instant into a time without a zone.
pub fn is_to_wall_clock(expr: &Expr, to: &DataType) -> bool {
    matches!(to, DataType::Timestamp(_, TimezoneInfo::None | TimezoneInfo::WithoutTimeZone))
        && !matches!(expr, Expr::Value(_))
        && literal(expr).is_none()
}

/// Cuts the offset off the texts that a cast to a date or local time is compared with. JDBC sends
/// times as such texts.
pub fn drop_offsets(comparison: &mut Expr) {
    use BinaryOperator::{Eq, Gt, GtEq, Lt, LtEq, NotEq};
    let sides: Vec<&mut Expr> = match comparison {
        Expr::BinaryOp { left, op: Eq | NotEq | Lt | LtEq | Gt | GtEq, right } => vec![left, right],
        Expr::Between { expr, low, high, .. } => vec![expr, low, high],
        _ => return,
    };
    if sides.iter().any(|side| is_local(side)) {
        for side in sides {
            if let Some(local) =
                literal(side).map(without_offset).filter(|it| Some(*it) != literal(side))
            {
                *side = text(local);
            }
        }
    }
}

fn is_local(time: &Expr) -> bool {
    match time {
        Expr::Nested(inner) => is_local(inner),
        Expr::Cast { data_type, .. } => has_no_zone(data_type),
        _ => false,
    }
}

fn has_no_zone(of: &DataType) -> bool {
    matches!(
        of,
        DataType::Date | DataType::Timestamp(_, TimezoneInfo::None | TimezoneInfo::WithoutTimeZone)
    )
}

/// Replaces a cast of a text to a date or time that DataFusion would refuse, or read differently.
pub fn of_time(given: &str, to: &DataType) -> Option<Expr> {
    let is_epoch = given.eq_ignore_ascii_case("epoch");
    let read = match to {
        to if has_no_zone(to) => {
            if is_epoch {
                "1970-01-01"
            } else {
                without_offset(given)
            }
        }
        DataType::Timestamp(..) if is_epoch => "1970-01-01T00:00:00Z",
        _ => return None,
    };
    (read != given).then(|| cast(text(read), to.clone()))
}

pub fn replacement(expr: &Expr, to: &DataType) -> Option<Expr> {
    if let Some(time) = literal(expr).and_then(|given| of_time(given, to)) {
        return Some(time);
    }
    let named = to.to_string().to_lowercase().replace("pg_catalog.", "").replace('"', "");
    if let Some(of) = named.strip_suffix("[]") {
        // An array literal, such as `'{a,b}'::text[]`.
        let list = values::list(literal(expr)?).ok()?;
        let is_number = types::named(of).is_some_and(|of| of.category == "N");
        return Some(array(
            list.into_iter()
                .map(|value| {
                    value.map_or_else(
                        null,
                        |value| {
                            if is_number { number(value) } else { text(&value) }
                        },
                    )
                })
                .collect(),
        ));
    }
    Some(match (named.as_str(), literal(expr)) {
        ("regclass", Some(name)) => {
            let name = parts(name);
            let (name, before) = name.split_last()?;
            match Relation::find(before.last().map(String::as_str), name) {
                Some(relation) if relation.oid != 0 => number(relation.oid),
                _ => written(&format!("CAST({TABLE_OID}($1) AS BIGINT)"), &[&text(name)])?,
            }
        }
        ("regclass", None) => written(&format!("{TABLE_NAME}($1)"), &[expr])?,
        ("regtype", Some(name)) => types::named(name).map_or_else(null, |of| number(of.oid)),
        ("regtype", None) => written(&format!("{FORMAT_TYPE}($1)"), &[expr])?,
        ("regnamespace", Some(name)) => number(if name == PUBLIC { 2_200 } else { 11 }),
        ("regnamespace", None) => null_text(),
        // A function name, as in `'array_in(cstring,oid,integer)'::regprocedure`.
        ("regproc" | "regprocedure", Some(name)) => {
            text(name.trim_start_matches("pg_catalog.").split('(').next()?)
        }
        // The OID of a named table, as in `'events'::regclass::oid`.
        (of, None) if WHOLE.contains(&of) && named_by(expr).is_some() => {
            written(&format!("CAST({TABLE_OID}($1) AS BIGINT)"), &[named_by(expr)?])?
        }
        (of, Some(name)) if WHOLE.contains(&of) && name.parse::<i64>().is_err() => null(),
        (of, _) if WHOLE.contains(&of) => cast(expr.clone(), DataType::BigInt(None)),
        (of, _) if TEXTS.contains(&of) => cast(expr.clone(), DataType::Text),
        (of, _) if matches!(to, DataType::Custom(..)) => {
            written(&format!("CAST($1 AS {of})"), &[expr])?
        }
        _ => return None,
    })
}
