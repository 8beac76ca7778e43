//! History files: windows and raw events that were moved out of the memory of the shards, as
//! Parquet files that any engine can read.
//!
//! - [`windows`] and [`events`] write, read and merge the two kinds of files, and [`open`] keeps
//!   them open.
//! - `store` (with the feature `store`) puts files into a directory or bucket that all nodes share,
//!   and [`tiering`] decides when.
//! - [`iceberg`] publishes the files of all shards as one table, and [`copies`] adds copies of the
//!   data that is in no history file yet.
//!
//! The logs of the shards decide which files are current ([`tallymesh_protocol::history`]), never a
//! directory listing.

pub mod content;
pub mod copies;
pub mod events;
pub mod iceberg;
pub mod listing;
pub mod open;
pub mod orphans;
mod pages;
pub mod sized_lru;
#[cfg(feature = "store")]
pub mod store;
#[cfg(test)]
mod tests;
pub mod tiering;
pub mod windows;

use parquet::basic::{Compression, ZstdLevel};
use sha2::{Digest, Sha256};
use tallymesh_protocol::hash::text_hash;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_storage::disk::load_pages;
use tallymesh_storage::shard::held::TableOf;

/// How a file is compressed and named, depending on its purpose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Packing {
    /// For files that are stored and transferred: compressed, and named after their SHA-256.
    #[default]
    Small,
    /// For temporary files that are only read on this machine: uncompressed.
    Quick,
}

impl Packing {
    fn compression(self) -> Compression {
        match self {
            Self::Small => Compression::ZSTD(ZstdLevel::default()),
            Self::Quick => Compression::UNCOMPRESSED,
        }
    }

    /// Returns the SHA-256 of a file (empty for `Quick`), and the hash that its name ends with.
    fn mark(self, bytes: &[u8]) -> (String, String) {
        match self {
            Self::Small => {
                let digest = digest(bytes);
                let end = digest[..16].to_owned();
                (digest, end)
            }
            Self::Quick => (String::new(), format!("{:016x}", text_hash(bytes))),
        }
    }
}

/// Returns the SHA-256 of a file's content, in hexadecimal.
pub fn digest(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Whether `bytes` are the content that the log has recorded for a file. Not if they are mapped and
/// the disk cannot read them.
pub fn is_whole(file: &HistoryFile, bytes: &[u8]) -> bool {
    bytes.len() as u64 == file.bytes && load_pages(bytes).is_ok() && digest(bytes) == file.sha256
}

/// The columns that every file of a table has, as a Parquet schema.
pub fn columns_of(of: TableOf) -> &'static str {
    match of {
        TableOf::Windows(_) => windows::schema::MESSAGE,
        TableOf::Events => events::MESSAGE,
    }
}
