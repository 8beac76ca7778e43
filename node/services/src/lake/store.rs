//! The life of a history file in the store, a directory or a bucket that all nodes share.
//!
//! 1. `presence` verifies that it is the store that has the earlier files, `peers` that all
//!    nodes see the same one, and `users` that nobody else uses it. `fence` keeps out nodes that a
//!    recovery left behind. `access` runs these checks from the start, and reports a store that
//!    cannot be used, to `/health` and to the other nodes.
//! 2. `uploads` puts the file there, after which the replicas delete their copies. `refusals`
//!    keeps a file that fails from holding up the others, and `classes` says when it is due for
//!    another storage class.
//! 3. `audit` checks that it is still there, and puts it back from the cache if not.
//! 4. `sweeps` deletes it once its shard has not referred to it for a while.
//!
//! All of them reach the store through `client`. Jobs that read many files use `read_ahead`, and
//! those that check many use `failures`.

mod access;
mod audit;
mod classes;
#[cfg_attr(not(feature = "lake"), path = "store/without_client.rs")]
mod client;
mod failures;
mod fence;
mod peers;
mod presence;
mod read_ahead;
mod refusals;
mod sweeps;
mod uploads;
mod users;

pub(super) use access::Access;
pub use audit::StoreListing;
pub(super) use classes::Classes;
pub use client::Store;
pub(super) use failures::Failures;
pub(super) use peers::StorePeers;
pub(super) use presence::Presence;
pub(super) use read_ahead::JobRoom;
pub(crate) use read_ahead::{FeedError, Feeder, InOrder, Unopened};
pub(super) use refusals::Refusals;
pub(super) use sweeps::Sweeps;
pub(super) use users::StoreUsers;
