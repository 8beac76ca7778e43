//! The object store for history files: a directory or a bucket that all nodes share. Recently read
//! files of a bucket are cached on the local disk.
//!
//! File names are derived from the content, so writing a file again is harmless. Everything that is
//! read is compared with the digest in the log: a flipped bit leads to an error or another
//! download, never to a wrong number.

mod error;
mod listing;
mod repair;

use std::collections::HashMap;
use std::path::{Path as DiskPath, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    Attribute, Attributes, BackoffConfig, ClientOptions, ObjectStore, ObjectStoreExt, PutOptions,
    RetryConfig,
};
use parking_lot::Mutex;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_storage::disk::Disk;
use tokio::sync::Semaphore;

use crate::digest;
pub use error::LakeError;
use error::{ARCHIVED, DENIED};

/// Timeout for a request to the store, including retries.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const RETRIES_MAX: usize = 3;
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of parallel downloads. Each of them holds a file in memory.
const FETCHES_MAX: usize = 4;
/// Maximum number of names returned by one listing of a folder.
pub const LISTED_MAX: usize = 100_000;
/// Suffix of cache files that are being written.
const PARTIAL: &str = ".part";
/// Folder where nodes register. Folders of tenants never have this name.
const SIGNED: &str = "_nodes";

/// Locally cached files by name: size, and time of their last use.
#[derive(Default)]
struct FileCache {
    kept: HashMap<String, (u64, u64)>,
    uses: u64,
}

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
    cache_dir: PathBuf,
    cache_bytes_max: u64,
    cache: Mutex<FileCache>,
    fetches: Semaphore,
}

/// Number and size of the locally cached files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheStats {
    pub files: u64,
    pub bytes: u64,
}

fn digest_is(bytes: &[u8], file: &HistoryFile) -> bool {
    bytes.len() as u64 == file.bytes && digest(bytes) == file.sha256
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
        let invalid = || LakeError::Url(url.to_owned());
        let Some(address) = url.strip_prefix("s3://") else {
            let dir = url.strip_prefix("file://").unwrap_or(url);
            if dir.is_empty() || dir.contains("://") {
                return Err(invalid());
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
        let (address, options) = address.split_once('?').unwrap_or((address, ""));
        let (bucket, prefix) = address.split_once('/').unwrap_or((address, ""));
        let named = environment.into_iter().filter_map(|(name, value)| {
            Some((
                name.strip_prefix("AWS_").map(|_| name.to_ascii_lowercase())?.parse().ok()?,
                value,
            ))
        });
        // A bucket with object lock requires checksums.
        let builder = AmazonS3Builder::new().with_checksum_algorithm(Checksum::SHA256);
        let builder =
            named.fold(builder, |builder, (name, value)| builder.with_config(name, value));
        let mut builder = builder.with_bucket_name(bucket);
        let mut client = ClientOptions::new().with_timeout(CALL_TIMEOUT);
        for option in options.split('&').filter(|option| !option.is_empty()) {
            builder = match option.split_once('=').ok_or_else(invalid)? {
                ("endpoint", endpoint) => {
                    client = client.with_allow_http(endpoint.starts_with("http://"));
                    builder.with_endpoint(endpoint)
                }
                ("region", region) => builder.with_region(region),
                _ => return Err(invalid()),
            };
        }
        let of_bucket = [
            ("s3.endpoint", AmazonS3ConfigKey::Endpoint),
            ("s3.region", AmazonS3ConfigKey::Region),
            ("client.region", AmazonS3ConfigKey::Region),
        ];
        let mut access: Vec<(&'static str, String)> = of_bucket
            .into_iter()
            .filter_map(|(name, key)| Some((name, builder.get_config_value(&key)?)))
            .collect();
        if access.iter().any(|(name, _)| *name == "s3.endpoint") {
            // Self-hosted servers usually have no host name per bucket.
            access.push(("s3.path-style-access", "true".to_owned()));
        }
        let retry = RetryConfig {
            backoff: BackoffConfig::default(),
            max_retries: RETRIES_MAX,
            retry_timeout: RETRY_TIMEOUT,
        };
        let place = format!("s3://{address}");
        let store = builder
            .with_client_options(client)
            .with_retry(retry)
            .build()
            .map_err(|source| LakeError::Store { place: place.clone(), source })?;
        let prefix = [prefix.trim_matches('/'), cluster_id].join("/");
        let lake = Self::with_store(
            Arc::new(store),
            place,
            prefix.trim_start_matches('/'),
            disk,
            None,
            cache_dir,
            cache_bytes_max,
        )?;
        Ok(Self { access, ..lake })
    }

    /// Creates a store from an existing client. `in_place` is the store's directory, if the store
    /// is local.
    ///
    /// # Errors
    /// I/O errors in the cache directory.
    pub fn with_store(
        store: Arc<dyn ObjectStore>,
        place: String,
        prefix: &str,
        disk: Arc<dyn Disk>,
        in_place: Option<PathBuf>,
        cache_dir: PathBuf,
        cache_bytes_max: u64,
    ) -> Result<Self, LakeError> {
        let mut cache = FileCache::default();
        if in_place.is_none() && !cache_dir.as_os_str().is_empty() {
            let failed = |source| LakeError::Directory { path: cache_dir.clone(), source };
            disk.create_dir_all(&cache_dir).map_err(failed)?;
            for name in disk.list(&cache_dir).map_err(failed)? {
                let path = cache_dir.join(&name);
                if name.ends_with(PARTIAL) {
                    disk.remove(&path).map_err(failed)?;
                } else {
                    cache.kept.insert(name, (disk.len(&path).map_err(failed)?, 0));
                }
            }
        }
        let (cache, fetches) = (Mutex::new(cache), Semaphore::new(FETCHES_MAX));
        let (access, prefix) = (Vec::new(), Path::from(prefix));
        Ok(Self {
            place,
            access,
            store,
            prefix,
            disk,
            in_place,
            cache_dir,
            cache_bytes_max,
            cache,
            fetches,
        })
    }

    /// Returns a description of the store for use in messages.
    pub fn place(&self) -> &str {
        &self.place
    }

    pub fn stats(&self) -> CacheStats {
        let cache = self.cache.lock();
        CacheStats {
            files: cache.kept.len() as u64,
            bytes: cache.kept.values().map(|kept| kept.0).sum(),
        }
    }

    fn path(&self, name: &str) -> Path {
        Path::from(format!("{}/{name}", self.prefix))
    }

    fn disk_path(&self, name: &str) -> PathBuf {
        match &self.in_place {
            Some(dir) => dir.join(self.path(name).as_ref()),
            None => self.cache_dir.join(cached_name(name)),
        }
    }

    async fn call<T>(
        &self,
        call: impl Future<Output = Result<T, object_store::Error>>,
    ) -> Result<T, LakeError> {
        match tokio::time::timeout(CALL_TIMEOUT, call).await {
            Ok(answer) => answer.map_err(|source| self.failed(source)),
            Err(_) => Err(LakeError::Timeout { place: self.place.clone() }),
        }
    }

    fn failed(&self, source: object_store::Error) -> LakeError {
        let (place, text) = (self.place.clone(), source.to_string());
        match DENIED.into_iter().find(|code| text.contains(*code)) {
            Some(code) if self.is_bucket() => LakeError::Denied { place, code },
            _ => LakeError::Store { place, source },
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
        let path = self.path(&file.name);
        let is_moved = class.is_some();
        let class = class.map(|class| (Attribute::StorageClass, class.to_owned()));
        let options =
            PutOptions { attributes: Attributes::from_iter(class), ..PutOptions::default() };
        let upload = self.store.put_opts(&path, bytes.clone().into(), options);
        let refusal = match self.call(upload).await {
            Ok(_) => None,
            // The file may already exist, if the response to an earlier attempt was lost and the
            // store does not allow overwriting.
            Err(error) if !is_moved && error.is_refusal() => Some(error),
            Err(error) => return Err(error),
        };
        let read = match (self.get_if(file, |read| *read == bytes).await, refusal) {
            // The object is in its target class, and was checked when it was first uploaded.
            (Err(LakeError::Archived { .. }), _) if is_moved => return Ok(()),
            (Err(_), Some(refusal)) => return Err(refusal),
            (read, _) => read?,
        };
        if self.is_bucket() {
            // The next reader is probably on this machine. A full local disk must not prevent the
            // upload.
            self.keep(file, &read).unwrap_or_else(|error| {
                tracing::warn!(
                    %error, "a history file could not be cached on this machine"
                )
            });
        }
        Ok(())
    }

    async fn get(&self, file: &HistoryFile) -> Result<Bytes, LakeError> {
        self.get_if(file, |read| digest_is(read, file)).await
    }

    async fn get_if(
        &self,
        file: &HistoryFile,
        is_whole: impl FnOnce(&Bytes) -> bool,
    ) -> Result<Bytes, LakeError> {
        let path = self.path(&file.name);
        let read = self.call(async { self.store.get(&path).await?.bytes().await }).await;
        let bytes = match read {
            Err(LakeError::Store { source, .. }) if format!("{source:?}").contains(ARCHIVED) => {
                return Err(LakeError::Archived {
                    name: file.name.clone(),
                    restore: format!(
                        "aws s3api restore-object --bucket {} --key {path} --restore-request \
                         Days=7",
                        self.bucket()
                    ),
                });
            }
            read => read?,
        };
        if is_whole(&bytes) {
            Ok(bytes)
        } else {
            Err(LakeError::Damaged { place: self.place.clone(), name: file.name.clone() })
        }
    }

    /// The cached content of a file, without checking it. Reads only the disk, never the network.
    pub fn kept(&self, file: &HistoryFile) -> Option<Bytes> {
        if self.is_bucket() {
            let mut cache = self.cache.lock();
            cache.uses += 1;
            let now = cache.uses;
            cache.kept.get_mut(&cached_name(&file.name))?.1 = now;
        }
        self.disk.read(&self.disk_path(&file.name)).ok()
    }

    /// Downloads a file and checks it.
    ///
    /// # Errors
    /// Fails if the file is not available. Queries that need it then cannot be answered.
    pub async fn fetch(&self, file: &HistoryFile) -> Result<Bytes, LakeError> {
        // The semaphore is never closed.
        let _one_of_few = self.fetches.acquire().await;
        if let Some(bytes) = self.kept(file).filter(|bytes| digest_is(bytes, file)) {
            return Ok(bytes);
        }
        self.forget_kept(&file.name);
        let bytes = self.get(file).await?;
        if self.is_bucket() {
            // A full local disk must not prevent reading.
            self.keep(file, &bytes).unwrap_or_else(|error| {
                tracing::warn!(
                    %error, "a history file could not be cached on this machine"
                )
            });
        }
        // If the file was cached, use its mapping, which takes no memory of its own.
        Ok(self.kept(file).filter(|kept| *kept == bytes).unwrap_or(bytes))
    }

    /// Reads a file from the store itself, even if it is cached.
    ///
    /// # Errors
    /// As [`Self::fetch`]; [`LakeError::is_loss`] if the file is missing or damaged.
    pub async fn check(&self, file: &HistoryFile) -> Result<(), LakeError> {
        // The semaphore is never closed.
        let _one_of_few = self.fetches.acquire().await;
        self.get(file).await.map(drop)
    }

    /// Caches a file, and removes the least recently used ones if there is no room.
    fn keep(&self, file: &HistoryFile, bytes: &Bytes) -> Result<(), LakeError> {
        let path = self.disk_path(&file.name);
        let failed = |source| LakeError::Directory { path: path.clone(), source };
        let mut cache = self.cache.lock();
        cache.uses += 1;
        let now = cache.uses;
        if cache.kept.contains_key(&cached_name(&file.name)) {
            return Ok(());
        }
        let mut held: u64 = cache.kept.values().map(|kept| kept.0).sum();
        while held + file.bytes > self.cache_bytes_max && !cache.kept.is_empty() {
            let oldest = cache
                .kept
                .iter()
                .min_by_key(|(_, (_, used))| *used)
                .map(|(name, (bytes, _))| (name.clone(), *bytes));
            let Some((name, bytes)) = oldest else { break };
            // Current readers can continue, because removing the file only unlinks its name.
            cache.kept.remove(&name);
            held -= bytes;
            remove(&*self.disk, &self.cache_dir.join(name)).map_err(failed)?;
        }
        // The file need not survive a power cut, because its content is checked when it is read.
        let partial = self.cache_dir.join(cached_name(&file.name) + PARTIAL);
        remove(&*self.disk, &partial).map_err(failed)?;
        let written = self
            .disk
            .create(&partial)
            .and_then(|mut out| out.append(bytes))
            .and_then(|()| self.disk.rename(&partial, &path));
        if let Err(error) = written {
            // Best effort: a leftover file is removed at the next startup.
            let _ = remove(&*self.disk, &partial);
            return Err(failed(error));
        }
        cache.kept.insert(cached_name(&file.name), (file.bytes, now));
        Ok(())
    }

    /// Removes a file from the cache.
    pub fn forget_kept(&self, name: &str) {
        if self.is_bucket() && self.cache.lock().kept.remove(&cached_name(name)).is_some() {
            // Best effort: the file is overwritten when it is cached again.
            let _ = remove(&*self.disk, &self.disk_path(name));
        }
    }

    fn bucket(&self) -> &str {
        self.place.trim_start_matches("s3://").split('/').next().unwrap_or_default()
    }

    /// Returns the location under which other programs can read a file.
    pub fn location(&self, name: &str) -> String {
        let path = self.path(name);
        match &self.in_place {
            Some(dir) => format!(
                "file://{}/{path}",
                std::path::absolute(dir).unwrap_or_else(|_| dir.clone()).display()
            ),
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
        let path = self.path(name);
        self.call(self.store.put_opts(&path, bytes.into(), PutOptions::default())).await.map(drop)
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

    /// Whether an object exists.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn has(&self, name: &str) -> Result<bool, LakeError> {
        let path = self.path(name);
        match self.call(self.store.head(&path)).await {
            Err(LakeError::Store { source: object_store::Error::NotFound { .. }, .. }) => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// Names of all objects in a folder, with the time at which they were written, UTC
    /// milliseconds.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn find(&self, folder: &str) -> Result<Vec<(String, i64)>, LakeError> {
        let (mut found, path) = (Vec::new(), self.path(folder));
        let mut listing = std::pin::pin!(self.store.list(Some(&path)));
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
        self.forget_kept(name);
        let path = self.path(name);
        match self.call(self.store.delete(&path)).await {
            Err(LakeError::Store { source: object_store::Error::NotFound { .. }, .. }) => Ok(()),
            other => other,
        }
    }
}

fn cached_name(name: &str) -> String {
    name.replace('/', "+")
}

fn remove(disk: &dyn Disk, path: &DiskPath) -> std::io::Result<()> {
    match disk.remove(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
