//! Replicas of shards on different nodes: [`files`] and `backup` transfer their data, `loans`
//! keeps it meanwhile, [`compare`] finds differences, and [`repair`] replaces wrong replicas.

mod backup;
pub mod compare;
pub mod files;
pub(crate) mod loans;
pub mod repair;
