//! Numbers the kinds of a shard's rows. A kind is a home key: a name with its default dimensions.
//! All blocks of a tenant share these numbers, so a query evaluates its filters once for each kind.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use hashbrown::HashMap;
use tallymesh_journeys::varint;
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::key::{KeyView, MetricKind, encode_key};
use tallymesh_protocol::parcel::{put_bytes, take_bytes};
use tallymesh_protocol::query::journeys::KindSaid;
use tallymesh_protocol::retention::OwnRetention;
use tallymesh_protocol::time::Grain;

use crate::raw::own_rows_kept_ms;

/// Maximum number of kinds of a tenant, and maximum size of the keys of all tenants in bytes. An
/// eighth more is reserved for kinds that are only a name.
const KINDS_MAX: usize = if cfg!(test) { 64 } else { 100_000 };
const BYTES_MAX: usize = 16 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Kind {
    /// Empty if the number is free.
    key: Arc<[u8]>,
    /// Start of the last day on which it may have rows, UTC milliseconds.
    newest_ms: i64,
    /// Rows before this time are deleted because the name has a retention of its own.
    pub gone_ms: i64,
}

/// The kinds of one tenant. Cloning it is cheap.
#[derive(Clone, Debug)]
pub(super) struct Table {
    pub all: Arc<Vec<Kind>>,
    /// Rows and links before this time are deleted because the tenant has a retention of its own.
    pub gone_ms: i64,
    /// The kinds as queries need them. Not part of the state.
    said: Arc<OnceLock<Vec<KindSaid>>>,
}

impl Default for Table {
    fn default() -> Self {
        Self { all: Arc::default(), gone_ms: i64::MIN, said: Arc::default() }
    }
}

impl PartialEq for Table {
    fn eq(&self, other: &Self) -> bool {
        self.gone_ms == other.gone_ms && self.all == other.all
    }
}

impl Kind {
    /// Whether the shard has ever given it to a row of this day or a later one.
    pub fn reaches(&self, time_ms: i64) -> bool {
        Grain::Day.floor(time_ms) <= self.newest_ms
    }
}

impl Table {
    pub fn said(&self) -> &[KindSaid] {
        let said = |kind: &Kind| KeyView::parse(&kind.key).map(|key| KindSaid::of_key(&key));
        self.said
            .get_or_init(|| self.all.iter().map(|kind| said(kind).unwrap_or_default()).collect())
    }
}

/// The event time before which rows are deleted because of [`own_rows_kept_ms`].
pub(super) fn own_gone_ms(own: &OwnRetention, tenant: &str, name: &str, now_ms: i64) -> i64 {
    let kept_ms = own_rows_kept_ms(own, tenant, name);
    let gone_ms = kept_ms.and_then(|kept_ms| now_ms.checked_sub_unsigned(kept_ms));
    gone_ms.map_or(i64::MIN, |gone_ms| Grain::Hour.floor(gone_ms.max(i64::MIN / 2)))
}

/// How much of its key a kind has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Detail {
    Whole,
    Name,
    Nothing,
}

/// The keys that stand in for one when there are too many: with only its name, and with nothing.
fn blurred(tenant: &str, key: &[u8]) -> [Vec<u8>; 2] {
    [KeyView::parse_name(key).map_or(OTHER, |key| key.metric), OTHER].map(|name| {
        let mut key = Vec::new();
        encode_key(&mut key, MetricKind::Default, tenant, name, []);
        key
    })
}

pub(super) type Tables = BTreeMap<String, Table>;

#[derive(Default)]
pub(super) struct Kinds {
    pub tables: Tables,
    /// The remaining fields are derived from `tables`.
    numbers: HashMap<Arc<[u8]>, u32>,
    free: BTreeMap<String, BTreeSet<u32>>,
    bytes: usize,
}

impl Kinds {
    pub fn new(tables: Tables) -> Self {
        let mut kinds = Self::default();
        for (tenant, table) in &tables {
            for (number, Kind { key, .. }) in (0..).zip(table.all.iter()) {
                if key.is_empty() {
                    kinds.free.entry(tenant.clone()).or_default().insert(number);
                } else {
                    kinds.bytes += key.len();
                    kinds.numbers.insert(key.clone(), number);
                }
            }
        }
        Self { tables, ..kinds }
    }

    /// Makes sure that a tenant has a table.
    pub fn admit(&mut self, tenant: &str) {
        if !self.tables.contains_key(tenant) {
            self.tables.insert(tenant.to_owned(), Table::default());
        }
    }

    /// The number of a kind whose rows reach up to `last_ms`. If there are too many kinds, it is
    /// the number of a kind with less detail.
    pub fn number(&mut self, tenant: &str, key: &[u8], last_ms: i64) -> (u32, Detail) {
        if let Some(number) = self.find_or_add(tenant, key, last_ms, 8) {
            return (number, Detail::Whole);
        }
        let [name, other] = blurred(tenant, key);
        if let Some(number) = self.find_or_add(tenant, &name, last_ms, 9) {
            return (number, Detail::Name);
        }
        let other = self.find_or_add(tenant, &other, last_ms, 16);
        (other.unwrap_or_default(), Detail::Nothing)
    }

    /// The numbers that [`Self::number`] may have returned for a key in the past.
    pub fn stored_as(&self, tenant: &str, key: &[u8]) -> [Option<u32>; 3] {
        let [name, other] = blurred(tenant, key);
        [key, &name, &other].map(|key| self.numbers.get(key).copied())
    }

    /// A kind is added only while fewer than `eighths` of the limits are used.
    fn find_or_add(
        &mut self,
        tenant: &str,
        key: &[u8],
        last_ms: i64,
        eighths: usize,
    ) -> Option<u32> {
        let (table, newest_ms) = (self.tables.get_mut(tenant)?, Grain::Day.floor(last_ms));
        if let Some(&number) = self.numbers.get(key) {
            if table.all.get(number as usize)?.newest_ms < newest_ms {
                Arc::make_mut(&mut table.all)[number as usize].newest_ms = newest_ms;
            }
            return Some(number);
        }
        let free = self.free.get_mut(tenant);
        let used = table.all.len() - free.as_ref().map_or(0, |free| free.len());
        let is_own = KeyView::parse(key).is_some_and(|key| key.tenant == tenant);
        if !is_own || used >= KINDS_MAX / 8 * eighths || self.bytes >= BYTES_MAX / 8 * eighths {
            return None;
        }
        let (all, key) = (Arc::make_mut(&mut table.all), Arc::<[u8]>::from(key));
        let kind = Kind { key: key.clone(), newest_ms, gone_ms: i64::MIN };
        let number = free.and_then(BTreeSet::pop_first).unwrap_or(all.len() as u32);
        match all.get_mut(number as usize) {
            Some(unused) => *unused = kind,
            None => all.push(kind),
        }
        table.said = Arc::default();
        self.bytes += key.len();
        self.numbers.insert(key, number);
        Some(number)
    }

    /// Frees the numbers of the kinds that have no rows from the start of a day on.
    pub fn free_before(&mut self, gone_ms: i64) {
        let is_unused = |kind: &Kind| !kind.key.is_empty() && kind.newest_ms < gone_ms;
        for (tenant, table) in &mut self.tables {
            if !table.all.iter().any(is_unused) {
                continue;
            }
            table.said = Arc::default();
            let all = (0..).zip(Arc::make_mut(&mut table.all));
            for (number, kind) in all.filter(|(_, kind)| is_unused(kind)) {
                let key = std::mem::take(&mut kind.key);
                self.bytes -= key.len();
                self.numbers.remove(&key);
                self.free.entry(tenant.clone()).or_default().insert(number);
            }
        }
    }

    /// Applies the exceptions in `[retention]`. Returns whether any of them applies.
    pub fn expire_own(&mut self, own: &OwnRetention, now_ms: i64) -> bool {
        let mut has_any = false;
        for (tenant, table) in &mut self.tables {
            let gone_ms = own_gone_ms(own, tenant, "", now_ms);
            has_any |= gone_ms > table.gone_ms;
            table.gone_ms = table.gone_ms.max(gone_ms);
            for at in 0..table.all.len() {
                let Some(key) = KeyView::parse_name(&table.all[at].key) else { continue };
                let gone_ms = own_gone_ms(own, tenant, key.metric, now_ms);
                if gone_ms > table.all[at].gone_ms.max(table.gone_ms) {
                    Arc::make_mut(&mut table.all)[at].gone_ms = gone_ms;
                    has_any = true;
                }
            }
        }
        has_any
    }
}

/// Appends all tables. Each has its tenant, `gone_ms` and its number of kinds, and then for each
/// kind the key, `newest_ms` and `gone_ms`. Numbers and lengths are LEB128.
pub(super) fn encode(tables: &Tables, out: &mut Vec<u8>) {
    for (tenant, table) in tables {
        put_bytes(out, tenant.as_bytes());
        varint::put(out, table.gone_ms as u64);
        varint::put(out, table.all.len() as u64);
        for kind in table.all.iter() {
            put_bytes(out, &kind.key);
            varint::put(out, kind.newest_ms as u64);
            varint::put(out, kind.gone_ms as u64);
        }
    }
}

pub(super) fn decode(mut rest: &[u8]) -> Option<Tables> {
    let (mut tables, rest) = (Tables::new(), &mut rest);
    while !rest.is_empty() {
        let tenant = str::from_utf8(take_bytes(rest)?).ok()?.to_owned();
        let (gone_ms, count) = (varint::take(rest)? as i64, varint::take(rest)?);
        let kind = |_| {
            let key = take_bytes(rest)?.into();
            let [newest_ms, gone_ms] =
                [varint::take(rest)?, varint::take(rest)?].map(|ms| ms as i64);
            Some(Kind { key, newest_ms, gone_ms })
        };
        let all = Arc::new((0..count).map(kind).collect::<Option<_>>()?);
        tables.insert(tenant, Table { all, gone_ms, said: Arc::default() });
    }
    Some(tables)
}
