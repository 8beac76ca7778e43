//! Limits the bytes per second of all bulk transfers of a node.

use std::time::Duration;

use tokio::time::Instant;

/// Delays callers so that bytes pass at a constant rate.
pub struct RateLimiter {
    bytes_per_second: u64,
    /// When the bytes admitted so far will have been sent at the configured rate.
    paid_until: tokio::sync::Mutex<Option<Instant>>,
}

impl RateLimiter {
    pub fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second: bytes_per_second.max(1),
            paid_until: tokio::sync::Mutex::new(None),
        }
    }

    /// Waits until `bytes` more may be sent.
    pub async fn acquire(&self, bytes: usize) {
        let turn = {
            let mut paid_until = self.paid_until.lock().await;
            let now = Instant::now();
            let turn = paid_until.map_or(now, |until| until.max(now));
            *paid_until =
                Some(turn + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64));
            turn
        };
        tokio::time::sleep_until(turn).await;
    }
}
