//! Remembers which events agree in their home keys and in some properties, so that a query that is
//! repeated, as those of dashboards are, need not decompress and search the properties again. One
//! that only counts need not read the events at all.
//!
//! Each *signature*, which is a home key or the properties of an event ([`super::kinds`]), gets a
//! *code*. Each event that was read keeps its two codes, by its number. None of this is part of a
//! shard's state.

use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::ops::Range;

use hashbrown::{DefaultHashBuilder, HashTable};
use parking_lot::Mutex;

/// The code of an event that has not been read, or for whose signature there was no room.
pub(super) const UNKNOWN: u16 = 0;
/// The code of the first signature.
const FIRST: u16 = 1;
/// Number of events whose codes are allocated together.
const PAGE_EVENTS: usize = 4_096;
const PAGE_BYTES: usize = PAGE_EVENTS * size_of::<u16>();
/// Maximum size of the codes of events in one [`Codes`], in bytes. It is enough for a shard's part
/// of the default `lake.raw`.
const PAGES_BYTES_MAX: usize = 4 << 20;
/// Maximum size of the signatures in one [`Codes`], in bytes.
const SIGNATURES_BYTES_MAX: usize = 2 << 20;
/// Memory for a signature besides its own bytes, here and in a query, in bytes.
const SIGNATURE_OVERHEAD_BYTES: usize = 48;
/// Limits of what a shard keeps between queries: bytes, and lists of properties.
const CACHE_BYTES_MAX: usize = 2 * (PAGES_BYTES_MAX + SIGNATURES_BYTES_MAX);
const CACHE_LISTS_MAX: usize = 32;

const _: () =
    assert!(SIGNATURES_BYTES_MAX / SIGNATURE_OVERHEAD_BYTES < (u16::MAX - FIRST) as usize);

/// The codes for one list of properties. All queries by these share them, whatever their tenant,
/// names and filters. Each list has its own codes of keys, so that it can be taken out alone.
#[derive(Default)]
pub(super) struct Coded {
    names: Vec<String>,
    pub keys: Codes,
    pub properties: Codes,
}

/// The codes that a shard keeps between queries. The least recently used come first.
#[derive(Default)]
pub(crate) struct CodeCache(Mutex<VecDeque<Coded>>);

impl CodeCache {
    /// Takes the codes for these properties out, so that no query waits for another. Those of
    /// events before `numbers` are dropped.
    pub(super) fn take(&self, names: &[String], numbers: Range<u64>) -> Coded {
        let found = {
            let mut all = self.0.lock();
            all.iter().position(|coded| coded.names == names).and_then(|at| all.remove(at))
        };
        let mut coded =
            found.unwrap_or_else(|| Coded { names: names.to_vec(), ..Coded::default() });
        coded.keys.cover(numbers.clone());
        coded.properties.cover(numbers);
        coded
    }

    /// Keeps codes for the next query, unless they are full: signatures that come later would never
    /// get one.
    pub(super) fn put(&self, mut coded: Coded) {
        if coded.properties.is_full() {
            return;
        }
        if coded.keys.is_full() {
            coded.keys = Codes::default();
        }
        let bytes = |coded: &Coded| coded.keys.bytes() + coded.properties.bytes();
        let mut all = self.0.lock();
        // Of two queries at the same time, the second began without codes and may have read less.
        let other = all.iter().position(|other| other.names == coded.names);
        let other = other.and_then(|at| all.remove(at));
        let knows_more =
            |other: &Coded| other.properties.pages_bytes > coded.properties.pages_bytes;
        all.push_back(other.filter(knows_more).unwrap_or(coded));
        while all.len() > CACHE_LISTS_MAX || all.iter().map(bytes).sum::<usize>() > CACHE_BYTES_MAX
        {
            all.pop_front();
        }
    }
}

/// Signatures, and the code of one of them for each event of a shard.
#[derive(Default)]
pub(super) struct Codes {
    /// All signatures, one after the other in the order of their codes.
    signatures: Vec<u8>,
    /// Where each of them is.
    places: Vec<Range<u32>>,
    /// The codes, by the hashes of their signatures.
    table: HashTable<u16>,
    hasher: DefaultHashBuilder,
    /// The number of the first event of `pages`, divided by [`PAGE_EVENTS`].
    first_page: u64,
    pages: Vec<Option<Box<[u16; PAGE_EVENTS]>>>,
    pages_bytes: usize,
}

/// Divides event numbers by pages. Returns the number of each page, and the places in it.
fn by_pages(numbers: Range<u64>) -> impl Iterator<Item = (u64, Range<usize>)> {
    const EVENTS: u64 = PAGE_EVENTS as u64;
    (numbers.start / EVENTS..numbers.end.div_ceil(EVENTS)).map(move |page| {
        let place = |number: u64| number.saturating_sub(page * EVENTS).min(EVENTS) as usize;
        (page, place(numbers.start)..place(numbers.end))
    })
}

impl Codes {
    /// One more than the highest code.
    pub fn end(&self) -> u16 {
        FIRST + self.places.len() as u16
    }

    fn signatures_bytes(&self) -> usize {
        self.signatures.len() + self.places.len() * SIGNATURE_OVERHEAD_BYTES
    }

    fn bytes(&self) -> usize {
        self.signatures_bytes() + self.pages_bytes + size_of_val(&self.pages[..])
    }

    fn is_full(&self) -> bool {
        self.signatures_bytes() >= SIGNATURES_BYTES_MAX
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

    /// The codes of these events, in pieces.
    pub fn of_events(&self, numbers: Range<u64>) -> impl Iterator<Item = &[u16]> {
        static NO_PAGE: [u16; PAGE_EVENTS] = [UNKNOWN; PAGE_EVENTS];
        by_pages(numbers).map(|(page, places)| {
            let page = self.pages.get(page.wrapping_sub(self.first_page) as usize);
            &page.and_then(Option::as_deref).unwrap_or(&NO_PAGE)[places]
        })
    }

    /// Remembers the codes of the events from number `first` on, as far as there is room.
    pub fn set(&mut self, first: u64, mut codes: &[u16]) {
        for (page, places) in by_pages(first..first + codes.len() as u64) {
            let of_page;
            (of_page, codes) = codes.split_at(places.len());
            let Some(page) = self.pages.get_mut(page.wrapping_sub(self.first_page) as usize) else {
                continue;
            };
            if page.is_none() && self.pages_bytes < PAGES_BYTES_MAX {
                self.pages_bytes += PAGE_BYTES;
                *page = Some(Box::new([UNKNOWN; PAGE_EVENTS]));
            }
            if let Some(page) = page {
                page[places].copy_from_slice(of_page);
            }
        }
    }

    /// The code of a signature, which gets one if it is new. `None` if there is no room.
    #[inline(always)]
    pub fn of_signature(&mut self, signature: &[u8]) -> Option<u16> {
        let hash = self.hasher.hash_one(signature);
        let found = self.table.find(hash, |code| self.signature(*code) == signature);
        found.copied().or_else(|| self.add(hash, signature))
    }

    #[cold]
    fn add(&mut self, hash: u64, signature: &[u8]) -> Option<u16> {
        if self.is_full() {
            return None;
        }
        let (code, begin) = (self.end(), self.signatures.len() as u32);
        self.signatures.extend_from_slice(signature);
        self.places.push(begin..self.signatures.len() as u32);
        let mut table = std::mem::take(&mut self.table);
        table.insert_unique(hash, code, |code| self.hasher.hash_one(self.signature(*code)));
        self.table = table;
        Some(code)
    }

    /// The signature that has this code. It is empty for [`UNKNOWN`].
    #[inline]
    pub fn signature(&self, code: u16) -> &[u8] {
        let place = code.checked_sub(FIRST).and_then(|at| self.places.get(usize::from(at)));
        place.map_or(&[], |place| &self.signatures[place.start as usize..place.end as usize])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: u64 = PAGE_EVENTS as u64;

    fn take(cache: &CodeCache, name: &str, numbers: Range<u64>) -> Coded {
        cache.take(&[name.to_owned()], numbers)
    }

    fn listed(codes: &Codes, numbers: Range<u64>) -> Vec<u16> {
        codes.of_events(numbers).flatten().copied().collect()
    }

    #[test]
    fn codes_stay_with_their_events_while_the_oldest_events_leave() {
        let (cache, code_of) = (CodeCache::default(), |number| FIRST + (number % 1_000) as u16);
        let mut coded = take(&cache, "page", 5 * PAGE + 7..8 * PAGE + 1);
        coded.keys.set(5 * PAGE + 7, &Vec::from_iter((5 * PAGE + 7..=8 * PAGE).map(code_of)));
        cache.put(coded);
        let other = take(&cache, "plan", 0..9 * PAGE);
        assert_eq!(listed(&other.keys, 8 * PAGE..8 * PAGE + 1), [UNKNOWN]);
        cache.put(take(&cache, "page", 7 * PAGE + 1..9 * PAGE));
        // This query was pinned before the last one.
        let mut codes = take(&cache, "page", 5 * PAGE..8 * PAGE).keys;
        codes.set(6 * PAGE, &[9]);
        let is_kept = |number| (7 * PAGE..=8 * PAGE).contains(&number);
        let right = |number| if is_kept(number) { code_of(number) } else { UNKNOWN };
        for numbers in [3..10 * PAGE - 1, 7 * PAGE + 5..7 * PAGE + 5, 7 * PAGE..8 * PAGE] {
            assert_eq!(listed(&codes, numbers.clone()), Vec::from_iter(numbers.map(right)));
        }
        assert_eq!(codes.pages_bytes, 2 * PAGE_BYTES);
    }

    #[test]
    fn of_two_queries_at_once_the_one_with_more_codes_leaves_them() {
        for is_more_first in [true, false] {
            let cache = CodeCache::default();
            let mut both = [2, 1].map(|pages| {
                let mut coded = take(&cache, "page", 0..2 * PAGE);
                (0..pages).for_each(|page| coded.properties.set(page * PAGE, &[FIRST]));
                coded
            });
            both.rotate_left(usize::from(!is_more_first));
            both.into_iter().for_each(|coded| cache.put(coded));
            let kept = take(&cache, "page", 0..2 * PAGE);
            assert_eq!(listed(&kept.properties, PAGE..PAGE + 1), [FIRST]);
        }
    }

    #[test]
    fn memory_is_bounded() {
        let cache = CodeCache::default();
        for name in ["first", "second"] {
            let mut coded = take(&cache, name, 0..1_000 * PAGE);
            for codes in [&mut coded.keys, &mut coded.properties] {
                (0..1_000).for_each(|page| codes.set(page * PAGE, &[FIRST]));
                assert_eq!(codes.pages_bytes, PAGES_BYTES_MAX);
            }
            cache.put(coded);
        }
        let has = |name| listed(&take(&cache, name, 0..1).properties, 0..1) == [FIRST];
        assert!(!has("first") && has("second"));

        let fill = |codes: &mut Codes| {
            let given = (0..100_000u32).filter_map(|n| codes.of_signature(&n.to_le_bytes()));
            let given: Vec<u16> = given.collect();
            assert!(given.len() < 50_000 && given.iter().copied().eq(FIRST..codes.end()));
            assert_eq!(codes.of_signature(&7u32.to_le_bytes()), Some(given[7]));
            assert_eq!(codes.signature(given[7]), 7u32.to_le_bytes());
        };
        let mut coded = take(&cache, "order", 0..1);
        fill(&mut coded.keys);
        coded.properties.set(0, &[FIRST]);
        cache.put(coded);
        let mut coded = take(&cache, "order", 0..1);
        assert_eq!((coded.keys.end(), listed(&coded.properties, 0..1)), (FIRST, vec![FIRST]));
        fill(&mut coded.properties);
        cache.put(coded);
        assert!(cache.0.lock().is_empty(), "the next query starts afresh");
    }
}
