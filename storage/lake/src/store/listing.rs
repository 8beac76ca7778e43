//! Lists the history files in the store.

use std::collections::{BTreeMap, BTreeSet};

use futures::{Stream, StreamExt, TryStreamExt};
use object_store::ObjectMeta;
use object_store::path::Path;
use tallymesh_protocol::hash::ShardId;

use super::{Lake, LakeError, SIGNED};
use crate::listing::{Listing, shard_of};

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
        let mut found = BTreeMap::new();
        self.list_into(&mut found, &self.prefix, is_wanted, names_max).await?;
        Ok(found)
    }

    /// Like [`Self::list_where`], if all wanted files belong to the tables with these folders. The
    /// client cannot skip an entry that it fails on, so then each table is listed by itself.
    ///
    /// # Errors
    /// Errors of the store as a whole.
    pub async fn list_tables(
        &self,
        tables: &BTreeSet<String>,
        is_wanted: &(dyn Fn(ShardId, &str, u64) -> bool + Sync),
        names_max: usize,
    ) -> Result<Listing, LakeError> {
        let mut found = Listing::default();
        let error = match self.list_where(is_wanted, names_max).await {
            Ok(names) => return Ok(Listing { names, ..found }),
            Err(error) => error,
        };
        if !self.is_about_entry(&error).await {
            return Err(error);
        }
        found.by_table_because = Some(error.to_string());
        for table in tables {
            let folder = self.path(&format!("{table}/data"));
            let listed = self.list_into(&mut found.names, &folder, is_wanted, names_max).await;
            if let Err(error) = listed {
                if !self.is_about_entry(&error).await {
                    return Err(error);
                }
                found.unlisted.insert(table.clone(), error.to_string());
                self.list_months(&mut found.names, &folder, is_wanted, names_max).await;
            }
        }
        Ok(found)
    }

    /// Adds what can be found in the subfolders of a table whose listing has failed, so that an odd
    /// name hides only the files of its own month. The table is reported as unlisted anyway.
    async fn list_months(
        &self,
        found: &mut BTreeMap<ShardId, Vec<String>>,
        folder: &Path,
        is_wanted: &(dyn Fn(ShardId, &str, u64) -> bool + Sync),
        names_max: usize,
    ) {
        let Ok(inside) = self.call(self.store.list_with_delimiter(Some(folder))).await else {
            return;
        };
        let known: BTreeSet<String> = found.values().flatten().cloned().collect();
        let is_new = |shard: ShardId, name: &str, bytes: u64| {
            !known.contains(name) && is_wanted(shard, name, bytes)
        };
        for month in inside.common_prefixes {
            if let Err(error) = self.list_into(found, &month, &is_new, names_max).await
                && !self.is_about_entry(&error).await
            {
                return;
            }
        }
    }

    /// Whether a listing has failed at an odd name or an unreadable directory, in a working store.
    async fn is_about_entry(&self, error: &LakeError) -> bool {
        match error {
            LakeError::Store { source: object_store::Error::InvalidPath { .. }, .. } => true,
            LakeError::Store { .. } => !self.is_bucket() && self.has(SIGNED).await.is_ok(),
            _ => false,
        }
    }

    async fn list_into(
        &self,
        found: &mut BTreeMap<ShardId, Vec<String>>,
        folder: &Path,
        is_wanted: &(dyn Fn(ShardId, &str, u64) -> bool + Sync),
        names_max: usize,
    ) -> Result<(), LakeError> {
        let mut listing = std::pin::pin!(without_loops(self.store.list(Some(folder))));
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
        Ok(())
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

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::path::PathBuf;
    use std::sync::Arc;

    use tallymesh_storage::disk::RealDisk;

    use super::*;

    #[tokio::test]
    async fn tables_are_listed_one_by_one_only_in_a_store_that_works() {
        let dir = tempfile::tempdir().expect("a directory");
        let (url, disk) = (dir.path().display().to_string(), Arc::new(RealDisk));
        let lake = Lake::open(&url, [], "cluster", disk, PathBuf::new(), 0).expect("opens");
        let (name, folder) = ("b/events/data/0-1.parquet", dir.path().join("cluster"));
        lake.write(name, Vec::new().into()).await.expect("writes");
        let tables = BTreeSet::from(["a/events", "b/events", "c/events"].map(str::to_owned));
        // Nobody can follow a link to itself, whoever runs the test.
        symlink("a", folder.join("a")).expect("links");
        let found = lake.list_tables(&tables, &|_, _, _| true, 9).await.expect("lists");
        assert_eq!(found.names[&ShardId(0)], [name]);
        assert_eq!(Vec::from_iter(found.unlisted.into_keys()), ["a/events"]);

        std::fs::remove_dir_all(&folder).expect("removes");
        symlink("cluster", folder).expect("links");
        lake.list_tables(&tables, &|_, _, _| true, 9).await.expect_err("the store is away");
    }

    #[tokio::test]
    async fn an_odd_name_does_not_hide_the_files_of_other_months() {
        let dir = tempfile::tempdir().expect("a directory");
        let (url, disk) = (dir.path().display().to_string(), Arc::new(RealDisk));
        let lake = Lake::open(&url, [], "cluster", disk, PathBuf::new(), 0).expect("opens");
        // Directories are listed in any order, so there are many of both kinds.
        for (month, name) in ["0-1.parquet", "Icon\r"].repeat(6).into_iter().enumerate() {
            let folder = dir.path().join(format!("cluster/a/events/data/month={month}"));
            std::fs::create_dir_all(&folder).expect("creates");
            std::fs::write(folder.join(name), "").expect("writes");
        }
        let tables = BTreeSet::from(["a/events".to_owned()]);
        let found = lake.list_tables(&tables, &|_, _, _| true, 99).await.expect("lists");
        assert_eq!((found.names[&ShardId(0)].len(), found.unlisted.len()), (6, 1));
    }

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
