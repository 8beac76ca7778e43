//! Decides which events of a sampled name are kept. Those that are kept get a higher weight, to
//! stand for the dropped ones. The decision depends only on the weight, and the event id or the
//! user, so that it is the same when an event is sent again.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::weight::Weight;

/// A share of 100 %, in millionths.
pub const WHOLE: u32 = 1_000_000;
/// Seed of the hash for the selection. Ids and users are already hashes whose bits are used for
/// distinct counts and id tables, so the same bits must not be used for sampling.
const SEED: u64 = 0x5A4D_504C_4531;

/// For each event name, the share of events to keep, in millionths: 1 to [`WHOLE`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sampling {
    /// Shares for the names whose events are sampled individually, not by user.
    pub events: BTreeMap<String, u32>,
    /// Sampling by user: a user's events with that name are either all kept or all dropped.
    pub people: BTreeMap<String, u32>,
}

impl Sampling {
    pub fn is_empty(&self) -> bool {
        self.events.is_empty() && self.people.is_empty()
    }

    /// Returns the share of events with this name that is kept. `None` if they are not sampled.
    pub fn share_of(&self, event: &str) -> Option<u32> {
        self.events.get(event).or_else(|| self.people.get(event)).copied()
    }

    /// The smallest share.
    pub fn least(&self) -> Option<u32> {
        self.events.values().chain(self.people.values()).copied().min()
    }

    /// Decides whether to keep an event. Returns its new weight, or `None` if it is dropped. `id`
    /// identifies the event and `person` the user; if `person` is 0, the event is sampled by its
    /// id.
    pub fn keep(&self, event: &str, id: u128, person: u64, weight: Weight) -> Option<Weight> {
        let by_person = self.people.get(event);
        let Some(&share) = self.events.get(event).or(by_person) else { return Some(weight) };
        let share = share.max(weight.least_share());
        // A stored event may be taken back and sent again, with the weight that it got here. The
        // same hash would keep it for certain, and multiply its weight once more.
        let seed = SEED ^ weight.millionths() ^ Weight::default().millionths();
        let hash = match by_person {
            Some(_) if person != 0 => xxh3_64_with_seed(&person.to_le_bytes(), seed),
            _ => xxh3_64_with_seed(&id.to_le_bytes(), seed),
        };
        let place = (u128::from(hash) * u128::from(WHOLE)) >> 64;
        (place < u128::from(share)).then(|| weight.as_sample(share))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::weight::WEIGHT_ONE;

    fn sampling(events: &[(&str, u32)], people: &[(&str, u32)]) -> Sampling {
        let shares = |of: &[(&str, u32)]| {
            of.iter().map(|(name, share)| ((*name).to_owned(), *share)).collect()
        };
        Sampling { events: shares(events), people: shares(people) }
    }

    /// Sum of the weights of the events that were kept, and their number.
    fn kept(sampling: &Sampling, events: impl Iterator<Item = (u128, u64)>) -> (f64, usize) {
        let weights: Vec<u64> = events
            .filter_map(|(id, person)| sampling.keep("move", id, person, Weight::default()))
            .map(Weight::millionths)
            .collect();
        (weights.iter().sum::<u64>() as f64 / WEIGHT_ONE as f64, weights.len())
    }

    #[test]
    fn heavy_events_are_kept_more_often_instead_of_losing_weight() {
        let (sampling, weight) =
            (sampling(&[("move", 1_000)], &[]), Weight::of(1e5).expect("in range"));
        let kept = (0..10_000).filter_map(|id| sampling.keep("move", id, 0, weight));
        let all = kept.map(Weight::millionths).sum::<u64>() as f64 / WEIGHT_ONE as f64;
        assert!((0.85e9..1.15e9).contains(&all), "{all}");
    }

    #[test]
    fn weighted_samples_estimate_the_number_of_events() {
        const EVENTS: u64 = 200_000;
        let ids = || (0..EVENTS).map(|n| (u128::from(n) << 64 | 7, n % 5_000 + 1));
        let (count, number) = kept(&sampling(&[("move", 10_000)], &[]), ids());
        // Allow five standard errors.
        assert!(
            (count / EVENTS as f64 - 1.0).abs() < 5.0 / (number as f64).sqrt(),
            "{count} of {EVENTS} by {number}"
        );
        let (count, _) = kept(&sampling(&[], &[("move", 200_000)]), ids());
        assert!((count / EVENTS as f64 - 1.0).abs() < 5.0 / 1_000f64.sqrt(), "{count} of {EVENTS}");
        assert_eq!(
            kept(&sampling(&[("move", WHOLE)], &[]), ids()),
            (EVENTS as f64, EVENTS as usize)
        );
        assert_eq!(kept(&sampling(&[("other", 1)], &[]), ids()), (EVENTS as f64, EVENTS as usize));
    }

    #[test]
    fn stored_events_that_are_sent_again_stand_for_the_same_number() {
        const EVENTS: u64 = 200_000;
        let tenth = [("move", 100_000)];
        for sampling in [sampling(&tenth, &[]), sampling(&[], &tenth)] {
            let keep = |n: u64, weight| sampling.keep("move", n.into(), n, weight);
            let twice = (1..=EVENTS).filter_map(|n| keep(n, keep(n, Weight::default())?));
            let count = twice.map(Weight::millionths).sum::<u64>() / WEIGHT_ONE;
            assert!(count.abs_diff(EVENTS) < EVENTS / 10, "{count} by {sampling:?}");
        }
    }

    #[test]
    fn sampling_keeps_all_events_of_a_user_or_none_and_is_repeatable() {
        let people = sampling(&[], &[("move", 500_000)]);
        let is_kept =
            |id: u128, person| people.keep("move", id, person, Weight::default()).is_some();
        let mut are_kept = 0;
        for person in 1..200 {
            let first = is_kept(0, person);
            assert!((1..20).all(|id| is_kept(id, person) == first), "{person}");
            are_kept += usize::from(first);
        }
        assert!((50..150).contains(&are_kept), "{are_kept}");
        let of_nobody = (0..200).filter(|id| is_kept(*id, 0)).count();
        assert!((50..150).contains(&of_nobody), "each by itself: {of_nobody}");
    }
}
