//! Passes pinned events to a [`Tally`]. In a batch, events are of the same kind if they have the
//! same *signature*: the deciding parts of their home key, and the deciding properties as sent.

use std::ops::Range;

use hashbrown::HashMap;
use tallymesh_protocol::event::batch::{ArchivedShardBatch, check_but_keys, raw_section};
use tallymesh_protocol::event::parse::{PropertyNames, PropertySigner};
use tallymesh_protocol::event::raw::{RawRow, RawSection, RawSpan};
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::key::{KeyView, MetricKind, encode_dimension};
use tallymesh_protocol::query::events::{Deciding, EventMatcher, ShardEventsQuery};

use super::{PinnedRaw, RawOpener};
use crate::raw::part::RawPart;
use crate::raw::tally::{Counted, Row, Tally, Verdict};
use crate::windows::ScanStopped;

/// Maximum number of verdicts that are remembered. Events of further kinds are judged one by one.
const VERDICTS_MAX: usize = 1 << 15;
/// Maximum length of a signature that is remembered, in bytes.
const SIGNATURE_BYTES_MAX: usize = 256;
/// Number of home keys above which all that is remembered is forgotten before the next batch.
const KEYS_MAX: usize = 1 << 15;

/// What a query needs of events besides their time and weight.
pub(crate) struct Needs {
    pub deciding: Deciding,
    /// Events that arrived after this time do not count, UTC milliseconds.
    pub as_of_ms: i64,
    pub values: bool,
    pub numbers: bool,
    pub users: Option<IdentityKeys>,
    pub sessions: Option<IdentityKeys>,
}

impl PinnedRaw {
    /// Passes the events that [`Self::read`] would find to `tally`, in the same order.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub(crate) fn count(
        &self,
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
            needs_numbers: needs.numbers,
            users: needs.users,
            sessions: needs.sessions,
            should_stop,
        };
        let mut batches = Batches {
            counted: &counted,
            tenant: &asked.tenant,
            first: self.first,
            names: PropertyNames::new(needs.deciding.properties.clone()),
            known: Known::default(),
            scratch: Scratch::default(),
        };
        self.each_part(asked, should_stop, &mut |part| batches.count(part, tally))?;
        self.left
            .iter()
            .try_for_each(|kept| open(kept).ok_or(ScanStopped::History)?.count(&counted, tally))
    }
}

/// Counts one batch after the other.
struct Batches<'a> {
    counted: &'a Counted<'a>,
    tenant: &'a str,
    /// Events with lower numbers are read from history files.
    first: u64,
    names: PropertyNames,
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
    verdicts: HashMap<Vec<u8>, Verdict>,
}

/// Memory that is used again for each batch.
#[derive(Default)]
struct Scratch {
    /// For each key of the batch, its class or [`NOT_ASKED`].
    classes: Vec<u32>,
    /// Positions of the events with a key that is asked for, and their properties.
    chosen: Vec<(usize, RawSpan)>,
    texts: Vec<u8>,
    signature: Vec<u8>,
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
        let Self { counted, first, names, known, scratch, .. } = self;
        let Scratch { classes, chosen, texts, signature } = scratch;
        let section = raw_section(&part.batch).ok_or(ScanStopped::History)?;
        let chosen = choose(batch, section, classes, chosen).ok_or(ScanStopped::History)?;
        let has_texts = !names.is_empty();
        let texts = if has_texts { RawSection::texts(section, texts) } else { Some("") };
        let texts = texts.ok_or(ScanStopped::History)?;
        let mut signer = PropertySigner::new(names, texts);
        let mut skipped = 0;
        for &(place, span) in chosen {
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
            let row = Row {
                bucket,
                time_ms,
                number,
                user: counted.users.map_or(0, |_| batch.users[place].to_native()),
                session: counted.sessions.map_or(0, |_| batch.sessions[place].to_native()),
                value: batch.values[place].to_native(),
                weight: batch.weight(place),
                is_cut: span.is_cut(),
            };
            let range = span.range().filter(|_| has_texts).unwrap_or_default();
            let key = batch.keys[place].to_native() as usize;
            signature.clear();
            signature.extend_from_slice(&classes[key].to_le_bytes());
            if has_texts {
                signer.sign(range.clone(), signature).ok_or(ScanStopped::History)?;
            }
            if let Some(verdict) = known.verdicts.get(signature.as_slice()) {
                tally.add(verdict, &row)?;
                continue;
            }
            let properties = texts.get(range).filter(|text| !text.is_empty());
            let raw = RawRow { properties, ..RawRow::default() };
            let event = KeyView::parse(batch.key(key))
                .and_then(|key| raw.event(&key, time_ms, row.value, row.weight));
            let verdict = tally.judge(&event.ok_or(ScanStopped::History)?);
            if known.verdicts.len() < VERDICTS_MAX && signature.len() <= SIGNATURE_BYTES_MAX {
                known.verdicts.insert(signature.clone(), verdict);
            }
            tally.add(&verdict, &row)?;
        }
        Ok(())
    }
}

/// Lists the events whose key is asked for. `None` if the section is damaged.
fn choose<'c>(
    batch: &ArchivedShardBatch,
    section: &[u8],
    classes: &[u32],
    chosen: &'c mut Vec<(usize, RawSpan)>,
) -> Option<&'c [(usize, RawSpan)]> {
    if chosen.len() < batch.keys.len() {
        chosen.resize(batch.keys.len(), Default::default());
    }
    let (mut spans, mut count) = (RawSection::open_fields(section)?.spans(), 0);
    for (place, key) in batch.keys.iter().enumerate() {
        // Names come in no order. Overwriting an event is cheaper than a mispredicted branch.
        chosen[count] = (place, spans.next()?);
        count += usize::from(classes[key.to_native() as usize] != NOT_ASKED);
    }
    Some(&chosen[..count])
}
