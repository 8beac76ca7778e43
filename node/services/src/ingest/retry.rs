//! Ingests dead letters again. Those that are accepted now are removed from the store; the others
//! stay unchanged.
//!
//! An event keeps its own id or the one generated on arrival, and its arrival time if it has no
//! timestamp. So a retry that is interrupted and repeated counts each event once.

use std::collections::BTreeMap;

use serde::Serialize;
use tallymesh_cluster::services::dead_letters::{LETTER_IDS_MAX, LetterRequest};
use tallymesh_protocol::encode::{BatchEncoder, GeneratedIds};
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::event::parse::{parse_event, readable};
use tallymesh_protocol::event::{Event, RejectCode, Rejection};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::dead_letters::DeadLetter;
use utoipa::ToSchema;

use super::dead_letters::fleet::{Failure, Keeper};
use super::rules::Rules;
use super::{Ingest, acquire_permit, ensure_decided};
use crate::limits::{REJECTIONS_SHOWN_MAX, RETRY_PAGE};
use crate::request::caller::{Caller, Scope};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selection {
    All,
    Ids(Vec<String>),
    /// Events with this name.
    Event(String),
}

/// The result of retrying dead letters.
#[derive(Debug, Default, Serialize, ToSchema)]
pub struct Retried {
    /// Number of dead letters that were processed.
    pub retried: u64,
    /// Number of newly counted events.
    pub accepted: u64,
    /// Number of events that were already counted.
    pub duplicates: u64,
    /// Number of events that were rejected again.
    pub still_rejected: u64,
    /// Number of events that cannot be retried because they were truncated when stored.
    pub not_retryable: u64,
    /// Why events were rejected again, for up to the first 1,000.
    pub rejected: Vec<RefusedAgain>,
    /// Nodes that did not answer or failed, so that dead letters remain there. Omitted if none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub unreached: Vec<String>,
}

/// An event that was rejected again.
#[derive(Debug, Serialize, ToSchema)]
pub struct RefusedAgain {
    /// Id of the dead letter.
    pub id: String,
    #[serde(flatten)]
    pub rejection: Rejection,
}

impl Ingest {
    /// Ingests the selected dead letters again, whichever node keeps them.
    ///
    /// # Errors
    /// The retry fails. Some events may already have been counted and removed; another retry
    /// continues with the rest.
    pub async fn retry(&self, caller: &Caller, selection: Selection) -> Result<Retried, Problem> {
        caller.may(Scope::Ingest)?;
        let tenant = &caller.tenant;
        let mut done = Retried::default();
        let keepers = Keeper::all(&self.shared.router);
        let mut named = BTreeMap::<&Keeper, Vec<u64>>::new();
        if let Selection::Ids(ids) = &selection {
            for id in ids {
                let (keeper, number) = Keeper::of_id(&keepers, id)?;
                named.entry(keeper).or_default().push(number);
            }
        }
        for keeper in &keepers {
            let ids = named.remove(keeper).unwrap_or_default();
            match self.retry_at(tenant, keeper, &selection, &ids, &mut done).await {
                Ok(()) => {}
                // One node must not keep the letters of the others from being retried.
                Err(Failure::Unreached) => done.unreached.push(keeper.name.clone()),
                Err(Failure::Here(problem)) => return Err(*problem),
            }
        }
        Ok(done)
    }

    /// Retries the letters of one node. `ids` are its part of [`Selection::Ids`].
    async fn retry_at(
        &self,
        tenant: &Tenant,
        keeper: &Keeper,
        selection: &Selection,
        ids: &[u64],
        done: &mut Retried,
    ) -> Result<(), Failure> {
        let router = &self.shared.router;
        if let Selection::Ids(_) = selection {
            for ids in ids.chunks(LETTER_IDS_MAX) {
                let page =
                    keeper.ask(router, tenant, LetterRequest::Get { ids: ids.to_vec() }).await?;
                self.retry_page(tenant, keeper, page.letters, true, done).await?;
            }
            return Ok(());
        }
        let mut before = None;
        loop {
            let asked = LetterRequest::List { before, limit: RETRY_PAGE };
            let mut page = keeper.ask(router, tenant, asked).await?.letters;
            let Some(oldest) = page.last() else { return Ok(()) };
            before = Some(oldest.id);
            if let Selection::Event(name) = selection {
                page.retain(|dead| is_of(dead, name));
            }
            self.retry_page(tenant, keeper, page, false, done).await?;
        }
    }

    /// Ingests one page of dead letters again. `are_named` is set if the caller selected these
    /// events by id.
    async fn retry_page(
        &self,
        tenant: &Tenant,
        keeper: &Keeper,
        page: Vec<DeadLetter>,
        are_named: bool,
        done: &mut Retried,
    ) -> Result<(), Failure> {
        let shared = &self.shared;
        shared.space.admit()?;
        let bytes = page.iter().map(|l| l.letter.raw.len() + size_of::<DeadLetter>()).sum();
        let _room = acquire_permit(&shared.admission, tenant, bytes).await?;
        // Every event gets an id below, so the encoder never generates one.
        let agreed = shared.router.agreed();
        let rules = Rules::of(&agreed, tenant, shared.clock.wall_ms())?;
        let mut encoder = rules.encoder(
            shared.router.shards(),
            tenant,
            agreed.definitions_of(tenant).clone(),
            GeneratedIds::Random(0),
        );
        encoder.join(shared.router.profiles_at_hand(tenant));
        let people: Vec<u64> = page
            .iter()
            .filter_map(|dead| with_event(dead, |event| encoder.awaits(event))?)
            .collect();
        if !people.is_empty() {
            shared
                .router
                .find_profiles(tenant, &people)
                .await
                .into_iter()
                .for_each(|(person, known)| encoder.learn(person, known));
        }
        let mut passed = Vec::new();
        for (index, dead) in page.iter().enumerate() {
            done.retried += 1;
            if dead.letter.truncated {
                done.not_retryable += 1;
                continue;
            }
            encoder.sent_by(dead.letter.visitor.clone());
            let refused = &dead.letter.rejection;
            // A web page's key is public, so anybody could have sent the events that the key does
            // not allow. Such events are only accepted if they were selected by id.
            let outcome = if refused.code == RejectCode::NotAllowed && !are_named {
                Err(refused.clone())
            } else {
                push(&rules, &mut encoder, index as u32, dead)
            };
            match outcome {
                Ok(()) => passed.push(dead.id),
                Err(rejection) => {
                    done.still_rejected += 1;
                    if done.rejected.len() < REJECTIONS_SHOWN_MAX {
                        done.rejected.push(RefusedAgain { id: keeper.id(dead.id), rejection });
                    }
                }
            }
        }
        let appended = shared.append(ensure_decided(encoder.finish())?.parts, None).await?;
        done.accepted += appended.counted;
        done.duplicates += appended.duplicates;
        if !passed.is_empty() {
            keeper.ask(&shared.router, tenant, LetterRequest::Remove { ids: passed }).await?;
        }
        Ok(())
    }
}

/// Whether the event has this name. One that was cut may have it, unless what is left has a name and
/// it is another.
fn is_of(dead: &DeadLetter, name: &str) -> bool {
    if dead.letter.truncated {
        let left = String::from_utf8_lossy(&dead.letter.raw);
        let has = |text: &str| left.contains(&format!("\"{text}\""));
        return has(name) || !(has("event") || has("event_name"));
    }
    with_event(dead, |event| event.name == name).unwrap_or(false)
}

/// Applies `look` to the event if it can be parsed.
fn with_event<T>(dead: &DeadLetter, look: impl FnOnce(&Event<'_>) -> T) -> Option<T> {
    let text = readable(std::str::from_utf8(&dead.letter.raw).ok()?).ok()?;
    parse_event(&text).ok().map(|event| look(&event))
}

fn push(
    rules: &Rules,
    encoder: &mut BatchEncoder,
    index: u32,
    dead: &DeadLetter,
) -> Result<(), Rejection> {
    let text = std::str::from_utf8(&dead.letter.raw)
        .map_err(|_| Rejection::new(RejectCode::BadJson, None, "the event is not UTF-8"))?;
    // As on first arrival, a malformed value is dropped without rejecting the event.
    let text = readable(text)?;
    let mut event = parse_event(&text)?;
    // The timestamp in the event itself, which is the same for every resend.
    let said_ms = event.timestamp_ms;
    event.event_id.get_or_insert_with(|| dead.letter.event_id.as_str().into());
    event.timestamp_ms = Some(
        said_ms.map_or(dead.letter.arrived_ms, |ms| ms.saturating_sub(dead.letter.clock_ahead_ms)),
    );
    event.schema_version =
        event.schema_version.or(dead.letter.schema_version.as_deref().map(Into::into));
    if let Some(rejection) = rules.judge(&event).and_then(|verdict| verdict.rejection()) {
        return Err(rejection);
    }
    encoder.push_said(index, &event, said_ms)
}
