//! Ingests dead letters again. Those that are accepted now are removed from the store; the others
//! stay unchanged.
//!
//! An event keeps its own id or the one generated on arrival, and its arrival time if it has no
//! timestamp. So a retry that is interrupted and repeated counts each event once.

use serde::Serialize;
use tallymesh_protocol::encode::{BatchEncoder, GeneratedIds};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::event::parse::{parse_event, readable};
use tallymesh_protocol::event::{Event, RejectCode, Rejection};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::StorageError;
use tallymesh_storage::dead_letters::DeadLetter;
use utoipa::ToSchema;

use super::rules::Rules;
use super::{Ingest, acquire_permit, dead_letters, ensure_decided};
use crate::limits::{REJECTIONS_SHOWN_MAX, RETRY_PAGE};
use crate::request::caller::{Caller, Scope};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selection {
    All,
    Ids(Vec<u64>),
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
    /// Ingests the selected dead letters again.
    ///
    /// # Errors
    /// The retry fails. Some events may already have been counted and removed; another retry
    /// continues with the rest.
    pub async fn retry(&self, caller: &Caller, selection: Selection) -> Result<Retried, Problem> {
        caller.may(Scope::Ingest)?;
        let tenant = &caller.tenant;
        let mut done = Retried::default();
        match &selection {
            Selection::Ids(ids) => {
                for ids in ids.chunks(RETRY_PAGE) {
                    let (tenant_too, ids) = (tenant.clone(), ids.to_vec());
                    let page = self.letters(move |store| store.get(&tenant_too, &ids)).await?;
                    self.retry_page(tenant, page, true, &mut done).await?;
                }
            }
            Selection::All | Selection::Event(_) => {
                let mut before = None;
                loop {
                    let tenant_too = tenant.clone();
                    let page = self
                        .letters(move |store| store.list(&tenant_too, before, RETRY_PAGE))
                        .await?;
                    let Some(oldest) = page.last() else { break };
                    before = Some(oldest.id);
                    let page = match &selection {
                        Selection::Event(name) => {
                            page.into_iter().filter(|dead| is_of(dead, name)).collect()
                        }
                        Selection::All | Selection::Ids(_) => page,
                    };
                    self.retry_page(tenant, page, false, &mut done).await?;
                }
            }
        }
        Ok(done)
    }

    async fn letters(
        &self,
        read: impl FnOnce(
            &tallymesh_storage::dead_letters::DeadLetters,
        ) -> Result<Vec<DeadLetter>, StorageError>
        + Send
        + 'static,
    ) -> Result<Vec<DeadLetter>, Problem> {
        let store = self.shared.dead_letters.clone();
        let read = tokio::task::spawn_blocking(move || read(&store))
            .await
            .map_err(|e| Problem::new(ErrorCode::Internal, e.to_string()))?;
        read.map_err(|e| Problem::new(ErrorCode::StorageFailed, e.to_string()))
    }

    /// Ingests one page of dead letters again. `are_named` is set if the caller selected these
    /// events by id.
    async fn retry_page(
        &self,
        tenant: &Tenant,
        page: Vec<DeadLetter>,
        are_named: bool,
        done: &mut Retried,
    ) -> Result<(), Problem> {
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
                        done.rejected.push(RefusedAgain { id: dead.id.to_string(), rejection });
                    }
                }
            }
        }
        let appended = shared.append(ensure_decided(encoder.finish())?.parts, None).await?;
        done.accepted += appended.counted;
        done.duplicates += appended.duplicates;
        dead_letters::remove(&shared.dead_letters, tenant.clone(), passed)
            .await
            .map(drop)
            .map_err(|why| Problem::new(ErrorCode::StorageFailed, why))
    }
}

/// Whether the event can be parsed and has this name.
fn is_of(dead: &DeadLetter, name: &str) -> bool {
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
