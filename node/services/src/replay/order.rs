//! Replay orders. An order is a job that says which windows to recompute, and records each shard's
//! progress. It is stored as a document of the tenant in the cluster's metadata, so every node can
//! see it. The document has the name of the metric.

pub mod erasures;
mod room;
mod set_back;
mod store;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tallymesh_cluster::meta::MetaState;
use tallymesh_protocol::definition::MetricDefinition;
use tallymesh_protocol::event::Event;
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::history::OfMetric;
use tallymesh_protocol::query::events::ShardEventsQuery;
use tallymesh_protocol::replay::Days;
use tallymesh_protocol::replay::deleted::STRETCHES_MAX;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{DAY_MS, Grain};

pub use self::room::{BACK_KEPT_MAX, check_queue};
pub use self::set_back::repeat;
pub(crate) use self::store::SKEW_MS_MAX;
pub use self::store::{
    add_to, all, begin, ended_lately, find, is_incomplete, last_forgotten_ms, remove, resume,
    running, running_by_now, update, update_as,
};
pub(super) use self::store::{everywhere, people_left};
use super::days::LeftOut;

/// Number of events after which a shard ends a pass over the events of people to forget. However
/// scattered they are, it can delete that many at once.
pub(super) const PASS_EVENTS: u64 = STRETCHES_MAX as u64;
/// Maximum number of passes of one request, which is 50 million events a shard.
const PASSES_MAX: u32 = 200;
/// Maximum number of people in one order.
pub const PEOPLE_MAX: usize = 1_000;

/// Progress of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    Reading,
    /// The new windows exist beside the old ones.
    Ready,
    /// The new windows have replaced the old ones.
    Done,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardProgress {
    pub stage: Stage,
    /// Number of events that were read.
    pub read: u64,
    /// Number of events that are being deleted.
    #[serde(default)]
    pub taken: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// Unique number of the order. Each further pass gets a new one.
    pub number: u64,
    pub definition: MetricDefinition,
    pub definitions_version: u64,
    /// Whether the metric is new. Until the replay is done, its queries are answered from raw
    /// events.
    pub is_new: bool,
    pub days: Vec<Days>,
    pub left_out: Vec<LeftOut>,
    /// Number of events to read, as counted at the start.
    pub events: u64,
    /// When the replay began, in UTC milliseconds.
    pub began_ms: i64,
    pub ended_ms: Option<i64>,
    pub failure: Option<String>,
    pub shards: BTreeMap<u16, ShardProgress>,
    /// Set if events are being deleted. The definition then only has a display name and the names
    /// of the events to read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub back: Option<EventDeletion>,
    /// Set while the replay waits for a file that cannot be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits: Option<FileWait>,
    /// The shards that have made a partial pass while it waited, each with the number of files that
    /// it skipped.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub partial_passes: BTreeMap<u16, u64>,
    /// Unreadable files of raw events that an operator has declared lost.
    #[serde(default, rename = "given_up", skip_serializing_if = "Vec::is_empty")]
    pub lost_files: Vec<String>,
    /// Set once some shards have needed more than one pass to forget people.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier: Option<EarlierPasses>,
    /// Set if it repeats earlier requests to forget people: the time that they count as, UTC
    /// milliseconds. Otherwise each repeat would make them recent again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repeats_ms: Option<i64>,
    /// Set if profiles may be there that no request has deleted: because it repeats requests, or
    /// because a shard was set back, and may have forgotten its part.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_repeated: bool,
    /// For each shard that ran out of keys, how many events it counts as `__other__`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub overflow: BTreeMap<u16, u64>,
    /// Set if it forgets people who may have journey rows. A node of an older version drops this,
    /// and the order then ends without a look at late events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub late: Option<LateEvents>,
}

/// A pass leaves the events that arrive after it has begun, but erases all journey rows of its
/// people when it ends, since rows do not say when or where they arrived. So once all erasures are
/// delivered, such late events are deleted too, by a pass that removes only their own rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LateEvents {
    /// For each shard that has looked, whether it has any. None looks before all are done.
    Seeking(BTreeMap<u16, bool>),
    Deleting,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierPasses {
    pub count: u32,
    /// Number of events that they have deleted in the shards that had to go on.
    pub taken: u64,
    /// When the last one ended, UTC milliseconds.
    pub ended_ms: i64,
}

/// Which events to delete, and which metrics to recompute without them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventDeletion {
    pub which: ShardEventsQuery,
    /// Events that arrived after this time stay, UTC milliseconds. Without it, only those stay that
    /// arrive after their shard has begun.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub arrived_by_ms: Option<i64>,
    pub events: u64,
    pub metrics: Vec<OfMetric>,
    /// All metric definitions of the tenant when the deletion was requested.
    pub definitions: Vec<MetricDefinition>,
    /// Metrics that cannot be recomputed and stay as they are.
    pub stays: Vec<String>,
    /// If set, deletes all events of these people and no others. Metrics stay as they are.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub people: Vec<ForgottenPerson>,
    /// Set if it repeats several requests after a recovery: `arrived_by_ms` for each of the people.
    /// Older builds drop this, and use that of the order for all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub each_by_ms: Vec<i64>,
}

/// A person to forget. Only two hashes of the id are stored, keyed with the tenant's secret: its
/// hash as a `user_id` and its hash as an `anonymous_id`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ForgottenPerson(u64, u64);

impl ForgottenPerson {
    pub fn new(id: &str, identities: &IdentityKeys) -> Self {
        Self(identities.user(id), identities.anonymous(id))
    }

    /// Returns a test of whether an event belongs to one of these people, and has arrived by their
    /// time in [`EventDeletion::each_by_ms`], if they have one.
    pub fn matcher(
        people: &[Self],
        each_by_ms: &[i64],
        identities: IdentityKeys,
    ) -> impl Fn(&Event<'_>, i64) -> bool + use<> {
        let (users, devices): (BTreeMap<u64, i64>, BTreeMap<u64, i64>) =
            with_times(people, each_by_ms, i64::MAX)
                .map(|(of, ms)| ((of.0, ms), (of.1, ms)))
                .unzip();
        move |event, received_ms| {
            let (user, device) = (event.user_id.as_deref(), event.anonymous_id.as_deref());
            user.and_then(|id| users.get(&identities.user(id))) >= Some(&received_ms)
                || device.and_then(|id| devices.get(&identities.anonymous(id)))
                    >= Some(&received_ms)
        }
    }

    /// The hash of the id as that of a user, which is the key of their profile.
    pub fn as_user(self) -> u64 {
        self.0
    }

    /// The hashes of the id, as that of a user and of a device.
    pub fn hashes(self) -> [u64; 2] {
        [self.0, self.1]
    }

    /// The person's numbers in journey rows, as a user and as a device.
    pub fn in_rows(self) -> [u64; 2] {
        self.hashes().map(tallymesh_journeys::person_of)
    }

    /// Returns the first hash in hexadecimal, for display.
    pub fn number(self) -> String {
        format!("{:016x}", self.0)
    }
}

fn with_times(
    people: &[ForgottenPerson],
    each_by_ms: &[i64],
    until_ms: i64,
) -> impl Iterator<Item = (ForgottenPerson, i64)> {
    let times = each_by_ms.iter().map(move |by_ms| until_ms.min(*by_ms));
    people.iter().copied().zip(times.chain(std::iter::repeat(until_ms)))
}

impl Order {
    /// An order to delete events. `name` identifies it, and the caller says what it has to read.
    pub fn deleting(
        state: &MetaState,
        number: u64,
        name: String,
        back: EventDeletion,
        now_ms: i64,
    ) -> Self {
        let has_rows = state.settings.as_ref().is_some_and(|settings| settings.journeys.is_some());
        Self {
            number,
            definitions_version: state.definitions_version(),
            definition: MetricDefinition {
                name,
                event: Vec::new(),
                dimensions: Vec::new(),
                value: "value".to_owned(),
                filter: Vec::new(),
                description: String::new(),
            },
            is_new: false,
            days: Vec::new(),
            left_out: Vec::new(),
            events: 0,
            began_ms: now_ms,
            ended_ms: None,
            failure: None,
            shards: [].into(),
            waits: None,
            partial_passes: [].into(),
            lost_files: Vec::new(),
            earlier: None,
            repeats_ms: None,
            is_repeated: false,
            late: (has_rows && !back.people.is_empty()).then(|| LateEvents::Seeking([].into())),
            overflow: [].into(),
            back: Some(back),
        }
    }

    /// An order to forget at least one person. Its name does not contain their ids, because the
    /// audit log has it.
    pub fn forgetting(
        state: &MetaState,
        number: u64,
        tenant: &Tenant,
        people: &[ForgottenPerson],
        now_ms: i64,
    ) -> Self {
        let first = people.first().map(|person| person.number()).unwrap_or_default();
        let name = match people.len().saturating_sub(1) {
            0 => format!("people forgotten: {first}"),
            others => format!("people forgotten: {first} and {others} others"),
        };
        let back = EventDeletion {
            which: ShardEventsQuery::all(tenant.as_str()),
            arrived_by_ms: None,
            events: 0,
            metrics: Vec::new(),
            definitions: Vec::new(),
            stays: Vec::new(),
            people: people.to_vec(),
            each_by_ms: Vec::new(),
        };
        // No windows are recomputed, but an order must cover at least one day.
        let from_ms = Grain::Day.floor(now_ms);
        let days = vec![Days { from_ms, to_ms: from_ms + DAY_MS }];
        Self { days, ..Self::deleting(state, number, name, back, now_ms) }
    }

    /// As many orders as it takes to forget these people.
    pub fn forgetting_all(
        state: &MetaState,
        tenant: &Tenant,
        people: impl IntoIterator<Item = ForgottenPerson>,
        now_ms: i64,
    ) -> Vec<Self> {
        let order = |some: &[_]| Self::forgetting(state, rand::random(), tenant, some, now_ms);
        Vec::from_iter(people).chunks(PEOPLE_MAX).map(order).collect()
    }

    /// Marks it as a repeat of the requests of some time; see [`Self::repeats_ms`].
    #[must_use]
    pub fn repeating(self, time_ms: i64) -> Self {
        Self { repeats_ms: Some(time_ms), is_repeated: true, ..self }
    }

    /// Leaves what each of its people has sent after a time; see [`EventDeletion::each_by_ms`].
    #[must_use]
    pub fn sparing_after(self, each_by_ms: Vec<i64>) -> Self {
        let arrived_by_ms = each_by_ms.iter().copied().max();
        let back = self.back.map(|back| EventDeletion { arrived_by_ms, each_by_ms, ..back });
        // A look at late events would find those, too.
        Self { back, late: None, ..self }
    }

    /// The metrics to recompute.
    pub fn metrics(&self, tenant: &Tenant) -> Vec<OfMetric> {
        match &self.back {
            Some(back) => back.metrics.clone(),
            None => vec![OfMetric {
                tenant: tenant.as_str().to_owned(),
                metric: self.definition.name.clone(),
                is_defined: true,
            }],
        }
    }

    pub fn is_running(&self) -> bool {
        self.ended_ms.is_none()
    }

    /// The people whom it forgets. Other orders have none.
    pub fn people(&self) -> &[ForgottenPerson] {
        self.back.as_ref().map_or(&[], |back| &back.people)
    }

    /// Its people, each with a time in UTC milliseconds: `until_ms`, unless theirs is earlier.
    pub fn people_until(&self, until_ms: i64) -> impl Iterator<Item = (ForgottenPerson, i64)> {
        let each_by_ms = self.back.as_ref().map_or(&[][..], |back| &back.each_by_ms);
        with_times(self.people(), each_by_ms, until_ms)
    }

    pub fn has_failed_to_forget(&self) -> bool {
        self.failure.is_some() && !self.people().is_empty()
    }

    /// The last arrival of an event that it may delete, UTC milliseconds.
    pub fn reaches_ms(&self) -> i64 {
        let limit_ms = self.back.as_ref().and_then(|back| back.arrived_by_ms);
        limit_ms.or(self.ended_ms).unwrap_or(i64::MAX)
    }

    pub fn stage(&self, shard: u16) -> Stage {
        self.shards.get(&shard).map_or(Stage::Reading, |share| share.stage)
    }

    /// Whether all shards have reached a stage.
    pub fn has_all(&self, shards: u16, stage: Stage) -> bool {
        (0..shards).all(|shard| self.stage(shard) >= stage)
    }

    pub fn read(&self) -> u64 {
        self.shards.values().map(|share| share.read).sum()
    }

    /// Number of events found so far that will be deleted.
    pub fn taken(&self) -> u64 {
        self.taken_from(Stage::Reading)
    }

    /// Like [`Self::taken`], without the current pass of shards that have not reached a stage.
    pub fn taken_from(&self, stage: Stage) -> u64 {
        let shares = self.shards.values().filter(|share| share.stage >= stage);
        self.earlier.unwrap_or_default().taken + shares.map(|share| share.taken).sum::<u64>()
    }

    /// Makes it run again, after shards were set back.
    fn reopen(&mut self) {
        (self.ended_ms, self.waits, self.is_repeated) = (None, None, true);
        self.partial_passes.clear();
        // Erased rows may be back, so the next pass has to erase them again.
        self.late = None;
    }

    /// Records what the leader of a shard has reported.
    pub(super) fn note(&mut self, shard: u16, mut share: ShardProgress) {
        if let Some(before) = self.shards.get(&shard) {
            share.read = share.read.max(before.read);
            // Only this count says that a pass was full. A leader that has not heard of it yet, or
            // the late report of an earlier one, must not lower it.
            if !self.people().is_empty() {
                share.taken = share.taken.max(before.taken);
            }
        }
        // Its files are back. If another shard has to wait now, this one can delete the rest.
        if share.stage > Stage::Reading && self.partial_passes.get(&shard) > Some(&0) {
            self.partial_passes.remove(&shard);
        }
        self.shards.insert(shard, share);
    }

    /// Ends the order if all shards are done. Shards that may have more events of its people begin
    /// another pass instead, under `next_number`.
    pub(super) fn conclude(&mut self, shards: u16, now_ms: i64, next_number: u64) {
        // An earlier leader may have failed on a file that the next one could read.
        if self.waits.as_ref().is_some_and(|waits| self.stage(waits.shard) == Stage::Done) {
            self.waits = None;
        }
        if !self.has_all(shards, Stage::Done) {
            return;
        }
        let is_full = |share: &ShardProgress| share.taken >= PASS_EVENTS;
        let mut again: BTreeMap<u16, bool> =
            self.shards.iter().map(|(shard, share)| (*shard, is_full(share))).collect();
        if let Some(LateEvents::Seeking(answers)) = &self.late
            && !self.shards.values().any(is_full)
        {
            if answers.len() < usize::from(shards) {
                return;
            }
            again.clone_from(answers);
            self.late = Some(LateEvents::Deleting);
        }
        again.retain(|_, has_more| *has_more);
        if self.people().is_empty() || again.is_empty() {
            self.late = None;
            self.ended_ms = Some(now_ms);
            return;
        }
        let earlier = self.earlier.get_or_insert_default();
        (earlier.count, earlier.ended_ms) = (earlier.count + 1, now_ms);
        if earlier.count >= PASSES_MAX {
            let why = "these people have too many events, or keep sending them as fast as they are \
                       deleted: stop the sender, if any, and repeat the request";
            (self.failure, self.ended_ms) = (Some(why.to_owned()), Some(now_ms));
            return;
        }
        for (_, share) in self.shards.iter_mut().filter(|(shard, _)| again.contains_key(*shard)) {
            earlier.taken += std::mem::take(&mut share.taken);
            share.stage = Stage::Reading;
        }
        self.number = next_number;
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileWait {
    /// The shard that the file belongs to.
    pub shard: u16,
    #[serde(flatten)]
    pub unread: UnreadableFile,
    /// Number of attempts so far.
    pub times: u32,
    /// Time of the next attempt, UTC milliseconds.
    pub until_ms: i64,
}

impl FileWait {
    /// Explanation for operators. `skipped` is the number of files that partial passes left out.
    pub fn message(&self, skipped: u64) -> String {
        let others = match skipped {
            0 | 1 => String::new(),
            all => format!("In all, {all} files are still to be searched. "),
        };
        let UnreadableFile { file, why, is_raw } = &self.unread;
        let how = if *is_raw {
            format!("; to go on without its events: tallymesh events give-up '{file}'")
        } else {
            "; if it is lost: tallymesh lake repair".to_owned()
        };
        format!(
            "waits for the file {file}, which cannot be read: {why}. {others}It goes on by itself \
             when it can{how}"
        )
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreadableFile {
    /// The file's name in the object store, or its path in a data directory.
    pub file: String,
    pub why: String,
    /// Whether the file contains raw events rather than windows. An order can continue without a
    /// file of raw events.
    pub is_raw: bool,
}
