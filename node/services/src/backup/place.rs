//! The directory or bucket that holds backups.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use tallymesh_lake::store::Lake;
use tallymesh_storage::disk::RealDisk;

use crate::config::backup::as_path;

pub struct Place(Lake);

impl Place {
    /// Opens the backup location. Credentials for buckets are read from the environment.
    pub fn open(url: &str) -> Result<Self, String> {
        if let Some(path) = as_path(url).filter(|path| !path.is_dir()) {
            // Backups contain all data, so other users must not read them.
            let made = DirBuilder::new().recursive(true).mode(0o700).create(path);
            made.map_err(|error| format!("{} cannot be created: {error}", path.display()))?;
        }
        // Skips variables that are not UTF-8.
        let environment = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let lake = Lake::open(url, environment, "", Arc::new(RealDisk), PathBuf::new(), 0);
        lake.map(Self).map_err(|error| error.to_string())
    }

    /// Name for messages. Contains no secrets.
    pub fn name(&self) -> &str {
        self.0.place()
    }

    /// Writes an object atomically.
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

    /// Like [`Self::find`], but continues a listing that was cut short.
    pub async fn find_all(&self, folder: &str) -> Result<Vec<String>, String> {
        self.0.find_all(folder).await.map_err(|error| error.to_string())
    }

    /// Lists the objects in a folder, up to a limit, with the times at which they were written, UTC
    /// milliseconds.
    pub async fn find(&self, folder: &str) -> Result<Vec<(String, i64)>, String> {
        self.0.find(folder).await.map_err(|error| error.to_string())
    }

    pub fn is_bucket(&self) -> bool {
        self.0.is_bucket()
    }

    pub async fn is_archived(&self, name: &str) -> bool {
        self.0.is_archived(name).await
    }

    /// Deletes an object. A missing object is not an error.
    pub async fn delete(&self, name: &str) -> Result<(), String> {
        self.0.delete(name).await.map_err(|error| error.to_string())
    }
}
