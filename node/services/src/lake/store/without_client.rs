//! Replaces the store in builds without the feature `lake`. History files are then stored only next
//! to the shards, and the configuration refuses `lake.url`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use tallymesh_lake::listing::Listing;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_replica::local::Unread;
use tallymesh_storage::disk::Disk;

use crate::config;

#[derive(Clone)]
pub enum Store {}

impl Store {
    pub fn open(
        _: &config::Lake,
        _: &Path,
        _: Arc<dyn Disk>,
        _: &str,
    ) -> Result<Option<Self>, String> {
        Ok(None)
    }

    pub fn place(&self) -> &str {
        match *self {}
    }

    pub fn is_bucket(&self) -> bool {
        match *self {}
    }

    pub fn shelf(&self) -> (u64, u64) {
        match *self {}
    }

    pub fn leave_free(&self, _: u64) {
        match *self {}
    }

    pub fn shrink_cache(&self, _: u64) {
        match *self {}
    }

    pub fn close_with(&self, _: impl Fn(&str) + Send + Sync + 'static) {
        match *self {}
    }

    pub fn is_cached(&self, _: &str) -> bool {
        match *self {}
    }

    pub fn note_use(&self, _: &str) {
        match *self {}
    }

    pub fn expect_use(&self, _: &str) {
        match *self {}
    }

    pub fn spare(&self, _: &str) {
        match *self {}
    }

    pub fn cached(&self) -> Vec<String> {
        match *self {}
    }

    pub fn forget_kept(&self, _: &str) {
        match *self {}
    }

    pub fn delete_leftovers(&self) -> Result<(), String> {
        match *self {}
    }

    pub fn cached_copy(&self, _: &HistoryFile) -> Result<Option<Bytes>, String> {
        match *self {}
    }

    pub fn kept(&self, _: &HistoryFile) -> Option<Bytes> {
        match *self {}
    }

    pub async fn fetch(&self, _: &HistoryFile) -> Result<Result<Bytes, Unread>, String> {
        match *self {}
    }

    pub async fn check(&self, _: &HistoryFile) -> Result<Result<(), String>, String> {
        match *self {}
    }

    pub async fn put(&self, _: &HistoryFile, _: Bytes, _: Option<&str>) -> Result<(), String> {
        match *self {}
    }

    pub async fn put_back(&self, _: &HistoryFile) -> Option<(Bytes, Result<(), String>)> {
        match *self {}
    }

    pub async fn sign(&self, _: u64, _: u64) -> Result<Option<u64>, String> {
        match *self {}
    }

    pub async fn signed_by(&self, _: u64) -> Result<Option<u64>, String> {
        match *self {}
    }

    pub async fn list_where(
        &self,
        _: &(dyn Fn(ShardId, &str, u64) -> bool + Sync),
        _: usize,
    ) -> Result<BTreeMap<ShardId, Vec<String>>, String> {
        match *self {}
    }

    pub async fn list_tables(
        &self,
        _: &BTreeSet<String>,
        _: &(dyn Fn(ShardId, &str, u64) -> bool + Sync),
        _: usize,
    ) -> Result<Listing, String> {
        match *self {}
    }

    pub async fn delete(&self, _: &str) -> Result<(), String> {
        match *self {}
    }

    pub fn location(&self, _: &str) -> String {
        match *self {}
    }

    pub fn access(&self) -> &[(&'static str, String)] {
        match *self {}
    }

    pub async fn write(&self, _: &str, _: Bytes) -> Result<(), String> {
        match *self {}
    }

    pub async fn delete_staged(&self, _: Vec<String>) -> Result<(), String> {
        match *self {}
    }

    pub async fn read(&self, _: &str) -> Result<Option<Bytes>, String> {
        match *self {}
    }

    pub async fn read_unless_lost(&self, _: &str) -> Result<Result<Bytes, Unread>, String> {
        match *self {}
    }

    pub async fn has(&self, _: &str) -> Result<bool, String> {
        match *self {}
    }

    pub async fn written_ms(&self, _: &str) -> Result<Option<i64>, String> {
        match *self {}
    }

    pub async fn find(&self, _: &str) -> Result<Vec<(String, i64)>, String> {
        match *self {}
    }
}
