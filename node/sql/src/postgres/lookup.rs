//! Catalog functions that look up a value, such as the name of a type.

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, StringArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::{
    ColumnarValue, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};

use super::catalog::Relation;
use super::known::Known;
use super::{PUBLIC, types};
use crate::output::describe::about_of;

/// The function that returns the name of a type, given its OID.
pub const FORMAT_TYPE: &str = "format_type";
/// The function that returns a comment, given the OID or name of a table and a column number.
pub const COMMENT: &str = "pg_comment";
/// The function that returns the name of a table, given its OID. If it is given a name, it returns
/// it unchanged.
pub const TABLE_NAME: &str = "pg_table_name";
/// The function that returns the OID of a table, given its name.
pub const TABLE_OID: &str = "pg_table_oid";
/// Quotes an identifier if it needs quotes.
pub const QUOTE_IDENT: &str = "quote_ident";

/// Words that need quotes when used as identifiers.
const RESERVED: [&str; 40] = [
    "all", "and", "any", "array", "as", "asc", "both", "case", "cast", "check", "collate",
    "column", "create", "default", "desc", "distinct", "do", "else", "end", "except", "false",
    "for", "from", "grant", "group", "having", "in", "into", "limit", "not", "null", "offset",
    "on", "or", "order", "select", "table", "to", "user", "where",
];

#[derive(Debug, PartialEq, Eq, Hash)]
struct Lookup {
    name: &'static str,
    signature: Signature,
    known: BTreeMap<String, String>,
    /// Whether unknown keys are returned unchanged instead of null.
    is_kept: bool,
}

impl ScalarUDFImpl for Lookup {
    fn name(&self) -> &str {
        self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Utf8)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let texts: Vec<ArrayRef> = args
            .args
            .iter()
            .map(|value| Ok(cast(&value.to_array(args.number_rows)?, &DataType::Utf8)?))
            .collect::<Result<_>>()?;
        let found = (0..args.number_rows).map(|row| {
            let parts = texts
                .iter()
                .map(|text| text.is_valid(row).then(|| text.as_string::<i32>().value(row)));
            let asked = parts.collect::<Option<Vec<&str>>>()?.join(":");
            self.known.get(&asked).cloned().or_else(|| self.is_kept.then_some(asked))
        });
        Ok(ColumnarValue::Array(Arc::new(found.collect::<StringArray>())))
    }
}

/// Quotes an identifier if necessary.
fn quoted(name: &str) -> String {
    let is_plain = name.starts_with(|c: char| c.is_ascii_lowercase() || c == '_')
        && name
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_');
    if is_plain && !RESERVED.contains(&name) {
        name.to_owned()
    } else {
        format!("\"{}\"", name.replace('"', "\"\""))
    }
}

/// Registers the catalog lookup functions in a session.
///
/// # Errors
/// Never fails in practice.
pub fn register(state: &mut SessionState, known: &Known) -> Result<()> {
    let system = || Relation::all().filter(|relation| relation.oid != 0);
    let called = known.numbered().map(|(oid, name, _)| (oid.to_string(), name.to_owned()));
    let called =
        called.chain(system().map(|relation| (relation.oid.to_string(), relation.name.to_owned())));
    let written = |name: &str| {
        [
            name.to_owned(),
            format!("{PUBLIC}.{name}"),
            format!("\"{PUBLIC}\".\"{name}\""),
            format!("\"{name}\""),
        ]
    };
    let numbered = known
        .numbered()
        .flat_map(|(oid, name, _)| written(name).map(|name| (name, oid.to_string())));
    let abouts =
        known.columns().map(|column| (column.table_oid, column.table, column.place, column.about));
    let abouts =
        abouts.chain(known.numbered().map(|(oid, name, _)| (oid, name, 0, about_of(name))));
    // A table may be given by its name, as in `obj_description(relname::regclass)`.
    let comments = abouts.flat_map(|(oid, name, place, about)| {
        written(name)
            .into_iter()
            .chain([oid.to_string()])
            .map(move |of| (format!("{of}:{place}"), about.to_owned()))
    });
    let names =
        known.columns().map(|column| (column.name.to_owned(), quoted(column.name))).collect();
    let lookups = [
        (
            FORMAT_TYPE,
            types::all().map(|of| (of.oid.to_string(), of.shown.to_owned())).collect(),
            false,
        ),
        (COMMENT, comments.collect(), false),
        (TABLE_NAME, called.collect(), true),
        (TABLE_OID, numbered.collect(), false),
        (QUOTE_IDENT, names, true),
    ];
    for (name, known, is_kept) in lookups {
        let signature = Signature::variadic_any(Volatility::Immutable);
        state.register_udf(Arc::new(ScalarUDF::from(Lookup {
            name,
            signature,
            known,
            is_kept,
        })))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_quotes_where_they_need_them() {
        let quoted = ["page", "user", "utm source", "Plan", "a\"b", "_1", "1a"].map(quoted);
        assert_eq!(
            quoted,
            ["page", "\"user\"", "\"utm source\"", "\"Plan\"", "\"a\"\"b\"", "_1", "\"1a\""]
        );
    }
}
