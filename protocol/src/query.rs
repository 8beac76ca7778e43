//! Queries: parsing a client's request ([`request`], [`token`]), planning which windows to read
//! ([`plan`]), and combining the answers of the shards ([`merge`], [`answer`]). [`prepared`] takes
//! a query through these steps. [`wire`] defines the messages between nodes, and [`sql`] the
//! messages to the SQL process.

pub mod ad_hoc;
pub mod answer;
pub mod audit;
mod cursor;
pub mod events;
pub mod gap;
pub mod journeys;
pub mod merge;
pub mod plan;
pub mod prepared;
pub mod request;
pub mod sql;
pub mod token;
pub mod wire;

/// Values of the `group_by` dimensions, in the order of the query.
pub type GroupKey = Vec<Option<String>>;
