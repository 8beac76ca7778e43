//! Passes pinned events to a [`Tally`]. In a batch, events are of the same kind if they have the
//! same *signature*: the deciding parts of their home key, and the deciding properties as sent.
//!
//! The properties of a batch are only decompressed for an event that has no code yet
//! ([`super::codes`]), or is the first of its kind in this query.

use std::cell::LazyCell;
use std::ops::Range;

use hashbrown::HashMap;
use tallymesh_protocol::event::batch::{ArchivedShardBatch, NO_VALUE, check_but_keys, raw_section};
use tallymesh_protocol::event::parse::{PropertyNames, PropertySigner};
use tallymesh_protocol::event::raw::{RawRow, RawSection, RawSpan};
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::key::{KeyView, MetricKind, encode_dimension};
use tallymesh_protocol::query::events::{Deciding, EventMatcher, ShardEventsQuery};

use super::codes::{CUT, Codes, UNKNOWN};
use super::{PinnedRaw, RawOpener};
use crate::raw::part::RawPart;
use crate::raw::tally::{Counted, Row, Tally, Verdict};
use crate::windows::{Remaining, ScanStopped};

/// Maximum number of verdicts that are remembered. Events of further kinds are judged one by one.
const VERDICTS_MAX: usize = 1 << 15;
/// Number of home keys above which all that is remembered is forgotten before the next batch.
const KEYS_MAX: usize = 1 << 15;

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
            let mut batches = Batches {
                counted: &counted,
                tenant: &asked.tenant,
                first: self.first,
                names: PropertyNames::new(needs.deciding.properties.clone()),
                codes: self.codes.take(&needs.deciding.properties, self.first_held..self.next),
                known: Known::default(),
                scratch: Scratch::default(),
            };
            let read = self.each_part(asked, should_stop, &mut |part| batches.count(part, tally));
            self.codes.put(batches.codes);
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
    tenant: &'a str,
    /// Events with lower numbers are read from history files.
    first: u64,
    names: PropertyNames,
    codes: Codes,
    known: Known,
    scratch: Scratch,
}

/// What was found out in earlier batches.
#[derive(Default)]
struct Known {
    /// By the hash of a key: its class, and the arrival times that count.
    keys: HashMap<u128, (u32, Range<i64>)>,
    /// Keys are of the same class if their deciding parts are equal.
    classes: HashMap<Vec<u8>, u32>,
    /// By the class in the upper half, and the code of the properties in the lower.
    verdicts: HashMap<u64, Verdict>,
}

/// Memory that is used again for each batch.
#[derive(Default)]
struct Scratch {
    /// For each key of the batch, its class or [`NOT_ASKED`].
    classes: Vec<u32>,
    /// Positions of the events with a key that is asked for.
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

    /// The code of an event. Call it in the order of the events. `None` if the batch is damaged.
    #[inline]
    fn code_of(&mut self, place: usize, codes: &mut Codes) -> Option<u16> {
        let span = self.spans[place];
        if span.is_cut() {
            return Some(CUT);
        }
        self.signature.clear();
        if let Some(signer) = &mut self.signer {
            signer.sign(span.range().unwrap_or_default(), self.signature)?;
        }
        Some(codes.of_signature(self.signature))
    }

    fn text_of(&self, place: usize) -> Option<&'a str> {
        self.texts.get(self.spans[place].range()?).filter(|text| !text.is_empty())
    }
}

const NOT_ASKED: u32 = u32::MAX;

impl Batches<'_> {
    #[cold]
    fn learn_key(&mut self, hash: u128, key: &[u8]) -> (u32, Range<i64>) {
        let key = KeyView::parse(key)
            .filter(|key| key.kind == MetricKind::Default && key.tenant == self.tenant);
        let learnt = key.map_or((NOT_ASKED, 0..0), |key| {
            let (deciding, mut parts) = (self.counted.deciding, Vec::new());
            encode_dimension(&mut parts, deciding.name.then_some(key.metric));
            for (text, decides) in key.dimensions().zip(deciding.dimensions) {
                encode_dimension(&mut parts, text.filter(|_| decides));
            }
            let next = self.known.classes.len() as u32;
            (*self.known.classes.entry(parts).or_insert(next), (self.counted.arrivals)(key.metric))
        });
        self.known.keys.insert(hash, learnt.clone());
        learnt
    }

    /// Finds the classes of a batch's keys. Returns whether any key is asked for.
    fn classify(&mut self, batch: &ArchivedShardBatch, arrived_ms: i64) -> bool {
        if self.known.keys.len() > KEYS_MAX {
            self.known = Known::default();
        }
        self.scratch.classes.clear();
        for (at, hash) in batch.key_hashes.iter().enumerate() {
            let known = self.known.keys.get(&hash.to_native()).cloned();
            let (class, arrivals) =
                known.unwrap_or_else(|| self.learn_key(hash.to_native(), batch.key(at)));
            let counts = (arrivals.start <= arrived_ms) & (arrived_ms < arrivals.end);
            self.scratch.classes.push(std::hint::select_unpredictable(counts, class, NOT_ASKED));
        }
        self.scratch.classes.iter().any(|class| *class != NOT_ASKED)
    }

    fn count(&mut self, part: &RawPart, tally: &mut impl Tally) -> Result<(), ScanStopped> {
        if part.end() <= self.first {
            return Ok(());
        }
        let batch = check_but_keys(&part.batch).map_err(|_| ScanStopped::History)?;
        if !self.classify(batch, part.arrived_ms) {
            return Ok(());
        }
        let Self { counted, first, names, codes, known, scratch, .. } = self;
        let Scratch { classes, chosen, buffers } = scratch;
        let mut properties =
            LazyCell::new(|| Properties::open(&part.batch, batch.keys.len(), names, buffers));
        let mut skipped = 0;
        for &place in choose(batch, classes, chosen) {
            while part.skipped.get(skipped).is_some_and(|at| (*at as usize) < place) {
                skipped += 1;
            }
            let number = part.first + place.saturating_sub(skipped) as u64;
            let is_duplicate = part.skipped.get(skipped) == Some(&(place as u32));
            if is_duplicate || number < *first || counted.taken.has(number) {
                continue;
            }
            let time_ms = batch.times[place].to_native();
            let Some(bucket) = tally.bucket(time_ms) else { continue };
            let mut code = codes.of_event(number);
            if code == UNKNOWN {
                let read = properties.as_mut().and_then(|read| read.code_of(place, codes));
                code = read.ok_or(ScanStopped::History)?;
                codes.set(number, code);
            }
            let row = Row {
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
                is_cut: code == CUT,
            };
            let key = batch.keys[place].to_native() as usize;
            let kind = u64::from(classes[key]) << 32 | u64::from(code);
            if let Some(verdict) = known.verdicts.get(&kind) {
                tally.add(verdict, &row)?;
                continue;
            }
            let properties = properties.as_ref().ok_or(ScanStopped::History)?.text_of(place);
            let raw = RawRow { properties, ..RawRow::default() };
            let event = KeyView::parse(batch.key(key))
                .and_then(|key| raw.event(&key, time_ms, row.value, row.weight));
            let verdict = tally.judge(&event.ok_or(ScanStopped::History)?);
            if code != UNKNOWN && known.verdicts.len() < VERDICTS_MAX {
                known.verdicts.insert(kind, verdict);
            }
            tally.add(&verdict, &row)?;
        }
        Ok(())
    }
}

/// Lists the positions of the events whose key is asked for.
fn choose<'c>(
    batch: &ArchivedShardBatch,
    classes: &[u32],
    chosen: &'c mut Vec<usize>,
) -> &'c [usize] {
    if chosen.len() < batch.keys.len() {
        chosen.resize(batch.keys.len(), 0);
    }
    let mut count = 0;
    for (place, key) in batch.keys.iter().enumerate() {
        // Names come in no order. Overwriting an event is cheaper than a mispredicted branch.
        chosen[count] = place;
        count += usize::from(classes[key.to_native() as usize] != NOT_ASKED);
    }
    &chosen[..count]
}

#[cfg(test)]
mod tests;
