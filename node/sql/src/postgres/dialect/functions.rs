//! Replaces functions that DataFusion lacks with a constant, or with an equivalent function.

use datafusion::sql::sqlparser::ast::{DataType, Expr, Function, FunctionArguments};
use tallymesh_protocol::sql::PgClient;

use super::casts;
use super::subqueries::gathered;
use crate::functions::wall_clock::WALL_CLOCK;
use crate::plan::expressions::{
    arguments, array, boolean, literal, null_text, number, text, written,
};
use crate::postgres::catalog::SYSTEM;
use crate::postgres::lookup::{COMMENT, FORMAT_TYPE, QUOTE_IDENT, TABLE_OID};
use crate::postgres::names::{folded, parts};
use crate::postgres::{PUBLIC, UTC, empty, types};

/// The server version reported to clients. It must match the PostgreSQL version of the catalog.
const VERSION: &str = concat!("PostgreSQL 15.0 (Tallymesh ", env!("CARGO_PKG_VERSION"), ")");

fn setting(client: &PgClient, name: &str) -> Expr {
    client
        .settings
        .iter()
        .find(|(known, _)| known.eq_ignore_ascii_case(name))
        .map_or_else(null_text, |(_, value)| text(value))
}

/// Returns a replacement for a function call: a constant, or a function that DataFusion has.
pub fn replacement(function: &Function, client: &PgClient) -> Option<Expr> {
    let name = folded(function.name.0.last()?.as_ident()?);
    let arguments = arguments(function);
    if function.over.is_some() {
        return None;
    }
    let is_zoned = client.time_zone != UTC;
    let user = || text(&client.user);
    Some(match (name.as_str(), &arguments[..]) {
        ("version", []) => text(VERSION),
        ("current_database" | "current_catalog", []) => text(&client.database),
        ("current_schema", []) => text(PUBLIC),
        ("current_user" | "session_user" | "current_role", []) => user(),
        ("pg_get_userbyid", [_]) => user(),
        ("current_schemas", [all]) => {
            let system = (all.to_string().eq_ignore_ascii_case("true")).then(|| text(SYSTEM));
            array(system.into_iter().chain([text(PUBLIC)]).collect())
        }
        ("current_setting", [name, ..]) => setting(client, literal(name)?),
        ("set_config", [_, value, _]) => (*value).clone(),
        ("pg_encoding_to_char", [_]) | ("pg_client_encoding" | "getdatabaseencoding", []) => {
            text("UTF8")
        }
        ("pg_backend_pid", []) => number(1),
        ("format_type", [_, _]) => written(&format!("{FORMAT_TYPE}($1)"), &arguments)?,
        ("obj_description", [_, ..]) => written(&format!("{COMMENT}($1, 0)"), &arguments)?,
        ("col_description", [_, _]) => written(&format!("{COMMENT}($1, $2)"), &arguments)?,
        ("to_regclass", [_]) => written(&format!("CAST({TABLE_OID}($1) AS BIGINT)"), &arguments)?,
        ("to_regtype", [name]) => match literal(name).and_then(types::named) {
            Some(of) => number(of.oid),
            None => written("CAST(NULL AS BIGINT)", &[])?,
        },
        ("mod", [_, _]) => written("($1 % $2)", &arguments)?,
        ("sign", [_]) => written("signum($1)", &arguments)?,
        ("date", [time]) => literal(time)
            .and_then(|given| casts::of_time(given, &DataType::Date))
            .or_else(|| written("CAST($1 AS DATE)", &arguments))?,
        ("localtimestamp", [] | [_]) if is_zoned => written(&format!("{WALL_CLOCK}(now())"), &[])?,
        ("localtimestamp", [] | [_]) => written("CAST(now() AS TIMESTAMP)", &[])?,
        // These give times in UTC, which the session would then cut into the wrong days.
        ("date_trunc", [_, _, _]) if is_zoned => {
            written("CAST(date_trunc($1, $2, $3) AS TIMESTAMPTZ)", &arguments)?
        }
        ("to_timestamp", [_]) if is_zoned => {
            written("CAST(to_timestamp($1) AS TIMESTAMPTZ)", &arguments)?
        }
        ("to_timestamp", [_, format]) if is_zoned && !literal(format)?.contains(['%', 'Z']) => {
            let local = "timezone($3, CAST(to_timestamp($1, $2) AS TIMESTAMP))";
            written(local, &[arguments[0], format, &text(&client.time_zone)])?
        }
        ("array_lower", [_, _]) => number(1),
        ("array_upper", [Expr::Array(list), _]) => number(list.elem.len()),
        ("array_upper", [_, _]) => written("array_length($1)", &arguments)?,
        ("parse_ident", [name]) => {
            array(parts(literal(name)?).iter().map(|part| text(part)).collect())
        }
        ("format", [pattern, values @ ..]) => formatted(literal(pattern)?, values)?,
        (
            "has_any_column_privilege"
            | "has_column_privilege"
            | "has_database_privilege"
            | "has_schema_privilege"
            | "has_table_privilege",
            [.., what],
        ) => {
            let what = literal(what)?.to_lowercase();
            boolean(["select", "usage", "connect"].iter().any(|may| what.contains(may)))
        }
        ("array", []) if matches!(function.args, FunctionArguments::Subquery(_)) => {
            let FunctionArguments::Subquery(query) = &function.args else { return None };
            if empty::is_nothing(query) { None } else { gathered(query) }
                .or_else(|| written("CAST(NULL AS TEXT[])", &[]))?
        }
        (name, _) if name.starts_with("pg_") && name.ends_with("_is_visible") => boolean(true),
        (name, _)
            if name.starts_with("pg_get_")
                || ["pg_size_pretty", "pg_tablespace_location", "shobj_description"]
                    .contains(&name) =>
        {
            null_text()
        }
        (name, _)
            if name.starts_with("pg_")
                && (name.ends_with("_size") || name.starts_with("pg_stat_get_")) =>
        {
            number(0)
        }
        ("pg_is_in_recovery" | "pg_relation_is_publishable", _) => boolean(false),
        (
            "pg_advisory_unlock_all" | "inet_server_addr" | "inet_client_addr" | "inet_server_port",
            _,
        ) => null_text(),
        _ => return None,
    })
}

/// Rewrites `format('%I.%s', a, b)` as a concatenation.
fn formatted(pattern: &str, values: &[&Expr]) -> Option<Expr> {
    let (mut parts, mut values) = (Vec::new(), values.iter().copied());
    let mut pieces = pattern.split('%');
    parts.push(text(pieces.next()?));
    while let Some(piece) = pieces.next() {
        let mut rest = piece.chars();
        match rest.next() {
            Some('s') => parts.push(values.next()?.clone()),
            Some('I') => parts.push(written(&format!("{QUOTE_IDENT}($1)"), &[values.next()?])?),
            // `%%` is a percent sign.
            None => {
                parts.push(text(&format!("%{}", pieces.next()?)));
                continue;
            }
            _ => return None,
        }
        parts.push(text(rest.as_str()));
    }
    let places: Vec<String> = (1..=parts.len()).map(|at| format!("${at}")).collect();
    written(&format!("concat({})", places.join(", ")), &parts.iter().collect::<Vec<_>>())
}
