//! Pauses whose end is given by the wall clock, which may be set back.

/// Whether a pause of at most `pause_ms` that ends at `until_ms` still lasts. One that has far more
/// left began before the clock was set back, and is over. Some more is tolerated, because `now_ms`
/// may have been read before the pause began, or on another node.
pub fn lasts(until_ms: i64, pause_ms: i64, now_ms: i64) -> bool {
    (1..=pause_ms.saturating_mul(2)).contains(&until_ms.saturating_sub(now_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_ends_in_time_or_when_the_clock_is_set_far_back() {
        let lasts = [79, 80, 99, 100].map(|now_ms| lasts(100, 10, now_ms));
        assert_eq!(lasts, [false, true, true, false]);
    }
}
