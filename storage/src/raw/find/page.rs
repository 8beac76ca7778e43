//! Fills one page of events, newest first. The search pauses at a file that has to be fetched, and
//! continues there.

use std::collections::{BTreeMap, VecDeque};

use tallymesh_protocol::query::events::{
    EventMatcher, EventRecord, FoundEvent, FoundEvents, PAGE_BYTES_MAX, SCAN_BYTES_MAX,
    ShardEventsQuery,
};

use super::{FindStopped, Looked, PinnedRaw, RawOpener, Source};
use crate::raw::RawEvent;
use crate::windows::ScanStopped;

/// Maximum number of bytes that a page reads from sources that also have newer events than it. With
/// late events there are many, and each page has to read them again. So they do not count towards
/// [`SCAN_BYTES_MAX`], or the pages would hardly advance.
const OVERLAP_BYTES_MAX: u64 = 16 * SCAN_BYTES_MAX;
/// Maximum number of files that a search requests at once.
const FETCHED_FILES_MAX: usize = 8;

/// A source that a search has yet to read.
struct Unread {
    source: Source,
    /// An upper bound on the times of its events that belong on this page or a later one.
    newest_ms: i64,
    bytes: u64,
    /// Whether it reaches the beginning of the page.
    overlaps: bool,
}

/// How far a search has come. It belongs to one [`PinnedRaw`] and one query.
#[derive(Default)]
pub struct SearchProgress {
    /// Results by time and number.
    found: BTreeMap<(i64, u64), EventRecord>,
    found_bytes: usize,
    /// Position (time and event number) before which there may be more events that are not in
    /// `found`.
    rest: Option<(i64, u64)>,
    /// Newest first. Empty before the search has begun.
    unread: VecDeque<Unread>,
    files_read: usize,
    /// The part of `scanned_bytes` that came from overlapping sources.
    overlap_bytes: u64,
    scanned_bytes: u64,
    /// Position of the newest event that could not be judged, because it has lost its properties.
    unjudged: Option<(i64, u64)>,
}

impl SearchProgress {
    /// Lists the files to fetch, within `bytes_max`. Most pages are filled by one file, so there are
    /// only more when several have not sufficed.
    fn missing(&self, bytes_max: u64) -> FindStopped {
        let (mut files, mut total) = (Vec::new(), 0);
        for Unread { bytes, source, .. } in
            self.unread.iter().take(self.files_read.clamp(1, FETCHED_FILES_MAX))
        {
            total += bytes;
            if let Source::File(kept) = source
                && (files.is_empty() || total <= bytes_max)
            {
                files.push(kept.clone());
            }
        }
        FindStopped::Missing(files)
    }
}

/// A page of results that is being filled.
struct Page<'q> {
    asked: &'q ShardEventsQuery,
    matcher: EventMatcher<'q>,
    before: (i64, u64),
    progress: &'q mut SearchProgress,
}

impl Page<'_> {
    fn is_full(&self) -> bool {
        self.progress.found.len() >= self.asked.limit
    }

    fn add(&mut self, raw: &RawEvent<'_>) {
        let place = (raw.event.timestamp_ms.unwrap_or(raw.received_ms), raw.number);
        if place >= self.before || place.0 < self.asked.from_ms || Some(place) < self.progress.rest
        {
            return;
        }
        if self.is_full()
            && self.progress.found.first_key_value().is_some_and(|(last, _)| place < *last)
        {
            // Leave it to a later page to check whether this event matches.
            self.progress.rest = self.progress.rest.max(Some((place.0, place.1 + 1)));
            return;
        }
        if raw.is_cut && self.matcher.depends_on_properties(&raw.event) {
            self.progress.unjudged = self.progress.unjudged.max(Some(place));
        }
        if !self.matcher.matches(&raw.event) {
            return;
        }
        let record = EventRecord::of(&raw.event, raw.received_ms, raw.is_cut);
        self.progress.found_bytes += record.bytes();
        self.progress.found.insert(place, record);
        while self.progress.found.len() > self.asked.limit
            || (self.progress.found_bytes > PAGE_BYTES_MAX && self.progress.found.len() > 1)
        {
            let Some(((time_ms, number), gone)) = self.progress.found.pop_first() else { break };
            self.progress.found_bytes -= gone.bytes();
            self.progress.rest = self.progress.rest.max(Some((time_ms, number + 1)));
        }
    }

    fn take(&mut self, raw: &RawEvent<'_>) -> Result<(), ScanStopped> {
        self.add(raw);
        Ok(())
    }

    /// Whether stopping at this time would make progress, meaning that the next page would begin
    /// earlier than this one.
    fn would_advance(&self, time_ms: i64) -> bool {
        (time_ms.saturating_add(1), 0) < self.before
    }

    /// Records that events up to this time were not searched.
    fn stop_at(&mut self, time_ms: i64) {
        let rest = (time_ms.saturating_add(1), 0);
        self.progress.rest = self.progress.rest.max(Some(rest.min(self.before)));
    }
}

impl PinnedRaw {
    /// Lists the sources of a page. One late event makes a batch span all the time since, so those
    /// that overlap the page are ordered by the times that they really have.
    fn unread(
        &self,
        page: &Page<'_>,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<VecDeque<Unread>, FindStopped> {
        let (times, mut unread) = (page.asked.from_ms..=page.asked.before.time_ms, Vec::new());
        for (bound_ms, bytes, source) in self.sources(page.asked)? {
            let (overlaps, mut newest_ms) = (!page.would_advance(bound_ms), None);
            if !overlaps || matches!(source, Source::File(_)) {
                newest_ms = Some(bound_ms);
            } else if should_stop() {
                return Err(FindStopped::Cancelled);
            } else {
                source.parts(&mut |part| {
                    part.newest_within(&times).map(|its_ms| newest_ms = newest_ms.max(its_ms))
                })?;
            }
            unread.extend(newest_ms.map(|newest_ms| Unread { source, newest_ms, bytes, overlaps }));
        }
        unread.sort_by_key(|source| std::cmp::Reverse(source.newest_ms));
        Ok(unread.into())
    }

    /// Finds the next page of matching events, newest first.
    ///
    /// # Errors
    /// See [`FindStopped`]. After fetching missing files, call it again with the same `progress`.
    pub fn find(
        &self,
        asked: &ShardEventsQuery,
        shard: u16,
        progress: &mut SearchProgress,
        open: RawOpener<'_>,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<FoundEvents, FindStopped> {
        let mut page = Page {
            asked,
            matcher: EventMatcher::new(asked),
            before: asked.before_in(shard),
            progress,
        };
        // This matcher checks only names, so it needs no mutable access.
        let names = EventMatcher::new(asked);
        if page.progress.unread.is_empty() {
            page.progress.unread = self.unread(&page, should_stop)?;
        }
        while let Some(next) = page.progress.unread.pop_front() {
            let Unread { newest_ms, bytes, overlaps, .. } = next;
            // Everything in this source, and in all later ones, comes after the end of the page.
            let is_behind = page.is_full()
                && page
                    .progress
                    .found
                    .first_key_value()
                    .is_some_and(|((last_ms, _), _)| newest_ms < *last_ms);
            let SearchProgress { scanned_bytes, overlap_bytes, .. } = *page.progress;
            let (used_bytes, bytes_max) = match overlaps {
                true => (overlap_bytes, OVERLAP_BYTES_MAX),
                false => (scanned_bytes - overlap_bytes, SCAN_BYTES_MAX),
            };
            if is_behind || (used_bytes > 0 && used_bytes + bytes > bytes_max) {
                page.stop_at(newest_ms);
                break;
            }
            if should_stop() {
                return Err(FindStopped::Cancelled);
            }
            let mut unpacked_bytes = 0;
            match &next.source {
                Source::Part(_) | Source::Stretch(..) => next.source.parts(&mut |part| {
                    let read = self.part(part, &names, &mut |event| page.take(event));
                    read.map(|bytes| unpacked_bytes += bytes)
                })?,
                Source::File(kept) => {
                    let Some(file) = open(kept) else {
                        page.progress.unread.push_front(next);
                        return Err(page.progress.missing(bytes_max.saturating_sub(used_bytes)));
                    };
                    page.progress.files_read += 1;
                    let times = asked.from_ms..asked.before.time_ms.saturating_add(1);
                    let looked = Looked { filters: &asked.filters, ..Looked::ALL };
                    file.read_looked(&looked, times, &|name| names.has_name(name), &mut |event| {
                        if self.is_kept(asked, event) {
                            page.add(event);
                        }
                        if should_stop() { Err(ScanStopped::Cancelled) } else { Ok(()) }
                    })?;
                }
            }
            page.progress.scanned_bytes += unpacked_bytes.max(bytes);
            page.progress.overlap_bytes += if overlaps { unpacked_bytes.max(bytes) } else { 0 };
        }
        let SearchProgress { found, rest, scanned_bytes, files_read, unjudged, .. } =
            std::mem::take(page.progress);
        let events = found.into_iter().rev().filter(|(place, _)| Some(*place) >= rest);
        Ok(FoundEvents {
            events: events
                .map(|((time_ms, number), record)| FoundEvent { time_ms, number, record })
                .collect(),
            rest,
            scanned_bytes,
            kept_since_ms: self.kept_since_ms,
            has_read_files: files_read > 0,
            unjudged: unjudged.filter(|place| Some(*place) >= rest),
        })
    }
}
