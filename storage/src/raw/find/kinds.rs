//! The kinds of events that a query meets in batches. Events are of one kind if they have the same
//! *signature*, of which there are two sorts:
//!
//! - A *class* is what can be said without decompressing the properties. Its signature is
//!   [`UNKNOWN`], followed by a home key in which all that does not decide is blank.
//! - A full signature has the code of a class, one byte of flags, and the deciding properties as
//!   they were sent.
//!
//! An event can be rebuilt from its full signature, well enough to be judged.

use std::ops::Range;

use hashbrown::HashMap;
use tallymesh_protocol::event::batch::NO_VALUE;
use tallymesh_protocol::event::parse::PropertyNames;
use tallymesh_protocol::event::raw::RawRow;
use tallymesh_protocol::key::{KeyView, MetricKind, encode_key};
use tallymesh_protocol::weight::WEIGHT_ONE;

use super::codes::{Codes, FOREIGN, UNKNOWN};
use crate::raw::tally::{Tally, Verdict};
use crate::windows::ScanStopped;

/// Maximum length of a full signature, in bytes. Events with a longer one are judged one by one.
const SIGNATURE_BYTES_MAX: usize = 256;
/// Number of home keys whose classes are remembered, above which they are looked up anew.
const KEYS_MAX: usize = 1 << 15;

/// Flags of a full signature: the properties were too long to be stored; the event has a weight.
pub(super) const IS_CUT: u8 = 1;
pub(super) const HAS_WEIGHT: u8 = 2;
/// Length of the class and the flags of a full signature, in bytes.
const HEAD_BYTES: usize = 3;

/// What a query knows of the events with one code.
#[derive(Clone)]
pub(super) struct Kind {
    /// The arrival times that count, UTC milliseconds. Empty if the events are not asked for.
    pub arrivals: Range<i64>,
    /// `None` unless the signature is a full one.
    pub flags: Option<u8>,
    verdict: Option<Verdict>,
}

pub(super) struct Kinds<'a> {
    pub codes: Codes,
    /// By code.
    all: Vec<Kind>,
    /// The classes of home keys, by their hashes.
    classes: HashMap<u128, u16>,
    names: &'a PropertyNames,
    arrivals: &'a dyn Fn(&str) -> Range<i64>,
}

impl<'a> Kinds<'a> {
    /// `arrivals` is that of [`crate::raw::Counted`]. It must not tell names apart unless the shape
    /// of the codes does.
    pub fn new(
        codes: Codes,
        names: &'a PropertyNames,
        arrivals: &'a dyn Fn(&str) -> Range<i64>,
    ) -> Self {
        let mut kinds = Self { codes, all: Vec::new(), classes: HashMap::new(), names, arrivals };
        kinds.add_new();
        kinds
    }

    /// Describes the codes that were given since the last call.
    #[cold]
    fn add_new(&mut self) {
        for code in self.all.len() as u16..self.codes.end() {
            let (arrivals, flags) = match split(self.codes.signature(code)) {
                None if code == FOREIGN => (0..0, None),
                // Such events have to be looked at.
                None => (i64::MIN..i64::MAX, None),
                Some((UNKNOWN, key)) => {
                    (KeyView::parse_name(key).map_or(0..0, |key| self.arrivals_of(&key)), None)
                }
                Some((class, rest)) => (self.get(class).arrivals.clone(), rest.first().copied()),
            };
            self.all.push(Kind { arrivals, flags, verdict: None });
        }
    }

    #[inline]
    pub fn get(&self, code: u16) -> &Kind {
        &self.all[usize::from(code)]
    }

    fn is_own(&self, key: &KeyView<'_>) -> bool {
        key.kind == MetricKind::Default && key.tenant == self.codes.shape().tenant
    }

    /// The arrival times that count for events with this home key.
    pub fn arrivals_of(&self, key: &KeyView<'_>) -> Range<i64> {
        if self.is_own(key) { (self.arrivals)(key.metric) } else { 0..0 }
    }

    #[inline]
    fn code_of(&mut self, signature: &[u8]) -> Option<u16> {
        let code = self.codes.of_signature(signature)?;
        if usize::from(code) >= self.all.len() {
            self.add_new();
        }
        Some(code)
    }

    /// The code of a home key's class, or [`UNKNOWN`] if there is no room for it.
    #[inline]
    pub fn class_of<'k>(&mut self, hash: u128, key: impl FnOnce() -> &'k [u8]) -> u16 {
        self.classes.get(&hash).copied().unwrap_or_else(|| self.learn_class(hash, key()))
    }

    #[cold]
    fn learn_class(&mut self, hash: u128, key: &[u8]) -> u16 {
        let class = KeyView::parse(key).filter(|key| self.is_own(key)).map_or(FOREIGN, |key| {
            let (deciding, mut signature) = (&self.codes.shape().deciding, vec![0; 2]);
            let name = if deciding.name { key.metric } else { "" };
            let dimensions = key.dimensions().zip(deciding.dimensions);
            let dimensions = dimensions.map(|(text, decides)| text.filter(|_| decides));
            encode_key(&mut signature, key.kind, key.tenant, name, dimensions);
            self.code_of(&signature).unwrap_or(UNKNOWN)
        });
        if self.classes.len() >= KEYS_MAX {
            self.classes.clear();
        }
        self.classes.insert(hash, class);
        class
    }

    /// The code of a full signature from [`begin_signature`]. `None` if there is no room for it.
    #[inline]
    pub fn kind_of(&mut self, signature: &[u8]) -> Option<u16> {
        if signature.len() > SIGNATURE_BYTES_MAX { None } else { self.code_of(signature) }
    }

    /// The verdict on the events with a full signature. At least one of them has to be added
    /// afterwards (see [`Tally::judge`]).
    #[inline]
    pub fn verdict(&mut self, code: u16, tally: &mut impl Tally) -> Result<Verdict, ScanStopped> {
        match self.get(code).verdict {
            Some(verdict) => Ok(verdict),
            None => self.judge(code, tally).ok_or(ScanStopped::History),
        }
    }

    #[cold]
    fn judge(&mut self, code: u16, tally: &mut impl Tally) -> Option<Verdict> {
        let signature = self.codes.signature(code);
        let (_, key) = split(self.codes.signature(split(signature)?.0))?;
        let properties = match signature.get(HEAD_BYTES..)? {
            [] => None,
            signed => Some(self.names.object_of(signed)?),
        };
        let raw = RawRow { properties: properties.as_deref(), ..RawRow::default() };
        let verdict = tally.judge(&raw.event(&KeyView::parse(key)?, 0, NO_VALUE, WEIGHT_ONE)?);
        self.all[usize::from(code)].verdict = Some(verdict);
        Some(verdict)
    }
}

/// Begins a full signature. That of the properties follows, unless they are cut.
#[inline]
pub(super) fn begin_signature(signature: &mut Vec<u8>, class: u16, flags: u8) {
    let [low, high] = class.to_le_bytes();
    signature.clear();
    signature.extend_from_slice(&[low, high, flags]);
}

/// The code that a signature begins with, and the rest.
fn split(signature: &[u8]) -> Option<(u16, &[u8])> {
    signature.split_first_chunk().map(|(code, rest)| (u16::from_le_bytes(*code), rest))
}
