//! The object store for history files: a directory or a bucket that all nodes share. Recently read
//! files of a bucket are cached on the local disk.
//!
//! File names are derived from the content, so writing a file again is harmless. Everything that is
//! read is compared with the digest in the log: a flipped bit leads to an error or another
//! download, never to a wrong number.

mod bucket;
mod cache;
mod downloads;
mod error;
mod explain;
mod listing;
mod repair;
mod staged;
mod stalls;

use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::path::{Path, PathPart};
use object_store::{Attribute, Attributes, ObjectStore, ObjectStoreExt, PutOptions};
use parking_lot::Mutex;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_storage::disk::{Disk, load_pages};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, timeout_at};

use crate::is_whole;
use bucket::Bucket;
pub use cache::CacheStats;
use cache::DiskCache;
use downloads::{Downloads, SLOW_DOWNLOAD, download};
pub use error::LakeError;
use error::{ARCHIVED, DENIED, NO_BUCKET};
use stalls::Stalls;

/// Timeout for a request to the store, including retries.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// After a slow upload, others get more time for this long: enough for a link that gives each
/// [`SLOW_LINK_BYTES_PER_SECOND`]. If they always did, a lost request would cost minutes.
const SLOW_LINK_FOR: Duration = Duration::from_secs(3_600);
const SLOW_LINK_BYTES_PER_SECOND: u64 = 64 << 10;
/// Maximum number of names returned by one listing of a folder.
pub const LISTED_MAX: usize = 100_000;
/// Folder where nodes register. Folders of tenants never have this name.
const SIGNED: &str = "_nodes";

/// A client of the store. Its clones share the cache and the limits.
#[derive(Clone)]
pub struct Lake {
    /// Description of the store for use in messages. It contains no secrets.
    place: String,
    /// The settings that other programs need to access a bucket, as Iceberg catalogue properties.
    access: Vec<(&'static str, String)>,
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    disk: Arc<dyn Disk>,
    /// The store's directory, if the store is local. Its files are then read in place.
    in_place: Option<PathBuf>,
    cache: Option<Arc<DiskCache>>,
    downloads: Arc<Downloads>,
    stalls: Arc<Stalls>,
    /// When an upload last took more than half of [`CALL_TIMEOUT`].
    slow_upload_at: Arc<Mutex<Option<Instant>>>,
}

impl Lake {
    /// Opens the store of a cluster. `url` is a directory or `s3://bucket/prefix`. Credentials for
    /// a bucket come from `environment` (`AWS_ACCESS_KEY_ID` and so on) or the role of the machine.
    /// The cache holds at most `cache_bytes_max` bytes, unless a single file is larger. Without
    /// `cache_dir` there is no cache.
    ///
    /// # Errors
    /// Fails if the address is invalid or a directory cannot be created.
    pub fn open(
        url: &str,
        environment: impl IntoIterator<Item = (String, String)>,
        cluster_id: &str,
        disk: Arc<dyn Disk>,
        cache_dir: PathBuf,
        cache_bytes_max: u64,
    ) -> Result<Self, LakeError> {
        let Some(address) = url.strip_prefix("s3://") else {
            let dir = url.strip_prefix("file://").unwrap_or(url);
            if dir.is_empty() || dir.contains("://") || dir.to_ascii_lowercase().starts_with("s3:")
            {
                let advice = "write a directory, or s3://bucket/prefix, with \
                              ?endpoint=http://host:port for a server of your own";
                return Err(LakeError::Setting(advice.to_owned()));
            }
            let dir = PathBuf::from(dir);
            disk.create_dir_all(&dir)
                .map_err(|source| LakeError::Directory { path: dir.clone(), source })?;
            let place = dir.display().to_string();
            let store = LocalFileSystem::new_with_prefix(&dir)
                .map_err(|source| LakeError::Store { place: place.clone(), source })?;
            // The shards delete their own copies after the upload, so the files must be durable.
            let store = Arc::new(store.with_fsync(true));
            return Self::with_store(
                store,
                place,
                cluster_id,
                disk,
                Some(dir),
                cache_dir,
                cache_bytes_max,
            );
        };
        let Bucket { client, place, prefix, access } =
            Bucket::open(address, environment).map_err(LakeError::Setting)?;
        let (store, prefix) = (Arc::new(client), format!("{prefix}/{cluster_id}"));
        let lake = Self::with_store(store, place, &prefix, disk, None, cache_dir, cache_bytes_max)?;
        Ok(Self { access, ..lake })
    }

    /// Creates a store from an existing client. `in_place` is the store's directory, if the store
    /// is local.
    ///
    /// # Errors
    /// I/O errors in the cache directory, or an invalid prefix.
    pub fn with_store(
        store: Arc<dyn ObjectStore>,
        place: String,
        prefix: &str,
        disk: Arc<dyn Disk>,
        in_place: Option<PathBuf>,
        cache_dir: PathBuf,
        cache_bytes_max: u64,
    ) -> Result<Self, LakeError> {
        let has_cache = in_place.is_none() && !cache_dir.as_os_str().is_empty();
        let cache = has_cache
            .then(|| {
                DiskCache::open(disk.clone(), cache_dir.clone(), cache_bytes_max).map(Arc::new)
            })
            .transpose()
            .map_err(|source| LakeError::Directory { path: cache_dir, source })?;
        // The prefix is taken as it is written, which is how a bucket's policy names it.
        let parts = prefix.split('/').filter(|part| !part.is_empty()).map(PathPart::parse);
        let prefix = parts.collect::<Result<Path, _>>();
        let prefix = prefix.map_err(|error| LakeError::Setting(error.to_string()))?;
        let (access, downloads, stalls, slow_upload_at) = Default::default();
        Ok(Self {
            place,
            access,
            store,
            prefix,
            disk,
            in_place,
            cache,
            downloads,
            stalls,
            slow_upload_at,
        })
    }

    /// Returns a description of the store for use in messages.
    pub fn place(&self) -> &str {
        &self.place
    }

    pub fn stats(&self) -> CacheStats {
        self.cache.as_deref().map(DiskCache::stats).unwrap_or_default()
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(name.split('/').map(PathPart::from)).collect()
    }

    async fn call<T>(
        &self,
        call: impl Future<Output = Result<T, object_store::Error>>,
    ) -> Result<T, LakeError> {
        self.call_within(CALL_TIMEOUT, call).await
    }

    async fn call_within<T>(
        &self,
        timeout: Duration,
        call: impl Future<Output = Result<T, object_store::Error>>,
    ) -> Result<T, LakeError> {
        let until = Instant::now() + timeout;
        let late = || LakeError::Timeout { place: self.place.clone(), seconds: timeout.as_secs() };
        if let Some(dir) = self.in_place.clone() {
            // NFS never answers this from its cache. An error is an answer, too.
            let disk = self.disk.clone();
            let probe = self.stalls.probe(move || drop(disk.space(&dir)));
            timeout_at(until, probe).await.map_err(|_| late())?;
        }
        // The client panics at a malformed token, which it may only get later. That must not end
        // the task that also moves data out of memory.
        match timeout_at(until, AssertUnwindSafe(call).catch_unwind()).await {
            Ok(Ok(answer)) => answer.map_err(|source| self.failed(source)),
            Ok(Err(_)) => Err(LakeError::Panicked { place: self.place.clone() }),
            Err(_) => Err(late()),
        }
    }

    async fn upload(&self, name: &str, bytes: Bytes, options: PutOptions) -> Result<(), LakeError> {
        let is_slow = self.slow_upload_at.lock().is_some_and(|at| at.elapsed() < SLOW_LINK_FOR);
        let extra_s = if is_slow { bytes.len() as u64 / SLOW_LINK_BYTES_PER_SECOND } else { 0 };
        let (path, began) = (self.path(name), Instant::now());
        let request = self.store.put_opts(&path, bytes.into(), options);
        let answer = self.call_within(CALL_TIMEOUT + Duration::from_secs(extra_s), request).await;
        if began.elapsed() > CALL_TIMEOUT / 2 {
            *self.slow_upload_at.lock() = Some(Instant::now());
        }
        answer.map(drop)
    }

    fn failed(&self, source: object_store::Error) -> LakeError {
        let (place, text) = (self.place.clone(), source.to_string());
        if self.is_bucket()
            && let Some(code) = DENIED.iter().find(|code| text.contains(*code))
        {
            LakeError::Denied {
                place,
                answer: explain::denial(&text).unwrap_or_else(|| (*code).to_owned()),
            }
        } else if text.contains(NO_BUCKET) {
            LakeError::NoBucket { place }
        } else {
            LakeError::Store { place, source }
        }
    }

    /// Whether the store is a bucket, which supports storage classes.
    pub fn is_bucket(&self) -> bool {
        self.in_place.is_none()
    }

    /// Uploads a file and reads it back to verify it, because the shards will then delete their
    /// copies. The caller must have compared `bytes` with the file's digest: afterwards it would be
    /// too late, since damaged bytes may already have replaced a good object. They must not be a
    /// mapping, whose pages may be read from a failing disk again after that comparison.
    ///
    /// # Errors
    /// Fails if the store does. The file may have been written anyway; writing it again is
    /// harmless.
    pub async fn put(
        &self,
        file: &HistoryFile,
        bytes: Bytes,
        class: Option<&str>,
    ) -> Result<(), LakeError> {
        let is_moved = class.is_some();
        let class = class.map(|class| (Attribute::StorageClass, class.to_owned()));
        let options =
            PutOptions { attributes: Attributes::from_iter(class), ..PutOptions::default() };
        let refusal = match self.upload(&file.name, bytes.clone(), options).await {
            Ok(()) => None,
            // The file may already exist, if the response to an earlier attempt was lost and the
            // store does not allow overwriting.
            Err(error) if !is_moved && error.is_refusal() => Some(error),
            Err(error) => return Err(error),
        };
        // This gets no extra time: a file that no query could download has to stay on the disk.
        let read = self.get(file).await;
        let read =
            read.and_then(|read| (read == bytes).then_some(()).ok_or_else(|| self.damaged(file)));
        match (read, refusal) {
            // The object is in its target class, and was checked when it was first uploaded.
            (Err(LakeError::Archived { .. }), _) if is_moved => return Ok(()),
            (Err(_), Some(refusal)) => return Err(refusal),
            (read, _) => read?,
        }
        // The next reader is probably on this machine.
        if let Some(cache) = self.cache.clone() {
            let name = file.name.clone();
            self.joined(spawn_blocking(move || cache.keep(&name, &bytes))).await?;
        }
        Ok(())
    }

    fn damaged(&self, file: &HistoryFile) -> LakeError {
        LakeError::Damaged { place: self.place.clone(), name: file.name.clone() }
    }

    async fn joined<T>(&self, task: JoinHandle<T>) -> Result<T, LakeError> {
        task.await.map_err(|error| self.failed(error.into()))
    }

    /// Hashes, reads or writes a file off the async threads, where it would delay heartbeats.
    async fn blocking<T: Send + 'static>(
        &self,
        file: &HistoryFile,
        work: impl FnOnce(&Self, &HistoryFile) -> T + Send + 'static,
    ) -> Result<T, LakeError> {
        let (lake, file) = (self.clone(), file.clone());
        self.joined(spawn_blocking(move || work(&lake, &file))).await
    }

    /// Reads a file from the store, without checking it.
    async fn get(&self, file: &HistoryFile) -> Result<Bytes, LakeError> {
        let path = self.path(&file.name);
        if !self.is_bucket() {
            // Asking a file system that hangs again would only block another thread.
            return self.call(async { self.store.get(&path).await?.bytes().await }).await;
        }
        let read = self.call(download(&*self.store, &path, file.bytes)).await;
        read.map_err(|error| self.archived_or(error, &file.name))
    }

    /// Turns the error of a read into [`LakeError::Archived`] if that is its cause.
    pub fn archived_or(&self, error: LakeError, name: &str) -> LakeError {
        match error {
            LakeError::Store { source, .. } if format!("{source:?}").contains(ARCHIVED) => {
                let (bucket, path) = (self.bucket(), self.path(name));
                let restore = format!(
                    "aws s3api restore-object --bucket {bucket} --key {path} --restore-request Days=7"
                );
                LakeError::Archived { name: name.to_owned(), restore }
            }
            error => error,
        }
    }

    async fn get_whole(&self, file: &HistoryFile) -> Result<Bytes, LakeError> {
        let bytes = self.get(file).await?;
        let whole = self.blocking(file, |_, file| is_whole(file, &bytes).then_some(bytes));
        whole.await?.ok_or_else(|| self.damaged(file))
    }

    /// The cached content of a file, without checking it. Never asks a bucket, and soon gives up
    /// on a directory that hangs.
    pub fn kept(&self, file: &HistoryFile) -> Option<Bytes> {
        self.cached_copy(file).ok()?
    }

    /// A file in the directory, or its copy in the cache of a bucket, without checking it.
    ///
    /// # Errors
    /// There is one, but it cannot be read now; or a directory that may have the file hangs.
    pub fn cached_copy(&self, file: &HistoryFile) -> Result<Option<Bytes>, String> {
        if let Some(dir) = &self.in_place {
            let (disk, path) = (self.disk.clone(), dir.join(self.path(&file.name).as_ref()));
            let read = self.stalls.read(move || disk.map(&path).ok());
            return read.ok_or_else(|| format!("{} does not answer", self.place));
        }
        self.cache.as_ref().map_or(Ok(None), |cache| cache.read(&file.name))
    }

    /// Returns the checked content of a file, from the cache or else from the store.
    ///
    /// # Errors
    /// Fails if the file is not available. Queries that need it then cannot be answered.
    pub async fn fetch(&self, file: &HistoryFile) -> Result<Bytes, LakeError> {
        match self.fetch_once(file).await {
            Err(error) if error.is_throttling() => {
                self.downloads.throttle();
                self.fetch_once(file).await
            }
            fetched => fetched,
        }
    }

    async fn fetch_once(&self, file: &HistoryFile) -> Result<Bytes, LakeError> {
        let mut claim = self.downloads.claim(&file.name).await;
        if let Some(bytes) = &*claim {
            return Ok(bytes.clone());
        }
        // A bucket that hangs keeps all slots taken.
        if self.is_cached(&file.name)
            && let Some(bytes) = self.blocking(file, Self::kept_whole).await?
        {
            return Ok(bytes);
        }
        let slots = self.downloads.slots_for(file.bytes).await;
        let (lake, file) = (self.clone(), file.clone());
        // A download that has begun goes on if its query gives up. Otherwise a file that takes
        // longer than the query's timeout would never arrive.
        let task = tokio::spawn(async move {
            let _slots = slots;
            // It may be in a directory, or an upload may have cached it meanwhile.
            if let Some(bytes) = lake.blocking(&file, Self::kept_whole).await? {
                return Ok(bytes);
            }
            let began = Instant::now();
            let read = lake.get_whole(&file).await;
            if began.elapsed() >= SLOW_DOWNLOAD {
                lake.downloads.throttle();
            }
            let bytes = read?;
            let replace = |lake: &Self, file: &HistoryFile| {
                lake.forget_kept(&file.name);
                lake.keep(file, bytes)
            };
            let bytes = lake.blocking(&file, replace).await?;
            Ok(claim.insert(bytes).clone())
        });
        self.joined(task).await?
    }

    /// The cached content of a file if it is intact. A damaged copy is removed from the cache. One
    /// that cannot be read now stays until it is replaced, because it may be the last.
    fn kept_whole(&self, file: &HistoryFile) -> Option<Bytes> {
        let readable = self.kept(file).filter(|bytes| load_pages(bytes).is_ok())?;
        let whole = Some(readable).filter(|bytes| is_whole(file, bytes));
        if whole.is_none() {
            self.forget_kept(&file.name);
        }
        whole
    }

    /// Caches a file. Returns its content, if possible as a mapping, which takes no memory.
    fn keep(&self, file: &HistoryFile, bytes: Bytes) -> Bytes {
        if let Some(cache) = &self.cache {
            cache.keep(&file.name, &bytes);
        }
        self.kept(file).filter(|kept| *kept == bytes).unwrap_or(bytes)
    }

    /// The names of the files in the cache.
    pub fn cached(&self) -> Vec<String> {
        self.cache.as_ref().map(|cache| cache.names()).unwrap_or_default()
    }

    /// Removes a file from the cache.
    pub fn forget_kept(&self, name: &str) {
        if let Some(cache) = &self.cache {
            cache.forget(name);
        }
    }

    /// Deletes the files that have left the cache, but are still on the disk.
    ///
    /// # Errors
    /// One of them cannot be deleted.
    pub fn delete_leftovers(&self) -> Result<(), String> {
        self.cache.as_ref().map_or(Ok(()), |cache| cache.delete_leftovers())
    }

    /// Reads a file from the store itself, even if it is cached.
    ///
    /// # Errors
    /// As [`Self::fetch`]; [`LakeError::is_loss`] if the file is missing or damaged.
    pub async fn check(&self, file: &HistoryFile) -> Result<(), LakeError> {
        let _slots = self.downloads.slots_for(file.bytes).await;
        self.get_whole(file).await?;
        if let Some(cache) = &self.cache {
            cache.stop_sparing(&file.name);
        }
        Ok(())
    }

    fn bucket(&self) -> &str {
        self.place.trim_start_matches("s3://").split('/').next().unwrap_or_default()
    }

    /// Returns the location under which other programs can read a file.
    pub fn location(&self, name: &str) -> String {
        let path = self.path(name);
        match &self.in_place {
            Some(dir) => format!("file://{}/{path}", crate::iceberg::plain_path(dir).display()),
            None => format!("s3://{}/{path}", self.bucket()),
        }
    }

    /// Returns the settings, other than credentials, that other programs need to access the store.
    pub fn access(&self) -> &[(&'static str, String)] {
        &self.access
    }

    /// Writes an object that is not a history file.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn write(&self, name: &str, bytes: Bytes) -> Result<(), LakeError> {
        self.upload(name, bytes, PutOptions::default()).await
    }

    /// Reads an object that is not a history file. `None` if it does not exist.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn read(&self, name: &str) -> Result<Option<Bytes>, LakeError> {
        let path = self.path(name);
        match self.call(async { self.store.get(&path).await?.bytes().await }).await {
            Err(LakeError::Store { source: object_store::Error::NotFound { .. }, .. }) => Ok(None),
            read => read.map(Some),
        }
    }

    /// Whether the store refuses to hand out an object because it is archived.
    pub async fn is_archived(&self, name: &str) -> bool {
        let read = self.call(self.store.get_range(&self.path(name), 0..1)).await;
        read.is_err_and(|error| matches!(self.archived_or(error, name), LakeError::Archived { .. }))
    }

    /// Whether an object exists.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn has(&self, name: &str) -> Result<bool, LakeError> {
        Ok(self.written_ms(name).await?.is_some())
    }

    /// When an object was last written, UTC milliseconds. `None` if it does not exist.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn written_ms(&self, name: &str) -> Result<Option<i64>, LakeError> {
        let path = self.path(name);
        match self.call(self.store.head(&path)).await {
            Err(LakeError::Store { source: object_store::Error::NotFound { .. }, .. }) => Ok(None),
            found => found.map(|object| Some(object.last_modified.timestamp_millis())),
        }
    }

    /// Names of all objects in a folder, with the time at which they were written, UTC
    /// milliseconds.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn find(&self, folder: &str) -> Result<Vec<(String, i64)>, LakeError> {
        let (mut found, path) = (Vec::new(), self.path(folder));
        let mut listing = std::pin::pin!(listing::without_loops(self.store.list(Some(&path))));
        while let Some(object) = self.call(listing.try_next()).await? {
            let name = object
                .location
                .as_ref()
                .strip_prefix(self.prefix.as_ref())
                .map(|name| name.trim_start_matches('/').to_owned());
            found.extend(name.map(|name| (name, object.last_modified.timestamp_millis())));
            if found.len() >= LISTED_MAX {
                break;
            }
        }
        Ok(found)
    }

    /// Registers a node as a user of the store. `run` must be different for every process. Returns
    /// the `run` that was registered before, either by the node's previous process or by another
    /// process with the same identity.
    ///
    /// # Errors
    /// Fails if the request to the store fails.
    pub async fn sign(&self, node: u64, run: u64) -> Result<Option<u64>, LakeError> {
        let before = self.signed_by(node).await?;
        if before != Some(run) {
            let text = Bytes::from(format!("{run:016x}"));
            self.call(self.store.put_opts(
                &self.path_of_node(node),
                text.into(),
                PutOptions::default(),
            ))
            .await?;
        }
        Ok(before)
    }

    /// Returns the `run` that a node last registered, or `None` if it never registered because it
    /// uses another store or none.
    ///
    /// # Errors
    /// Fails if the store does.
    pub async fn signed_by(&self, node: u64) -> Result<Option<u64>, LakeError> {
        let path = self.path_of_node(node);
        match self.call(async { self.store.get(&path).await?.bytes().await }).await {
            Ok(text) => Ok(std::str::from_utf8(&text)
                .ok()
                .and_then(|text| u64::from_str_radix(text, 16).ok())),
            Err(LakeError::Store { source: object_store::Error::NotFound { .. }, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn path_of_node(&self, node: u64) -> Path {
        self.path(&format!("{SIGNED}/{node:016x}"))
    }

    /// Deletes a file that no shard refers to. It is not an error if the file does not exist.
    ///
    /// # Errors
    /// Fails if the request to the store fails.
    pub async fn delete(&self, name: &str) -> Result<(), LakeError> {
        // A running download would cache the file again.
        let _claim = self.downloads.claim(name).await;
        self.forget_kept(name);
        let path = self.path(name);
        match self.call(self.store.delete(&path)).await {
            Err(LakeError::Store { source: object_store::Error::NotFound { .. }, .. }) => Ok(()),
            other => other,
        }
    }
}
