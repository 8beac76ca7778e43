//! The least and greatest values of pages and columns, by which readers skip them.

use parquet::basic::{BoundaryOrder, Type as Physical};
use parquet::data_type::ByteArray;
use parquet::errors::ParquetError;
use parquet::file::metadata::ColumnIndexBuilder;
use parquet::file::page_index::column_index::ColumnIndexMetaData;
use parquet::file::statistics::{Statistics, ValueStatistics};
use parquet::schema::types::ColumnDescriptor;

/// Maximum length of a text in statistics, in bytes.
const STATISTICS_BYTES: usize = 64;

/// A value of a column that is no text.
pub(crate) trait Number: Copy {
    const IS_DOUBLE: bool = false;

    /// An integer that is ordered as the values are, and differs if they do.
    fn rank(self) -> i64;
    /// Appends the value in Parquet's plain encoding.
    fn put(self, out: &mut Vec<u8>);
}

macro_rules! integer {
    ($($type:ty),*) => {$(
        impl Number for $type {
            #[inline]
            fn rank(self) -> i64 {
                self.into()
            }

            #[inline]
            fn put(self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.rank().to_le_bytes()[..size_of::<Self>()]);
            }
        }
    )*};
}

integer!(bool, i32, i64);

/// Turns the bits of a double into its rank by [`f64::total_cmp`], and back.
fn flipped(bits: i64) -> i64 {
    bits ^ ((bits >> 63) & i64::MAX)
}

fn double(rank: i64) -> f64 {
    f64::from_bits(flipped(rank) as u64)
}

impl Number for f64 {
    const IS_DOUBLE: bool = true;

    #[inline]
    fn rank(self) -> i64 {
        flipped(self.to_bits() as i64)
    }

    #[inline]
    fn put(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.to_le_bytes());
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Bound<'a> {
    Rank(i64),
    Text(&'a [u8]),
}

/// The least and the greatest value. `None` if there are no values.
pub(super) type Bounds<'a> = Option<(Bound<'a>, Bound<'a>)>;

pub(super) struct PageFacts<'a> {
    pub bounds: Bounds<'a>,
    pub nulls: u64,
}

fn extremes<T: Ord + Copy>(pairs: impl Iterator<Item = (T, T)>) -> Option<(T, T)> {
    pairs.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)))
}

pub(super) fn of_numbers<'a, T: Number>(values: &[T]) -> Bounds<'a> {
    let (min, max) = extremes(values.iter().map(|value| (value.rank(), value.rank())))?;
    Some((Bound::Rank(min), Bound::Rank(max)))
}

pub(super) fn of_texts<'a>(texts: impl Iterator<Item = &'a [u8]>) -> Bounds<'a> {
    let (min, max) = extremes(texts.map(|text| (text, text)))?;
    Some((Bound::Text(min), Bound::Text(max)))
}

/// The whole characters at the beginning of a text that is too long for statistics.
fn beginning(text: &[u8]) -> Option<&str> {
    let kept = text.get(..STATISTICS_BYTES).filter(|kept| kept.len() < text.len())?;
    Some(kept.utf8_chunks().next()?.valid())
}

/// A short text that is not greater than `text`.
fn below(text: &[u8]) -> Vec<u8> {
    beginning(text).map_or(text, str::as_bytes).to_vec()
}

/// A text that is not less than `text`, and short if there is such a one.
fn above(text: &[u8]) -> Vec<u8> {
    let raised = beginning(text).and_then(|kept| {
        kept.char_indices().rev().find_map(|(at, last)| {
            let next = char::from_u32(u32::from(last) + 1)?;
            (next.len_utf8() == last.len_utf8()).then(|| format!("{}{next}", &kept[..at]))
        })
    });
    raised.map_or_else(|| text.to_vec(), String::into_bytes)
}

/// The bounds of a column, unless it has a NaN: engines disagree on where that belongs.
fn of_column<'a>(kind: Physical, pages: &[PageFacts<'a>]) -> Option<Bounds<'a>> {
    match extremes(pages.iter().filter_map(|page| page.bounds)) {
        // Every NaN ranks beyond one of the infinities.
        Some((Bound::Rank(min), Bound::Rank(max)))
            if kind == Physical::DOUBLE && (double(min).is_nan() || double(max).is_nan()) =>
        {
            None
        }
        bounds => Some(bounds),
    }
}

pub(super) fn statistics(column: &ColumnDescriptor, pages: &[PageFacts<'_>]) -> Statistics {
    fn of<T>(bounds: Option<(T, T)>, nulls: u64, is_signed: bool) -> ValueStatistics<T> {
        let (min, max) = bounds.unzip();
        ValueStatistics::new(min, max, None, Some(nulls), false)
            .with_backwards_compatible_min_max(is_signed)
    }
    let (kind, is_signed) = (column.physical_type(), column.sort_order().is_signed());
    let (bounds, nulls) = (of_column(kind, pages), pages.iter().map(|page| page.nulls).sum());
    let ranks = match bounds.flatten() {
        Some((Bound::Text(min), Bound::Text(max))) => {
            let (low, high) = (below(min), above(max));
            let is_exact = (low == min, high == max);
            let known = of(Some((ByteArray::from(low), ByteArray::from(high))), nulls, is_signed);
            return known.with_min_is_exact(is_exact.0).with_max_is_exact(is_exact.1).into();
        }
        Some((Bound::Rank(min), Bound::Rank(max))) => Some((min, max)),
        _ => None,
    };
    match kind {
        Physical::BOOLEAN => {
            of(ranks.map(|(min, max)| (min > 0, max > 0)), nulls, is_signed).into()
        }
        Physical::INT32 => {
            of(ranks.map(|(min, max)| (min as i32, max as i32)), nulls, is_signed).into()
        }
        Physical::INT64 => of(ranks, nulls, is_signed).into(),
        Physical::DOUBLE => {
            let known = of(ranks.map(|(min, max)| (double(min), double(max))), nulls, is_signed);
            known.with_nan_count(bounds.map(|_| 0)).into()
        }
        _ => of::<ByteArray>(None, nulls, is_signed).into(),
    }
}

/// The index with the bounds of each page.
pub(super) fn index(
    kind: Physical,
    pages: &[PageFacts<'_>],
) -> Result<Option<ColumnIndexMetaData>, ParquetError> {
    if of_column(kind, pages).is_none() {
        return Ok(None);
    }
    let bytes = |bound: Bound<'_>, shorten: fn(&[u8]) -> Vec<u8>| match (bound, kind) {
        (Bound::Text(text), _) => shorten(text),
        (Bound::Rank(rank), Physical::BOOLEAN) => vec![rank as u8],
        (Bound::Rank(rank), Physical::INT32) => (rank as i32).to_le_bytes().into(),
        (Bound::Rank(rank), Physical::DOUBLE) => double(rank).to_le_bytes().into(),
        (Bound::Rank(rank), _) => rank.to_le_bytes().into(),
    };
    let mut index = ColumnIndexBuilder::new(kind);
    for PageFacts { bounds, nulls } in pages {
        let (min, max) =
            bounds.map(|(min, max)| (bytes(min, below), bytes(max, above))).unwrap_or_default();
        let nans = (kind == Physical::DOUBLE).then_some(0);
        index.append(bounds.is_none(), min, max, *nulls as i64, nans);
    }
    let bounds = || pages.iter().filter_map(|page| page.bounds);
    // Shortening may change the order of texts.
    let is_long = |bound| matches!(bound, Bound::Text(text) if text.len() > STATISTICS_BYTES);
    if bounds().is_sorted_by(|one, next| one.0 <= next.0 && one.1 <= next.1)
        && !bounds().any(|(min, max)| is_long(min) || is_long(max))
    {
        index.set_boundary_order(BoundaryOrder::ASCENDING);
    }
    index.build().map(Some)
}
