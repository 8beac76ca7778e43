//! Tests of the external systems in which a cluster stores data: backups, an object store and
//! ClickHouse.

mod backups;
mod clickhouse;
mod object_store;
