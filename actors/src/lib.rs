//! All shards of a cluster behind one handle, [`ShardRouter`]. Also limits the memory of requests
//! ([`admission`]), and shows events as they arrive ([`tail`]).
//!
//! Builds on `tallymesh-cluster` (the other nodes, and the state that all agree on), which builds
//! on `tallymesh-replica` (the shard replicas of this node).

pub mod admission;
mod router;
pub mod tail;

pub use router::{Agreed, CapturedShard, RequestNumber, Restoring, Salvage, ShardRouter};
