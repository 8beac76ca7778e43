//! Counts how many values fell into each logarithmic bin, and computes quantiles from these counts.
//! They are stored as a list or as an array, depending on the number of bins.

pub(super) mod weights;

use std::collections::BTreeMap;

use super::estimate::{Estimate, Extremes};
use crate::weight::WEIGHT_ONE;
use weights::ends_in_ranks;

/// Maximum number of bins that a sorted list may grow to.
const LISTED_BINS_MAX: usize = 32;
/// Largest range of bins that is stored as an array. It corresponds to a factor of 8 x 10^8 between
/// the smallest and the largest value.
const ARRAY_BINS_MAX: i64 = 1_024;
/// A received list of bins becomes an array only if at least one in this many slots would be used.
/// This bounds the memory by the size of the received data.
const ARRAY_FILL_MIN: i64 = 4;
/// Arrays grow in steps of this many bins.
const ARRAY_STEP_BINS: i64 = 64;

#[derive(Clone, Debug)]
enum Bins {
    /// Sorted bins with their counts. A list longer than [`LISTED_BINS_MAX`] is kept as it was
    /// received, and no bins are added to it.
    List(Vec<(i32, u64)>),
    /// Element `i` of the array is the count of bin `base + i`.
    Array {
        base: i32,
        counts: Vec<u64>,
    },
    Tree(BTreeMap<i32, u64>),
}

/// Counts by bin.
#[derive(Clone, Debug)]
pub struct Quantiles {
    /// All bins except bin 0.
    bins: Bins,
    /// Count of bin 0. It is stored separately because zeros are common, but their bin is far from
    /// those of typical values. Including it would nearly always make the range too wide for an
    /// array.
    zeros: u64,
    /// Total count.
    count: u64,
    /// Total weight per bin of the weighted values, in millionths. These values are not included in
    /// the other fields.
    #[expect(
        clippy::box_collection,
        reason = "nearly all have none, and should take a pointer's room for that"
    )]
    weights: Option<Box<BTreeMap<i32, u128>>>,
}

impl Default for Quantiles {
    fn default() -> Self {
        Self { bins: Bins::List(Vec::new()), zeros: 0, count: 0, weights: None }
    }
}

impl PartialEq for Quantiles {
    fn eq(&self, other: &Self) -> bool {
        self.count == other.count && self.weights == other.weights && self.bins().eq(other.bins())
    }
}

impl Quantiles {
    /// Creates the counts from bins in strictly ascending order. Counts must not be 0, and their
    /// sum must be less than 2^64.
    pub(crate) fn of_ascending(mut list: Vec<(i32, u64)>) -> Self {
        let count = list.iter().map(|b| b.1).sum();
        let zeros = list.binary_search_by_key(&0, |b| b.0).map_or(0, |at| list.remove(at).1);
        let (first, last) =
            (list.first().map_or(0, |b| i64::from(b.0)), list.last().map_or(0, |b| i64::from(b.0)));
        let span = last - first + 1;
        let bins = if list.len() > LISTED_BINS_MAX
            && span <= ARRAY_BINS_MAX
            && span <= ARRAY_FILL_MIN * list.len() as i64
        {
            let mut counts = vec![0; span as usize];
            list.iter().for_each(|&(bin, count)| counts[(i64::from(bin) - first) as usize] = count);
            Bins::Array { base: first as i32, counts }
        } else {
            // Such a list is usually just merged into other counts. If values are added to it, it
            // changes its representation when necessary.
            Bins::List(list)
        };
        Self { bins, zeros, count, weights: None }
    }

    #[inline]
    pub fn add(&mut self, bin: i32, count: u64) {
        self.count += count;
        if bin == 0 {
            self.zeros += count;
        } else {
            self.put(bin, count);
        }
    }

    /// Adds weighted values to a bin. `weight` is the total weight of their events, in millionths.
    pub fn add_weight(&mut self, bin: i32, weight: u128) {
        *self.weights.get_or_insert_default().entry(bin).or_default() += weight;
    }

    /// Applies a weight to all values that were added without one.
    pub(crate) fn weigh(&mut self, weight: u64) {
        let weights = self.weights.take();
        let counted = std::mem::replace(self, Self { weights, ..Self::default() });
        counted
            .bins()
            .for_each(|(bin, count)| self.add_weight(bin, u128::from(count) * u128::from(weight)));
    }

    /// Returns the total weight per bin of the weighted values, in ascending order of bins.
    pub fn weights(&self) -> impl Iterator<Item = (i32, u128)> + '_ {
        self.weights.iter().flat_map(|weights| weights.iter().map(|(&bin, &weight)| (bin, weight)))
    }

    #[inline]
    fn put(&mut self, bin: i32, count: u64) {
        if let Bins::Array { base, counts } = &mut self.bins
            && let Some(held) =
                counts.get_mut(i64::from(bin).wrapping_sub(i64::from(*base)) as usize)
        {
            *held += count;
            return;
        }
        self.put_elsewhere(bin, count);
    }

    fn put_elsewhere(&mut self, bin: i32, count: u64) {
        match &mut self.bins {
            Bins::List(list) => match list.binary_search_by_key(&bin, |b| b.0) {
                Ok(at) => list[at].1 += count,
                Err(at) if list.len() < LISTED_BINS_MAX => list.insert(at, (bin, count)),
                Err(_) => self.make_room(bin, count),
            },
            Bins::Array { .. } => self.make_room(bin, count),
            Bins::Tree(tree) => *tree.entry(bin).or_default() += count,
        }
    }

    /// Adds a bin that does not fit into the current representation.
    #[cold]
    fn make_room(&mut self, bin: i32, count: u64) {
        let (first, last) =
            iter(&self.bins).fold((bin, bin), |(first, last), (b, _)| (first.min(b), last.max(b)));
        let base = i64::from(first).div_euclid(ARRAY_STEP_BINS) * ARRAY_STEP_BINS;
        let span = ((i64::from(last) - base) / ARRAY_STEP_BINS + 1) * ARRAY_STEP_BINS;
        let old = std::mem::replace(&mut self.bins, Bins::List(Vec::new()));
        let all = iter(&old).chain([(bin, count)]);
        self.bins = match i32::try_from(base) {
            Ok(base) if span <= ARRAY_BINS_MAX => {
                let mut counts = vec![0; span as usize];
                all.for_each(|(bin, count)| {
                    counts[(i64::from(bin) - i64::from(base)) as usize] += count
                });
                Bins::Array { base, counts }
            }
            _ => {
                let mut tree = BTreeMap::new();
                all.for_each(|(bin, count)| *tree.entry(bin).or_default() += count);
                Bins::Tree(tree)
            }
        };
    }

    pub fn merge(&mut self, other: &Self) {
        if matches!(&self.bins, Bins::List(list) if list.is_empty()) {
            self.bins = other.bins.clone();
        } else if !self.add_array(&other.bins) {
            iter(&other.bins).for_each(|(bin, count)| self.put(bin, count));
        }
        self.zeros += other.zeros;
        self.count += other.count;
        other.weights().for_each(|(bin, weight)| self.add_weight(bin, weight));
    }

    /// Subtracts the counts of `part`. `None` if it has more plain values in some bin.
    pub(crate) fn without(&self, part: &Self) -> Option<Self> {
        if self.weights.is_some() || part.weights.is_some() {
            return Some(self.without_by_weight(part));
        }
        let mut bins = BTreeMap::from_iter(self.bins());
        for (bin, count) in part.bins() {
            let held = bins.get_mut(&bin)?;
            *held = held.checked_sub(count)?;
        }
        Some(Self::of_ascending(bins.into_iter().filter(|bin| bin.1 > 0).collect()))
    }

    /// A value of weight 1 is among the weights if its window had a weighted one, so the two sides
    /// may have it in different places.
    fn without_by_weight(&self, part: &Self) -> Self {
        let [mut whole, mut part] = [self.clone(), part.clone()];
        whole.weigh(WEIGHT_ONE);
        part.weigh(WEIGHT_ONE);
        let (theirs, mut rest) = (BTreeMap::from_iter(part.weights()), Self::default());
        for (bin, weight) in whole.weights() {
            // Files round very large weights.
            let left = weight.saturating_sub(theirs.get(&bin).copied().unwrap_or(0));
            if left > 0 {
                rest.add_weight(bin, left);
            }
        }
        rest
    }

    /// Adds an array to an array bin by bin, if one array can hold both.
    fn add_array(&mut self, other: &Bins) -> bool {
        let (Bins::Array { base, counts }, Bins::Array { base: from, counts: theirs }) =
            (&mut self.bins, other)
        else {
            return false;
        };
        let first = i64::from(*base).min(i64::from(*from));
        let end =
            (i64::from(*base) + counts.len() as i64).max(i64::from(*from) + theirs.len() as i64);
        if end - first > ARRAY_BINS_MAX {
            return false;
        }
        let before = (i64::from(*base) - first) as usize;
        if before > 0 {
            counts.splice(..0, std::iter::repeat_n(0, before));
            *base = first as i32;
        }
        counts.resize((end - first) as usize, 0);
        let at = (i64::from(*from) - first) as usize;
        counts[at..].iter_mut().zip(theirs).for_each(|(held, count)| *held += count);
        true
    }

    /// Number of values without weights.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Non-empty bins of values without weights, ascending.
    pub fn bins(&self) -> impl Iterator<Item = (i32, u64)> + '_ {
        let below = iter(&self.bins).take_while(|b| b.0 < 0);
        let zero = (self.zeros > 0).then_some((0, self.zeros));
        below.chain(zero).chain(iter(&self.bins).skip_while(|b| b.0 < 0))
    }

    /// Heap memory in bytes.
    pub fn heap_bytes(&self) -> usize {
        let weights =
            self.weights.as_ref().map_or(0, |weights| weights.len() * 2 * size_of::<(i32, u128)>());
        weights
            + match &self.bins {
                Bins::List(list) => list.capacity() * size_of::<(i32, u64)>(),
                Bins::Array { counts, .. } => counts.capacity() * size_of::<u64>(),
                Bins::Tree(tree) => tree.len() * 2 * size_of::<(i32, u64)>(),
            }
    }

    /// Returns the quantile `q`, which must be in 0..=1, or `None` if there are no values.
    /// Interpolates linearly between the closest ranks, like `percentile_cont`, numpy and
    /// Prometheus.
    pub fn quantile(&self, q: f64) -> Option<f64> {
        self.quantile_within(q, f64::NEG_INFINITY, f64::INFINITY, 0)
    }

    /// Like [`Self::quantile`], for when the minimum and maximum are known: quantiles 0 and 1 are
    /// exact, and no result lies outside them. `values` is the number of values, or 0 if unknown.
    pub fn quantile_within(&self, q: f64, least: f64, most: f64, values: u64) -> Option<f64> {
        Some(self.estimate(q, Extremes { least, most }, values)?.value())
    }

    pub(crate) fn estimate(&self, q: f64, extremes: Extremes, values: u64) -> Option<Estimate> {
        if self.weights.is_some() {
            let ends = ends_in_ranks(self, values);
            return Estimate::of(q, ends.iter().copied(), ends.last()?.1, extremes);
        }
        let mut seen = 0;
        let ends = self.bins().map(|(bin, count)| {
            seen += count;
            (bin, seen as f64)
        });
        Estimate::of(q, ends, self.count as f64, extremes)
    }
}

fn iter(bins: &Bins) -> impl Iterator<Item = (i32, u64)> + '_ {
    let (list, array, tree): (&[_], (i32, &[u64]), _) = match bins {
        Bins::List(list) => (list, (0, &[]), None),
        Bins::Array { base, counts } => (&[], (*base, counts), None),
        Bins::Tree(tree) => (&[], (0, &[]), Some(tree)),
    };
    let (base, counts) = array;
    let array = counts
        .iter()
        .enumerate()
        .filter(|(_, count)| **count > 0)
        .map(move |(i, &count)| (base + i as i32, count));
    list.iter()
        .copied()
        .chain(array)
        .chain(tree.into_iter().flatten().map(|(&bin, &count)| (bin, count)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::aggregate::{Accumulator, Wants, bin_of};

    #[test]
    fn quantiles_are_the_values_at_their_rank() {
        let mut sketch = Quantiles::default();
        for v in 1..=1000 {
            sketch.add(bin_of(f64::from(v)), 1);
        }
        for (q, rank) in [(0.0, 1.0), (0.5, 500.5), (0.99, 990.01), (1.0, 1000.0)] {
            let got = sketch.quantile(q).expect("has values");
            assert!((got - rank).abs() <= rank * 0.0101, "q {q}: {got}, not {rank}");
        }
        assert_eq!(Quantiles::default().quantile(0.5), None);
    }

    #[test]
    fn quantiles_are_between_the_closest_ranks_and_within_the_values() {
        let of = |values: &[f64], q: f64| {
            let mut cell = Accumulator::default();
            let wants = Wants { quantiles: true, ..Wants::default() };
            values.iter().for_each(|value| cell.add(wants, 0, 0, 0, 0, Some(*value)));
            cell.quantile(q).expect("has values")
        };
        // The results of numpy.percentile for the same input.
        for (values, q, right) in [
            (&[10.0, 100.0][..], 0.95, 95.5),
            (&[10.0, 100.0], 0.5, 55.0),
            (&[7.3], 0.99, 7.3),
            (&[-4.0, 0.0, 8.0], 0.25, -2.0),
            (&[1.0, 2.0, 3.0, 4.0], 0.0, 1.0),
            (&[1.0, 2.0, 3.0, 4.0], 1.0, 4.0),
            (&[5.0, 5.0, 5.0], 0.37, 5.0),
            (&[f64::MIN, f64::MAX], 0.5, 0.0),
        ] {
            assert_eq!(of(values, q), right, "q {q} of {values:?}");
        }
        let middle = of(&[1.0, 2.0, 3.0, 4.0], 0.5);
        assert!((middle - 2.5).abs() <= 0.025, "{middle}");
    }

    #[test]
    fn small_amounts_including_zero_are_stored_as_an_array() {
        let mut sketch = Quantiles::default();
        let amounts = (0..2_000).map(|i| bin_of(f64::from(i) / 100.0));
        amounts.for_each(|bin| sketch.add(bin, 1));
        let read = Quantiles::of_ascending(sketch.bins().collect());
        assert!(
            matches!((&sketch.bins, &read.bins), (Bins::Array { .. }, Bins::Array { .. })),
            "{sketch:?} {read:?}"
        );
        let doubled = |mut sketch: Quantiles, other: &Quantiles| {
            sketch.merge(other);
            sketch.bins().collect::<Vec<_>>()
        };
        let both = doubled(sketch.clone(), &read);
        assert_eq!(both[0], (0, 2));
        assert!(both.iter().map(|b| b.1).eq(read.bins().map(|b| 2 * b.1)));
        assert_eq!((sketch.quantile(0.0), sketch.count()), (Some(0.0), 2_000));
    }

    #[test]
    fn every_representation_counts_like_a_map_in_any_order() {
        let ends = [i32::MIN, i32::MAX, -1, 0, 1];
        let narrow = |i: i32| (i * 37) % 90;
        let wide = |i: i32| (i * 7_919) % 73_000 - 30_000;
        let stretching = |i: i32| if i % 2 == 0 { i } else { -3 * i };
        // One range that fits into the same array as the narrow one, and one that does not.
        let (beside, far) = (|i: i32| narrow(i) + 700, |i: i32| narrow(i) - 2_000);
        // Both signs in one array, and zeros.
        let around = |i: i32| narrow(i) - 45;
        let cases: [Vec<i32>; 7] = [
            (0..500).map(narrow).collect(),
            (0..500).map(around).collect(),
            (0..500).map(beside).collect(),
            (0..500).map(far).collect(),
            (0..500).map(wide).collect(),
            (0..900).map(stretching).collect(),
            ends.to_vec(),
        ];
        for left in &cases {
            for right in &cases {
                let mut tree = BTreeMap::new();
                let (mut merged, mut other) = (Quantiles::default(), Quantiles::default());
                for (bins, sketch) in [(left, &mut merged), (right, &mut other)] {
                    for (n, &bin) in bins.iter().enumerate() {
                        sketch.add(bin, n as u64 % 3 + 1);
                        *tree.entry(bin).or_insert(0) += n as u64 % 3 + 1;
                    }
                }
                let read = Quantiles::of_ascending(other.bins().collect());
                assert_eq!((&read, read.count()), (&other, other.count()));
                let mut merged_read = Quantiles::of_ascending(merged.bins().collect());
                merged_read.merge(&read);
                merged.merge(&other);
                assert_eq!(merged_read, merged);
                assert!(merged.bins().eq(tree.iter().map(|(&b, &c)| (b, c))));
                assert_eq!(merged.count(), tree.values().sum::<u64>());
            }
        }
    }
}
