//! Finds the dictionary of a column of numbers.

use hashbrown::HashMap;

use super::bounds::Number;

/// Number of values around the first one whose codes are in an array, which saves hashing them.
/// Counts, bins and registers lie this close together.
const NEAR_VALUES: usize = 4_096;
/// Stands for a value that has no code yet.
const UNSEEN: u32 = u32::MAX;

/// Returns the distinct values in order of appearance, and the position of each value among them.
pub(super) fn codes_of<T: Number>(values: &[T]) -> (Vec<T>, Vec<u32>) {
    let lowest =
        values.first().map_or(0, |first| first.rank()).wrapping_sub(NEAR_VALUES as i64 / 2);
    let (mut near, mut far) = ([UNSEEN; NEAR_VALUES], HashMap::<i64, u32>::new());
    let (mut entries, mut codes) = (Vec::new(), vec![0; values.len()]);
    for (value, code) in values.iter().zip(&mut codes) {
        let known = match usize::try_from(value.rank().wrapping_sub(lowest)) {
            Ok(at) if at < NEAR_VALUES => &mut near[at],
            _ => far.entry(value.rank()).or_insert(UNSEEN),
        };
        if *known == UNSEEN {
            *known = entries.len() as u32;
            entries.push(*value);
        }
        *code = *known;
    }
    (entries, codes)
}

/// Sorts a dictionary of doubles by their bytes as they are written, lowest first. Prices with the
/// same cents differ only in their highest bytes, so side by side they compress to half the size.
pub(super) fn sort_by_bytes<T: Number>(entries: &mut Vec<T>, codes: &mut [u32]) {
    let mut order: Vec<(i64, u32)> =
        entries.iter().map(|value| value.rank().swap_bytes()).zip(0..).collect();
    order.sort_unstable_by_key(|(bytes, _)| *bytes);
    let mut new_of = vec![0; order.len()];
    order.iter().zip(0..).for_each(|((_, old), new)| new_of[*old as usize] = new);
    codes.iter_mut().for_each(|code| *code = new_of[*code as usize]);
    *entries = order.iter().map(|(_, old)| entries[*old as usize]).collect();
}
