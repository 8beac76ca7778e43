//! What a shard tells a replica that rebuilds lost journey rows ([`super::RowsRebuild`]): first the
//! border between its events whose rows count and later ones, and then the rows, slice by slice.

use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_journeys::part_of;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::event::person::Actor;
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::parcel::{Parcel, put_bytes, shard_of_part, take_bytes};
use tallymesh_protocol::query::events::{ShardEventsQuery, TextsRead};
use tallymesh_protocol::query::journeys::ShardRowsQuery;

use super::outbox::SealedParcel;
use crate::raw::{PinnedRaw, RawOpener};
use crate::windows::{Remaining, ScanStopped};

/// Maximum number of events in a slice, and maximum size of its rows in bytes. The answer may be a
/// parcel larger than that.
const SLICE_EVENTS_MAX: u64 = if cfg!(test) { 12 } else { 1 << 22 };
const SLICE_BYTES_MAX: usize = 8 << 20;

/// A request to one shard. The field names are part of the protocol between nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RawRowsQuery {
    pub(crate) generation: u64,
    pub(crate) target: Target,
    pub(crate) wanted: Wanted,
}

/// The shard whose people's rows are wanted, and the number of shards.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Target {
    pub shard: u16,
    pub shards: u16,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Wanted {
    /// `received` is the last parcel that the target has from the shard that is asked.
    Border {
        received: u64,
    },
    Slice(Slice),
}

/// Some raw events of a shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Slice {
    pub tenant: String,
    /// Event times, both ends included, UTC milliseconds.
    pub times: (i64, i64),
    pub numbers: Range<u64>,
    /// The shard's last replay as of its border. A later one may have deleted some of the events.
    pub swapped_index: u64,
}

/// The answer to a [`RawRowsQuery`].
#[derive(Clone, Debug)]
pub struct RawRows {
    pub(crate) said: Said,
    /// Rows and links of the target's people, like the body of a piece.
    pub(crate) piece: Vec<u8>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Said {
    /// The target has the rows of the events before the number `next`, except those in the piece.
    Border { next: u64, swapped_index: u64 },
    /// The piece has the rows of the slice. Events dated before `since_ms` may be missing.
    Rows { since_ms: Option<i64> },
    /// The slice is too large. These are the times of the events that were read until then.
    TooLarge { times: (i64, i64) },
    /// The rebuild has to start again, for this reason.
    Busy(String),
}

impl RawRowsQuery {
    /// The tenant whose events are read, if any are.
    pub fn tenant(&self) -> Option<&str> {
        match &self.wanted {
            Wanted::Border { .. } => None,
            Wanted::Slice(slice) => Some(&slice.tenant),
        }
    }
}

impl Target {
    fn has(self, person: u64) -> bool {
        shard_of_part(part_of(person), self.shards).0 == self.shard
    }

    fn add_piece(self, parcel: &Parcel, piece: &mut Vec<u8>) {
        let mut pieces = vec![Vec::new(); self.shards.max(1).into()];
        parcel.split(&mut pieces);
        piece.extend(pieces.into_iter().nth(self.shard.into()).unwrap_or_default());
    }
}

impl Slice {
    pub(crate) fn events(&self) -> ShardEventsQuery {
        let (tenant, (from_ms, to_ms)) = (self.tenant.clone(), self.times);
        ShardRowsQuery { tenant, from_ms, to_ms, ..ShardRowsQuery::default() }.events(false)
    }

    /// Divides a slice that was too large because of events at the times `seen`. Imports may date
    /// all events of a day to one moment, so their numbers decide in the end.
    pub(crate) fn divide(&self, seen: (i64, i64)) -> Vec<Self> {
        let ((from_ms, to_ms), Range { start, end }) = (self.times, self.numbers.clone());
        if from_ms == to_ms {
            let halves = [start..start.midpoint(end), start.midpoint(end)..end];
            return halves.map(|numbers| Self { numbers, ..self.clone() }).into();
        }
        let at_ms = seen.0.midpoint(seen.1).clamp(from_ms, to_ms);
        let parts = [(from_ms, at_ms - 1), (at_ms, at_ms), (at_ms + 1, to_ms)];
        let parts = parts.into_iter().filter(|(from_ms, to_ms)| from_ms <= to_ms);
        parts.map(|times| Self { times, ..self.clone() }).collect()
    }
}

impl RawRows {
    /// Encodes an answer for another node: JSON with its length before it (LEB128), and the piece.
    pub fn encode(answer: Result<Self, Problem>) -> Vec<u8> {
        let (said, mut out) = (answer.as_ref().map(|rows| &rows.said), Vec::new());
        put_bytes(&mut out, &serde_json::to_vec(&said).unwrap_or_default());
        out.extend(answer.map(|rows| rows.piece).unwrap_or_default());
        out
    }

    /// `None` if the bytes are invalid.
    pub fn decode(mut rest: &[u8]) -> Option<Result<Self, Problem>> {
        let said: Result<Said, Problem> = serde_json::from_slice(take_bytes(&mut rest)?).ok()?;
        Some(said.map(|said| Self { said, piece: rest.to_vec() }))
    }
}

/// What a shard has pinned to answer a [`RawRowsQuery`], and what it has found so far.
pub struct RawRowsScan {
    target: Target,
    said: Said,
    /// Rows that are not in `piece` yet.
    parcels: Vec<Arc<SealedParcel>>,
    parcel: Parcel,
    piece: Vec<u8>,
    raw: Option<(PinnedRaw, Slice)>,
    remaining: Remaining,
    /// Number and times of the slice's events that have been read.
    events: u64,
    seen: (i64, i64),
}

impl RawRowsScan {
    /// An answer that needs no raw events, with the rows of these parcels.
    pub(crate) fn of_parcels(target: Target, said: Said, parcels: Vec<Arc<SealedParcel>>) -> Self {
        Self {
            target,
            said,
            parcels,
            parcel: Parcel::default(),
            piece: Vec::new(),
            raw: None,
            remaining: Remaining::new([]),
            events: 0,
            seen: (i64::MAX, i64::MIN),
        }
    }

    pub(crate) fn of_slice(target: Target, slice: Slice, mut pinned: PinnedRaw) -> Self {
        pinned.read_only(TextsRead { ids: false, ..TextsRead::ALL }, Some(Vec::new()));
        // This covers names that expire sooner, too: their rows go with them, but not their links.
        let since_ms = pinned.kept_since_ms();
        let empty = Self::of_parcels(target, Said::Rows { since_ms }, Vec::new());
        Self { remaining: pinned.remaining(), raw: Some((pinned, slice)), ..empty }
    }

    pub fn remaining(&self) -> &Remaining {
        &self.remaining
    }

    /// Reads until it is done, or comes to a file that has to be fetched. `keys` are those of
    /// [`RawRowsQuery::tenant`].
    ///
    /// # Errors
    /// Raw events cannot be read, or `should_stop` says so.
    pub fn read(
        &mut self,
        keys: &IdentityKeys,
        open: RawOpener<'_>,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<(), ScanStopped> {
        let Self { target, parcel, piece, raw, remaining, events, seen, .. } = self;
        let Some((pinned, slice)) = raw else { return Ok(()) };
        let (mut is_too_large, times) = (false, slice.times.0..=slice.times.1);
        let read =
            pinned.read_remaining(remaining, &slice.events(), open, should_stop, &mut |raw| {
                let time_ms = raw.event.timestamp_ms.unwrap_or(raw.received_ms);
                if !times.contains(&time_ms) || !slice.numbers.contains(&raw.number) {
                    return Ok(());
                }
                (*events, *seen) = (*events + 1, (seen.0.min(time_ms), seen.1.max(time_ms)));
                is_too_large = *events > SLICE_EVENTS_MAX || piece.len() > SLICE_BYTES_MAX;
                if is_too_large {
                    return Err(ScanStopped::Cancelled);
                }
                let actor = Actor::of(&raw.event, keys);
                if target.has(actor.person(time_ms).0)
                    || (actor.is_link() && target.has(actor.visitor))
                {
                    parcel.push_event(&slice.tenant, &raw.event, keys);
                }
                if parcel.is_full() {
                    target.add_piece(&std::mem::take(parcel), piece);
                }
                Ok(())
            });
        if is_too_large {
            *self = Self::of_parcels(self.target, Said::TooLarge { times: self.seen }, Vec::new());
            return Ok(());
        }
        read
    }

    /// # Errors
    /// [`ScanStopped::History`] if something has not been read.
    pub fn finish(self) -> Result<RawRows, ScanStopped> {
        let Self { target, said, parcels, parcel, mut piece, raw, remaining, .. } = self;
        if raw.is_some() && !remaining.is_empty() {
            return Err(ScanStopped::History);
        }
        let waiting = parcels.iter().map(|one| one.parcel());
        waiting.chain([&parcel]).for_each(|parcel| target.add_piece(parcel, &mut piece));
        Ok(RawRows { said, piece })
    }
}
