//! The kinds of events that a query meets in batches. Events are of one *kind* if their keys are of
//! one class and their properties have one code.
//!
//! - Home keys are of one *class* if the query cannot tell them apart.
//! - The signature of properties is a byte of flags, and the deciding properties as they were sent.
//!   Together with a key of the class, that is enough to rebuild an event and judge it.

use std::ops::Range;

use hashbrown::HashMap;
use tallymesh_protocol::event::batch::NO_VALUE;
use tallymesh_protocol::event::parse::PropertyNames;
use tallymesh_protocol::event::raw::RawRow;
use tallymesh_protocol::key::{KeyView, MetricKind, encode_dimension};
use tallymesh_protocol::weight::WEIGHT_ONE;

use super::codes::{Coded, UNKNOWN};
use crate::raw::tally::{Counted, Tally, Verdict};
use crate::windows::ScanStopped;

/// Maximum length of the signature of properties, in bytes. Events with a longer one are judged one
/// by one.
const SIGNATURE_BYTES_MAX: usize = 256;
/// Maximum number of verdicts that are remembered. Further kinds are judged for each event.
const VERDICTS_MAX: usize = 1 << 15;
/// Number of home keys above which the classes and verdicts are forgotten before the next batch.
const KEYS_MAX: usize = 1 << 15;

/// Flags of a signature: the properties were too long to be stored; the event has a weight.
pub(super) const IS_CUT: u8 = 1;
pub(super) const HAS_WEIGHT: u8 = 2;

/// The class of all keys that are not asked for.
const NOT_ASKED: u32 = 0;
/// The class of events whose key has no code.
pub(super) const NO_CLASS: u32 = 1;

struct Class {
    /// The arrival times that count, UTC milliseconds.
    arrivals: Range<i64>,
    /// One of its home keys.
    key: Vec<u8>,
}

/// The class of a home key, and its code.
#[derive(Clone, Copy)]
pub(super) struct KnownKey {
    pub class: u32,
    pub code: u16,
}

/// What a query has found out about a kind.
pub(super) struct Judged {
    pub verdict: Verdict,
    pub is_cut: bool,
}

pub(super) struct Kinds<'a> {
    pub coded: Coded,
    counted: &'a Counted<'a>,
    tenant: &'a str,
    names: &'a PropertyNames,
    classes: Vec<Class>,
    /// The positions in `classes`, by what their keys have in common.
    places: HashMap<Vec<u8>, u32>,
    /// By the code of a key, its class.
    class_by_code: Vec<u32>,
    /// By the hash of a key.
    keys: HashMap<u128, KnownKey>,
    /// The positions in `judged`, by the class in the upper half and the code of the properties in
    /// the lower.
    verdicts: HashMap<u64, usize>,
    /// Beyond [`VERDICTS_MAX`] there is one more, of the kind that was judged last.
    judged: Vec<Judged>,
}

impl<'a> Kinds<'a> {
    pub fn new(
        coded: Coded,
        counted: &'a Counted<'a>,
        tenant: &'a str,
        names: &'a PropertyNames,
    ) -> Self {
        let class = |arrivals| Class { arrivals, key: Vec::new() };
        Self {
            coded,
            counted,
            tenant,
            names,
            classes: vec![class(0..0), class(i64::MIN..i64::MAX)],
            places: HashMap::new(),
            class_by_code: vec![NO_CLASS],
            keys: HashMap::new(),
            verdicts: HashMap::new(),
            judged: Vec::new(),
        }
    }

    /// Keeps memory bounded. All classes that were returned before are then invalid.
    pub fn forget_if_large(&mut self) {
        if self.keys.len() > KEYS_MAX {
            let coded = std::mem::take(&mut self.coded);
            *self = Self::new(coded, self.counted, self.tenant, self.names);
        }
    }

    /// One more than the highest class.
    pub fn classes_end(&self) -> usize {
        self.classes.len()
    }

    /// The arrival times that count for a class, UTC milliseconds.
    #[inline]
    pub fn arrivals(&self, class: u32) -> &Range<i64> {
        &self.classes[class as usize].arrivals
    }

    fn class_of(&mut self, bytes: &[u8]) -> u32 {
        let key = KeyView::parse(bytes)
            .filter(|key| key.kind == MetricKind::Default && key.tenant == self.tenant);
        let Some(key) = key else { return NOT_ASKED };
        let (arrivals, deciding) = ((self.counted.arrivals)(key.metric), self.counted.deciding);
        if arrivals.is_empty() {
            return NOT_ASKED;
        }
        let mut common = [arrivals.start, arrivals.end].map(i64::to_le_bytes).concat();
        encode_dimension(&mut common, deciding.name.then_some(key.metric));
        for (text, decides) in key.dimensions().zip(deciding.dimensions) {
            encode_dimension(&mut common, text.filter(|_| decides));
        }
        *self.places.entry(common).or_insert_with(|| {
            self.classes.push(Class { arrivals, key: bytes.to_vec() });
            self.classes.len() as u32 - 1
        })
    }

    /// Finds the classes of all keys that have codes, for [`Self::class_by_code`].
    pub fn classify_codes(&mut self) {
        for code in self.class_by_code.len() as u16..self.coded.keys.end() {
            let key = self.coded.keys.signature(code).to_vec();
            let class = self.class_of(&key);
            self.class_by_code.push(class);
        }
    }

    pub fn class_by_code(&self) -> &[u32] {
        &self.class_by_code
    }

    /// Looks up a home key by its hash.
    #[inline]
    pub fn key<'k>(&mut self, hash: u128, key: impl FnOnce() -> &'k [u8]) -> KnownKey {
        self.keys.get(&hash).copied().unwrap_or_else(|| self.learn_key(hash, key()))
    }

    #[cold]
    fn learn_key(&mut self, hash: u128, key: &[u8]) -> KnownKey {
        // A batch also lists the keys of defined metrics, which would take the room of home keys.
        let is_home = KeyView::parse(key).is_some_and(|key| key.kind == MetricKind::Default);
        let code = is_home.then(|| self.coded.keys.of_signature(key)).flatten().unwrap_or(UNKNOWN);
        let known = KnownKey { class: self.class_of(key), code };
        self.keys.insert(hash, known);
        known
    }

    /// The code of a signature of properties, or [`UNKNOWN`] if there is no room for it.
    #[inline]
    pub fn code_of(&mut self, signature: &[u8]) -> u16 {
        let fits = signature.len() <= SIGNATURE_BYTES_MAX;
        fits.then(|| self.coded.properties.of_signature(signature)).flatten().unwrap_or(UNKNOWN)
    }

    /// Whether properties have a code, and their events count as one each and have them all.
    pub fn is_plain(&self, code: u16) -> bool {
        self.coded.properties.signature(code).first() == Some(&0)
    }

    /// Judges a kind whose properties have a code, unless that was done before. At least one of its
    /// events has to be added afterwards (see [`Tally::judge`]).
    ///
    /// It is called for each event, and copying the result would take longer than finding it.
    #[inline(always)]
    pub fn judged(
        &mut self,
        class: u32,
        code: u16,
        tally: &mut impl Tally,
    ) -> Result<&Judged, ScanStopped> {
        let kind = u64::from(class) << 32 | u64::from(code);
        let at = match self.verdicts.get(&kind) {
            Some(at) => *at,
            None => self.judge(kind, tally).ok_or(ScanStopped::History)?,
        };
        Ok(&self.judged[at])
    }

    /// Returns the position in `judged`.
    #[cold]
    fn judge(&mut self, kind: u64, tally: &mut impl Tally) -> Option<usize> {
        let (flags, signed) = self.coded.properties.signature(kind as u16).split_first()?;
        let properties = if signed.is_empty() { None } else { Some(self.names.object_of(signed)?) };
        let key = KeyView::parse(&self.classes[(kind >> 32) as usize].key)?;
        let raw = RawRow { properties: properties.as_deref(), ..RawRow::default() };
        let verdict = tally.judge(&raw.event(&key, 0, NO_VALUE, WEIGHT_ONE)?);
        self.judged.truncate(VERDICTS_MAX);
        let at = self.judged.len();
        self.judged.push(Judged { verdict, is_cut: flags & IS_CUT != 0 });
        if at < VERDICTS_MAX {
            self.verdicts.insert(kind, at);
        }
        Some(at)
    }
}
