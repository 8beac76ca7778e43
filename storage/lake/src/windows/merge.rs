//! Merges several files: their windows are interleaved in sort order, and windows with the same key
//! and start are added up. Only a small part of each input is in memory at a time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};

use parquet::errors::ParquetError;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_storage::windows::{FileKeys, OpenHistory, WindowRow, order_of};

use crate::Packing;
use crate::windows::read::ParquetHistory;
use crate::windows::write::{About, Written, write};

type Row = Result<WindowRow, ParquetError>;

/// An input: its windows, and the position of each of its keys among all keys.
struct Input<'a> {
    rows: Box<dyn Iterator<Item = Row> + 'a>,
    places: Vec<u32>,
    next: Option<WindowRow>,
}

struct Merged<'a> {
    keys: &'a FileKeys,
    inputs: Vec<Input<'a>>,
    /// Metric, start and key of the next window of each input.
    heads: BinaryHeap<Reverse<(u32, i64, u32, usize)>>,
}

fn invalid(what: &str) -> ParquetError {
    ParquetError::General(what.to_owned())
}

impl Merged<'_> {
    /// Reads the next window of an input.
    fn advance(&mut self, at: usize) -> Result<(), ParquetError> {
        let input = &mut self.inputs[at];
        let Some(row) = input.rows.next() else { return Ok(()) };
        let row = row?;
        let key = *input
            .places
            .get(row.key as usize)
            .ok_or_else(|| invalid("a window has a key that its file does not name"))?;
        let metric = self.keys.metric(key).ok_or_else(|| invalid("a key has no metric"))?;
        self.heads.push(Reverse((metric, row.start_ms, key, at)));
        input.next = Some(WindowRow { key, ..row });
        Ok(())
    }

    fn take(&mut self) -> Result<Option<WindowRow>, ParquetError> {
        let Some(Reverse((_, start_ms, key, at))) = self.heads.pop() else { return Ok(None) };
        let Some(mut row) = self.inputs[at].next.take() else {
            return Err(invalid("an input ended"));
        };
        self.advance(at)?;
        while let Some(&Reverse((_, start, of, at))) = self.heads.peek()
            && (start, of) == (start_ms, key)
        {
            self.heads.pop();
            if let Some(more) = self.inputs[at].next.take() {
                row.values.merge(&more.values);
            }
            self.advance(at)?;
        }
        Ok(Some(row))
    }
}

impl Iterator for Merged<'_> {
    type Item = Row;

    fn next(&mut self) -> Option<Row> {
        self.take().transpose()
    }
}

/// Merges files of one shard, tenant, grain and month. They must be sorted from old to new.
///
/// # Errors
/// One of the files cannot be read.
pub fn merge(
    files: &[(&ParquetHistory, &HistoryFile)],
    shard: ShardId,
    applied_index: u64,
) -> Result<Written, ParquetError> {
    let (_, first) = files.first().ok_or_else(|| invalid("nothing to merge"))?;
    let mut all: Vec<&[u8]> = files.iter().flat_map(|(open, _)| open.keys().iter()).collect();
    all.sort_unstable_by(|one, other| order_of(one).cmp(&order_of(other)));
    all.dedup();
    let mut dimensions: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (open, _) in files {
        dimensions.extend(
            open.keys().dimensions().iter().map(|(metric, names)| (metric.clone(), names.clone())),
        );
    }
    let keys = FileKeys::new(all.iter().copied(), dimensions)
        .ok_or_else(|| invalid("their keys do not fit together"))?;
    let places: HashMap<&[u8], u32> = all.into_iter().zip(0..).collect();
    let mut merged =
        Merged { keys: &keys, inputs: Vec::with_capacity(files.len()), heads: BinaryHeap::new() };
    for (at, (open, _)) in files.iter().enumerate() {
        let places = open.keys().iter().filter_map(|key| places.get(key).copied()).collect();
        merged.inputs.push(Input { rows: Box::new(open.rows()), places, next: None });
        merged.advance(at)?;
    }
    let merges = files.iter().map(|(_, file)| file.merges).max().unwrap_or(0).saturating_add(1);
    write(
        &About {
            shard,
            applied_index,
            tenant: &first.tenant,
            grain: first.grain,
            keys: &keys,
            merges,
            packing: Packing::Small,
        },
        merged,
    )
}
