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
use tallymesh_cluster::meta::alerts::{AlertsChange, CHANNELS, Intent};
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

/// Tenant, name and version of a channel. With the version, a corrected channel is tried at once.
type ChannelKey = (Tenant, String, u64);

/// Next attempt and current pause for each failing channel.
#[derive(Default)]
struct Backoffs(HashMap<ChannelKey, (Instant, Duration)>);

impl Backoffs {
    fn is_due(&self, channel: &ChannelKey) -> bool {
        self.0.get(channel).is_none_or(|(until, _)| *until <= Instant::now())
    }

    /// Records the result of [`send_one`].
    fn note(&mut self, channel: ChannelKey, pause: Option<Option<Duration>>) {
        let (now, last) = (Instant::now(), self.0.remove(&channel));
        // Old entries belong to channels that have changed since.
        self.0.retain(|_, (until, _)| *until + CHANNEL_PAUSE_MAX > now);
        let Some(asked) = pause else { return };
        // The pause only grows if the channel does not request one itself.
        let factor = if asked.is_some() { 1 } else { 2 };
        let usual =
            last.map_or(CHANNEL_PAUSE, |(_, pause)| (pause * factor).min(CHANNEL_PAUSE_MAX));
        self.0.insert(channel, (now + asked.unwrap_or(usual).min(CHANNEL_PAUSE_MAX), usual));
    }
}

/// This process, as a sender of messages.
struct Sender {
    /// Identifies it in its claims on messages.
    id: u64,
    /// The latest unbroken series of failed attempts, in monotonic time.
    failing: Mutex<Option<Range<Duration>>>,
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
    let me = &Sender { id: app.ids.next() as u64, failing: Mutex::default() };
    let mut changes = app.router.agreed_changes();
    let (notifier, mut backoffs) = (OnceLock::new(), Backoffs::default());
    // Each channel has at most one message under way, and waits for no other channel.
    let (mut under_way, mut busy) = (FuturesUnordered::new(), HashSet::new());
    loop {
        let state = changes.borrow_and_update().clone();
        let is_busy = !state.alerts.outbox().is_empty();
        if is_busy
            && app.router.leads_metadata()
            && let Some(notifier) = notifier_of(&app, &notifier)
        {
            for (id, intent) in oldest_of_each_channel(state.alerts.outbox()) {
                let (tenant, name) = (intent.tenant.clone(), intent.channel.clone());
                let document = state.documents.get(tenant.as_str(), CHANNELS, &name);
                let version = document.map_or(0, |channel| channel.newest.version);
                let (app, channel) = (&*app, (tenant.clone(), name.clone(), version));
                if backoffs.is_due(&channel) && busy.insert((tenant, name)) {
                    under_way.push(async move {
                        (channel, send_one(app, notifier, me, &id, &intent).await)
                    });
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

/// Selects the oldest message of each channel. So messages arrive in order.
fn oldest_of_each_channel(outbox: &BTreeMap<String, Arc<Intent>>) -> Vec<(String, Arc<Intent>)> {
    let mut next: BTreeMap<(&Tenant, &str), (&String, &Arc<Intent>)> = BTreeMap::new();
    for (id, intent) in outbox {
        let first = next.entry((&intent.tenant, intent.channel.as_str())).or_insert((id, intent));
        if intent.at_ms < first.1.at_ms {
            *first = (id, intent);
        }
    }
    next.into_values().map(|(id, intent)| (id.clone(), intent.clone())).collect()
}

/// Sends one message. Returns `None` if the message is finished with, or `Some` if it must be
/// retried; the inner value is the pause before the retry, if a specific one is needed.
async fn send_one(
    app: &App,
    notifier: &Notifier,
    me: &Sender,
    id: &str,
    intent: &Intent,
) -> Option<Option<Duration>> {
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
        .is_some_and(|taken| taken.is_in_doubt);
    // Take the time before sending, because a correction of the channel after this moment may fix a
    // failure.
    let asked_ms = app.now_ms();
    let failure = match deliver(app, notifier, intent, is_in_doubt).await {
        Ok(()) => None,
        Err(DeliveryError::Retryable { after, why }) if !me.gives_up(app, intent) => {
            tracing::info!(
                tenant = %intent.tenant,
                channel = intent.channel,
                why,
                "cannot deliver an alert message; retrying"
            );
            // Records the error, which is shown with the incident. If this fails, the next attempt
            // records it.
            let _ = take(Some(why)).await;
            return Some(after);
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
    notifier
        .deliver(channel.completed(app.config.alerts.default_mail()).outgoing(&message, about))
        .await
}
