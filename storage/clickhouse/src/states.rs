//! Encodes aggregate states as ClickHouse does, so that its own functions can merge them.
//! Little-endian, without a length prefix.

use tallymesh_protocol::aggregate::{Distinct, Members, Quantiles, key_of_bin};
use tallymesh_protocol::limits::HLL_LG_K;
use tallymesh_protocol::varint;
use tallymesh_protocol::weight::WEIGHT_ONE;

/// Type of the column that [`put_distinct`] fills.
pub const DISTINCT_TYPE: &str = "AggregateFunction(uniqCombined64(13), UInt64)";
/// Type of the column that [`put_quantiles`] fills.
pub const QUANTILES_TYPE: &str =
    "AggregateFunction(quantilesDD(0.01, 0.5, 0.9, 0.95, 0.99), Float64)";

/// Maximum number of keys that ClickHouse stores before it switches to registers. Up to this number
/// its counts are exact.
pub const KEYS_MAX: usize = 256;
/// Number of keys that are stored as a plain list.
const LISTED_KEYS_MAX: usize = 16;
/// Number of bits of a coupon that are its slot. The register value is above them.
const COUPON_SLOT_BITS: u32 = 26;
/// Number of bits of a register. The next constant is its largest value, which follows from the
/// number of hash bits that are not used for the slot.
const REGISTER_BITS: usize = 6;
const REGISTER_MAX: usize = 64 - HLL_LG_K as usize + 1;

/// Ratio between the edges of neighbouring bins, for 1 % accuracy.
const GAMMA: f64 = 1.01 / 0.99;
/// ClickHouse's encoding of a store without bins.
const EMPTY_STORE: [u8; 8] = [0x0c, 0x00, 0xfe, 0xff, 0xff, 0xff, 0x0f, 0x02];

/// Builds a hash from which ClickHouse derives the same register as we do from the coupon. It
/// consists of the lowest 13 bits of the slot, as many zeroes as the value requires, a one, and the
/// rest of the coupon.
fn key_of(coupon: u32) -> u64 {
    const LOW: u32 = (1 << HLL_LG_K) - 1;
    let value = (coupon >> COUPON_SLOT_BITS).clamp(1, REGISTER_MAX as u32 - 1);
    let one_at = u32::from(HLL_LG_K) + value - 1;
    let rest = u64::from(coupon >> HLL_LG_K & LOW);
    u64::from(coupon & LOW) | 1 << one_at | rest.checked_shl(one_at + 1).unwrap_or(0)
}

/// Appends a `uniqCombined64(13)` state: the keys of coupons, or registers if there are more than
/// [`KEYS_MAX`].
pub fn put_distinct(out: &mut Vec<u8>, set: &Distinct) {
    match set.members(KEYS_MAX) {
        Members::Coupons(coupons) => {
            let mut keys: Vec<u64> = coupons.into_iter().map(key_of).collect();
            keys.sort_unstable();
            keys.dedup();
            out.push(if keys.len() <= LISTED_KEYS_MAX { 1 } else { 2 });
            varint::put(out, keys.len() as u64);
            keys.iter().for_each(|key| out.extend_from_slice(&key.to_le_bytes()));
        }
        Members::Registers(registers) => {
            out.push(3);
            let mut counts = [0u32; REGISTER_MAX + 1];
            // Four registers take three bytes.
            for four in registers.values().as_chunks::<4>().0 {
                let mut bits = 0u32;
                for (at, &value) in four.iter().enumerate() {
                    let value = usize::from(value).min(REGISTER_MAX);
                    counts[value] += 1;
                    bits |= (value as u32) << (at * REGISTER_BITS);
                }
                out.extend_from_slice(&bits.to_le_bytes()[..3]);
            }
            counts.iter().for_each(|count| out.extend_from_slice(&count.to_le_bytes()));
            out.extend_from_slice(&(counts[0] as u16).to_le_bytes());
        }
    }
}

/// The number of members that ClickHouse will find in the output of [`put_distinct`], and whether
/// that is exact.
pub fn count_distinct(set: &Distinct) -> (f64, bool) {
    match set.members(KEYS_MAX) {
        Members::Coupons(coupons) => (coupons.len() as f64, true),
        Members::Registers(registers) => (registers.estimate(), false),
    }
}

/// Appends a `quantilesDD(0.01, …)` state. Weights are used as counts.
pub fn put_quantiles(out: &mut Vec<u8>, values: &Quantiles) {
    let mut bins: Vec<(i32, f64)> = values.bins().map(|(bin, count)| (bin, count as f64)).collect();
    let weights =
        values.weights().map(|(bin, millionths)| (bin, millionths as f64 / WEIGHT_ONE as f64));
    bins.extend(weights);
    bins.sort_by_key(|(bin, _)| *bin);
    bins.dedup_by(|next, held| {
        let is_same = next.0 == held.0;
        held.1 += if is_same { next.1 } else { 0.0 };
        is_same
    });
    let below = bins.partition_point(|(bin, _)| *bin < 0);
    let above = bins.partition_point(|(bin, _)| *bin <= 0);
    out.push(2);
    out.extend_from_slice(&GAMMA.to_le_bytes());
    out.extend_from_slice(&0f64.to_le_bytes());
    out.push(1);
    put_store(out, bins[above..].iter().copied());
    out.push(3);
    put_store(out, bins[..below].iter().rev().copied());
    out.push(4);
    out.extend_from_slice(
        &bins[below..above].first().map_or(0.0, |(_, count)| *count).to_le_bytes(),
    );
}

/// Appends the bins of one sign, ordered by magnitude: first the number of bins, then for each bin
/// the difference from the previous key and its count.
fn put_store(out: &mut Vec<u8>, bins: impl ExactSizeIterator<Item = (i32, f64)>) {
    if bins.len() == 0 {
        return out.extend_from_slice(&EMPTY_STORE);
    }
    out.push(4);
    varint::put(out, bins.len() as u64);
    let mut last = 0;
    for (bin, count) in bins {
        let key = i64::from(key_of_bin(bin));
        let step = key - std::mem::replace(&mut last, key);
        varint::put(out, (step << 1 ^ step >> 63) as u64);
        out.extend_from_slice(&count.to_le_bytes());
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::aggregate::{Accumulator, Wants};

    use super::*;

    #[test]
    fn a_key_sets_the_register_of_its_coupon() {
        for value in 1..=63u32 {
            let coupon = value << COUPON_SLOT_BITS | 0x2a5_5a71;
            let key = key_of(coupon);
            assert_eq!(key & 8191, u64::from(coupon & 8191));
            assert_eq!(
                (key >> HLL_LG_K).trailing_zeros() + 1,
                value.min(REGISTER_MAX as u32 - 1),
                "{value}"
            );
        }
    }

    /// The expected bytes come from ClickHouse: from `quantilesDDState(0.01, …)(toFloat64(7))`, and
    /// from the same function over no rows. A single bin has a different encoding.
    #[test]
    fn states_equal_those_written_by_clickhouse() {
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02X}")).collect::<String>();
        let mut bytes = Vec::new();
        put_quantiles(&mut bytes, &Quantiles::default());
        assert_eq!(
            hex(&bytes),
            "02FD4A815ABF52F03F0000000000000000010C00FEFFFFFF0F02030C00FEFFFFFF0F02040000000000000000"
        );
        let mut cell = Accumulator::default();
        cell.add(Wants { quantiles: true, ..Wants::default() }, 0, 0, 0, 0, Some(7.0));
        bytes.clear();
        put_quantiles(&mut bytes, &cell.quantiles);
        assert_eq!(
            hex(&bytes),
            "02FD4A815ABF52F03F0000000000000000010401C201000000000000F03F030C00FEFFFFFF0F02040000000000000000"
        );
        bytes.clear();
        put_distinct(&mut bytes, &Distinct::default());
        assert_eq!(hex(&bytes), "0100");
    }
}
