//! Measures the slowdown of the machine, compared with idle, while a fleet runs on it. Properties
//! that must hold at any speed are always checked, with [`Patience`](crate::patience::Patience).
//! Request time-outs only count as failures while the machine is fast enough; otherwise `make test`
//! would fail when it runs alongside other work.

use parking_lot::Mutex;

use super::Load;
use crate::patience::{LOOK_EVERY, times_slower};

/// At this slowdown factor or above, a node is not blamed for a request that ended late.
pub const SLOW: f64 = 3.0;
/// A measurement applies to requests that were in progress up to this long before or after it.
const AROUND_MS: f64 = 1_000.0;

/// Measured slowdowns, with the time since the start of the run in milliseconds.
#[derive(Default)]
pub struct Pace(Mutex<Vec<(f64, f64)>>);

impl Pace {
    /// Keeps measuring the machine's slowdown until the clients stop.
    pub async fn watch(load: &Load) {
        while load.pause(LOOK_EVERY).await {
            // The task only computes and cannot panic.
            let Ok(slower) = tokio::task::spawn_blocking(times_slower).await else { continue };
            load.pace.0.lock().push((load.now_ms(), slower));
        }
    }

    /// Whether the machine was so slow at some point during a request that a node cannot be
    /// expected to meet its time limits.
    pub fn was_slow(&self, began_ms: f64, ended_ms: f64) -> bool {
        let around = (began_ms - AROUND_MS)..=(ended_ms + AROUND_MS);
        self.0.lock().iter().any(|(at, slower)| around.contains(at) && *slower > SLOW)
    }

    /// Median slowdown compared with an idle machine.
    pub fn median(&self) -> f64 {
        let mut seen: Vec<f64> = self.0.lock().iter().map(|(_, slower)| *slower).collect();
        seen.sort_by(f64::total_cmp);
        seen.get(seen.len() / 2).copied().unwrap_or(1.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_excused_only_by_what_was_seen_while_it_was_under_way() {
        let pace = Pace(Mutex::new(vec![(1_000.0, 1.1), (5_000.0, SLOW + 1.0), (9_000.0, 1.0)]));
        assert!(pace.was_slow(4_500.0, 4_600.0) && pace.was_slow(2_000.0, 20_000.0));
        assert!(!pace.was_slow(0.0, 3_000.0) && !pace.was_slow(7_000.0, 9_000.0));
        assert!((pace.median() - 1.1).abs() < 1e-9 && times_slower() >= 0.9);
    }
}
