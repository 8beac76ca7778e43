//! Checks that a plan reads every instant of its range exactly once, assigns it to the right step,
//! and reads only complete windows.

use tallymesh_protocol::limits::POINTS_PER_GROUP_MAX;
use tallymesh_protocol::query::plan::QueryPlan;
use tallymesh_protocol::query::prepared::PreparedQuery;
use tallymesh_protocol::query::request::StepWidth;
use tallymesh_protocol::time::DAY_MS;

/// Maximum number of slices per step: whole days, plus hours and minutes at both of its edges.
const SLICES_A_STEP_MAX: usize = 5;

pub(super) fn check(prepared: &PreparedQuery) {
    let (plan, asked) = (&prepared.current.plan, prepared.range);
    check_current(plan);
    // Each edge is rounded to the nearest window boundary. Future times only have whole minutes.
    let moved =
        (plan.range.from_ms - asked.from_ms).abs().max((plan.range.to_ms - asked.to_ms).abs());
    assert!(
        moved <= DAY_MS / 2 || prepared.query.cursor.is_some(),
        "{asked:?} became {:?}",
        plan.range
    );
    assert!(
        plan.rounded || plan.range.from_ms == asked.from_ms,
        "{asked:?} became {:?} without a word",
        plan.range
    );
    if let Some(earlier) = &prepared.earlier {
        check_slices(&earlier.plan);
        assert_eq!(earlier.plan.starts.len(), plan.starts.len(), "step beside step");
    }
}

fn check_current(plan: &QueryPlan) {
    let (starts, slices, range) = (&plan.starts, &plan.scan.slices, plan.range);
    assert!(range.from_ms < range.to_ms, "{range:?}");
    assert!((1..=POINTS_PER_GROUP_MAX + 2_000).contains(&starts.len()), "{} steps", starts.len());
    assert!(starts.is_sorted_by(|a, b| a < b), "steps in order");
    check_slices(plan);
    assert!(slices.windows(2).all(|pair| pair[0].to_ms == pair[1].from_ms), "no gap");
    if let (Some(first), Some(last)) = (slices.first(), slices.last()) {
        assert_eq!(
            (first.from_ms, last.to_ms),
            (range.from_ms, range.to_ms),
            "the slices are the range"
        );
    }
    assert!(!slices.is_empty());
    // The start of a day may be rounded to the nearest window boundary.
    if plan.step < Some(StepWidth::Day) || !plan.rounded {
        assert!(starts[0] <= range.from_ms, "{starts:?} {range:?}");
        for slice in slices {
            let bucket = slice.bucket as usize;
            assert!(
                starts[bucket] <= slice.from_ms
                    && starts.get(bucket + 1).is_none_or(|next| slice.to_ms <= *next),
                "{slice:?} is in another step"
            );
        }
    }
}

fn check_slices(plan: &QueryPlan) {
    let slices = &plan.scan.slices;
    assert_eq!(plan.scan.buckets as usize, plan.starts.len());
    assert!(slices.len() <= SLICES_A_STEP_MAX * plan.starts.len());
    for slice in slices {
        let grain_ms = slice.grain.ms();
        assert!(slice.from_ms < slice.to_ms && slice.bucket < plan.scan.buckets, "{slice:?}");
        assert!(
            slice.from_ms.rem_euclid(grain_ms) == 0 && slice.to_ms.rem_euclid(grain_ms) == 0,
            "{slice:?} lies between windows"
        );
        assert!(
            slice.grain <= plan.grain
                && plan.range.from_ms <= slice.from_ms
                && slice.to_ms <= plan.range.to_ms
        );
    }
    assert!(
        slices
            .windows(2)
            .all(|pair| pair[0].to_ms <= pair[1].from_ms && pair[0].bucket <= pair[1].bucket),
        "in order"
    );
}
