//! The lifecycle of a node: [`start`] opens its data, [`restarts`] reopens shards that stopped,
//! [`readiness`] reports whether it can accept writes, and [`shutdown`] hands over to the other
//! nodes. [`salvage`] lets a single node start again after its files were damaged.

mod readiness;
mod restarts;
pub(super) mod salvage;
mod shutdown;
pub(super) mod start;
