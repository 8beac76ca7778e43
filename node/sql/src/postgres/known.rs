//! The data that the catalog describes: the client's session and its tables.

use std::sync::Arc;

use tallymesh_protocol::sql::PgClient;

use super::types::{self, Type};
use crate::table::columns::Columns;

/// First OID of user tables in PostgreSQL.
const FIRST_OID: u32 = 16_384;

#[derive(Debug)]
pub struct Known {
    pub client: PgClient,
    pub tables: Vec<(String, Arc<Columns>)>,
}

/// A column of a user table.
pub struct Column<'a> {
    pub table_oid: u32,
    pub table: &'a str,
    pub name: &'a str,
    /// Position in the table, starting at 1.
    pub place: usize,
    pub of: Type,
    pub is_nullable: bool,
    pub about: &'static str,
}

impl Known {
    pub fn new(client: &PgClient, tables: Vec<(String, Arc<Columns>)>) -> Self {
        Self { client: client.clone(), tables }
    }

    /// Returns the tables with their OIDs. The OIDs are stable as long as no new kind of table is
    /// added.
    pub fn numbered(&self) -> impl Iterator<Item = (u32, &str, &Columns)> {
        (FIRST_OID..)
            .zip(&self.tables)
            .map(|(oid, (name, columns))| (oid, name.as_str(), &**columns))
    }

    pub fn columns(&self) -> impl Iterator<Item = Column<'_>> {
        self.numbered().flat_map(|(table_oid, table, columns)| {
            columns.schema.fields().iter().zip(&columns.abouts).enumerate().filter_map(
                move |(at, (field, about))| {
                    let of = types::of(types::oid(field))?;
                    Some(Column {
                        table_oid,
                        table,
                        name: field.name(),
                        place: at + 1,
                        of,
                        is_nullable: field.is_nullable(),
                        about,
                    })
                },
            )
        })
    }
}
