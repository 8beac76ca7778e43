//! Publishes the files of all shards as one table in the Apache Iceberg format, version 2, which
//! many engines can read. This module writes nothing: [`Table::next`] returns the files to write.
//!
//! Every publication is complete, so a new publisher needs nothing from earlier ones. There are no
//! delete files: only the list of current files changes.

mod avro;
mod changes;
mod columns;
mod groups;
#[cfg(test)]
mod tests;

use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tallymesh_protocol::time::{month_of, rfc3339};
use tallymesh_storage::shard::held::TableOf;

use crate::events::columns::PropertyColumns;
use crate::windows::schema;
use crate::{digest, events};
use avro::Record;
pub use changes::PartChanges;

/// Time for which a snapshot stays readable after the next one has replaced it, in milliseconds.
pub const SNAPSHOTS_KEPT_MS: i64 = 3_600_000;
/// Snapshots are backdated by this many milliseconds. Readers ignore snapshots that are newer than
/// their query, and their clock may be behind. This matters most when their own query has triggered
/// the publication.
const SAID_OLDER_MS: i64 = 60_000;
/// The first snapshot is backdated by this many milliseconds. DuckDB fails if a table has none from
/// before its transaction, which may have waited minutes for this table and others.
const FIRST_SAID_OLDER_MS: i64 = 300_000;
/// Maximum number of snapshots that a publication takes over, whatever their age.
const SNAPSHOTS_MAX: usize = 100;
/// Id of the time column, by which files are partitioned in every table.
const TIME_ID: i64 = 3;
const MONTH_ID: i64 = 2_000;
/// Name of the partition field, also in [`ENTRY`]. Iceberg's Java library refuses a table that has
/// a column of the same name, and no property column begins with `tm_`.
const MONTH: &str = "tm_month";

const ENTRY: &str = r#"{"type":"record","name":"manifest_entry","fields":[
{"name":"status","type":"int","field-id":0},
{"name":"snapshot_id","type":["null","long"],"default":null,"field-id":1},
{"name":"sequence_number","type":["null","long"],"default":null,"field-id":3},
{"name":"file_sequence_number","type":["null","long"],"default":null,"field-id":4},
{"name":"data_file","field-id":2,"type":{"type":"record","name":"r2","fields":[
{"name":"content","type":"int","field-id":134},
{"name":"file_path","type":"string","field-id":100},
{"name":"file_format","type":"string","field-id":101},
{"name":"partition","field-id":102,"type":{"type":"record","name":"r102","fields":[{"name":"tm_month","type":["null","int"],"default":null,"field-id":2000}]}},
{"name":"record_count","type":"long","field-id":103},
{"name":"file_size_in_bytes","type":"long","field-id":104},
{"name":"column_sizes","default":null,"field-id":108,"type":["null",{"type":"array","logicalType":"map","items":{"type":"record","name":"k117_v118","fields":[
{"name":"key","type":"int","field-id":117},{"name":"value","type":"long","field-id":118}]}}]},
{"name":"lower_bounds","default":null,"field-id":125,"type":["null",{"type":"array","logicalType":"map","items":{"type":"record","name":"k126_v127","fields":[
{"name":"key","type":"int","field-id":126},{"name":"value","type":"bytes","field-id":127}]}}]},
{"name":"upper_bounds","default":null,"field-id":128,"type":["null",{"type":"array","logicalType":"map","items":{"type":"record","name":"k129_v130","fields":[
{"name":"key","type":"int","field-id":129},{"name":"value","type":"bytes","field-id":130}]}}]}]}}]}"#;

const MANIFEST: &str = r#"{"type":"record","name":"manifest_file","fields":[
{"name":"manifest_path","type":"string","field-id":500},
{"name":"manifest_length","type":"long","field-id":501},
{"name":"partition_spec_id","type":"int","field-id":502},
{"name":"content","type":"int","field-id":517},
{"name":"sequence_number","type":"long","field-id":515},
{"name":"min_sequence_number","type":"long","field-id":516},
{"name":"added_snapshot_id","type":"long","field-id":503},
{"name":"added_files_count","type":"int","field-id":504},
{"name":"existing_files_count","type":"int","field-id":505},
{"name":"deleted_files_count","type":"int","field-id":506},
{"name":"added_rows_count","type":"long","field-id":512},
{"name":"existing_rows_count","type":"long","field-id":513},
{"name":"deleted_rows_count","type":"long","field-id":514},
{"name":"partitions","default":null,"field-id":507,"type":["null",{"type":"array","element-id":508,"items":{"type":"record","name":"r508","fields":[
{"name":"contains_null","type":"boolean","field-id":509},
{"name":"contains_nan","type":["null","boolean"],"default":null,"field-id":518},
{"name":"lower_bound","type":["null","bytes"],"default":null,"field-id":510},
{"name":"upper_bound","type":["null","bytes"],"default":null,"field-id":511}]}}]}]}"#;

/// A Parquet file with data of one month.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataFile {
    /// Location as readers see it.
    pub path: String,
    pub bytes: u64,
    pub rows: u64,
    /// Range of the times in the file, UTC milliseconds. The end is exclusive.
    pub from_ms: i64,
    pub to_ms: i64,
}

impl DataFile {
    /// The file's partition: its month, counted from January 1970.
    fn month(&self) -> i32 {
        let (year, month) = month_of(self.from_ms);
        ((year - 1970) * 12 + i64::from(month) - 1) as i32
    }
}

/// The files of one shard, as they were at one log index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardPart {
    pub shard: u16,
    pub applied_index: u64,
    pub watermark_ms: i64,
    /// Number of events that the shard has counted since it was created, over all tenants, and the
    /// sum of their ids. Readers can compare them with an audit.
    pub events: u64,
    pub id_sum: u64,
    pub files: Vec<DataFile>,
    /// For raw events: the number of property columns that the writer of the files knew. The table
    /// must have at least as many.
    #[serde(default)]
    pub own_columns: usize,
}

/// A list of some of the table's files, as it was written.
struct Manifest {
    files: Vec<DataFile>,
    name: String,
    bytes: usize,
    /// Version of the publication that wrote this manifest.
    version: i64,
}

/// A snapshot as it was published. It never changes, because ClickHouse remembers the snapshots that
/// it has seen, and fails if one of them gets another schema.
struct Snapshot {
    id: i64,
    /// Its time in the metadata, UTC milliseconds.
    time_ms: i64,
    /// Name of its manifest list.
    list: String,
    /// Name of the last metadata file in which it was current. Earlier ones may have been deleted.
    metadata_name: String,
    schema: Arc<Value>,
    description: Value,
}

/// The state of a published table; see the module documentation.
pub struct Table {
    /// Location as readers see it.
    location: String,
    of: TableOf,
    /// The columns. New ones are only appended, so older files lack the last ones.
    columns: Arc<Value>,
    own_columns: usize,
    /// The manifests of the newest snapshot. Only these are used again: older ones may have been
    /// deleted.
    manifests: Vec<Manifest>,
    /// Oldest first.
    snapshots: Vec<Snapshot>,
    version: i64,
}

/// The files to write, in order, followed by the metadata that makes them current.
pub struct Publication {
    pub version: i64,
    /// Names relative to the folder of the table.
    pub files: Vec<(String, Vec<u8>)>,
    pub metadata_name: String,
    pub metadata: Value,
    /// All metadata files that the publication needs, new and old.
    pub needs: Vec<String>,
    pub rows: u64,
    pub data_files: u64,
}

impl Table {
    pub fn new(of: TableOf, location: String) -> Self {
        let schema = if of == TableOf::Events { &events::SCHEMA } else { &schema::SCHEMA };
        let columns = columns::columns(schema).into();
        Self {
            location,
            of,
            columns,
            own_columns: 0,
            manifests: Vec::new(),
            snapshots: Vec::new(),
            version: 0,
        }
    }

    /// Continues after a version that an earlier publisher has written. ClickHouse reads the highest
    /// one, and remembers each by its name.
    #[must_use]
    pub fn after(self, version: i64) -> Self {
        Self { version, ..self }
    }

    /// Adds new property columns. Returns whether there were any.
    fn widen(&mut self, own: &PropertyColumns) -> bool {
        if self.of == TableOf::Events
            && own.len() > self.own_columns
            && let Ok(schema) = events::columns::schema(own.iter().enumerate())
        {
            self.columns = columns::columns(&schema).into();
            self.own_columns = own.len();
            return true;
        }
        false
    }

    /// Builds the next publication. Returns `None` if neither the files of the shards nor the
    /// columns have changed, and no snapshot has expired. `own` holds the property columns of the
    /// tenant. If writing a publication fails, the state of the table is unknown, and a new
    /// [`Table`] must be used.
    pub fn next(
        &mut self,
        parts: &[ShardPart],
        own: &PropertyColumns,
        now_ms: i64,
    ) -> Option<Publication> {
        // Another node may have used new columns before this one heard of them.
        let is_wider = self.widen(own);
        // Derived from the clock, so that file names stay unique whichever node publishes.
        let version = (now_ms / 1_000).max(self.version + 1);
        let mut unused = std::mem::take(&mut self.manifests);
        // These were made while the clock was ahead. Readers would ignore them, and all later ones.
        let past = self.snapshots.partition_point(|snapshot| snapshot.time_ms <= now_ms);
        let is_due = is_wider || past == 0 || past < self.snapshots.len();
        self.snapshots.truncate(past);
        let now_ms =
            now_ms.saturating_sub(if past == 0 { FIRST_SAID_OLDER_MS } else { SAID_OLDER_MS });
        // The files of expired snapshots are deleted, so even a quiet table has to stop listing them.
        let has_expired = self.expire_snapshots(now_ms);
        // ClickHouse looks up the schema of a manifest's files by the snapshot that wrote it. All
        // are written again together, or they would take turns for ever, even in a quiet table.
        let is_listed = |old: &Manifest| self.snapshots.iter().any(|one| one.id == old.version);
        let (may_reuse, mut files) = (unused.iter().all(is_listed), Vec::new());
        for group in groups::groups(parts.iter().flat_map(|part| &part.files).collect()) {
            let has_same = |old: &Manifest| may_reuse && old.files.iter().eq(group.iter().copied());
            if let Some(position) = unused.iter().position(has_same) {
                self.manifests.push(unused.swap_remove(position));
                continue;
            }
            let group: Vec<DataFile> = group.into_iter().cloned().collect();
            let content = self.manifest(&group, version);
            let name = format!("metadata/m-{}.avro", &digest(&content)[..16]);
            let bytes = content.len();
            self.manifests.push(Manifest { files: group, name: name.clone(), bytes, version });
            files.push((name, content));
        }
        let all = || self.manifests.iter().flat_map(|manifest| &manifest.files);
        let (rows, data_files) = (all().map(|file| file.rows).sum(), all().count() as u64);
        let has_changed = is_due || !files.is_empty() || !unused.is_empty();
        if has_changed {
            let content = self.list(version);
            let list = format!("metadata/snap-{version}-{}.avro", &digest(&content)[..16]);
            files.push((list.clone(), content));
            let time_ms = self.snapshots.last().map_or(now_ms, |last| now_ms.max(last.time_ms + 1));
            let description = json!({
                "snapshot-id": version, "sequence-number": version, "timestamp-ms": time_ms,
                "schema-id": self.columns["schema-id"],
                "manifest-list": format!("{}/{list}", self.location),
                "summary": summary(parts, rows, data_files, all().map(|file| file.bytes).sum()),
            });
            let schema = self.columns.clone();
            let metadata_name = String::new();
            self.snapshots.push(Snapshot {
                id: version,
                time_ms,
                list,
                metadata_name,
                schema,
                description,
            });
        } else if !has_expired {
            return None;
        }
        self.version = version;
        let metadata_name = format!("metadata/v{version}.metadata.json");
        self.snapshots.last_mut()?.metadata_name.clone_from(&metadata_name);
        let current = self.snapshots.last()?;
        let manifests = self.manifests.iter().map(|manifest| manifest.name.clone());
        let needs = manifests.chain([current.list.clone(), metadata_name.clone()]).collect();
        let metadata = self.metadata(current);
        Some(Publication { version, files, metadata, metadata_name, needs, rows, data_files })
    }

    /// Removes the snapshots that were replaced long ago. Returns whether there were any. Their own
    /// age does not count: DuckDB reads the one that was current when its transaction began.
    fn expire_snapshots(&mut self, now_ms: i64) -> bool {
        let is_old = |next: &&Snapshot| now_ms.saturating_sub(next.time_ms) >= SNAPSHOTS_KEPT_MS;
        let expired = self.snapshots.iter().skip(1).take_while(is_old).count();
        let expired = expired.max(self.snapshots.len().saturating_sub(SNAPSHOTS_MAX));
        self.snapshots.drain(..expired);
        expired > 0
    }

    fn manifest(&self, files: &[DataFile], version: i64) -> Vec<u8> {
        let entry = |file: &DataFile| {
            let mut record = Record::default();
            // The fields are the status (added), the snapshot id and the two sequence numbers.
            record.number(1).some().number(version).some().number(version).some().number(version);
            record.number(0).text(&file.path).text("PARQUET");
            record.some().number(file.month().into());
            record.number(file.rows as i64).number(file.bytes as i64);
            // The sizes of columns are an empty map. If it is null, PyIceberg cannot list entries.
            record.some().number(0);
            let bounds = [
                file.from_ms.saturating_mul(1_000),
                file.to_ms.saturating_mul(1_000).saturating_sub(1),
            ];
            for bound in bounds {
                record.some().number(1).number(TIME_ID).bytes(&bound.to_le_bytes()).number(0);
            }
            record
        };
        let records: Vec<Record> = files.iter().map(entry).collect();
        let spec = self.partition_fields().to_string();
        let (columns, id) = (self.columns.to_string(), self.columns["schema-id"].to_string());
        let facts = [
            ("schema", columns.as_str()),
            ("schema-id", &id),
            ("partition-spec", &spec),
            ("partition-spec-id", "0"),
            ("format-version", "2"),
            ("content", "data"),
        ];
        avro::file(ENTRY, &facts, &records)
    }

    /// Encodes the Iceberg manifest list.
    fn list(&self, version: i64) -> Vec<u8> {
        let entry = |manifest: &Manifest| {
            let (files, rows) = (
                manifest.files.len() as i64,
                manifest.files.iter().map(|file| file.rows as i64).sum(),
            );
            let mut record = Record::default();
            record
                .text(&format!("{}/{}", self.location, manifest.name))
                .number(manifest.bytes as i64)
                .number(0)
                .number(0);
            record.number(manifest.version).number(manifest.version).number(manifest.version);
            // The numbers of added, existing and deleted files, followed by the same three numbers
            // for rows.
            record.number(files).number(0).number(0).number(rows).number(0).number(0);
            // The range of partitions, none of which is null or NaN. It is optional, but Trino
            // cannot list manifests without it.
            let months = || manifest.files.iter().map(DataFile::month);
            record.some().number(1).boolean(false).some().boolean(false);
            for month in [months().min(), months().max()] {
                record.some().bytes(&month.unwrap_or_default().to_le_bytes());
            }
            record.number(0);
            record
        };
        let records: Vec<Record> = self.manifests.iter().map(entry).collect();
        let version = version.to_string();
        avro::file(
            MANIFEST,
            &[("snapshot-id", &version), ("sequence-number", &version), ("format-version", "2")],
            &records,
        )
    }

    fn partition_fields(&self) -> Value {
        json!([{
            "source-id": TIME_ID, "field-id": MONTH_ID, "name": MONTH, "transform": "month"
        }])
    }

    fn metadata(&self, current: &Snapshot) -> Value {
        let id = digest(self.location.as_bytes());
        let snapshots: Vec<&Value> = self.snapshots.iter().map(|one| &one.description).collect();
        let mut schemas: Vec<&Value> =
            self.snapshots.iter().rev().map(|one| &*one.schema).collect();
        schemas.dedup_by(|one, other| one["schema-id"] == other["schema-id"]);
        let log = |snapshot: &Value| {
            json!({
                "snapshot-id": snapshot["snapshot-id"], "timestamp-ms": snapshot["timestamp-ms"]
            })
        };
        // DuckDB reads the metadata that was current when its transaction began.
        let earlier = self.snapshots.iter().filter(|one| one.id != current.id).map(|one| {
            let file = format!("{}/{}", self.location, one.metadata_name);
            json!({"metadata-file": file, "timestamp-ms": one.time_ms})
        });
        json!({
            "format-version": 2,
            // Derived from the location, so that it is the same for every publisher.
            "table-uuid": format!(
                "{}-{}-8{}-8{}-{}", &id[..8], &id[8..12], &id[13..16], &id[17..20], &id[20..32]
            ),
            "location": self.location,
            "last-sequence-number": self.version,
            "last-updated-ms": current.time_ms,
            "last-column-id": ids(&self.columns).max(),
            "schemas": schemas,
            "current-schema-id": self.columns["schema-id"],
            "partition-specs": [{"spec-id": 0, "fields": self.partition_fields()}],
            "default-spec-id": 0,
            "last-partition-id": MONTH_ID,
            "sort-orders": [{"order-id": 0, "fields": []}],
            "default-sort-order-id": 0,
            "properties": {
                // Most releases of Iceberg's vectorised reader for Spark fail on delta encodings.
                "read.parquet.vectorization.enabled": "false",
                // Otherwise Spark answers `max(time)` from the bounds of files, which are wider
                // than their values. Readers still skip files by them.
                "write.metadata.metrics.default": "none",
                // The files belong to the shards, so Spark must not clean up among them.
                "gc.enabled": "false",
            },
            "current-snapshot-id": current.id,
            "refs": {"main": {"snapshot-id": current.id, "type": "branch"}},
            "snapshots": snapshots,
            "snapshot-log": snapshots.iter().copied().map(log).collect::<Vec<Value>>(),
            "metadata-log": earlier.collect::<Vec<Value>>(),
        })
    }
}

/// The ids of columns and of the fields in them.
fn ids(columns: &Value) -> impl Iterator<Item = i64> {
    let of = |column: &Value| {
        [
            &column["id"],
            &column["type"]["element-id"],
            &column["type"]["key-id"],
            &column["type"]["value-id"],
        ]
        .map(Value::as_i64)
    };
    columns["fields"].as_array().into_iter().flatten().flat_map(of).flatten()
}

/// The summary of a snapshot. All values must be strings.
fn summary(parts: &[ShardPart], rows: u64, files: u64, bytes: u64) -> Map<String, Value> {
    let totals = [
        ("operation", "overwrite".to_owned()),
        ("total-records", rows.to_string()),
        ("total-data-files", files.to_string()),
        ("total-files-size", bytes.to_string()),
        ("total-delete-files", "0".to_owned()),
        ("total-position-deletes", "0".to_owned()),
        ("total-equality-deletes", "0".to_owned()),
    ];
    let of_shard = |part: &ShardPart| {
        // The time of a shard without events stands still.
        let watermark = (part.events > 0).then(|| rfc3339(part.watermark_ms));
        let facts = json!({
            "applied_index": part.applied_index,
            "watermark": watermark,
            "events": part.events,
            "id_sum": format!("{:016x}", part.id_sum),
        });
        (format!("tallymesh.shard.{}", part.shard), Value::String(facts.to_string()))
    };
    totals
        .into_iter()
        .map(|(name, total)| (name.to_owned(), Value::String(total)))
        .chain(parts.iter().map(of_shard))
        .collect()
}

/// An absolute path without `..` and empty segments, which some readers of tables refuse.
pub fn plain_path(dir: &Path) -> PathBuf {
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    // Only the file system knows where `..` leads after a symbolic link.
    let goes_up = dir.components().any(|part| part == Component::ParentDir);
    goes_up.then(|| dir.canonicalize().ok()).flatten().unwrap_or_else(|| dir.components().collect())
}
