//! Collects the windows of one row group, column by column. Many columns are null in nearly every
//! row, so nulls are only filled in before the next value, and at the end.

use parquet::errors::ParquetError;
use tallymesh_protocol::aggregate::{Distinct, Last, Members};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::key::DEFAULT_DIMENSIONS;
use tallymesh_protocol::limits::WINDOW_EXACT_ENTRIES_MAX;
use tallymesh_protocol::weight::WEIGHT_ONE;
use tallymesh_storage::windows::{PlainRow, WindowRow};

use crate::pages::{Group, Levels, Optional, Style, TextList};
use crate::windows::schema::{LAST_ORDER_MASK, LAST_ORDER_SHIFT};

/// A column of optional lists.
#[derive(Default)]
struct Lists<T> {
    values: Vec<T>,
    levels: Vec<u8>,
    /// Repetition levels: 0 where a row begins.
    repeats: Vec<u8>,
    rows: usize,
}

impl<T> Lists<T> {
    /// Reserves room for rows that mostly have one entry.
    fn with_capacity(rows: usize) -> Self {
        let levels = || Vec::with_capacity(2 * rows);
        Self { values: Vec::with_capacity(2 * rows), levels: levels(), repeats: levels(), rows: 0 }
    }

    fn levels(&self) -> Levels<'_> {
        Levels { defined: &self.levels, repeats: &self.repeats }
    }

    /// Appends nulls until there are this many rows.
    #[inline]
    fn pad(&mut self, rows: usize) {
        if self.rows < rows {
            self.levels.resize(self.levels.len() + rows - self.rows, 0);
            self.repeats.resize(self.levels.len(), 0);
            self.rows = rows;
        }
    }

    /// Appends the list of a row. An empty one is stored as null, which takes less space.
    #[inline]
    fn set(&mut self, row: usize, list: impl Iterator<Item = T>) {
        self.pad(row);
        let begin = self.values.len();
        list.for_each(|value| self.values.push(value));
        let entries = self.values.len() - begin;
        self.levels.push(if entries > 0 { 2 } else { 0 });
        self.repeats.push(0);
        if entries > 1 {
            self.levels.resize(self.levels.len() + entries - 1, 2);
            self.repeats.resize(self.levels.len(), 1);
        }
        self.rows += 1;
    }
}

/// The texts of a key, as codes in the dictionary of its file.
#[derive(Clone)]
pub(super) struct KeyTexts {
    pub tenant: u32,
    pub metric: u32,
    pub is_defined: bool,
    pub usual: [Option<u32>; DEFAULT_DIMENSIONS.len()],
    pub own: Vec<(u32, Option<u32>)>,
}

/// The rows of one group.
#[derive(Default)]
pub(super) struct Columns {
    tenant: Vec<u32>,
    metric: Vec<u32>,
    defined: Vec<bool>,
    time: Vec<i64>,
    usual: [Optional<u32>; DEFAULT_DIMENSIONS.len()],
    names: Lists<u32>,
    /// The value for each entry of `names`.
    texts: Vec<Option<u32>>,
    events: Vec<i64>,
    count: Optional<f64>,
    value_count: Optional<i64>,
    value_sum: Optional<f64>,
    value_min: Optional<f64>,
    value_max: Optional<f64>,
    value_last: Optional<f64>,
    value_last_after: Optional<i32>,
    value_last_order: Optional<i32>,
    value_weight: Optional<f64>,
    users: Lists<i32>,
    sessions: Lists<i32>,
    users_hll: Lists<i32>,
    sessions_hll: Lists<i32>,
    bins: Lists<i32>,
    bin_counts: Lists<i64>,
    weighted_bins: Lists<i32>,
    bin_weights: Lists<f64>,
    key: Vec<i32>,
}

/// Appends the users or sessions of a window.
fn put_identities(row: usize, set: &Distinct, lists: &mut Lists<i32>, registers: &mut Lists<i32>) {
    match set.members(WINDOW_EXACT_ENTRIES_MAX) {
        Members::Coupons(coupons) => lists.set(row, coupons.iter().map(|coupon| *coupon as i32)),
        Members::Registers(all) => {
            registers.set(row, all.values().iter().map(|one| i32::from(*one)))
        }
    }
}

impl Columns {
    /// Reserves room, because growing copies everything into new pages of memory. Room that stays
    /// unused is never touched.
    pub fn with_capacity(rows: usize) -> Self {
        Self {
            tenant: Vec::with_capacity(rows),
            metric: Vec::with_capacity(rows),
            defined: Vec::with_capacity(rows),
            time: Vec::with_capacity(rows),
            usual: std::array::from_fn(|_| Optional::with_capacity(rows)),
            events: Vec::with_capacity(rows),
            value_count: Optional::with_capacity(rows),
            value_sum: Optional::with_capacity(rows),
            value_min: Optional::with_capacity(rows),
            value_max: Optional::with_capacity(rows),
            value_last: Optional::with_capacity(rows),
            value_last_after: Optional::with_capacity(rows),
            value_last_order: Optional::with_capacity(rows),
            users: Lists::with_capacity(rows),
            sessions: Lists::with_capacity(rows),
            bins: Lists::with_capacity(rows),
            bin_counts: Lists::with_capacity(rows),
            key: Vec::with_capacity(rows),
            ..Self::default()
        }
    }

    pub fn rows(&self) -> usize {
        self.key.len()
    }

    /// Number of registers of all sketches.
    pub fn registers(&self) -> usize {
        self.users_hll.values.len() + self.sessions_hll.values.len()
    }

    /// Completes the row that [`Self::push_plain`] or [`Self::push_any`] began.
    #[inline]
    pub fn end_row(&mut self, place: u32, key: &KeyTexts, start_ms: i64, events: u64) {
        self.tenant.push(key.tenant);
        self.metric.push(key.metric);
        self.defined.push(key.is_defined);
        for (column, value) in self.usual.iter_mut().zip(&key.usual) {
            column.push(*value);
        }
        if !key.own.is_empty() {
            self.names.set(self.key.len(), key.own.iter().map(|(name, _)| *name));
            self.texts.extend(key.own.iter().map(|(_, value)| *value));
        }
        self.time.push(start_ms.saturating_mul(1_000));
        self.events.push(events as i64);
        self.key.push(place as i32);
    }

    /// Appends the last value. Only its time is stored unless it `says_more` than the sum.
    #[inline]
    fn push_last(&mut self, last: Option<Last>, start_ms: i64, says_more: bool) {
        self.value_last.push(last.filter(|_| says_more).map(|last| last.value));
        // The difference is less than a day.
        self.value_last_after.push(last.map(|last| last.time_ms.saturating_sub(start_ms) as i32));
        let id = last.map(|last| last.id).filter(|id| *id != Last::NO_ID);
        self.value_last_order.push(id.map(|id| (id >> LAST_ORDER_SHIFT) as i32 & LAST_ORDER_MASK));
    }

    #[inline]
    pub fn push_plain(&mut self, row: &PlainRow) {
        let (at, values) = (self.rows(), row.values.as_ref());
        let several = values.filter(|values| values.count > 1);
        self.value_count.push(values.map(|values| values.count as i64));
        self.value_sum.push(values.map(|values| values.sum));
        self.value_min.push(several.map(|values| values.min));
        self.value_max.push(several.map(|values| values.max));
        self.push_last(values.map(|values| values.last), row.start_ms, several.is_some());
        self.users.set(at, row.users.iter().map(|coupon| *coupon as i32));
        self.sessions.set(at, row.sessions.iter().map(|coupon| *coupon as i32));
        self.bins.set(at, row.bins.iter().map(|(bin, _)| *bin));
        self.bin_counts.set(at, row.bins.iter().map(|(_, count)| *count as i64));
    }

    pub fn push_any(&mut self, row: &WindowRow) {
        let (at, values) = (self.rows(), &row.values);
        let (is_weighted, has_values) = (values.extra.is_some(), values.value_count > 0);
        if is_weighted {
            self.count.pad(at);
            self.count.push(Some(values.weight()));
            self.value_weight.pad(at);
            self.value_weight.push(has_values.then(|| values.value_weight()));
        }
        let says_more = has_values && (values.value_count > 1 || is_weighted);
        self.value_count.push(has_values.then_some(values.value_count as i64));
        self.value_sum.push(has_values.then_some(values.sum));
        self.value_min.push(says_more.then_some(values.min));
        self.value_max.push(says_more.then_some(values.max));
        self.push_last(values.last, row.start_ms, says_more);
        put_identities(at, &values.users, &mut self.users, &mut self.users_hll);
        put_identities(at, &values.sessions, &mut self.sessions, &mut self.sessions_hll);
        self.bins.set(at, values.quantiles.bins().map(|(bin, _)| bin));
        self.bin_counts.set(at, values.quantiles.bins().map(|(_, count)| count as i64));
        let weights = || values.quantiles.weights();
        self.weighted_bins.set(at, weights().map(|(bin, _)| bin));
        self.bin_weights.set(at, weights().map(|(_, weight)| weight as f64 / WEIGHT_ONE as f64));
    }

    /// Fills the columns that rows may leave out with nulls.
    fn pad(&mut self) {
        let rows = self.rows();
        self.names.pad(rows);
        self.count.pad(rows);
        self.value_weight.pad(rows);
        self.users.pad(rows);
        self.sessions.pad(rows);
        self.users_hll.pad(rows);
        self.sessions_hll.pad(rows);
        self.weighted_bins.pad(rows);
        self.bin_weights.pad(rows);
    }

    /// Writes the map of dimensions.
    fn write_dimensions(
        &self,
        group: &mut Group<'_>,
        texts: &TextList,
    ) -> Result<(), ParquetError> {
        group.coded(texts, &self.names.values, self.names.levels(), Style::USUAL)?;
        // The values have the same list structure as the names, except that the definition level is
        // one higher for values that are not null.
        let mut defined = self.names.levels.clone();
        for (text, level) in self.texts.iter().zip(defined.iter_mut().filter(|level| **level > 0)) {
            *level += u8::from(text.is_some());
        }
        let codes: Vec<u32> = self.texts.iter().flatten().copied().collect();
        group.coded(
            texts,
            &codes,
            Levels { defined: &defined, ..self.names.levels() },
            Style::USUAL,
        )
    }

    /// Writes the columns in the order of the schema.
    pub fn write(
        &mut self,
        group: &mut Group<'_>,
        texts: &TextList,
        shard: ShardId,
    ) -> Result<(), ParquetError> {
        const REQUIRED: Levels<'_> = Levels::REQUIRED;
        self.pad();
        group.sections =
            (1..self.rows()).filter(|row| self.metric[*row] != self.metric[row - 1]).collect();
        group.coded(texts, &self.tenant, REQUIRED, Style::USUAL)?;
        group.coded(texts, &self.metric, REQUIRED, Style::USUAL)?;
        group.booleans(&self.defined, REQUIRED)?;
        // Columns that ascend within a metric, or are random, have differences and no dictionary.
        group.steps(&self.time, REQUIRED)?;
        for column in &self.usual {
            group.coded(texts, &column.values, column.levels(), Style::DIMENSION)?;
        }
        self.write_dimensions(group, texts)?;
        group.numbers(&self.events, REQUIRED)?;
        group.numbers(&self.count.values, self.count.levels())?;
        group.numbers(&self.value_count.values, self.value_count.levels())?;
        for column in [&self.value_sum, &self.value_min, &self.value_max, &self.value_last] {
            group.numbers(&column.values, column.levels())?;
        }
        group.deltas(&self.value_last_after.values, self.value_last_after.levels())?;
        group.numbers(&self.value_last_order.values, self.value_last_order.levels())?;
        group.numbers(&self.value_weight.values, self.value_weight.levels())?;
        // Most of these values are distinct, so a dictionary would only be a second copy.
        for column in [&self.users, &self.sessions] {
            group.plain_numbers(&column.values, column.levels(), Style::HASHES)?;
        }
        for column in [&self.users_hll, &self.sessions_hll, &self.bins] {
            group.numbers(&column.values, column.levels())?;
        }
        group.numbers(&self.bin_counts.values, self.bin_counts.levels())?;
        group.numbers(&self.weighted_bins.values, self.weighted_bins.levels())?;
        group.numbers(&self.bin_weights.values, self.bin_weights.levels())?;
        group.numbers(&vec![i32::from(shard.0); self.key.len()], REQUIRED)?;
        group.steps(&self.key, REQUIRED)
    }
}
