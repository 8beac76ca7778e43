//! Encodes queries and answers between nodes: `ShardQuery -> bytes -> ShardQuery`, and the answers
//! of several shards in the same way.
//!
//! Layout, little-endian: magic `TMQA`, version `u16`, kind `u16` (1 for a query, 2 for answers),
//! length of the body `u32`, four zeroes; then the body as rkyv bytes. The version is normally 2.
//! It is 3 for a query that asks for only some groups separately (`ShardQuery::apart`), and 4 for
//! one with text patterns. The transport has its own checksum.
//!
//! A query that allows gaps is of kind 3, and answers that have gaps are of version 5. Older builds
//! read neither, so such a query only goes to a node that has offered gaps ([`super::gap::offer`]).
//! Answers that name tiers of history are of version 6. They are only sent once all members read
//! log format 19.
//!
//! A body consists of columns, so an answer is a few long arrays of numbers, however many cells it
//! has. Columns without information are empty.
//!
//! Everything is validated before it is used: layout, lengths, offsets, limits, and that counts
//! cannot overflow when many shards are added up. The decoded data takes a small multiple of the
//! received bytes.

mod answer;
mod cells;
mod groups;
mod pieces;
mod query;
mod weights;

use bytes::Bytes;
use rkyv::api::high::{HighSerializer, HighValidator, to_bytes_in};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use rkyv::{Portable, Serialize};

use super::answer::PartialAnswer;
use super::request::ShardQuery;
use crate::error::Problem;
use crate::hash::ShardId;
use crate::limits::{SHARDS_MAX, WIRE_ANSWERS_BYTES_MAX, WIRE_QUERY_BYTES_MAX};

const MAGIC: [u8; 4] = *b"TMQA";
const VERSION: u16 = 2;
/// Version for queries that request some groups separately. Other queries keep the older version,
/// so that older builds can read them.
const VERSION_APART: u16 = 3;
/// Version for queries with text patterns.
const VERSION_LIKE: u16 = 4;
/// Version for answers with gaps.
const VERSION_GAPS: u16 = 5;
/// Version for answers that were read from history files.
const VERSION_TIERS: u16 = 6;
const ALIGN: usize = 16;
const HEADER_BYTES: usize = 16;

/// The answer of one shard, or why there is none.
pub type ShardResult = Result<PartialAnswer, Problem>;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    #[error("neither a query nor answers between nodes")]
    Magic,
    #[error(
        "version {0} of queries between nodes is not supported (this build reads {VERSION} to \
         {VERSION_TIERS})"
    )]
    Version(u16),
    #[error("a query or answers between nodes are damaged: {0}")]
    Damaged(&'static str),
    #[error("too large to send between nodes: {size} {what}, at most {limit}")]
    TooLarge { what: &'static str, size: usize, limit: usize },
}

#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
enum Kind {
    Query = 1,
    Answers = 2,
    QueryAllowingGaps = 3,
}

impl Kind {
    const fn bytes_max(self) -> usize {
        match self {
            Self::Query | Self::QueryAllowingGaps => WIRE_QUERY_BYTES_MAX,
            Self::Answers => WIRE_ANSWERS_BYTES_MAX,
        }
    }
}

/// Encodes a query.
///
/// # Errors
/// [`WireError::TooLarge`]; see [`crate::limits`].
pub fn encode_query(query: &ShardQuery) -> Result<Bytes, WireError> {
    let kind = if query.allows_gaps { Kind::QueryAllowingGaps } else { Kind::Query };
    let body = query::WireQuery::of(query)?;
    if query.filters.iter().any(|filter| filter.like.is_some()) {
        let body = query::WireLikeQuery::of(body, query)?;
        return frame(VERSION_LIKE, kind, &body, body.bytes_estimate());
    }
    let Some(apart) = &query.apart else {
        return frame(VERSION, kind, &body, body.bytes_estimate());
    };
    let body = query::WireApartQuery::of(body, apart)?;
    frame(VERSION_APART, kind, &body, body.bytes_estimate())
}

/// Decodes a query from bytes of any alignment.
///
/// # Errors
/// See [`WireError`]. Hostile bytes are refused safely.
pub fn decode_query(bytes: &[u8]) -> Result<ShardQuery, WireError> {
    let allows_gaps =
        bytes.get(6..8).is_some_and(|said| said == (Kind::QueryAllowingGaps as u16).to_le_bytes());
    let kind = if allows_gaps { Kind::QueryAllowingGaps } else { Kind::Query };
    Ok(ShardQuery { allows_gaps, ..decode_query_of(kind, bytes)? })
}

fn decode_query_of(kind: Kind, bytes: &[u8]) -> Result<ShardQuery, WireError> {
    let mut copy = AlignedVec::new();
    let is_of = |version: u16| bytes.get(4..6).is_some_and(|said| said == version.to_le_bytes());
    if is_of(VERSION_APART) {
        return access::<query::ArchivedWireApartQuery>(VERSION_APART, kind, bytes, &mut copy)?
            .read();
    }
    if is_of(VERSION_LIKE) {
        return access::<query::ArchivedWireLikeQuery>(VERSION_LIKE, kind, bytes, &mut copy)?
            .read();
    }
    access::<query::ArchivedWireQuery>(VERSION, kind, bytes, &mut copy)?.read()
}

/// Encodes the answers of several shards.
///
/// # Errors
/// [`WireError::TooLarge`]. Try again with fewer shards per message.
pub fn encode_answers(answers: &[(ShardId, ShardResult)]) -> Result<Bytes, WireError> {
    at_most("shards", answers.len(), SHARDS_MAX)?;
    let body = answer::WireAnswers::of(answers)?;
    if answers.iter().flat_map(|(_, result)| result).any(|answer| answer.tiers.has_files()) {
        let body = answer::WireTierAnswers::of(body, answers)?;
        return frame(VERSION_TIERS, Kind::Answers, &body, body.bytes_estimate());
    }
    if answers.iter().any(|(_, result)| result.as_ref().is_ok_and(|answer| !answer.gaps.is_empty()))
    {
        let body = answer::WireGapAnswers::of(body, answers)?;
        return frame(VERSION_GAPS, Kind::Answers, &body, body.bytes_estimate());
    }
    frame(VERSION, Kind::Answers, &body, body.bytes_estimate())
}

/// Decodes answers from bytes of any alignment. No shard occurs twice, and cells only refer to
/// existing groups. Whether groups and steps belong to the query must be checked with
/// [`PartialAnswer::fits`].
///
/// # Errors
/// See [`WireError`]. Hostile bytes are refused safely.
pub fn decode_answers(bytes: &[u8]) -> Result<Vec<(ShardId, ShardResult)>, WireError> {
    let mut copy = AlignedVec::new();
    if bytes.get(4..6).is_some_and(|said| said == VERSION_TIERS.to_le_bytes()) {
        return access::<answer::ArchivedWireTierAnswers>(
            VERSION_TIERS,
            Kind::Answers,
            bytes,
            &mut copy,
        )?
        .read();
    }
    if bytes.get(4..6).is_some_and(|said| said == VERSION_GAPS.to_le_bytes()) {
        return access::<answer::ArchivedWireGapAnswers>(
            VERSION_GAPS,
            Kind::Answers,
            bytes,
            &mut copy,
        )?
        .read();
    }
    access::<answer::ArchivedWireAnswers>(VERSION, Kind::Answers, bytes, &mut copy)?.read()
}

fn at_most(what: &'static str, size: usize, limit: usize) -> Result<(), WireError> {
    if size > limit { Err(WireError::TooLarge { what, size, limit }) } else { Ok(()) }
}

/// Serialises a body and adds the header. `estimate` is checked against the size limit before
/// serialising; the actual size can be slightly larger.
fn frame<T>(version: u16, kind: Kind, body: &T, estimate: usize) -> Result<Bytes, WireError>
where
    T: for<'a> Serialize<HighSerializer<AlignedVec<ALIGN>, ArenaHandle<'a>, rancor::Error>>,
{
    at_most("bytes", estimate, kind.bytes_max())?;
    let mut out = AlignedVec::<ALIGN>::with_capacity(HEADER_BYTES + estimate + 1_024);
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&version.to_le_bytes());
    out.extend_from_slice(&(kind as u16).to_le_bytes());
    out.resize(HEADER_BYTES, 0);
    let mut out = match to_bytes_in::<_, rancor::Error>(body, out) {
        Ok(bytes) => bytes,
        // Serialising columns into memory can only fail at the maximum offset, which is far above
        // our size limits.
        Err(error) => unreachable!("encoding columns: {error}"),
    };
    let length = out.len() - HEADER_BYTES;
    at_most("bytes", length, kind.bytes_max())?;
    out[8..12].copy_from_slice(&(length as u32).to_le_bytes());
    Ok(Bytes::from_owner(out))
}

/// Validates the body in place, or in `copy` if it is not aligned.
fn access<'b, A>(
    expected: u16,
    kind: Kind,
    bytes: &'b [u8],
    copy: &'b mut AlignedVec<ALIGN>,
) -> Result<&'b A, WireError>
where
    A: Portable + for<'a> CheckBytes<HighValidator<'a, rancor::Error>>,
{
    let (header, body) = bytes.split_first_chunk::<HEADER_BYTES>().ok_or(WireError::Magic)?;
    if header[..4] != MAGIC {
        return Err(WireError::Magic);
    }
    let version = u16::from_le_bytes([header[4], header[5]]);
    if version != expected {
        return Err(WireError::Version(version));
    }
    if header[6..8] != (kind as u16).to_le_bytes() {
        return Err(WireError::Damaged("of another kind"));
    }
    at_most("bytes", body.len(), kind.bytes_max())?;
    let length = u32::from_le_bytes([header[8], header[9], header[10], header[11]]);
    if length as usize != body.len() || header[12..] != [0; 4] {
        return Err(WireError::Damaged("of another length than stated"));
    }
    let body = if (body.as_ptr() as usize).is_multiple_of(ALIGN) {
        body
    } else {
        copy.extend_from_slice(body);
        copy
    };
    rkyv::access::<A, rancor::Error>(body).map_err(|_| WireError::Damaged("layout"))
}

#[cfg(test)]
mod tests;
