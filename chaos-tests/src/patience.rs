//! Time limits that last longer on a busy machine, so that tests can run beside other work.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// CPU time of one measurement: several scheduler time slices.
const WORK: Duration = Duration::from_millis(8);
pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(400);
/// Waiting times are extended by at most this factor, compared with an idle machine.
const SLOWER_MAX: f64 = 10.0;
/// A time limit in idle-machine time: on a machine that is three times slower, a second counts as a
/// third of a second.
pub struct Patience {
    limit: Duration,
    used: Duration,
    began: Instant,
    last: Instant,
}

impl Patience {
    pub fn new(limit: Duration) -> Self {
        let now = Instant::now();
        Self { limit, used: Duration::ZERO, began: now, last: now }
    }

    /// Whether the limit has been reached. Call it repeatedly while waiting.
    pub async fn is_over(&mut self) -> bool {
        let slower = slower_now().await;
        let passed = self.last.elapsed();
        self.last += passed;
        self.passed(passed, slower)
    }

    /// Wall-clock time waited so far.
    pub fn waited(&self) -> Duration {
        self.began.elapsed()
    }

    fn passed(&mut self, time: Duration, slower: f64) -> bool {
        self.used += time.div_f64(slower.clamp(1.0, SLOWER_MAX));
        self.used > self.limit
    }
}

/// Returns a recent measurement of the machine's slowdown. All tasks of this process share it: if
/// each took its own, the measurements would slow the machine down.
async fn slower_now() -> f64 {
    static SEEN: tokio::sync::Mutex<Option<(Instant, f64)>> = tokio::sync::Mutex::const_new(None);
    let mut seen = SEEN.lock().await;
    if let Some((at, slower)) = *seen
        && at.elapsed() < LOOK_EVERY
    {
        return slower;
    }
    // The task only computes and cannot panic.
    let slower = tokio::task::spawn_blocking(times_slower).await.unwrap_or(1.0);
    *seen = Some((Instant::now(), slower));
    slower
}

/// Measures the machine's slowdown: wall time divided by CPU time for a short computation.
pub(crate) fn times_slower() -> f64 {
    let cpu = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let (began, cpu_began) = (Instant::now(), cpu());
    while cpu() - cpu_began < WORK {
        std::hint::spin_loop();
    }
    began.elapsed().as_secs_f64() / (cpu() - cpu_began).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patience_lasts_longer_on_a_slow_machine_and_not_for_ever() {
        let seconds_until_over = |slower: f64| {
            let mut patience = Patience::new(Duration::from_secs(60));
            (1..).find(|_| patience.passed(Duration::from_secs(1), slower)).expect("it ends")
        };
        assert_eq!([0.9, 1.0, 3.0, 1_000.0].map(seconds_until_over), [61, 61, 181, 601]);
    }
}
