//! Adds up a shard's windows by time for an audit, separately for each grain, because the three
//! grains must agree. It reads blocks and open rows directly and shares no code with queries.

use std::ops::Range;

use hashbrown::HashMap;
use tallymesh_protocol::aggregate::{Accumulator, Distinct, Members, Registers, coupon_of};
use tallymesh_protocol::event::batch::NO_IDENTITY;
use tallymesh_protocol::time::Grain;
use tallymesh_protocol::weight::{WEIGHT_ONE, weighted};

use super::block::WindowRef;
use super::block::columns::Identities;
use super::save::WindowsSave;

/// Number of events by class of keys and start of the hour; for daily windows, of the day.
pub type Sums = HashMap<(u32, i64), u64>;
/// Values and identities by class of keys and start of the day.
pub type Contents = HashMap<(u32, i64), Content>;

/// The content of the windows of one grain.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    pub events: Sums,
    pub contents: Contents,
}

impl Tally {
    pub fn join(&mut self, other: &Self) {
        other
            .events
            .iter()
            .for_each(|(place, events)| *self.events.entry(*place).or_default() += events);
        other
            .contents
            .iter()
            .for_each(|(place, content)| self.contents.entry(*place).or_default().join(content));
    }
}

/// Values and identities of any number of windows, condensed to a few bytes.
#[derive(Clone, Debug, Default)]
pub struct Content {
    pub values: ValueSum,
    pub users: Fingerprint,
    pub sessions: Fingerprint,
}

impl Content {
    /// Adds an event. `user` and `session` are hashes or [`NO_IDENTITY`], `value` is finite or NaN
    /// for none, `weight` is in millionths.
    pub fn add_event(&mut self, user: u64, session: u64, value: f64, weight: u64) {
        if !value.is_nan() {
            let value = weighted(value, weight);
            self.values.add(value, value.abs());
        }
        self.users.add(user);
        self.sessions.add(session);
    }

    /// Adds a window from a history file.
    pub fn add_window(&mut self, window: &Accumulator) {
        if window.value_count > 0 {
            self.values
                .add(window.sum, window.min.abs().max(window.max.abs()) * window.value_weight());
        }
        self.users.add_set(&window.users);
        self.sessions.add_set(&window.sessions);
    }

    fn add_stored(&mut self, window: WindowRef<'_>) {
        if let Some(values) = window.values() {
            let weight = window
                .weights()
                .map_or(values.count as f64, |weights| weights.values as f64 / WEIGHT_ONE as f64);
            self.values.add(values.sum, values.min.abs().max(values.max.abs()) * weight);
        }
        self.users.add_identities(window.users());
        self.sessions.add_identities(window.sessions());
    }

    pub fn join(&mut self, other: &Self) {
        self.values.add(other.values.sum, other.values.size);
        self.users.join(&other.users);
        self.sessions.join(&other.sessions);
    }
}

/// Relative difference that sums of the same values may have, because the last digits depend on the
/// order of additions.
const ROUNDING: f64 = 1e-9;

/// A sum of values, with a bound for its rounding error.
#[derive(Clone, Copy, Debug, Default)]
pub struct ValueSum {
    pub sum: f64,
    /// An upper bound on the sum of the absolute values.
    size: f64,
}

impl ValueSum {
    fn add(&mut self, sum: f64, size: f64) {
        self.sum += sum;
        self.size += size;
    }

    /// Whether the two sums are close enough to be sums of the same values.
    pub fn is_near(&self, other: &Self) -> bool {
        let apart = (self.sum - other.sum).abs();
        // Sums beyond the range of a double cannot be compared.
        apart <= ROUNDING * self.size.max(other.size) || apart.is_nan()
    }
}

/// Size of a [`Fingerprint`], in bytes.
const PLACES: usize = 64;
/// Number of low bits of a `HyperLogLog` coupon that hold the slot. The register value is stored
/// above them.
const COUPON_SLOT_BITS: u32 = 26;

/// A condensed set of identities: each of its 64 positions holds the largest register among every
/// 64th slot of a HyperLogLog sketch. The fingerprint of a union is the maximum at each position,
/// whatever form the sets have, so two ways of computing a set can be compared without storing it.
/// A missing tenth of the members is detected in 99 of 100 cases, and one missing member out of 20
/// in most cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fingerprint([u8; PLACES]);

impl Default for Fingerprint {
    fn default() -> Self {
        Self([0; PLACES])
    }
}

impl Fingerprint {
    fn put(&mut self, slot: usize, value: u8) {
        let place = &mut self.0[slot % PLACES];
        *place = (*place).max(value);
    }

    fn add_coupon(&mut self, coupon: u32) {
        self.put(coupon as usize, (coupon >> COUPON_SLOT_BITS) as u8);
    }

    fn add(&mut self, hash: u64) {
        if hash != NO_IDENTITY {
            self.add_coupon(coupon_of(hash));
        }
    }

    fn add_registers(&mut self, registers: &Registers) {
        registers.values().iter().enumerate().for_each(|(slot, value)| self.put(slot, *value));
    }

    fn add_set(&mut self, set: &Distinct) {
        match set.members(usize::MAX) {
            Members::Coupons(coupons) => {
                coupons.into_iter().for_each(|coupon| self.add_coupon(coupon))
            }
            Members::Registers(registers) => self.add_registers(&registers),
        }
    }

    fn add_identities(&mut self, identities: Identities<'_>) {
        match identities {
            Identities::List(hashes) => hashes.iter().for_each(|hash| self.add(hash.to_native())),
            Identities::Sketch(bytes) => {
                let mut registers = Registers::default();
                registers.merge_sketch(bytes);
                self.add_registers(&registers);
            }
        }
    }

    fn join(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(mine, theirs)| *mine = (*mine).max(theirs));
    }

    /// Whether the other set has a member that this one lacks.
    pub fn lacks(&self, other: &Self) -> bool {
        self.0.iter().zip(other.0).any(|(mine, theirs)| *mine < theirs)
    }
}

impl WindowsSave {
    /// Returns the sums of the minute, hour and day windows that begin in `period` (UTC
    /// milliseconds), or `None` if `should_stop`, which is called once per block, returns true.
    pub fn tally(
        &self,
        class_of: impl Fn(u32) -> Option<u32>,
        period: &Range<i64>,
        should_stop: &dyn Fn() -> bool,
    ) -> Option<[Tally; 3]> {
        let mut tallies: [Tally; 3] = Default::default();
        let mut add =
            |grain: Grain, key: u32, time_ms: i64, events: u64, put: &dyn Fn(&mut Content)| {
                let start_ms = grain.max(Grain::Hour).floor(time_ms);
                if period.contains(&start_ms)
                    && let Some(class) = class_of(key)
                {
                    let tally = &mut tallies[grain as usize];
                    *tally.events.entry((class, start_ms)).or_default() += events;
                    put(tally.contents.entry((class, Grain::Day.floor(start_ms))).or_default());
                }
            };
        for stored in self.partitions.iter().flat_map(|(.., blocks)| blocks) {
            if should_stop() {
                return None;
            }
            if stored.block.first_ms >= period.end || stored.block.last_ms < period.start {
                continue;
            }
            let columns = stored.block.columns();
            for at in 0..columns.starts.len() {
                let start_ms = columns.start_ms(at);
                for window in columns.windows_of(at) {
                    let (key, events) =
                        (columns.keys[window].to_native(), columns.counts.get(window));
                    for grain in Grain::ALL.into_iter().filter(|grain| stored.is_read_at(*grain)) {
                        add(grain, key, start_ms, events, &|content| {
                            content.add_stored(columns.window(window, start_ms))
                        });
                    }
                }
            }
        }
        for hour in &self.open {
            for (at, row) in hour.rows.iter().enumerate() {
                let weight = hour.weights.get(at).copied().unwrap_or(WEIGHT_ONE);
                let add_row = |content: &mut Content| {
                    content.add_event(row.user, row.session, row.value, weight)
                };
                Grain::ALL
                    .into_iter()
                    .for_each(|grain| add(grain, row.key, hour.hour_ms, 1, &add_row));
            }
        }
        Some(tallies)
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::aggregate::Wants;
    use tallymesh_protocol::hash::text_hash;

    use super::*;

    fn hashes(range: Range<u32>) -> impl Iterator<Item = u64> {
        range.map(|i| text_hash(&i.to_le_bytes()))
    }

    fn of(range: Range<u32>) -> Fingerprint {
        let mut fingerprint = Fingerprint::default();
        hashes(range).for_each(|hash| fingerprint.add(hash));
        fingerprint
    }

    #[test]
    fn a_fingerprint_of_a_set_is_independent_of_its_representation() {
        for n in [0, 5, 900, 40_000] {
            let mut set = Distinct::default();
            hashes(0..n).for_each(|hash| set.insert(hash));
            let (mut kept, mut joined) = (Fingerprint::default(), of(0..n / 2));
            kept.add_set(&Distinct::of(set.members(1_000)));
            joined.join(&of(n / 3..n));
            assert_eq!((kept, joined), (of(0..n), of(0..n)), "{n}");
        }
        let (all, fewer) = (of(0..10_000), of(0..9_000));
        assert!(fewer.lacks(&all) && !all.lacks(&fewer));
        let seen = (0..20).filter(|missing| {
            let mut others = of(0..*missing);
            others.join(&of(missing + 1..20));
            others.lacks(&of(0..20))
        });
        assert!(seen.count() > 10);
    }

    #[test]
    fn sums_in_another_order_are_equal_within_rounding_and_a_missing_value_is_not() {
        let values: Vec<f64> = (0..10_000).map(|i| f64::from(i) * 0.1 - 300.0).collect();
        let (mut forth, mut back, mut window) =
            (Content::default(), Content::default(), Accumulator::default());
        values.iter().for_each(|value| forth.add_event(0, 0, *value, 2 * WEIGHT_ONE));
        values.iter().rev().for_each(|value| back.add_event(0, 0, *value, 2 * WEIGHT_ONE));
        values.iter().for_each(|value| {
            window.add(Wants { values: true, ..Wants::default() }, 0, 0, 0, 0, Some(*value))
        });
        window.weigh(2 * WEIGHT_ONE);
        let mut stored = Content::default();
        stored.add_window(&window);
        assert!(forth.values.is_near(&back.values) && forth.values.is_near(&stored.values));
        back.add_event(0, 0, 0.5, WEIGHT_ONE);
        assert!(!forth.values.is_near(&back.values));
    }
}
