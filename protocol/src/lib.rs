//! The values that all parts of Tallymesh share: events, metric keys, batches, aggregates, queries,
//! and how they are encoded for the log, the disk and other nodes. No I/O, no clock, no randomness.
//!
//! The types follow the data. On the way in ([`event`]):
//!
//! ```text
//! &[u8] -> Event -> ShardBatch -> (log entry)
//! ```
//!
//! On the way out ([`query`]):
//!
//! ```text
//! MetricQuery -> ShardQuery -> PartialAnswer -> Answer
//! ```

pub mod alert;
mod caller;
pub mod dashboard;
pub mod encode;
pub mod error;
pub mod event;
pub mod filter;
pub mod hash;
pub mod limits;
mod log;
mod metric;
pub mod profile;
pub mod query;
mod settings;
pub mod time;

pub use caller::{access, tenant};
pub use log::{command, history, log_format, parcel, replay};
pub use metric::{aggregate, cardinality, definition, key, weight};
pub use query::sql;
pub use settings::{completeness, hot, retention, sampling, schema, shard_settings};
pub use tallymesh_journeys::varint;
