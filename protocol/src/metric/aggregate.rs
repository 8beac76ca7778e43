//! `Accumulator` collects the aggregates for one cell of an answer, that is, for one group in one
//! time step. Accumulators can be merged. Stored windows have a more compact form in `storage`, and
//! are added to an accumulator when they are read.

mod distinct;
pub(crate) mod interval;
mod quantiles;
mod registers;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub use distinct::{DISTINCT_TWO_STANDARD_ERRORS, Distinct, IdentitySet, Members, sketch_of};
pub use quantiles::{QUANTILE_RELATIVE_ERROR, Quantiles, bin_of, key_of_bin, value_of_bin};
pub use registers::{Registers, coupon_of};

use self::quantiles::Extremes;
use crate::weight::{WEIGHT_ONE, events_of, weighted};

/// The aggregates that a query needs, so that scans can skip the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Wants {
    /// Sum, minimum, maximum and number of values.
    pub values: bool,
    pub last: bool,
    pub users: bool,
    pub sessions: bool,
    pub quantiles: bool,
}

impl Wants {
    pub const ALL: Self =
        Self { values: true, last: true, users: true, sessions: true, quantiles: true };
}

/// The value of the latest event that has one. Of several in one millisecond it is the greatest,
/// because raw events and windows have nothing else in common to decide by.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Last {
    pub time_ms: i64,
    /// [`Self::NO_ID`], unless the value was counted before log format 27. Then it is from the hash
    /// of the event's id, which breaks ties instead.
    pub id: u64,
    pub value: f64,
}

impl Last {
    pub const NO_ID: u64 = u64::MAX;

    /// Whether this value replaces another as the last one.
    #[inline]
    pub fn follows(&self, other: &Self) -> bool {
        let (own, theirs) = ((self.time_ms, self.id), (other.time_ms, other.id));
        own > theirs || (own == theirs && self.id == Self::NO_ID && self.value > other.value)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Accumulator {
    /// Number of events, regardless of weights.
    pub count: u64,
    /// Number of events that have a value.
    pub value_count: u64,
    /// Sum of the values, each multiplied by its event's weight.
    pub sum: f64,
    /// Infinity if there is no value.
    pub min: f64,
    /// Minus infinity if there is no value.
    pub max: f64,
    pub last: Option<Last>,
    pub users: Distinct,
    pub sessions: Distinct,
    pub quantiles: Quantiles,
    /// Corrections to the counts for event weights. `None` if there are none, nearly always because
    /// every event has the weight 1.
    pub extra: Option<Box<Extra>>,
}

/// The difference between weighted and plain event counts, in millionths: the sum of `weight - 1`
/// over the events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Extra {
    pub events: i128,
    /// The difference for events that have a value.
    pub values: i128,
}

/// Returns the weighted count, given the plain count and the correction for weights.
fn weigh(events: u64, extra: Option<i128>) -> f64 {
    extra.map_or(events as f64, |extra| {
        events_of(i128::from(events) * i128::from(WEIGHT_ONE) + extra)
    })
}

impl Default for Accumulator {
    fn default() -> Self {
        Self {
            count: 0,
            value_count: 0,
            sum: 0.0,
            min: f64::INFINITY,
            max: f64::NEG_INFINITY,
            last: None,
            users: Distinct::default(),
            sessions: Distinct::default(),
            quantiles: Quantiles::default(),
            extra: None,
        }
    }
}

impl Accumulator {
    /// Adds one event. `value` is finite or absent; `user` and `session` are hashes, 0 for none.
    pub fn add(
        &mut self,
        wants: Wants,
        time_ms: i64,
        id: u64,
        user: u64,
        session: u64,
        value: Option<f64>,
    ) {
        self.count += 1;
        if let Some(value) = value {
            self.value_count += 1;
            self.sum += value;
            self.min = self.min.min(value);
            self.max = self.max.max(value);
            if wants.last {
                self.offer_last(Last { time_ms, id, value });
            }
            if wants.quantiles {
                self.quantiles.add(bin_of(value), 1);
            }
        }
        if wants.users && user != 0 {
            self.users.insert(user);
        }
        if wants.sessions && session != 0 {
            self.sessions.insert(session);
        }
    }

    /// Applies a weight, in millionths, to all events added so far. These events must not be
    /// weighted yet.
    pub fn weigh(&mut self, weight: u64) {
        let more = i128::from(weight) - i128::from(WEIGHT_ONE);
        self.add_extra(Extra {
            events: i128::from(self.count) * more,
            values: i128::from(self.value_count) * more,
        });
        self.sum = weighted(self.sum, weight);
        self.quantiles.weigh(weight);
    }

    pub fn add_extra(&mut self, extra: Extra) {
        let held = self.extra.get_or_insert_default();
        held.events += extra.events;
        held.values += extra.values;
    }

    /// Sum of the weights, in millionths.
    pub fn weight_millionths(&self) -> i128 {
        i128::from(self.count) * i128::from(WEIGHT_ONE)
            + self.extra.as_ref().map_or(0, |extra| extra.events)
    }

    /// Sum of the weights.
    pub fn weight(&self) -> f64 {
        weigh(self.count, self.extra.as_ref().map(|extra| extra.events))
    }

    pub fn offer_last(&mut self, candidate: Last) {
        if self.last.is_none_or(|last| candidate.follows(&last)) {
            self.last = Some(candidate);
        }
    }

    pub fn merge(&mut self, other: &Self) {
        self.count += other.count;
        self.value_count += other.value_count;
        self.sum += other.sum;
        self.min = self.min.min(other.min);
        self.max = self.max.max(other.max);
        if let Some(last) = other.last {
            self.offer_last(last);
        }
        self.users.merge(&other.users);
        self.sessions.merge(&other.sessions);
        self.quantiles.merge(&other.quantiles);
        if let Some(extra) = &other.extra {
            self.add_extra(**extra);
        }
    }

    /// Returns what has to be merged with `part` to give `self`. `None` if that is nothing, or
    /// `part` cannot be a part of it.
    ///
    /// Sets and extremes cannot be subtracted, but merging them twice does no harm. So the result
    /// has those of the whole, and is only right together with `part`.
    pub fn without(mut self, part: &Self) -> Option<Self> {
        self.count = self.count.checked_sub(part.count).filter(|count| *count > 0)?;
        self.value_count = self.value_count.checked_sub(part.value_count)?;
        if let Some(extra) = &part.extra {
            self.add_extra(Extra { events: -extra.events, values: -extra.values });
        }
        if self.value_count == 0 {
            let Self { count, users, sessions, extra, .. } = self;
            return Some(Self { count, users, sessions, extra, ..Self::default() });
        }
        self.sum -= part.sum;
        self.quantiles = self.quantiles.without(&part.quantiles)?;
        let theirs = part.last.map(|last| (last.time_ms, last.value));
        self.last.take_if(|last| Some((last.time_ms, last.value)) == theirs);
        if self.value_count == 1 && self.extra.is_none() {
            // Files take a single value from its sum, so rounding must not show as an extreme.
            self.sum = match self.last {
                Some(last) => last.value,
                None if self.min < part.min => self.min,
                None if self.max > part.max => self.max,
                None => self.sum.max(self.min).min(self.max),
            };
        }
        Some(self)
    }

    /// Merges the shared sets of users into one, and likewise those of sessions; see
    /// [`Distinct::join_shared`].
    pub fn join_shared(&mut self, join_lasting: impl Fn(&[Arc<IdentitySet>]) -> Arc<IdentitySet>) {
        self.users.join_shared(&join_lasting);
        self.sessions.join_shared(&join_lasting);
    }

    /// Merges the sets, so that reading their size is cheap. The values do not change.
    pub fn materialize(&mut self) {
        self.users.materialize();
        self.sessions.materialize();
    }

    /// Returns the quantile `q` of the values, interpolating linearly between the closest ranks.
    /// The smallest and the largest value are exact.
    pub fn quantile(&self, q: f64) -> Option<f64> {
        self.quantiles.quantile_within(q, self.min, self.max, self.value_count)
    }

    /// The largest relative error of [`Self::quantile`]. 1 means 100 % or more.
    pub fn quantile_error(&self, q: f64) -> f64 {
        Some(Extremes { least: self.min, most: self.max })
            .filter(|extremes| extremes.are_near_zero())
            .and_then(|extremes| self.quantiles.estimate(q, extremes, self.value_count))
            .map_or(QUANTILE_RELATIVE_ERROR, |estimate| estimate.relative_error())
    }

    /// Sum of the weights of events that have a value.
    pub fn value_weight(&self) -> f64 {
        weigh(self.value_count, self.extra.as_ref().map(|extra| extra.values))
    }

    pub fn avg(&self) -> Option<f64> {
        (self.value_count > 0).then(|| self.sum / self.value_weight())
    }
}
