//! The key table of a shard: gives each metric key a small id, and has the indexes by which queries
//! select keys.

mod chunk;
pub mod names;
mod other;
#[cfg(test)]
mod tests;
mod text;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use hashbrown::{Equivalent, HashMap, HashTable};
use tallymesh_protocol::cardinality::{KeyBudget, OTHER};
use tallymesh_protocol::key::{KeyView, MetricKind};

pub use chunk::{KeyChunkRef, KeysManifest, KeysSave, SavedMetric};
use chunk::{SavedChunks, decode_chunk};
use other::TenantUse;
pub use other::{Admitted, DimensionUse, is_other};
use text::TextTable;
pub use text::{NULL, ValueId};

use crate::StorageError;
use crate::files::ImmutableFiles;

/// Id of a key within its shard. Ids of removed keys are reused.
pub type KeyId = u32;

/// Maps keys to ids, by their hash and then by their bytes. The id of a key never changes, but ids
/// of [forgotten](KeyTable::forget) keys are reused.
#[derive(Clone, Debug, Default)]
pub struct KeyTable {
    hashes: Vec<u128>,
    /// The encoded keys.
    bytes: Vec<u8>,
    /// The range of each key in `bytes`. It is empty for unused ids.
    places: Vec<Place>,
    ids: HashTable<KeyId>,
    /// The texts of dimension values.
    values: TextTable,
    /// The dimension values of all keys.
    dimensions: Vec<ValueId>,
    /// The range of each key in `dimensions`.
    dimension_places: Vec<Place>,
    /// Unused ids.
    free: BTreeSet<KeyId>,
    metrics: Vec<MetricKeys>,
    metric_ids: HashMap<(MetricKind, String, String), usize>,
    tenants: HashMap<String, TenantUse>,
    /// The metric of each key. Running queries share the vector, so adding a key sometimes copies
    /// it.
    metric_of: Arc<Vec<u32>>,
    families: HashMap<(MetricKind, String), u32>,
    chunks: SavedChunks,
    /// Increases when an id is reused. A save that started earlier is not valid for the reused ids.
    changes: u64,
}

/// Start (upper 40 bits) and length of a range.
#[derive(Clone, Copy, Debug, Default)]
struct Place(u64);

const LENGTH_BITS: u32 = 24;
const _: () = assert!(tallymesh_protocol::limits::KEY_BYTES_MAX < 1 << LENGTH_BITS);

impl Place {
    fn new(start: usize, end: usize) -> Self {
        Self((start as u64) << LENGTH_BITS | (end - start) as u64)
    }

    #[inline]
    fn range(self) -> Range<usize> {
        let start = (self.0 >> LENGTH_BITS) as usize;
        start..start + (self.0 & ((1 << LENGTH_BITS) - 1)) as usize
    }
}

/// An immutable copy of the keys by id, for readers that outlive changes of the table.
#[derive(Default)]
pub struct KeyList {
    bytes: Vec<u8>,
    places: Vec<Place>,
}

impl KeyList {
    /// The encoded key with this id.
    pub fn get(&self, id: KeyId) -> Option<&[u8]> {
        self.bytes.get(self.places.get(id as usize)?.range()).filter(|bytes| !bytes.is_empty())
    }
}

/// Placeholder for the metric of an unused id.
const NO_METRIC: u32 = u32::MAX;

/// The keys of one metric.
#[derive(Clone, Debug)]
pub struct MetricKeys {
    pub kind: MetricKind,
    pub tenant: String,
    pub metric: String,
    /// Index of the metric in [`KeyTable::metrics`].
    pub number: u32,
    /// Id of the metric's family: all metrics with the same kind and tenant share it.
    pub family: u32,
    pub ids: Vec<KeyId>,
    /// The `__other__` keys of the metric: normally one, or several if its number of dimensions
    /// changed. They are not in `ids`.
    pub others: Vec<KeyId>,
}

/// A key for looking up a metric, with borrowed names.
#[derive(Hash)]
struct MetricName<'a>(MetricKind, &'a str, &'a str);

impl Equivalent<(MetricKind, String, String)> for MetricName<'_> {
    fn equivalent(&self, key: &(MetricKind, String, String)) -> bool {
        (self.0, self.1, self.2) == (key.0, key.1.as_str(), key.2.as_str())
    }
}

fn table_hash(hash: u128) -> u64 {
    (hash >> 64) as u64 ^ hash as u64
}

impl KeyTable {
    /// Number of ids ever given out, including unused ones.
    pub fn len(&self) -> usize {
        self.hashes.len()
    }

    /// Number of keys in the table.
    pub fn known(&self) -> usize {
        self.len() - self.free.len()
    }

    pub fn is_empty(&self) -> bool {
        self.hashes.is_empty()
    }

    /// Returns the id of a key, adding the key if it is unknown, regardless of the budget. `hash`
    /// must be the [`tallymesh_protocol::hash::key_hash`] of `key`. Returns `None` if `key` is not
    /// a valid key or all ids are in use.
    pub fn intern(&mut self, hash: u128, key: &[u8]) -> Option<KeyId> {
        match self.find(hash, key) {
            Some(id) => Some(id),
            None => self.add(hash, key),
        }
    }

    /// Id of a known key.
    #[inline]
    pub fn find(&self, hash: u128, key: &[u8]) -> Option<KeyId> {
        self.ids
            .find(table_hash(hash), |&id| {
                self.hashes[id as usize] == hash && self.key_bytes(id) == key
            })
            .copied()
    }

    fn add(&mut self, hash: u128, key: &[u8]) -> Option<KeyId> {
        let view = KeyView::parse(key)?;
        let id = match self.free.pop_first() {
            Some(id) => {
                self.changes += 1;
                self.chunks.note_change(id, self.changes);
                id
            }
            // The highest number is reserved: it means "none" in the groups of a scan.
            None => {
                let id = KeyId::try_from(self.len()).ok().filter(|&id| id < KeyId::MAX)?;
                self.add_place();
                id
            }
        };
        let (start, first) = (self.bytes.len(), self.dimensions.len());
        for value in view.dimensions() {
            let value = value.map_or(NULL, |text| self.values.intern(text));
            self.dimensions.push(value);
        }
        self.bytes.extend_from_slice(key);
        let metric = match self.metric_ids.get(&MetricName(view.kind, view.tenant, view.metric)) {
            Some(&metric) => metric,
            None => self.add_metric(view.kind, view.tenant, view.metric),
        };
        let at = id as usize;
        self.dimension_places[at] = Place::new(first, self.dimensions.len());
        self.places[at] = Place::new(start, self.bytes.len());
        self.hashes[at] = hash;
        Arc::make_mut(&mut self.metric_of)[at] = metric as u32;
        if is_other(view) {
            self.metrics[metric].others.push(id);
        } else {
            self.metrics[metric].ids.push(id);
            self.tenants.entry_ref(view.tenant).or_default().keys += 1;
        }
        self.ids.insert_unique(table_hash(hash), id, |&id| table_hash(self.hashes[id as usize]));
        Some(id)
    }

    /// Adds an unused id.
    fn add_place(&mut self) {
        self.hashes.push(0);
        self.places.push(Place::default());
        self.dimension_places.push(Place::default());
        Arc::make_mut(&mut self.metric_of).push(NO_METRIC);
    }

    /// Removes keys that nothing refers to any more, so that their ids can be reused. Their metrics
    /// stay known and keep their numbers.
    pub fn forget(&mut self, gone: &BTreeSet<KeyId>) {
        self.changes += 1;
        if gone.is_empty() {
            return;
        }
        gone.iter().for_each(|id| self.chunks.note_change(*id, self.changes));
        let before = std::mem::take(self);
        (self.changes, self.chunks) = (before.changes, before.chunks.clone());
        (self.families, self.metric_ids) = (before.families.clone(), before.metric_ids.clone());
        self.metrics = before
            .metrics
            .iter()
            .map(|metric| MetricKeys { ids: Vec::new(), others: Vec::new(), ..metric.clone() })
            .collect();
        self.tenants = before
            .tenants
            .iter()
            .map(|(tenant, used)| (tenant.clone(), TenantUse { keys: 0, ..*used }))
            .collect();
        for id in 0..before.len() as KeyId {
            let key = before.key_bytes(id);
            // Every key was valid when it got its id.
            if key.is_empty()
                || gone.contains(&id)
                || self.add_next(before.hashes[id as usize], key).is_none()
            {
                self.add_free(id);
            }
        }
    }

    /// Adds a key with the next higher id, even if lower ones are unused.
    fn add_next(&mut self, hash: u128, key: &[u8]) -> Option<KeyId> {
        let free = std::mem::take(&mut self.free);
        let id = self.add(hash, key);
        self.free = free;
        id
    }

    fn add_free(&mut self, id: KeyId) {
        if self.len() == id as usize {
            self.add_place();
        }
        self.free.insert(id);
    }

    fn add_metric(&mut self, kind: MetricKind, tenant: &str, metric: &str) -> usize {
        if kind == MetricKind::Default && metric != OTHER {
            self.tenants.entry_ref(tenant).or_default().event_names += 1;
        }
        let (tenant, metric) = (tenant.to_owned(), metric.to_owned());
        self.metric_ids.insert((kind, tenant.clone(), metric.clone()), self.metrics.len());
        let (number, families) = (self.metrics.len(), self.families.len() as u32);
        let family = *self.families.entry((kind, tenant.clone())).or_insert(families);
        self.metrics.push(MetricKeys {
            kind,
            tenant,
            metric,
            number: number as u32,
            family,
            ids: Vec::new(),
            others: Vec::new(),
        });
        number
    }

    /// The encoded key as it was passed to [`Self::intern`].
    #[inline]
    pub fn key_bytes(&self, id: KeyId) -> &[u8] {
        &self.bytes[self.places[id as usize].range()]
    }

    /// The key of a valid id.
    pub fn key(&self, id: KeyId) -> Option<KeyView<'_>> {
        if (id as usize) < self.len() { KeyView::parse(self.key_bytes(id)) } else { None }
    }

    /// Copies the keys, for readers that outlive changes of the table.
    pub fn copy(&self) -> KeyList {
        KeyList { bytes: self.bytes.clone(), places: self.places.clone() }
    }

    /// Iterates over all keys except the `__other__` keys, metric by metric.
    pub fn own(&self) -> impl Iterator<Item = KeyId> + '_ {
        self.metrics.iter().flat_map(|metric| metric.ids.iter().copied())
    }

    /// Whether any budget is at least three-quarters used, by more than the reserved keys.
    pub fn is_nearly_full(&self, budget: &KeyBudget) -> bool {
        let is_full = |keys: u64, all: u64| keys > budget.reserved && keys >= all - all / 4;
        self.tenants.values().any(|used| is_full(used.keys, budget.keys))
            || self.metrics.iter().any(|metric| {
                is_full(metric.ids.len() as u64, budget.of(metric.kind, &metric.metric))
            })
    }

    /// Increases whenever the key of an id may have changed.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    pub fn hash(&self, id: KeyId) -> u128 {
        self.hashes[id as usize]
    }

    /// Dimension values of a key, in key order.
    #[inline]
    pub fn dimensions(&self, id: KeyId) -> &[ValueId] {
        &self.dimensions[self.dimension_places[id as usize].range()]
    }

    /// Id of a dimension value, if any key ever had it.
    pub fn value_id(&self, text: Option<&str>) -> Option<ValueId> {
        match text {
            None => Some(NULL),
            Some(text) => self.values.find(text),
        }
    }

    pub fn value(&self, id: ValueId) -> Option<&str> {
        self.values.text(id)
    }

    /// All metrics, in order of first appearance.
    pub fn metrics(&self) -> &[MetricKeys] {
        &self.metrics
    }

    /// The metric of each key.
    pub fn metric_of(&self) -> &Arc<Vec<u32>> {
        &self.metric_of
    }

    pub fn metric(&self, kind: MetricKind, tenant: &str, metric: &str) -> Option<&MetricKeys> {
        self.metric_ids.get(&MetricName(kind, tenant, metric)).map(|&m| &self.metrics[m])
    }

    pub fn memory_bytes(&self) -> usize {
        self.hashes.capacity() * 16
            + self.bytes.capacity()
            + self.places.capacity() * 8
            + self.ids.capacity() * 5
            + self.values.memory_bytes()
            + self.dimensions.capacity() * 4
            + self.dimension_places.capacity() * 8
            + self.metric_of.capacity() * 4
            + self
                .metrics
                .iter()
                .map(|m| (m.ids.capacity() + m.others.capacity()) * 4)
                .sum::<usize>()
    }

    /// Captures the data that a save has to write: the new and the changed keys, and the others of
    /// their chunks.
    pub fn save_plan(&self) -> KeysSave {
        // Once ids have been reused, the order of the metrics can no longer be derived from the
        // order of the keys.
        let metrics = if self.changes == 0 {
            Vec::new()
        } else {
            self.metrics.iter().map(SavedMetric::of).collect()
        };
        let (keep, missing) = self.chunks.plan(self.len() as KeyId, self.free.is_empty());
        KeysSave {
            keep,
            new: missing.into_iter().map(|ids| self.chunk(ids)).collect(),
            metrics,
            changes: self.changes,
            ids: self.len() as u64,
            free: self.free.len() as u64,
        }
    }

    fn chunk(&self, ids: Range<KeyId>) -> chunk::Chunk {
        let hashes = self.hashes[ids.start as usize..ids.end as usize].to_vec();
        let mut chunk =
            chunk::Chunk { from: ids.start, hashes, ends: Vec::new(), bytes: Vec::new() };
        for id in ids {
            chunk.bytes.extend_from_slice(self.key_bytes(id));
            chunk.ends.push(chunk.bytes.len() as u64);
        }
        chunk
    }

    /// Records a durable save.
    pub fn mark_saved(&mut self, saved: &KeysManifest) {
        self.chunks.mark_saved(saved);
    }

    /// Loads the key table from the files of a snapshot.
    ///
    /// # Errors
    /// I/O errors, or a damaged file.
    pub fn load(manifest: &KeysManifest, files: &dyn ImmutableFiles) -> Result<Self, StorageError> {
        let mut table = Self {
            changes: manifest.changes,
            chunks: SavedChunks::of(manifest),
            ..Self::default()
        };
        for SavedMetric(kind, tenant, metric) in &manifest.metrics {
            table.add_metric(*kind, tenant, metric);
        }
        for chunk in &manifest.chunks {
            if chunk.from as usize != table.len() || chunk.to <= chunk.from {
                return Err(StorageError::damaged(
                    &chunk.file.name,
                    0,
                    format!("keys {}..{} after {}", chunk.from, chunk.to, table.len()),
                ));
            }
            let bytes = files.read(&chunk.file)?;
            let mut bad = None;
            let hashes = &table.hashes;
            table
                .ids
                .reserve((chunk.to - chunk.from) as usize, |&id| table_hash(hashes[id as usize]));
            decode_chunk(chunk, &bytes, |index, hash, key| {
                if bad.is_some() {
                    return;
                }
                if key.is_empty() && manifest.changes > 0 {
                    table.add_free(index);
                } else if table.find(hash, key).is_some()
                    || table.add_next(hash, key) != Some(index)
                {
                    bad = Some(index);
                }
            })?;
            if let Some(index) = bad {
                return Err(StorageError::damaged(
                    &chunk.file.name,
                    0,
                    format!("key {index} is not a key, or there twice"),
                ));
            }
        }
        Ok(table)
    }
}
