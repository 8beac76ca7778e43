//! Bulk transfer of immutable files, such as those of snapshots. It has connections of its own, so
//! that large files do not delay requests.
//!
//! Each transfer uses one connection to the peer port, after the usual handshake. The client sends
//! a `FileRequest` as JSON, preceded by its length `u32`. The server answers with a status byte,
//! the file's length and then blocks: length `u32`, CRC-32, data. A block of length zero ends the
//! file. All integers are little-endian. An interrupted transfer can be resumed at any offset. A
//! [`RateLimiter`] bounds what a server sends over all transfers.

mod client;
mod rate_limiter;
mod server;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

pub use client::{BulkClient, BulkError, Download, Progress};
pub use rate_limiter::RateLimiter;
pub use server::{BulkServer, BulkSource};

use super::limits::{BULK_BLOCK_BYTES, BULK_NAME_BYTES_MAX};

const STATUS_OK: u8 = 0;
const STATUS_NOT_FOUND: u8 = 1;
const STATUS_BUSY: u8 = 2;
const STATUS_FAILED: u8 = 3;

/// A request for a file, starting at an offset. Servers refuse versions that they do not know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FileRequest {
    version: u8,
    shard: u16,
    name: String,
    offset: u64,
}

const REQUEST_VERSION: u8 = 1;
/// Maximum size of a request's JSON, in bytes.
const REQUEST_BYTES_MAX: usize = 6 * BULK_NAME_BYTES_MAX + 128;

/// Whether this is a plain file name rather than a path.
fn is_plain_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= BULK_NAME_BYTES_MAX
        && !name.starts_with('.')
        && !name.contains(['/', '\\', '\0'])
}

const _: () = assert!(BULK_BLOCK_BYTES <= u32::MAX as usize);
