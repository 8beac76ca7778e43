//! The outbox has the rows of the events that this shard counted, until the shards of their people
//! have them. Queries read them here meanwhile.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};

use tallymesh_journeys::{RunBuilder, varint};
use tallymesh_protocol::event::batch::ArchivedShardBatch;
use tallymesh_protocol::event::person::actors;
use tallymesh_protocol::parcel::{Parcel, ParcelRow};
use tallymesh_protocol::query::journeys::KindSaid;

use super::rows::NumberedRun;

/// Maximum size of the sealed parcels, in bytes: about three million rows. They pile up only while
/// a shard has no majority, or during a backup.
const SEALED_BYTES_MAX: usize = if cfg!(test) { 16 << 10 } else { 64 << 20 };
/// Maximum size of the parcels that a replay holds, in bytes. That is more than its events need.
const STAGED_BYTES_MAX: usize = 256 << 20;

/// A parcel with its place in the order of parcels.
#[derive(Clone, Default)]
pub struct SealedParcel {
    /// The log time of sealing, or more if that is needed to make ids increase. A shard that was
    /// set back by a recovery therefore does not use an id twice.
    pub id: u64,
    /// The id of the parcel before this one, or 0.
    pub previous: u64,
    parcel: Parcel,
    /// The rows as queries need them, by tenant. Not part of the state.
    runs: OnceLock<BTreeMap<String, (Vec<KindSaid>, NumberedRun)>>,
}

impl SealedParcel {
    pub fn parcel(&self) -> &Parcel {
        &self.parcel
    }

    /// The rows of a tenant as a run, and their kinds.
    pub(super) fn run_of(&self, tenant: &str) -> Option<&(Vec<KindSaid>, NumberedRun)> {
        self.runs.get_or_init(|| runs_of(&self.parcel)).get(tenant)
    }
}

fn runs_of(parcel: &Parcel) -> BTreeMap<String, (Vec<KindSaid>, NumberedRun)> {
    let (mut tenants, mut drafts) = (BTreeMap::new(), Vec::<(Vec<KindSaid>, RunBuilder)>::new());
    let mut places = Vec::new();
    for key in parcel.keys() {
        places.push(key.map(|key| {
            let at = *tenants.entry(key.tenant).or_insert(drafts.len());
            drafts.resize_with(tenants.len(), Default::default);
            drafts[at].0.push(KindSaid::of_key(&key));
            (at, drafts[at].0.len() as u32 - 1)
        }));
    }
    for ParcelRow { actor, time_ms, key } in parcel.rows() {
        let Some((at, kind)) = places[usize::from(key)] else { continue };
        let ((person, is_unnamed), run) = (actor.person(time_ms), &mut drafts[at].1);
        run.push(person, is_unnamed, time_ms, kind);
        if actor.is_link() {
            run.count_link(super::rows::one_report(actor.visitor, actor.user, time_ms));
        }
    }
    let finish = |(tenant, at): (&str, usize)| {
        let (kinds, run) = std::mem::take(&mut drafts[at]);
        (tenant.to_owned(), (kinds, NumberedRun::new(run.build())))
    };
    tenants.into_iter().map(finish).collect()
}

#[derive(Clone, Default)]
pub(super) struct Outbox {
    /// The id of the last parcel that all shards have.
    delivered: u64,
    sealed: VecDeque<Arc<SealedParcel>>,
    /// The parcel that is being filled. Its `previous` is the last id that was given out, and its
    /// `id` the lowest that it can get.
    open: Arc<SealedParcel>,
    /// Log time of the first row in `open`.
    opened_ms: i64,
    /// Removals that take effect if the running replay does.
    staged: Vec<Arc<Parcel>>,
}

impl Outbox {
    pub fn delivered_id(&self) -> u64 {
        self.delivered
    }

    pub fn sealed(&self) -> impl Iterator<Item = &Arc<SealedParcel>> {
        self.sealed.iter()
    }

    /// The sealed parcels and the open one.
    pub fn all(&self) -> impl Iterator<Item = &Arc<SealedParcel>> {
        self.sealed.iter().chain([&self.open])
    }

    /// The sealed parcels after `id`, and the open one.
    pub fn after(&self, id: u64) -> impl Iterator<Item = &Arc<SealedParcel>> {
        self.sealed.iter().filter(move |sealed| sealed.id > id).chain([&self.open])
    }

    pub fn opened_ms(&self) -> Option<i64> {
        (!self.open.parcel.is_empty()).then_some(self.opened_ms)
    }

    pub fn has_room(&self) -> bool {
        let added = self.sealed.iter().filter(|sealed| !sealed.parcel.is_removal);
        added.map(|sealed| sealed.parcel.bytes()).sum::<usize>() < SEALED_BYTES_MAX
    }

    /// See [`super::JourneyStore::record`]. Events before `gone_ms` get no rows.
    pub fn record(
        &mut self,
        log_time_ms: i64,
        gone_ms: i64,
        batch: &ArchivedShardBatch,
        people: &[u8],
        skipped: &[u32],
    ) {
        let mut skipped = skipped.iter().peekable();
        let events = actors(batch, people).zip(batch.keys.iter().zip(batch.times.iter())).zip(0..);
        let mut events = events
            .filter(|((_, (_, time)), at)| {
                skipped.next_if_eq(&at).is_none() && time.to_native() >= gone_ms
            })
            .map(|((actor, (key, time)), _)| (actor, key.to_native() as usize, time.to_native()))
            .peekable();
        while events.peek().is_some() {
            if self.open.parcel.is_empty() {
                self.opened_ms = log_time_ms;
            }
            // Each key of the batch is looked up once.
            let mut indexes = vec![None; batch.key_ends.len()];
            let open = Arc::make_mut(&mut self.open);
            (open.id, open.runs) = (open.previous + 1, OnceLock::new());
            while !open.parcel.is_full()
                && let Some((actor, at, time_ms)) = events.next()
            {
                let key = *indexes[at].get_or_insert_with(|| open.parcel.index_of(batch.key(at)));
                open.parcel.push(ParcelRow { actor, time_ms, key });
            }
            if open.parcel.is_full() {
                self.seal(log_time_ms);
            }
        }
    }

    pub fn seal(&mut self, log_time_ms: i64) {
        if !self.open.parcel.is_empty() {
            let open = Arc::unwrap_or_clone(std::mem::take(&mut self.open));
            self.push(log_time_ms, open);
        }
    }

    /// Adds a complete parcel. The open one is sealed first, because queries rely on it to be the
    /// next one.
    pub fn add(&mut self, log_time_ms: i64, parcel: Parcel) {
        self.seal(log_time_ms);
        let previous = self.open.previous;
        self.push(log_time_ms, SealedParcel { previous, parcel, ..SealedParcel::default() });
    }

    fn push(&mut self, log_time_ms: i64, next: SealedParcel) {
        let id = (next.previous + 1).max(log_time_ms.max(0) as u64);
        self.sealed.push_back(Arc::new(SealedParcel { id, ..next }));
        self.open = Arc::new(SealedParcel { id: id + 1, previous: id, ..SealedParcel::default() });
    }

    pub fn delivered(&mut self, id: u64) {
        while let Some(sealed) = self.sealed.pop_front_if(|sealed| sealed.id <= id) {
            self.delivered = sealed.id;
        }
    }

    pub fn stage(&mut self, parcel: Parcel) -> bool {
        let bytes: usize = self.staged.iter().map(|staged| staged.bytes()).sum();
        let has_room = bytes + parcel.bytes() <= STAGED_BYTES_MAX;
        if has_room {
            self.staged.push(Arc::new(parcel));
        }
        has_room
    }

    pub fn unstage(&mut self, log_time_ms: i64, are_deleted: bool) {
        for parcel in std::mem::take(&mut self.staged).into_iter().filter(|_| are_deleted) {
            self.add(log_time_ms, Arc::unwrap_or_clone(parcel));
        }
    }

    /// Appends the outbox. Numbers are LEB128: the last delivered id, the log time of the open
    /// parcel's first row, the number of staged parcels, these parcels, and then the sealed parcels
    /// and the open one, each with its `previous` before it.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let head = [self.delivered, self.opened_ms as u64, self.staged.len() as u64];
        head.into_iter().for_each(|number| varint::put(out, number));
        self.staged.iter().for_each(|staged| staged.encode(out));
        for one in self.all() {
            varint::put(out, one.previous);
            one.parcel.encode(out);
        }
    }

    pub fn decode(mut rest: &[u8]) -> Option<Self> {
        let (delivered, opened_ms) = (varint::take(&mut rest)?, varint::take(&mut rest)? as i64);
        let staged = (0..varint::take(&mut rest)?).map(|_| Parcel::decode(&mut rest).map(Arc::new));
        let staged = staged.collect::<Option<_>>()?;
        let mut all: Vec<SealedParcel> = Vec::new();
        while !rest.is_empty() {
            let (previous, parcel) = (varint::take(&mut rest)?, Parcel::decode(&mut rest)?);
            all.last_mut().into_iter().for_each(|before| before.id = previous);
            let id = previous.checked_add(1)?;
            all.push(SealedParcel { id, previous, parcel, runs: OnceLock::new() });
        }
        let open = Arc::new(all.pop()?);
        let sealed = all.into_iter().map(Arc::new).collect();
        Some(Self { delivered, sealed, open, opened_ms, staged })
    }
}
