//! Exponential backoff between the attempts of a request, while its shard has no leader or no
//! space.

use std::time::Duration;

use tokio::time::Instant;

/// Exponential backoff between the attempts of one request, while its shard has no leader or no
/// space. Each pause is twice as long as the previous one, up to a limit.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    pause: Duration,
    pause_max: Duration,
}

impl Backoff {
    /// Backoff for batches. A full queue often has space again within milliseconds.
    pub const fn append() -> Self {
        Self { pause: Duration::from_millis(5), pause_max: Duration::from_millis(40) }
    }

    /// Backoff for queries, which only wait for a new leader.
    pub const fn query() -> Self {
        Self { pause: Duration::from_millis(20), pause_max: Duration::from_millis(20) }
    }

    /// Waits before the next attempt. Returns `false`, without waiting, if that attempt would not
    /// begin before `give_up`.
    pub async fn wait(&mut self, give_up: Instant) -> bool {
        if Instant::now() + self.pause >= give_up {
            return false;
        }
        tokio::time::sleep(self.pause).await;
        self.pause = (self.pause * 2).min(self.pause_max);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_double_up_to_a_limit_and_end_in_time() {
        let began = Instant::now();
        let give_up = began + Duration::from_millis(180);
        let (mut backoff, mut attempts) = (Backoff::append(), 0);
        while backoff.wait(give_up).await {
            attempts += 1;
        }
        // The attempts are made after 5, 15, 35, 75, 115 and 155 ms.
        assert_eq!(attempts, 6);
        assert!(Instant::now() < give_up);
    }
}
