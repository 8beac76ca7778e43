//! Iterates over complete windows, one by one, for exporters that copy them. A window may be spread
//! over blocks, open rows and history files, and these parts are added up. Unlike a query, it never
//! adds up windows of different keys.

use std::ops::Range;
use std::sync::Arc;

use tallymesh_protocol::aggregate::{Accumulator, IdentitySet, Wants};

use super::{NO_GROUP, WindowView};
use crate::windows::block::Block;
use crate::windows::block::add::add_window;

/// One key in one window of the requested grain.
#[derive(Clone, Debug, PartialEq)]
pub struct WindowRow {
    /// Id of the metric key in the shard's key table.
    pub key: u32,
    /// Start of the window, UTC milliseconds.
    pub start_ms: i64,
    /// The aggregates. `count` is the number of events, [`Accumulator::weight_millionths`] how many
    /// they stand for.
    pub values: Accumulator,
}

/// The place of a window in the order in which windows are read: its start, then its key.
pub(crate) type Position = (i64, u32);

impl WindowRow {
    pub(crate) fn position(&self) -> Position {
        (self.start_ms, self.key)
    }
}

/// Locates the part of a window that one source holds.
#[derive(Clone, Copy)]
struct Part {
    key: u32,
    /// Index of the source: first the blocks, then the open rows, then the history files.
    source: u32,
    /// Index of the window's start time in the block, and position of the window in the source.
    start: u32,
    at: u32,
}

/// The windows of a view, sorted by start and key. Memory is only needed for the windows of one
/// start time.
pub(crate) struct WindowRows {
    view: WindowView,
    wants: Wants,
    blocks: Vec<(Arc<Block>, bool)>,
    selected: Range<Position>,
    /// Windows from history files, sorted by start and key.
    left: Vec<WindowRow>,
    /// The next start time to process.
    next_bucket: usize,
    start_ms: i64,
    parts: Vec<Part>,
    taken: usize,
}

impl WindowView {
    /// Prepares to iterate over the windows; see [`WindowRows::select`]. Every slice must be a
    /// single window with a bucket of its own, in order.
    pub(crate) fn into_rows(mut self, wants: Wants) -> WindowRows {
        let mut blocks = std::mem::take(&mut self.blocks);
        blocks.extend(self.cached_rows.iter().map(|cached| (cached.block(), false)));
        WindowRows {
            view: self,
            wants,
            blocks,
            selected: Range::default(),
            left: Vec::new(),
            next_bucket: usize::MAX,
            start_ms: 0,
            parts: Vec::new(),
            taken: 0,
        }
    }
}

impl WindowRows {
    /// Whether the view has the windows of this key.
    pub(crate) fn has_key(&self, key: u32) -> bool {
        self.view.selects(key)
    }

    /// Chooses the windows that are returned next. `left` has their parts from history files, under
    /// the same key ids.
    pub(crate) fn select(&mut self, selected: Range<Position>, mut left: Vec<WindowRow>) {
        left.sort_unstable_by_key(WindowRow::position);
        self.next_bucket = self.view.slices.partition_point(|of| of.from_ms < selected.start.0);
        (self.selected, self.left, self.taken) = (selected, left, self.parts.len());
    }

    /// Collects the window parts of the next start time that has any. Returns `false` if there are
    /// no more.
    fn gather(&mut self) -> bool {
        self.parts.clear();
        self.taken = 0;
        while let Some(slice) = self.view.slices.get(self.next_bucket)
            && self.parts.is_empty()
            && (slice.from_ms, 0) < self.selected.end
        {
            let bucket = self.next_bucket as u32;
            self.start_ms = slice.from_ms;
            self.next_bucket += 1;
            for (source, (block, rolled_up)) in self.blocks.iter().enumerate() {
                if block.last_ms < slice.from_ms || block.first_ms >= slice.to_ms {
                    continue;
                }
                let columns = block.columns();
                for (start, ..) in
                    self.view.starts_read(block, *rolled_up).filter(|(_, _, of)| *of == bucket)
                {
                    for window in columns.windows_of(start) {
                        let key = columns.keys[window].to_native();
                        if self.view.groups.get(key) != NO_GROUP {
                            self.parts.push(Part {
                                key,
                                source: source as u32,
                                start: start as u32,
                                at: window as u32,
                            });
                        }
                    }
                }
            }
            let source = self.blocks.len() as u32;
            let rows = self.view.rows.iter().enumerate().filter(|(_, row)| row.bucket == bucket);
            self.parts.extend(rows.map(|(at, row)| Part {
                key: row.row.key,
                source,
                start: 0,
                at: at as u32,
            }));
            let first = self.left.partition_point(|row| row.start_ms < slice.from_ms);
            let left = self
                .left
                .iter()
                .enumerate()
                .skip(first)
                .take_while(|(_, row)| row.start_ms < slice.to_ms);
            self.parts.extend(left.map(|(at, row)| Part {
                key: row.key,
                source: source + 1,
                start: 0,
                at: at as u32,
            }));
            self.parts.retain(|part| self.selected.contains(&(slice.from_ms, part.key)));
        }
        self.parts.sort_unstable_by_key(|part| (part.key, part.source, part.at));
        !self.parts.is_empty()
    }

    fn add(&self, part: Part, values: &mut Accumulator) {
        if let Some((block, _)) = self.blocks.get(part.source as usize) {
            let columns = block.columns();
            add_window(
                values,
                columns.window(part.at as usize, columns.start_ms(part.start as usize)),
                self.wants,
            );
        } else if part.source as usize == self.blocks.len() {
            self.view.rows[part.at as usize].add_to(values, self.wants);
        } else {
            values.merge(&self.left[part.at as usize].values);
        }
    }
}

impl Iterator for WindowRows {
    type Item = WindowRow;

    fn next(&mut self) -> Option<WindowRow> {
        if self.taken == self.parts.len() && !self.gather() {
            (self.left, self.parts) = (Vec::new(), Vec::new());
            return None;
        }
        let key = self.parts[self.taken].key;
        let mut values = Accumulator::default();
        while let Some(&part) = self.parts.get(self.taken).filter(|part| part.key == key) {
            self.add(part, &mut values);
            self.taken += 1;
        }
        values.join_shared(|sets| Arc::new(IdentitySet::union(sets)));
        Some(WindowRow { key, start_ms: self.start_ms, values })
    }
}
