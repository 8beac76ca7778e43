//! Adds up the parts that a window has in several blocks, to make one row of a file.

use std::hint::black_box;
use std::sync::Arc;

use tallymesh_protocol::aggregate::{Accumulator, IdentitySet, Last, Wants, coupon_of};
use tallymesh_protocol::limits::WINDOW_EXACT_ENTRIES_MAX;

use super::sorted::{LeavingFile, LeavingFiles, Place};
use crate::windows::block::WindowRef;
use crate::windows::block::add::add_window;
use crate::windows::block::columns::Identities;
use crate::windows::scan::WindowRow;

/// Number of windows that are fetched into the processor's cache together.
const FETCHED_WINDOWS: usize = 64;

/// A window on its way into a file.
#[derive(Clone, Copy)]
pub enum LeavingRow<'a> {
    Plain(&'a PlainRow),
    Any(&'a WindowRow),
}

/// A window without weights and with few users and sessions, as nearly all are. It needs none of
/// the sets and sketches of a [`WindowRow`], which take longer to build than to write.
#[derive(Default)]
pub struct PlainRow {
    /// Position of the key among those of the file.
    pub key: u32,
    pub start_ms: i64,
    pub events: u64,
    pub values: Option<PlainValues>,
    /// Coupons. Like the other lists, they are sorted and have no duplicates.
    pub users: Vec<u32>,
    pub sessions: Vec<u32>,
    /// Bins with their counts.
    pub bins: Vec<(i32, u64)>,
}

/// The aggregates of at least one value.
#[derive(Clone, Copy)]
pub struct PlainValues {
    pub count: u64,
    pub sum: f64,
    pub min: f64,
    pub max: f64,
    pub last: Last,
}

impl PlainRow {
    /// Sets the aggregates to the sum of `parts`. `None` if they do not make a plain row.
    #[inline]
    fn set<'a>(&mut self, parts: impl ExactSizeIterator<Item = WindowRef<'a>>) -> Option<()> {
        (self.events, self.values) = (0, None);
        self.users.clear();
        self.sessions.clear();
        self.bins.clear();
        let has_several = parts.len() > 1;
        for part in parts {
            if part.weights().is_some() {
                return None;
            }
            self.events += part.count();
            add_coupons(&mut self.users, part.users())?;
            add_coupons(&mut self.sessions, part.sessions())?;
            let Some(new) = part.values() else { continue };
            let (min, max, last) = (new.min, new.max, new.last);
            let all = self.values.get_or_insert(PlainValues { count: 0, sum: 0.0, min, max, last });
            (all.count, all.sum) = (all.count + new.count, all.sum + new.sum);
            (all.min, all.max) = (all.min.min(min), all.max.max(max));
            if last.follows(&all.last) {
                all.last = last;
            }
            part.bins(&new, |bin, count| self.bins.push((bin, count)));
        }
        for coupons in [&mut self.users, &mut self.sessions] {
            if coupons.len() > 1 {
                coupons.sort_unstable();
                coupons.dedup();
            }
        }
        if has_several {
            self.bins.sort_by_key(|(bin, _)| *bin);
            self.bins.dedup_by(|next, kept| {
                kept.1 += if next.0 == kept.0 { next.1 } else { 0 };
                next.0 == kept.0
            });
        }
        Some(())
    }
}

/// `None` if the coupons may become too many for a list.
#[inline]
fn add_coupons(coupons: &mut Vec<u32>, identities: Identities<'_>) -> Option<()> {
    let Identities::List(hashes) = identities else { return None };
    (coupons.len() + hashes.len() <= WINDOW_EXACT_ENTRIES_MAX)
        .then(|| coupons.extend(hashes.iter().map(|hash| coupon_of(hash.to_native()))))
}

fn by_window(places: &[Place]) -> impl Iterator<Item = &[Place]> {
    places.chunk_by(|one, next| (one.key, one.start) == (next.key, next.start))
}

impl LeavingFiles<'_> {
    /// The windows of a file.
    pub fn rows(&self, file: &LeavingFile) -> impl Iterator<Item = WindowRow> + '_ {
        by_window(self.places(file)).map(|parts| {
            let mut row = self.row(parts);
            row.values.join_shared(|sets| Arc::new(IdentitySet::union(sets)));
            row
        })
    }

    fn row(&self, parts: &[Place]) -> WindowRow {
        let mut values = Accumulator::default();
        parts.iter().for_each(|place| add_window(&mut values, self.window(place), Wants::ALL));
        WindowRow { key: parts[0].key, start_ms: self.start_ms(&parts[0]), values }
    }

    /// Brings windows into the processor's cache. Those of one metric are scattered, and this way
    /// it waits for all of them at once.
    fn fetch(&self, places: &[Place]) {
        black_box(places.iter().fold(0, |all, place| all ^ self.window(place).touch()));
    }

    /// Passes the windows of [`Self::rows`] to `each`, as plain rows where possible.
    ///
    /// # Errors
    /// Errors of `each`.
    pub fn each_row<E>(
        &self,
        file: &LeavingFile,
        mut each: impl FnMut(LeavingRow<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let (places, mut plain) = (self.places(file), PlainRow::default());
        let (mut ahead, mut fetched) = (places.chunks(FETCHED_WINDOWS), 0);
        for parts in by_window(places) {
            while fetched < parts.len()
                && let Some(next) = ahead.next()
            {
                self.fetch(next);
                fetched += next.len();
            }
            fetched -= parts.len();
            (plain.key, plain.start_ms) = (parts[0].key, self.start_ms(&parts[0]));
            match plain.set(parts.iter().map(|place| self.window(place))) {
                Some(()) => each(LeavingRow::Plain(&plain))?,
                None => each(LeavingRow::Any(&self.row(parts)))?,
            }
        }
        Ok(())
    }
}
