//! Converts the weights of events into plain counts per bin, so that quantiles can be computed as
//! if there were no weights.

use std::collections::BTreeMap;

use crate::metric::aggregate::quantiles::Quantiles;
use crate::weight::WEIGHT_ONE;

/// Converts weights into plain counts: an event with weight 3 takes up three ranks. If the average
/// weight is below 1, one rank corresponds to that average instead, so that giving all events such
/// a weight does not change a quantile. `values` is the number of events, or 0 if unknown.
pub(crate) fn by_ranks(sketch: &Quantiles, values: u64) -> Quantiles {
    let mut all: BTreeMap<i32, u128> = sketch.weights().collect();
    sketch.bins().for_each(|(bin, count)| {
        *all.entry(bin).or_default() += u128::from(count) * u128::from(WEIGHT_ONE)
    });
    let width =
        (all.values().sum::<u128>() / u128::from(values.max(1))).clamp(1, u128::from(WEIGHT_ONE));
    let (mut seen, mut ranks) = (0, 0);
    let ranked = all.into_iter().filter_map(|(bin, weight)| {
        seen += weight;
        // The number of ranks that begin before the end of this bin.
        let end = u64::try_from(u128::div_ceil(seen, width)).unwrap_or(u64::MAX);
        let own = end - std::mem::replace(&mut ranks, end);
        (own > 0).then_some((bin, own))
    });
    Quantiles::of_ascending(ranked.collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::aggregate::{Accumulator, Wants, value_of_bin};

    const WANTS: Wants =
        Wants { values: true, last: false, users: false, sessions: false, quantiles: true };

    fn of(events: &[(f64, u64)]) -> Accumulator {
        let mut all = Accumulator::default();
        for &(value, weight) in events {
            let mut one = Accumulator::default();
            one.add(WANTS, 0, 0, 0, 0, Some(value));
            if weight != WEIGHT_ONE {
                one.weigh(weight);
            }
            all.merge(&one);
        }
        all
    }

    proptest! {
        #[test]
        fn a_weighted_event_equals_as_many_single_events(
            events in prop::collection::vec((-40i32..40, 1u64..6), 1..40), q in 0.0..=1.0f64
        ) {
            let events: Vec<(f64, u64)> =
                events.into_iter().map(|(value, weight)| (f64::from(value), weight)).collect();
            let weighted = of(
                &events.iter()
                    .map(|(value, weight)| (*value, weight * WEIGHT_ONE))
                    .collect::<Vec<_>>()
            );
            let repeated = of(
                &events.iter()
                    .flat_map(|(value, weight)| vec![(*value, WEIGHT_ONE); *weight as usize])
                        .collect::<Vec<_>>()
            );
            prop_assert_eq!(weighted.count as usize, events.len());
            prop_assert_eq!((weighted.weight(), weighted.sum), (repeated.weight(), repeated.sum));
            prop_assert_eq!(
                (weighted.quantile(q), weighted.avg()), (repeated.quantile(q), repeated.avg())
            );
        }

        #[test]
        fn equal_weights_do_not_change_quantiles(
            values in prop::collection::vec(-40i32..40, 1..40),
            weight in 1u64..WEIGHT_ONE,
            q in 0.0..=1.0f64
        ) {
            let with = |weight: u64| of(
                &values.iter().map(|value| (f64::from(*value), weight)).collect::<Vec<_>>()
            );
            prop_assert_eq!(with(weight).quantile(q), with(WEIGHT_ONE).quantile(q));
            prop_assert!(
                (with(weight).weight() - values.len() as f64 * weight as f64 / 1e6).abs() < 1e-9
            );
        }
    }

    #[test]
    fn extreme_weights_saturate_only_the_ranks() {
        let mut sketch = Quantiles::default();
        sketch.add_weight(3, u128::MAX >> 1);
        sketch.add_weight(5, 1);
        assert_eq!(by_ranks(&sketch, 2).bins().next(), Some((3, u64::MAX)));
        assert_eq!(sketch.quantile(1.0), Some(value_of_bin(3)));
    }
}
