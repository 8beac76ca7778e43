//! Evaluates alert rules, each on one node. A minute is evaluated `windows.lateness` after it
//! ended, by the clock rather than the watermark, which late events could hold back. The outcome of
//! each rule is stored as soon as it is known.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use futures::StreamExt;
use tallymesh_cluster::meta::alerts::{AlertsChange, Intent, Judged, STANDING_BYTES_MAX};
use tallymesh_cluster::meta::documents::Document;
use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_protocol::alert::{Kind, Message, Rule, Standing, Terms, Unjudged, Watch};
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::log_format::FORMAT_DOCUMENTS;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{DAY_MS, Grain, MINUTE_MS};
use tallymesh_supervision::Context;
use tokio::sync::watch;
use tokio::time::Instant;

use super::delivery::Delivery;
use super::read::{Minutes, minutes_per_read, read};
use super::{RULES, delivery, describe_query, fleet, history, rule, silences, standing, unusual};
use crate::App;
use crate::limits::{ALERT_RULES_AT_ONCE, ALERT_RULES_PROPOSED, ALERT_TIMEOUT};
use crate::query::Run;
use crate::request::caller::Caller;

/// How far back a new rule is evaluated, so that recent incidents are listed.
const PAST_MS: i64 = DAY_MS;
/// Maximum period to catch up on after an outage.
const MISSED_MS: i64 = 15 * MINUTE_MS;
/// Longest wait for the events that producers held back while the node was down. The minutes of
/// the wait are caught up on afterwards.
const BACKLOG_MS_MAX: i64 = 5 * MINUTE_MS;

/// The last evaluation of each rule, by tenant and rule name: the rule's version, and the end of
/// the last minute evaluated.
type JudgedUntil = HashMap<(Tenant, String), (u64, i64)>;

/// Which rules to evaluate in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Selection {
    All,
    /// Rules that changed since they were last evaluated.
    Changed,
}

/// Evaluating a rule about people may take half a minute, so such rules are evaluated separately
/// from rules about counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RuleKind {
    Counts,
    People,
}

impl RuleKind {
    /// Searches the JSON for a field that only rules about people have, instead of parsing every
    /// rule.
    fn of(document: &Document) -> Self {
        if document.newest.body.contains("\"funnel\":") { Self::People } else { Self::Counts }
    }
}

pub async fn run(app: Arc<App>, mut context: Context) {
    context
        .wait(async {
            tokio::join!(
                judge_periodically(&app, RuleKind::Counts),
                judge_periodically(&app, RuleKind::People)
            )
        })
        .await;
}

/// Evaluates rules of one kind until the node stops.
async fn judge_periodically(app: &App, about: RuleKind) {
    let every = app.config.alerts.every.duration();
    let mut changes = app.router.agreed_changes();
    let mut done = JudgedUntil::new();
    let (mut streaks, started_ms) = (fleet::Streaks::new(), app.now_ms());
    let mut which = Selection::All;
    let mut next = Instant::now() + every;
    loop {
        judge_due(app, (about, which), &mut done, &mut streaks, started_ms).await;
        which = wait(app, about, &mut changes, next).await;
        if which == Selection::All {
            next = Instant::now() + every;
        }
    }
}

/// Waits for the next round, or until a rule for this node is created or changed.
async fn wait(
    app: &App,
    about: RuleKind,
    changes: &mut watch::Receiver<Arc<MetaState>>,
    next: Instant,
) -> Selection {
    loop {
        tokio::select! {
            () = tokio::time::sleep_until(next) => return Selection::All,
            Ok(()) = changes.changed() => {
                let state = changes.borrow_and_update().clone();
                if assigned_rules(app, &state, (about, Selection::Changed)).next().is_some() {
                    return Selection::Changed;
                }
            }
        }
    }
}

fn assigned_rules<'a>(
    app: &'a App,
    state: &'a MetaState,
    (about, which): (RuleKind, Selection),
) -> impl Iterator<Item = (&'a Tenant, &'a str, &'a Arc<Document>)> {
    let is_due = move |tenant: &Tenant, name: &str, document: &Document| {
        let judged = state
            .alerts
            .standing(tenant.as_str(), name)
            .map_or(0, |standing| standing.rule_version);
        RuleKind::of(document) == about
            && (which == Selection::All || judged != document.newest.version)
    };
    let rules = state.documents.everywhere(RULES);
    let is_mine = move |tenant: &Tenant, name: &str, document: &Document| {
        // Every node evaluates the conditions that concern itself.
        app.router.is_on_duty(&format!("{tenant}/{name}"))
            || (which == Selection::All && document.newest.body.contains("\"fleet\":"))
    };
    rules.filter(move |(tenant, name, document)| {
        is_due(tenant, name, document) && is_mine(tenant, name, document)
    })
}

async fn judge_due(
    app: &App,
    (about, which): (RuleKind, Selection),
    done: &mut JudgedUntil,
    streaks: &mut fleet::Streaks,
    started_ms: i64,
) {
    app.router.await_current_metadata().await;
    let agreed = app.router.agreed();
    let state = agreed.state();
    if !state.all_read(FORMAT_DOCUMENTS) {
        // Nodes running older versions would not be able to read the outcome.
        return;
    }
    let (mut work, mut of_nodes) = (Vec::new(), Vec::new());
    // A streak ends when this node stops watching: the rule has changed, or is another node's.
    let earlier = if which == Selection::All { std::mem::take(streaks) } else { HashMap::new() };
    for (tenant, name, document) in assigned_rules(app, state, (about, which)) {
        let key = (tenant.clone(), name.to_owned());
        let about_nodes =
            rule(document).ok().and_then(|rule| Some((rule.fleet_terms().ok()??, rule)));
        if let Some((terms, rule)) = about_nodes {
            if fleet::is_responsible(app, terms.fact, &format!("{tenant}/{name}")) {
                let (from, before) = standing(state, tenant.as_str(), name);
                let mut after = before.clone();
                let key = (key, document.newest.version);
                let streak =
                    fleet::judge(app, state, &terms, &mut after, earlier.get(&key).copied());
                streaks.insert(key, streak);
                of_nodes.extend(conclude(
                    state,
                    (tenant, name),
                    document,
                    (from, &before),
                    after,
                    Some(&rule),
                    app.now_ms(),
                ));
            }
            continue;
        }
        let known = done.get(&key).filter(|(version, _)| *version == document.newest.version);
        work.push(judge(
            app,
            state,
            (tenant, name),
            document,
            known.map(|(_, judged_ms)| *judged_ms),
            started_ms,
        ));
    }
    if (about, which) == (RuleKind::Counts, Selection::All) {
        of_nodes.extend(removed(app, state));
    }
    if !write_down(app, &of_nodes).await {
        return;
    }
    let mut judged = futures::stream::iter(work)
        .buffer_unordered(ALERT_RULES_AT_ONCE)
        .ready_chunks(ALERT_RULES_PROPOSED);
    while let Some(some) = judged.next().await {
        let news: Vec<Judged> = some.iter().filter_map(|outcome| outcome.news.clone()).collect();
        if !write_down(app, &news).await {
            return;
        }
        let agreed = app.router.agreed();
        // An outcome that was not stored must be judged again; otherwise nobody would learn of it.
        let is_known = |outcome: &Outcome| {
            outcome.news.as_ref().is_none_or(|news| is_written(agreed.state(), news))
        };
        done.extend(
            some.into_iter().filter(is_known).map(|outcome| (outcome.key, outcome.reached)),
        );
    }
    done.retain(|(tenant, name), _| state.documents.get(tenant.as_str(), RULES, name).is_some());
}

/// Stores outcomes. Returns whether the cluster committed the command. An individual outcome may
/// still have been rejected because of a concurrent change; see [`is_written`].
async fn write_down(app: &App, news: &[Judged]) -> bool {
    for some in news.chunks(ALERT_RULES_PROPOSED) {
        if let Err(why) =
            app.router.decide(MetaCommand::Alerts(AlertsChange::Judged(some.to_vec()))).await
        {
            tracing::warn!(
                error = why,
                "cannot store the states of alert rules; evaluating them again"
            );
            return false;
        }
    }
    true
}

/// Whether an outcome was stored. A concurrent search for causes may have changed the record first,
/// or the outbox may be full.
fn is_written(state: &MetaState, news: &Judged) -> bool {
    let known = state.alerts.standing(news.tenant.as_str(), &news.rule);
    known.is_some_and(|known| {
        known.version == news.from + 1 && news.body.as_ref() == Some(&known.body)
    })
}

/// The outcome of evaluating a rule.
struct Outcome {
    key: (Tenant, String),
    /// The rule's version, and the time up to which it was evaluated.
    reached: (u64, i64),
    /// The change to store; `None` if nothing changed.
    news: Option<Judged>,
}

/// Ignores how far a rule was evaluated while the clock was ahead. No minute before that time would
/// be evaluated any more.
fn unless_ahead(judged_ms: i64, now_ms: i64) -> Option<i64> {
    (judged_ms <= now_ms.saturating_add(MINUTE_MS)).then_some(judged_ms)
}

async fn judge(
    app: &App,
    state: &MetaState,
    (tenant, name): (&Tenant, &str),
    document: &Document,
    known_ms: Option<i64>,
    started_ms: i64,
) -> Outcome {
    let now_ms = app.now_ms();
    let (from, mut before) = standing(state, tenant.as_str(), name);
    if state
        .alerts
        .standing(tenant.as_str(), name)
        .is_some_and(|known| known.rule_version != document.newest.version)
    {
        // These belong to the previous version of the rule.
        (before.limit, before.unjudged) = (None, None);
    }
    let lateness_ms = state
        .settings
        .as_ref()
        .map_or(0, |settings| i64::try_from(settings.lateness_ms).unwrap_or(i64::MAX));
    let understood = rule(document)
        .and_then(|rule| rule.terms().map(|terms| (rule, terms)).map_err(|problem| problem.detail));
    let followed = understood.as_ref().ok().and_then(|(_, terms)| terms.followed.as_ref());
    let closed_ms = Grain::Minute.floor(now_ms.saturating_sub(lateness_ms));
    let closed_ms = followed.map_or(closed_ms, |followed| followed.judged_from(closed_ms));
    let known_ms = known_ms.and_then(|known_ms| unless_ahead(known_ms, now_ms));
    let judged_ms = unless_ahead(before.judged_ms, now_ms).max(known_ms).unwrap_or(closed_ms);
    let since_ms = if judged_ms == 0 {
        closed_ms - PAST_MS
    } else {
        judged_ms.max(closed_ms - MISSED_MS).min(closed_ms)
    };
    let mut after = before.clone();
    let mut reached_ms = judged_ms;
    // A rule that follows people through steps has to read all their events, so it is only
    // evaluated when a new period is complete.
    let is_done = followed.is_some()
        && before.unjudged.is_none()
        && known_ms.is_some_and(|known_ms| known_ms >= closed_ms);
    // Events could not arrive while the node was down. They get their time before they are missed.
    let awaits_backlog = (1..Grain::Minute.floor(started_ms.saturating_sub(lateness_ms)))
        .contains(&judged_ms)
        && (0..lateness_ms.min(BACKLOG_MS_MAX)).contains(&(now_ms - started_ms));
    let rule = match understood {
        Err(why) => {
            after.cannot_be_judged(now_ms, &why);
            None
        }
        Ok((rule, terms)) if is_done || (awaits_backlog && terms.is_about_less()) => Some(rule),
        Ok((rule, terms)) => {
            match judge_range(
                app,
                tenant,
                (&rule, &terms),
                before.clone(),
                (since_ms, closed_ms),
                now_ms,
            )
            .await
            {
                Ok(judged) => (after, reached_ms) = (judged, closed_ms),
                Err(why) => {
                    after.cannot_be_judged(now_ms, &why);
                    after.begins_unknown(&rule, now_ms);
                }
            }
            Some(rule)
        }
    };
    let news =
        conclude(state, (tenant, name), document, (from, &before), after, rule.as_ref(), now_ms);
    Outcome {
        key: (tenant.clone(), name.to_owned()),
        reached: (document.newest.version, reached_ms),
        news,
    }
}

/// Builds the change to store, with the messages to send. `None` if nothing changed.
fn conclude(
    state: &MetaState,
    (tenant, name): (&Tenant, &str),
    document: &Document,
    (from, before): (u64, &Standing),
    mut after: Standing,
    rule: Option<&Rule>,
    now_ms: i64,
) -> Option<Judged> {
    let mut messages = BTreeMap::new();
    if let Some(rule) = rule {
        after.forget_told(|incident, channel| {
            delivery::is_untold(state, tenant.as_str(), incident, channel)
        });
        let silences = silences(state, tenant.as_str());
        let told = after.tell(rule, now_ms, |group| {
            silences.iter().any(|(_, silence)| silence.covers(name, group, now_ms))
        });
        // The outbox sends by time, and the end of one incident must not overtake the next.
        for ((kind, incident), at_ms) in told.into_iter().zip(now_ms..) {
            let message = Message::new(
                kind,
                (tenant.as_str(), name),
                rule,
                |affected| rule.says(affected),
                incident,
                at_ms,
            );
            // Reminders would pile up for a channel that is down.
            let is_needed = |(_, intent): &(String, Intent)| {
                let last =
                    || delivery::of(state, tenant.as_str(), &message.incident.id, &intent.channel);
                kind != Kind::Again || !matches!(last(), Some(Delivery::Waiting { .. }))
            };
            messages.extend(intents(tenant, &message).into_iter().filter(is_needed));
        }
    }
    after.forget_the_oldest();
    let rule_version = document.newest.version;
    let is_new = state
        .alerts
        .standing(tenant.as_str(), name)
        .is_none_or(|known| known.rule_version != rule_version);
    (is_new || after.differs(before))
        .then(|| judged(tenant, name, (from, rule_version), Some(&after), messages))
}

/// Evaluates the rule for each minute of a range. The current minute is included if a count already
/// exceeds its limit.
///
/// # Errors
/// The metrics cannot be read. The text is for users.
async fn judge_range(
    app: &App,
    tenant: &Tenant,
    (rule, terms): (&Rule, &Terms),
    before: Standing,
    (since_ms, to_ms): (i64, i64),
    now_ms: i64,
) -> Result<Standing, String> {
    let (rule, terms, caller) = (rule.clone(), terms.clone(), Caller::node(tenant.clone()));
    let judging =
        app.queries.start(&caller, describe_query(&terms), ALERT_TIMEOUT, move |run| async move {
            let (is_new, mut standing) = (before.judged_ms == 0, before.clone());
            standing.ends_unknown(to_ms);
            let young = before.unjudged.clone().filter(|unjudged| unjudged.is_young);
            let terms =
                unusual::with_known_limit(&run, terms, &mut standing.limit, to_ms, now_ms).await?;
            let watch = Watch::resume(&terms, standing);
            let mut watch = if is_new { watch.from_first_event() } else { watch };
            let warm_up_ms = i64::from(terms.warm_up_minutes()) * MINUTE_MS;
            let mut from_ms = since_ms - warm_up_ms;
            loop {
                let end_ms = (from_ms + minutes_per_read(&terms) * MINUTE_MS).min(to_ms);
                let open = if terms.can_only_rise() && end_ms == to_ms {
                    (Grain::Minute.ceil(now_ms) - to_ms) / MINUTE_MS
                } else {
                    0
                };
                let minutes = Minutes {
                    from_ms,
                    count: ((end_ms - from_ms) / MINUTE_MS + open) as usize,
                    open: open as usize,
                    step_ms: MINUTE_MS,
                };
                let found = read(&run, &terms, minutes, now_ms).await?;
                watch.pass(&found.batch, since_ms, |_, _, _| {});
                if end_ms >= to_ms {
                    if let Some(problem) = found.expired {
                        return Err(problem);
                    }
                    if watch.is_young && watch.waits_for.is_none() {
                        watch.standing.unjudged =
                            Some(insufficient_history(&run, &terms, young, to_ms, now_ms).await?);
                    }
                    return Ok::<_, Problem>(watch.finish(&rule, &before, now_ms));
                }
                from_ms = end_ms;
            }
        });
    let judged: Result<Standing, Problem> = judging.await;
    judged.map_err(|problem| problem.detail)
}

/// Explains that a rule has too little history, and when it will have enough. Reuses `known` while
/// it is still valid.
async fn insufficient_history(
    run: &Run,
    terms: &Terms,
    known: Option<Unjudged>,
    to_ms: i64,
    now_ms: i64,
) -> Result<Unjudged, Problem> {
    let why = format!("it needs {} of history to compare with", terms.history());
    let known = known.filter(|known| known.why == why);
    if let Some(known) =
        known.as_ref().filter(|known| known.until_ms.is_some_and(|until_ms| until_ms > now_ms))
    {
        return Ok(known.clone());
    }
    let until_ms = history::judged_from(run, terms, to_ms, now_ms).await?;
    Ok(Unjudged {
        since_ms: known.map_or(now_ms, |known| known.since_ms),
        why,
        is_young: true,
        is_uncounted: false,
        until_ms,
    })
}

/// One message for each channel to notify.
fn intents(tenant: &Tenant, message: &Message) -> BTreeMap<String, Intent> {
    let to = message.incident.told.iter().flat_map(|told| told.to.iter());
    let intent = |channel: &String| {
        let intent = Intent {
            tenant: tenant.clone(),
            channel: channel.clone(),
            body: serde_json::to_string(&message.for_channel(channel)).unwrap_or_default().into(),
            at_ms: message.at_ms,
            taken: None,
            failed: None,
        };
        (message.id(channel), intent)
    };
    to.map(intent).collect()
}

fn judged(
    tenant: &Tenant,
    rule: &str,
    (from, rule_version): (u64, u64),
    standing: Option<&Standing>,
    messages: BTreeMap<String, Intent>,
) -> Judged {
    let body = standing.and_then(|standing| standing.written(STANDING_BYTES_MAX)).map(Into::into);
    Judged { tenant: tenant.clone(), rule: rule.to_owned(), from, rule_version, body, messages }
}

/// Closes the incidents of removed rules, and notifies their channels.
fn removed(app: &App, state: &MetaState) -> Vec<Judged> {
    let is_gone =
        |tenant: &Tenant, name: &str| state.documents.get(tenant.as_str(), RULES, name).is_none();
    let gone = state.alerts.standings().filter(|(tenant, name, _)| {
        is_gone(tenant, name) && app.router.is_on_duty(&format!("{tenant}/{name}"))
    });
    let close = |(tenant, name, _): (&Tenant, &String, _)| {
        let (from, mut standing) = standing(state, tenant.as_str(), name);
        let now_ms = app.now_ms();
        standing.close(now_ms);
        let rule = Rule { description: "The rule was removed.".to_owned(), ..Rule::default() };
        let told = standing.tell(&rule, now_ms, |_| false).into_iter();
        let messages = told.flat_map(|(kind, incident)| {
            intents(
                tenant,
                &Message::new(
                    kind,
                    (tenant.as_str(), name),
                    &rule,
                    |_| String::new(),
                    incident,
                    now_ms,
                ),
            )
        });
        judged(tenant, name, (from, 0), None, messages.collect())
    };
    gone.map(close).collect()
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;
    use tallymesh_cluster::meta::tenants::TenantRecord;

    use super::*;

    #[test]
    fn an_outcome_that_lost_to_a_concurrent_change_is_not_written() {
        let tenants =
            [(Tenant::default(), TenantRecord::new(&mut StdRng::seed_from_u64(2)))].into();
        let mut state = MetaState { tenants, ..MetaState::default() };
        let written = [
            (0, "firing"),
            (0, "firing, too"),
            (1, "firing, with its cause"),
            (1, "over"),
            (2, "over"),
        ]
        .map(|(from, body)| {
            let (tenant, rule, messages) = (Tenant::default(), "r".to_owned(), BTreeMap::new());
            let news =
                Judged { tenant, rule, from, rule_version: 1, body: Some(body.into()), messages };
            state
                .apply(MetaCommand::Alerts(AlertsChange::Judged(vec![news.clone()])))
                .expect("no harm");
            is_written(&state, &news)
        });
        assert_eq!(written, [true, false, true, false, true]);
    }
}
