//! Reads parts of history files for SQL. A file is compared with its digest once, and after that
//! every part with the CRCs that were taken then.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_lake::sized_lru::SizedLru;
use tallymesh_replica::local::HistoryReader;
use tallymesh_storage::files::ChunkSums;
use tallymesh_storage::windows::KeptFile;
use tokio::task::spawn_blocking;

use crate::lake::History;

/// Memory for the CRCs of files, in bytes. That is enough for 100,000 files, or for 128 GiB.
const SUMS_BYTES_MAX: u64 = 32 << 20;
/// What a file counts for besides its CRCs, in bytes.
const SUMS_ENTRY_BYTES: u64 = 320;
/// Size of the latest downloads that stay readable, in bytes. Large ones are memory-mapped.
const DOWNLOADED_BYTES_MAX: u64 = 128 << 20;
/// The least that one of them counts for, in bytes, which limits their number.
const DOWNLOAD_BYTES_MIN: u64 = 512 << 10;

pub(super) struct HistoryReads {
    sums: Mutex<SizedLru<Arc<ChunkSums>>>,
    /// The latest downloads. SQL reads a file in several parts, and a small `lake.warm` may drop it
    /// between them.
    downloaded: Mutex<SizedLru<Bytes>>,
}

impl Default for HistoryReads {
    fn default() -> Self {
        Self {
            sums: Mutex::new(SizedLru::new(SUMS_BYTES_MAX)),
            downloaded: Mutex::new(SizedLru::new(DOWNLOADED_BYTES_MAX)),
        }
    }
}

/// Copies a part of content that may be mapped. `None` if it is damaged, or beyond the end.
fn verified_part(content: &[u8], sums: &ChunkSums, range: Range<usize>) -> Option<Bytes> {
    let chunks = sums.chunks_of(&range)?;
    sums.verify(chunks.start, content.get(chunks)?).ok()?;
    Some(Bytes::copy_from_slice(&content[range]))
}

impl HistoryReads {
    pub fn drop_downloads(&self) {
        *self.downloaded.lock() = SizedLru::new(DOWNLOADED_BYTES_MAX);
    }

    /// Reads from this node, or else from the store or another replica.
    ///
    /// # Errors
    /// There is no intact copy, or the file ends before the range does.
    pub async fn read(
        &self,
        history: &Arc<History>,
        router: &ShardRouter,
        kept: &Arc<KeptFile>,
        range: Range<usize>,
    ) -> Result<Bytes, String> {
        let name = &kept.file.name;
        if range.end as u64 > kept.file.bytes {
            return Err(format!("{name} ends before {}", range.end));
        }
        let sums = self.sums.lock().get(name).cloned();
        let (is_known, downloaded) = (sums.is_some(), self.downloaded.lock().get(name).cloned());
        let (reader, own, wanted) = (history.clone(), kept.clone(), range.clone());
        let read_here = move || {
            let content = downloaded.or_else(|| reader.content_here(&own))?;
            Some(sums.and_then(|sums| verified_part(&content, &sums, wanted)))
        };
        let is_here = match spawn_blocking(read_here).await.map_err(|error| error.to_string())? {
            Some(Some(part)) => return Ok(part),
            Some(None) => !is_known,
            None => false,
        };

        let content = history.whole_content(router, kept).await?;
        if !is_here {
            let bytes = kept.file.bytes.max(DOWNLOAD_BYTES_MIN);
            self.downloaded.lock().insert(name, content.clone(), bytes);
        }
        let read = move || {
            let sums = ChunkSums::of(&content).ok()?;
            Some((verified_part(&content, &sums, range)?, sums))
        };
        let read = spawn_blocking(read).await.map_err(|error| error.to_string())?;
        let (part, sums) = read.ok_or_else(|| format!("{name} was damaged while it was read"))?;
        let bytes = sums.memory_bytes() as u64 + SUMS_ENTRY_BYTES;
        self.sums.lock().insert(name, Arc::new(sums), bytes);
        Ok(part)
    }
}
