//! Writes the next version of a table's metadata, from the parts of all shards.

use std::collections::BTreeSet;
use std::collections::btree_map::Entry;

use futures::future::try_join_all;
use tallymesh_lake::iceberg::{Publication, ShardPart, Table};

use super::shared::PartStamp;
use super::withdrawal::WITHDRAW_AFTER_MS;
use super::{Published, PublisherState, Tables};
use crate::config::tables::TableName;

/// Maximum number of metadata files that are written at the same time.
const WRITES_MAX: usize = 8;
/// File that names the newest version of the metadata.
const HINT: &str = "metadata/version-hint.text";

impl Tables {
    /// Writes a new version if the parts have changed. Returns the current one.
    pub(super) async fn publish(
        &self,
        work: &mut PublisherState,
        name: &TableName,
        parts: &[ShardPart],
        stamps: Vec<PartStamp>,
        now_ms: i64,
    ) -> Result<Published, String> {
        let (folder, own_columns) = (name.folder(), self.own_columns(name));
        let last = self.known.lock().get(name).and_then(|known| known.published.clone());
        if last.as_ref().is_some_and(|last| now_ms - last.checked_ms >= WITHDRAW_AFTER_MS) {
            // Another node may have withdrawn it, and deleted files of its snapshots.
            work.tables.remove(name);
        }
        let table = match work.tables.entry(name.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let table = Table::new(name.of, self.place.location(&folder));
                entry.insert(table.after(self.highest_version(&folder).await))
            }
        };
        let Some(next) = table.next(parts, &own_columns, now_ms) else {
            let Some(last) = last else {
                work.tables.remove(name);
                return Err("it was removed while it was being written: ask again".to_owned());
            };
            let again = Published {
                location: last.location.clone(),
                metadata: last.metadata.clone(),
                checked_ms: now_ms,
                oldest_part_ms: stamps.iter().map(|stamp| stamp.at_ms).min(),
                parts: stamps,
                combiner: self.router.cluster().map(|cluster| cluster.me()),
                ..*last
            };
            if self.is_shared() {
                self.announce(name, &again).await?;
            }
            return Ok(again);
        };
        let published = self.write(name, next, stamps, now_ms).await;
        let all = self.place.location("");
        let of_data = parts
            .iter()
            .flat_map(|part| &part.files)
            .filter_map(|file| file.path.strip_prefix(&all));
        let of_data = of_data.map(|file| file.trim_start_matches('/').to_owned());
        match &published {
            Ok((_, needs)) => {
                let needed: BTreeSet<String> = of_data.chain(needs.iter().cloned()).collect();
                let before = work.needed.remove(name).unwrap_or_default();
                work.recently_named.extend(before.difference(&needed).cloned());
                work.needed.insert(name.clone(), needed);
            }
            Err(_) => {
                // The version hint may lead clients to this version all the same.
                work.recently_named.extend(of_data);
                // After an incomplete write, the table has to be rebuilt from scratch.
                work.tables.remove(name);
            }
        }
        published.map(|(published, _)| published)
    }

    /// The highest version in a table's folder. Versions follow the clock, so this only matters if
    /// that was ahead, and the table is also written if the listing fails.
    async fn highest_version(&self, folder: &str) -> i64 {
        let found = self.place.find(&format!("{folder}/metadata")).await.unwrap_or_default();
        let version = |(file, _): &(String, i64)| {
            file.strip_suffix(".metadata.json")?.rsplit_once("/v")?.1.parse::<u32>().ok()
        };
        found.iter().filter_map(version).max().map_or(0, i64::from)
    }

    /// Writes the files of a new version. Returns those of them that later versions need. The
    /// metadata file is written last, because it makes the others part of the table. Clients that
    /// access files directly find it through the version hint.
    async fn write(
        &self,
        name: &TableName,
        next: Publication,
        stamps: Vec<PartStamp>,
        now_ms: i64,
    ) -> Result<(Published, Vec<String>), String> {
        let folder = name.folder();
        let place = |file: &str| format!("{folder}/{file}");
        let mut files = next.files;
        while !files.is_empty() {
            let mut writes = Vec::new();
            for (file, bytes) in files.split_off(files.len().saturating_sub(WRITES_MAX)) {
                let file = place(&file);
                writes.push(async move { self.place.write(&file, bytes).await });
            }
            try_join_all(writes).await?;
        }
        self.place
            .write(&place(&next.metadata_name), next.metadata.to_string().into_bytes())
            .await?;
        self.place.write(&place(HINT), next.version.to_string().into_bytes()).await?;
        let location = self.place.location(&place(&next.metadata_name));
        let published = Published {
            location,
            metadata: next.metadata,
            files: next.data_files,
            rows: next.rows,
            checked_ms: now_ms,
            oldest_part_ms: stamps.iter().map(|stamp| stamp.at_ms).min(),
            parts: stamps,
            combiner: self.router.cluster().map(|cluster| cluster.me()),
        };
        self.announce(name, &published).await?;
        Ok((published, next.needs.iter().map(String::as_str).chain([HINT]).map(place).collect()))
    }
}
