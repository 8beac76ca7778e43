//! The registers of a HyperLogLog sketch, which estimates a distinct count. Each register is one
//! byte. Two sketches are merged by taking the maximum of each register, which the processor does
//! for 16 or more at a time.
//!
//! Windows store sketches of Apache DataSketches (lgK [`HLL_LG_K`]), so the registers, the hash and
//! the estimate here are the same as in that library. We use its composite estimate, which depends
//! on the registers alone, so the same identities give the same number in whatever order they were
//! merged.

use datasketches::hll::HllSketch;

use crate::limits::HLL_LG_K;

const REGISTERS: usize = 1 << HLL_LG_K;
/// The default seed of DataSketches.
const SEED: u64 = 9_001;
/// Number of bits of a coupon that are its slot. The rest is the value of the register.
pub(super) const COUPON_SLOT_BITS: u32 = 26;
/// HLL4 stores this marker for a register that does not fit into 4 bits. The real value is in a
/// separate list.
const NIBBLE_ELSEWHERE: u8 = 15;
/// Number of bytes before the registers of a stored sketch.
const PREAMBLE_BYTES: usize = 40;
/// Largest value of a register: the number of leading zeroes that a hash can have, plus one.
const REGISTER_MAX: u8 = 63;
/// Encoding: a bitmap of the registers that are not zero, and then their values.
const FORM_BITMAP: u8 = 0;
/// Encoding: the smallest value, then each register's offset from it in 4 bits, and then the values
/// that do not fit.
const FORM_NIBBLES: u8 = 1;

#[derive(Clone, PartialEq)]
pub struct Registers(Box<[u8; REGISTERS]>);

impl Default for Registers {
    fn default() -> Self {
        Self(Box::new([0; REGISTERS]))
    }
}

/// The finaliser of MurmurHash3.
#[inline]
fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    x = (x ^ (x >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    x ^ (x >> 33)
}

/// The coupon of an identity, which represents it where the hash is not stored: 26 bits of slot,
/// and above them the value of the register. It is derived from MurmurHash3 x64 128 of the eight
/// bytes, as in Apache DataSketches. Two identities have the same coupon with a probability of
/// about 10^-8.
#[inline]
pub fn coupon_of(hash: u64) -> u32 {
    if is_coupon(hash) {
        return hash as u32;
    }
    let key = hash
        .wrapping_mul(0x87c3_7b91_1142_53d5)
        .rotate_left(31)
        .wrapping_mul(0x4cf5_ad43_2745_937f);
    let (mut low, mut high) = (SEED ^ key ^ 8, SEED ^ 8);
    low = low.wrapping_add(high);
    high = high.wrapping_add(low);
    let (low, high) = (mix(low), mix(high));
    let low = low.wrapping_add(high);
    let high = high.wrapping_add(low);
    low as u32 & ((1 << COUPON_SLOT_BITS) - 1)
        | (high.leading_zeros().min(62) + 1) << COUPON_SLOT_BITS
}

/// The upper half of the pseudo-hash for an identity of which only the coupon is known. One real
/// hash in 2^32 has the same upper half; the only effect is that it is treated as a coupon.
const COUPON_MARK: u64 = 0x7a3c_91e5 << 32;

/// Converts a coupon into a pseudo-hash.
#[inline]
pub(crate) fn hash_of_coupon(coupon: u32) -> u64 {
    COUPON_MARK | u64::from(coupon)
}

#[inline]
pub(crate) fn is_coupon(hash: u64) -> bool {
    hash & !u64::from(u32::MAX) == COUPON_MARK
}

impl Registers {
    /// Creates registers from the output of [`Self::values`]. `None` if the number of values is
    /// wrong or a value is out of range.
    pub fn of(values: impl IntoIterator<Item = u8>) -> Option<Self> {
        let values: Vec<u8> = values.into_iter().take(REGISTERS + 1).collect();
        let values: Box<[u8; REGISTERS]> = values.into_boxed_slice().try_into().ok()?;
        values.iter().all(|value| *value <= REGISTER_MAX).then_some(Self(values))
    }

    #[inline]
    pub fn insert(&mut self, hash: u64) {
        self.insert_coupon(coupon_of(hash));
    }

    #[inline]
    fn insert_coupon(&mut self, coupon: u32) {
        let register = &mut self.0[coupon as usize % REGISTERS];
        *register = (*register).max((coupon >> COUPON_SLOT_BITS) as u8);
    }

    /// The value of each slot: the maximum over all its coupons, 0 for none.
    pub fn values(&self) -> &[u8; REGISTERS] {
        &self.0
    }

    pub fn merge(&mut self, other: &Self) {
        self.0
            .iter_mut()
            .zip(other.0.iter())
            .for_each(|(mine, theirs)| *mine = (*mine).max(*theirs));
    }

    /// Merges a stored sketch (see [`super::sketch_of`]). Invalid bytes are safe to pass but can
    /// corrupt the estimate, so blocks are validated beforehand.
    pub fn merge_sketch(&mut self, bytes: &[u8]) {
        let [.., cur_min, mode] = *bytes.first_chunk::<8>().unwrap_or(&[0; 8]);
        match mode & 3 {
            // A list or a set of coupons.
            0 => self.merge_coupons(bytes.get(8..).unwrap_or_default()),
            1 => self.merge_coupons(bytes.get(12..).unwrap_or_default()),
            // Registers of 4 bits.
            _ if mode >> 2 & 3 == 0 => {
                let Some((nibbles, elsewhere)) = bytes
                    .get(PREAMBLE_BYTES..)
                    .and_then(|b| b.split_first_chunk::<{ REGISTERS / 2 }>())
                else {
                    return;
                };
                // Values in the separate list exceed any 4-bit value, so they can be merged
                // afterwards.
                let value = |nibble: u8| {
                    if nibble == NIBBLE_ELSEWHERE { 0 } else { nibble.saturating_add(cur_min) }
                };
                for (pair, nibbles) in self.0.as_chunks_mut::<2>().0.iter_mut().zip(nibbles) {
                    pair[0] = pair[0].max(value(nibbles & 15));
                    pair[1] = pair[1].max(value(nibbles >> 4));
                }
                self.merge_coupons(elsewhere);
            }
            // This program writes no other form.
            _ => {}
        }
    }

    fn merge_coupons(&mut self, bytes: &[u8]) {
        for coupon in bytes.as_chunks::<4>().0 {
            self.insert_coupon(u32::from_le_bytes(*coupon));
        }
    }

    /// Appends the shorter of two encodings: a bitmap with a byte for each register that is not
    /// zero, or half a byte for each register with extra bytes for the few that are much larger.
    /// Both take at least one bit per register, so a small input can never decode into a lot of
    /// data.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let base = self.0.iter().copied().min().unwrap_or_default();
        let set = self.0.iter().filter(|r| **r > 0).count();
        let elsewhere = self.0.iter().filter(|r| **r - base >= NIBBLE_ELSEWHERE).count();
        if REGISTERS / 8 + set <= REGISTERS / 2 + 1 + elsewhere {
            out.push(FORM_BITMAP);
            out.extend(
                self.0
                    .as_chunks::<8>()
                    .0
                    .iter()
                    .map(|eight| (0..8).fold(0, |bits, i| bits | u8::from(eight[i] > 0) << i)),
            );
            out.extend(self.0.iter().filter(|r| **r > 0));
        } else {
            let nibble = |register: u8| (register - base).min(NIBBLE_ELSEWHERE);
            out.extend_from_slice(&[FORM_NIBBLES, base]);
            out.extend(
                self.0.as_chunks::<2>().0.iter().map(|pair| nibble(pair[0]) | nibble(pair[1]) << 4),
            );
            out.extend(self.0.iter().filter(|r| nibble(**r) == NIBBLE_ELSEWHERE));
        }
    }

    /// Decodes the output of [`Self::encode`]. Returns `None` for any other input.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut registers = Self::default();
        let (&form, rest) = bytes.split_first()?;
        let mut values = match form {
            FORM_BITMAP => {
                let (bitmap, values) = rest.split_at_checked(REGISTERS / 8)?;
                let mut values = values.iter();
                for (i, register) in registers.0.iter_mut().enumerate() {
                    if bitmap[i / 8] >> (i % 8) & 1 == 1 {
                        *register = *values.next()?;
                    }
                }
                values
            }
            FORM_NIBBLES => {
                let (&base, rest) = rest.split_first()?;
                let (nibbles, values) = rest.split_at_checked(REGISTERS / 2)?;
                let mut values = values.iter();
                for (i, register) in registers.0.iter_mut().enumerate() {
                    *register = match nibbles[i / 2] >> (i % 2 * 4) & NIBBLE_ELSEWHERE {
                        NIBBLE_ELSEWHERE => *values.next()?,
                        nibble => base.saturating_add(nibble),
                    };
                }
                values
            }
            _ => return None,
        };
        (values.next().is_none() && registers.0.iter().all(|r| *r <= REGISTER_MAX))
            .then_some(registers)
    }

    /// Estimated number of distinct identities.
    pub fn estimate(&self) -> f64 {
        let (mut low, mut high) = (0.0, 0.0);
        // Four histograms, used in turn: neighbouring registers often have the same value, and
        // updates of one counter would have to wait for each other.
        let mut histograms = [[0u32; 64]; 4];
        for registers in self.0.as_chunks::<4>().0 {
            for (histogram, register) in histograms.iter_mut().zip(registers) {
                histogram[usize::from(register & 63)] += 1;
            }
        }
        let histogram: [u32; 64] =
            std::array::from_fn(|value| histograms.iter().map(|h| h[value]).sum());
        for (value, &registers) in histogram.iter().enumerate() {
            let sum = f64::from(registers) * (-(value as f64)).exp2();
            if value < 32 { low += sum } else { high += sum }
        }
        // Build a serialised HLL8 sketch that is flagged as out of order, which makes the library
        // use its composite estimate.
        let mut image = Vec::with_capacity(PREAMBLE_BYTES + REGISTERS);
        image.extend_from_slice(&[10, 1, 7, HLL_LG_K, 0, 16, 0, 2 | 2 << 2]);
        image.extend_from_slice(&0f64.to_le_bytes());
        image.extend_from_slice(&low.to_le_bytes());
        image.extend_from_slice(&high.to_le_bytes());
        image.extend_from_slice(&histogram[0].to_le_bytes());
        image.extend_from_slice(&[0; 4]);
        image.extend_from_slice(&self.0[..]);
        let sketch = HllSketch::deserialize(&image)
            .unwrap_or_else(|e| unreachable!("a well-formed image: {e}"));
        sketch.estimate()
    }
}

#[cfg(test)]
mod tests {
    use datasketches::hll::{HllType, HllUnion};

    use super::*;
    use crate::aggregate::sketch_of;
    use crate::hash::text_hash;

    fn hashes(range: std::ops::Range<u32>) -> impl Iterator<Item = u64> {
        range.map(|i| text_hash(&i.to_le_bytes()))
    }

    fn of(range: std::ops::Range<u32>) -> Registers {
        let mut registers = Registers::default();
        hashes(range).for_each(|h| registers.insert(h));
        registers
    }

    #[test]
    fn registers_equal_those_of_the_library() {
        for n in [0, 3, 20, 700, 2_000, 200_000] {
            let mut sketch = HllSketch::new(HLL_LG_K, HllType::Hll8).expect("in range");
            hashes(0..n).for_each(|h| sketch.update(h));
            let mut read = Registers::default();
            read.merge_sketch(&sketch_of(hashes(0..n)).serialize());
            assert!(read == of(0..n), "{n}: stored sketches");
            if n >= 2_000 {
                assert!(
                    sketch.serialize()[PREAMBLE_BYTES..] == of(0..n).0[..],
                    "{n}: the library's own"
                );
            }
        }
    }

    #[test]
    fn the_estimate_equals_that_of_the_library() {
        for (left, right) in [(2_000, 3_000), (40_000, 100_000), (200_000, 300_000)] {
            let mut union = HllUnion::new(HLL_LG_K).expect("in range");
            union.update(&sketch_of(hashes(0..right)));
            union.update(&sketch_of(hashes(left..right + left)));
            let mut registers = of(0..right);
            registers.merge(&of(left..right + left));
            let (ours, theirs) = (registers.estimate(), union.estimate());
            assert!((ours - theirs).abs() < 1e-6 * theirs, "{ours} and {theirs}");
        }
        assert_eq!(Registers::default().estimate(), 0.0);
    }

    #[test]
    fn registers_are_decoded_as_encoded_and_compact() {
        for (n, bytes_max) in
            [(0, 1_025), (20, 1_045), (1_100, 2_120), (20_000, 4_110), (3_000_000, 4_130)]
        {
            let (registers, mut bytes) = (of(0..n), vec![7]);
            registers.encode(&mut bytes);
            assert!(Registers::decode(&bytes[1..]).is_some_and(|r| r == registers), "{n}");
            assert!(bytes.len() - 1 <= bytes_max, "{n} identities take {} bytes", bytes.len() - 1);
            for (cut, longer) in [
                (bytes.len() - 1, &[][..]),
                (bytes.len(), &[1][..]),
                (1, &[][..]),
                (2, &[][..]),
                (900, &[][..]),
            ] {
                assert!(
                    Registers::decode(&[&bytes[1..cut], longer].concat()).is_none(),
                    "{n}: cut at {cut}"
                );
            }
        }
        let mut far_apart = Registers::default();
        far_apart.0.iter_mut().enumerate().for_each(|(i, r)| *r = (i % 64) as u8);
        let mut bytes = Vec::new();
        far_apart.encode(&mut bytes);
        assert!(Registers::decode(&bytes).is_some_and(|r| r == far_apart));
        *bytes.last_mut().expect("has values") = REGISTER_MAX + 1;
        assert!(Registers::decode(&bytes).is_none(), "no register has such a value");
    }

    #[test]
    fn arbitrary_sketches_never_panic() {
        let good = sketch_of(hashes(0..5_000)).serialize();
        for cut in [0, 1, 7, 8, 39, 40, 1_000, good.len() - 1] {
            Registers::default().merge_sketch(&good[..cut]);
        }
        for at in 0..PREAMBLE_BYTES {
            for value in [0, 1, 2, 15, 63, 128, 240] {
                let mut bad = good.clone();
                bad[at] = value;
                let mut registers = Registers::default();
                registers.merge_sketch(&bad);
                assert!(registers.estimate().is_finite());
            }
        }
    }
}
