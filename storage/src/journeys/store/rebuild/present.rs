//! Subtracts the rows and links that a replica still has from those of raw events.

use std::sync::Arc;

use hashbrown::HashMap;
use tallymesh_journeys::{CountedLink, Link};
use tallymesh_protocol::parcel::{PieceRow, Section, links_in, rows_in};

use super::super::blocks::Block;
use super::super::kinds::{Kind, Kinds};
use super::super::pack::Days;
use super::super::removals::{LinkKey, key_of};
use super::super::rows::{Sink, one_report};
use super::super::{Times, widen};

/// Rebuilt rows become blocks once there are this many, which take far less memory.
const BLOCK_ROWS: usize = if cfg!(test) { 24 } else { 1 << 19 };
/// Memory for a row and for a link, in bytes, with the room that their collections keep free.
const ROW_BYTES: usize = 32;
const LINK_BYTES: usize = 96;

/// A row: its person and whether that is unnamed, its time, and its kind.
type RowKey = (u64, i64, u32);

fn row_key(person: u64, is_unnamed: bool, time_ms: i64, kind: u32) -> RowKey {
    (person << 1 | u64::from(is_unnamed), time_ms, kind)
}

/// How many reports of a link the replica has, and how many are in raw events, at which times.
#[derive(Default)]
struct Reports {
    present: u64,
    raw: u64,
    times: Option<Times>,
}

/// What a replica has of one tenant and some days, and what it has turned out to lack.
pub(super) struct Present {
    tenant: String,
    /// Rows only matter in `gaps`. Links matter all day: they are counted by day, and a deletion
    /// that was meant for a lost report may have taken another.
    days: Times,
    gaps: Vec<Times>,
    rows: Vec<RowKey>,
    /// For the first of equal rows, how many of them have been met among the raw events.
    met: Vec<u32>,
    links: HashMap<LinkKey, Reports>,
    lacking: Days,
    blocks: Vec<Arc<Block>>,
    rebuilt_rows: u64,
}

impl Sink for Present {
    fn row(&mut self, person: u64, is_unnamed: bool, time_ms: i64, kind: u32) {
        if self.is_in_gap(time_ms) {
            self.rows.push(row_key(person, is_unnamed, time_ms, kind));
        }
    }

    fn link(&mut self, link: CountedLink) {
        if self.is_in_days(link.first_ms) {
            self.links.entry(key_of(&link)).or_default().present += u64::from(link.events);
        }
    }
}

impl Present {
    /// `gaps` are in order, and do not overlap.
    pub fn new(tenant: String, days: Times, gaps: Vec<Times>) -> Self {
        Self {
            tenant,
            days,
            gaps,
            rows: Vec::new(),
            met: Vec::new(),
            links: HashMap::new(),
            lacking: Days::default(),
            blocks: Vec::new(),
            rebuilt_rows: 0,
        }
    }

    fn is_in_gap(&self, time_ms: i64) -> bool {
        let next = self.gaps.get(self.gaps.partition_point(|(_, to_ms)| *to_ms < time_ms));
        self.is_in_days(time_ms) && next.is_some_and(|(from_ms, _)| *from_ms <= time_ms)
    }

    fn is_in_days(&self, time_ms: i64) -> bool {
        (self.days.0..=self.days.1).contains(&time_ms)
    }

    /// Passes each row of a section to `each`, with the kinds that the replica may have given it,
    /// the most detailed first. It has none if it has never had such a row.
    fn each_row(
        &mut self,
        section: &Section<'_>,
        kinds: &Kinds,
        each: impl Fn(&mut Self, PieceRow, &[(u32, &Kind)]),
    ) {
        let Some(table) = kinds.tables.get(&self.tenant) else { return };
        let numbers = section.keys.iter().map(|key| kinds.stored_as(&self.tenant, key));
        let (numbers, mut own) = (Vec::from_iter(numbers), Vec::new());
        for row in rows_in(section.rows) {
            let all = numbers[usize::from(row.key)].into_iter().flatten();
            let all = all.filter_map(|number| Some((number, table.all.get(number as usize)?)));
            own.clear();
            own.extend(all.filter(|(_, kind)| kind.reaches(row.time_ms)));
            each(self, row, &own);
        }
    }

    /// Counts the rows and links of a section as present.
    pub fn add(&mut self, section: &Section<'_>, kinds: &Kinds) {
        if section.tenant != self.tenant {
            return;
        }
        self.each_row(section, kinds, |present, row, kinds| {
            if let Some((kind, _)) = kinds.first() {
                present.row(row.person, row.is_unnamed, row.time_ms, *kind);
            }
        });
        links_in(section.links)
            .for_each(|one| self.link(one_report(one.id, one.user, one.time_ms)));
    }

    /// Ends the adding.
    pub fn sorted(mut self) -> Self {
        self.rows.sort_unstable();
        self.rows.shrink_to_fit();
        Self { met: vec![0; self.rows.len()], ..self }
    }

    /// Takes a section of the tenant's raw events, and keeps what the replica lacks of it.
    pub fn subtract_from(&mut self, section: &Section<'_>, kinds: &Kinds) {
        self.each_row(section, kinds, |present, row, kinds| {
            let PieceRow { person, is_unnamed, time_ms, .. } = row;
            let key = |(kind, _): &(u32, _)| row_key(person, is_unnamed, time_ms, *kind);
            if present.is_in_gap(time_ms)
                && !kinds.iter().map(key).any(|key| present.meet(key))
                && let Some((number, _)) = kinds.first().filter(|(_, kind)| time_ms >= kind.gone_ms)
            {
                present.lacking.row(person, is_unnamed, time_ms, *number);
                present.rebuilt_rows += 1;
            }
        });
        for Link { id, user, time_ms } in links_in(section.links) {
            let reports = self.links.entry(key_of(&one_report(id, user, time_ms))).or_default();
            reports.raw += 1;
            widen(&mut reports.times, (time_ms, time_ms));
        }
        if self.lacking.len() >= BLOCK_ROWS {
            self.blocks.append(&mut std::mem::take(&mut self.lacking).into_blocks(&self.tenant));
        }
    }

    /// Whether the replica has such a row that has not been met yet.
    fn meet(&mut self, key: RowKey) -> bool {
        let first = self.rows.partition_point(|row| *row < key);
        let Some(met) = self.met.get_mut(first) else { return false };
        let is_there = self.rows.get(first + *met as usize) == Some(&key);
        *met += u32::from(is_there);
        is_there
    }

    pub fn rebuilt_rows(&self) -> u64 {
        self.rebuilt_rows
    }

    /// Approximate memory, in bytes.
    pub fn bytes(&self) -> usize {
        let blocks: u64 = self.blocks.iter().map(|block| block.entry.bytes).sum();
        let rows = self.rows.len() + self.lacking.len();
        rows * ROW_BYTES + self.links.len() * LINK_BYTES + blocks as usize
    }

    /// Returns the blocks with all that the replica lacks.
    pub fn finish(mut self) -> Vec<Arc<Block>> {
        for ((id, user, _), Reports { present, raw, times }) in std::mem::take(&mut self.links) {
            let events = u32::try_from(raw.saturating_sub(present)).unwrap_or(u32::MAX);
            if let Some((first_ms, last_ms)) = times.filter(|_| events > 0) {
                self.lacking.link(CountedLink { id, user, first_ms, last_ms, events });
            }
        }
        self.blocks.append(&mut self.lacking.into_blocks(&self.tenant));
        self.blocks
    }
}
