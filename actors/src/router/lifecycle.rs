//! The lifecycle of a node: [`start`] opens its data, [`restarts`] reopens shards that stopped,
//! [`readiness`] reports whether it can accept writes, and [`shutdown`] hands over to the other
//! nodes. [`deleted_files`] puts back what another program deletes meanwhile, and [`salvage`] lets a
//! single node start again after its files were damaged.

pub(super) mod deleted_files;
mod readiness;
mod restarts;
pub(super) mod salvage;
mod shutdown;
pub(super) mod start;
