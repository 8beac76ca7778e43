//! Exports windows (called rollups in ClickHouse) and raw events to ClickHouse. The copy stays
//! correct through crashes and late events, and when rows are deleted in ClickHouse.
//!
//! The version of a row is the log index at which it was read ([`rows::version`]). So ClickHouse
//! keeps the newest row, even if rows arrive late or twice.
//!
//! - [`flush`] decides what is written when.
//! - [`states`] and [`rows`] encode the data for the tables in [`schema`].
//! - [`compare`] finds rollups with a wrong number of events, and [`contents`] those with wrong
//!   values or users.
//! - [`server`] is the client.

pub mod backoff;
pub mod compare;
pub mod contents;
pub mod events;
pub mod flush;
pub mod rows;
pub mod schema;
pub mod server;
pub mod states;
#[cfg(any(test, feature = "test-server"))]
pub mod test_server;
#[cfg(test)]
mod with_clickhouse;
