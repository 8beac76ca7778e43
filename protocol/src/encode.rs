//! Encodes events as one columnar [`ShardBatch`](crate::event::batch::ShardBatch) per shard.
//! Routing, deduplication hashes and the rows of defined metrics are all determined here, once,
//! when an event is received.

mod columns;
mod people;
pub mod recount;

#[cfg(test)]
mod tests;
mod times;

use std::borrow::Cow;
use std::sync::Arc;

use columns::ShardColumns;
use people::People;
pub use people::{AtHand, Known};
use rkyv::util::AlignedVec;
pub use times::AcceptedTimes;
use xxhash_rust::xxh3::xxh3_128;

use crate::cardinality::OTHER;
use crate::definition::{CompiledDefinition, DefinitionSet, FieldRef};
use crate::event::batch::{NO_IDENTITY, NO_VALUE};
use crate::event::parse::{PropertyReader, bounded, field_text};
use crate::event::visitor::Visitor;
use crate::event::{Event, Rejection, person};
use crate::hash::{IdentityKeys, ShardId, event_hash, key_hash, shard_of_event, shifted};
use crate::hot::HotEvents;
use crate::key::{KeyView, MetricKind, begin_key, encode_key, end_key};
use crate::limits::{DERIVED_BYTES_MAX, PART_BYTES_MAX, RAW_REQUEST_BYTES_MAX};
use crate::profile::Profile;
use crate::query::events::passes_whole;
use crate::retention::OwnRetention;
use crate::sampling::Sampling;
use crate::tenant::Tenant;

/// How to create ids for events without one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GeneratedIds {
    /// From the idempotency key of the request, so that a retry creates the same ids.
    Idempotency(String),
    /// From a number that is unique to the request.
    Random(u128),
}

impl GeneratedIds {
    /// The id of the event at `index`: 32 lower-case hexadecimal digits.
    pub fn id(&self, index: u32) -> String {
        let mut bytes = Vec::with_capacity(24);
        match self {
            Self::Idempotency(key) => {
                bytes.extend_from_slice(&(key.len() as u64).to_le_bytes());
                bytes.extend_from_slice(key.as_bytes());
            }
            Self::Random(seed) => bytes.extend_from_slice(&seed.to_le_bytes()),
        }
        bytes.extend_from_slice(&index.to_le_bytes());
        format!("{:032x}", xxh3_128(&bytes))
    }
}

/// The events of a request, ready for the logs of the shards.
#[derive(Debug)]
pub struct Encoded {
    /// Encoded [`crate::event::batch::ShardBatch`]es by shard, none of them empty. A shard has
    /// several parts only if one would exceed [`PART_BYTES_MAX`].
    pub parts: Vec<(ShardId, AlignedVec<16>)>,
    pub events: u32,
    pub generated_ids: u32,
    /// Number of events without a time. They get the time of their arrival.
    pub without_time: u32,
    /// Number of events that are older than the time for which ids are remembered. It is unknown
    /// whether they were counted before.
    pub beyond_horizon: u32,
    /// Number of events left out by sampling.
    pub left_out: u32,
    /// Number of events that were counted without the profile of their user, because it did not
    /// arrive in time.
    pub without_profile: u32,
    /// Set if it is currently undecided which shards count some of the events. There are no parts
    /// then, and the request has to be repeated.
    pub is_undecided: bool,
}

/// A row of a defined metric, before it is certain that the event is accepted.
struct DerivedRow {
    key_hash: u128,
    /// End of its key in the scratch buffer.
    key_end: usize,
    value: f64,
}

/// Encodes the events of one request.
pub struct BatchEncoder {
    tenant: Tenant,
    definitions: Arc<DefinitionSet>,
    identities: IdentityKeys,
    accepted_times: AcceptedTimes,
    ids: GeneratedIds,
    /// Columns of the shards that have events. A small request only needs a few.
    shards: Vec<Option<Box<ShardColumns>>>,
    full: Vec<(ShardId, AlignedVec<16>)>,
    full_bytes: usize,
    open_bytes: usize,
    events: u32,
    generated_ids: u32,
    without_time: u32,
    beyond_horizon: u32,
    left_out: u32,
    sampling: Option<Arc<Sampling>>,
    /// Set if some metric uses profiles.
    people: Option<Box<People>>,
    without_profile: u32,
    /// The last event's properties, if its user's profile added some that are stored with it.
    joined: String,
    hot: Option<Arc<HotEvents>>,
    /// The hot-event settings that were used when the same events were first encoded.
    hot_before: Option<Arc<HotEvents>>,
    is_undecided: bool,
    properties: PropertyReader,
    visitor: Option<Arc<Visitor>>,
    /// The routing key of the last event. Its first `home_key_begin` bytes are the same for all
    /// events.
    home_key: Vec<u8>,
    home_key_begin: usize,
    /// The key including dimensions that are known about the visitor.
    full_key: Vec<u8>,
    derived: Vec<DerivedRow>,
    derived_keys: Vec<u8>,
    /// Size of the rows of defined metrics so far.
    derived_bytes: usize,
    /// Whether raw events are stored, and their size so far.
    keeps_raw: bool,
    raw_bytes: usize,
    /// The retention settings, if only their exceptions keep raw events.
    raw_exceptions: Option<Arc<OwnRetention>>,
    /// Whether journey rows are stored.
    follows_people: bool,
}

impl BatchEncoder {
    /// Creates an encoder. `shards` must be a power of two; `identities` are the tenant's hash
    /// keys.
    pub fn new(
        shards: u16,
        tenant: Tenant,
        definitions: Arc<DefinitionSet>,
        identities: IdentityKeys,
        accepted_times: AcceptedTimes,
        ids: GeneratedIds,
    ) -> Self {
        let mut home_key = Vec::with_capacity(128);
        begin_key(&mut home_key, MetricKind::Default, tenant.as_str());
        Self {
            tenant,
            definitions,
            identities,
            accepted_times,
            ids,
            shards: (0..shards.max(1)).map(|_| None).collect(),
            full: Vec::new(),
            full_bytes: 0,
            open_bytes: 0,
            events: 0,
            generated_ids: 0,
            without_time: 0,
            beyond_horizon: 0,
            left_out: 0,
            sampling: None,
            people: None,
            without_profile: 0,
            joined: String::new(),
            hot: None,
            hot_before: None,
            is_undecided: false,
            properties: PropertyReader::default(),
            visitor: None,
            home_key_begin: home_key.len(),
            home_key,
            full_key: Vec::new(),
            derived: Vec::new(),
            derived_keys: Vec::new(),
            derived_bytes: 0,
            keeps_raw: false,
            raw_exceptions: None,
            raw_bytes: 0,
            follows_people: false,
        }
    }

    /// Sets whether raw events are stored.
    #[must_use]
    pub fn keeping_raw(self, keeps_raw: bool) -> Self {
        Self { keeps_raw, ..self }
    }

    /// Leaves out the ids and properties of events whose retention is 0, while exceptions keep
    /// others. They would otherwise be in the log, in snapshots and in backups until they are
    /// deleted.
    pub fn keep_only_wanted(&mut self, retention: &Arc<OwnRetention>) {
        let is_needed = !retention.is_none() && retention.others.raw == 0;
        self.raw_exceptions = is_needed.then(|| retention.clone());
    }

    /// Sets whether batches say whose events they hold, which shards need for journey rows.
    #[must_use]
    pub fn following_people(self, follows_people: bool) -> Self {
        Self { follows_people, ..self }
    }

    /// Enables sampling. For the event names in `sampling`, only some events are counted, each
    /// weighted to represent those left out.
    pub fn sample(&mut self, sampling: &Arc<Sampling>) {
        self.sampling = Some(sampling.clone()).filter(|sampling| !sampling.is_empty());
    }

    /// Enables profiles. Before each event is pushed, call [`Self::awaits`].
    pub fn join(&mut self, at_hand: AtHand) {
        self.people = self.definitions.uses_profiles().then(|| People::new(at_hand).into());
    }

    /// Returns the user whose profile has to be fetched before the event can be pushed. Costs
    /// nothing if no metric uses profiles.
    #[inline]
    pub fn awaits(&mut self, event: &Event<'_>) -> Option<u64> {
        let people = self.people.as_mut()?;
        let plan =
            self.definitions.plan_of(&event.name).filter(|plan| !plan.of_profiles().is_empty());
        let person = self.identities.user(plan.and(event.user_id.as_deref())?);
        (!people.has(person)).then_some(person)
    }

    /// Stores the result of fetching a profile.
    pub fn learn(&mut self, person: u64, known: Known) {
        if let Some(people) = &mut self.people {
            people.learn(person, known);
        }
    }

    /// Spreads events with hot (very frequent) names over several shards. `before` holds the
    /// settings used when the same events were encoded earlier. Some of them may have been counted
    /// already, so none may go to a different shard now.
    pub fn widen(&mut self, hot: &Arc<HotEvents>, before: Option<&Arc<HotEvents>>) {
        self.hot = Some(hot.clone()).filter(|hot| !hot.is_empty());
        self.hot_before = before.filter(|before| *before != hot).cloned();
    }

    /// Number of events left out by sampling so far.
    pub fn left_out(&self) -> u32 {
        self.left_out
    }

    /// Sets what is known about the sender of the following events.
    pub fn sent_by(&mut self, visitor: Option<Arc<Visitor>>) {
        self.visitor = visitor;
    }

    /// Adds the event at `index` of the request completely, or not at all. An event that sampling
    /// leaves out is only counted as such.
    ///
    /// # Errors
    /// `future` or `expired`. A metric definition can never make an event fail.
    pub fn push(&mut self, index: u32, event: &Event<'_>) -> Result<(), Rejection> {
        self.push_said(index, event, event.timestamp_ms)
    }

    /// Like [`Self::push`], for an event whose time was filled in or corrected. `said_ms` is the
    /// time in the event itself, which is the same for every resend.
    ///
    /// # Errors
    /// As [`Self::push`].
    pub fn push_said(
        &mut self,
        index: u32,
        event: &Event<'_>,
        said_ms: Option<i64>,
    ) -> Result<(), Rejection> {
        let time_ms = self.accepted_times.admit(event.timestamp_ms)?;
        self.home_key.truncate(self.home_key_begin);
        end_key(&mut self.home_key, &event.name, event.default_dimensions());
        let home = key_hash(&self.home_key);
        let id = match &event.event_id {
            Some(id) => event_hash(home, id.as_bytes()),
            None => event_hash(home, self.ids.id(index).as_bytes()),
        };
        let user = user_of(event, &self.identities);
        let session =
            event.session_id.as_ref().map_or(NO_IDENTITY, |id| self.identities.session(id));
        let mut weight = event.weight;
        if let Some(sampling) = &self.sampling {
            let person = person::sampled_as(event, &self.identities, user, session);
            match sampling.keep(&event.name, id, person, weight) {
                Some(kept) => weight = kept,
                None => {
                    self.left_out += 1;
                    return Ok(());
                }
            }
        }
        let Some(further) = self.shards_further(event, said_ms, time_ms, id) else {
            self.is_undecided = true;
            return Ok(());
        };
        let id = shifted(id, further);
        self.generated_ids += u32::from(event.event_id.is_none());
        self.without_time += u32::from(event.timestamp_ms.is_none());
        self.beyond_horizon += u32::from(
            time_ms
                < self.accepted_times.now_ms.saturating_sub(self.accepted_times.dedup_horizon_ms),
        );
        self.derive(event);

        // Routing and deduplication use the event's own content, because a resend may come from
        // another network. What is known about the sender only influences the dimensions.
        if let Some(visitor) = &self.visitor {
            self.full_key.clear();
            encode_key(
                &mut self.full_key,
                MetricKind::Default,
                self.tenant.as_str(),
                &event.name,
                visitor.dimensions(event),
            );
        }
        let (key, hash) = match &self.visitor {
            Some(_) => (&self.full_key, key_hash(&self.full_key)),
            None => (&self.home_key, home),
        };

        let shard = shard_of_event(id, self.shards.len() as u16);
        let columns = self.shards[usize::from(shard.0)].get_or_insert_with(ShardColumns::take);
        let before = columns.bytes();
        let batch = columns.event(hash, key);
        batch.times.push(time_ms);
        batch.ids.push(id);
        batch.users.push(user);
        batch.sessions.push(session);
        batch.values.push(column_value(event.value));
        columns.weigh(weight);
        if self.follows_people {
            columns.follow(event, &self.identities);
        }
        let is_unwanted =
            |own: &Arc<OwnRetention>| own.of(self.tenant.as_str(), &event.name).raw == 0;
        if self.keeps_raw && self.raw_exceptions.as_ref().is_some_and(is_unwanted) {
            columns.keep_blank();
        } else if self.keeps_raw {
            let (visitor, has_room) =
                (self.visitor.as_deref(), self.raw_bytes < RAW_REQUEST_BYTES_MAX);
            self.raw_bytes += if self.joined.is_empty() {
                columns.keep(event, visitor, has_room)
            } else {
                let properties = Some(self.joined.as_str());
                let joined = Event { properties, has_extra_fields: false, ..event.clone() };
                columns.keep(&joined, visitor, has_room)
            };
        }
        if !self.derived.is_empty() {
            let of_event = columns.bytes();
            let mut start = 0;
            for row in &self.derived {
                let key = &self.derived_keys[start..row.key_end];
                start = row.key_end;
                if self.derived_bytes < DERIVED_BYTES_MAX || columns.knows(row.key_hash) {
                    columns.derived(row.key_hash, key, row.value);
                } else {
                    let other = other_key(key);
                    columns.derived(key_hash(&other), &other, row.value);
                }
            }
            self.derived_bytes += columns.bytes() - of_event;
        }
        self.events += 1;
        let bytes = columns.bytes();
        self.open_bytes += bytes - before;
        if bytes >= PART_BYTES_MAX {
            self.open_bytes -= bytes;
            self.seal(shard);
        }
        Ok(())
    }

    /// Returns how many shards past its home shard an event goes, or `None` if that is currently
    /// undecided. See [`HotEvents::offset`].
    #[inline]
    fn shards_further(
        &self,
        event: &Event<'_>,
        said_ms: Option<i64>,
        time_ms: i64,
        id: u128,
    ) -> Option<u16> {
        if self.hot.is_none() && self.hot_before.is_none() {
            return Some(0);
        }
        let said_ms = match said_ms {
            Some(said_ms) => said_ms,
            // An event with a random id can never be resent, so its arrival time can stand in for
            // its timestamp.
            None if event.event_id.is_none() && matches!(self.ids, GeneratedIds::Random(_)) => {
                time_ms
            }
            None => return Some(0),
        };
        let by = |hot: &Arc<HotEvents>| hot.offset(&event.name, said_ms, time_ms, id);
        let further = self.hot.as_ref().map_or(Some(0), by);
        further.filter(|_| self.hot_before.as_ref().is_none_or(|before| by(before) == further))
    }

    /// Estimated size of the parts in bytes, without padding.
    pub fn encoded_bytes_estimate(&self) -> usize {
        self.full_bytes + self.open_bytes
    }

    pub fn finish(mut self) -> Encoded {
        for shard in 0..self.shards.len() as u16 {
            self.seal(ShardId(shard));
        }
        if self.is_undecided {
            self.full.clear();
        }
        Encoded {
            parts: self.full,
            events: self.events,
            generated_ids: self.generated_ids,
            without_time: self.without_time,
            beyond_horizon: self.beyond_horizon,
            left_out: self.left_out,
            without_profile: self.without_profile,
            is_undecided: self.is_undecided,
        }
    }

    fn seal(&mut self, shard: ShardId) {
        let columns = self.shards[usize::from(shard.0)].take();
        if let Some(bytes) = columns.and_then(|columns| columns.encode(self.definitions.version()))
        {
            self.full_bytes += bytes.len();
            self.full.push((shard, bytes));
        }
    }

    /// Computes the rows of defined metrics into `derived`.
    fn derive(&mut self, event: &Event<'_>) {
        self.derived.clear();
        self.derived_keys.clear();
        self.joined.clear();
        if self.definitions.is_empty() {
            return;
        }
        let Some(plan) = self.definitions.plan_of(&event.name) else { return };
        let names = plan.properties();
        if !names.is_empty() {
            self.properties.read(names, event);
        }
        let mut profile = None;
        if let (Some(people), [_, ..], Some(id)) =
            (&self.people, plan.of_profiles(), &event.user_id)
        {
            match people.get(self.identities.user(id)) {
                Known::Profile(known) => profile = Some(known),
                Known::Nothing => {}
                Known::Unreached => self.without_profile += 1,
            }
        }
        let fields = FieldReader {
            names,
            properties: &self.properties,
            event,
            visitor: self.visitor.as_deref(),
            profile,
        };
        for definition in self.definitions.of_plan(plan) {
            if !fields.pass(definition) {
                continue;
            }
            let start = self.derived_keys.len();
            fields.encode_key(&self.tenant, definition, &mut self.derived_keys);
            let key_hash = key_hash(&self.derived_keys[start..]);
            let value = column_value(fields.number(&definition.value));
            self.derived.push(DerivedRow { key_hash, key_end: self.derived_keys.len(), value });
        }
        if let (Some(profile), true) = (profile, self.keeps_raw) {
            self.joined = people::joined(
                event,
                plan.of_profiles().iter().filter(|name| fields.own(name).is_none()),
                profile,
            );
        }
    }
}

/// The fields of an event, as metric definitions read them.
struct FieldReader<'r, 'e> {
    names: &'r [String],
    properties: &'r PropertyReader,
    event: &'r Event<'e>,
    visitor: Option<&'r Visitor>,
    profile: Option<&'r Profile>,
}

impl<'r> FieldReader<'r, '_> {
    fn index(&self, name: &str) -> Option<usize> {
        self.names.iter().position(|n| n == name)
    }

    /// A property of the event itself.
    fn own(&self, name: &str) -> Option<Cow<'r, str>> {
        self.index(name).and_then(|index| self.properties.text(index, self.event))
    }

    fn text(&self, field: &FieldRef) -> Option<Cow<'r, str>> {
        let said = match field {
            FieldRef::Property(name) => self.own(name),
            FieldRef::Profile(name) => {
                self.own(name).or_else(|| people::text(self.profile?, name).map(Cow::Borrowed))
            }
            known => field_text(self.event, known),
        };
        match self.visitor {
            Some(visitor) => visitor.complete(self.event, field, said),
            None => said,
        }
    }

    /// Whether the event passes the filters of a metric.
    fn pass(&self, definition: &CompiledDefinition) -> bool {
        definition.filters.iter().all(|(field, filter)| match field {
            FieldRef::Value => filter.matches_number(self.event.value),
            field => passes_whole(filter, self.text(field).as_deref()),
        })
    }

    fn number(&self, field: &FieldRef) -> Option<f64> {
        match field {
            FieldRef::Value => self.event.value,
            FieldRef::Property(name) => self.properties.number(self.index(name)?, self.event),
            _ => None,
        }
    }

    fn encode_key(&self, tenant: &Tenant, definition: &CompiledDefinition, out: &mut Vec<u8>) {
        encode_key(out, MetricKind::Defined, tenant.as_str(), &definition.definition.name, []);
        for field in &definition.dimensions {
            crate::key::encode_dimension(out, self.text(field).map(bounded).as_deref());
        }
    }
}

/// The hash of the user, or otherwise of the anonymous id.
#[inline]
fn user_of(event: &Event<'_>, identities: &IdentityKeys) -> u64 {
    match (&event.user_id, &event.anonymous_id) {
        (Some(id), _) => identities.user(id),
        (None, Some(id)) => identities.anonymous(id),
        (None, None) => NO_IDENTITY,
    }
}

/// The `__other__` key of the same metric.
#[cold]
fn other_key(key: &[u8]) -> Vec<u8> {
    let mut other = Vec::new();
    if let Some(key) = KeyView::parse(key) {
        encode_key(
            &mut other,
            key.kind,
            key.tenant,
            key.metric,
            key.dimensions().map(|_| Some(OTHER)),
        );
    }
    other
}

/// Normalises a value, so that equal numbers have equal bits.
fn column_value(value: Option<f64>) -> f64 {
    match value {
        // This includes -0.0.
        Some(0.0) => 0.0,
        Some(value) => value,
        None => NO_VALUE,
    }
}
