//! Distinct counts: exact for small sets, HyperLogLog (Apache DataSketches HLL4, lgK 13) for larger
//! ones.

use std::borrow::Cow;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;

use datasketches::hll::{HllSketch, HllType, HllUnion};
use hashbrown::HashSet;

use super::registers::{COUPON_SLOT_BITS, Registers, coupon_of, hash_of_coupon, is_coupon};
use crate::limits::{ANSWER_EXACT_ENTRIES_MAX, HLL_LG_K};

/// Two standard errors of a merged HLL estimate: 2 x 1.04 / sqrt(2^lgK).
pub const DISTINCT_TWO_STANDARD_ERRORS: f64 = 2.0 * 1.04 / 90.509_667_991_878_08;
const _: () = assert!(HLL_LG_K == 13, "90.5 above is sqrt(2^13)");
/// Probability that two identities have the same coupon: the same slot, and in one case of three
/// the same value.
const COLLISION_PROBABILITY: f64 = 1.0 / (3u64 << COUPON_SLOT_BITS) as f64;
/// Probability that a count of coupons is further off than its stated error.
const COUPONS_RISK: f64 = 1e-4;
/// The least error that is stated for coupons, because 0 would promise an exact count.
const COUPONS_ERROR_MIN: f64 = 0.000_04;

/// The relative error of a count of coupons. Collisions follow a Poisson distribution and lose
/// whole identities, so their average would be exceeded by the very first one.
fn error_of_coupons(coupons: usize) -> f64 {
    let count = coupons.max(1) as f64;
    let expected = count * (count + 1.0) / 2.0 * COLLISION_PROBABILITY;
    let mut exactly = (-expected).exp();
    let (mut lost, mut at_most) = (0.0, exactly);
    while 1.0 - at_most > COUPONS_RISK {
        lost += 1.0;
        exactly *= expected / lost;
        at_most += exactly;
    }
    (lost / count).max(COUPONS_ERROR_MIN)
}

/// A hasher that hardly changes its input. Identities are XXH3 or SipHash values already, so hashing
/// them again would only cost time, and the state of a seeded hasher would be most of a small cell.
#[derive(Clone, Default)]
pub struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        // The table tells its entries apart by the highest bits, which all coupons have in common.
        self.0 ^ self.0 << (u64::BITS - COUPON_SLOT_BITS)
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|b| self.0 = self.0.rotate_left(8) ^ u64::from(*b));
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }
}

type HashedSet = HashSet<u64, BuildHasherDefault<IdentityHasher>>;

/// An exact set of identities. It stores their hashes until an identity is added for which only the
/// coupon ([`coupon_of`]) is known, and then switches to coupons for all of them. Otherwise the
/// same identity could be in the set twice.
#[derive(Clone, Default, PartialEq)]
pub struct ExactSet {
    members: HashedSet,
    are_coupons: bool,
}

impl ExactSet {
    fn with_capacity(capacity: usize) -> Self {
        Self {
            members: HashSet::with_capacity_and_hasher(capacity, Default::default()),
            are_coupons: false,
        }
    }

    #[inline]
    fn insert(&mut self, hash: u64) {
        if self.are_coupons || is_coupon(hash) {
            self.insert_coupon(coupon_of(hash));
        } else {
            self.members.insert(hash);
        }
    }

    fn insert_coupon(&mut self, coupon: u32) {
        if !std::mem::replace(&mut self.are_coupons, true) {
            self.members =
                self.members.drain().map(|hash| hash_of_coupon(coupon_of(hash))).collect();
        }
        self.members.insert(hash_of_coupon(coupon));
    }

    fn len(&self) -> usize {
        self.members.len()
    }

    fn iter(&self) -> impl ExactSizeIterator<Item = &u64> {
        self.members.iter()
    }
}

/// A set of identity hashes.
#[derive(Clone, Default)]
pub enum Distinct {
    #[default]
    Empty,
    Exact(Box<ExactSet>),
    Sketch(Registers),
    /// The union of several reference-counted sets, not yet merged.
    Shared(Vec<Arc<IdentitySet>>),
}

/// The content of a set in a form for export: coupons or registers, because other programs cannot
/// merge our hashes.
pub enum Members {
    /// Coupons, sorted and without duplicates; see [`coupon_of`].
    Coupons(Vec<u32>),
    Registers(Registers),
}

impl std::fmt::Debug for Distinct {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Distinct({}{})", if self.is_exact() { "" } else { "~" }, self.estimate())
    }
}

impl PartialEq for Distinct {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Exact(a), Self::Exact(b)) => a == b,
            _ => self.estimate() == other.estimate(),
        }
    }
}

impl Distinct {
    /// A set that is also used elsewhere, for example in a cache.
    pub fn shared(set: Arc<IdentitySet>) -> Self {
        Self::Shared(vec![set])
    }

    #[inline]
    pub fn insert(&mut self, hash: u64) {
        match self {
            Self::Exact(set) => {
                set.insert(hash);
                if set.len() > ANSWER_EXACT_ENTRIES_MAX {
                    self.promote();
                }
            }
            Self::Sketch(registers) => registers.insert(hash),
            Self::Empty => {
                let mut set = ExactSet::default();
                set.insert(hash);
                *self = Self::Exact(Box::new(set));
            }
            Self::Shared(_) => {
                self.materialize();
                self.insert(hash);
            }
        }
    }

    /// Adds an identity of which only the coupon is known.
    #[inline]
    pub fn insert_coupon(&mut self, coupon: u32) {
        self.insert(hash_of_coupon(coupon));
    }

    /// Merges a stored HLL sketch of a window (see [`sketch_of`]).
    pub fn merge_sketch(&mut self, bytes: &[u8]) {
        self.promote().merge_sketch(bytes);
    }

    pub fn merge(&mut self, other: &Self) {
        match (&mut *self, other) {
            (_, Self::Empty) => {}
            (Self::Shared(mine), Self::Shared(theirs)) => mine.extend(theirs.iter().cloned()),
            (Self::Empty, _) => *self = other.clone(),
            (_, Self::Exact(set)) => set.iter().for_each(|&h| self.insert(h)),
            (_, Self::Sketch(registers)) => self.promote().merge(registers),
            (_, Self::Shared(sets)) => {
                let mut theirs = Self::Shared(sets.clone());
                theirs.materialize();
                self.merge(&theirs);
            }
        }
    }

    fn promote(&mut self) -> &mut Registers {
        self.materialize();
        if !matches!(self, Self::Sketch(_)) {
            let mut registers = Registers::default();
            if let Self::Exact(set) = self {
                set.iter().for_each(|&h| registers.insert(h));
            }
            *self = Self::Sketch(registers);
        }
        match self {
            Self::Sketch(registers) => registers,
            _ => unreachable!("it was just made a sketch"),
        }
    }

    /// Merges shared sets into one, so that reading its size is cheap. The value does not change.
    pub fn materialize(&mut self) {
        if let Self::Shared(sets) = self {
            *self = union_of(sets);
        }
    }

    /// Returns a cheap upper bound on the size. Also [merges](Self::materialize) the shared sets if
    /// that takes no extra work.
    pub fn bound(&mut self) -> f64 {
        let Self::Shared(sets) = self else { return self.estimate() };
        let listed: Option<usize> =
            sets.iter().map(|set| set.hashes.as_ref().map(|hashes| hashes.len())).sum();
        if let Some(listed) = listed.filter(|listed| *listed <= ANSWER_EXACT_ENTRIES_MAX) {
            return listed as f64;
        }
        let registers = registers_of(sets);
        let estimate = registers.estimate();
        if listed.is_some() && estimate <= SURELY_INEXACT {
            // If the union is exact, it has at most `ANSWER_EXACT_ENTRIES_MAX` members. Otherwise
            // its size is the estimate.
            return estimate.round().max(ANSWER_EXACT_ENTRIES_MAX as f64);
        }
        *self = Self::Sketch(registers);
        estimate.round()
    }

    /// Whether the size can be read without further work.
    pub fn is_materialized(&self) -> bool {
        !matches!(self, Self::Shared(_))
    }

    /// Merges several shared sets into one, so that later merges have less to do. Sets that rarely
    /// change are merged by `join_lasting`, which may have cached their union.
    pub fn join_shared(
        &mut self,
        join_lasting: impl FnOnce(&[Arc<IdentitySet>]) -> Arc<IdentitySet>,
    ) {
        let Self::Shared(sets) = self else { return };
        let (lasting, mut others): (Vec<_>, Vec<_>) =
            std::mem::take(sets).into_iter().partition(|set| set.is_lasting);
        others.extend(if lasting.len() > 1 { vec![join_lasting(&lasting)] } else { lasting });
        *self = match others.as_slice() {
            [_] => Self::Shared(others),
            several => join(several),
        };
    }

    /// Creates a set from at most [`ANSWER_EXACT_ENTRIES_MAX`] hashes, which may contain
    /// duplicates.
    pub(crate) fn of_hashes(hashes: impl ExactSizeIterator<Item = u64>) -> Self {
        debug_assert!(hashes.len() <= ANSWER_EXACT_ENTRIES_MAX);
        match hashes.len() {
            0 => Self::Empty,
            REGISTERS_BESIDE_MIN.. => Self::shared(Arc::new(IdentitySet::listed(hashes.collect()))),
            n => {
                let mut set = ExactSet::with_capacity(n);
                hashes.for_each(|hash| set.insert(hash));
                Self::Exact(Box::new(set))
            }
        }
    }

    /// Appends the content of the set to `hashes` if it is exact (possibly with duplicates),
    /// otherwise its registers to `registers` (see [`Registers::encode`]). An empty set appends
    /// nothing.
    pub(crate) fn put(&self, hashes: &mut Vec<u64>, registers: &mut Vec<u8>) {
        match self {
            Self::Empty => {}
            Self::Exact(set) => hashes.extend(set.iter()),
            Self::Sketch(sketch) => sketch.encode(registers),
            Self::Shared(sets) => match sets.as_slice() {
                [] => {}
                // The most common case, and faster than building a set only to list it.
                [one]
                    if one.hashes.as_ref().is_some_and(|h| h.len() <= ANSWER_EXACT_ENTRIES_MAX) =>
                {
                    hashes.extend_from_slice(one.hashes.as_deref().unwrap_or_default());
                }
                several => union_of(several).put(hashes, registers),
            },
        }
    }

    fn materialized(&self) -> Cow<'_, Self> {
        match self {
            Self::Shared(sets) => Cow::Owned(union_of(sets)),
            _ => Cow::Borrowed(self),
        }
    }

    /// Creates a set from the output of [`Self::members`].
    pub fn of(members: Members) -> Self {
        match members {
            Members::Coupons(coupons) => {
                let mut set = Self::default();
                coupons.into_iter().for_each(|coupon| set.insert_coupon(coupon));
                set
            }
            Members::Registers(registers) => Self::Sketch(registers),
        }
    }

    /// The content as coupons if there are at most `coupons_max`, otherwise as registers.
    pub fn members(&self, coupons_max: usize) -> Members {
        match &*self.materialized() {
            Self::Empty | Self::Shared(_) => Members::Coupons(Vec::new()),
            Self::Exact(set) if set.len() <= coupons_max => {
                let mut coupons: Vec<u32> = set.iter().map(|&hash| coupon_of(hash)).collect();
                coupons.sort_unstable();
                coupons.dedup();
                Members::Coupons(coupons)
            }
            Self::Exact(set) => {
                let mut registers = Registers::default();
                set.iter().for_each(|&hash| registers.insert(hash));
                Members::Registers(registers)
            }
            Self::Sketch(registers) => Members::Registers(registers.clone()),
        }
    }

    pub fn is_exact(&self) -> bool {
        !matches!(*self.materialized(), Self::Sketch(_))
    }

    pub fn estimate(&self) -> f64 {
        match &*self.materialized() {
            Self::Empty | Self::Shared(_) => 0.0,
            Self::Exact(set) => set.len() as f64,
            Self::Sketch(registers) => registers.estimate().round(),
        }
    }

    /// The stated relative error: 0 for a list of hashes, the loss that one list of coupons in
    /// 10,000 exceeds, and two standard errors for a sketch.
    pub fn relative_error(&self) -> f64 {
        match &*self.materialized() {
            Self::Sketch(_) => DISTINCT_TWO_STANDARD_ERRORS,
            Self::Exact(set) if set.are_coupons => error_of_coupons(set.len()),
            Self::Empty | Self::Exact(_) | Self::Shared(_) => 0.0,
        }
    }
}

/// Sets with at least this many hashes also store registers, because merging registers is then
/// faster than merging the hashes.
const REGISTERS_BESIDE_MIN: usize = 1_024;
/// If the estimated size of a union is above this, the union is all but certain to have more than
/// [`ANSWER_EXACT_ENTRIES_MAX`] members: the difference is over 20 standard errors.
const SURELY_INEXACT: f64 = 1.25 * ANSWER_EXACT_ENTRIES_MAX as f64;

/// An immutable set of identity hashes that can be merged quickly.
pub struct IdentitySet {
    /// The hashes, unless there are too many. Not sorted, and possibly with duplicates.
    hashes: Option<Box<[u64]>>,
    /// The registers, unless there are few members.
    registers: Option<Registers>,
    /// Whether the set covers a period whose data rarely changes, so that its unions are worth
    /// caching.
    is_lasting: bool,
}

impl IdentitySet {
    pub fn of(set: Distinct) -> Self {
        match &*set.materialized() {
            Distinct::Empty | Distinct::Shared(_) => {
                Self { hashes: Some(Box::default()), registers: None, is_lasting: false }
            }
            Distinct::Sketch(registers) => {
                Self { hashes: None, registers: Some(registers.clone()), is_lasting: false }
            }
            Distinct::Exact(set) => Self::listed(set.iter().copied().collect()),
        }
    }

    fn listed(hashes: Box<[u64]>) -> Self {
        let registers = (hashes.len() >= REGISTERS_BESIDE_MIN).then(|| {
            let mut registers = Registers::default();
            hashes.iter().for_each(|&h| registers.insert(h));
            registers
        });
        Self { hashes: Some(hashes), registers, is_lasting: false }
    }

    pub fn lasting(self) -> Self {
        Self { is_lasting: true, ..self }
    }

    /// The union of the sets, without duplicates.
    pub fn union(sets: &[Arc<Self>]) -> Self {
        Self::of(union_of(sets)).lasting()
    }

    /// Memory in bytes.
    pub fn bytes(&self) -> usize {
        let hashes = self.hashes.as_ref().map_or(0, |h| h.len() * size_of::<u64>());
        size_of::<Self>()
            + hashes
            + self.registers.as_ref().map_or(0, |_| size_of::<[u8; 1 << HLL_LG_K]>())
    }
}

/// Lists are not concatenated beyond this length, because they would mostly contain duplicates.
const JOINED_ENTRIES_MAX: usize = 4 * ANSWER_EXACT_ENTRIES_MAX;

fn registers_of(sets: &[Arc<IdentitySet>]) -> Registers {
    let mut registers = Registers::default();
    for set in sets {
        match (&set.registers, &set.hashes) {
            (Some(theirs), _) => registers.merge(theirs),
            (None, Some(hashes)) => hashes.iter().for_each(|&h| registers.insert(h)),
            (None, None) => {}
        }
    }
    registers
}

/// Merges several sets with as little work as possible. Duplicates are removed only at the end.
fn join(sets: &[Arc<IdentitySet>]) -> Distinct {
    let lists: Option<Vec<&[u64]>> = sets.iter().map(|s| s.hashes.as_deref()).collect();
    match lists {
        None => Distinct::Sketch(registers_of(sets)),
        Some(lists) => {
            let listed = lists.iter().map(|l| l.len()).sum::<usize>();
            if listed > JOINED_ENTRIES_MAX {
                return union_of(sets);
            }
            let registers = (listed >= REGISTERS_BESIDE_MIN).then(|| registers_of(sets));
            Distinct::shared(Arc::new(IdentitySet {
                hashes: Some(lists.concat().into()),
                registers,
                is_lasting: false,
            }))
        }
    }
}

/// Merges the sets as if all members were inserted one by one: the result is exact up to
/// [`ANSWER_EXACT_ENTRIES_MAX`] if every input is.
fn union_of(sets: &[Arc<IdentitySet>]) -> Distinct {
    let lists = || sets.iter().filter_map(|s| s.hashes.as_deref());
    let listed: usize = lists().map(<[u64]>::len).sum();
    let all_listed = lists().count() == sets.len();
    if !all_listed || listed > ANSWER_EXACT_ENTRIES_MAX {
        let registers = registers_of(sets);
        if !all_listed || registers.estimate() > SURELY_INEXACT {
            return Distinct::Sketch(registers);
        }
    }
    if listed == 0 {
        return Distinct::Empty;
    }
    let mut union = ExactSet::with_capacity(listed.min(ANSWER_EXACT_ENTRIES_MAX + 1));
    for list in lists() {
        for &hash in list.iter() {
            union.insert(hash);
        }
        if union.len() > ANSWER_EXACT_ENTRIES_MAX {
            return Distinct::Sketch(registers_of(sets));
        }
    }
    Distinct::Exact(Box::new(union))
}

/// Builds the sketch that a window stores instead of a long list of hashes. The same hashes always
/// give the same registers, but their order can affect the serialised bytes.
pub fn sketch_of(hashes: impl IntoIterator<Item = u64>) -> HllSketch {
    let mut union =
        HllUnion::new(HLL_LG_K).unwrap_or_else(|e| unreachable!("lgK {HLL_LG_K} is in range: {e}"));
    hashes.into_iter().for_each(|h| union.update_value(h));
    union.to_sketch(HllType::Hll4)
}

#[cfg(test)]
mod tests;
