//! Passes pinned events to a [`Tally`], by their [kinds](super::kinds).
//!
//! The properties of a batch are only decompressed for an event that has no code yet
//! ([`super::codes`]). If a query only counts, and the codes say enough, the batch is not read.

use std::cell::LazyCell;

use tallymesh_protocol::event::batch::{ArchivedShardBatch, NO_VALUE, check_but_keys, raw_section};
use tallymesh_protocol::event::parse::{PropertyNames, PropertySigner};
use tallymesh_protocol::event::raw::{RawRow, RawSection, RawSpan};
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::key::KeyView;
use tallymesh_protocol::query::events::{Deciding, EventMatcher, ShardEventsQuery};
use tallymesh_protocol::weight::WEIGHT_ONE;

use super::codes::{Coded, UNKNOWN};
use super::kinds::{HAS_WEIGHT, IS_CUT, Kinds, KnownKey, NO_CLASS};
use super::{Outline, PinnedRaw, RawOpener};
use crate::raw::part::RawPart;
use crate::raw::tally::{Counted, KindCounts, Row, Tally, Verdict};
use crate::windows::{Remaining, ScanStopped};

/// Number of classes times codes of properties up to which events are counted by their codes alone.
const COUNTED_KINDS_MAX: usize = 1 << 18;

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
            let names = PropertyNames::new(needs.deciding.properties.clone());
            let coded = self.codes.take(names.all(), self.first_held..self.next);
            let mut batches = Batches {
                counted: &counted,
                first: self.first,
                names: &names,
                kinds: Kinds::new(coded, &counted, &asked.tenant, &names),
                scratch: Scratch::default(),
            };
            let read = batches.count_all(self, asked, tally);
            self.codes.put(batches.kinds.coded);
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
    /// The verdict on each kind that `counts` has found, and its number of events.
    judged: Vec<(Verdict, u32)>,
    /// For each key of the batch.
    keys: Vec<KnownKey>,
    are_asked: Vec<bool>,
    /// For each stored event, its position in the batch and a code.
    places: Vec<usize>,
    codes: Vec<u16>,
    /// The stored events that are asked for.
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

    /// The signature of an event. Call it in the order of the events. `None` if the batch is
    /// damaged.
    #[inline]
    fn sign(&mut self, place: usize, weight: u64) -> Option<&[u8]> {
        let span = self.spans[place];
        let flags =
            (u8::from(span.is_cut()) * IS_CUT) | (u8::from(weight != WEIGHT_ONE) * HAS_WEIGHT);
        self.signature.clear();
        self.signature.push(flags);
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
        kinds.classify_codes();
        let (Coded { keys, properties, .. }, classes) = (&kinds.coded, kinds.class_by_code());
        let codes_end = u32::from(properties.end());
        let kinds_count = kinds.classes_end() * codes_end as usize;
        if kinds_count > COUNTED_KINDS_MAX {
            return Ok(false);
        }
        let events = (numbers.end - numbers.start) as usize;
        let pieces = keys.of_events(numbers.clone()).zip(properties.of_events(numbers));
        let all = pieces.flat_map(|(keys, codes)| keys.iter().zip(codes));
        let all = all.map(|(key, code)| classes[usize::from(*key)] * codes_end + u32::from(*code));
        let (first_ms, last_ms) = of.arrivals_ms.into_inner();
        scratch.judged.clear();
        for of_kind in scratch.counts.of(all, kinds_count, events) {
            let (class, code) = (of_kind.kind / codes_end, (of_kind.kind % codes_end) as u16);
            let arrivals = kinds.arrivals(class);
            if last_ms < arrivals.start || arrivals.end <= first_ms {
                continue;
            }
            let has_all = arrivals.start <= first_ms && last_ms < arrivals.end;
            if !has_all || class == NO_CLASS || !kinds.is_plain(code) {
                return Ok(false);
            }
            let verdict = kinds.judged(class, code, tally)?.verdict;
            if !verdict.allows_count() {
                return Ok(false);
            }
            scratch.judged.push((verdict, of_kind.events));
        }
        for (verdict, events) in &scratch.judged {
            tally.add_count(verdict, bucket, u64::from(*events))?;
        }
        Ok(true)
    }

    /// Looks up the keys of a batch, lists its stored events, and remembers their keys.
    fn list(&mut self, part: &RawPart, batch: &ArchivedShardBatch) {
        let Self { kinds, scratch: Scratch { keys, places, codes, .. }, .. } = self;
        kinds.forget_if_large();
        let hashes = batch.key_hashes.iter().enumerate();
        keys.clear();
        keys.extend(hashes.map(|(at, hash)| kinds.key(hash.to_native(), || batch.key(at))));
        places.clear();
        places.extend(0..batch.keys.len());
        if !part.skipped.is_empty() {
            let mut skipped = part.skipped.iter().peekable();
            places.retain(|place| skipped.next_if(|at| **at as usize == *place).is_none());
        }
        codes.clear();
        codes.extend(places.iter().map(|place| keys[batch.keys[*place].to_native() as usize].code));
        kinds.coded.keys.set(part.first, codes);
    }

    fn count_part(&mut self, part: &RawPart, tally: &mut impl Tally) -> Result<(), ScanStopped> {
        if part.end() <= self.first {
            return Ok(());
        }
        let batch = check_but_keys(&part.batch).map_err(|_| ScanStopped::History)?;
        self.list(part, batch);
        let Self { counted, first, names, kinds, scratch } = self;
        let Scratch { keys, are_asked, places, codes, chosen, buffers, .. } = scratch;
        let key_of = |place: usize| batch.keys[place].to_native() as usize;
        let counts = |key: &KnownKey| {
            let arrivals = kinds.arrivals(key.class);
            (arrivals.start <= part.arrived_ms) & (part.arrived_ms < arrivals.end)
        };
        are_asked.clear();
        are_asked.extend(keys.iter().map(counts));
        let (keys, places, are_asked) = (&keys[..], &places[..], &are_asked[..]);
        let chosen = choose(places.iter().map(|place| are_asked[key_of(*place)]), chosen);
        if chosen.is_empty() {
            return Ok(());
        }
        codes.clear();
        let numbers = part.first..part.first + places.len() as u64;
        kinds.coded.properties.of_events(numbers).for_each(|piece| codes.extend_from_slice(piece));
        let mut properties =
            LazyCell::new(|| Properties::open(&part.batch, batch.keys.len(), names, buffers));
        for &stored in chosen {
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
            if *code == UNKNOWN {
                let signed = properties.as_mut().and_then(|read| read.sign(place, row.weight));
                *code = kinds.code_of(signed.ok_or(ScanStopped::History)?);
            }
            if *code != UNKNOWN {
                let judged = kinds.judged(keys[key_of(place)].class, *code, tally)?;
                row.is_cut = judged.is_cut;
                tally.add(&judged.verdict, &row)?;
                continue;
            }
            let read = properties.as_ref().ok_or(ScanStopped::History)?;
            row.is_cut = read.spans[place].is_cut();
            let raw = RawRow { properties: read.text_of(place), ..RawRow::default() };
            let event = KeyView::parse(batch.key(key_of(place)))
                .and_then(|key| raw.event(&key, time_ms, row.value, row.weight));
            let verdict = tally.judge(&event.ok_or(ScanStopped::History)?);
            tally.add(&verdict, &row)?;
        }
        kinds.coded.properties.set(part.first, codes);
        Ok(())
    }
}

/// Lists the positions of the events that are asked for.
fn choose(are_asked: impl ExactSizeIterator<Item = bool>, chosen: &mut Vec<usize>) -> &[usize] {
    chosen.resize(chosen.len().max(are_asked.len()), 0);
    let (chosen, mut count) = (&mut chosen[..], 0);
    for (at, is_asked) in are_asked.enumerate() {
        // Names come in no order. Overwriting an event is cheaper than a mispredicted branch.
        chosen[count] = at;
        count += usize::from(is_asked);
    }
    &chosen[..count]
}

#[cfg(test)]
mod tests;
