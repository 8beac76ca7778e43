//! Adds up several rows, or windows of several blocks, into one window of a new block.

use datasketches::hll::{HllSketch, HllType, HllUnion};
use tallymesh_protocol::aggregate::{Last, bin_of, sketch_of};
use tallymesh_protocol::limits::{HLL_LG_K, WINDOW_EXACT_ENTRIES_MAX};
use tallymesh_protocol::weight::{WEIGHT_ONE, weighted};

use super::WindowRef;
use super::columns::{Identities, WindowWeights};
use super::lists::ListsBuilder;
use crate::windows::OpenRow;

/// Number of collected hashes at which duplicates are removed before the list grows further.
const GATHERED_ENTRIES_MAX: usize = 64 * WINDOW_EXACT_ENTRIES_MAX;

#[derive(Default)]
pub(crate) struct Collected {
    hashes: Vec<u64>,
    union: Option<HllUnion>,
}

impl Collected {
    fn add(&mut self, hash: u64) {
        if hash != 0 {
            self.hashes.push(hash);
        }
    }

    fn merge(&mut self, identities: Identities<'_>) {
        match identities {
            // Most windows have a single identity.
            Identities::List([one]) => self.hashes.push(one.to_native()),
            Identities::List(list) => self.hashes.extend(list.iter().map(|h| h.to_native())),
            Identities::Sketch(bytes) => self.union().update(&read_sketch(bytes)),
        }
        if self.hashes.len() > GATHERED_ENTRIES_MAX {
            let hashes = std::mem::take(&mut self.hashes);
            let union = self.union();
            hashes.into_iter().for_each(|h| union.update_value(h));
        }
    }

    fn union(&mut self) -> &mut HllUnion {
        self.union.get_or_insert_with(|| {
            HllUnion::new(HLL_LG_K)
                .unwrap_or_else(|e| unreachable!("lgK {HLL_LG_K} is in range: {e}"))
        })
    }

    /// Writes the collected identities as a sorted list or a sketch, and clears them.
    pub fn flush(&mut self, out: &mut ListsBuilder) {
        if self.hashes.len() > 1 {
            // The list consists of sorted runs, which the stable sort merges.
            self.hashes.sort();
            self.hashes.dedup();
        }
        if let Some(mut union) = self.union.take() {
            self.hashes.drain(..).for_each(|h| union.update_value(h));
            out.sketch(&union.to_sketch(HllType::Hll4).serialize());
        } else if self.hashes.len() > WINDOW_EXACT_ENTRIES_MAX {
            out.sketch(&sketch_of(self.hashes.drain(..)).serialize());
        } else {
            out.list(&self.hashes);
            self.hashes.clear();
        }
    }
}

/// Reads a sketch from a validated block.
fn read_sketch(bytes: &[u8]) -> HllSketch {
    HllSketch::deserialize(bytes).unwrap_or_else(|e| unreachable!("the block was checked: {e}"))
}

pub(crate) struct Merged {
    pub count: u64,
    pub value_count: u64,
    pub sum: f64,
    pub min: f64,
    pub max: f64,
    pub last: Last,
    pub users: Collected,
    pub sessions: Collected,
    /// `None` as long as every event has the weight 1.
    pub weights: Option<WindowWeights>,
    /// The bins with their counts, or with their weights once any event has a weight other than 1.
    bins: Vec<(i32, u64)>,
}

const NO_LAST: Last = Last { time_ms: i64::MIN, id: 0, value: f64::NAN };

impl Default for Merged {
    fn default() -> Self {
        let (users, sessions) = Default::default();
        let (weights, bins) = (None, Vec::new());
        let mut merged = Self {
            count: 0,
            value_count: 0,
            sum: 0.0,
            min: 0.0,
            max: 0.0,
            last: NO_LAST,
            users,
            sessions,
            weights,
            bins,
        };
        merged.reset();
        merged
    }
}

impl Merged {
    /// Clears counts and values. Identities were cleared when they were written.
    pub fn reset(&mut self) {
        (self.count, self.value_count, self.sum) = (0, 0, 0.0);
        (self.min, self.max, self.last) = (f64::INFINITY, f64::NEG_INFINITY, NO_LAST);
        self.weights = None;
        self.bins.clear();
    }

    /// Switches from counts to weights.
    #[cold]
    fn begin_weights(&mut self) {
        if self.weights.is_none() {
            self.weights = Some(WindowWeights::of_counts(self.count, self.value_count));
            self.bins.iter_mut().for_each(|(_, count)| *count = count.saturating_mul(WEIGHT_ONE));
        }
    }

    /// Adds a row; `weight` is in millionths.
    #[inline]
    pub fn add_row(&mut self, row: &OpenRow, time_ms: i64, weight: u64) {
        if weight != WEIGHT_ONE {
            self.begin_weights();
        }
        if let Some(weights) = &mut self.weights {
            weights.add(WindowWeights {
                events: weight,
                values: if row.value.is_nan() { 0 } else { weight },
            });
        }
        self.count += 1;
        self.users.add(row.user);
        self.sessions.add(row.session);
        if !row.value.is_nan() {
            let last = Last { time_ms, id: row.id, value: row.value };
            self.add_values(1, weighted(row.value, weight), row.value, row.value, last);
            self.bins.push((bin_of(row.value), if self.weights.is_some() { weight } else { 1 }));
        }
    }

    pub fn add_window(&mut self, window: WindowRef<'_>) {
        let (values, weights) = (window.values(), window.weights());
        if weights.is_some() {
            self.begin_weights();
        }
        if let Some(held) = &mut self.weights {
            let value_count = values.as_ref().map_or(0, |v| v.count);
            held.add(
                weights.unwrap_or_else(|| WindowWeights::of_counts(window.count(), value_count)),
            );
        }
        self.count += window.count();
        self.users.merge(window.users());
        self.sessions.merge(window.sessions());
        if let Some(v) = values {
            self.add_values(v.count, v.sum, v.min, v.max, v.last);
            let unit = if self.weights.is_some() && weights.is_none() { WEIGHT_ONE } else { 1 };
            window.bins(&v, |bin, count| self.bins.push((bin, count.saturating_mul(unit))));
        }
    }

    fn add_values(&mut self, count: u64, sum: f64, min: f64, max: f64, last: Last) {
        self.value_count += count;
        self.sum += sum;
        self.min = self.min.min(min);
        self.max = self.max.max(max);
        if last.follows(&self.last) || self.last.value.is_nan() {
            self.last = last;
        }
    }

    /// Passes each bin once to `each`, ascending.
    pub fn flush_bins(&mut self, mut each: impl FnMut(i32, u64)) {
        self.bins.sort_unstable();
        let mut bins = self.bins.drain(..);
        let Some((mut bin, mut count)) = bins.next() else { return };
        for (next, n) in bins {
            if next == bin {
                count = count.saturating_add(n);
            } else {
                each(std::mem::replace(&mut bin, next), std::mem::replace(&mut count, n));
            }
        }
        each(bin, count);
    }
}
