//! Services that a node runs beside its shards: ingest, queries, history in files, exports, audits,
//! backups and alerts. [`App`] holds them all. `node/api` calls them on behalf of clients;
//! `node/src/boot.rs` starts and stops them.

pub mod alerts;
mod app;
pub mod audit;
pub mod backup;
pub mod clickhouse;
pub mod documents;
pub mod ingest;
pub mod lake;
pub mod node;
pub mod panel_metrics;
pub mod query;
pub mod replay;
pub mod request;

use tallymesh_config::{self as config, limits};

pub use app::{App, AppState};
