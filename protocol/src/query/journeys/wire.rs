//! Encodes a shard's answer to a journey query (`FoundRows`) for another node.
//!
//! Layout, little-endian:
//!
//! - Magic `TMJR`, version `u8`, zeroes to 8 bytes, length of the head `u32`, zeroes to 16 bytes.
//! - The head, as JSON.
//! - The rows: person `u64`, time `i64`, the parts of the query that it matches `u32`, group `u32`.
//! - The links: id `u64`, user `u64`, time `i64`.
//! - The cached rows ([`Run::write`]).
//!
//! Version 1 had no cached rows and numbered users differently. Answers in that version are
//! refused.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_journeys::{Link, Meaning, Row, Run, Source};

use super::gather::{FoundRows, Named};
use crate::error::Problem;
use crate::query::GroupKey;

const MAGIC: [u8; 4] = *b"TMJR";
const VERSION: u8 = 2;
const HEADER_BYTES: usize = 16;
/// Encoded size of a row, and of a link.
pub const ROW_BYTES: usize = 24;

#[derive(Serialize, Deserialize)]
struct Head {
    rows: u64,
    links: u64,
    groups: Vec<GroupKey>,
    names: Vec<Named>,
    kept_since_ms: Option<i64>,
    scanned_bytes: u64,
    nameless: u64,
    has_read_files: bool,
    is_cut: bool,
    #[serde(default)]
    is_by_session: bool,
    /// For each run, the result of evaluating the query for each event kind.
    meanings: Vec<Arc<[Meaning]>>,
}

fn words(first: u64, second: u64, third: u64) -> [u8; ROW_BYTES] {
    let mut out = [0; ROW_BYTES];
    for (at, word) in [first, second, third].into_iter().enumerate() {
        out[8 * at..8 * at + 8].copy_from_slice(&word.to_le_bytes());
    }
    out
}

fn word(bytes: &[u8; ROW_BYTES], at: usize) -> u64 {
    (0..8).rev().fold(0, |word, byte| word << 8 | u64::from(bytes[8 * at + byte]))
}

pub fn encode_rows(found: Result<FoundRows, Problem>) -> Vec<u8> {
    let (kept, rows, links, head) = match found {
        Err(problem) => {
            (Vec::new(), Vec::new(), Vec::new(), serde_json::to_vec(&Err::<Head, _>(problem)))
        }
        Ok(FoundRows {
            kept,
            rows,
            links,
            groups,
            names,
            kept_since_ms,
            scanned_bytes,
            nameless,
            has_read_files,
            is_cut,
            is_by_session,
        }) => {
            let head = Head {
                rows: rows.len() as u64,
                links: links.len() as u64,
                groups,
                names,
                kept_since_ms,
                scanned_bytes,
                nameless,
                has_read_files,
                is_cut,
                is_by_session,
                meanings: kept.iter().map(|source| source.meanings.clone()).collect(),
            };
            (kept, rows, links, serde_json::to_vec(&Ok::<_, Problem>(head)))
        }
    };
    let head = head.unwrap_or_default();
    let mut out =
        Vec::with_capacity(HEADER_BYTES + head.len() + ROW_BYTES * (rows.len() + links.len()));
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&[VERSION, 0, 0, 0]);
    out.extend_from_slice(&(head.len() as u32).to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&head);
    for row in &rows {
        out.extend_from_slice(&words(
            row.person,
            row.time_ms as u64,
            u64::from(row.context) << 32 | u64::from(row.fits),
        ));
    }
    for link in &links {
        out.extend_from_slice(&words(link.id, link.user, link.time_ms as u64));
    }
    kept.iter().for_each(|source| source.run.write(&mut out));
    out
}

/// Decodes an answer. `None` if the bytes are invalid.
pub fn decode_rows(bytes: &[u8]) -> Option<Result<FoundRows, Problem>> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    if header[..4] != MAGIC || header[4] != VERSION {
        return None;
    }
    let head_bytes = u32::from_le_bytes([header[8], header[9], header[10], header[11]]) as usize;
    let (head, rest) = rest.split_at_checked(head_bytes)?;
    let head: Head = match serde_json::from_slice::<Result<Head, Problem>>(head).ok()? {
        Ok(head) => head,
        Err(problem) => return Some(Err(problem)),
    };
    let taken = |count: u64| usize::try_from(count).ok()?.checked_mul(ROW_BYTES);
    let (rows, rest) = rest.split_at_checked(taken(head.rows)?)?;
    let (links, mut rest) = rest.split_at_checked(taken(head.links)?)?;
    let (rows, links) = (rows.as_chunks::<ROW_BYTES>().0, links.as_chunks::<ROW_BYTES>().0);
    let mut source = |meanings| {
        Some(Source { run: Arc::new(Run::read(&mut rest)?), meanings, ..Source::default() })
    };
    let kept = head.meanings.into_iter().map(&mut source).collect::<Option<Vec<Source>>>()?;
    if !rest.is_empty() {
        return None;
    }
    let row = |bytes: &[u8; ROW_BYTES]| {
        let last = word(bytes, 2);
        Row {
            person: word(bytes, 0),
            time_ms: word(bytes, 1) as i64,
            fits: last as u32,
            context: (last >> 32) as u32,
        }
    };
    let link = |bytes: &[u8; ROW_BYTES]| Link {
        id: word(bytes, 0),
        user: word(bytes, 1),
        time_ms: word(bytes, 2) as i64,
    };
    Some(Ok(FoundRows {
        kept,
        rows: rows.iter().map(row).collect(),
        links: links.iter().map(link).collect(),
        groups: head.groups,
        names: head.names,
        kept_since_ms: head.kept_since_ms,
        scanned_bytes: head.scanned_bytes,
        nameless: head.nameless,
        has_read_files: head.has_read_files,
        is_cut: head.is_cut,
        is_by_session: head.is_by_session,
    }))
}
