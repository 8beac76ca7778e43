//! Queries: parsing what a client asks ([`query`], [`filter`], [`formula`], [`token`]), planning
//! which windows to read ([`plan`]), sending queries and answers between nodes ([`wire`]) and to
//! the SQL process ([`sql`]), and combining the answers of the shards ([`merge`], [`answer`]).

pub mod ad_hoc;
pub mod answer;
pub mod audit;
pub mod events;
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
