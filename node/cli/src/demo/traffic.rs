//! Sends the demo's events: those of the past day immediately, then each new one when its timestamp
//! is reached.

use std::time::Duration;

use tallymesh_protocol::error::ErrorCode;
use tallymesh_storage::clock::{Clock, SystemClock};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};

use crate::client::CliError;
use crate::client::sender::{Batch, Sender, Totals};
use crate::output::progress::{Progress, Unit};
use crate::traffic::demo::feed::{BACKFILL_MS, Feed, backfill_rate};
use crate::traffic::demo::traffic::Traffic;

const SEED: u64 = 7;
const BACKFILL_BATCH_EVENTS: usize = 10_000;
const LIVE_BATCH_EVENTS_MAX: usize = 5_000;
const LIVE_EVERY: Duration = Duration::from_millis(200);
/// Maximum number of batches queued between the generator and the node.
const BATCHES_WAITING_MAX: usize = 2;

/// Number of events that are resent to check whether writes have resumed; enough for every shard to
/// get some.
const KNOWN_EVENTS: usize = 1_000;

/// The parameters of the traffic. The same parameters always generate the same events.
#[derive(Clone, Copy, Debug)]
pub struct Recipe {
    /// Events per second.
    pub rate: f64,
    /// See [`Traffic::losing_mails_from`].
    pub mails_lost_from_ms: i64,
}

impl Recipe {
    fn traffic(self, rate: f64) -> Traffic {
        Traffic::new(SEED, rate).losing_mails_from(self.mails_lost_from_ms)
    }
}

/// Progress reports from the sender of live traffic.
#[derive(Clone, Copy, Debug)]
pub enum Sent {
    /// A batch is being sent.
    Begun(Instant),
    /// The batch is durable and counted.
    Acked { events: u64, took: Duration },
}

/// Sends the events of the last day. Their ids are the same each time, so events that were sent
/// before are not counted again.
pub async fn backfill(
    sender: &Sender,
    recipe: Recipe,
    now_ms: i64,
) -> Result<(Totals, Duration), CliError> {
    let from_ms = now_ms - BACKFILL_MS;
    let mut feed = Feed::new(recipe.traffic(backfill_rate(recipe.rate)), from_ms);
    let (batches, mut receiver) = mpsc::channel(BATCHES_WAITING_MAX);
    // The task ends when the receiver is dropped.
    let generator = tokio::task::spawn_blocking(move || {
        while let Some((ndjson, events)) = feed.take_until(now_ms, BACKFILL_BATCH_EVENTS) {
            if batches.blocking_send((Batch::new(ndjson, events), feed.position_ms())).is_err() {
                break;
            }
        }
    });
    let minutes = |ms: i64| u64::try_from(ms / 60_000).unwrap_or(0);
    let mut progress =
        Progress::new("Backfilling the last 24 h", Some(minutes(BACKFILL_MS)), Unit::Percent);
    let mut totals = Totals::default();
    while let Some((batch, position_ms)) = receiver.recv().await {
        totals.add(sender.send(&batch).await?);
        progress.update(minutes(position_ms - from_ms), totals.sent);
    }
    generator.await.map_err(|e| CliError::Failed(format!("the traffic generator stopped: {e}")))?;
    Ok((totals, progress.finish()))
}

/// Returns a batch of recent events that have already been sent. When resent, they are written like
/// any others, but not counted twice. `None` if there were no events in that period.
pub fn known_events(recipe: Recipe, now_ms: i64) -> Option<Batch> {
    let rate = backfill_rate(recipe.rate);
    // Go back further than the average rate requires, because there are fewer events at night.
    let back_ms = (4_000.0 * KNOWN_EVENTS as f64 / rate) as i64;
    let mut feed = Feed::new(recipe.traffic(rate), now_ms - back_ms.min(BACKFILL_MS));
    feed.take_until(now_ms, KNOWN_EVENTS).map(|(ndjson, events)| Batch::new(ndjson, events))
}

/// Whether the traffic is refused because somebody created the cluster's first API key and the demo
/// has no key.
fn is_locked_out(error: &CliError) -> bool {
    matches!(error, CliError::Refused(problem) if problem.code == ErrorCode::Unauthorized)
}

/// Sends events from `from_ms` on, each when its timestamp is reached, until stopped. While no node
/// accepts them, it warns and keeps retrying.
pub async fn live(
    sender: &Sender,
    recipe: Recipe,
    from_ms: i64,
    mut tell: impl FnMut(Sent),
    mut warn: impl FnMut(&str),
) -> Result<(), CliError> {
    let clock = SystemClock::new();
    let mut feed = Feed::new(recipe.traffic(recipe.rate), from_ms);
    let mut ticks = tokio::time::interval(LIVE_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        while let Some((ndjson, events)) = feed.take_until(clock.wall_ms(), LIVE_BATCH_EVENTS_MAX) {
            let batch = Batch::new(ndjson, events);
            let began = Instant::now();
            tell(Sent::Begun(began));
            while let Err(error) = sender.send(&batch).await {
                if is_locked_out(&error) {
                    warn(
                        "the traffic has stopped, because it has no key: restart the demo with \
                         TALLYMESH_KEY",
                    );
                    // The nodes and the dashboard remain usable.
                    return std::future::pending().await;
                }
                if !error.is_retryable() {
                    return Err(error);
                }
                warn(&format!("still retrying: {error}"));
            }
            tell(Sent::Acked { events, took: began.elapsed() });
        }
    }
}
