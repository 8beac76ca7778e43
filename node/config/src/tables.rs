//! Names of the open tables (Apache Iceberg) that a node offers to other programs, such as
//! `default.rollups_1h`.

use std::str::FromStr;

use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::Grain;
use tallymesh_storage::shard::held::TableOf;

/// The tables of each tenant.
pub const TABLES: [(&str, TableOf); 4] = [
    ("rollups_1m", TableOf::Windows(Grain::Minute)),
    ("rollups_1h", TableOf::Windows(Grain::Hour)),
    ("rollups_1d", TableOf::Windows(Grain::Day)),
    ("events", TableOf::Events),
];

/// The full name of a table: `default.rollups_1h`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableName {
    pub tenant: Tenant,
    pub of: TableOf,
}

impl TableName {
    pub fn new(tenant: &Tenant, table: &str) -> Option<Self> {
        let (_, of) = TABLES.iter().find(|(name, _)| *name == table)?;
        Some(Self { tenant: tenant.clone(), of: *of })
    }

    pub fn table(&self) -> &'static str {
        TABLES.iter().find(|(_, of)| *of == self.of).map_or("", |(name, _)| name)
    }

    /// Returns the folder of the table's files. History files are stored in the same folder.
    pub fn folder(&self) -> String {
        format!("{}/{}", self.tenant, self.table())
    }

    /// The inverse of [`Self::folder`].
    pub fn from_folder(folder: &str) -> Option<Self> {
        let (tenant, table) = folder.split_once('/')?;
        Self::new(&Tenant::new(tenant), table)
    }
}

impl std::fmt::Display for TableName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.tenant, self.table())
    }
}

impl FromStr for TableName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let named = text
            .split_once('.')
            .filter(|(tenant, _)| Tenant::is_valid_name(tenant))
            .and_then(|(tenant, table)| Self::new(&Tenant::new(tenant), table));
        let tables = TABLES.map(|(name, _)| name).join(", ");
        named.ok_or_else(|| {
            format!(
                "names `{text}`, which is not a table; write a tenant and one of {tables}, as in \
                 \"default.rollups_1h\""
            )
        })
    }
}
