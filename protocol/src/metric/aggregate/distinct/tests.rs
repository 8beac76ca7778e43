use super::*;
use crate::hash::text_hash;

fn hashes(range: std::ops::Range<u32>) -> impl Iterator<Item = u64> {
    range.map(|i| text_hash(format!("u_{i}").as_bytes()))
}

/// Replicas compare checksums of these bytes, also between builds. `datasketches` 0.8 has another
/// order for the registers that do not fit into four bits.
#[test]
fn large_registers_of_a_sketch_keep_their_order() {
    let bytes = sketch_of(0..300_000).serialize();
    let (large, _) = bytes[40 + (1 << HLL_LG_K) / 2..].as_chunks::<4>();
    let slots = large.iter().map(|&[low, high, ..]| u16::from_le_bytes([low, high]));
    assert_eq!(Vec::from_iter(slots), [2051, 316, 949, 2780, 6365]);
}

#[test]
fn small_sets_are_exact_and_large_ones_within_their_stated_error() {
    let mut set = Distinct::default();
    hashes(0..10_000).for_each(|h| set.insert(h));
    hashes(0..10_000).for_each(|h| set.insert(h));
    assert_eq!((set.estimate(), set.relative_error()), (10_000.0, 0.0));
    hashes(10_000..200_000).for_each(|h| set.insert(h));
    assert!(!set.is_exact());
    assert!((set.estimate() / 200_000.0 - 1.0).abs() < set.relative_error(), "{set:?}");
}

#[test]
fn merging_sets_equals_inserting_all_members() {
    let mut parts = Distinct::default();
    let mut left = Distinct::default();
    hashes(0..300).for_each(|h| left.insert(h));
    parts.merge(&left);
    parts.merge_sketch(&sketch_of(hashes(200..5_000)).serialize());
    let mut exact_tail = Distinct::default();
    hashes(4_900..6_000).for_each(|h| exact_tail.insert(h));
    parts.merge(&exact_tail);
    assert!((parts.estimate() / 6_000.0 - 1.0).abs() < parts.relative_error(), "{parts:?}");
}

#[test]
fn a_member_known_by_hash_and_by_coupon_counts_once() {
    let of =
        |range: std::ops::Range<u32>| Distinct::of(set_of(range).members(ANSWER_EXACT_ENTRIES_MAX));
    for (hashed, coupons, distinct) in
        [(0..100, 50..200, 200.0), (0..0, 5..9, 4.0), (0..9_000, 0..9_000, 9_000.0)]
    {
        let (mut left, mut right, mut shared) =
            (set_of(hashed.clone()), of(coupons.clone()), Distinct::default());
        let parts = [left.clone(), right.clone()].map(|part| Arc::new(IdentitySet::of(part)));
        parts.into_iter().for_each(|part| shared.merge(&Distinct::shared(part)));
        right.merge(&left);
        left.merge(&of(coupons.clone()));
        let (mut hashes, mut registers) = (Vec::new(), Vec::new());
        left.put(&mut hashes, &mut registers);
        let sent = Distinct::of_hashes(hashes.into_iter());
        assert!(
            [&left, &right, &shared, &sent]
                .iter()
                .all(|set| set.is_exact() && set.estimate() == distinct),
            "{left:?} {right:?} {shared:?} {sent:?}"
        );
        let errors = [&left, &right, &shared, &sent].map(Distinct::relative_error);
        assert_eq!(errors, [error_of_coupons(distinct as usize); 4]);
        // An identity sets the same register whether it is added by its hash or by its coupon.
        let (mut left, mut right) = (set_of(hashed), set_of(0..30_000));
        left.merge(&right);
        right.merge(&of(coupons.clone()));
        assert_eq!(left.estimate(), right.estimate());
    }
}

#[test]
fn the_stated_error_covers_users_who_share_a_coupon() {
    for (users, sets) in [(2_700, 200), (16_000, 20)] {
        let mut too_low = 0;
        for first in (0..sets).map(|set| set * users) {
            let mut set = Distinct::default();
            hashes(first..first + users).for_each(|hash| set.insert_coupon(coupon_of(hash)));
            let error = 1.0 - set.estimate() / f64::from(users);
            assert!(error <= set.relative_error(), "{set:?} of {users}");
            too_low += usize::from(error > 0.0);
        }
        assert!(too_low > 0, "no set of {users} has a collision");
    }
    let mut errors = (0..=ANSWER_EXACT_ENTRIES_MAX).map(error_of_coupons);
    assert!(errors.all(|error| error > 0.0 && error <= 0.005));
}

#[test]
fn coupons_differ_in_the_bits_that_a_table_compares_first() {
    let tag = |hash| IdentityHasher(hash_of_coupon(coupon_of(hash))).finish() >> 57;
    assert_eq!(hashes(0..5_000).map(tag).collect::<HashedSet>().len(), 128);
}

fn set_of(range: std::ops::Range<u32>) -> Distinct {
    let mut set = Distinct::default();
    hashes(range).for_each(|h| set.insert(h));
    set
}

#[test]
fn shared_sets_give_the_same_results_as_one_set() {
    let cases: [&[std::ops::Range<u32>]; 8] = [
        &[0..10, 5..20],
        &[0..2_000, 1_000..3_000, 0..10],
        &[0..9_000, 4_000..16_384],
        &[0..9_000, 4_000..16_385],
        &[0..12_000, 6_000..18_000, 12_000..24_000],
        &[0..40_000, 39_000..39_010],
        &[0..15_000, 1..15_001, 2..15_002, 3..15_003, 4..15_004, 5..15_005],
        &[0..15_000, 1..15_001, 2..15_002, 3..15_003, 1_500..16_500],
    ];
    for ranges in cases {
        let (mut shared, mut own) = (Distinct::default(), Distinct::default());
        for range in ranges {
            shared.merge(&Distinct::shared(Arc::new(IdentitySet::of(set_of(range.clone())))));
            hashes(range.clone()).for_each(|h| own.insert(h));
        }
        assert_eq!(
            (shared.estimate(), shared.is_exact()),
            (own.estimate(), own.is_exact()),
            "{ranges:?}"
        );
        let mut joined = shared.clone();
        joined.join_shared(|_| unreachable!("none is lasting"));
        assert_eq!(
            (joined.estimate(), joined.is_exact()),
            (own.estimate(), own.is_exact()),
            "joined {ranges:?}"
        );
        // Sets that rarely change are merged by the callback, before the others.
        for lasting in [1, 2, ranges.len()] {
            let set = |(i, range): (usize, &std::ops::Range<u32>)| {
                let set = IdentitySet::of(set_of(range.clone()));
                Arc::new(if i < lasting { set.lasting() } else { set })
            };
            let mut mixed = Distinct::Shared(ranges.iter().enumerate().map(set).collect());
            let mut asked = 0;
            mixed.join_shared(|sets| {
                asked += sets.len();
                Arc::new(IdentitySet::union(sets))
            });
            assert_eq!(asked, if lasting > 1 { lasting.min(ranges.len()) } else { 0 });
            assert_eq!(
                (mixed.estimate(), mixed.is_exact()),
                (own.estimate(), own.is_exact()),
                "{lasting} lasting of {ranges:?}"
            );
        }
        joined.merge(&shared);
        assert_eq!(
            (joined.estimate(), joined.is_exact()),
            (own.estimate(), own.is_exact()),
            "joined and merged {ranges:?}"
        );
        // Also when they are merged with other kinds of sets, in either order.
        for other in [Distinct::default(), set_of(0..100), set_of(0..30_000)] {
            let (mut left, mut right, mut want) = (shared.clone(), other.clone(), own.clone());
            left.merge(&other);
            right.merge(&shared);
            want.merge(&other);
            assert_eq!(
                (left.estimate(), right.estimate()),
                (want.estimate(), want.estimate()),
                "{ranges:?} and {other:?}"
            );
        }
    }
}
