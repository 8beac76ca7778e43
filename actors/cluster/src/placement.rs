//! Placement of shards: [`plan`] decides what to move, `rebalancer` changes Raft groups
//! accordingly, `reconciler` opens and closes replicas on this node, and `replica_gc` deletes
//! the data of removed replicas. `disks` measures how much room there is.

pub(crate) mod disks;
pub mod plan;
pub(crate) mod rebalancer;
pub(crate) mod reconciler;
pub(crate) mod replica_gc;
