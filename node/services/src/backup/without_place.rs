//! Replaces `place.rs` in builds without the feature `lake`, which have no access to directories
//! and buckets.

use bytes::Bytes;

pub enum Place {}

impl Place {
    pub fn open(_: &str) -> Result<Self, String> {
        Err("this build does not support backups: use a release, or build one with `make build`"
            .to_owned())
    }

    pub fn name(&self) -> &str {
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

    pub async fn find_all(&self, _: &str) -> Result<Vec<String>, String> {
        match *self {}
    }

    pub async fn find(&self, _: &str) -> Result<Vec<(String, i64)>, String> {
        match *self {}
    }

    pub fn is_bucket(&self) -> bool {
        match *self {}
    }

    pub async fn is_archived(&self, _: &str) -> bool {
        match *self {}
    }

    pub async fn delete(&self, _: &str) -> Result<(), String> {
        match *self {}
    }
}
