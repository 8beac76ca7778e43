//! Applies what concerns journey rows to the state of a shard ([`crate::journeys::JourneyStore`]).

use std::sync::Arc;

use tallymesh_protocol::event::batch::people_section;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::parcel::{Envelope, Message};

use super::{AppendOutcome, ShardState};
use crate::journeys::{
    Backfill, Delivery, JourneyStore, LostRows, Piece, PinnedJourneys, RawRowsQuery, RawRowsScan,
    RebuildStopped, RebuiltRows, RowFile, RowsRebuild, Said, SealedParcel, Wanted, WithRows,
};
use crate::raw::BatchToStore;

/// Maximum number of parcels whose rows are sent with a border. More only wait after a fault.
const BORDER_PARCELS_MAX: usize = 8;

impl ShardState {
    /// Pins the stored rows of a tenant. `None` if the shard does not have rows of all its events.
    pub fn pin_journeys(&self, tenant: &str) -> Option<PinnedJourneys> {
        self.journeys.as_ref()?.pin(tenant, self.raw.shared_own(), self.log_time_ms)
    }

    /// The files of journey rows in the last snapshot.
    pub fn row_files(&self) -> Vec<RowFile> {
        self.journeys.iter().flat_map(JourneyStore::files).collect()
    }

    /// Starts to rebuild rows that this replica of `shard` has lost.
    ///
    /// # Errors
    /// See [`JourneyStore::rebuild`].
    pub fn rebuild_rows(
        &self,
        lost: LostRows,
        shard: ShardId,
        shards: u16,
    ) -> Result<RowsRebuild, RebuildStopped> {
        let none = || RebuildStopped::Busy("no journey rows are stored".to_owned());
        self.journeys.as_ref().ok_or_else(none)?.rebuild(lost, shard, shards)
    }

    /// See [`JourneyStore::stage_rebuilt`].
    pub fn stage_rebuilt_rows(&self, rebuilt: &Arc<RebuiltRows>) -> bool {
        self.journeys.as_ref().is_some_and(|journeys| journeys.stage_rebuilt(rebuilt))
    }

    /// Pins what is needed to answer a replica that rebuilds rows.
    pub fn raw_rows(&self, asked: RawRowsQuery) -> RawRowsScan {
        let (RawRowsQuery { generation, target, wanted }, swapped_index) =
            (asked, self.swapped_index());
        let busy = |why: &str| RawRowsScan::of_parcels(target, Said::Busy(why.into()), Vec::new());
        let Some(journeys) = self.journeys.as_ref().filter(|own| own.generation() == generation)
        else {
            return busy("`retention.journeys` is being changed");
        };
        match wanted {
            Wanted::Slice(slice) if slice.swapped_index != swapped_index => {
                busy("events are being deleted or replayed")
            }
            Wanted::Slice(slice) => {
                let pinned = self.pin_raw(&slice.events());
                RawRowsScan::of_slice(target, slice, pinned)
            }
            Wanted::Border { .. } if journeys.unfilled().is_some() => {
                busy("journey rows are still being made of raw events")
            }
            Wanted::Border { received } => match journeys.parcels_after(received) {
                Some(parcels) if parcels.iter().any(|one| one.parcel().is_removal) => {
                    busy("journey rows are being deleted")
                }
                Some(parcels) if parcels.len() <= BORDER_PARCELS_MAX => {
                    let border = Said::Border { next: self.raw.next(), swapped_index };
                    RawRowsScan::of_parcels(target, border, parcels)
                }
                _ => busy("journey rows are on their way between shards"),
            },
        }
    }

    /// The generation of the rows, and the oldest parcels that have to be delivered.
    pub fn sealed_parcels(&self, count_max: usize) -> Option<(u64, Vec<Arc<SealedParcel>>)> {
        let journeys = self.journeys.as_ref()?;
        Some((journeys.generation(), journeys.sealed().take(count_max).cloned().collect()))
    }

    /// Whether rows of events that were deleted here may still be stored in other shards.
    pub fn is_removing_rows(&self) -> bool {
        self.journeys.as_ref().is_some_and(JourneyStore::is_removing)
    }

    /// Which raw events have rows. While a replay runs, this does not change for the events before
    /// its border. `None` if no rows are stored.
    pub fn with_rows(&self) -> Option<WithRows> {
        self.journeys.as_ref().map(JourneyStore::with_rows)
    }

    /// Pins the next raw events that have no rows. `None` if there are none, or a replay may be
    /// about to delete some.
    pub fn backfill(&self) -> Option<Backfill> {
        let journeys = self.journeys.as_ref().filter(|_| !self.replays.is_running())?;
        let (from, to) = journeys.unfilled()?;
        Some(Backfill {
            generation: journeys.generation(),
            numbers: from..to,
            swapped_index: self.swapped_index(),
            first_held: self.raw.first_held(),
            kept_since_ms: self.raw_kept_since_ms().max(self.raw.outlived_since_ms()),
            raw: self.raw_since(from),
        })
    }

    /// Events that arrived before this time may be missing among the raw events.
    fn raw_kept_since_ms(&self) -> Option<i64> {
        let has_none = !self.settings.keeps_raw() && self.counters.events > 0;
        self.raw.kept_since_ms().max(has_none.then(|| self.log_time_ms.saturating_add(1)))
    }

    /// Starts or stops storing rows, after the settings have changed.
    pub(super) fn configure_journeys(&mut self) {
        let wanted = self.settings.journeys.map(|settings| settings.generation);
        if wanted != self.journeys.as_ref().map(JourneyStore::generation) {
            self.raw.went.replaced += u64::from(self.journeys.is_some());
            let (raw_events, since_ms) = (self.raw.next(), self.raw_kept_since_ms());
            self.journeys = wanted.map(|wanted| JourneyStore::new(wanted, raw_events, since_ms));
        }
        self.expire_journeys(true);
    }

    pub(super) fn expire_journeys(&mut self, at_once: bool) {
        if let Some((journeys, settings)) = self.journeys.as_mut().zip(self.settings.journeys) {
            let has_old =
                journeys.expire(self.log_time_ms, settings.kept_ms, self.raw.own(), at_once);
            self.raw.went.expired += u64::from(has_old);
        }
    }

    /// Makes rows of the events of a batch that were counted. `numbers` are theirs as raw events.
    pub(super) fn record_rows(
        &mut self,
        part: BatchToStore<'_>,
        skipped: &[u32],
        numbers: (u64, u64),
    ) {
        let Some(journeys) = &mut self.journeys else { return };
        // A node that has not heard of the setting yet sends no section about people.
        let is_recorded = people_section(part.bytes)
            .is_some_and(|people| journeys.record(self.log_time_ms, part.batch, people, skipped));
        if !is_recorded {
            let times = || part.batch.times.iter().map(|time| time.to_native());
            let (from_ms, to_ms) = (times().min().unwrap_or(0), times().max().unwrap_or(0));
            journeys.miss(numbers, (from_ms, to_ms));
        }
    }

    /// Applies a message. In the result, `counted` is 1 if it took effect and `duplicates` is 1 if
    /// it had done so before. If both are 0, it was refused.
    #[cold]
    pub(super) fn tell_journeys(&mut self, envelope: Envelope, body: &[u8]) -> AppendOutcome {
        let (now_ms, swapped, is_replaying) =
            (self.log_time_ms, self.swapped_index(), self.replays.is_running());
        let journeys = self.journeys.as_mut().filter(|own| own.generation() == envelope.generation);
        let (Some(journeys), went) = (journeys, &mut self.raw.went) else {
            return AppendOutcome::default();
        };
        let mut delivery = Delivery::Taken;
        match envelope.message {
            Message::Seal => journeys.seal(now_ms),
            Message::Piece { source, id, previous, is_removal } => {
                delivery =
                    journeys.receive(now_ms, &Piece { source, id, previous, is_removal, body });
                // Deleted rows stay on disk until the next snapshot.
                went.replaced +=
                    u64::from(is_removal && !body.is_empty() && delivery == Delivery::Taken);
            }
            // The outbox on disk still says who was erased.
            Message::Delivered { id } => went.replaced += u64::from(journeys.delivered(id)),
            Message::Backfill { from, to, swapped_index, since_ms } => {
                let is_current = swapped_index == swapped && !is_replaying;
                if !(is_current && journeys.backfill(now_ms, (from, to), since_ms, body)) {
                    delivery = Delivery::Refused;
                }
            }
            Message::Hold { for_ms } => journeys.hold(now_ms.saturating_add(for_ms.into())),
            Message::Evict { before_ms } => went.evicted += u64::from(journeys.evict(before_ms)),
            Message::Compact => {
                journeys.compact();
                went.replaced += 1;
            }
        }
        let [counted, duplicates] =
            [Delivery::Taken, Delivery::Known].map(|one| (delivery == one).into());
        AppendOutcome { counted, duplicates, index: 0 }
    }
}
