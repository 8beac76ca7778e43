//! The store for history, a directory or a bucket, as configured.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use tallymesh_lake::listing::Listing;
use tallymesh_lake::store::{Lake, LakeError};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_replica::local::Unread;
use tallymesh_storage::disk::Disk;

use crate::config;

#[derive(Clone)]
pub struct Store(Lake);

impl Store {
    pub fn open(
        config: &config::Lake,
        data_dir: &Path,
        disk: Arc<dyn Disk>,
        cluster_id: &str,
    ) -> Result<Option<Self>, String> {
        if config.url.is_empty() {
            return Ok(None);
        }
        // Skips variables that are not UTF-8.
        let environment = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let lake = Lake::open(
            &config.url,
            environment,
            cluster_id,
            disk,
            data_dir.join(config::data_dir::CACHE),
            config.warm.0,
        );
        lake.map(|lake| Some(Self(lake))).map_err(|error| error.to_string())
    }

    pub fn place(&self) -> &str {
        self.0.place()
    }

    pub fn is_bucket(&self) -> bool {
        self.0.is_bucket()
    }

    /// Returns the number of cached files and their total size in bytes.
    pub fn shelf(&self) -> (u64, u64) {
        let stats = self.0.stats();
        (stats.files, stats.bytes)
    }

    pub fn leave_free(&self, bytes: u64) {
        self.0.leave_free(bytes);
    }

    pub fn shrink_cache(&self, bytes: u64) {
        self.0.shrink_cache(bytes);
    }

    pub fn close_with(&self, close: impl Fn(&str) + Send + Sync + 'static) {
        self.0.close_with(close);
    }

    pub fn is_cached(&self, name: &str) -> bool {
        self.0.is_cached(name)
    }

    pub fn note_use(&self, name: &str) {
        self.0.note_use(name);
    }

    pub fn expect_use(&self, name: &str) {
        self.0.expect_use(name);
    }

    pub fn spare(&self, name: &str) {
        self.0.spare(name);
    }

    pub fn cached(&self) -> Vec<String> {
        self.0.cached()
    }

    pub fn forget_kept(&self, name: &str) {
        self.0.forget_kept(name);
    }

    pub fn delete_leftovers(&self) -> Result<(), String> {
        self.0.delete_leftovers()
    }

    pub fn kept(&self, file: &HistoryFile) -> Option<Bytes> {
        self.0.kept(file)
    }

    pub fn cached_copy(&self, file: &HistoryFile) -> Result<Option<Bytes>, String> {
        self.0.cached_copy(file)
    }

    /// Reads a file from the cache or the store. The outer error means that the store has failed;
    /// the inner one that it works, and the file is missing, damaged or archived.
    pub async fn fetch(&self, file: &HistoryFile) -> Result<Result<Bytes, Unread>, String> {
        match self.0.fetch(file).await {
            Ok(content) => Ok(Ok(content)),
            Err(error) => unread(error).map(Err),
        }
    }

    /// Verifies a file in the store itself. The inner error means that it is missing or damaged
    /// there. Of an archived file it can only be verified that it exists.
    pub async fn check(&self, file: &HistoryFile) -> Result<Result<(), String>, String> {
        match self.0.check(file).await {
            Ok(()) | Err(LakeError::Archived { .. }) => Ok(Ok(())),
            Err(error) if error.is_loss() => Ok(Err(error.to_string())),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Uploads a file. The caller must have compared `content` with its digest, and it must not be
    /// a mapping.
    pub async fn put(
        &self,
        file: &HistoryFile,
        content: Bytes,
        class: Option<&str>,
    ) -> Result<(), String> {
        self.0.put(file, content, class).await.map_err(|error| error.to_string())
    }

    /// Uploads the cached copy of a file that the store has lost. Returns the copy and the result
    /// of the upload, or `None` if no intact copy is cached.
    pub async fn put_back(&self, file: &HistoryFile) -> Option<(Bytes, Result<(), String>)> {
        let (copy, put) = self.0.put_back(file).await?;
        let put = put.map_err(|error| error.to_string());
        match &put {
            Ok(()) => tracing::warn!(
                file = file.name,
                "a history file was missing or damaged in the store, and was put back from this \
                 node's cache; check who may delete or change objects there"
            ),
            Err(error) => tracing::error!(
                file = file.name,
                error,
                "a history file is missing or damaged in the store, and this node's cached copy \
                 cannot be put back"
            ),
        }
        Some((copy, put))
    }

    pub async fn sign(&self, node: u64, run: u64) -> Result<Option<u64>, String> {
        self.0.sign(node, run).await.map_err(|error| error.to_string())
    }

    pub async fn signed_by(&self, node: u64) -> Result<Option<u64>, String> {
        self.0.signed_by(node).await.map_err(|error| error.to_string())
    }

    pub async fn list_where(
        &self,
        is_wanted: &(dyn Fn(ShardId, &str, u64) -> bool + Sync),
        names_max: usize,
    ) -> Result<BTreeMap<ShardId, Vec<String>>, String> {
        self.0.list_where(is_wanted, names_max).await.map_err(|error| error.to_string())
    }

    pub async fn list_tables(
        &self,
        tables: &BTreeSet<String>,
        is_wanted: &(dyn Fn(ShardId, &str, u64) -> bool + Sync),
        names_max: usize,
    ) -> Result<Listing, String> {
        self.0.list_tables(tables, is_wanted, names_max).await.map_err(|error| error.to_string())
    }

    pub async fn delete(&self, name: &str) -> Result<(), String> {
        self.0.delete(name).await.map_err(|error| error.to_string())
    }

    pub fn location(&self, name: &str) -> String {
        self.0.location(name)
    }

    pub fn access(&self) -> &[(&'static str, String)] {
        self.0.access()
    }

    pub async fn write(&self, name: &str, bytes: Bytes) -> Result<(), String> {
        self.0.write(name, bytes).await.map_err(|error| error.to_string())
    }

    /// Deletes what crashes have left of writes to these folders.
    pub async fn delete_staged(&self, folders: Vec<String>) -> Result<(), String> {
        self.0.delete_staged(folders).await.map_err(|error| error.to_string())
    }

    pub async fn read(&self, name: &str) -> Result<Option<Bytes>, String> {
        self.0.read(name).await.map_err(|error| error.to_string())
    }

    /// Reads a file from the store itself, without checking it. The inner error means that it is
    /// archived or missing, as it also is if the whole bucket is.
    pub async fn read_unless_lost(&self, name: &str) -> Result<Result<Bytes, Unread>, String> {
        match self.0.read(name).await {
            Ok(Some(content)) => Ok(Ok(content)),
            Ok(None) | Err(LakeError::NoBucket { .. }) => {
                Ok(Err(format!("{name} is missing in {}", self.place()).into()))
            }
            Err(error) => unread(self.0.archived_or(error, name)).map(Err),
        }
    }

    pub async fn has(&self, name: &str) -> Result<bool, String> {
        self.0.has(name).await.map_err(|error| error.to_string())
    }

    pub async fn written_ms(&self, name: &str) -> Result<Option<i64>, String> {
        self.0.written_ms(name).await.map_err(|error| error.to_string())
    }

    pub async fn find(&self, folder: &str) -> Result<Vec<(String, i64)>, String> {
        self.0.find(folder).await.map_err(|error| error.to_string())
    }
}

/// Why a file cannot be read from a store that works. An error means that the store has failed.
fn unread(error: LakeError) -> Result<Unread, String> {
    let why = error.to_string();
    match error {
        LakeError::Archived { restore, .. } => Ok(Unread { why, restore: Some(restore) }),
        error if error.is_loss() => Ok(why.into()),
        _ => Err(why),
    }
}
