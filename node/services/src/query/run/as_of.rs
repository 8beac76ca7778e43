//! The receipt of an answer with `as_of`. Such an answer is counted from the raw events and by the
//! definitions of today, so it is only what was answered then if neither has changed.

use std::ops::Range;
use std::sync::Arc;

use tallymesh_protocol::definition::{FieldRef, MetricDefinition};
use tallymesh_protocol::query::ad_hoc::AdHocQuery;
use tallymesh_protocol::query::answer::Receipt;
use tallymesh_protocol::query::prepared::PreparedQuery;
use tallymesh_protocol::query::request::{MetricQuery, MetricSelector};
use tallymesh_protocol::time::{Grain, rfc3339};

use super::{Run, ranges_of};
use crate::documents::doubts::{Deleted, Doubts};
use crate::replay::days::ahead_ms;
use crate::replay::earlier::{counts_others, may_count_more};
use crate::replay::order::{self, Order};

impl Run {
    /// Limits a receipt to what can be promised about the time `as_of`, if the query has one.
    pub(super) fn backdate(&self, prepared: &Arc<PreparedQuery>, receipt: &mut Receipt) {
        let Some(as_of_ms) = prepared.query.as_of_ms else { return };
        let agreed = self.service.agreed();
        let final_ms = as_of_ms.saturating_sub_unsigned(agreed.settings().lateness_ms).max(0);
        // Watermarks are whole minutes, so they can be compared as text.
        let then = rfc3339(Grain::Minute.floor(final_ms));
        receipt.watermark = receipt.watermark.take().min(Some(then));
        // Events arrive by the time of their shards. While that is off, no period is recorded.
        let router = self.service.router();
        receipt.complete &= router.local().log_time_warning(&*router.clock()).is_none();
        // Lost events that were sent again have a later arrival, whatever their own time.
        receipt.complete &= !Doubts::about_arrivals(agreed.state(), as_of_ms)
            && !agreed.losses().values().any(|loss| loss.arrivals().contains(&as_of_ms));
        // Their events stay counted, so it does not matter whether they were forgotten by then.
        let forgotten_until_ms = self.forgotten_until_ms();
        let orders = order::all(agreed.state(), &self.caller.tenant);
        let doubts = Doubts::of(agreed.state(), &self.caller.tenant);
        for (part, range) in ranges_of(prepared) {
            let MetricSelector::Events(read) = &range.shard_query.metric else { continue };
            let times = range.reads().from_ms..range.reads().to_ms;
            let metric = part.query.metric.as_str();
            receipt.complete &= forgotten_until_ms.is_none_or(|until_ms| until_ms <= times.start)
                && !self.was_redefined(&part.query, &times, as_of_ms)
                && !self.is_doubted(&doubts, metric, &times, as_of_ms)
                && !orders.iter().any(|of| self.has_deleted(of, metric, read, &times, as_of_ms));
        }
    }

    /// A time after that of every event of a forgotten person. `None` if nobody was forgotten.
    pub(super) fn forgotten_until_ms(&self) -> Option<i64> {
        let last_ms = order::last_forgotten_ms(self.service.agreed().state(), &self.caller.tenant)?;
        Some(self.latest_date_ms(last_ms))
    }

    /// Whether an order may have deleted events of these times that still counted at `as_of_ms`.
    fn has_deleted(
        &self,
        order: &Order,
        metric: &str,
        read: &AdHocQuery,
        times: &Range<i64>,
        as_of_ms: i64,
    ) -> bool {
        let Some(back) = order.back.as_ref().filter(|back| back.people.is_empty()) else {
            return false;
        };
        let is_read = |name: &str| read.names.as_ref().is_none_or(|names| names.contains(name));
        let ended_ms = order.ended_ms.unwrap_or(i64::MAX);
        let stays = back.stays.iter().any(|name| name == metric);
        back.metrics.iter().any(|of| !of.is_defined && is_read(&of.metric))
            && order.days.iter().map(|&days| Deleted { days, ended_ms }).any(|deleted| {
                was_yet_to_go(deleted, times, as_of_ms)
                    || (stays && self.went_on_counting(metric, deleted, times, as_of_ms))
            })
    }

    /// Like [`Self::has_deleted`], for the orders that are no longer listed.
    fn is_doubted(&self, doubts: &Doubts, metric: &str, times: &Range<i64>, as_of_ms: i64) -> bool {
        let stays = doubts.stays.get(metric);
        doubts.deleted.is_some_and(|deleted| was_yet_to_go(deleted, times, as_of_ms))
            || stays.is_some_and(|&deleted| self.went_on_counting(metric, deleted, times, as_of_ms))
    }

    /// Whether a metric that a deletion left as it was still counted those events at `as_of_ms`.
    fn went_on_counting(
        &self,
        metric: &str,
        deleted: Deleted,
        times: &Range<i64>,
        as_of_ms: i64,
    ) -> bool {
        let stale = touched(deleted, times);
        // Once it is removed, its name stands for the events of that name.
        self.service.agreed().definitions_of(&self.caller.tenant).get(metric).is_some()
            && !stale.is_empty()
            && !self.was_replayed(metric, &stale, deleted.ended_ms, as_of_ms)
    }

    /// Whether another definition may have made the counts that these times had at `as_of_ms`.
    fn was_redefined(&self, query: &MetricQuery, times: &Range<i64>, as_of_ms: i64) -> bool {
        let (agreed, tenant) = (self.service.agreed(), &self.caller.tenant);
        let past = agreed.state().past_of(tenant, &query.metric);
        let Some(present) = agreed.definitions_of(tenant).get(&query.metric) else {
            // A removed metric has hidden the events of its name.
            return past.replaced_ms(|_| true) > Some(as_of_ms);
        };
        let asked = query.group_by.iter().chain(query.filters.iter().map(|of| &of.dimension));
        let asked: Vec<FieldRef> = asked.map(|name| FieldRef::parse(name)).collect();
        let last_read = present.dimensions.iter().rposition(|field| asked.contains(field));
        let differs = |earlier: &MetricDefinition| {
            counts_others(earlier, &present.definition, last_read.map_or(0, |at| at + 1))
                || may_count_more(&present.definition, earlier)
                || FieldRef::parse(&earlier.value) != present.value
        };
        let Some(changed_ms) = past.replaced_ms(differs).max(past.returned_ms) else {
            return false;
        };
        let stale = times.start..times.end.min(self.latest_date_ms(changed_ms));
        changed_ms > as_of_ms
            || !(stale.is_empty() || self.was_replayed(&query.metric, &stale, changed_ms, as_of_ms))
    }

    /// Whether a metric has counted these times again between `since_ms` and `as_of_ms`.
    fn was_replayed(&self, metric: &str, times: &Range<i64>, since_ms: i64, as_of_ms: i64) -> bool {
        let agreed = self.service.agreed();
        order::find(agreed.state(), &self.caller.tenant, metric).is_some_and(|made| {
            made.failure.is_none()
                && made.began_ms >= since_ms
                && made.ended_ms.is_some_and(|ended_ms| ended_ms <= as_of_ms)
                && made.days.iter().any(|of| of.from_ms <= times.start && times.end <= of.to_ms)
        })
    }

    /// A time after that of every event that had arrived by `arrived_ms`.
    fn latest_date_ms(&self, arrived_ms: i64) -> i64 {
        arrived_ms.saturating_add(ahead_ms(self.service.router()))
    }
}

/// Whether some deleted events of these times may still have been there at `as_of_ms`.
fn was_yet_to_go(deleted: Deleted, times: &Range<i64>, as_of_ms: i64) -> bool {
    deleted.ended_ms > as_of_ms && !touched(deleted, times).is_empty()
}

/// The part of some times in which events were deleted. It may be empty.
fn touched(deleted: Deleted, times: &Range<i64>) -> Range<i64> {
    times.start.max(deleted.days.from_ms)..times.end.min(deleted.days.to_ms)
}
