//! Sends alert messages. The node records that it is about to send a message, and afterwards
//! records the result. If the node fails in between, another one sends the message again under the
//! same id, by which most channels recognize the duplicate.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tallymesh_cluster::meta::MetaCommand;
use tallymesh_cluster::meta::alerts::{AlertsChange, CHANNELS, Intent, TAKEN_MS, WAITING_MAX};
use tallymesh_protocol::alert::Message;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_supervision::Context;
use tokio::time::Instant;

use super::channel::{About, Channel, DeliveryError, Notifier};
use crate::App;
use crate::limits::{
    CHANNEL_GIVE_UP_AFTER_MS, CHANNEL_PAUSE, CHANNEL_PAUSE_MAX, CHANNEL_TRY_TIME_MIN,
};

/// How often to check for due messages.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long a shutdown waits for messages under way. The others are sent again, as after a crash.
const LAST_MESSAGES_TIME_MAX: Duration = Duration::from_secs(2);
/// How often the claim on a message is renewed while a slow channel works on it.
const RENEW_EVERY: Duration = Duration::from_millis(TAKEN_MS as u64 / 3);
/// The longest pause between attempts for recipients who were put off.
const PUT_OFF_PAUSE_MAX: Duration = Duration::from_secs(60);
/// With this many messages of a tenant waiting, failing channels lose their oldest ones. A full
/// outbox would keep all of the tenant's rules from firing.
const CROWDED_FROM: usize = WAITING_MAX / 4 * 3;

/// Tenant, name and version of a channel. With the version, a corrected channel is tried at once.
type ChannelKey = (Tenant, String, u64);

/// The pause of each failing channel.
#[derive(Default)]
struct Backoffs(HashMap<ChannelKey, Backoff>);

struct Backoff {
    since: Instant,
    pause: Duration,
    /// Whether the channel has asked for this pause.
    is_asked: bool,
    /// What the pause would be otherwise.
    usual: Duration,
}

impl Backoffs {
    /// Only attempts make room, so a crowded channel only gets the pauses that it asks for.
    fn is_due(&self, channel: &ChannelKey, is_crowded: bool) -> bool {
        self.0.get(channel).is_none_or(|Backoff { since, pause, is_asked, .. }| {
            since.elapsed() >= if is_crowded && !is_asked { CHANNEL_PAUSE } else { *pause }
        })
    }

    /// Records the result of [`send_one`].
    fn note(&mut self, channel: ChannelKey, pause: Option<Option<Duration>>) {
        let last = self.0.remove(&channel);
        // Old entries belong to channels that have changed since.
        self.0.retain(|_, old| old.since.elapsed() < old.pause + CHANNEL_PAUSE_MAX);
        let Some(asked) = pause else { return };
        // The pause only grows if the channel does not request one itself.
        let factor = if asked.is_some() { 1 } else { 2 };
        let usual = last.map_or(CHANNEL_PAUSE, |last| (last.usual * factor).min(CHANNEL_PAUSE_MAX));
        let pause = asked.unwrap_or(usual).clamp(CHANNEL_PAUSE, CHANNEL_PAUSE_MAX);
        let (since, is_asked) = (Instant::now(), asked.is_some());
        self.0.insert(channel, Backoff { since, pause, is_asked, usual });
    }
}

/// This process, as a sender of messages.
struct Sender {
    /// Identifies it in its claims on messages.
    id: u64,
    /// The latest unbroken series of failed attempts, in monotonic time.
    failing: Mutex<Option<Range<Duration>>>,
    /// The failed attempts at each message that still waits, by id.
    attempts: Mutex<HashMap<String, Attempts>>,
}

#[derive(Clone, Copy, Default)]
struct Attempts {
    failed: u32,
    /// Whether one of them got no answer.
    may_have_arrived: bool,
    /// When to try again for the recipients who were put off. Nothing else waits for them.
    put_off_until: Option<Instant>,
}

impl Attempts {
    fn note(&mut self, error: &DeliveryError, now: Instant) {
        let pause = CHANNEL_PAUSE.saturating_mul(2_u32.saturating_pow(self.failed));
        let is_in_part = matches!(error, DeliveryError::InPart(_));
        self.put_off_until = is_in_part.then(|| now + pause.min(PUT_OFF_PAUSE_MAX));
        self.failed += 1;
        self.may_have_arrived |= matches!(error, DeliveryError::Unanswered(_));
    }
}

/// A message that is about to be tried.
struct Turn {
    id: String,
    intent: Arc<Intent>,
    /// See [`Queue::is_crowded`].
    is_crowded: bool,
    /// Whether it is known that a later message of its rule waits.
    is_followed: bool,
}

impl Turn {
    /// Returns why a failed attempt that began at `began_ms` was the last one, unless the message
    /// may be tried again.
    fn final_failure(&self, error: &DeliveryError, began_ms: i64) -> Option<String> {
        let is_old = began_ms - self.intent.at_ms >= CHANNEL_TRY_TIME_MIN.as_millis() as i64;
        match error {
            DeliveryError::Permanent(why) => Some(why.clone()),
            DeliveryError::InPart(why) if self.is_followed || self.is_crowded => Some(why.clone()),
            // A channel that names a pause is only busy, and gets time to catch up.
            _ if self.is_crowded && (error.pause().is_none() || is_old) => {
                Some(format!("too many messages were waiting, and {}", error.why()))
            }
            _ => None,
        }
    }
}

/// The messages that wait for one channel, oldest first.
#[derive(Default)]
struct Queue<'a> {
    messages: Vec<(&'a String, &'a Arc<Intent>)>,
    /// Whether the tenant's outbox is nearly full, and this channel has at least its share of it.
    is_crowded: bool,
}

impl Queue<'_> {
    /// The message to try next. Those of one rule stay in order, but one that the channel keeps
    /// failing on does not hold up other rules.
    fn next(&self, attempts: &HashMap<String, Attempts>) -> Option<Turn> {
        let of = |id: &String| attempts.get(id).copied().unwrap_or_default();
        let (mut next, mut is_followed) = (self.messages.first()?, false);
        if !self.is_crowded && of(next.0).failed > 0 {
            // The oldest message of each rule, and whether it is followed.
            let (mut places, mut oldest) = (HashMap::new(), Vec::new());
            for message in &self.messages {
                let rule = serde_json::from_str::<Message>(&message.1.body).ok().map(|it| it.rule);
                let place = *places.entry(rule).or_insert(oldest.len());
                match oldest.get_mut(place) {
                    None => oldest.push((message, false)),
                    Some((_, is_followed)) => *is_followed = true,
                }
            }
            let is_due = |id| of(id).put_off_until.is_none_or(|until| until <= Instant::now());
            oldest.retain(|((id, _), is_followed)| *is_followed || is_due(id));
            (next, is_followed) = oldest.into_iter().min_by_key(|((id, _), _)| of(id).failed)?;
        }
        let (id, intent) = (next.0.clone(), next.1.clone());
        Some(Turn { id, intent, is_crowded: self.is_crowded, is_followed })
    }
}

impl Sender {
    /// Records a failed attempt, and decides whether it was the last one for its message.
    fn gives_up(&self, app: &App, intent: &Intent) -> bool {
        let (now, mut failing) = (app.monotonic(), self.failing.lock());
        let goes_on = |series: &Range<Duration>| now <= series.end + 2 * CHANNEL_PAUSE_MAX;
        let since = failing.take().filter(goes_on).map_or(now, |series| series.start);
        *failing = Some(since..now);
        app.now_ms() - intent.at_ms >= CHANNEL_GIVE_UP_AFTER_MS
            && now >= since + CHANNEL_TRY_TIME_MIN
    }
}

pub async fn run(app: Arc<App>, mut context: Context) {
    let me = &Sender {
        id: app.ids.next() as u64,
        failing: Mutex::default(),
        attempts: Mutex::default(),
    };
    let mut changes = app.router.agreed_changes();
    let (notifier, mut backoffs) = (OnceLock::new(), Backoffs::default());
    // Each channel has at most one message under way, and waits for no other channel.
    let (mut under_way, mut busy) = (FuturesUnordered::new(), HashSet::new());
    loop {
        let state = changes.borrow_and_update().clone();
        let is_busy = !state.alerts.outbox().is_empty();
        me.attempts.lock().retain(|id, _| state.alerts.outbox().contains_key(id));
        if is_busy
            && app.router.leads_metadata()
            && let Some(notifier) = notifier_of(&app, &notifier)
        {
            for ((tenant, name), queue) in queues(state.alerts.outbox()) {
                let document = state.documents.get(tenant.as_str(), CHANNELS, name);
                let version = document.map_or(0, |channel| channel.newest.version);
                let (app, channel) = (&*app, (tenant.clone(), name.to_owned(), version));
                let key = (tenant.clone(), name.to_owned());
                if backoffs.is_due(&channel, queue.is_crowded)
                    && !busy.contains(&key)
                    && let Some(turn) = queue.next(&me.attempts.lock())
                {
                    busy.insert(key);
                    under_way
                        .push(async move { (channel, send_one(app, notifier, me, &turn).await) });
                }
            }
        }
        let news = async {
            if changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let pause = if is_busy { LOOK_EVERY } else { Duration::MAX };
        let next = async {
            tokio::select! {
                biased;
                Some(sent) = under_way.next() => Some(sent),
                _ = tokio::time::timeout(pause, news) => None,
            }
        };
        let Some(sent) = context.wait(next).await else {
            let _ = tokio::time::timeout(LAST_MESSAGES_TIME_MAX, under_way.count()).await;
            return;
        };
        if let Some(((tenant, name, version), pause)) = sent {
            busy.remove(&(tenant.clone(), name.clone()));
            backoffs.note((tenant, name, version), pause);
        }
    }
}

/// Creates the notifier when it is first needed, because that reads the system's certificates.
fn notifier_of<'a>(app: &App, made: &'a OnceLock<Notifier>) -> Option<&'a Notifier> {
    made.get().or_else(|| {
        let notifier = Notifier::of(&app.config.alerts).inspect_err(|why| {
            tracing::error!(error = why, "this node cannot send alert messages");
        });
        notifier.ok().map(|notifier| made.get_or_init(|| notifier))
    })
}

/// Sorts the waiting messages by tenant and channel.
fn queues(outbox: &BTreeMap<String, Arc<Intent>>) -> BTreeMap<(&Tenant, &str), Queue<'_>> {
    let mut queues: BTreeMap<(&Tenant, &str), Queue<'_>> = BTreeMap::new();
    for (id, intent) in outbox {
        queues.entry((&intent.tenant, &intent.channel)).or_default().messages.push((id, intent));
    }
    let mut totals: BTreeMap<&Tenant, (usize, usize)> = BTreeMap::new();
    for ((tenant, _), queue) in &queues {
        let (channels, messages) = totals.entry(tenant).or_default();
        (*channels, *messages) = (*channels + 1, *messages + queue.messages.len());
    }
    for ((tenant, _), queue) in &mut queues {
        let (channels, messages) = totals[tenant];
        queue.messages.sort_by_key(|(_, intent)| intent.at_ms);
        queue.is_crowded = messages >= CROWDED_FROM && queue.messages.len() * channels >= messages;
    }
    queues
}

/// Sends one message. Returns `None` if the channel is ready for another, or `Some` if it needs a
/// pause; the inner value is its length, if a specific one is needed.
async fn send_one(
    app: &App,
    notifier: &Notifier,
    me: &Sender,
    turn: &Turn,
) -> Option<Option<Duration>> {
    let Turn { id, intent, .. } = turn;
    let decide = |change: AlertsChange| app.router.decide(MetaCommand::Alerts(change));
    let take = |failed: Option<String>| {
        decide(AlertsChange::Take { id: id.to_owned(), by: me.id, at_ms: app.now_ms(), failed })
    };
    if take(None).await.is_err() {
        // Another node is sending it, or the metadata group has no majority.
        return Some(Some(LOOK_EVERY));
    }
    let is_in_doubt = app
        .router
        .agreed()
        .state()
        .alerts
        .outbox()
        .get(id)
        .and_then(|intent| intent.taken)
        .is_some_and(|taken| taken.is_in_doubt)
        || me.attempts.lock().get(id).is_some_and(|attempts| attempts.may_have_arrived);
    // Take the time before sending, because a correction of the channel after this moment may fix a
    // failure.
    let asked_ms = app.now_ms();
    let renew = async {
        loop {
            tokio::time::sleep(RENEW_EVERY).await;
            let _ = take(None).await;
        }
    };
    let delivered = tokio::select! {
        delivered = deliver(app, notifier, intent, is_in_doubt) => delivered,
        never = renew => never,
    };
    let failure = match delivered {
        Ok(()) => None,
        Err(error) if let Some(why) = turn.final_failure(&error, asked_ms) => Some(why),
        Err(error) if !me.gives_up(app, intent) => {
            let why = error.why();
            tracing::info!(
                tenant = %intent.tenant,
                channel = intent.channel,
                why,
                "cannot deliver an alert message; retrying"
            );
            me.attempts.lock().entry(id.to_owned()).or_default().note(&error, Instant::now());
            // Records the error, which is shown with the incident. If this fails, the next attempt
            // records it.
            let _ = take(Some(why.to_owned())).await;
            return (!matches!(error, DeliveryError::InPart(_))).then(|| error.pause());
        }
        Err(failure) => Some(failure.why().to_owned()),
    };
    if let Some(why) = &failure {
        tracing::warn!(
            tenant = %intent.tenant,
            channel = intent.channel,
            error = why,
            "cannot deliver an alert message; giving up"
        );
    }
    let done = decide(AlertsChange::Done { id: id.to_owned(), at_ms: asked_ms, failure }).await;
    // If the result was not stored, the message is sent again under the same id.
    if done.is_ok() { None } else { Some(Some(LOOK_EVERY)) }
}

async fn deliver(
    app: &App,
    notifier: &Notifier,
    intent: &Intent,
    is_in_doubt: bool,
) -> Result<(), DeliveryError> {
    let agreed = app.router.agreed();
    let document = agreed.state().documents.get(intent.tenant.as_str(), CHANNELS, &intent.channel);
    let document = document.ok_or_else(|| {
        DeliveryError::Permanent(format!("there is no channel `{}` any more", intent.channel))
    })?;
    let unreadable = |what: &str| {
        DeliveryError::Permanent(format!(
            "this node does not understand the {what}: a newer version wrote it"
        ))
    };
    let channel: Channel =
        serde_json::from_str(&document.newest.body).map_err(|_| unreadable("channel"))?;
    let message: Message = serde_json::from_str(&intent.body).map_err(|_| unreadable("message"))?;
    let about = About {
        channel: &intent.channel,
        pages: &app.config.alerts.url,
        now_ms: app.now_ms(),
        is_in_doubt,
    };
    let channel = channel.completed(app.config.alerts.default_mail(), &intent.tenant);
    notifier.deliver(channel.outgoing(&message, about)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_channels_that_fill_a_nearly_full_outbox_are_crowded() {
        let crowded = |waiting: &[(&str, &str, usize)]| {
            let mut outbox = BTreeMap::new();
            for (tenant, channel, count) in waiting {
                let (tenant, channel) = (Tenant::new(tenant), (*channel).to_owned());
                let (body, taken, failed) = ("{}".into(), None, None);
                let intent = Arc::new(Intent { tenant, channel, body, at_ms: 0, taken, failed });
                let first = outbox.len();
                outbox.extend((first..first + count).map(|id| (id.to_string(), intent.clone())));
            }
            let crowded = queues(&outbox).into_iter().filter(|(_, queue)| queue.is_crowded);
            Vec::from_iter(crowded.map(|((_, channel), _)| channel.to_owned()))
        };
        assert_eq!(crowded(&[("a", "dead", CROWDED_FROM), ("a", "pager", 9)]), ["dead"]);
        assert!(crowded(&[("a", "dead", CROWDED_FROM - 1), ("b", "pager", 9)]).is_empty());
    }

    fn refused(after: Option<Duration>) -> DeliveryError {
        DeliveryError::Retryable { why: "503".to_owned(), after }
    }

    #[test]
    fn a_crowded_channel_loses_a_failed_message_unless_it_is_only_busy() {
        let is_final = |error: DeliveryError, [is_crowded, is_followed]: [bool; 2], age_ms| {
            let (tenant, channel, body) = (Tenant::default(), "a".to_owned(), "{}".into());
            let intent = Intent { tenant, channel, body, at_ms: 0, taken: None, failed: None };
            let turn = Turn { id: String::new(), intent: intent.into(), is_crowded, is_followed };
            turn.final_failure(&error, age_ms).is_some()
        };
        let (alone, crowded, followed) = ([false, false], [true, false], [false, true]);
        let old_ms = CHANNEL_TRY_TIME_MIN.as_millis() as i64;
        assert!(!is_final(refused(None), followed, old_ms) && is_final(refused(None), crowded, 0));
        let busy = || refused(Some(CHANNEL_PAUSE));
        assert!(!is_final(busy(), crowded, old_ms - 1) && is_final(busy(), crowded, old_ms));
        let in_part = || DeliveryError::InPart(String::new());
        assert!(!is_final(in_part(), alone, 0) && is_final(in_part(), followed, 0));
        assert!(is_final(DeliveryError::Permanent(String::new()), alone, 0));
    }

    #[test]
    fn only_an_unanswered_attempt_makes_a_message_a_possible_repeat() {
        let mut attempts = Attempts::default();
        let errors = [refused(None), DeliveryError::Unanswered(String::new()), refused(None)];
        let repeats = errors.map(|error| {
            attempts.note(&error, Instant::now());
            attempts.may_have_arrived
        });
        assert_eq!(repeats, [false, true, true]);
    }

    #[test]
    fn a_channel_that_asks_for_no_pause_gets_the_shortest() {
        let (mut backoffs, channel) = (Backoffs::default(), (Tenant::default(), "a".to_owned(), 1));
        backoffs.note(channel.clone(), Some(Some(Duration::ZERO)));
        assert_eq!(backoffs.0[&channel].pause, CHANNEL_PAUSE);
    }
}
