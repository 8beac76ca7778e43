//! The answer to a live query, as JSON rows with the version in which each last changed. This
//! module does no I/O. Versions only increase.

use std::collections::{HashMap, HashSet, VecDeque};

use bytes::{BufMut, Bytes, BytesMut};
use serde::Serialize;
use serde_json::error::Error;
use tallymesh_protocol::query::answer::{Answer, Receipt, Row};

use crate::limits::{LIVE_DELTAS_SHARED_MAX, LIVE_REMOVED_MAX};

/// Identifies a row, and is all that a client is told about a removed one.
#[derive(Serialize)]
struct RowName<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    time: &'a Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    group: &'a Option<std::collections::BTreeMap<String, Option<String>>>,
}

struct KnownRow {
    name: Bytes,
    json: Bytes,
    changed_in: u64,
}

/// An answer and its recent changes. Message bodies are JSON objects without their opening brace,
/// so that each stream can add members of its own.
pub struct VersionedAnswer {
    version: u64,
    /// The previous version, or this one if it is the first. A watcher with an older one has missed
    /// changes.
    before: u64,
    /// Rows in the order of the answer.
    rows: Vec<KnownRow>,
    /// Removed rows and the version in which they were removed, oldest first.
    removed: VecDeque<(u64, Bytes)>,
    /// Oldest version from which a delta can be computed.
    floor: u64,
    cursor: Option<String>,
    receipt: Receipt,
    bytes: usize,
    snapshot: Option<Bytes>,
    /// Encoded deltas, by the version that they start from.
    deltas: Vec<(u64, Bytes)>,
}

impl VersionedAnswer {
    /// Creates the first version of an answer.
    ///
    /// # Errors
    /// The answer cannot be encoded, which would be a bug.
    pub fn new(answer: Answer, version: u64) -> Result<Self, Error> {
        let rows =
            answer.data.iter().map(|row| known_row(row, version)).collect::<Result<Vec<_>, _>>()?;
        let mut known = Self {
            version,
            before: version,
            rows,
            removed: VecDeque::new(),
            floor: version,
            cursor: answer.cursor,
            receipt: answer.receipt,
            bytes: 0,
            snapshot: None,
            deltas: Vec::new(),
        };
        known.weigh();
        Ok(known)
    }

    pub fn version(&self) -> u64 {
        self.version
    }

    /// Whether a watcher at this version is more than one version behind.
    pub fn was_missed(&self, version: u64) -> bool {
        version < self.before
    }

    /// Memory that the answer takes, in bytes. Encoded messages may take twice as much in addition.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Replaces the answer with a newer one. Returns whether watchers should be notified. They are
    /// not if only the times in the receipt changed.
    ///
    /// # Errors
    /// As [`Self::new`]; the old answer is kept.
    pub fn take(&mut self, answer: Answer, version: u64) -> Result<bool, Error> {
        let rows =
            answer.data.iter().map(|row| known_row(row, version)).collect::<Result<Vec<_>, _>>()?;
        let changed = self.merge(rows, version);
        let news = changed || !promises_the_same(&self.receipt, &answer.receipt);
        self.receipt = answer.receipt;
        self.cursor = answer.cursor;
        self.snapshot = None;
        self.deltas.clear();
        if news {
            self.before = self.version;
            self.version = version;
        }
        self.weigh();
        Ok(news)
    }

    fn merge(&mut self, mut rows: Vec<KnownRow>, version: u64) -> bool {
        let old = std::mem::take(&mut self.rows);
        let mut by_name: HashMap<&[u8], &KnownRow> =
            old.iter().map(|row| (&*row.name, row)).collect();
        let mut changed = false;
        for row in &mut rows {
            match by_name.remove(&*row.name) {
                Some(same) if same.json == row.json => row.changed_in = same.changed_in,
                _ => changed = true,
            }
        }
        let gone: HashSet<&[u8]> = by_name.into_keys().collect();
        changed |= !gone.is_empty();
        self.removed.extend(
            old.iter()
                .filter(|row| gone.contains(&*row.name))
                .map(|row| (version, row.name.clone())),
        );
        self.rows = rows;
        while self.removed.len() > LIVE_REMOVED_MAX {
            // Once a removal is forgotten, no delta can be computed from versions before it.
            self.floor = self.removed.pop_front().map_or(version, |(went_in, _)| went_in);
        }
        changed
    }

    fn weigh(&mut self) {
        let rows =
            self.rows.iter().map(|row| row.name.len() + row.json.len() + size_of::<KnownRow>());
        let removed = self.removed.iter().map(|(_, name)| name.len() + size_of::<(u64, Bytes)>());
        self.bytes = rows.chain(removed).sum();
    }

    /// Encodes the complete answer: `"answer":{...}}`.
    pub fn snapshot(&mut self) -> Bytes {
        if let Some(made) = &self.snapshot {
            return made.clone();
        }
        let mut out = BytesMut::with_capacity(self.bytes + 1_024);
        out.put_slice(b"\"answer\":{\"data\":[");
        put_list(&mut out, self.rows.iter().map(|row| &row.json));
        out.put_slice(b"],");
        self.put_trailer(&mut out);
        out.put_slice(b"}}");
        let made = out.freeze();
        self.snapshot = Some(made.clone());
        made
    }

    /// Encodes the difference from `version`:
    /// `"changed":[...],"removed":[...],"cursor":...,"receipt":{...}}`. `None` if that version is
    /// too old or unknown.
    pub fn since(&mut self, version: u64) -> Option<Bytes> {
        if version < self.floor || version > self.version {
            return None;
        }
        if let Some((_, made)) = self.deltas.iter().find(|(from, _)| *from == version) {
            return Some(made.clone());
        }
        let mut out = BytesMut::with_capacity(1_024);
        out.put_slice(b"\"changed\":[");
        put_list(
            &mut out,
            self.rows.iter().filter(|row| row.changed_in > version).map(|row| &row.json),
        );
        out.put_slice(b"],\"removed\":[");
        // Leaves out rows that were added again, and duplicates.
        let went = self
            .removed
            .iter()
            .rev()
            .take_while(|(went_in, _)| *went_in > version)
            .map(|(_, name)| name);
        let mut named: HashSet<&Bytes> = HashSet::new();
        let went: Vec<&Bytes> = went.filter(|name| named.insert(*name)).collect();
        if went.is_empty() {
            put_list(&mut out, std::iter::empty());
        } else {
            let present: HashSet<&Bytes> = self.rows.iter().map(|row| &row.name).collect();
            put_list(&mut out, went.into_iter().filter(|name| !present.contains(name)));
        }
        out.put_slice(b"],");
        self.put_trailer(&mut out);
        out.put_slice(b"}");
        let made = out.freeze();
        if self.deltas.len() < LIVE_DELTAS_SHARED_MAX {
            self.deltas.push((version, made.clone()));
        }
        Some(made)
    }

    fn put_trailer(&self, out: &mut BytesMut) {
        #[derive(Serialize)]
        struct Trailer<'a> {
            cursor: &'a Option<String>,
            receipt: &'a Receipt,
        }
        // Strings and numbers can always be encoded.
        let trailer = serde_json::to_vec(&Trailer { cursor: &self.cursor, receipt: &self.receipt })
            .unwrap_or_default();
        out.put_slice(trailer.get(1..trailer.len().saturating_sub(1)).unwrap_or_default());
    }
}

fn known_row(row: &Row, changed_in: u64) -> Result<KnownRow, Error> {
    let name = serde_json::to_vec(&RowName { time: &row.time, group: &row.group })?;
    Ok(KnownRow { name: name.into(), json: serde_json::to_vec(row)?.into(), changed_in })
}

fn put_list<'a>(out: &mut BytesMut, items: impl Iterator<Item = &'a Bytes>) {
    for (i, item) in items.enumerate() {
        if i > 0 {
            out.put_u8(b',');
        }
        out.put_slice(item);
    }
}

/// Compares everything but times, which change with every evaluation.
fn promises_the_same(one: &Receipt, other: &Receipt) -> bool {
    one.complete == other.complete
        && one.shards == other.shards
        && one.archived == other.archived
        && one.uncounted == other.uncounted
        && one.lost == other.lost
        && one.lacks_forgotten == other.lacks_forgotten
        && one.error == other.error
        && one.sampled == other.sampled
        && one.other_share == other.other_share
        && one.sources == other.sources
        && one.grain == other.grain
}

#[cfg(test)]
mod tests;
