//! Writes the file that replaces lost ones, from the windows that
//! [`tallymesh_storage::shard::lost`] has found.

use std::collections::BTreeMap;

use parquet::errors::ParquetError;
use tallymesh_protocol::aggregate::Accumulator;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::key::{KeyView, MetricKind};
use tallymesh_storage::shard::keys::names::DimensionNames;
use tallymesh_storage::shard::lost::ByKey;
use tallymesh_storage::windows::{FileKeys, WindowRow, order_of};

use crate::Packing;
use crate::windows::write::{About, Written, write};

/// The windows that were found so far, by key and with their starts.
#[derive(Default)]
pub struct Rebuilt(BTreeMap<Vec<u8>, Vec<(i64, Accumulator)>>);

impl Rebuilt {
    /// Adds the windows of one hour or day.
    pub fn add(&mut self, start_ms: i64, windows: ByKey) {
        for (key, mut values) in windows {
            values.materialize();
            self.0.entry(key).or_default().push((start_ms, values));
        }
    }

    /// Writes a file with the tenant and grain of `lost`. `None` if there are no windows.
    ///
    /// # Errors
    /// A key is invalid.
    pub fn write(
        self,
        lost: &HistoryFile,
        names: &DimensionNames,
        shard: ShardId,
        applied_index: u64,
    ) -> Result<Option<Written>, ParquetError> {
        let mut all = Vec::from_iter(self.0);
        all.sort_unstable_by(|one, other| order_of(&one.0).cmp(&order_of(&other.0)));
        let views = all.iter().filter_map(|(key, _)| KeyView::parse(key));
        let dimensions = views
            .filter(|key| key.kind == MetricKind::Defined)
            .filter_map(|key| Some((key.metric.to_owned(), names.get(key.tenant, key.metric)?)));
        let keys = FileKeys::new(all.iter().map(|(key, _)| key.as_slice()), dimensions.collect())
            .ok_or_else(|| ParquetError::General("a key is invalid".to_owned()))?;
        let mut rows = Vec::from_iter((0..).zip(all).flat_map(|(key, (_, windows))| {
            windows.into_iter().map(move |(start_ms, values)| WindowRow { key, start_ms, values })
        }));
        rows.sort_unstable_by_key(|row| (keys.metric(row.key), row.start_ms, row.key));
        let about = About {
            shard,
            applied_index,
            tenant: &lost.tenant,
            grain: lost.grain,
            keys: &keys,
            merges: lost.merges,
            packing: Packing::Small,
        };
        (!rows.is_empty()).then(|| write(&about, rows.into_iter().map(Ok))).transpose()
    }
}
