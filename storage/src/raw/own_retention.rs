//! Expires raw events whose name or tenant has a retention of its own. They are hidden from queries
//! as soon as they expire, and deleted from disk within a day: snapshot files that may contain such
//! events are converted to Parquet without them, and Parquet files are rewritten.

mod earlier;

use std::sync::Arc;

use tallymesh_protocol::key::KeyView;
use tallymesh_protocol::query::events::ShardEventsQuery;
use tallymesh_protocol::retention::{FOREVER, OwnRetention};
use tallymesh_protocol::time::HOUR_MS;

use super::file::format::RawFileRef;
use super::{OVERDUE_MS, RawStore};
pub use earlier::ExpiredEarlier;

/// The time to which exceptions in `[retention]` limit the journey rows of a name, if they do.
/// Whoever has raw events deleted sooner than others means their rows, too. With an empty name it
/// is the limit for the whole tenant, which no name can exceed.
pub fn own_rows_kept_ms(own: &OwnRetention, tenant: &str, name: &str) -> Option<u64> {
    let kept_ms = own.of(tenant, name).raw.min(own.of(tenant, "").raw);
    (kept_ms < own.others.raw).then_some(kept_ms)
}

/// Determines which events are past their own retention at a given moment.
#[derive(Clone, Default)]
pub struct OwnRaw {
    /// The retention settings. `None` if all events are kept equally long.
    pub times: Option<Arc<OwnRetention>>,
    pub now_ms: i64,
    pub earlier: Arc<ExpiredEarlier>,
}

impl OwnRaw {
    fn gone_ms(&self, kept_ms: u64) -> Option<i64> {
        match kept_ms {
            FOREVER => None,
            // A retention of 0 also covers what has just arrived.
            0 => Some(self.now_ms.saturating_add(1)),
            _ => Some(self.now_ms.saturating_sub_unsigned(kept_ms)),
        }
    }

    /// Whether no event has expired because of its name or tenant.
    pub fn is_none(&self) -> bool {
        self.times.is_none() && self.earlier.is_none()
    }

    /// Whether an event with this name and arrival is expired.
    pub fn is_gone(&self, tenant: &str, name: &str, arrived_ms: i64) -> bool {
        self.times
            .as_ref()
            .is_some_and(|own| Some(arrived_ms) < self.gone_ms(own.of(tenant, name).raw))
            || self.earlier.is_gone(tenant, name, arrived_ms)
    }

    /// Events with this name that arrived before this time are expired, UTC milliseconds.
    pub fn kept_from_ms(&self, tenant: &str, name: &str) -> i64 {
        let gone_ms = self.times.as_ref().and_then(|own| self.gone_ms(own.of(tenant, name).raw));
        gone_ms.unwrap_or(i64::MIN).max(self.earlier.kept_from_ms(tenant, name))
    }

    /// Like [`Self::is_gone`], but takes the tenant and event name from the event's home key.
    pub fn has_key_gone(&self, key: &KeyView<'_>, arrived_ms: i64) -> bool {
        self.is_gone(key.tenant, key.metric, arrived_ms)
    }

    /// Events that match the query and arrived before this time may be expired, UTC milliseconds.
    pub fn since_ms(&self, asked: &ShardEventsQuery) -> Option<i64> {
        self.current_since_ms(asked).max(self.earlier.since_ms(&asked.tenant, asked.names.as_ref()))
    }

    /// Like [`Self::since_ms`], for all tenants, without the events whose journey rows expire with
    /// them. The others are kept for at least as long as those without an exception.
    pub fn outlived_since_ms(&self) -> Option<i64> {
        let gone_ms = self.times.as_ref().and_then(|own| self.gone_ms(own.others.raw));
        gone_ms.max(self.earlier.latest_ms())
    }

    fn current_since_ms(&self, asked: &ShardEventsQuery) -> Option<i64> {
        let own = self.times.as_ref()?;
        let least = match &asked.names {
            Some(names) => names.iter().map(|name| own.of(&asked.tenant, name).raw).min()?,
            None => own.least_of(&asked.tenant).raw,
        };
        self.gone_ms(least)
    }

    /// Whether a file may have events that should have been deleted from disk by now.
    pub fn is_overdue(&self, file: &RawFileRef) -> bool {
        let shortest =
            |own: &Arc<OwnRetention>| own.raw_times().min().filter(|_| own.has_shorter_raw());
        let gone_ms =
            self.times.as_ref().and_then(shortest).and_then(|kept_ms| self.gone_ms(kept_ms));
        gone_ms.is_some_and(|gone_ms| file.arrived_from_ms.saturating_add(OVERDUE_MS) < gone_ms)
            // These cutoffs do not advance, so there is nothing to wait for.
            || Some(file.arrived_from_ms) < self.earlier.latest_ms()
    }

    /// Returns a version stamp that changes when more events of a file expire, but at most once an
    /// hour.
    pub fn mark_of<'a>(&'a self, file: &'a RawFileRef) -> impl Iterator<Item = u64> + 'a {
        self.mark_within(file.arrived_from_ms, file.arrived_ms)
    }

    /// Like [`Self::mark_of`], for events that arrived between two moments.
    pub fn mark_within(
        &self,
        arrived_from_ms: i64,
        arrived_ms: i64,
    ) -> impl Iterator<Item = u64> + '_ {
        let times = self.times.iter().flat_map(|own| own.raw_times());
        let cutoffs = times.filter_map(move |kept_ms| self.gone_ms(kept_ms));
        cutoffs.chain(self.earlier.cutoffs()).map(move |gone_ms| {
            let gone_ms = gone_ms
                .clamp(arrived_from_ms, arrived_ms.max(arrived_from_ms).saturating_add(HOUR_MS));
            (gone_ms.saturating_sub(arrived_from_ms) / HOUR_MS) as u64
        })
    }
}

impl RawStore {
    /// The retention settings by event name and tenant.
    pub fn own(&self) -> Option<&OwnRetention> {
        self.own.times.as_deref()
    }

    /// Like [`Self::own`], for use after the shard's lock is released.
    pub fn shared_own(&self) -> Option<Arc<OwnRetention>> {
        self.own.times.clone()
    }

    /// The events that expired under earlier settings.
    pub fn expired_earlier(&self) -> &Arc<ExpiredEarlier> {
        &self.own.earlier
    }

    pub fn keep_own(&mut self, own: &OwnRetention) {
        let times = (!own.is_none()).then(|| Arc::new(own.clone()));
        let oldest_ms = self.began_ms.unwrap_or(i64::MAX).max(self.gone_ms.unwrap_or(i64::MIN));
        let change = [self.own.times.as_deref(), times.as_deref()];
        Arc::make_mut(&mut self.own.earlier).change(change, self.own.now_ms, oldest_ms);
        self.own.times = times;
        // Invalidate the caches, as after a change of the general retention.
        self.identity = Arc::default();
    }
}
