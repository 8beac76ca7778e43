//! The part of the state machine that compares all windows with ClickHouse, and rewrites those that
//! differ.

use std::collections::BTreeSet;

use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::Grain;

use super::rounds::Month;
use super::{Compared, Differing, Effect, Flusher, MetricHour, OVERDUE_TIMES, Status, Wanted};
use crate::backoff::Backoff;

impl Flusher {
    pub(super) fn take_survey(&mut self, months: Result<Vec<Month>, String>, now_ms: i64) {
        self.rounds.is_busy = false;
        match months {
            Ok(months) => {
                let shards: BTreeSet<ShardId> = self.in_round().collect();
                self.rounds.begin(months, &shards);
            }
            Err(why) => self.rounds.failed(why, self.retry_at(now_ms)),
        }
    }

    fn retry_at(&self, now_ms: i64) -> i64 {
        now_ms.saturating_add(Backoff::ROLLUPS.max_ms.min(self.options.compare_every_ms))
    }

    pub(super) fn take_compared(&mut self, compared: Compared, now_ms: i64) {
        self.rounds.is_busy = false;
        match compared {
            Compared::Done { differing, rest_ms, skipped } => {
                for (id, why) in skipped {
                    if let Some((shard, stretch)) = self.shards.get_mut(&id).zip(self.rounds.next())
                    {
                        (shard.skipped, shard.has_round_skipped) = (Some(why), true);
                        self.rounds.mark_changed(stretch.from_ms);
                    }
                }
                self.rounds.compared(rest_ms);
                differing.into_iter().for_each(|differing| self.repair(&differing, now_ms));
            }
            Compared::TooMuch(why) => self.rounds.too_much(why, self.retry_at(now_ms)),
            Compared::Refused(why) => self.rounds.refused(why, self.retry_at(now_ms)),
            Compared::Failed(why) => self.rounds.failed(why, self.retry_at(now_ms)),
        }
    }

    /// Schedules windows to be written again because an audit found them to differ.
    pub fn write_again(&mut self, differing: &[Differing], now_ms: i64) {
        differing.iter().for_each(|differing| self.repair(differing, now_ms));
    }

    fn repair(&mut self, differing: &Differing, now_ms: i64) {
        let &Differing { shard: id, metric, from_ms, to_ms, index } = differing;
        self.rounds.mark_changed(from_ms);
        let hours = MetricHour { metric, hour_ms: from_ms }..MetricHour { metric, hour_ms: to_ms };
        let is_written = self.writing.range((id, hours.start)..(id, hours.end)).next().is_some()
            || self.rounds.was_written(id, &hours);
        let Some(shard) = self.shards.get_mut(&id) else { return };
        // Differences are expected in hours that are still open or will be written anyway.
        let is_expected = to_ms > shard.closed_ms
            || is_written
            || shard.awaits(&hours)
            || shard.unsure_after.is_some();
        if !is_expected {
            shard.odd.push((hours, index));
        }
        let after = shard.unsure_after.or(shard.asked).unwrap_or_default();
        let hour = MetricHour { metric, hour_ms: Grain::Hour.floor(from_ms) };
        shard.put(Wanted { hour, keys: None }, after, now_ms, true);
    }

    fn in_round(&self) -> impl Iterator<Item = ShardId> {
        self.shards.iter().filter(|(_, shard)| shard.is_in_round).map(|(id, _)| *id)
    }

    fn is_round_due(&self, now_ms: i64) -> bool {
        self.shards.values().any(|shard| shard.asked.is_some() && shard.compare_ms <= now_ms)
    }

    /// Whether known differences have yet to be written.
    pub(super) fn awaits_repair(&self) -> bool {
        self.writing.values().any(|waiting| waiting.at_once)
            || self.shards.values().any(|shard| shard.awaits_repair())
    }

    /// Starts the next comparison once all known differences are written. Only one comparison runs
    /// at a time, because it reads a lot of data.
    pub(super) fn compare(&mut self, now_ms: i64) -> Option<Effect> {
        if self.rounds.is_busy || now_ms < self.rounds.retry_ms {
            return None;
        }
        let mut shards: Vec<ShardId> = self.in_round().collect();
        // Looking for repairs visits every waiting hour, so it comes last.
        if (!shards.is_empty() || self.is_round_due(now_ms)) && self.awaits_repair() {
            return None;
        }
        if !shards.is_empty() && self.rounds.is_on() {
            if let Some(stretch) = self.rounds.next() {
                self.rounds.go_on();
                return Some(Effect::Compare { shards, stretch });
            }
            self.end_round(now_ms);
            shards.clear();
        }
        if shards.is_empty() {
            self.rounds.end();
            if !self.is_round_due(now_ms) {
                return None;
            }
            // Include shards that would be due soon, which costs ClickHouse very little extra.
            let soon_ms = now_ms.saturating_add(self.options.compare_every_ms / 2);
            for (id, shard) in self
                .shards
                .iter_mut()
                .filter(|(_, shard)| shard.asked.is_some() && shard.compare_ms <= soon_ms)
            {
                (shard.is_in_round, shard.makes_sure, shard.round_ms) = (true, true, now_ms);
                shards.push(*id);
            }
        }
        // If listing the months fails, it is retried.
        self.rounds.is_busy = true;
        Some(Effect::Survey(shards))
    }

    fn end_round(&mut self, now_ms: i64) {
        if !self.rounds.has_skipped {
            self.rounds.skipped = None;
        }
        for shard in self.shards.values_mut().filter(|shard| shard.is_in_round) {
            shard.is_in_round = false;
            let has_skipped = std::mem::take(&mut shard.has_round_skipped);
            if !has_skipped {
                shard.skipped = None;
            }
            if has_skipped || self.rounds.has_skipped {
                shard.incomplete_rounds += 1;
                let pause_ms = Backoff::UNREADABLE.pause_ms(shard.incomplete_rounds);
                shard.compare_ms =
                    now_ms.saturating_add(pause_ms.min(self.options.compare_every_ms));
                continue;
            }
            shard.incomplete_rounds = 0;
            // If more changes may have been missed during the comparison, compare again soon.
            shard.compare_ms = now_ms.saturating_add(if shard.makes_sure {
                self.options.compare_every_ms
            } else {
                Backoff::ROLLUPS.first_ms
            });
            if shard.makes_sure {
                shard.compared_ms = shard.round_ms;
                shard.is_unsaved |= shard.unsure_after.take().is_some();
            }
        }
    }

    /// Adds the progress of the comparison to the status.
    pub(super) fn tell_comparison(&self, status: &mut Status, now_ms: i64) {
        let Some(compared_ms) = self.shards.values().map(|shard| shard.compared_ms).min() else {
            return;
        };
        (status.compared_ms, status.compare_left) = (Some(compared_ms), self.rounds.left());
        if let Some(skipped) = &self.rounds.skipped {
            status.overdue = Some(skipped.clone());
        } else if now_ms.saturating_sub(compared_ms)
            > self.options.compare_every_ms.saturating_mul(OVERDUE_TIMES)
        {
            status.overdue = Some(
                self.rounds
                    .failure
                    .clone()
                    .unwrap_or_else(|| "it is slow, or there is much to write again".to_owned()),
            );
        }
    }
}
