//! Sends runs (the cached rows of a shard, sorted by person) from the node that leads the shard to
//! the node that answers a query. That node caches them too, so only new runs are sent.
//!
//! Format, little-endian: magic `TMJN`, version `u8`, zero padding to 8, length of the head `u32`,
//! zero padding to 16; the head as JSON; the new runs as written by [`Run::write`].

use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use serde::{Deserialize, Serialize};
use tallymesh_journeys::{Meaning, Run, Source};

use super::gather::{FoundRows, KnownRuns};
use crate::query::GroupKey;

const MAGIC: [u8; 4] = *b"TMJN";
const VERSION: u8 = 1;
const HEADER_BYTES: usize = 16;
/// Maximum size of the runs in one message, in bytes, unless a single run is larger. All shards of
/// a node answer at the same time.
const SENT_BYTES: usize = 4 << 20;
/// Maximum size of a run that is sent in this format, in bytes.
const RUN_BYTES_MAX: usize = 24 << 20;

#[derive(Serialize, Deserialize)]
struct Said {
    number: u64,
    is_final: bool,
    /// Whether this message contains the run.
    follows: bool,
}

#[derive(Serialize, Deserialize)]
struct Head {
    runs: Vec<Said>,
    /// Whether more runs have to be requested.
    has_more: bool,
    /// The result of evaluating the query for each event kind. Applies to all runs.
    meanings: Arc<[Meaning]>,
    groups: Vec<GroupKey>,
    kept_since_ms: Option<i64>,
    scanned_bytes: u64,
    has_read_files: bool,
    is_cut: bool,
}

impl KnownRuns {
    /// Encodes the runs of a time range that are not cached yet. Returns `None` if the answer does
    /// not consist of runs, or is too large for the cache.
    pub fn encode(&self, found: &FoundRows, from_ms: i64, to_ms: i64) -> Option<Vec<u8>> {
        let known: HashSet<u64> = self.numbers.iter().copied().collect();
        let meanings = &found.kept.first()?.meanings;
        let is_asked = |source: &&Source| source.run.is_of(from_ms, to_ms);
        let bytes_of =
            |told: &[&Source]| told.iter().map(|source| source.run.bytes() as u64).sum::<u64>();
        let mut told: Vec<&Source> = found
            .kept
            .iter()
            .filter(|source| known.contains(&source.number) || is_asked(source))
            .collect();
        if bytes_of(&told) > self.bytes_max {
            // Drop runs outside the requested range to make room. Otherwise runs of past weeks
            // would fill the cache permanently.
            told.retain(is_asked);
        }
        let is_kept = |source: &&Source| {
            source.number != 0
                && Arc::ptr_eq(&source.meanings, meanings)
                && source.run.bytes() <= RUN_BYTES_MAX
        };
        if !found.rows.is_empty() || !told.iter().all(is_kept) || bytes_of(&told) > self.bytes_max {
            return None;
        }
        let (mut runs, mut sent, mut has_more) =
            (Vec::with_capacity(told.len()), Vec::new(), false);
        for source in told {
            let is_new = !known.contains(&source.number);
            let follows =
                is_new && (sent.is_empty() || sent.len() + source.run.bytes() <= SENT_BYTES);
            if follows {
                source.run.write(&mut sent);
            }
            has_more |= is_new && !follows;
            runs.push(Said { number: source.number, is_final: source.is_final, follows });
        }
        let head = Head {
            runs,
            has_more,
            meanings: meanings.clone(),
            groups: found.groups.clone(),
            kept_since_ms: found.kept_since_ms,
            scanned_bytes: found.scanned_bytes,
            has_read_files: found.has_read_files,
            is_cut: found.is_cut,
        };
        let head = serde_json::to_vec(&head).ok()?;
        let mut out = Vec::with_capacity(HEADER_BYTES + head.len() + sent.len());
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&[VERSION, 0, 0, 0]);
        out.extend_from_slice(&(head.len() as u32).to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&head);
        out.extend_from_slice(&sent);
        Some(out)
    }
}

/// This node's cache of the runs of rows from a shard that another node leads.
#[derive(Debug, Default)]
pub struct TheirRuns(HashMap<u64, Arc<Run>>);

impl TheirRuns {
    pub fn known(&self, bytes_max: u64) -> KnownRuns {
        KnownRuns { numbers: self.0.keys().copied().collect(), bytes_max }
    }

    pub fn bytes(&self) -> usize {
        self.0.values().map(|run| run.bytes()).sum()
    }

    /// Whether a message was written by [`KnownRuns::encode`].
    pub fn are_in(bytes: &[u8]) -> bool {
        bytes.starts_with(&MAGIC)
    }

    /// Adds new runs and drops those that the other node no longer has. The outer `None` means a
    /// damaged message, the inner one that more runs have to be requested.
    pub fn take_in(&mut self, bytes: &[u8]) -> Option<Option<FoundRows>> {
        let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
        if header[..4] != MAGIC || header[4] != VERSION {
            return None;
        }
        let head_bytes =
            u32::from_le_bytes([header[8], header[9], header[10], header[11]]) as usize;
        let (head, mut rest) = rest.split_at_checked(head_bytes)?;
        let head: Head = serde_json::from_slice(head).ok()?;
        for said in head.runs.iter().filter(|said| said.follows) {
            self.0.insert(said.number, Arc::new(Run::read(&mut rest)?));
        }
        let numbers: HashSet<u64> = head.runs.iter().map(|said| said.number).collect();
        self.0.retain(|number, _| numbers.contains(number));
        if !rest.is_empty() || (head.has_more && !head.runs.iter().any(|said| said.follows)) {
            return None;
        }
        if head.has_more {
            return Some(None);
        }
        let source = |Said { number, is_final, .. }: &Said| {
            let run = self.0.get(number)?.clone();
            Some(Source {
                run,
                meanings: head.meanings.clone(),
                is_final: *is_final,
                number: *number,
                ..Source::default()
            })
        };
        Some(Some(FoundRows {
            kept: head.runs.iter().map(source).collect::<Option<_>>()?,
            groups: head.groups,
            kept_since_ms: head.kept_since_ms,
            scanned_bytes: head.scanned_bytes,
            has_read_files: head.has_read_files,
            is_cut: head.is_cut,
            ..FoundRows::default()
        }))
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_journeys::RunBuilder;

    use super::*;

    /// Creates a run of one hour, large enough that only a few fit into a message.
    fn source(number: u64, meanings: &Arc<[Meaning]>) -> Source {
        let mut run = RunBuilder::default();
        (0..150_000u64)
            .for_each(|n| run.push((n + 1) << 20, false, number as i64 * 3_600_000 + n as i64, 0));
        Source {
            run: Arc::new(run.build()),
            meanings: meanings.clone(),
            is_final: number < 5,
            number,
            ..Source::default()
        }
    }

    #[test]
    fn only_what_is_new_travels_in_several_messages() {
        let meanings: Arc<[Meaning]> = vec![Some((1, 1))].into();
        let all: Vec<Source> = (1..=7).map(|number| source(number, &meanings)).collect();
        let found = |kept: &[Source]| FoundRows {
            kept: kept.to_vec(),
            groups: vec![vec![None]],
            scanned_bytes: 9,
            ..FoundRows::default()
        };
        let mut theirs = TheirRuns::default();
        let mut ask = |kept: &[Source], from_ms: i64| {
            let (mut messages, mut sent) = (0, 0);
            loop {
                let bytes =
                    theirs.known(1 << 30).encode(&found(kept), from_ms, i64::MAX).expect("it fits");
                assert!(
                    TheirRuns::are_in(&bytes)
                        && theirs.take_in(&bytes[..bytes.len() - 1]).is_none(),
                    "cut off"
                );
                (messages, sent) = (messages + 1, sent + bytes.len());
                if let Some(got) = theirs.take_in(&bytes).expect("own encoding") {
                    return (messages, sent, got);
                }
            }
        };
        // The first run ends before the range.
        let (messages, _, got) = ask(&all[..6], 2 * 3_600_000);
        assert!(messages > 1 && got == found(&all[1..6]), "{messages}");
        let (messages, sent, got) = ask(&all[3..], 7 * 3_600_000);
        assert!(
            (messages, got == found(&all[3..])) == (1, true) && sent < all[6].run.bytes() + 4_000,
            "{sent}"
        );
        assert_eq!(theirs.known(0).numbers.len(), 4, "what is gone there is gone here");
        let full = KnownRuns { numbers: vec![1, 2], bytes_max: 2 * all[0].run.bytes() as u64 };
        let bytes =
            full.encode(&found(&all[..3]), 3 * 3_600_000, i64::MAX).expect("others make room");
        assert!(TheirRuns::default().take_in(&bytes) == Some(Some(found(&all[2..3]))));
        assert_eq!(
            KnownRuns { numbers: Vec::new(), bytes_max: 1_000 }.encode(&found(&all), 0, i64::MAX),
            None,
            "it is more than he keeps"
        );
    }
}
