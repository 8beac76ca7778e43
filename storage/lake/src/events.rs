//! Parquet files of raw events. Fields that every event has, and common properties ([`columns`]),
//! have columns of their own; the other properties are stored as JSON.

mod column_reader;
pub mod columns;
mod gather;
mod ids;
mod merge;
mod read;
mod rewrite;
mod split;
#[cfg(test)]
mod tests;
mod write;

use std::sync::{Arc, LazyLock};

use parquet::schema::parser::parse_message_type;
use parquet::schema::types::Type;

pub use merge::{MergedEvents, merge_events};
pub use read::ParquetEvents;
pub use rewrite::{first_gone, has_any, write_without};
pub use write::write_events;
pub(crate) use write::{About, write_some};

/// Metadata key for the property columns of a file, in order: `[["page", false]]`. The flag says
/// whether some events have the property in their JSON as well.
const PROPERTIES_KEY: &str = "tallymesh.properties";

/// The columns of every file. `number` is the order of arrival within the shard. Column ids are
/// permanent, as in files of windows, and property columns follow. New columns must begin with
/// `tm_`, because no property column does.
pub(crate) const MESSAGE: &str = "message events {
    required binary tenant (STRING) = 1;
    required binary event (STRING) = 2;
    required int64 time (TIMESTAMP(MICROS,true)) = 3;
    required int64 received (TIMESTAMP(MICROS,true)) = 4;
    optional binary event_id (STRING) = 5;
    optional binary user_id (STRING) = 6;
    optional binary anonymous_id (STRING) = 7;
    optional binary session_id (STRING) = 8;
    optional binary source (STRING) = 9;
    optional binary device_type (STRING) = 10;
    optional binary country_code (STRING) = 11;
    optional binary schema_version (STRING) = 12;
    optional binary properties (STRING) = 13;
    optional double value = 14;
    optional double weight = 15;
    required boolean properties_omitted = 16;
    required int64 number = 17;
    required int32 shard = 18;
}";

/// The optional text columns, in order.
const TEXTS: [&str; 9] = [
    "event_id",
    "user_id",
    "anonymous_id",
    "session_id",
    "source",
    "device_type",
    "country_code",
    "schema_version",
    "properties",
];

pub(crate) static SCHEMA: LazyLock<Arc<Type>> = LazyLock::new(|| {
    Arc::new(
        parse_message_type(MESSAGE)
            .unwrap_or_else(|error| unreachable!("the schema is a constant: {error}")),
    )
});

/// The open files of raw events.
pub type OpenEvents = crate::open::OpenCache<ParquetEvents>;
