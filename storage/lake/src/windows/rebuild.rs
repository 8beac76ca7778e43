//! Writes the files that replace lost ones, from the windows that
//! [`tallymesh_storage::shard::history::lost`] has found.

use parquet::errors::ParquetError;
use tallymesh_protocol::aggregate::Accumulator;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::key::{KeyView, MetricKind};
use tallymesh_storage::shard::history::lost::FoundWindows;
use tallymesh_storage::shard::keys::names::DimensionNames;
use tallymesh_storage::windows::{FileKeys, WindowRow, order_of};

use crate::Packing;
use crate::windows::write::{About, Written, write};

/// The windows that were found and are in no file yet.
#[derive(Default)]
pub struct Rebuilt {
    windows: Vec<Window>,
    bytes: usize,
}

struct Window {
    key: Vec<u8>,
    start_ms: i64,
    values: Accumulator,
}

/// What the new files have in common.
pub struct Replacing {
    /// One of the lost files, whose tenant and grain they get.
    pub lost: HistoryFile,
    pub names: DimensionNames,
    pub shard: ShardId,
    pub applied_index: u64,
    /// Maximum size of a file. A single window is far smaller than a log entry.
    pub bytes_max: usize,
}

impl Rebuilt {
    pub fn add(&mut self, FoundWindows { start_ms, windows, bytes }: FoundWindows) {
        self.bytes += bytes;
        self.windows.extend(windows.into_iter().map(|(key, mut values)| {
            values.materialize();
            Window { key, start_ms, values }
        }));
    }

    /// An estimate of their memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Writes one file, or several if that would be too large. None if there are no windows.
    ///
    /// # Errors
    /// A key is invalid.
    pub fn write(mut self, replacing: &Replacing) -> Result<Vec<Written>, ParquetError> {
        self.windows.sort_unstable_by(|one, other| order_of(&one.key).cmp(&order_of(&other.key)));
        let (mut files, mut left) = (Vec::new(), vec![self.windows.as_slice()]);
        while let Some(windows) = left.pop().filter(|windows| !windows.is_empty()) {
            let written = replacing.write(windows)?;
            if written.bytes.len() > replacing.bytes_max && windows.len() > 1 {
                left.extend(windows.chunks(windows.len().div_ceil(2)));
            } else {
                files.push(written);
            }
        }
        Ok(files)
    }
}

impl Replacing {
    /// Writes windows that are sorted by key.
    fn write(&self, windows: &[Window]) -> Result<Written, ParquetError> {
        let by_key = || windows.chunk_by(|one, next| one.key == next.key);
        let keys = || by_key().map(|same| same[0].key.as_slice());
        let defined = keys().filter_map(KeyView::parse).filter(|of| of.kind == MetricKind::Defined);
        let dimensions = defined
            .filter_map(|of| Some((of.metric.to_owned(), self.names.get(of.tenant, of.metric)?)));
        let keys = FileKeys::new(keys(), dimensions.collect())
            .ok_or_else(|| ParquetError::General("a key is invalid".to_owned()))?;
        let numbered = (0..).zip(by_key());
        let mut rows =
            Vec::from_iter(numbered.flat_map(|(key, same)| same.iter().map(move |of| (key, of))));
        rows.sort_unstable_by_key(|(key, window)| (keys.metric(*key), window.start_ms, *key));
        let about = About {
            shard: self.shard,
            applied_index: self.applied_index,
            tenant: &self.lost.tenant,
            grain: self.lost.grain,
            keys: &keys,
            merges: self.lost.merges,
            packing: Packing::Small,
        };
        let row = |(key, window): (u32, &Window)| {
            Ok(WindowRow { key, start_ms: window.start_ms, values: window.values.clone() })
        };
        write(&about, rows.into_iter().map(row))
    }
}
