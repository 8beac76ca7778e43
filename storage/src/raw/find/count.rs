//! Passes pinned events to a [`Tally`], by their [kinds](super::kinds).
//!
//! The properties of a batch are only decompressed for an event that has no code yet
//! ([`super::codes`]). If a query only counts, and the codes say enough, the batch is not read.

use std::cell::LazyCell;
use std::ops::Range;

use tallymesh_protocol::event::batch::{ArchivedShardBatch, NO_VALUE, check_but_keys, raw_section};
use tallymesh_protocol::event::parse::{PropertyNames, PropertySigner};
use tallymesh_protocol::event::raw::{RawRow, RawSection, RawSpan};
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::key::KeyView;
use tallymesh_protocol::query::events::{Deciding, EventMatcher, ShardEventsQuery};
use tallymesh_protocol::weight::WEIGHT_ONE;

use super::codes::{Shape, UNKNOWN};
use super::kinds::{HAS_WEIGHT, IS_CUT, Kinds, begin_signature};
use super::{Outline, PinnedRaw, RawOpener};
use crate::raw::part::RawPart;
use crate::raw::tally::{Counted, KindCounts, Row, Tally};
use crate::windows::{Remaining, ScanStopped};

/// What a query needs of events besides their time and weight.
pub(crate) struct Needs {
    pub deciding: Deciding,
    /// Events that arrived after this time do not count, UTC milliseconds.
    pub as_of_ms: i64,
    pub values: bool,
    pub users: Option<IdentityKeys>,
    pub sessions: Option<IdentityKeys>,
}

impl PinnedRaw {
    /// Passes the events that [`Self::read_remaining`] would find to `tally`, in the same order.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub(crate) fn count(
        &self,
        remaining: &mut Remaining,
        asked: &ShardEventsQuery,
        needs: &Needs,
        open: RawOpener<'_>,
        should_stop: &dyn Fn() -> bool,
        tally: &mut impl Tally,
    ) -> Result<(), ScanStopped> {
        let names = EventMatcher::new(asked);
        let arrivals = |name: &str| {
            if !names.has_name(name) {
                return 0..0;
            }
            let from_ms = self.own.kept_from_ms(&asked.tenant, name).max(self.gone_ms);
            from_ms..needs.as_of_ms.saturating_add(1)
        };
        let counted = Counted {
            deciding: &needs.deciding,
            texts: self.texts,
            filters: &asked.filters,
            times: asked.from_ms..asked.before.time_ms.saturating_add(1),
            arrivals: &arrivals,
            taken: &self.taken,
            needs_values: needs.values,
            users: needs.users,
            sessions: needs.sessions,
            should_stop,
        };
        if remaining.begin() {
            let mut deciding = needs.deciding.clone();
            // In these cases `arrivals` depends on the name.
            deciding.name |= asked.names.is_some() || !self.own.is_none();
            let names = PropertyNames::new(deciding.properties.clone());
            let shape = Shape { tenant: asked.tenant.clone(), deciding };
            let codes = self.codes.take(shape, self.first_held..self.next);
            let mut batches = Batches {
                counted: &counted,
                first: self.first,
                names: &names,
                kinds: Kinds::new(codes, &names, &arrivals),
                scratch: Scratch::default(),
            };
            let read = batches.count_all(self, asked, tally);
            self.codes.put(batches.kinds.codes);
            read?;
        }
        while let Some((_, file)) = remaining.open_next(open) {
            file.count(&counted, tally)?;
        }
        Ok(())
    }
}

/// Counts one batch after the other.
struct Batches<'a> {
    counted: &'a Counted<'a>,
    /// Events with lower numbers are read from history files.
    first: u64,
    names: &'a PropertyNames,
    kinds: Kinds<'a>,
    scratch: Scratch,
}

/// Memory that is used again for each batch.
#[derive(Default)]
struct Scratch {
    counts: KindCounts,
    /// For each key of the batch, its class.
    classes: Vec<u16>,
    /// For each stored event, its position in the batch and its code.
    places: Vec<usize>,
    codes: Vec<u16>,
    /// The stored events that may be asked for.
    chosen: Vec<usize>,
    buffers: Buffers,
}

#[derive(Default)]
struct Buffers {
    spans: Vec<RawSpan>,
    texts: Vec<u8>,
    signature: Vec<u8>,
}

/// The decompressed properties of a batch's events.
struct Properties<'a> {
    spans: &'a [RawSpan],
    /// Empty if no property decides.
    texts: &'a str,
    signer: Option<PropertySigner<'a>>,
    signature: &'a mut Vec<u8>,
}

impl<'a> Properties<'a> {
    /// `None` if the batch is damaged.
    fn open(
        batch: &'a [u8],
        events: usize,
        names: &'a PropertyNames,
        buffers: &'a mut Buffers,
    ) -> Option<Self> {
        let (section, Buffers { spans, texts, signature }) = (raw_section(batch)?, buffers);
        spans.clear();
        spans.extend(RawSection::open_fields(section)?.spans().take(events));
        let texts = if names.is_empty() { "" } else { RawSection::texts(section, texts)? };
        let signer = (!names.is_empty()).then(|| PropertySigner::new(names, texts));
        (spans.len() == events).then_some(Self { spans, texts, signer, signature })
    }

    /// The full signature of an event. Call it in the order of the events. `None` if the batch is
    /// damaged.
    #[inline]
    fn sign(&mut self, place: usize, class: u16, weight: u64) -> Option<&[u8]> {
        let span = self.spans[place];
        let flags =
            (u8::from(span.is_cut()) * IS_CUT) | (u8::from(weight != WEIGHT_ONE) * HAS_WEIGHT);
        begin_signature(self.signature, class, flags);
        if let Some(signer) = self.signer.as_mut().filter(|_| !span.is_cut()) {
            signer.sign(span.range().unwrap_or_default(), self.signature)?;
        }
        Some(self.signature)
    }

    fn text_of(&self, place: usize) -> Option<&'a str> {
        self.texts.get(self.spans[place].range()?).filter(|text| !text.is_empty())
    }
}

impl Batches<'_> {
    fn count_all(
        &mut self,
        pinned: &PinnedRaw,
        asked: &ShardEventsQuery,
        tally: &mut impl Tally,
    ) -> Result<(), ScanStopped> {
        for (.., source) in pinned.sources(asked).map_err(|_| ScanStopped::History)? {
            if (self.counted.should_stop)() {
                return Err(ScanStopped::Cancelled);
            }
            let Some(outline) = source.outline() else { continue };
            if !(tally.only_counts() && self.count_codes(outline, tally)?) {
                source.parts(&mut |part| self.count_part(part, tally))?;
            }
        }
        Ok(())
    }

    /// Counts events by their codes alone. Returns `false`, without having added anything, if they
    /// have to be read.
    fn count_codes(&mut self, of: Outline, tally: &mut impl Tally) -> Result<bool, ScanStopped> {
        let Self { counted, first, kinds, scratch, .. } = self;
        let numbers = of.numbers.start.max(*first)..of.numbers.end.max(*first);
        let Some(bucket) = tally.bucket_of_all(of.times_ms) else { return Ok(false) };
        if counted.taken.within(numbers.start, numbers.end) > 0 {
            return Ok(false);
        }
        let codes = kinds.codes.of_events(numbers).flatten().map(|code| u32::from(*code));
        let found = scratch.counts.of(codes, kinds.codes.end().into());
        let (first_ms, last_ms) = of.arrivals_ms.into_inner();
        let has_any = |times: &Range<i64>| times.start <= last_ms && first_ms < times.end;
        let has_all = |times: &Range<i64>| times.start <= first_ms && last_ms < times.end;
        for code in found.iter().map(|of_kind| of_kind.kind as u16) {
            let kind = kinds.get(code);
            if has_any(&kind.arrivals)
                && !(has_all(&kind.arrivals)
                    && kind.flags == Some(0)
                    && kinds.verdict(code, tally)?.allows_count())
            {
                return Ok(false);
            }
        }
        for of_kind in found {
            let code = of_kind.kind as u16;
            if has_any(&kinds.get(code).arrivals) {
                let verdict = kinds.verdict(code, tally)?;
                tally.add_count(&verdict, bucket, of_kind.events.into())?;
            }
        }
        Ok(true)
    }

    /// Lists the stored events of a part with their codes. Those without one get that of their
    /// class.
    fn list(&mut self, part: &RawPart, batch: &ArchivedShardBatch) {
        let Self { kinds, scratch: Scratch { classes, places, codes, .. }, .. } = self;
        places.clear();
        places.extend(0..batch.keys.len());
        if !part.skipped.is_empty() {
            let mut skipped = part.skipped.iter().peekable();
            places.retain(|place| skipped.next_if(|at| **at as usize == *place).is_none());
        }
        codes.clear();
        let numbers = part.first..part.first + places.len() as u64;
        kinds.codes.of_events(numbers).for_each(|piece| codes.extend_from_slice(piece));
        if !codes.contains(&UNKNOWN) {
            return;
        }
        let hashes = batch.key_hashes.iter().enumerate();
        classes.clear();
        classes.extend(hashes.map(|(at, hash)| kinds.class_of(hash.to_native(), || batch.key(at))));
        for (code, place) in codes.iter_mut().zip(places).filter(|(code, _)| **code == UNKNOWN) {
            *code = classes[batch.keys[*place].to_native() as usize];
        }
    }

    fn count_part(&mut self, part: &RawPart, tally: &mut impl Tally) -> Result<(), ScanStopped> {
        if part.end() <= self.first {
            return Ok(());
        }
        let batch = check_but_keys(&part.batch).map_err(|_| ScanStopped::History)?;
        self.list(part, batch);
        let Self { counted, first, names, kinds, scratch } = self;
        let Scratch { places, codes, chosen, buffers, .. } = scratch;
        let mut properties =
            LazyCell::new(|| Properties::open(&part.batch, batch.keys.len(), names, buffers));
        for &stored in choose(codes, kinds, part.arrived_ms, chosen) {
            let (place, number) = (places[stored], part.first + stored as u64);
            if number < *first || counted.taken.has(number) {
                continue;
            }
            let time_ms = batch.times[place].to_native();
            let Some(bucket) = tally.bucket(time_ms) else { continue };
            let mut row = Row {
                bucket,
                time_ms,
                user: counted.users.map_or(0, |_| batch.users[place].to_native()),
                session: counted.sessions.map_or(0, |_| batch.sessions[place].to_native()),
                value: if counted.needs_values {
                    batch.values[place].to_native()
                } else {
                    NO_VALUE
                },
                weight: batch.weight(place),
                is_cut: false,
            };
            let code = &mut codes[stored];
            if *code != UNKNOWN && kinds.get(*code).flags.is_none() {
                let signed = properties.as_mut().and_then(|of| of.sign(place, *code, row.weight));
                *code = kinds.kind_of(signed.ok_or(ScanStopped::History)?).unwrap_or(*code);
            }
            if let Some(flags) = kinds.get(*code).flags {
                row.is_cut = flags & IS_CUT != 0;
                let verdict = kinds.verdict(*code, tally)?;
                tally.add(&verdict, &row)?;
                continue;
            }
            // There was no room for the event's kind, or even for its class.
            let key = KeyView::parse(batch.key(batch.keys[place].to_native() as usize));
            let Some(key) = key.filter(|key| kinds.arrivals_of(key).contains(&part.arrived_ms))
            else {
                continue;
            };
            let properties = properties.as_ref().ok_or(ScanStopped::History)?;
            row.is_cut = properties.spans[place].is_cut();
            let raw = RawRow { properties: properties.text_of(place), ..RawRow::default() };
            let event = raw.event(&key, time_ms, row.value, row.weight);
            let verdict = tally.judge(&event.ok_or(ScanStopped::History)?);
            tally.add(&verdict, &row)?;
        }
        kinds.codes.set(part.first, codes);
        Ok(())
    }
}

/// Lists the positions of the codes whose events count if they arrived at `arrived_ms`.
fn choose<'c>(
    codes: &[u16],
    kinds: &Kinds<'_>,
    arrived_ms: i64,
    chosen: &'c mut Vec<usize>,
) -> &'c [usize] {
    if chosen.len() < codes.len() {
        chosen.resize(codes.len(), 0);
    }
    let mut count = 0;
    for (at, code) in codes.iter().enumerate() {
        // Names come in no order. Overwriting an event is cheaper than a mispredicted branch.
        chosen[count] = at;
        let arrivals = &kinds.get(*code).arrivals;
        count += usize::from((arrivals.start <= arrived_ms) & (arrived_ms < arrivals.end));
    }
    &chosen[..count]
}

#[cfg(test)]
mod tests;
