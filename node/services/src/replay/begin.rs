//! Prepares a replay: determines its days, checks that they can be recomputed, and defines the
//! metric if necessary.

use std::collections::BTreeSet;

use tallymesh_actors::ShardRouter;
use tallymesh_protocol::definition::MetricDefinition;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::request::{MetricQuery, QueryParams};
use tallymesh_protocol::replay::Days;
use tallymesh_protocol::time::{DAY_MS, Grain};

use super::days::{DaySurvey, first_day_ms, survey};
use super::order::{self, Order};
use super::uncounted;
use crate::node::ids::IdGenerator;
use crate::request::caller::Caller;

pub fn bad(field: &str, detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail).field(field)
}

/// The whole days that overlap the range from `from` to `to`.
///
/// # Errors
/// 422 for an invalid time. Without `from`, also if a shard does not answer.
pub async fn days_of(
    router: &ShardRouter,
    caller: &Caller,
    metric: &str,
    from: Option<String>,
    to: Option<String>,
) -> Result<Days, Problem> {
    let now_ms = router.clock().wall_ms();
    let latest = Days::latest(now_ms);
    let Some(from) = from else {
        if to.is_some() {
            return Err(bad("to", "`to` needs a `from`"));
        }
        return Ok(Days { from_ms: first_day_ms(router, &caller.tenant, latest).await?, ..latest });
    };
    let has_end = to.is_some();
    let pairs =
        [("metric", metric.to_owned()), ("from", from)].into_iter().chain(to.map(|to| ("to", to)));
    let query = MetricQuery::parse(&QueryParams::from_pairs(pairs)?)?;
    let range = query.period.at(now_ms, &query.zone)?;
    let to_ms = if has_end {
        Grain::Day.floor(range.to_ms.saturating_sub(1)) + DAY_MS
    } else {
        latest.to_ms
    };
    Ok(Days { from_ms: Grain::Day.floor(range.from_ms), to_ms })
}

/// Determines which days can be recomputed for a definition.
///
/// # Errors
/// 422 with the reason, if no day can be recomputed.
pub async fn plan(
    router: &ShardRouter,
    caller: &Caller,
    definition: &MetricDefinition,
    days: Days,
) -> Result<DaySurvey, Problem> {
    if !router.agreed().settings().keeps_raw() {
        return Err(bad(
            "metric",
            "a replay reads raw events, and none are kept: set `retention.raw`",
        ));
    }
    if !router.knows_replays() {
        let detail = "some nodes of the cluster are of an older version, which cannot do this: \
                      upgrade them first";
        return Err(Problem::new(ErrorCode::ShardUnavailable, detail));
    }
    if definition.uses_profiles() {
        let detail = format!(
            "`{}` uses profiles, and stored events do not have the profiles of that time",
            definition.name
        );
        return Err(bad("metric", detail));
    }
    let names: BTreeSet<String> = definition.event.iter().cloned().collect();
    survey(router, &caller.tenant, &names, &[&definition.name], days).await
}

/// Creates the order, which all nodes then carry out.
///
/// # Errors
/// 422 if another replay of the metric is running.
pub async fn start(
    router: &ShardRouter,
    ids: &IdGenerator,
    caller: &Caller,
    definition: MetricDefinition,
    is_new: bool,
    looked: DaySurvey,
) -> Result<Order, Problem> {
    let DaySurvey { whole, left_out, events } = looked;
    let order = Order {
        number: ids.next() as u64,
        definitions_version: router.definitions_of(&caller.tenant).version(),
        definition,
        is_new,
        days: whole,
        left_out,
        events,
        began_ms: router.clock().wall_ms(),
        ended_ms: None,
        failure: None,
        shards: Default::default(),
        back: None,
        waits: None,
        partial_passes: [].into(),
        lost_files: Vec::new(),
        earlier: None,
        repeats_ms: None,
        is_repeated: false,
        late: None,
        overflow: [].into(),
    };
    order::begin(router, &caller.author(), &caller.tenant, &order)
        .await
        .map_err(|why| bad("metric", why))?;
    Ok(order)
}

pub fn no_complete_day(looked: &DaySurvey) -> Problem {
    let why = looked.left_out.first().map_or("there are no events", |left| left.why.as_str());
    bad("from", format!("no day in this range can be replayed: {why}"))
}

/// Defines a metric unless it exists, and recomputes its past.
///
/// # Errors
/// 422 if another metric has that name, or nothing of its past can be recomputed.
pub async fn define_with_past(
    router: &ShardRouter,
    ids: &IdGenerator,
    caller: &Caller,
    definition: &MetricDefinition,
) -> Result<Order, Problem> {
    let set = router.definitions_of(&caller.tenant);
    let mut definitions: Vec<MetricDefinition> =
        set.iter().map(|known| known.definition.clone()).collect();
    let known = definitions.iter().find(|known| known.name == definition.name).cloned();
    if known.as_ref().is_some_and(|known| !known.counts_like(definition)) {
        return Err(bad(
            "as",
            format!("there is another metric `{}`: choose a different name", definition.name),
        ));
    }
    let is_new = known.is_none();
    let definition = known.unwrap_or_else(|| definition.clone());
    let days = days_of(router, caller, &definition.name, None, None).await?;
    let looked = plan(router, caller, &definition, days).await?;
    if looked.whole.is_empty() {
        return Err(no_complete_day(&looked));
    }
    if is_new {
        definitions.push(definition.clone());
        let defined =
            router.define(&caller.author(), &caller.tenant, set.version(), definitions).await;
        defined.map_err(|problem| problem.field("as"))?;
    }
    let started = start(router, ids, caller, definition, is_new, looked).await;
    uncounted::survey_briefly(router).await;
    started
}
