//! The guarantees of a cluster, tested from outside with real processes and real faults.

mod alerts;
mod all_faults;
mod external;
mod failover_times;
mod flights;
mod hot_events;
mod machine;
mod membership;
mod out_of_files;
mod read;
mod recount;
mod test_cluster;
