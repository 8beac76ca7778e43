//! The tables of `pg_catalog` and `information_schema`, about a hundred in all. Twenty have rows,
//! mainly those that describe tables, columns and types; the others are empty.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use datafusion::arrow::array::{
    ArrayRef, BooleanArray, Float32Array, Float64Array, Int16Array, Int32Array, Int64Array,
    StringArray, UInt32Array, new_null_array,
};
use datafusion::arrow::datatypes::{DataType, Field, Schema, TimeUnit};
use datafusion::arrow::record_batch::{RecordBatch, RecordBatchOptions};
use datafusion::catalog::{MemTable, SchemaProvider, TableProvider};
use datafusion::common::{DataFusionError, Result};
use serde_json::{Value, json};

use super::known::Known;
use super::{PUBLIC, types};
use crate::output::describe::about_of;

pub const SYSTEM: &str = "pg_catalog";
pub const INFORMATION: &str = "information_schema";

/// The definitions of the catalog tables, one per line.
const RELATIONS: &str = include_str!("catalog/relations.txt");
/// Tables with rows.
const FILLED: [&str; 20] = [
    "pg_am",
    "pg_attribute",
    "pg_authid",
    "pg_class",
    "pg_database",
    "pg_description",
    "pg_namespace",
    "pg_roles",
    "pg_settings",
    "pg_tables",
    "pg_tablespace",
    "pg_type",
    "pg_user",
    "columns",
    "enabled_roles",
    "information_schema_catalog_name",
    "role_table_grants",
    "schemata",
    "table_privileges",
    "tables",
];
/// OIDs and names of schemas.
const SCHEMAS: [(u32, &str); 3] = [(11, SYSTEM), (2_200, PUBLIC), (13_000, INFORMATION)];
const OWNER: u32 = 10;
const HEAP: u32 = 2;
const SPACE: u32 = 1_663;
const DATABASE: u32 = 16_000;

/// A catalog table.
#[derive(Clone, Copy, Debug)]
pub struct Relation {
    pub schema: &'static str,
    pub name: &'static str,
    /// The table's OID; 0 for views.
    pub oid: u32,
    columns: &'static str,
}

impl Relation {
    pub fn all() -> impl Iterator<Item = Self> {
        RELATIONS.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
            let (name, rest) = line.split_once(' ')?;
            let ((schema, name), (oid, columns)) = (name.split_once('.')?, rest.split_once(' ')?);
            Some(Self { schema, name, oid: oid.parse().ok()?, columns })
        })
    }

    /// Finds a catalog table by name. If no schema is given, only `pg_catalog` is searched.
    pub fn find(schema: Option<&str>, name: &str) -> Option<Self> {
        Self::all()
            .find(|relation| relation.name == name && relation.schema == schema.unwrap_or(SYSTEM))
    }

    pub fn is_empty(&self) -> bool {
        !FILLED.contains(&self.name)
    }

    /// Name, type and nullability of each column.
    pub fn columns(&self) -> impl Iterator<Item = (&'static str, char, bool)> {
        self.columns.split(' ').filter_map(|column| {
            let (name, of) = column.split_once(':')?;
            Some((name, of.chars().next()?, of.ends_with('?')))
        })
    }
}

pub struct Catalog {
    schema: &'static str,
    known: Arc<Known>,
}

impl fmt::Debug for Catalog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.schema)
    }
}

impl Catalog {
    pub fn new(schema: &'static str, known: Arc<Known>) -> Self {
        Self { schema, known }
    }
}

#[async_trait]
impl SchemaProvider for Catalog {
    fn table_names(&self) -> Vec<String> {
        Relation::all()
            .filter(|relation| relation.schema == self.schema)
            .map(|relation| relation.name.to_owned())
            .collect()
    }

    async fn table(&self, name: &str) -> Result<Option<Arc<dyn TableProvider>>, DataFusionError> {
        let Some(relation) = Relation::find(Some(self.schema), name) else { return Ok(None) };
        let rows = if relation.is_empty() { Vec::new() } else { rows(&self.known, name) };
        let columns: Vec<(Field, ArrayRef)> = relation
            .columns()
            .map(|(name, of, is_nullable)| column(name, of, is_nullable, &rows))
            .collect();
        let (fields, arrays): (Vec<Field>, Vec<ArrayRef>) = columns.into_iter().unzip();
        let schema = Arc::new(Schema::new(fields));
        let options = RecordBatchOptions::new().with_row_count(Some(rows.len()));
        let batch = RecordBatch::try_new_with_options(schema.clone(), arrays, &options)?;
        Ok(Some(Arc::new(MemTable::try_new(schema, vec![vec![batch]])?)))
    }

    fn table_exist(&self, name: &str) -> bool {
        Relation::find(Some(self.schema), name).is_some()
    }
}

/// Builds a column. Missing values are null if allowed, else 0, false or empty.
fn column(name: &str, of: char, is_nullable: bool, rows: &[Value]) -> (Field, ArrayRef) {
    let said = || rows.iter().map(|row| row.get(name).filter(|value| !value.is_null()));
    let or = |default: i64| (!is_nullable).then_some(default);
    let whole = || said().map(|value| value.and_then(Value::as_i64).or(or(0)));
    let list = |of: DataType| {
        new_null_array(&DataType::List(Arc::new(Field::new_list_field(of, true))), rows.len())
    };
    let array: ArrayRef = match of {
        'o' => {
            Arc::new(whole().map(|value| value.map(|value| value as u32)).collect::<UInt32Array>())
        }
        's' => {
            Arc::new(whole().map(|value| value.map(|value| value as i16)).collect::<Int16Array>())
        }
        'i' => {
            Arc::new(whole().map(|value| value.map(|value| value as i32)).collect::<Int32Array>())
        }
        'l' => Arc::new(whole().collect::<Int64Array>()),
        'f' => {
            Arc::new(whole().map(|value| value.map(|value| value as f32)).collect::<Float32Array>())
        }
        'd' => {
            Arc::new(whole().map(|value| value.map(|value| value as f64)).collect::<Float64Array>())
        }
        'b' => Arc::new(
            said()
                .map(|value| value.and_then(Value::as_bool).or((!is_nullable).then_some(false)))
                .collect::<BooleanArray>(),
        ),
        'z' => new_null_array(
            &DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into())),
            rows.len(),
        ),
        'S' => list(DataType::Int16),
        'O' => list(DataType::UInt32),
        'T' => list(DataType::Utf8),
        _ => Arc::new(
            said()
                .map(|value| value.and_then(Value::as_str).or((!is_nullable).then_some("")))
                .collect::<StringArray>(),
        ),
    };
    (Field::new(name, array.data_type().clone(), true), array)
}

fn rows(known: &Known, table: &str) -> Vec<Value> {
    let (database, user) = (&known.client.database, &known.client.user);
    let yes = |is: bool| if is { "YES" } else { "NO" };
    match table {
        "pg_am" => vec![
            json!({
                "oid": HEAP, "amname": "heap", "amhandler": "heap_tableam_handler", "amtype": "t"
            })
        ],
        "pg_namespace" => SCHEMAS.map(
            |(oid, name)| json!({"oid": oid, "nspname": name, "nspowner": OWNER})
        ).into(),
        "pg_database" => vec![json!({
            "oid": DATABASE,
            "datname": database,
            "datdba": OWNER,
            "encoding": 6,
            "datlocprovider": "c",
            "datallowconn": true,
            "datconnlimit": -1,
            "dattablespace": SPACE,
            "datcollate": "C.UTF-8",
            "datctype": "C.UTF-8"
        })],
        "pg_tablespace" => vec![json!({"oid": SPACE, "spcname": "pg_default", "spcowner": OWNER})],
        "pg_authid" | "pg_roles" => {
            vec![json!({"oid": OWNER, "rolname": user, "rolinherit": true, "rolcanlogin": true, "rolconnlimit": -1,
                "rolsuper": false,
                "rolcreaterole": false,
                "rolcreatedb": false,
                "rolreplication": false,
                "rolbypassrls": false})]
        }
        "pg_user" => vec![
            json!({
                "usename": user,
                "usesysid": OWNER,
                "usecreatedb": false,
                "usesuper": false,
                "userepl": false
            })
        ],
        "pg_settings" => {
            let row = |(name, setting): (&String, &String)| json!({
                "name": name, "setting": setting, "vartype": "string", "context": "user"
            });
            known.client.settings.iter().map(row).collect()
        }
        "pg_tables" => known
            .tables
            .iter()
            .map(
                |(name, _)| json!({
                    "schemaname": PUBLIC,
                    "tablename": name,
                    "tableowner": user,
                    "hasindexes": false,
                    "hasrules": false,
                    "hastriggers": false,
                    "rowsecurity": false
                })
            )
            .collect(),
        "pg_class" => known
            .numbered()
            .map(|(oid, name, columns)| {
                json!({"oid": oid, "relname": name, "relnamespace": 2_200, "relowner": OWNER, "relam": HEAP, "relfilenode": oid, "reltuples": -1,
                    "relpersistence": "p",
                    "relkind": "r",
                    "relnatts": columns.schema.fields().len(),
                    "relispopulated": true,
                    "relreplident": "d"})
            })
            .collect(),
        "pg_attribute" => known
            .columns()
            .map(|column| {
                json!({"attrelid": column.table_oid, "attname": column.name, "atttypid": column.of.oid, "attstattarget": -1, "attlen": column.of.length,
                    "attnum": column.place,
                    "attcacheoff": -1,
                    "atttypmod": -1,
                    "attbyval": column.of.is_by_value,
                    "attalign": column.of.alignment,
                    "attstorage": column.of.storage,
                    "attnotnull": !column.is_nullable,
                    "attislocal": true,
                    "attcollation": column.of.collation})
            })
            .collect(),
        "pg_description" => {
            let row = |column: super::known::Column<'_>| {
                json!({
                    "objoid": column.table_oid,
                    "classoid": 1_259,
                    "objsubid": column.place,
                    "description": column.about
                })
            };
            let of_table = |(oid, name, _): (u32, &str, _)| json!({
                "objoid": oid, "classoid": 1_259, "objsubid": 0, "description": about_of(name)
            });
            known.numbered().map(of_table).chain(known.columns().map(row)).collect()
        }
        "pg_type" => types::all()
            .map(|of| {
                let input = if of.category
                    == "A" { "array_in".to_owned() } else { format!("{}in", of.name) };
                // Arrow's driver identifies types by the name of their receive function. For older
                // types, that name has no underscore.
                let receive = match of.name {
                    _ if of.category == "A" => "array_recv".to_owned(),
                    "date" | "interval" | "json" | "jsonb" | "numeric" | "time" | "timestamp" | "timestamptz" | "uuid" => {
                        format!("{}_recv", of.name)
                    }
                    name => format!("{name}recv"),
                };
                json!({"oid": of.oid, "typname": of.name, "typnamespace": 11, "typowner": OWNER, "typlen": of.length, "typbyval": of.is_by_value,
                    "typtype": of.kind,
                    "typcategory": of.category,
                    "typisdefined": true,
                    "typdelim": ",",
                    "typelem": of.element,
                    "typarray": of.array,
                    "typinput": input,
                    "typreceive": receive,
                    "typalign": of.alignment,
                    "typstorage": of.storage,
                    "typtypmod": -1,
                    "typcollation": of.collation})
            })
            .collect(),
        "information_schema_catalog_name" => vec![json!({"catalog_name": database})],
        "enabled_roles" => vec![json!({"role_name": user})],
        "schemata" => SCHEMAS.map(
            |(_, name)| json!({"catalog_name": database, "schema_name": name, "schema_owner": user})
        ).into(),
        "tables" => known
            .tables
            .iter()
            .map(
                |(name, _)| json!({
                    "table_catalog": database,
                    "table_schema": PUBLIC,
                    "table_name": name,
                    "table_type": "BASE TABLE",
                    "is_insertable_into": "NO",
                    "is_typed": "NO"
                })
            )
            .collect(),
        "table_privileges" | "role_table_grants" => known
            .tables
            .iter()
            .map(
                |(name, _)| json!({
                    "grantor": user,
                    "grantee": user,
                    "table_catalog": database,
                    "table_schema": PUBLIC,
                    "table_name": name,
                    "privilege_type": "SELECT",
                    "is_grantable": "NO",
                    "with_hierarchy": "YES"
                })
            )
            .collect(),
        "columns" => known
            .columns()
            .map(|column| {
                let is_text = column.of.category == "S";
                let (bits, radix) = match column.of.oid {
                    types::INT8 => (json!(64), json!(2)),
                    types::FLOAT8 => (json!(53), json!(2)),
                    _ => (Value::Null, Value::Null),
                };
                json!({"table_catalog": database, "table_schema": PUBLIC, "table_name": column.table, "column_name": column.name, "ordinal_position": column.place,
                    "is_nullable": yes(column.is_nullable),
                    "data_type": if column.of.category == "A" { "ARRAY" } else { column.of.shown },
                    "character_octet_length": is_text.then_some(1 << 30),
                    "numeric_precision": bits,
                    "numeric_precision_radix": radix,
                    "datetime_precision": (column.of.category == "D").then_some(6),
                    "udt_catalog": database,
                    "udt_schema": SYSTEM,
                    "udt_name": column.of.name,
                    "dtd_identifier": column.place.to_string(),
                    "is_self_referencing": "NO",
                    "is_identity": "NO",
                    "identity_cycle": "NO",
                    "is_generated": "NEVER",
                    "is_updatable": "NO"})
            })
            .collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_table_with_rows_is_there_and_has_the_columns_that_they_name() {
        let known = super::super::tests::known();
        for name in FILLED {
            let relation = Relation::all()
                .find(|relation| relation.name == name)
                .unwrap_or_else(|| panic!("{name}"));
            let rows = rows(&known, name);
            let columns: Vec<&str> = relation.columns().map(|(name, ..)| name).collect();
            assert!(!rows.is_empty(), "{name}");
            for (said, _) in rows[0].as_object().expect("an object") {
                assert!(columns.contains(&said.as_str()), "{name} has no {said}");
            }
        }
    }
}
