//! Looks for events that arrived while their people were being forgotten; see [`LateEvents`].

use std::collections::BTreeMap;

use futures::StreamExt;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::query::events::TextsRead;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::raw::{Looked, RawEvent};
use tallymesh_storage::windows::ScanStopped;
use tokio::runtime::Handle;

use super::Replays;
use crate::replay::order::{self, ForgottenPerson, LateEvents, Order, SKEW_MS_MAX};
use crate::replay::read::ReplayError;

impl Replays {
    /// Records which of these shards have late events. Returns `false` after a failure that may be
    /// temporary.
    pub(super) async fn seek_late_events(
        &self,
        tenant: &Tenant,
        order: &Order,
        due: &[ShardId],
    ) -> bool {
        let mut answers = BTreeMap::new();
        for shard in due {
            match self.may_have_late_events(tenant, order, *shard).await {
                Ok(has_some) => _ = answers.insert(shard.0, has_some),
                Err(error) => {
                    tracing::info!(%shard, %error, "cannot look for late events yet; retrying");
                }
            }
        }
        let (shards, now_ms) = (self.router.shards(), self.router.clock().wall_ms());
        let next_number = self.ids.next() as u64;
        let change = |order: &mut Order| {
            if let Some(LateEvents::Seeking(known)) = &mut order.late {
                known.extend(&answers);
                order.conclude(shards, now_ms, next_number);
            }
        };
        order::update(&self.router, tenant, order, change).await;
        answers.len() == due.len()
    }

    /// Reads only what has arrived since the request. An unreadable file counts as a find, because
    /// a pass knows how to wait for it.
    async fn may_have_late_events(
        &self,
        tenant: &Tenant,
        order: &Order,
        shard: ShardId,
    ) -> Result<bool, ReplayError> {
        let Some(identities) = self.router.agreed().identities(tenant) else { return Ok(false) };
        let _reading = self.history.reading();
        let all = self.look(shard, |state| state.raw_since(0)).await?;
        let mut events = all.without_older_than(order.began_ms.saturating_sub(SKEW_MS_MAX));
        events.left.retain(|kept| kept.file.tenant == tenant.as_str());
        let (tenant, has_sent) =
            (tenant.clone(), ForgottenPerson::matcher(order.people(), &[], identities));
        let (router, history) = (self.router.clone(), self.history.clone());
        let search = move || -> Result<(), ScanStopped> {
            let stop_at_theirs = |of: &str, raw: &RawEvent<'_>| {
                let is_theirs = of == tenant.as_str()
                    && has_sent(&raw.event, raw.received_ms)
                    && events.is_kept(of, raw);
                if is_theirs { Err(ScanStopped::Cancelled) } else { Ok(()) }
            };
            events.read(u64::MAX, &mut |key, raw| stop_at_theirs(key.tenant, raw))?;
            let texts = TextsRead { people: true, ..TextsRead::default() };
            let looked = Looked { texts, properties: Some(&[]), filters: &[] };
            let mut files = history.events_in_order(&router, events.left.clone());
            while let Some((_, opened)) = Handle::current().block_on(files.next()) {
                let file = opened.map_err(|_| ScanStopped::History)?;
                file.read_looked(&looked, i64::MIN..i64::MAX, &|_| true, &mut |raw| {
                    stop_at_theirs(tenant.as_str(), raw)
                })?;
            }
            Ok(())
        };
        let outcome = tokio::task::spawn_blocking(search).await;
        Ok(outcome.map_err(|error| ReplayError::Transient(error.to_string()))?.is_err())
    }
}
