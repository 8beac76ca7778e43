//! The state of alert rules, and notifications that wait to be sent. Every node has both, so that
//! any node can take over a rule or a notification when another one fails.
//!
//! `protocol/src/alert` evaluates the rules. The metadata only replaces the state of a rule with
//! the new one, provided the evaluation started from the current version. So two nodes that
//! evaluate the same rule open only one incident, and builds that evaluate differently still agree
//! on the result.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::tenant::Tenant;

use super::MetaState;

/// Maximum size of one rule's state, in bytes.
pub const STANDING_BYTES_MAX: usize = 64 << 10;
/// Maximum number of pending notifications per tenant. If new ones do not fit, the rule keeps its
/// old state and is evaluated again.
pub const WAITING_MAX: usize = 1_000;
/// Maximum number of delivery results kept per tenant.
pub const RESULTS_MAX: usize = 300;
/// Maximum number of characters kept from a channel's error response.
const ANSWER_CHARS_MAX: usize = 300;
/// Maximum size of a notification, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// How long a claim on a notification lasts, in milliseconds. After that the node that claimed it
/// is presumed dead, and another node may send it.
pub const TAKEN_MS: i64 = 15_000;

/// The state of alert rules and notifications. The maps are shared between copies of the metadata,
/// because most changes do not touch them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Alerts {
    standings: Arc<BTreeMap<Tenant, BTreeMap<String, Arc<Standing>>>>,
    /// Pending notifications, keyed by id.
    outbox: Arc<BTreeMap<String, Arc<Intent>>>,
    /// The result of the last notification, by tenant and channel.
    sent: Arc<BTreeMap<Tenant, BTreeMap<String, Sent>>>,
    /// Results of recent notifications, by tenant and id.
    #[serde(skip_serializing_if = "is_none")]
    results: Arc<BTreeMap<Tenant, BTreeMap<String, Sent>>>,
}

fn is_none(results: &Arc<BTreeMap<Tenant, BTreeMap<String, Sent>>>) -> bool {
    results.is_empty()
}

/// The state of a rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// Starts at 1 and grows by one with every change.
    pub version: u64,
    /// The version of the rule's text that was evaluated.
    pub rule_version: u64,
    /// The state as JSON, which the code that evaluates rules interprets.
    pub body: Arc<str>,
}

/// A notification to send.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    pub tenant: Tenant,
    pub channel: String,
    /// The notification as JSON, which the code that sends notifications interprets.
    pub body: Arc<str>,
    /// UTC milliseconds.
    pub at_ms: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken: Option<Claim>,
    /// Why the last attempt failed; it will be tried again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<String>,
}

/// A node's claim on a notification that it is sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// Identifies the claiming process: a random number that each process chooses at start.
    pub by: u64,
    pub at_ms: i64,
    /// Whether an earlier claim expired, in which case the notification may have been sent already.
    #[serde(default)]
    pub is_in_doubt: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sent {
    pub at_ms: i64,
    /// Why sending was abandoned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AlertsChange {
    /// Records the results of evaluations. An evaluation that started from an outdated version
    /// changes nothing.
    Judged(Vec<Judged>),
    /// Claims a notification. Refused while another node's claim lasts.
    Take {
        id: String,
        by: u64,
        at_ms: i64,
        /// Why the previous attempt failed. Older builds ignore this field.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        failed: Option<String>,
    },
    /// The notification was sent or abandoned.
    Done { id: String, at_ms: i64, failure: Option<String> },
}

/// The result of evaluating a rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Judged {
    pub tenant: Tenant,
    pub rule: String,
    /// The version that the evaluation started from; 0 where the rule had no state.
    pub from: u64,
    /// The version of the rule's text.
    pub rule_version: u64,
    /// The new state of the rule; `None` if the rule was deleted.
    pub body: Option<Arc<str>>,
    /// The notifications to send, keyed by id.
    pub messages: BTreeMap<String, Intent>,
}

impl Alerts {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn standing(&self, tenant: &str, rule: &str) -> Option<&Arc<Standing>> {
        self.standings.get(tenant)?.get(rule)
    }

    /// Returns the rule states of all tenants.
    pub fn standings(&self) -> impl Iterator<Item = (&Tenant, &String, &Arc<Standing>)> {
        self.standings.iter().flat_map(|(tenant, rules)| {
            rules.iter().map(move |(rule, standing)| (tenant, rule, standing))
        })
    }

    /// Notifications that wait to be sent, by id.
    pub fn outbox(&self) -> &BTreeMap<String, Arc<Intent>> {
        &self.outbox
    }

    /// Results of a tenant's recent notifications, by id.
    pub fn results(&self, tenant: &str) -> impl Iterator<Item = (&String, &Sent)> {
        self.results.get(tenant).into_iter().flatten()
    }

    /// The result of the last notification to a channel.
    pub fn sent(&self, tenant: &str, channel: &str) -> Option<&Sent> {
        self.sent.get(tenant)?.get(channel)
    }

    /// Drops all pending notifications, because the cluster that was backed up sends them itself.
    pub(super) fn forget_messages(&mut self) {
        self.outbox = Arc::default();
    }

    fn judged(&mut self, judged: Judged) {
        let Judged { tenant, rule, from, rule_version, body, messages } = judged;
        let now = self.standing(tenant.as_str(), &rule).map_or(0, |standing| standing.version);
        let waiting = self.outbox.values().filter(|intent| intent.tenant == tenant).count();
        let is_small = body.iter().all(|body| body.len() <= STANDING_BYTES_MAX)
            && messages.values().all(|message| message.body.len() <= MESSAGE_BYTES_MAX);
        if now != from
            || !is_small
            || (!messages.is_empty() && waiting + messages.len() > WAITING_MAX)
        {
            return;
        }
        let rules = Arc::make_mut(&mut self.standings).entry(tenant.clone()).or_default();
        match body {
            Some(body) => drop(
                rules.insert(rule, Arc::new(Standing { version: from + 1, rule_version, body })),
            ),
            None => drop(rules.remove(&rule)),
        }
        if !messages.is_empty() {
            Arc::make_mut(&mut self.outbox)
                .extend(messages.into_iter().map(|(id, intent)| (id, Arc::new(intent))));
        }
    }
}

impl MetaState {
    /// # Errors
    /// Returns why the change was refused.
    pub(super) fn change_alerts(&mut self, change: AlertsChange) -> Result<(), String> {
        match change {
            AlertsChange::Judged(all) => {
                let known = all
                    .into_iter()
                    .filter(|judged| self.tenants.contains_key(&judged.tenant))
                    .collect::<Vec<_>>();
                known.into_iter().for_each(|judged| self.alerts.judged(judged));
                Ok(())
            }
            AlertsChange::Take { id, by, at_ms, failed } => {
                let Some(intent) = self.alerts.outbox.get(&id) else {
                    return Err("this notification was sent already".to_owned());
                };
                let before = intent.taken;
                if before.is_some_and(|taken| taken.by != by && at_ms - taken.at_ms < TAKEN_MS) {
                    return Err("another node is sending this notification".to_owned());
                }
                let is_in_doubt = before.is_some_and(|taken| taken.is_in_doubt || taken.by != by);
                let failed = failed
                    .map(|why| why.chars().take(ANSWER_CHARS_MAX).collect())
                    .or_else(|| intent.failed.clone());
                let intent = Intent {
                    taken: Some(Claim { by, at_ms, is_in_doubt }),
                    failed,
                    ..Intent::clone(intent)
                };
                Arc::make_mut(&mut self.alerts.outbox).insert(id, Arc::new(intent));
                Ok(())
            }
            AlertsChange::Done { id, at_ms, failure } => {
                let Some(intent) = Arc::make_mut(&mut self.alerts.outbox).remove(&id) else {
                    return Ok(());
                };
                let failure: Option<String> =
                    failure.map(|why| why.chars().take(ANSWER_CHARS_MAX).collect());
                let results = Arc::make_mut(&mut self.alerts.results)
                    .entry(intent.tenant.clone())
                    .or_default();
                results.insert(id, Sent { at_ms, failure: failure.clone() });
                if results.len() > RESULTS_MAX
                    && let Some(oldest) =
                        results.iter().min_by_key(|(_, sent)| sent.at_ms).map(|(id, _)| id.clone())
                {
                    results.remove(&oldest);
                }
                let of_tenant =
                    Arc::make_mut(&mut self.alerts.sent).entry(intent.tenant.clone()).or_default();
                of_tenant.insert(intent.channel.clone(), Sent { at_ms, failure });
                // Results of deleted channels are dropped.
                let channels = self
                    .documents
                    .of(intent.tenant.as_str(), CHANNELS)
                    .map(|(name, _)| name.to_owned());
                let channels: std::collections::BTreeSet<String> = channels.collect();
                of_tenant.retain(|channel, _| channels.contains(channel));
                Ok(())
            }
        }
    }
}

/// The document kind for notification channels. These documents contain secrets, so only the
/// sending code reads them.
pub const CHANNELS: &str = "channels";

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::super::MetaCommand;
    use super::super::documents::DocumentChange;
    use super::super::tenants::TenantRecord;
    use super::*;

    fn state() -> MetaState {
        let mut state = MetaState {
            tenants: [(Tenant::default(), TenantRecord::new(&mut StdRng::seed_from_u64(2)))].into(),
            ..MetaState::default()
        };
        let (tenant, kind, name) = (Tenant::default(), CHANNELS.to_owned(), "ops".to_owned());
        let channel = DocumentChange {
            tenant,
            kind,
            name,
            from: 0,
            body: Some("{}".into()),
            by: None,
            at_ms: 1,
        };
        state.apply(MetaCommand::Document(channel)).expect("a channel");
        state
    }

    fn judged(from: u64, body: Option<&str>, messages: &[&str]) -> AlertsChange {
        let intent = |body: &&str| {
            let intent = Intent {
                tenant: Tenant::default(),
                channel: "ops".to_owned(),
                body: (*body).into(),
                at_ms: 5,
                taken: None,
                failed: None,
            };
            ((*body).to_owned(), intent)
        };
        let messages = messages.iter().map(intent).collect();
        AlertsChange::Judged(vec![Judged {
            tenant: Tenant::default(),
            rule: "r".to_owned(),
            from,
            rule_version: 1,
            body: body.map(Into::into),
            messages,
        }])
    }

    fn change(state: &mut MetaState, change: AlertsChange) -> Result<(), String> {
        state.apply(MetaCommand::Alerts(change))
    }

    fn stands(state: &MetaState) -> Option<(u64, String)> {
        state
            .alerts
            .standing("default", "r")
            .map(|standing| (standing.version, standing.body.to_string()))
    }

    #[test]
    fn only_one_of_two_concurrent_evaluations_counts() {
        let mut state = state();
        change(&mut state, judged(0, Some("firing"), &["a"])).expect("applied");
        change(&mut state, judged(0, Some("firing, too"), &["b"])).expect("no harm");
        assert_eq!(
            (stands(&state), state.alerts.outbox().len()),
            (Some((1, "firing".to_owned())), 1)
        );
        let saved = serde_json::to_string(&state).expect("JSON");
        assert_eq!(serde_json::from_str::<MetaState>(&saved).expect("reads"), state);
        change(&mut state, judged(1, None, &[])).expect("applied");
        assert_eq!(stands(&state), None);
    }

    #[test]
    fn expired_claim_on_a_notification_passes_to_another_node() {
        let mut state = state();
        change(&mut state, judged(0, Some("firing"), &["a"])).expect("applied");
        let take = |by, at_ms| AlertsChange::Take {
            id: "a".to_owned(),
            by,
            at_ms,
            failed: (by == 2).then(|| "busy".to_owned()),
        };
        let doubt =
            |state: &MetaState| state.alerts.outbox()["a"].taken.expect("taken").is_in_doubt;
        change(&mut state, take(1, 10)).expect("free");
        change(&mut state, take(1, 20)).expect("it tries again");
        assert!(change(&mut state, take(2, 20 + TAKEN_MS - 1)).is_err() && !doubt(&state));
        change(&mut state, take(2, 20 + TAKEN_MS)).expect("the first is gone");
        assert!(
            doubt(&state) && state.alerts.outbox()["a"].failed.as_deref() == Some("busy"),
            "it may have been sent"
        );
        let done =
            AlertsChange::Done { id: "a".to_owned(), at_ms: 99, failure: Some("gone".to_owned()) };
        change(&mut state, done.clone()).expect("done");
        change(&mut state, done).expect("the same again");
        assert!(state.alerts.outbox().is_empty() && change(&mut state, take(1, 100)).is_err());
        assert_eq!(
            state.alerts.sent("default", "ops").and_then(|sent| sent.failure.clone()).as_deref(),
            Some("gone")
        );
        let results: Vec<_> =
            state.alerts.results("default").map(|(id, sent)| (id.as_str(), sent.at_ms)).collect();
        assert_eq!(results, [("a", 99)]);
        let older = r#"{"take": {"id": "a", "by": 1, "at_ms": 5}}"#;
        assert!(
            serde_json::from_str::<AlertsChange>(older).is_ok(),
            "as builds before this one wrote it"
        );
    }

    #[test]
    fn evaluation_beyond_the_limits_leaves_the_rule_as_it_was() {
        let mut state = state();
        let names: Vec<String> = (0..WAITING_MAX).map(|number| number.to_string()).collect();
        change(
            &mut state,
            judged(0, Some("firing"), &names.iter().map(String::as_str).collect::<Vec<_>>()),
        )
        .expect("applied");
        change(&mut state, judged(1, Some("over"), &["more"])).expect("no room");
        assert_eq!(stands(&state), Some((1, "firing".to_owned())));
        change(&mut state, judged(1, Some(&"x".repeat(STANDING_BYTES_MAX + 1)), &[]))
            .expect("too long");
        assert_eq!(stands(&state).map(|(version, _)| version), Some(1));
    }
}
