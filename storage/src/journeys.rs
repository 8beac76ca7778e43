//! Rows for journey queries (funnels, sessions, retention, paths): who did what and when, in a few
//! bytes per event. They come from one of three places:
//!
//! - Most queries need only names and default dimensions, and read the rows that shards store for
//!   their people ([`JourneyStore`]).
//! - Queries by a few properties read rows that are made of raw events and cached ([`KnownRows`]).
//! - For all others, every raw event is read ([`Gathering`]).

mod backfill;
mod gather;
mod ids;
mod kinds;
mod known_rows;
mod store;

pub use backfill::{Backfill, FileNumbers, numbers_in};
pub use gather::{GatherStopped, Gathering, READ_BYTES_MAX};
pub use known_rows::KnownRows;
pub(crate) use store::{
    Delivery, JourneysManifest, JourneysSave, Piece, Said, SavedJourneys, Wanted,
};
pub use store::{
    JourneyStats, JourneyStore, LostRows, PinnedJourneys, RawRows, RawRowsQuery, RawRowsScan,
    RebuildStopped, RebuiltRows, RowFile, RowsDamaged, RowsGap, RowsRebuild, SealedParcel,
    WithRows,
};
