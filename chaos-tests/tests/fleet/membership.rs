//! Nodes that form a cluster, join it, leave it, or are lost.

mod batches;
mod bootstrap;
mod growth;
mod lost_nodes;
mod majority;
mod moved_shards;
mod paused_node;
mod returning_nodes;
mod room;
mod shared_log;
mod unknown_peers;
