//! Remembers why answers with `as_of` may differ from what was answered then, where nothing else in
//! the metadata says so any more. Each tenant has one small document. It stays small by growing
//! vaguer, so it may doubt an answer that is right.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::Cluster;
use tallymesh_cluster::meta::documents::{CONFLICT, DocumentChange};
use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_protocol::log_format::FORMAT_DOCUMENTS;
use tallymesh_protocol::replay::Days;
use tallymesh_protocol::tenant::Tenant;

const KIND: &str = "doubts";
const NAME: &str = "as-of";
/// Maximum number of attempts at a change. Other nodes may change the document concurrently.
const ATTEMPTS_MAX: usize = 8;
/// Maximum number of periods with doubtful arrivals. Beyond it, the oldest become one.
const PERIODS_MAX: usize = 64;
/// How often the clock is compared with the time of the shards, in milliseconds.
const CLOCK_INTERVAL_MS: u64 = 10_000;

/// Times are UTC milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Doubts {
    /// The last arrival within reach of a request to forget people that is no longer listed.
    pub forgotten_ms: Option<i64>,
    /// See [`Self::dropped_until_ms`]; `i64::MIN` if none was. Older builds drop every request with
    /// its order, and this field when they record that.
    #[serde(skip_serializing_if = "Option::is_none")]
    dropped_ms: Option<i64>,
    /// When the last of those requests ended, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dropped_end_ms: Option<i64>,
    /// All deletions of events that are no longer listed.
    pub deleted: Option<Deleted>,
    /// For each defined metric, those of them that left it as it was.
    pub stays: BTreeMap<String, Deleted>,
    /// Sorted periods in which other events had arrived than the stored arrival times say. They are
    /// kept in the default tenant, and concern all tenants.
    arrivals: Vec<Range<i64>>,
    /// For each member whose shards are far from the clock, the start of such a period.
    apart_since_ms: BTreeMap<u64, i64>,
}

/// Events of some days were deleted, the last of them by `ended_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deleted {
    pub days: Days,
    pub ended_ms: i64,
}

impl Deleted {
    /// Covers both, and the days between them.
    pub fn with(self, other: Option<Self>) -> Self {
        let Self { days, ended_ms } = other.unwrap_or(self);
        let (from_ms, to_ms) =
            (days.from_ms.min(self.days.from_ms), days.to_ms.max(self.days.to_ms));
        Self { days: Days { from_ms, to_ms }, ended_ms: ended_ms.max(self.ended_ms) }
    }
}

impl Doubts {
    pub fn of(state: &MetaState, tenant: &Tenant) -> Arc<Self> {
        let document = state.documents.get(tenant.as_str(), KIND, NAME);
        document.and_then(|document| document.parsed::<Self>()).unwrap_or_default()
    }

    /// The time by which all requests to forget people had begun whose people are no longer known.
    pub fn dropped_until_ms(&self) -> Option<i64> {
        self.dropped_ms.or(self.forgotten_ms).filter(|until_ms| *until_ms > i64::MIN)
    }

    /// Notes that a request is no longer listed, and whether its people are still known.
    pub fn add_forgotten(&mut self, reaches_ms: i64, is_kept: bool) {
        self.add_dropped(if is_kept { i64::MIN } else { reaches_ms });
        self.forgotten_ms = self.forgotten_ms.max(Some(reaches_ms));
    }

    /// Notes that the people of a request are no longer known.
    pub fn add_dropped(&mut self, began_ms: i64) {
        self.dropped_ms = self.dropped_until_ms().max(Some(began_ms));
    }

    /// Whether it is unknown which events had arrived by a time.
    pub fn about_arrivals(state: &MetaState, at_ms: i64) -> bool {
        Self::of(state, &Tenant::default()).arrivals.iter().any(|period| period.contains(&at_ms))
    }

    /// Adds a period for [`Self::about_arrivals`]. These must be the default tenant's doubts.
    pub fn add_arrivals(&mut self, period: Range<i64>) {
        if period.is_empty() || self.arrivals.contains(&period) {
            return;
        }
        self.arrivals.push(period);
        self.arrivals.sort_by_key(|period| period.start);
        if self.arrivals.len() > PERIODS_MAX {
            let (oldest, next) = (self.arrivals.remove(0), self.arrivals[0].clone());
            self.arrivals[0] = oldest.start..oldest.end.max(next.end);
        }
    }

    /// The command that changes a tenant's doubts. `None` if they stay as they are.
    pub fn changing(
        state: &MetaState,
        tenant: &Tenant,
        at_ms: i64,
        change: impl FnOnce(&mut Self),
    ) -> Option<MetaCommand> {
        let before = Self::of(state, tenant);
        let mut after = Self::clone(&before);
        change(&mut after);
        (after != *before && state.all_read(FORMAT_DOCUMENTS)).then(|| {
            MetaCommand::Document(DocumentChange {
                tenant: tenant.clone(),
                kind: KIND.to_owned(),
                name: NAME.to_owned(),
                from: version(state, tenant),
                body: Some(serde_json::json!(after).to_string().into()),
                by: None,
                at_ms,
            })
        })
    }
}

/// Changes a tenant's doubts. `change` is called again if another node was first.
///
/// # Errors
/// The metadata is full, or its group has no majority.
pub async fn update(
    router: &ShardRouter,
    tenant: &Tenant,
    change: impl Fn(&mut Doubts),
) -> Result<(), String> {
    let mut last = String::new();
    for _ in 0..ATTEMPTS_MAX {
        let (agreed, now_ms) = (router.agreed(), router.clock().wall_ms());
        let Some(command) = Doubts::changing(agreed.state(), tenant, now_ms, &change) else {
            return Ok(());
        };
        match Box::pin(router.decide(command)).await {
            Err(why) if why.contains(CONFLICT) => last = why,
            decided => return decided,
        }
        let from = version(agreed.state(), tenant);
        router.has_heard(|state| version(state, tenant) > from).await;
    }
    Err(last)
}

/// Calls [`note_clock`] regularly. Never returns.
pub(crate) async fn keep_noting_clock(router: &ShardRouter) {
    loop {
        if let Err(error) = note_clock(router).await {
            tracing::debug!(error, "cannot record yet whether shards are far from the clock");
        }
        tokio::time::sleep(Duration::from_millis(CLOCK_INTERVAL_MS)).await;
    }
}

/// Records when this node's shards get far from the clock, and when that is over, perhaps after
/// a restart. The clock of the time in between is not used: it may be years ahead.
///
/// # Errors
/// As [`update`].
pub async fn note_clock(router: &ShardRouter) -> Result<(), String> {
    let me = router.cluster().map_or(0, Cluster::me);
    let change = |doubts: &mut Doubts| {
        let (local, clock) = (router.local(), router.clock());
        if local.log_time_warning(&*clock).is_some() {
            let since_ms = local.guarded_ms(&*clock).saturating_sub_unsigned(CLOCK_INTERVAL_MS);
            doubts.apart_since_ms.entry(me).or_insert(since_ms);
        } else if let Some(since_ms) = doubts.apart_since_ms.remove(&me) {
            doubts.add_arrivals(since_ms..clock.wall_ms());
        }
    };
    update(router, &Tenant::default(), change).await
}

fn version(state: &MetaState, tenant: &Tenant) -> u64 {
    state.documents.get(tenant.as_str(), KIND, NAME).map_or(0, |document| document.newest.version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_periods_become_one() {
        let mut doubts = Doubts::default();
        (0..=PERIODS_MAX as i64).rev().for_each(|at| doubts.add_arrivals(10 * at..10 * at + 1));
        assert_eq!(doubts.arrivals.len(), PERIODS_MAX);
        assert_eq!(doubts.arrivals[..2], [0..11, 20..21]);
    }
}
