//! When the export returns to data whose history files it could not read. A bucket may be back in
//! seconds, while an archived file takes hours and a lost one never comes back.

const FIRST_PAUSE_MS: i64 = 2_000;
const PAUSE_MAX_MS: i64 = 300_000;

/// The pause after so many failures in a row, in milliseconds.
pub(crate) fn unreadable_pause_ms(failures: u32) -> i64 {
    (FIRST_PAUSE_MS << failures.saturating_sub(1).min(16)).min(PAUSE_MAX_MS)
}
