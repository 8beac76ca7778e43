//! Reading from a cluster: every node gives the same answer, also after one was lost.

mod events;
mod journeys;
mod profiles;
mod promql;
mod sql;
