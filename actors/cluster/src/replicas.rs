//! Replicas of shards on different nodes: [`files`] and `backup` transfer their data, [`compare`]
//! finds differences, and [`repair`] replaces wrong replicas.

mod backup;
pub mod compare;
pub mod files;
pub mod repair;
