//! Remembers which events agree in some properties, so that a query that is repeated, as those of
//! dashboards are, need not decompress and search the properties again.
//!
//! Each signature (see [`super::count`]) gets a *code*, and each event that was read keeps the code
//! of its signature, by its number. None of this is part of a shard's state.

use std::collections::VecDeque;
use std::ops::Range;

use hashbrown::HashMap;
use parking_lot::Mutex;

/// The code of an event that has not been read, or for whose signature there was no room.
pub(super) const UNKNOWN: u16 = 0;
/// The code of an event whose properties were too long to be stored.
pub(super) const CUT: u16 = 1;
/// Number of events whose codes are allocated together.
const PAGE_EVENTS: usize = 4_096;
const PAGE_BYTES: usize = PAGE_EVENTS * size_of::<u16>();
/// Maximum size of the codes of events for one list of properties, in bytes. It is enough for a
/// shard's part of the default `lake.raw`.
const PAGES_BYTES_MAX: usize = 4 << 20;
/// Maximum size of the signatures for one list of properties, and of one of them, in bytes.
const SIGNATURES_BYTES_MAX: usize = 2 << 20;
const SIGNATURE_BYTES_MAX: usize = 256;
/// Memory for a signature besides its own bytes, in bytes.
const SIGNATURE_OVERHEAD_BYTES: usize = 48;
/// Limits of what a shard keeps between queries: bytes, and lists of properties.
const CACHE_BYTES_MAX: usize = PAGES_BYTES_MAX + SIGNATURES_BYTES_MAX;
const CACHE_LISTS_MAX: usize = 32;

const _: () = assert!(SIGNATURES_BYTES_MAX / SIGNATURE_OVERHEAD_BYTES < u16::MAX as usize - 2);

/// The codes that a shard keeps between queries. The least recently used come first.
#[derive(Default)]
pub(crate) struct CodeCache(Mutex<VecDeque<Codes>>);

impl CodeCache {
    /// Takes the codes for these properties out, so that no query waits for another. Those of
    /// events before `numbers` are dropped.
    pub(super) fn take(&self, properties: &[String], numbers: Range<u64>) -> Codes {
        let found = {
            let mut all = self.0.lock();
            all.iter()
                .position(|codes| codes.properties == properties)
                .and_then(|at| all.remove(at))
        };
        let mut codes =
            found.unwrap_or_else(|| Codes { properties: properties.to_vec(), ..Codes::default() });
        codes.cover(numbers);
        codes
    }

    /// Keeps codes for the next query.
    pub(super) fn put(&self, codes: Codes) {
        // Signatures that come later would never get a code.
        if codes.is_full() {
            return;
        }
        let mut all = self.0.lock();
        all.retain(|other| other.properties != codes.properties);
        all.push_back(codes);
        while all.len() > CACHE_LISTS_MAX
            || all.iter().map(Codes::bytes).sum::<usize>() > CACHE_BYTES_MAX
        {
            all.pop_front();
        }
    }
}

/// The codes of a shard's events for one list of properties.
#[derive(Default)]
pub(super) struct Codes {
    properties: Vec<String>,
    signatures: HashMap<Box<[u8]>, u16>,
    signatures_bytes: usize,
    /// The number of the first event of `pages`, divided by [`PAGE_EVENTS`].
    first_page: u64,
    pages: Vec<Option<Box<[u16; PAGE_EVENTS]>>>,
    pages_bytes: usize,
}

impl Codes {
    fn bytes(&self) -> usize {
        self.signatures_bytes + self.pages_bytes + size_of_val(&self.pages[..])
    }

    fn is_full(&self) -> bool {
        self.signatures_bytes >= SIGNATURES_BYTES_MAX
    }

    /// Drops the pages before these numbers, and makes places for those up to their end.
    fn cover(&mut self, numbers: Range<u64>) {
        let first_page = self.first_page.max(numbers.start / PAGE_EVENTS as u64);
        let gone = ((first_page - self.first_page) as usize).min(self.pages.len());
        self.pages_bytes -= self.pages.drain(..gone).flatten().count() * PAGE_BYTES;
        self.first_page = first_page;
        let pages = numbers.end.div_ceil(PAGE_EVENTS as u64).saturating_sub(first_page);
        self.pages.resize_with(self.pages.len().max(pages as usize), || None);
    }

    /// The page of an event, which may be beyond all pages, and its place there.
    #[inline]
    fn place_of(&self, number: u64) -> (usize, usize) {
        let page = (number / PAGE_EVENTS as u64).wrapping_sub(self.first_page);
        (page as usize, number as usize % PAGE_EVENTS)
    }

    #[inline]
    pub fn of_event(&self, number: u64) -> u16 {
        let (page, at) = self.place_of(number);
        self.pages.get(page).and_then(Option::as_ref).map_or(UNKNOWN, |page| page[at])
    }

    /// Remembers the code of an event, if there is room.
    #[inline]
    pub fn set(&mut self, number: u64, code: u16) {
        let (page, at) = self.place_of(number);
        match self.pages.get_mut(page) {
            Some(Some(page)) => page[at] = code,
            Some(page) if self.pages_bytes < PAGES_BYTES_MAX => {
                self.pages_bytes += PAGE_BYTES;
                page.insert(Box::new([UNKNOWN; PAGE_EVENTS]))[at] = code;
            }
            _ => {}
        }
    }

    /// The code of a signature, which gets one if it is new and there is room.
    #[inline]
    pub fn of_signature(&mut self, signature: &[u8]) -> u16 {
        if let Some(code) = self.signatures.get(signature) {
            return *code;
        }
        if self.is_full() || signature.len() > SIGNATURE_BYTES_MAX {
            return UNKNOWN;
        }
        let code = CUT + 1 + self.signatures.len() as u16;
        self.signatures.insert(signature.into(), code);
        self.signatures_bytes += signature.len() + SIGNATURE_OVERHEAD_BYTES;
        code
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: u64 = PAGE_EVENTS as u64;

    fn names(name: &str) -> [String; 1] {
        [name.to_owned()]
    }

    #[test]
    fn codes_stay_with_their_events_while_the_oldest_events_leave() {
        let cache = CodeCache::default();
        let mut codes = cache.take(&names("page"), 5 * PAGE + 7..8 * PAGE + 1);
        for number in 5 * PAGE + 7..=8 * PAGE {
            codes.set(number, 2 + (number % 1_000) as u16);
        }
        cache.put(codes);
        assert_eq!(cache.take(&names("plan"), 0..9 * PAGE).of_event(8 * PAGE), UNKNOWN);
        cache.put(cache.take(&names("page"), 7 * PAGE + 1..9 * PAGE));
        // This query was pinned before the last one.
        let mut codes = cache.take(&names("page"), 5 * PAGE..8 * PAGE);
        codes.set(6 * PAGE, 9);
        for number in 0..10 * PAGE {
            let is_kept = (7 * PAGE..=8 * PAGE).contains(&number);
            let right = if is_kept { 2 + (number % 1_000) as u16 } else { UNKNOWN };
            assert_eq!(codes.of_event(number), right, "{number}");
        }
        assert_eq!(codes.pages_bytes, 2 * PAGE_BYTES);
    }

    #[test]
    fn memory_is_bounded() {
        let cache = CodeCache::default();
        for name in ["first", "second"] {
            let mut codes = cache.take(&names(name), 0..1_000 * PAGE);
            (0..1_000).for_each(|page| codes.set(page * PAGE, CUT));
            assert_eq!(codes.pages_bytes, PAGES_BYTES_MAX);
            cache.put(codes);
        }
        let has = |name| cache.take(&names(name), 0..1).of_event(0) == CUT;
        assert!(!has("first") && has("second"));

        let mut codes = cache.take(&names("order"), 0..1);
        let given = (0..100_000u32).map(|order| codes.of_signature(&order.to_le_bytes()));
        let given: Vec<u16> = given.filter(|code| *code != UNKNOWN).collect();
        assert!(given.len() < 50_000 && given[0] > CUT && given.is_sorted_by(|a, b| a < b));
        cache.put(codes);
        assert!(cache.0.lock().is_empty(), "the next query starts afresh");
    }
}
