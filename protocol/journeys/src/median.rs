//! The median, which funnels and sessions must compute alike.

/// The middle value, or the midpoint of the two in the middle. Reorders the values.
pub(crate) fn median(values: &mut [i64]) -> Option<i64> {
    if values.is_empty() {
        return None;
    }
    let (half, is_even) = (values.len() / 2, values.len().is_multiple_of(2));
    let (below, &mut upper, _) = values.select_nth_unstable(half);
    Some(if is_even {
        below.iter().max().map_or(upper, |lower| lower.midpoint(upper))
    } else {
        upper
    })
}
