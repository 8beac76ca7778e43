//! Converts the weights of events into ranks, over which quantiles are computed.

use std::collections::BTreeMap;

use crate::metric::aggregate::quantiles::Quantiles;
use crate::weight::WEIGHT_ONE;

/// Each bin with the number of ranks up to its end: an event with weight 2.5 takes up 2.5 ranks. If
/// the average weight is below 1, one rank is as wide as that, so that giving all events such a
/// weight does not change a quantile. `values` is the number of events, or 0 if unknown.
pub(super) fn ends_in_ranks(sketch: &Quantiles, values: u64) -> Vec<(i32, f64)> {
    let mut all: BTreeMap<i32, u128> = sketch.weights().collect();
    sketch.bins().for_each(|(bin, count)| {
        *all.entry(bin).or_default() += u128::from(count) * u128::from(WEIGHT_ONE)
    });
    let width =
        (all.values().sum::<u128>() / u128::from(values.max(1))).clamp(1, u128::from(WEIGHT_ONE));
    let mut seen = 0;
    let ends = all.into_iter().map(|(bin, weight)| {
        seen += weight;
        (bin, seen as f64 / width as f64)
    });
    ends.collect()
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
    fn a_sliver_of_weight_barely_moves_a_quantile_while_the_mean_weight_exceeds_one() {
        let plain = [1.0, 10.0, 100.0, 1_000.0].map(|value| (value, 2 * WEIGHT_ONE));
        for extra in [-1e6, 1.0, 50.0, 1e6] {
            let with = of(&[&plain[..], &[(extra, 1)]].concat());
            for q in [0.05, 0.5, 0.75, 0.95] {
                let [got, right] = [&with, &of(&plain)].map(|all| all.quantile(q).expect("values"));
                assert!(
                    (got / right - 1.0).abs() < 0.011,
                    "q {q} with {extra}: {got}, not {right}"
                );
            }
            assert_eq!((with.quantile(0.0), with.quantile(1.0)), (Some(with.min), Some(with.max)));
        }
    }

    #[test]
    fn extreme_weights_still_have_quantiles() {
        let mut sketch = Quantiles::default();
        sketch.add_weight(3, u128::MAX >> 1);
        sketch.add_weight(5, 1);
        assert_eq!(sketch.quantile(0.999), Some(value_of_bin(3)));
        assert_eq!(sketch.quantile(1.0), Some(value_of_bin(5)));
    }
}
