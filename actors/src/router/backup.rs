//! Backups: [`capture`] reads a consistent snapshot of each shard, and [`restore`] builds the data
//! directory of a new cluster from these snapshots.

pub(super) mod capture;
pub(super) mod restore;
