//! Works out which rows SQL has to skip in files that wait to be rewritten.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::replay::deleted::{Numbers, STRETCHES_MAX};
use tallymesh_protocol::sql::deleted::{DeletedIn, DeletedRows};
use tallymesh_storage::windows::KeptFile;

/// Maximum number of ranges of deleted events in all shards. A query holds 16 bytes for each.
const RANGES_MAX: usize = 4_000_000;

/// The deleted rows of a table, by the name of their file.
#[derive(Default)]
pub struct DeletedByFile(HashMap<String, Arc<DeletedRows>>);

impl DeletedByFile {
    /// Describes the files of one of so many `shards`, which has deleted these `events`. `None` if
    /// the description would be too large.
    pub fn of_shard(files: &[Arc<KeptFile>], events: &Arc<Numbers>, shards: u16) -> Option<Self> {
        let ranges_max = STRETCHES_MAX.min(RANGES_MAX / usize::from(shards.max(1)));
        let of_events = Arc::new(DeletedRows::Events(events.clone()));
        let (mut of_windows, mut all) = (BTreeMap::new(), Self::default());
        for kept in files.iter().filter(|kept| !kept.is_whole()) {
            let rows = if kept.file.is_raw() {
                (events.stretches().len() <= ranges_max).then_some(&of_events)?
            } else {
                let pairs = kept.superseded().iter().map(|of| (&of.metrics, &of.days));
                of_windows.entry(Vec::from_iter(pairs.clone())).or_insert_with(|| {
                    let pairs = pairs.map(|(metrics, days)| (metrics.clone(), days.clone()));
                    Arc::new(DeletedRows::Windows(pairs.collect()))
                })
            };
            all.0.insert(kept.file.name.clone(), rows.clone());
        }
        Some(all)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn extend(&mut self, other: &Self) {
        self.0.extend(other.0.clone());
    }

    /// The deleted rows for a message that lists these files.
    pub fn pack<'a>(&self, files: impl IntoIterator<Item = &'a HistoryFile>) -> Vec<DeletedIn> {
        let mut packed = HashMap::new();
        for (at, file) in files.into_iter().enumerate() {
            if let Some(rows) = self.0.get(&file.name) {
                let new = || DeletedIn { files: Vec::new(), rows: rows.clone() };
                packed.entry(Arc::as_ptr(rows)).or_insert_with(new).files.push(at);
            }
        }
        packed.into_values().collect()
    }

    /// Adds what [`Self::pack`] returned for these files.
    pub fn unpack(&mut self, files: &[HistoryFile], packed: &[DeletedIn]) {
        for DeletedIn { files: positions, rows } in packed {
            let named = positions.iter().filter_map(|at| files.get(*at));
            self.0.extend(named.map(|file| (file.name.clone(), rows.clone())));
        }
    }
}
