//! The files of one query as an object store for DataFusion, which reads only the parts that it
//! needs. Files that the node wrote for this process are read directly, others through the node. No
//! other file can be reached.

use std::collections::HashMap;
use std::fmt;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use async_trait::async_trait;
use bytes::Bytes;
use datafusion::datasource::listing::PartitionedFile;
use datafusion::object_store::path::Path;
use datafusion::object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload,
    ObjectMeta, ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
    coalesce_ranges,
};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use tallymesh_protocol::sql::{File, copy};
use tokio::task::JoinSet;

use crate::node::Node;
use crate::table::read_ahead::{Position, ReadAhead};

/// The URL under which plans refer to this store.
pub const URL: &str = "tallymesh://files";
/// Maximum gap between two parts that is read along with them, in bytes, because another request
/// would take longer.
const GAP_BYTES_MAX: u64 = 16 << 10;

/// A file, and its path if it is on this machine.
#[derive(Clone, Debug)]
struct Known {
    meta: ObjectMeta,
    path: Option<PathBuf>,
    table: String,
    position: Position,
}

#[derive(Debug, Default)]
struct State {
    files: HashMap<Path, Known>,
    /// By table.
    read_ahead: HashMap<String, ReadAhead>,
    /// The requests that read ahead. They end with the query.
    requests: JoinSet<()>,
}

#[derive(Debug)]
pub struct Store {
    node: Node,
    number: u64,
    state: Mutex<State>,
}

impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("files of the node")
    }
}

fn refused<T>() -> Result<T> {
    Err(Error::NotImplemented {
        operation: "anything but reading".into(),
        implementer: "tables".into(),
    })
}

impl Store {
    pub fn new(node: Node, number: u64) -> Arc<Self> {
        Arc::new(Self { node, number, state: Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Registers a file of a table, and returns it in the form that a scan needs.
    pub fn file(&self, table: &str, file: &File) -> PartitionedFile {
        let found = PartitionedFile::new(file.name.clone(), file.bytes);
        let (table, position, mut state) = (table.to_owned(), Position::of(file), self.state());
        // Not through other nodes: those reads share a few connections, and would wait for a guess.
        if file.is_in_bucket {
            state.read_ahead.entry(table.clone()).or_default().add(position.clone(), file.bytes);
        }
        let (meta, path) = (found.object_meta.clone(), file.path.as_ref().map(PathBuf::from));
        state.files.insert(meta.location.clone(), Known { meta, path, table, position });
        found
    }

    /// Looks up a file that is about to be read, and has the node fetch the next ones.
    fn begin_read(&self, location: &Path) -> Result<Known> {
        let State { files, read_ahead, requests } = &mut *self.state();
        let not_found =
            || Error::NotFound { path: location.to_string(), source: "no table has it".into() };
        let known = files.get(location).ok_or_else(not_found)?;
        while requests.try_join_next().is_some() {}
        let next = read_ahead.get_mut(&known.table).map(|ahead| ahead.read(&known.position));
        for name in next.unwrap_or_default() {
            let (node, number) = (self.node.clone(), self.number);
            // The node fetches the whole file for any part of it. A failure only matters if the
            // scan gets there, and is reported then.
            requests.spawn(async move { drop(node.read(number, &name, 0..0).await) });
        }
        Ok(known.clone())
    }

    async fn ask(&self, location: &Path, range: Range<u64>) -> Result<Bytes> {
        self.node.read(self.number, location.as_ref(), range).await.map_err(failed)
    }
}

fn failed(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::Generic { store: "tables", source: Box::new(error) }
}

impl Known {
    /// Reads parts of a copy. It was written a moment ago, so it is in the page cache, and reading
    /// does not block for long. `None` if the node has to be asked: for other files, and after any
    /// failure, so that it learns of the damage.
    fn read_here(&self, ranges: &[Range<u64>]) -> Option<Vec<Bytes>> {
        let file = std::fs::File::open(self.path.as_ref()?).ok()?;
        let read_at = |buffer: &mut [u8], offset| file.read_exact_at(buffer, offset);
        ranges.iter().map(|range| copy::read(self.meta.size, range.clone(), read_at).ok()).collect()
    }
}

#[async_trait]
impl ObjectStore for Store {
    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let known = self.begin_read(location)?;
        let meta = known.meta.clone();
        let whole = 0..meta.size;
        let range = match &options.range {
            Some(range) => range
                .as_range(meta.size)
                .map_err(|error| Error::Generic { store: "tables", source: Box::new(error) })?,
            None => whole,
        };
        let payload = if options.head {
            stream::empty().boxed()
        } else {
            let read = match known.read_here(std::slice::from_ref(&range)) {
                Some(mut parts) => parts.remove(0),
                None => self.ask(location, range.clone()).await?,
            };
            stream::once(async move { Ok(read) }).boxed()
        };
        let payload = GetResultPayload::Stream(payload);
        Ok(GetResult {
            payload,
            meta,
            range,
            attributes: Default::default(),
            extensions: Default::default(),
        })
    }

    /// Reads the requested parts only, and not the columns between them.
    async fn get_ranges(&self, location: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        let known = self.begin_read(location)?;
        if known.path.is_some() {
            // Reading does not wait, so yield explicitly. Otherwise other queries and fragments
            // would not get the thread.
            tokio::task::yield_now().await;
        }
        match known.read_here(ranges) {
            Some(parts) => Ok(parts),
            None => coalesce_ranges(ranges, |range| self.ask(location, range), GAP_BYTES_MAX).await,
        }
    }

    async fn put_opts(&self, _: &Path, _: PutPayload, _: PutOptions) -> Result<PutResult> {
        refused()
    }

    async fn put_multipart_opts(
        &self,
        _: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        refused()
    }

    fn delete_stream(
        &self,
        _: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        stream::once(async { refused() }).boxed()
    }

    fn list(&self, _: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        stream::once(async { refused() }).boxed()
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        refused()
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        refused()
    }
}
