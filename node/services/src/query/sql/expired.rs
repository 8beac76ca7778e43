//! Finds out whether rows have expired, or were evicted, in the periods that a statement asks for.
//!
//! A cutoff alone does not show that, because there may never have been anything before it. So if a
//! period begins before a cutoff, day windows, which are kept longest, tell whether there was.
//! Where those may have expired as well, the cutoff decides, as in other queries.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use futures::future::join_all;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::query::events::ShardEventsQuery;
use tallymesh_protocol::retention::retention_of;
use tallymesh_protocol::sql::{Expired, Period};
use tallymesh_protocol::time::{DAY_MS, Grain, rfc3339};
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::held::TableOf;
use tokio::time::Instant;

use super::peers::PeerRequest;
use super::{Lease, Sql};
use crate::config::tables::TableName;
use crate::query::expired_days::telltale_days;

/// Stands for all names that never had a retention of their own. No name is empty.
const OTHERS: &str = "";
/// The first of this many parts of a period is not checked. Otherwise "the last 30 days" would be
/// incomplete under a retention of 30 days, because the cutoff advances while a statement runs.
const PARTS: i64 = 1_000;
/// Time for all checks of a statement, whose rows wait meanwhile.
const CHECK_TIME_MAX: Duration = Duration::from_secs(3);

/// By name, the time before which rows may be gone, UTC milliseconds.
type Cutoffs = BTreeMap<String, i64>;

impl Sql {
    /// The names that have, or once had, a retention of their own.
    pub(super) fn retention_exceptions(&self) -> BTreeSet<String> {
        let agreed = self.router.agreed();
        let current = agreed.own_retention().into_iter().flat_map(|own| own.metrics.keys());
        current.chain(agreed.state().own_whole.metrics()).cloned().collect()
    }

    /// The tables that lack rows of the periods that a statement has asked for.
    pub(super) async fn expired(&self, lease: &Lease) -> Vec<Expired> {
        let periods = lease.incomplete.lock().periods.clone();
        let (mut tables, until) = (Cutoffs::new(), Instant::now() + CHECK_TIME_MAX);
        for period in periods {
            if let Some(before_ms) = self.expired_before_ms(lease, &period, until).await {
                raise(&mut tables, period.table, before_ms);
            }
        }
        tables.into_iter().map(|(table, ms)| Expired { table, before: rfc3339(ms) }).collect()
    }

    async fn expired_before_ms(
        &self,
        lease: &Lease,
        period: &Period,
        until: Instant,
    ) -> Option<i64> {
        let of = TableName::new(&lease.tenant, &period.table)?.of;
        let mut names = period.exceptions.clone();
        names.push(OTHERS.to_owned());
        let cutoffs = match of {
            TableOf::Events => self.event_cutoffs(lease, &names, until).await,
            TableOf::Windows(grain) => self.window_cutoffs(lease, &names, grain),
        };
        let (from_ms, now_ms) = (period.times.start.max(0), self.router.clock().wall_ms());
        let start_ms = from_ms + (period.times.end.min(now_ms).max(from_ms) - from_ms) / PARTS;
        let exceptions = self.retention_exceptions();
        let of_days = self.window_cutoffs(lease, &names, Grain::Day);
        // Names with the same cutoffs are checked together.
        let mut groups: BTreeMap<(i64, Option<i64>), BTreeSet<String>> = BTreeMap::new();
        for (name, cutoff_ms) in cutoffs {
            if cutoff_ms > start_ms {
                let days_ms = of_days.get(&name).copied().filter(|days_ms| *days_ms > start_ms);
                groups.entry((cutoff_ms, days_ms)).or_default().insert(name);
            }
        }
        while let Some(((cutoff_ms, days_ms), members)) = groups.pop_last() {
            let group =
                Group { sql: self, lease, period, of, exceptions: &exceptions, members, until };
            // If the shards cannot tell, the cutoff decides.
            if group.lacks_rows(cutoff_ms, days_ms).await.unwrap_or(true) {
                return Some(cutoff_ms);
            }
        }
        None
    }

    fn window_cutoffs(&self, lease: &Lease, names: &[String], grain: Grain) -> Cutoffs {
        let (agreed, now_ms) = (self.router.agreed(), self.router.clock().wall_ms());
        let (state, tenant) = (agreed.state(), lease.tenant.as_str());
        let (own, whole) = (state.own_retention(), &state.own_whole);
        let cutoff = |name: &String| {
            let kept = retention_of(&own, whole, state.whole_since, &state.evicted, tenant, name);
            let kept_ms = own.of(tenant, name).of_grain(grain);
            let since_ms = kept_ms.map(|kept_ms| now_ms.saturating_sub_unsigned(kept_ms));
            Some((name.clone(), since_ms.max(kept.whole_since.of(grain))?))
        };
        names.iter().filter_map(cutoff).collect()
    }

    fn shard_holders(&self) -> BTreeSet<u64> {
        (0..self.router.shards()).filter_map(|shard| self.router.who_has(ShardId(shard))).collect()
    }

    /// When the first raw event was stored, according to the nodes that answer.
    async fn first_arrival_ms(&self, until: Instant) -> Option<i64> {
        let request = PeerRequest::FirstArrival;
        let asked: Vec<_> = self
            .shard_holders()
            .into_iter()
            .map(|member| self.ask_peer_for::<Option<i64>>(member, &request, until))
            .collect();
        let answers = join_all(asked).await;
        answers.into_iter().flatten().flatten().chain(self.local_first_arrival_ms()).min()
    }

    /// When the first raw event was stored in any replica on this node.
    pub(super) fn local_first_arrival_ms(&self) -> Option<i64> {
        let local = self.router.local();
        (0..self.router.shards())
            .filter_map(|shard| {
                local.glance(ShardId(shard), ShardState::first_arrival_ms).flatten()
            })
            .min()
    }

    /// Only shards know since when they have all raw events. Nodes that do not answer, such as
    /// those of an older version, are left out.
    async fn event_cutoffs(&self, lease: &Lease, names: &[String], until: Instant) -> Cutoffs {
        let request =
            PeerRequest::EventCutoffs { tenant: lease.tenant.to_string(), names: names.to_vec() };
        let asked: Vec<_> = self
            .shard_holders()
            .into_iter()
            .map(|member| self.ask_peer_for::<Cutoffs>(member, &request, until))
            .collect();
        let answers = join_all(asked).await;
        let mut all = self.local_event_cutoffs(lease.tenant.as_str(), names);
        for (name, cutoff_ms) in answers.into_iter().flatten().flatten() {
            raise(&mut all, name, cutoff_ms);
        }
        all
    }

    /// The latest cutoffs of raw events among the replicas on this node.
    pub(super) fn local_event_cutoffs(&self, tenant: &str, names: &[String]) -> Cutoffs {
        let cutoff = |name: &String| {
            let names = Some(BTreeSet::from([name.clone()]));
            let asked = ShardEventsQuery { names, ..ShardEventsQuery::all(tenant) };
            let each = (0..self.router.shards()).filter_map(|shard| {
                let local = self.router.local();
                local.glance(ShardId(shard), |state| state.raw_whole_since_ms(&asked)).flatten()
            });
            let latest_ms = each.max()?;
            Some((name.clone(), latest_ms))
        };
        names.iter().filter_map(cutoff).collect()
    }
}

/// The names in a period whose rows expire at the same time.
struct Group<'a> {
    sql: &'a Sql,
    lease: &'a Lease,
    period: &'a Period,
    of: TableOf,
    /// All names that [`OTHERS`] does not stand for.
    exceptions: &'a BTreeSet<String>,
    members: BTreeSet<String>,
    until: Instant,
}

impl Group<'_> {
    /// `days_ms` is the cutoff of day windows, if the period begins before that, too.
    async fn lacks_rows(&self, cutoff_ms: i64, days_ms: Option<i64>) -> Result<bool, Problem> {
        // Day windows prove nothing, unless they are known to reach back to the first event.
        if let Some(days_ms) = days_ms.filter(|_| self.has_names()) {
            let first_ms = self.sql.first_arrival_ms(self.until).await;
            if first_ms.map_or(self.of == TableOf::Events, |first_ms| first_ms < days_ms) {
                return Ok(true);
            }
        }
        let from_ms = Grain::Day.floor(self.period.times.start.max(0));
        if let Some(oldest) = days_ms.and_then(|days_ms| telltale_days(from_ms, days_ms))
            && self.events(Grain::Day, oldest.from_ms..oldest.to_ms).await? > 0
        {
            return Ok(true);
        }
        let days = from_ms..Grain::Day.ceil(self.period.times.end.min(cutoff_ms).max(0));
        if days.is_empty() || self.of == TableOf::Windows(Grain::Day) {
            return Ok(false);
        }
        // The last days usually settle it, which saves reading years of them.
        let split_ms = days.start.max(days.end - 2 * DAY_MS);
        Ok(self.lacks_rows_in(split_ms..days.end).await?
            || (days.start < split_ms && self.lacks_rows_in(days.start..split_ms).await?))
    }

    async fn lacks_rows_in(&self, days: Range<i64>) -> Result<bool, Problem> {
        // Days are read first, so that events which arrive meanwhile do not seem to be missing.
        let counted = self.events(Grain::Day, days.clone()).await?;
        match self.of {
            TableOf::Windows(grain) if counted > 0 => Ok(self.events(grain, days).await? < counted),
            _ => Ok(counted > 0),
        }
    }

    /// The number of events with these names in windows of a grain.
    async fn events(&self, grain: Grain, times: Range<i64>) -> Result<u64, Problem> {
        if !self.has_names() {
            return Ok(0);
        }
        let (names, negated) = self.names();
        let filter = (!names.is_empty()).then_some((names, negated));
        self.sql
            .events_in_windows(&self.lease.tenant, self.of, filter, grain, times, self.until)
            .await
    }

    /// Whether the statement reads any name of this group.
    fn has_names(&self) -> bool {
        let (names, negated) = self.names();
        negated || !names.is_empty()
    }

    /// Some names, and whether the group consists of all others instead.
    fn names(&self) -> (Vec<String>, bool) {
        let has_others = self.members.contains(OTHERS);
        let is_member = |name: &&String| {
            self.members.contains(*name) || (has_others && !self.exceptions.contains(*name))
        };
        match &self.period.names {
            Some(names) => (names.iter().filter(is_member).cloned().collect(), false),
            None if has_others => {
                (self.exceptions.difference(&self.members).cloned().collect(), true)
            }
            None => (self.members.iter().cloned().collect(), false),
        }
    }
}

fn raise(cutoffs: &mut Cutoffs, name: String, to_ms: i64) {
    let cutoff_ms = cutoffs.entry(name).or_insert(to_ms);
    *cutoff_ms = to_ms.max(*cutoff_ms);
}
