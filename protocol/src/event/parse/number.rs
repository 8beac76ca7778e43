//! Parses JSON numbers as doubles, rounded to the nearest one like serde_json with
//! `float_roundtrip`.

const POWERS: [f64; 23] = [
    1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16,
    1e17, 1e18, 1e19, 1e20, 1e21, 1e22,
];

/// Parses a valid JSON number. Infinite if it is out of range.
pub(super) fn parse(text: &str) -> f64 {
    short(text.as_bytes()).unwrap_or_else(|| text.parse().unwrap_or(f64::NAN))
}

/// Parses a number in quotes, as decimals and CSV data are often sent. `None` if it is not a finite
/// number.
pub fn from_text(text: &str) -> Option<f64> {
    let text = text.trim_ascii();
    // The standard library also accepts words for infinity.
    let is_number =
        text.bytes().all(|b| b.is_ascii_digit() || matches!(b, b'+' | b'-' | b'.' | b'e' | b'E'));
    text.parse().ok().filter(|number: &f64| is_number && number.is_finite())
}

/// Counts the leading ASCII digits in eight bytes, given as a little-endian word.
#[inline]
pub(super) fn leading_digits(word: u64) -> usize {
    const LOWS: u64 = 0x7F7F_7F7F_7F7F_7F7F;
    let values = word ^ 0x3030_3030_3030_3030;
    // The highest bit is set for every byte above nine, before or after the addition. No sum
    // overflows into the next byte.
    let others = ((values & LOWS).wrapping_add(0x7676_7676_7676_7676) | values) & !LOWS;
    others.trailing_zeros() as usize / 8
}

/// Whether all bytes of a word are digits.
#[inline]
pub(super) fn is_eight_digits(word: u64) -> bool {
    const TOPS: u64 = 0xF0F0_F0F0_F0F0_F0F0;
    const ZEROES: u64 = 0x3030_3030_3030_3030;
    // All bytes are from `0` to `?`, and adding six to the digit does not overflow it.
    (word & TOPS) == ZEROES && (word.wrapping_add(0x0606_0606_0606_0606) & TOPS) == ZEROES
}

/// Converts eight digits, the first in the lowest byte, to a number: digits are combined into
/// pairs, then fours, then all eight (D. Lemire, "Quickly parsing eight digits", 2018).
#[inline]
pub(super) fn eight_digits(word: u64) -> u64 {
    let digits = word & 0x0F0F_0F0F_0F0F_0F0F;
    let pairs = (digits.wrapping_mul(10).wrapping_add(digits >> 8)) & 0x00FF_00FF_00FF_00FF;
    let fours = (pairs.wrapping_mul(100).wrapping_add(pairs >> 16)) & 0x0000_FFFF_0000_FFFF;
    fours.wrapping_mul(10_000).wrapping_add(fours >> 32) & 0xFFFF_FFFF
}

/// A fast path for short numbers. With a decimal point and up to 15 digits, both the digits and the
/// power of ten are exact as doubles, so the division rounds only once (Clinger 1990). Without a
/// point, up to 16 digits are allowed, because only the conversion rounds.
fn short(text: &[u8]) -> Option<f64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    if digits.len() > 16 {
        return None;
    }
    let mut mantissa = 0u64;
    let mut point = None;
    for (i, &b) in digits.iter().enumerate() {
        match b {
            b'0'..=b'9' => mantissa = mantissa * 10 + u64::from(b - b'0'),
            b'.' => point = Some(digits.len() - i - 1),
            _ => return None,
        }
    }
    let magnitude = mantissa as f64 / POWERS[point.unwrap_or(0)];
    Some(if digits.len() < text.len() { -magnitude } else { magnitude })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn serde(text: &str) -> Option<f64> {
        serde_json::from_str::<serde_json::Value>(text).ok()?.as_f64()
    }

    #[test]
    fn difficult_numbers_are_rounded_like_in_serde_json() {
        for text in [
            "0",
            "-0",
            "-0.0",
            "9007199254740993",
            "9007199254740992.5",
            "0.1",
            "1e-400",
            "123456789012345678901234567890",
            "2.2250738585072011e-308",
        ] {
            assert_eq!(Some(parse(text).to_bits()), serde(text).map(f64::to_bits), "{text}");
        }
        assert!(parse("1e999").is_infinite());
    }

    #[test]
    fn only_numbers_are_accepted_in_quotes() {
        for (text, number) in
            [("19.99", 19.99), (" -7 ", -7.0), ("+1e3", 1_000.0), ("007", 7.0), (".5", 0.5)]
        {
            assert_eq!(from_text(text), Some(number), "{text}");
        }
        for text in [
            "",
            " ",
            "12,5",
            "1 000",
            "NaN",
            "inf",
            "infinity",
            "0x10",
            "1e999",
            "-",
            "1.2.3",
            "19.99 EUR",
        ] {
            assert_eq!(from_text(text), None, "{text}");
        }
    }

    #[test]
    fn eight_digits_are_recognised_with_any_byte_at_any_position() {
        for byte in 0..=255u8 {
            for place in 0..8 {
                let mut text = *b"19283746";
                text[place] = byte;
                let word = u64::from_le_bytes(text);
                assert_eq!(is_eight_digits(word), byte.is_ascii_digit(), "{byte:#x} at {place}");
                assert_eq!(
                    leading_digits(word),
                    if byte.is_ascii_digit() { 8 } else { place },
                    "{byte:#x} at {place}"
                );
                if byte.is_ascii_digit() {
                    assert_eq!(
                        eight_digits(word).to_string(),
                        std::str::from_utf8(&text).expect("digits").trim_start_matches('0')
                    );
                }
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn numbers_near_the_precision_of_a_double_are_rounded_once(text in "-?[1-9][0-9]{0,9}\\.[0-9]{4,8}|[1-9][0-9]{13,17}") {
            prop_assert_eq!(
                Some(parse(&text).to_bits()), serde(&text).map(f64::to_bits), "{}", text
            );
        }

        #[test]
        fn numbers_are_rounded_like_in_serde_json(
            text in "-?(0|[1-9][0-9]{0,19})(\\.[0-9]{1,19})?([eE][+-]?[0-9]{1,3})?"
        ) {
            let ours = parse(&text);
            prop_assert_eq!(
                ours.is_finite().then(|| ours.to_bits()), serde(&text).map(f64::to_bits)
            );
        }
    }
}
