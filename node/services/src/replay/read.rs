//! Reads the raw events of one shard for a replay, and turns them into the rows from which new
//! windows are built. This runs on a thread of its own.

mod opener;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt;
use rkyv::util::AlignedVec;
use tallymesh_actors::ShardRouter;
use tallymesh_protocol::encode::recount::Recounter;
use tallymesh_protocol::event::Event;
use tallymesh_protocol::hash::{IdentityKeys, ShardId};
use tallymesh_protocol::parcel::{Erased, Parcel};
use tallymesh_protocol::query::events::{EventMatcher, ShardEventsQuery};
use tallymesh_protocol::replay::deleted::{
    DELETED_MAX, DeletedEvents, Numbers, REMEMBERED_STRETCHES_MAX, STRETCHES_MAX, half_of, ids_of,
};
use tallymesh_protocol::replay::{Days, is_within, stretches_of};
use tallymesh_protocol::time::{DAY_MS, Grain, rfc3339};
use tallymesh_storage::journeys::WithRows;
use tallymesh_storage::raw::PinnedRaw;
use tallymesh_storage::shard::replay::Holders;
use tallymesh_storage::shard::{Openers, PinnedQuery, QueryFailed};
use tallymesh_storage::windows::{KeptFile, ScanStopped};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::Instant;

pub use self::opener::IfUnreadable;
use self::opener::Opener;
use super::order::{ForgottenPerson, Order, PASS_EVENTS, UnreadableFile};
use crate::lake::History;
use crate::lake::unreadable_files::own_file;

/// Size of the rows in one log entry, in bytes.
pub(super) const PIECE_BYTES: usize = 1 << 20;
/// Maximum number of event ids per lookup in a shard. A lookup blocks the shard's log entries while
/// it runs.
const IDS_AT_ONCE: usize = 4_096;
const LOOK_TIME_MAX: Duration = Duration::from_secs(10);
/// Number of ranges of deleted events that are kept for requests to forget people, so that neither
/// a large deletion nor one very active person can keep others from being forgotten.
const RESERVED_STRETCHES: usize = 2 * STRETCHES_MAX;

/// Why a shard's windows were not recomputed.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// A temporary failure; the replay should be retried.
    #[error("{0}")]
    Transient(String),
    /// A file cannot be read. The replay is retried, but that may take days, so other replays go
    /// first.
    #[error("{}: {}", .0.file, .0.why)]
    Unreadable(UnreadableFile),
    /// A failure that retrying cannot fix.
    #[error("{0}")]
    Permanent(String),
}

/// A consistent view of a shard's events, taken at one log index.
pub struct ShardEvents {
    pub shard: ShardId,
    pub attempt: u64,
    pub raw: PinnedRaw,
    pub asked: ShardEventsQuery,
    /// Query for the number of counted events by day.
    pub counted: PinnedQuery,
    /// The first day of `counted`.
    pub first_ms: i64,
    /// Raw events with this number or a higher one are counted in the new windows as they arrive.
    pub border: u64,
    pub days: Vec<Days>,
    /// How long before its own timestamp an event may arrive, in milliseconds.
    pub ahead_ms: i64,
    /// Events that arrived before this time may be those of people who were forgotten, which are
    /// still counted. UTC milliseconds.
    pub forgot_ms: Option<i64>,
    pub takes: Option<DeletionScan>,
    pub if_unreadable: IfUnreadable,
}

/// What a reading has learned about the history files.
pub struct FilesRead {
    /// Which of them hold events that it found to delete.
    pub holders: Holders,
    /// Number of those that it could not read.
    pub skipped: u64,
}

/// Finds the events to delete.
pub struct DeletionScan {
    pub which: ShardEventsQuery,
    /// Events that arrived after this time stay, UTC milliseconds.
    pub arrived_by_ms: Option<i64>,
    /// If set, deletes all events of these people instead. Their event ids are remembered, so that
    /// a resend does not bring them back.
    pub people: Vec<ForgottenPerson>,
    /// `arrived_by_ms` for each of them, if they differ.
    pub each_by_ms: Vec<i64>,
    /// Maximum number of further event ids that the shard can be told to forget.
    pub ids_max: usize,
    /// The arrival time from which the shard remembers event ids, in UTC milliseconds.
    pub known_ms: i64,
    /// Which events have journey rows. These are deleted with them.
    pub with_rows: Option<WithRows>,
    /// Whether all other rows of the people go as well. They may be older than any raw event.
    pub erases_rows: bool,
    pub limits: PassLimits,
}

/// How much one pass over the events of a shard may delete.
#[derive(Clone, Copy)]
pub struct PassLimits {
    /// Number of events after which the rest is left to the next pass.
    events: u64,
    /// Number of further ranges of deleted events that the shard can remember.
    room: usize,
}

impl PassLimits {
    /// For a cluster with older nodes, which know no passes.
    pub const NONE: Self = Self { events: u64::MAX, room: usize::MAX };

    /// The limits for a shard that remembers so many ranges already.
    pub fn of(order: &Order, remembered: usize) -> Self {
        Self {
            // Metrics are recomputed without all deleted events at once, so that takes one pass.
            events: if order.people().is_empty() { u64::MAX } else { PASS_EVENTS },
            room: REMEMBERED_STRETCHES_MAX.saturating_sub(remembered),
        }
    }

    fn room(self, with_reserve: bool) -> usize {
        if with_reserve { self.room } else { self.room.saturating_sub(RESERVED_STRETCHES) }
    }
}

/// Looks up the ids of events in files. The files only have ids that clients sent, not the hashes
/// that shards remember.
struct Ids<'a> {
    shard: ShardId,
    takes: &'a DeletionScan,
    router: &'a ShardRouter,
    waits: &'a Handle,
    /// Candidates that have not been looked up yet.
    maybe: Vec<u128>,
    known: Vec<u128>,
}

impl Ids<'_> {
    fn push(&mut self, event: &Event<'_>) -> Result<(), ReplayError> {
        let Self { shard, takes, router, maybe, .. } = self;
        ids_of(&takes.which.tenant, event, *shard, router.shards(), &mut |id| maybe.push(id));
        if self.maybe.len() >= IDS_AT_ONCE { self.look_up() } else { Ok(()) }
    }

    /// Asks the shard which of the ids it remembers.
    fn look_up(&mut self) -> Result<(), ReplayError> {
        let maybe = std::mem::take(&mut self.maybe);
        let looked = self
            .router
            .look(self.shard, Instant::now() + LOOK_TIME_MAX, move |state| state.known_ids(&maybe));
        self.known.extend(
            self.waits
                .block_on(looked)?
                .map_err(|error| ReplayError::Transient(error.to_string()))?,
        );
        Ok(())
    }
}

/// The content of one log entry.
pub enum Piece {
    Rows(AlignedVec<16>),
    /// Deleted events, and their days.
    Taken(Vec<u8>, Vec<Days>),
    /// An encoded parcel with journey rows to delete, and their generation.
    TakenRows(Vec<u8>, u64),
}

impl ShardEvents {
    /// Reads all events, sends the results to `pieces` one log entry at a time, and counts the
    /// events in `read`. If this fails, the entries must not be used, because days may be
    /// incomplete. If `again` is `None`, events are only deleted, so incomplete days do not matter.
    ///
    /// # Errors
    /// See [`ReplayError`].
    pub fn read(
        self,
        mut again: Option<Recounter>,
        identities: &IdentityKeys,
        router: &ShardRouter,
        history: &Arc<History>,
        pieces: &mpsc::Sender<Piece>,
        read: &AtomicU64,
    ) -> Result<FilesRead, ReplayError> {
        let files = history.events_in_order(router, self.raw.left().to_vec());
        let opener = RefCell::new(Opener::new(history, files, self.if_unreadable));
        let (ahead_ms, forgot_ms) = (self.ahead_ms, self.forgot_ms);
        let Self { shard, attempt, raw, asked, counted, first_ms, border, days, takes, .. } = self;
        let waits = Handle::current();
        // Files are read one after the other, so an event is from the file that was opened last.
        let (holders, reading) = (RefCell::new(Holders::default()), RefCell::new(None));
        let open = |kept: &KeptFile| {
            if takes.is_some() {
                holders.borrow_mut().note(attempt, &kept.file, false);
                *reading.borrow_mut() = Some(kept.file.clone());
            }
            opener.borrow_mut().open(kept)
        };
        let is_of_people = again.is_none();
        let needs_properties = again.as_ref().is_some_and(Recounter::needs_properties);
        let (mut found, mut cut) = (BTreeMap::<i64, u64>::new(), None);
        let send = |piece: Option<AlignedVec<16>>| match piece {
            Some(piece) => {
                pieces.blocking_send(Piece::Rows(piece)).map_err(|_| ScanStopped::Cancelled)
            }
            None => Ok(()),
        };
        let mut rows = Parcel::removal();
        let send_rows = |rows: &mut Parcel, of: &WithRows| {
            let mut bytes = Vec::new();
            std::mem::replace(rows, Parcel::removal()).encode(&mut bytes);
            let piece = Piece::TakenRows(bytes, of.generation);
            pieces.blocking_send(piece).map_err(|_| ScanStopped::Cancelled)
        };
        let (mut numbers, mut taken_of, mut not_looked_up) = (Vec::new(), BTreeSet::new(), None);
        let mut matcher = takes.as_ref().map(|takes| {
            let ids =
                Ids { shard, takes, router, waits: &waits, maybe: Vec::new(), known: Vec::new() };
            (EventMatcher::new(&takes.which), ids)
        });
        let (people, each_by_ms) =
            takes.as_ref().map_or((&[][..], &[][..]), |takes| (&takes.people, &takes.each_by_ms));
        let is_theirs = ForgottenPerson::matcher(people, each_by_ms, *identities);
        let goes = |matcher: &mut EventMatcher<'_>,
                    DeletionScan { which, people, .. }: &DeletionScan,
                    event: &Event<'_>,
                    (time_ms, received_ms): (i64, i64)| {
            if !people.is_empty() {
                return is_theirs(event, received_ms);
            }
            (which.from_ms..which.before.time_ms).contains(&time_ms)
                && matcher.has_name(&event.name)
                && matcher.matches(event)
        };
        let mut is_pass_full = false;
        let outcome = raw.read(&asked, &open, &|| pieces.is_closed(), &mut |raw| {
            let time_ms = raw.event.timestamp_ms.unwrap_or(raw.received_ms);
            if !is_of_people && !is_within(&days, time_ms) {
                return Ok(());
            }
            *found.entry(Grain::Day.floor(time_ms)).or_default() += 1;
            read.fetch_add(1, Ordering::Relaxed);
            if raw.is_cut && needs_properties {
                cut.get_or_insert(time_ms);
            }
            if raw.number >= border {
                return Ok(());
            }
            if let Some((matcher, ids)) = &mut matcher
                && ids.takes.arrived_by_ms.is_none_or(|by_ms| raw.received_ms <= by_ms)
                && goes(matcher, ids.takes, &raw.event, (time_ms, raw.received_ms))
            {
                // It may only match because its properties are missing.
                if raw.is_cut && !is_of_people && matcher.filters_by_properties() {
                    cut.get_or_insert(time_ms);
                }
                numbers.push(raw.number);
                if let Some(file) = reading.take() {
                    holders.borrow_mut().note(attempt, &file, true);
                }
                taken_of.insert(Grain::Day.floor(time_ms));
                if let Some(of) = ids.takes.with_rows.as_ref().filter(|of| of.has(raw.number)) {
                    rows.push_event(&asked.tenant, &raw.event, identities);
                    if rows.is_full() {
                        send_rows(&mut rows, of)?;
                    }
                }
                if ids.takes.people.is_empty()
                    && raw.received_ms >= ids.takes.known_ms
                    && let Err(why) = ids.push(&raw.event)
                {
                    not_looked_up = Some(why);
                    return Err(ScanStopped::Cancelled);
                }
                is_pass_full = numbers.len() as u64 >= ids.takes.limits.events;
                return if is_pass_full {
                    Err(ScanStopped::Cancelled)
                } else if numbers.len() > DELETED_MAX {
                    Err(ScanStopped::TooManyCells { cells_max: DELETED_MAX })
                } else {
                    Ok(())
                };
            }
            let Some(again) = &mut again else { return Ok(()) };
            again.push(&raw.event, time_ms, raw.number);
            if again.bytes() >= PIECE_BYTES { send(again.take()) } else { Ok(()) }
        });
        let last = RefCell::new(opener.borrow_mut().last.take());
        let stopped = |why: ScanStopped| match why {
            ScanStopped::TooManyCells { .. } => too_many(is_of_people),
            ScanStopped::History => match last.take().or_else(|| damaged_here(&raw, shard, router))
            {
                Some(unread) => ReplayError::Unreadable(unread),
                None => ReplayError::Transient("raw events cannot be read now".to_owned()),
            },
            why => ReplayError::Transient(format!("raw events cannot be read now: {why}")),
        };
        if let Some(why) = not_looked_up {
            return Err(why);
        }
        let outcome = if is_pass_full { Ok(()) } else { outcome };
        outcome.and_then(|()| send(again.as_mut().and_then(Recounter::take))).map_err(stopped)?;
        *last.borrow_mut() = None;
        if let Some((_, mut ids)) = matcher {
            ids.look_up()?;
            let (numbers, takes) = (Numbers::of(numbers), ids.takes);
            let mut ids: Vec<u64> = ids.known.into_iter().map(half_of).collect();
            if takes.people.is_empty() {
                // Events that are not in files yet still have the exact ids, including generated
                // ones.
                raw.ids(&numbers, takes.known_ms, &mut |id| ids.push(half_of(id)))
                    .map_err(stopped)?;
            }
            ids.sort_unstable();
            ids.dedup();
            if ids.len() > takes.ids_max {
                let why = "too many events were deleted within `dedup.horizon` to remove the ids \
                           of these now: try again in some hours, or choose fewer days at a time";
                return Err(ReplayError::Permanent(why.to_owned()));
            }
            let taken = DeletedEvents { numbers, ids };
            if taken.numbers.stretches().len() > STRETCHES_MAX || taken.ids.len() > DELETED_MAX {
                return Err(too_many(is_of_people));
            }
            let may_use_reserve = is_of_people && !is_pass_full;
            if taken.numbers.stretches().len() > takes.limits.room(may_use_reserve) {
                return Err(ReplayError::Permanent(format!(
                    "shard {shard} cannot keep track of more deleted events for now: try again in \
                     four days, once `tallymesh lake status` shows no files to rewrite"
                )));
            }
            if takes.erases_rows {
                let people = takes.people.iter().flat_map(|person| person.in_rows()).collect();
                rows.erased = Erased { tenant: asked.tenant.clone(), people };
            }
            if let Some(of) = takes.with_rows.as_ref().filter(|_| !rows.is_empty()) {
                send_rows(&mut rows, of).map_err(stopped)?;
            }
            let mut days = stretches_of(&taken_of);
            for piece in taken.pieces() {
                pieces
                    .blocking_send(Piece::Taken(piece, std::mem::take(&mut days)))
                    .map_err(|_| stopped(ScanStopped::Cancelled))?;
            }
        }
        if let Some(time_ms) = cut {
            let why = format!(
                "an event of {} had properties too long to be kept, or arrived while \
                 `retention.raw` was 0s: leave that day out",
                rfc3339(time_ms)
            );
            return Err(ReplayError::Permanent(why));
        }
        let files = FilesRead { holders: holders.take(), skipped: opener.borrow().skipped };
        if is_of_people {
            return Ok(files);
        }
        // Raw events may have been deleted since the days were checked, or without a record of it,
        // as older builds did. The swap cannot be undone, so every day is compared.
        let windows = by_day(counted, router, history, &waits)?;
        let events_of = |day_ms: i64| {
            windows.get(((day_ms - first_ms) / DAY_MS) as usize).copied().unwrap_or_default()
        };
        let lacks_events = |day_ms: &i64| {
            let (found, counted) = (found.get(day_ms).copied().unwrap_or(0), events_of(*day_ms));
            let arrived_ms = Some(day_ms.saturating_sub(ahead_ms));
            if raw.kept_since_ms() > arrived_ms {
                found != counted
            } else {
                found < counted && forgot_ms <= arrived_ms
            }
        };
        let mut starts =
            days.iter().flat_map(|days| (days.from_ms..days.to_ms).step_by(DAY_MS as usize));
        match starts.find(lacks_events) {
            Some(day_ms) => Err(ReplayError::Permanent(format!(
                "some raw events of {} no longer exist: start again without that day",
                &rfc3339(day_ms)[..10]
            ))),
            None => Ok(files),
        }
    }
}

/// Describes the damaged file of raw events on this node's disk, if there is one.
fn damaged_here(raw: &PinnedRaw, shard: ShardId, router: &ShardRouter) -> Option<UnreadableFile> {
    let file = own_file(shard, raw.damaged()?);
    let others = if router.cluster().is_some() {
        ", whose replica is rebuilt if another one is intact"
    } else {
        ""
    };
    Some(UnreadableFile {
        file,
        why: format!("it is damaged on the disk of the node that leads shard {shard}{others}"),
        is_raw: true,
    })
}

fn too_many(is_of_people: bool) -> ReplayError {
    let advice = if is_of_people {
        "upgrade all nodes, or name fewer people"
    } else {
        "choose fewer days at a time"
    };
    ReplayError::Permanent(format!("these are more events than can be deleted at once: {advice}"))
}

fn by_day(
    mut counted: PinnedQuery,
    router: &ShardRouter,
    history: &Arc<History>,
    waits: &Handle,
) -> Result<Vec<u64>, ReplayError> {
    let needed = counted.remaining().files().iter().cloned().collect();
    let files = RefCell::new(history.windows_in_order(router, needed));
    // The query asks for its files in this order.
    let windows = &|_: &KeptFile| waits.block_on(files.borrow_mut().next())?.1.ok();
    let failed = |error: QueryFailed| ReplayError::Transient(error.to_string());
    counted.read(Openers { windows, ..Openers::NONE }, &|| false).map_err(failed)?;
    if let Some(kept) = counted.remaining().files().front() {
        let why = "it has windows of these days, and cannot be read now".to_owned();
        return Err(ReplayError::Unreadable(UnreadableFile {
            file: kept.file.name.clone(),
            why,
            is_raw: false,
        }));
    }
    let answer = counted.finish().map_err(failed)?.with_cells_only();
    let mut events =
        vec![0; answer.cells.iter().map(|cell| cell.bucket as usize + 1).max().unwrap_or(0)];
    answer.cells.iter().for_each(|cell| events[cell.bucket as usize] += cell.values.count);
    Ok(events)
}
