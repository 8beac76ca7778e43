//! Writes user profiles to the shards that own them.

use std::collections::BTreeMap;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::BodyExt;
use serde::Serialize;
use tallymesh_actors::admission::Permit;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::event::{RejectCode, Rejection};
use tallymesh_protocol::hash::{IdentityKeys, ShardId, shard_of_person};
use tallymesh_protocol::log_format::FORMAT_SHARES;
use tallymesh_protocol::profile::{ChangesBuilder, ClientChange, Profile, ProfileChanges, items};
use tallymesh_protocol::tenant::Tenant;
use tokio::time::Instant;
use utoipa::ToSchema;

use super::ack::{AckStatus, Refusal, Refusals};
use super::collect::too_large;
use super::decode::{Encoding, decode};
use super::{Ingest, Shared, acquire_permit, clock_ahead_ms, merge, refused, run_blocking};
use crate::limits::{
    BODY_RESERVED_FIRST_BYTES, INLINE_EVENTS_BYTES_MAX, PROFILES_BODY_BYTES_MAX,
    REJECTIONS_SHOWN_MAX, RETRY_AFTER_MS,
};
use crate::request::body::body_problem;
use crate::request::caller::{Caller, Scope};

/// A profile request as the HTTP layer passes it on.
pub struct ProfilesRequest {
    pub encoding: Encoding,
    /// When the request was sent, by the client's own clock. UTC milliseconds.
    pub sent_at_ms: Option<i64>,
    /// Whether a web page sent the request.
    pub is_of_page: bool,
    pub caller: Caller,
    /// The user that all items are about, if the path names one.
    pub user: Option<String>,
}

/// A profile update that was applied with one of its properties dropped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ProfileRepaired {
    /// Zero-based position in the array or among the non-empty lines.
    pub index: u32,
    /// Which property was dropped, and why.
    pub detail: String,
}

/// The response to a profile update request, similar to the ingest response.
#[derive(Debug, Serialize, ToSchema)]
pub struct ProfilesAck {
    /// Whether any profile was accepted.
    pub status: AckStatus,
    /// Number of profiles that changed. Callers without read access get the total number of
    /// accepted updates instead.
    pub count: u64,
    /// Number of updates that changed nothing.
    pub duplicates: u64,
    /// Properties that were dropped, up to the first 1,000. Omitted if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub repaired: Vec<ProfileRepaired>,
    /// The rejected updates, up to the first 1,000.
    pub rejected: Vec<Refusal>,
    /// Total number of rejected updates, if `rejected` does not list them all.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub rejected_total: Option<u64>,
}

/// Updates for one shard, with their positions in the request.
struct Part {
    changes: ChangesBuilder,
    people: Vec<u64>,
    indexes: Vec<u32>,
}

/// The parsed updates of a request.
#[derive(Default)]
struct ParsedProfiles {
    parts: BTreeMap<ShardId, Part>,
    repaired: Vec<ProfileRepaired>,
    refusals: Refusals,
}

/// Parses profile updates on behalf of one caller.
#[derive(Clone)]
struct ProfileParser {
    tenant: Tenant,
    identities: IdentityKeys,
    user: Option<String>,
    is_of_page: bool,
    ahead_ms: i64,
    /// Why this caller may not update profiles at all.
    refusal: Option<Rejection>,
    shards: u16,
    room_bytes: u64,
    pages_give_way: bool,
    items_max: usize,
}

impl ProfileParser {
    fn parse(&self, text: &str) -> Result<ParsedProfiles, Problem> {
        let items = items(text).map_err(|why| Problem::new(ErrorCode::BadJson, why.detail))?;
        if items.len() > self.items_max {
            let detail =
                format!("more than {} profiles in one request: send them in parts", self.items_max);
            return Err(Problem::new(ErrorCode::TooManyEvents, detail).limit(self.items_max as u64));
        }
        let mut parsed = ParsedProfiles::default();
        for (index, item) in (0..).zip(items) {
            let said = self.refusal.clone().map_or_else(
                || ClientChange::read(item, self.user.as_deref(), self.is_of_page, self.ahead_ms),
                Err,
            );
            match said {
                Ok(ClientChange { user_id, change, odd }) => {
                    let person = self.identities.user(&user_id);
                    parsed.push(self, index, person, &change);
                    let room = REJECTIONS_SHOWN_MAX.saturating_sub(parsed.repaired.len());
                    parsed.repaired.extend(
                        odd.into_iter().take(room).map(|detail| ProfileRepaired { index, detail }),
                    );
                }
                Err(rejection) => parsed.refusals.add(Refusal { index, rejection }),
            }
        }
        Ok(parsed)
    }
}

impl ParsedProfiles {
    fn push(&mut self, parser: &ProfileParser, index: u32, person: u64, change: &Profile) {
        let part =
            self.parts.entry(shard_of_person(person, parser.shards)).or_insert_with(|| Part {
                changes: ChangesBuilder::new(parser.tenant.as_str(), parser.room_bytes)
                    .pages_give_way(parser.pages_give_way),
                people: Vec::new(),
                indexes: Vec::new(),
            });
        part.changes.push(person, change);
        part.people.push(person);
        part.indexes.push(index);
    }
}

impl Ingest {
    /// Applies profile updates. When this returns, they are durable, and every reachable node uses
    /// them.
    ///
    /// # Errors
    /// The request was refused as a whole, or is not known to be entirely durable. Retrying is
    /// always safe.
    pub async fn take_profiles(
        &self,
        request: ProfilesRequest,
        body: &mut Body,
    ) -> Result<ProfilesAck, Problem> {
        let shared = &self.shared;
        request.caller.may(Scope::Ingest)?;
        shared.space.admit()?;
        shared.gates.clients.admit_body(&request.caller.client, 0)?;
        let parser = shared.profile_parser(&request)?;
        let (mut permit, sent) = read_body(shared, &request.caller.tenant, body).await?;
        let encoded = sent.len();
        let text = decompress(request.encoding, sent)?;
        shared.gates.clients.charge_body(&request.caller.client, text.len() as u64);
        // The parsed updates take about as much memory as their text.
        permit.resize(text.len().max(encoded)).await.map_err(refused)?;
        if text.trim_ascii().is_empty() {
            return Err(Problem::new(
                ErrorCode::EmptyBody,
                "send the profile of a user as a JSON object, or one on each line",
            ));
        }
        let is_long = text.len() > INLINE_EVENTS_BYTES_MAX;
        let read = move || {
            let text = String::from_utf8(text).map_err(|e| {
                Problem::new(ErrorCode::BadJson, format!("the body is not UTF-8: {e}"))
            })?;
            parser.parse(&text)
        };
        let ParsedProfiles { parts, repaired, mut refusals } =
            if is_long { run_blocking(&shared.readers, read).await?? } else { read()? };
        let (count, duplicates) =
            shared.change(&request.caller.tenant, parts, &mut refusals).await?;
        drop(permit);
        // Only callers with unrestricted query access learn what changed. Otherwise the public key
        // of a web page could be used to find out which users exist, and to guess their properties.
        let may_look = request.caller.may(Scope::Query).is_ok() && !request.caller.is_narrowed();
        let (count, duplicates) =
            if may_look { (count, duplicates) } else { (count + duplicates, 0) };
        let shown = refusals.shown.len() as u64;
        let is_refused = refusals.total > 0 && count + duplicates == 0;
        Ok(ProfilesAck {
            status: if is_refused { AckStatus::Rejected } else { AckStatus::Accepted },
            count,
            duplicates,
            repaired,
            rejected_total: (refusals.total > shown).then_some(refusals.total),
            rejected: refusals.shown,
        })
    }

    /// Reads a user's profile.
    ///
    /// # Errors
    /// 503 if the user's shard does not answer.
    pub async fn profile(&self, caller: &Caller, user: &str) -> Result<Option<Profile>, Problem> {
        let shared = &self.shared;
        let person = shared.identities(&caller.tenant)?.user(user);
        let until = Instant::now() + shared.limits.append_timeout;
        let found = shared
            .router
            .profiles_in(
                shard_of_person(person, shared.router.shards()),
                &caller.tenant,
                &[person],
                until,
            )
            .await;
        found.map(|mut found| found.pop().flatten())
    }

    /// Deletes a user's profile. Updates that were sent before and arrive later are ignored.
    ///
    /// # Errors
    /// The deletion is not known to be durable. Retrying is safe.
    pub async fn forget_profile(&self, caller: &Caller, user: &str) -> Result<(), Problem> {
        let shared = &self.shared;
        shared.space.admit()?;
        shared.ensure_profiles_supported()?;
        let person = shared.identities(&caller.tenant)?.user(user);
        // Deletions are exempt from the memory limit.
        let mut changes = ChangesBuilder::new(caller.tenant.as_str(), u64::MAX);
        changes.push(person, &Profile::forgetting());
        let parts = BTreeMap::from([(
            shard_of_person(person, shared.router.shards()),
            Part { changes, people: vec![person], indexes: vec![0] },
        )]);
        shared.change(&caller.tenant, parts, &mut Refusals::default()).await.map(drop)
    }
}

impl Shared {
    fn identities(&self, tenant: &Tenant) -> Result<IdentityKeys, Problem> {
        let unknown =
            || Problem::new(ErrorCode::Forbidden, format!("the cluster has no tenant `{tenant}`"));
        self.router.agreed().identities(tenant).ok_or_else(unknown)
    }

    fn ensure_profiles_supported(&self) -> Result<(), Problem> {
        if self.router.knows_profiles() {
            return Ok(());
        }
        let detail = "some nodes run a version without profiles: upgrade them first";
        Err(Problem::new(ErrorCode::ShardUnavailable, detail).retry_after_ms(RETRY_AFTER_MS))
    }

    fn profile_parser(&self, request: &ProfilesRequest) -> Result<ProfileParser, Problem> {
        self.ensure_profiles_supported()?;
        let Caller { tenant, key, .. } = &request.caller;
        let narrowing = key.as_ref().map(|key| &key.record().narrowing);
        let events = narrowing
            .map(|narrowing| narrowing.events.join(", "))
            .filter(|events| !events.is_empty());
        let refusal = events.map(|events| {
            Rejection::new(
                RejectCode::NotAllowed,
                None,
                format!("the key may send {events}, and no profiles"),
            )
        });
        let shards = self.router.shards();
        Ok(ProfileParser {
            tenant: tenant.clone(),
            identities: self.identities(tenant)?,
            user: request.user.clone(),
            is_of_page: request.is_of_page
                || narrowing.is_some_and(|narrowing| !narrowing.origins.is_empty()),
            ahead_ms: clock_ahead_ms(request.sent_at_ms, self.clock.wall_ms()),
            refusal,
            shards,
            room_bytes: self.limits.profiles_bytes_max / u64::from(shards),
            pages_give_way: self.router.agreed().state().all_read(FORMAT_SHARES),
            items_max: self.limits.body.events_max as usize,
        })
    }

    /// Applies updates. Returns how many profiles changed, and how many updates changed nothing.
    async fn change(
        &self,
        tenant: &Tenant,
        parts: BTreeMap<ShardId, Part>,
        refusals: &mut Refusals,
    ) -> Result<(u64, u64), Problem> {
        if parts.is_empty() {
            return Ok((0, 0));
        }
        let (mut sent, mut bytes): (Vec<_>, Vec<(ShardId, Bytes)>) = (Vec::new(), Vec::new());
        for (shard, Part { changes, people, indexes }) in parts {
            bytes.push((shard, changes.finish().into()));
            sent.push((people, indexes));
        }
        let outcomes = self.router.append(bytes.clone(), self.limits.append_timeout).await;
        // After an error the profiles may still have changed, so their cache entries must be
        // dropped too.
        let may_have_changed = sent
            .iter()
            .zip(&outcomes)
            .filter(|(_, outcome)| outcome.as_ref().map_or(true, |part| part.counted > 0));
        let people: Vec<u64> =
            may_have_changed.flat_map(|((people, _), _)| people.iter().copied()).collect();
        if !people.is_empty() {
            self.router.profiles_changed(tenant, &people).await;
        }
        for ((people, indexes), ((shard, part), outcome)) in
            sent.iter().zip(bytes.iter().zip(&outcomes))
        {
            if let Ok(outcome) = outcome
                && (outcome.counted + outcome.duplicates) < people.len() as u32
            {
                self.reject_over_budget(tenant, *shard, part, indexes, refusals).await;
            }
        }
        let outcomes = bytes.iter().map(|(shard, _)| *shard).zip(outcomes).collect();
        let appended = merge(outcomes).map_err(|(_, problem)| problem)?;
        Ok((appended.counted, appended.duplicates))
    }

    /// Finds out which updates exceeded the memory limit, by merging them again, and reports them
    /// as rejected.
    async fn reject_over_budget(
        &self,
        tenant: &Tenant,
        shard: ShardId,
        part: &[u8],
        indexes: &[u32],
        refusals: &mut Refusals,
    ) {
        let Some(changes) = ProfileChanges::parse(part) else { return };
        let people: Vec<u64> = changes.people.iter().map(|(person, _)| *person).collect();
        let known = self
            .router
            .profiles_in(shard, tenant, &people, Instant::now() + self.limits.append_timeout)
            .await
            .unwrap_or_default();
        for ((known, (_, change)), index) in known.iter().zip(&changes.people).zip(indexes) {
            let (now_ms, pages_give_way) = (self.clock.wall_ms(), changes.pages_give_way);
            let detail = match Profile::merge(known.as_ref(), change, now_ms, pages_give_way) {
                Ok(None) => continue,
                Ok(Some(merged)) if merged.is_told_as(known.as_ref()) => continue,
                Ok(Some(_)) => {
                    "profiles have reached their memory limit: raise `profiles.memory`".to_owned()
                }
                Err(full) => full.to_string(),
            };
            refusals.add(Refusal {
                index: *index,
                rejection: Rejection::new(RejectCode::TooLarge, None, detail),
            });
        }
    }
}

/// Receives a body completely. Returns it with its permit.
async fn read_body(
    shared: &Shared,
    tenant: &Tenant,
    body: &mut Body,
) -> Result<(Permit, Vec<u8>), Problem> {
    let max = shared.limits.encoded_bytes_max;
    let (mut permit, mut bytes) =
        (acquire_permit(&shared.admission, tenant, BODY_RESERVED_FIRST_BYTES).await?, Vec::new());
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(body_problem)?.into_data() else { continue };
        if bytes.len() + data.len() > max {
            return Err(too_large(max));
        }
        bytes.extend_from_slice(&data);
        if bytes.len() > permit.bytes() {
            permit.resize((2 * bytes.len()).min(max)).await.map_err(refused)?;
        }
    }
    Ok((permit, bytes))
}

fn decompress(declared: Encoding, sent: Vec<u8>) -> Result<Vec<u8>, Problem> {
    let encoding = if declared == Encoding::Identity {
        Encoding::by_magic(&sent).unwrap_or(declared)
    } else {
        declared
    };
    if encoding == Encoding::Identity {
        return Ok(sent);
    }
    let mut text = Vec::new();
    decode(encoding, vec![sent.into()], &mut |window| {
        if text.len() + window.len() > PROFILES_BODY_BYTES_MAX {
            return Err(too_large(PROFILES_BODY_BYTES_MAX));
        }
        text.extend_from_slice(window);
        Ok(())
    })?;
    Ok(text)
}
