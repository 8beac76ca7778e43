//! `[sql]`: the resources that SQL queries may use.

use std::net::ToSocketAddrs;

use serde::{Deserialize, Serialize};

use crate::ConfigError;
use crate::faults::{at_least, between, invalid};
use crate::units::{ByteSize, Period};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Sql {
    /// The program that runs SQL queries; empty means `tallymesh-sql` in the directory of this
    /// executable.
    pub program: String,
    /// Address for clients that speak PostgreSQL's protocol; empty means no such port.
    pub postgres: String,
    pub timeout: Period,
    /// Maximum number of queries that run at the same time; others wait.
    pub concurrency: usize,
    /// Memory of all running queries together; what does not fit spills to disk.
    pub memory: ByteSize,
    pub spill_max: ByteSize,
    /// Maximum total size of the files that one query may read.
    pub scan_max: ByteSize,
    /// Maximum number of rows in one result.
    pub rows_max: usize,
}

impl Default for Sql {
    fn default() -> Self {
        Self {
            program: String::new(),
            postgres: String::new(),
            timeout: Period::seconds(60),
            concurrency: 4,
            memory: ByteSize::mib(1 << 10),
            spill_max: ByteSize::mib(8 << 10),
            scan_max: ByteSize::mib(32 << 10),
            rows_max: 100_000,
        }
    }
}

impl Sql {
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        if !self.postgres.is_empty()
            && let Err(e) = self.postgres.to_socket_addrs()
        {
            return invalid(
                "sql.postgres",
                format!("`{}`: {e}; write for example \"127.0.0.1:5432\"", self.postgres),
            );
        }
        between("sql.timeout", self.timeout, Period::ms(100), Period::hours(1))?;
        at_least("sql.concurrency", self.concurrency as u64, 1)?;
        at_least("sql.memory", self.memory.0, 64 << 20)?;
        at_least("sql.scan_max", self.scan_max.0, 1)?;
        at_least("sql.rows_max", self.rows_max as u64, 1)
    }
}
