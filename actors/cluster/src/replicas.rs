//! Replicas of shards on different nodes: [`files`] and `backup` transfer their data, `loans`
//! keeps it meanwhile, [`compare`] finds differences, and [`repair`] replaces wrong replicas.
//! `damage` decides what to do about damaged files, and `raw_damage` finds out who can read raw
//! events that are damaged here. `abandoned` deletes what was transferred in vain.
//! `context` is how the shards of this node reach their other replicas.

mod abandoned;
mod attempts;
mod backup;
pub mod compare;
pub(crate) mod context;
pub(crate) mod damage;
pub mod files;
pub(crate) mod loans;
mod raw_damage;
pub mod repair;
