//! Reads and changes the documents that hold orders. Any node may change one, so every change names
//! the version that it was made from.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::audit::Author;
use tallymesh_cluster::meta::documents::{CONFLICT, Document, DocumentChange, REPLAYS};
use tallymesh_cluster::meta::metrics::uncounted::{Narrowing, joined};
use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_protocol::replay::Days;
use tallymesh_protocol::tenant::Tenant;

use super::room::{self, Stored};
use super::{ForgottenPerson, Order, Stage, erasures};
use crate::documents::doubts::{self, Deleted, Doubts};
use crate::replay::expired::Expired;

/// Maximum number of attempts at a change. Other nodes may change the document concurrently.
const ATTEMPTS_MAX: usize = 8;
/// Assumed maximum difference between the clocks of nodes, in milliseconds.
pub(crate) const SKEW_MS_MAX: i64 = 60_000;

/// Copies the order in a document, which takes far less time than parsing it.
fn order_in(document: &Document) -> Option<Order> {
    document.parsed::<Order>().map(Arc::unwrap_or_clone)
}

/// Reads an order and the version of its document. `None` if it is missing, or was written by
/// another build and cannot be parsed.
fn read(state: &MetaState, tenant: &str, metric: &str) -> Option<(u64, Order)> {
    let document = state.documents.get(tenant, REPLAYS, metric)?;
    Some((document.newest.version, order_in(document)?))
}

/// The latest order for a metric.
pub fn find(state: &MetaState, tenant: &Tenant, metric: &str) -> Option<Order> {
    read(state, tenant.as_str(), metric).map(|(_, order)| order)
}

/// All orders of a tenant.
pub fn all(state: &MetaState, tenant: &Tenant) -> Vec<Order> {
    state
        .documents
        .of(tenant.as_str(), REPLAYS)
        .filter_map(|(_, document)| order_in(document))
        .collect()
}

/// The last arrival within reach of a tenant's requests to forget people, UTC milliseconds. Every
/// query of raw events asks for it, so no order is copied.
pub fn last_forgotten_ms(state: &MetaState, tenant: &Tenant) -> Option<i64> {
    let documents = state.documents.of(tenant.as_str(), REPLAYS);
    let orders = documents.filter_map(|(_, document)| document.parsed::<Order>());
    let listed = orders.filter(|order| !order.people().is_empty()).map(|order| order.reaches_ms());
    listed.chain(Doubts::of(state, tenant).forgotten_ms).max()
}

pub(in crate::replay) fn everywhere(state: &MetaState) -> impl Iterator<Item = (Tenant, Order)> {
    with_versions(state).map(|(tenant, _, order)| (tenant, order))
}

pub(super) fn with_versions(state: &MetaState) -> impl Iterator<Item = (Tenant, u64, Order)> {
    state.documents.everywhere(REPLAYS).filter_map(|(tenant, _, document)| {
        let order = order_in(document)?;
        Some((tenant.clone(), document.newest.version, order))
    })
}

/// Unfinished orders, oldest first.
pub fn running(state: &MetaState) -> Vec<(Tenant, Order)> {
    let mut running: Vec<(Tenant, Order)> =
        everywhere(state).filter(|(_, order)| order.is_running()).collect();
    running.sort_by_key(|(_, order)| (order.began_ms, order.number));
    running
}

/// Like [`running`], but first catches up with every change that the cluster has committed.
///
/// # Errors
/// Fails if the metadata group has no majority.
pub async fn running_by_now(router: &ShardRouter) -> Result<Vec<(Tenant, Order)>, String> {
    router.catch_up().await?;
    Ok(running(router.agreed().state()))
}

/// Whether an order ended at most [`SKEW_MS_MAX`] before a time, or later.
fn has_ended_around(order: &Order, time_ms: i64) -> bool {
    order.failure.is_none() && order.ended_ms >= Some(time_ms.saturating_sub(SKEW_MS_MAX))
}

/// The numbers of orders that have ended, although [`resume`] could not tell by their time. It must
/// not repeat them: a shard remembers only its latest orders, and would delete events sent since.
pub fn ended_lately(state: &MetaState, now_ms: i64) -> Vec<u64> {
    let ended = everywhere(state).filter(|(_, order)| has_ended_around(order, now_ms));
    ended.map(|(_, order)| order.number).collect()
}

/// Restarts all orders that were unfinished when a backup began, in its restored metadata. The
/// shards were saved before the metadata, so an order may say that a shard is done although its
/// saved state is older. Shards that really are done know the order's number, and skip it. `ended`
/// is what [`ended_lately`] returned at that time.
///
/// # Errors
/// The metadata state refuses the change.
pub fn resume(
    state: &mut MetaState,
    began_ms: i64,
    ended: &[u64],
    at_ms: i64,
) -> Result<(), String> {
    let was_under_way = |order: &Order| {
        order.is_running() || (has_ended_around(order, began_ms) && !ended.contains(&order.number))
    };
    let orders = Vec::from_iter(with_versions(state).filter(|(.., order)| was_under_way(order)));
    for (tenant, version, mut order) in orders {
        order.reopen();
        order.shards.values_mut().for_each(|share| share.stage = Stage::Reading);
        state.apply(command(&tenant, version, &order.definition.name, Some(&order), at_ms)?)?;
    }
    Ok(())
}

/// Adds an order to a copy of the metadata, and returns the command that does so. It replaces no
/// other order, so its name may get a number.
///
/// # Errors
/// The metadata state refuses the change.
pub fn add_to(
    state: &mut MetaState,
    tenant: &Tenant,
    mut order: Order,
) -> Result<MetaCommand, String> {
    let (name, mut repeat) = (order.definition.name.clone(), 1);
    while state.documents.get(tenant.as_str(), REPLAYS, &order.definition.name).is_some() {
        repeat += 1;
        order.definition.name = format!("{name} ({repeat})");
    }
    let command = command(tenant, 0, &order.definition.name, Some(&order), order.began_ms)?;
    state.apply(command.clone()).map(|()| command)
}

/// Whether a new metric's windows are still incomplete.
pub fn is_incomplete(state: &MetaState, tenant: &Tenant, metric: &str) -> bool {
    // This runs for every query, so it avoids listing all orders.
    read(state, tenant.as_str(), metric)
        .is_some_and(|(_, order)| order.is_new && order.is_running())
}

pub(super) fn command(
    tenant: &Tenant,
    from: u64,
    metric: &str,
    order: Option<&Order>,
    at_ms: i64,
) -> Result<MetaCommand, String> {
    let body = order
        .map(serde_json::to_string)
        .transpose()
        .map_err(|error| error.to_string())?
        .map(Into::into);
    let (kind, name) = (REPLAYS.to_owned(), metric.to_owned());
    Ok(MetaCommand::Document(DocumentChange {
        tenant: tenant.clone(),
        kind,
        name,
        from,
        body,
        by: None,
        at_ms,
    }))
}

/// Publishes an order, which all nodes then carry out.
///
/// # Errors
/// The metric has an unfinished order, or the metadata group has no majority.
pub async fn begin(
    router: &ShardRouter,
    by: &Author,
    tenant: &Tenant,
    order: &Order,
) -> Result<(), String> {
    let (metric, known) = (
        &order.definition.name,
        read(router.agreed().state(), tenant.as_str(), &order.definition.name),
    );
    if known.as_ref().is_some_and(|(_, known)| known.is_running()) {
        let what = if order.back.is_some() { "that" } else { "windows of" };
        return Err(format!("{what} `{metric}` is under way already: wait until it is over"));
    }
    if order.back.is_some() {
        settle_failed(router, tenant).await?;
    }
    forget_oldest(router, (tenant, metric)).await?;
    let version = router
        .agreed()
        .state()
        .documents
        .get(tenant.as_str(), REPLAYS, metric)
        .map_or(0, |document| document.newest.version);
    // A request to forget people only replaces one for the same people, and reaches further.
    if order.people().is_empty() {
        remember(router, tenant, &[metric.as_str()]).await;
    }
    router.change(by, command(tenant, version, metric, Some(order), order.began_ms)?).await?;
    router
        .has_heard(|state| {
            read(state, tenant.as_str(), metric)
                .is_some_and(|(_, heard)| heard.number == order.number)
        })
        .await;
    Ok(())
}

/// The failed requests among the orders of a tenant, each with its people who are in no later one
/// that has ended. If that has failed too, it stands in for the earlier one.
pub(in crate::replay) fn people_left(orders: &[Order]) -> Vec<(&Order, Vec<ForgottenPerson>)> {
    let failed = || orders.iter().filter(|order| order.failure.is_some());
    if failed().next().is_none() {
        return Vec::new();
    }
    let mut last_began_ms: HashMap<_, _> =
        failed().flat_map(Order::people).map(|person| (*person, i64::MIN)).collect();
    for order in orders.iter().filter(|order| !order.is_running()) {
        // The repeat of a recovery only stands in for the requests that it repeats.
        for (person, began_ms) in order.people_until(order.began_ms) {
            last_began_ms.entry(person).and_modify(|last| *last = began_ms.max(*last));
        }
    }
    let left = |order: &Order| {
        let is_last = |person: &&ForgottenPerson| last_began_ms[*person] <= order.began_ms;
        order.people().iter().filter(is_last).copied().collect()
    };
    failed().map(|order| (order, left(order))).collect()
}

/// Takes people out of failed requests once they are in later ones that have ended, and removes a
/// request that has nobody left. This has to happen before those are replaced or dropped.
async fn settle_failed(router: &ShardRouter, tenant: &Tenant) -> Result<(), String> {
    let orders = all(router.agreed().state(), tenant);
    for (failed, left) in people_left(&orders) {
        let name = &failed.definition.name;
        let known = read(router.agreed().state(), tenant.as_str(), name);
        let Some((version, mut order)) = known.filter(|(_, order)| order == failed) else {
            continue;
        };
        let Some(back) = order.back.as_mut().filter(|back| back.people != left) else { continue };
        let mut is_left = back.people.iter().map(|person| left.contains(person));
        back.each_by_ms.retain(|_| is_left.next() == Some(true));
        back.people = left;
        let rest = Some(&order).filter(|order| !order.people().is_empty());
        let change = command(tenant, version, name, rest, router.clock().wall_ms())?;
        match router.decide(change).await {
            // A request that began at the same time may have done this first.
            Err(why) if !why.contains(CONFLICT) => return Err(why),
            _ => {}
        }
        let is_changed = |state: &MetaState| {
            read(state, tenant.as_str(), name).is_none_or(|(now, _)| now != version)
        };
        router.has_heard(is_changed).await;
    }
    Ok(())
}

/// Removes the oldest finished orders, so that there is always room for new ones. The document that
/// is about to be `replaced` stays, because this node might not hear of its removal in time.
async fn forget_oldest(router: &ShardRouter, replaced: (&Tenant, &str)) -> Result<(), String> {
    let mut surplus = room::surplus(router.agreed().state());
    surplus.retain(|order| (&order.tenant, order.name.as_str()) != replaced);
    let tenants = BTreeSet::from_iter(surplus.iter().map(|order| order.tenant.clone()));
    for tenant in tenants {
        settle_failed(router, &tenant).await?;
        let own = surplus.iter().filter(|order| order.tenant == tenant);
        let names = Vec::from_iter(own.map(|order| order.name.as_str()));
        remember(router, &tenant, &names).await;
    }
    for Stored { tenant, name, version, .. } in surplus {
        match router.decide(command(&tenant, version, &name, None, router.clock().wall_ms())?).await
        {
            // A new order may have taken its name.
            Err(why) if !why.contains(CONFLICT) => return Err(why),
            _ => {}
        }
    }
    Ok(())
}

/// Adds what finished orders have deleted to the tenant's [`erasures`] and [`Doubts`], before they
/// are replaced or removed. A failure stops nothing, because people must be forgotten in any case.
async fn remember(router: &ShardRouter, tenant: &Tenant, names: &[&str]) {
    let agreed = router.agreed();
    let orders = names.iter().filter_map(|name| find(agreed.state(), tenant, name));
    let kept = erasures::keep(router, agreed.state(), tenant, orders.collect()).await;
    if let Err(error) = &kept {
        tracing::warn!(%tenant, error, "cannot keep a request to forget people for repeating it");
    }
    let change = |doubts: &mut Doubts| {
        for order in names.iter().filter_map(|name| find(agreed.state(), tenant, name)) {
            let (Some(back), Some(ended_ms)) = (&order.back, order.ended_ms) else { continue };
            if !back.people.is_empty() {
                doubts.add_forgotten(order.reaches_ms(), kept.is_ok());
                continue;
            }
            for &days in &order.days {
                let deleted = Deleted { days, ended_ms };
                doubts.deleted = Some(deleted.with(doubts.deleted));
                for metric in &back.stays {
                    let all = deleted.with(doubts.stays.get(metric).copied());
                    doubts.stays.insert(metric.clone(), all);
                }
            }
            // This bounds their number. A removed metric is doubted anyway if it comes back.
            doubts.stays.retain(|metric, _| agreed.definitions_of(tenant).get(metric).is_some());
        }
    };
    if let Err(error) = doubts::update(router, tenant, change).await {
        tracing::warn!(%tenant, error, "cannot record earlier deletions: `as_of` will miss them");
    }
}

/// Maximum number of attempts to remove a running replay, whose progress reports conflict with the
/// removal.
const REMOVE_ATTEMPTS_MAX: u32 = 10;

/// Cancels an order, or removes a finished one. Returns `false` if there is none.
///
/// # Errors
/// Its windows are being swapped right now, or the metadata group has no majority.
pub async fn remove(
    router: &ShardRouter,
    by: &Author,
    tenant: &Tenant,
    metric: &str,
) -> Result<bool, String> {
    let is_swapping =
        |order: &Order| order.is_running() && order.has_all(router.shards(), Stage::Ready);
    let mut last = String::new();
    // Retry on conflict, because every progress report creates a new version of the document.
    for _ in 0..REMOVE_ATTEMPTS_MAX {
        if read(router.agreed().state(), tenant.as_str(), metric)
            .is_some_and(|(_, order)| is_swapping(&order))
        {
            // A swap only takes a moment.
            router
                .has_heard(|state| {
                    read(state, tenant.as_str(), metric)
                        .is_none_or(|(_, order)| !order.is_running())
                })
                .await;
        }
        let Some((version, order)) = read(router.agreed().state(), tenant.as_str(), metric) else {
            return Ok(false);
        };
        if is_swapping(&order) {
            return Err(format!(
                "the new windows of `{metric}` are replacing the old ones right now"
            ));
        }
        remember(router, tenant, &[metric]).await;
        match router
            .change(by, command(tenant, version, metric, None, router.clock().wall_ms())?)
            .await
        {
            Ok(_) => {
                router.has_heard(|state| read(state, tenant.as_str(), metric).is_none()).await;
                return Ok(true);
            }
            Err(why) if why.contains(CONFLICT) => last = why,
            Err(why) => return Err(why),
        }
    }
    Err(last)
}

/// Changes a running order. Does nothing if it has ended.
pub async fn update(
    router: &ShardRouter,
    tenant: &Tenant,
    of: &Order,
    change: impl Fn(&mut Order),
) {
    // The caller will report its progress again.
    if let Err(error) = update_as(router, None, tenant, of, change).await
        && !error.contains(CONFLICT)
    {
        tracing::warn!(%tenant, error, "cannot record the progress of a replay or deletion yet");
    }
}

/// Like [`update`], with the author of the change for the audit log.
///
/// # Errors
/// The metadata group has no majority.
pub async fn update_as(
    router: &ShardRouter,
    by: Option<&Author>,
    tenant: &Tenant,
    of: &Order,
    change: impl Fn(&mut Order),
) -> Result<(), String> {
    let metric = &of.definition.name;
    let mut last = String::new();
    for _ in 0..ATTEMPTS_MAX {
        let agreed = router.agreed();
        let now = read(agreed.state(), tenant.as_str(), metric)
            .filter(|(_, now)| now.number == of.number && now.is_running());
        let Some((version, mut now)) = now else { return Ok(()) };
        let before = now.clone();
        change(&mut now);
        if now == before {
            return Ok(());
        }
        // This comes first, because nobody returns to an order that has ended.
        if now.has_all(router.shards(), Stage::Done) {
            for of in now.metrics(tenant) {
                if of.is_defined {
                    note_replayed(router, tenant, of.metric, now.definitions_version, &now.days)
                        .await?;
                }
            }
        }
        let command = command(tenant, version, metric, Some(&now), router.clock().wall_ms())?;
        let decided = match by {
            Some(by) => router.change(by, command).await,
            None => router.decide(command).await,
        };
        let Err(why) = decided else { return Ok(()) };
        last = why;
        // Another node changed the document first. Wait for that change to reach this node.
        router
            .has_heard(|state| {
                read(state, tenant.as_str(), metric).is_none_or(|(newer, _)| newer > version)
            })
            .await;
    }
    Err(last)
}

/// Records that all shards have counted some days again, by this version of the definitions.
async fn note_replayed(
    router: &ShardRouter,
    tenant: &Tenant,
    metric: String,
    version: u64,
    days: &[Days],
) -> Result<(), String> {
    if router.agreed().state().uncounted.of(tenant, &metric).is_none() {
        return Ok(());
    }
    let starts = [i64::MIN].into_iter().chain(days.iter().map(|days| days.to_ms));
    let ends = days.iter().map(|days| days.from_ms).chain([i64::MAX]);
    let mut times = starts.zip(ends).map(|(from_ms, to_ms)| from_ms..to_ms).collect();
    if let Some(known) = router.definitions_of(tenant).get(&metric) {
        let expired = Box::pin(Expired::of(router, tenant, &known.definition)).await;
        times = joined(times, expired.map_err(|problem| problem.detail)?.unknown);
    }
    let to = Narrowing { tenant: tenant.clone(), metric, version, times, is_survey: false };
    router.decide(MetaCommand::NarrowUncounted(to)).await
}
