//! Converts the schema of our Parquet files into the columns of an Iceberg table, with the same
//! column ids.

use parquet::basic::{ConvertedType, Type as Physical};
use parquet::schema::types::Type;
use serde_json::{Value, json};

use crate::digest;

/// Returns all columns of a file's schema. None may be left out, because readers refuse files that
/// have more columns than their table.
pub fn columns(schema: &Type) -> Value {
    let fields: Value = schema.get_fields().iter().map(|field| column(field)).collect();
    // Readers remember schemas by id, and a restored cluster may give a table other columns.
    let id = u32::from_str_radix(&digest(fields.to_string().as_bytes())[..7], 16).unwrap_or(0);
    json!({"type": "struct", "schema-id": id, "fields": fields})
}

fn column(column: &Type) -> Value {
    json!({
        "id": column.get_basic_info().id(),
        "name": column.name(),
        "required": !column.is_optional(),
        "type": type_of(column)
    })
}

fn type_of(column: &Type) -> Value {
    let id = |of: &Type| of.get_basic_info().id();
    match column.get_basic_info().converted_type() {
        ConvertedType::LIST => {
            let element = &column.get_fields()[0].get_fields()[0];
            json!({
                "type": "list",
                "element-id": id(element),
                "element": type_of(element),
                "element-required": !element.is_optional()
            })
        }
        ConvertedType::MAP => {
            let [key, value] = [0, 1].map(|at| &column.get_fields()[0].get_fields()[at]);
            json!({
                "type": "map",
                "key-id": id(key),
                "key": type_of(key),
                "value-id": id(value),
                "value": type_of(value),
                "value-required": !value.is_optional()
            })
        }
        ConvertedType::TIMESTAMP_MICROS => json!("timestamptz"),
        _ => json!(match column.get_physical_type() {
            Physical::BOOLEAN => "boolean",
            Physical::INT32 => "int",
            Physical::INT64 => "long",
            Physical::DOUBLE => "double",
            _ => "string",
        }),
    }
}
