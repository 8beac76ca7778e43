//! The guarantees of a cluster, tested from outside with real processes and real faults.

mod alerts;
mod all_faults;
mod deletions;
mod events;
mod external;
mod failover_times;
mod flights;
mod hot_events;
mod journeys;
mod machine;
mod membership;
mod profiles;
mod promql;
mod replays;
mod test_cluster;
