//! Lists the history files in the store.

use std::collections::{BTreeMap, BTreeSet};

use futures::{Stream, StreamExt, TryStreamExt};
use object_store::ObjectMeta;
use object_store::path::Path;
use tallymesh_protocol::hash::ShardId;

use super::{Lake, LakeError};

impl Lake {
    /// Names of up to `names_max` files of each shard, current or not. Those that are not wanted do
    /// not count, so however many of them there are, they hide no others. Shards share their
    /// folders, so this goes through the whole store even if only one shard's files are wanted.
    /// `is_wanted` gets the shard, the name and the size in bytes.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn list_where(
        &self,
        is_wanted: &(dyn Fn(ShardId, &str, u64) -> bool + Sync),
        names_max: usize,
    ) -> Result<BTreeMap<ShardId, Vec<String>>, LakeError> {
        let mut found = BTreeMap::<ShardId, Vec<String>>::new();
        let mut listing = std::pin::pin!(without_loops(self.store.list(Some(&self.prefix))));
        while let Some(object) = self.call(listing.try_next()).await? {
            let name = object.location.as_ref().strip_prefix(self.prefix.as_ref());
            if let Some(name) = name.map(|name| name.trim_start_matches('/'))
                && let Some(shard) = object.location.filename().and_then(shard_of)
                && is_wanted(shard, name, object.size)
            {
                let names = found.entry(shard).or_default();
                if names.len() < names_max {
                    names.push(name.to_owned());
                }
            }
        }
        Ok(found)
    }

    /// Names of all objects in a folder, however many. A store or proxy that drops continuation
    /// tokens ends a listing early without an error, so this keeps asking for what comes after the
    /// last name.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn find_all(&self, folder: &str) -> Result<Vec<String>, LakeError> {
        let (mut found, folder) = (BTreeSet::<Path>::new(), self.path(folder));
        let mut has_grown = true;
        while has_grown {
            has_grown = false;
            let listing = match found.last() {
                Some(last) => self.store.list_with_offset(Some(&folder), last),
                None => self.store.list(Some(&folder)),
            };
            let mut listing = std::pin::pin!(without_loops(listing));
            while let Some(object) = self.call(listing.try_next()).await? {
                has_grown |= found.insert(object.location);
            }
        }
        let names =
            found.iter().filter_map(|path| path.as_ref().strip_prefix(self.prefix.as_ref()));
        Ok(names.map(|name| name.trim_start_matches('/').to_owned()).collect())
    }
}

/// Fails a listing that goes round in circles, as with a store or proxy that ignores continuation
/// tokens. Remembering every name whose position is a power of two finds a loop of any length.
pub(super) fn without_loops(
    listing: impl Stream<Item = object_store::Result<ObjectMeta>>,
) -> impl Stream<Item = object_store::Result<ObjectMeta>> {
    let mut remembered = None;
    listing.enumerate().map(move |(position, object)| {
        let object = object?;
        if remembered.as_ref() == Some(&object.location) {
            let source = "its listing repeats itself: does it ignore continuation tokens?".into();
            return Err(object_store::Error::Generic { store: "S3", source });
        }
        if position.is_power_of_two() {
            remembered = Some(object.location.clone());
        }
        Ok(object)
    })
}

/// The shard that wrote a file, if that is a history file.
pub(super) fn shard_of(file_name: &str) -> Option<ShardId> {
    let (number, _) = file_name.strip_suffix(".parquet")?.split_once('-')?;
    // What is listed may be deleted, and `01` is no name that a shard gives.
    number.parse().ok().filter(|shard: &u16| shard.to_string() == number).map(ShardId)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_listing_that_repeats_itself_fails() {
        let object = |number: usize| ObjectMeta {
            location: number.to_string().into(),
            last_modified: Default::default(),
            size: 0,
            e_tag: None,
            version: None,
        };
        for page in [1, 3, 1_000, 5_000] {
            let listing = futures::stream::iter((0..5_000).map(|at| Ok(object(at % page))));
            let listed: Result<Vec<_>, _> = without_loops(listing).try_collect().await;
            assert_eq!(listed.is_ok(), page == 5_000, "pages of {page}");
        }
    }
}
