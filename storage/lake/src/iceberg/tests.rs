use std::collections::BTreeMap;

use tallymesh_protocol::time::Grain;

use super::*;
use crate::events::columns::Kind;

/// 2026-01-31T12:00:00Z.
const NOW_MS: i64 = 1_769_860_800_000;

fn part(shard: u16, files: &[&str]) -> ShardPart {
    let file = |path: &&str| DataFile {
        path: format!("file:///{path}"),
        bytes: 100,
        rows: 7,
        from_ms: NOW_MS,
        to_ms: NOW_MS + 60_000,
    };
    ShardPart {
        shard,
        applied_index: 5,
        watermark_ms: NOW_MS,
        events: 9,
        id_sum: 255,
        files: files.iter().map(file).collect(),
        own_columns: 0,
    }
}

fn table() -> Table {
    Table::new(TableOf::Windows(Grain::Hour), "s3://bucket/default/rollups_1h".to_owned())
}

#[test]
fn a_version_is_written_only_if_files_changed() {
    let (mut table, none) = (table(), PropertyColumns::default());
    let first =
        table.next(&[part(0, &["a", "b"]), part(1, &[])], &none, NOW_MS).expect("there was none");
    assert_eq!(
        (first.files.len(), first.rows, first.data_files),
        (2, 14, 2),
        "one manifest and the list"
    );
    assert!(
        table.next(&[part(0, &["a", "b"]), part(1, &[])], &none, NOW_MS + 60_000).is_none(),
        "nothing changed"
    );
    let second = table
        .next(&[part(0, &["a", "b"]), part(1, &["c"])], &none, NOW_MS + 60_000)
        .expect("it changed");
    assert_eq!((second.files.len(), second.rows), (2, 21));
    assert!(second.version > first.version);
    let summary = &second.metadata["snapshots"][1]["summary"];
    let shard: Value =
        serde_json::from_str(summary["tallymesh.shard.1"].as_str().expect("text")).expect("JSON");
    let right = json!({
        "applied_index": 5,
        "watermark": "2026-01-31T12:00:00Z",
        "events": 9,
        "id_sum": "00000000000000ff"
    });
    assert_eq!((shard, &summary["total-records"]), (right, &json!("21")));
}

#[test]
fn a_shard_without_events_has_no_watermark() {
    let parts = [part(0, &["a"]), ShardPart { events: 0, ..part(1, &[]) }];
    let first = table().next(&parts, &PropertyColumns::default(), NOW_MS).expect("there was none");
    let facts = &first.metadata["snapshots"][0]["summary"]["tallymesh.shard.1"];
    let facts: Value = serde_json::from_str(facts.as_str().expect("text")).expect("JSON");
    assert_eq!(facts.get("watermark"), Some(&Value::Null));
}

/// A shard with a file for each of these minutes, and a copy of the newest data.
fn long_part(minutes: std::ops::Range<i64>, copy: &str) -> ShardPart {
    let mut part = part(0, &[&format!("events/recent/{copy}")]);
    let like = part.files[0].clone();
    part.files.extend(minutes.map(|minute| {
        let from_ms = NOW_MS + minute * 60_000;
        let path = format!("file:///events/data/{minute}.parquet");
        DataFile { path, from_ms, to_ms: from_ms + 60_000, ..like }
    }));
    part.files.sort_by(|one, other| one.path.cmp(&other.path));
    part
}

#[test]
fn a_large_table_rewrites_only_the_manifests_of_files_that_changed() {
    let (mut table, none) = (table(), PropertyColumns::default());
    let mut written = BTreeMap::new();
    // The copy changes, a file is added, one expires, and most of them expire.
    let steps = [(0..5_000, "a", 7..=12), (0..5_000, "b", 1..=1), (0..5_001, "c", 2..=3)];
    let steps = steps.into_iter().chain([(1..5_001, "c", 1..=1), (4_990..5_001, "c", 1..=1)]);
    for (minutes, copy, manifests) in steps {
        let parts = [long_part(minutes, copy)];
        let next = table.next(&parts, &none, NOW_MS).expect("it changed");
        assert!(manifests.contains(&(next.files.len() - 1)), "{copy}: {}", next.files.len());
        let list = String::from_utf8_lossy(&next.files.last().expect("the list").1).into_owned();
        written.extend(next.files);
        let needed = next.needs.iter().filter(|name| name.starts_with("metadata/m-"));
        assert_eq!(list.matches("metadata/m-").count(), needed.clone().count());
        let mut entries = 0;
        for name in needed {
            assert!(list.contains(name.as_str()), "the sweep keeps what the list names");
            entries += String::from_utf8_lossy(&written[name]).matches("file:///").count();
        }
        let mut listed: Vec<_> = table.manifests.iter().flat_map(|one| &one.files).collect();
        listed.sort_by_key(|file| &file.path);
        assert!(listed.into_iter().eq(&parts[0].files), "each file is listed once");
        assert_eq!((entries, next.data_files as usize), (parts[0].files.len(), entries));
        assert!(table.next(&parts, &none, NOW_MS).is_none(), "nothing changed");
    }
    assert_eq!(table.manifests.len(), 1, "a small table has one manifest");
    let emptied = table.next(&[part(0, &[])], &none, NOW_MS).expect("the files are gone");
    assert_eq!((emptied.files.len(), emptied.data_files), (1, 0));
}

#[test]
fn new_copies_of_all_shards_take_one_manifest() {
    let mut table = table();
    for (copy, manifests) in [("a", 2), ("b", 1)] {
        let of = |shard: u16| {
            let first = i64::from(shard) * 50;
            ShardPart { shard, ..long_part(first..first + 50, &format!("{copy}{shard}")) }
        };
        let parts = Vec::from_iter((0..16).map(of));
        let next = table.next(&parts, &PropertyColumns::default(), NOW_MS).expect("it changed");
        assert_eq!((next.files.len() - 1, next.data_files), (manifests, 16 * 51));
    }
}

#[test]
fn a_table_without_files_is_published() {
    assert!(table().next(&[part(0, &[])], &PropertyColumns::default(), NOW_MS).is_some());
}

#[test]
fn manifests_are_bounded_whatever_the_times_of_files() {
    for times in [[5, 5, 5], [i64::MIN, -1, i64::MAX], [-2, 0, 1]] {
        let mut files = long_part(0..3_500, "a").files;
        files.iter_mut().zip(times.iter().cycle()).for_each(|(file, ms)| file.from_ms = *ms);
        let sizes: Vec<usize> =
            groups::groups(files.iter().collect()).iter().map(Vec::len).collect();
        assert!(sizes.iter().all(|size| (1..=groups::MANIFEST_FILES_MAX).contains(size)));
        assert_eq!(sizes.iter().sum::<usize>(), files.len());
    }
}

#[test]
fn a_part_is_restored_from_its_changes() {
    let (list, mut part) = (long_part(0..500, "a").files, long_part(2..503, "b"));
    part.files[7].rows += 1;
    let changes = PartChanges::between(&list, &part);
    assert_eq!(changes.files(), 2 + 3 + 2 + 2, "expired, new, the copy, and the one that differs");
    let text = serde_json::to_string(&changes).expect("JSON");
    assert_eq!(serde_json::from_str::<PartChanges>(&text).expect("JSON").apply(&list), part);
}

#[test]
fn snapshots_of_a_table_are_kept_for_an_hour_and_versions_are_never_reused() {
    let mut table = table();
    let mut versions = Vec::new();
    for minute in 0..200 {
        // The clock sometimes stands still.
        let now_ms = NOW_MS + (minute - minute % 3) * 60_000;
        let next = table
            .next(&[part(0, &[&format!("f{minute}")])], &PropertyColumns::default(), now_ms)
            .expect("it changed");
        versions.push(next.version);
        let times: Vec<i64> = next.metadata["snapshots"]
            .as_array()
            .expect("a list")
            .iter()
            .filter_map(|s| s["timestamp-ms"].as_i64())
            .collect();
        assert!(times.is_sorted_by(|one, other| one < other) && times.len() <= 61 + 3, "{times:?}");
        // The time of a snapshot is when the one before it was replaced.
        let is_recent = |then_ms: &i64| now_ms - then_ms <= SNAPSHOTS_KEPT_MS + SAID_OLDER_MS;
        assert!(times[1..].iter().all(is_recent));
    }
    assert!(versions.is_sorted_by(|one, other| one < other));
}

#[test]
fn a_quiet_table_lists_a_snapshot_for_an_hour_after_it_was_replaced() {
    let (mut table, own) = (table(), PropertyColumns::default());
    let mut next =
        |file: &str, minute: i64| table.next(&[part(0, &[file])], &own, NOW_MS + minute * 60_000);
    let first = next("a", 0).expect("there was none").metadata["snapshots"][0].take();
    let second = next("b", 300).expect("it changed");
    let snapshots = &second.metadata["snapshots"];
    assert_eq!(snapshots[0], first, "it was current until now");
    assert!(next("b", 359).is_none());

    let third = next("b", 360).expect("the first snapshot has expired");
    assert_eq!(third.metadata["snapshots"], json!([snapshots[1]]));
    assert_eq!(third.metadata["current-snapshot-id"], snapshots[1]["snapshot-id"]);
    assert!(third.version > second.version && third.files.is_empty());
    assert!(second.files.iter().all(|(name, _)| third.needs.contains(name)));
    assert!(next("b", 9_000).is_none());
}

#[test]
fn the_log_names_the_last_metadata_in_which_each_earlier_snapshot_was_current() {
    let (mut table, own) = (table(), PropertyColumns::default());
    let mut next = |file: &str, minute: i64| {
        table.next(&[part(0, &[file])], &own, NOW_MS + minute * 60_000).expect("a new version")
    };
    assert_eq!(next("a", 0).metadata["metadata-log"], json!([]));
    next("b", 1);
    // This version only drops the first snapshot. The one before it is deleted two hours later.
    let quiet = next("b", 70);
    let entry = json!({
        "metadata-file": format!("s3://bucket/default/rollups_1h/{}", quiet.metadata_name),
        "timestamp-ms": quiet.metadata["last-updated-ms"],
    });
    assert_eq!(next("c", 300).metadata["metadata-log"], json!([entry]));
}

#[test]
fn a_manifest_is_written_again_when_its_snapshot_expires() {
    let (mut table, own, mut written) = (table(), PropertyColumns::default(), Vec::new());
    for minute in 0..300 {
        let parts = [long_part(0..500, &format!("copy{}", minute.min(70)))];
        let Some(next) = table.next(&parts, &own, NOW_MS + minute * 60_000) else { continue };
        let listed = next.metadata["snapshots"].as_array().expect("a list");
        for manifest in &table.manifests {
            assert!(listed.iter().any(|one| one["snapshot-id"] == manifest.version), "{minute}");
        }
        written.push((minute, next.files.len()));
    }
    let whole = written.iter().filter(|(_, files)| *files > 2).map(|(minute, _)| *minute);
    assert_eq!(Vec::from_iter(whole), [0, 61, 122], "the manifest of the 500 files");
    assert_eq!(written.last(), Some(&(182, 0)), "the table comes to rest");
}

#[test]
fn different_columns_have_different_schema_ids() {
    let [one, same, other] = ["page", "page", "plan"].map(|name| {
        let mut own = PropertyColumns::default();
        assert!(own.add(name, Kind::Text));
        let next = Table::new(TableOf::Events, String::new()).next(&[], &own, NOW_MS);
        next.expect("there was none").metadata["current-schema-id"].as_i64().expect("a number")
    });
    assert!(one == same && one != other && i32::try_from(one).is_ok());
}

#[test]
fn a_new_column_changes_no_snapshot_that_was_published() {
    let mut table = Table::new(TableOf::Events, String::new());
    let mut own = PropertyColumns::default();
    let first = table.next(&[part(0, &["a"])], &own, NOW_MS).expect("there was none").metadata;
    assert!(own.add("page", Kind::Text));
    table.next(&[part(0, &["b"])], &own, NOW_MS + 1).expect("it changed");
    let last = table.next(&[part(0, &["c"])], &own, NOW_MS + 2).expect("it changed").metadata;
    assert_eq!(last["snapshots"][0], first["snapshots"][0]);
    assert_eq!(last["schemas"], json!([*table.columns, first["schemas"][0]]));
}

#[test]
fn a_snapshot_from_a_clock_that_was_ahead_is_replaced() {
    let (mut table, parts, own) = (table(), [part(0, &["f"])], PropertyColumns::default());
    let ahead = table.next(&parts, &own, NOW_MS + 24 * SNAPSHOTS_KEPT_MS).expect("it is new");
    let next = table.next(&parts, &own, NOW_MS).expect("although the files are the same");
    assert_eq!(next.metadata["snapshots"][0]["timestamp-ms"], NOW_MS - FIRST_SAID_OLDER_MS);
    assert!(next.version > ahead.version && table.next(&parts, &own, NOW_MS).is_none());
}

#[test]
fn columns_keep_the_ids_that_files_have() {
    let of = |of: TableOf, name: &str| {
        let columns = Table::new(of, String::new()).columns;
        columns["fields"]
            .as_array()
            .expect("a list")
            .iter()
            .find(|column| column["name"] == name)
            .cloned()
            .expect(name)
    };
    let windows = TableOf::Windows(Grain::Minute);
    assert_eq!(
        of(windows, "time"),
        json!({"id": 3, "name": "time", "required": true, "type": "timestamptz"})
    );
    assert_eq!(of(TableOf::Events, "time")["id"], 3, "readers are told its bounds");
    let users =
        json!({"type": "list", "element-id": 13, "element": "int", "element-required": true});
    assert_eq!(
        (&of(windows, "users")["type"], &of(windows, "country_code")["required"]),
        (&users, &json!(false))
    );
    let map = json!({
        "type": "map",
        "key-id": 33,
        "key": "string",
        "value-id": 34,
        "value": "string",
        "value-required": false
    });
    assert_eq!(of(windows, "dimensions")["type"], map);
}

#[test]
fn a_table_of_events_gets_columns_for_properties_and_keeps_them() {
    let mut table = Table::new(TableOf::Events, "s3://bucket/default/events".to_owned());
    let mut own = PropertyColumns::default();
    let mut before = table.columns["fields"].as_array().expect("a list").clone();
    for (minute, (name, kind)) in
        [("page", Kind::Text), ("price", Kind::Number), ("is_new", Kind::Boolean)]
            .into_iter()
            .enumerate()
    {
        assert!(own.add(name, kind));
        let next = table
            .next(&[part(0, &[name])], &own, NOW_MS + 60_000 * minute as i64)
            .expect("it changed");
        let (metadata, id) = (next.metadata, table.columns["schema-id"].clone());
        assert_eq!(
            (
                &metadata["current-schema-id"],
                &metadata["schemas"][0]["schema-id"],
                &metadata["snapshots"][minute]["schema-id"]
            ),
            (&id, &id, &id)
        );
        let fields = metadata["schemas"][0]["fields"].as_array().expect("a list").clone();
        assert_eq!(fields[..fields.len() - 1], before, "only the last one is new");
        assert_eq!(metadata["last-column-id"], fields[fields.len() - 1]["id"]);
        before = fields;
    }
    assert_eq!(
        before[19],
        json!({"id": 10_001, "name": "price", "required": false, "type": "double"})
    );
    assert!(own.add("late", Kind::Text));
    let wider = table
        .next(&[part(0, &["is_new"])], &own, NOW_MS + 600_000)
        .expect("one of these files may have it");
    before = wider.metadata["schemas"][0]["fields"].as_array().expect("a list").clone();
    assert_eq!((before.len(), wider.data_files), (22, 1));
    assert!(
        table.next(&[part(0, &["is_new"])], &own, NOW_MS + 660_000).is_none(),
        "nothing changed"
    );
    // Another node may not know the last columns yet.
    let next = table
        .next(&[part(0, &["later"])], &PropertyColumns::default(), NOW_MS + 3_600_000)
        .expect("it changed");
    assert_eq!(next.metadata["schemas"][0]["fields"], json!(before));
}

#[test]
fn no_property_gets_a_column_with_the_name_of_the_partition() {
    let mut table = Table::new(TableOf::Events, String::new());
    let partition = table.partition_fields()[0]["name"].clone();
    let mut own = PropertyColumns::default();
    assert!(own.add(partition.as_str().expect("text"), Kind::Text));
    let next = table.next(&[part(0, &["a"])], &own, NOW_MS).expect("there was none");
    let columns = next.metadata["schemas"][0]["fields"].as_array().expect("a list");
    assert!(columns.iter().all(|column| column["name"] != partition), "{columns:?}");
    assert!(ENTRY.contains(&format!(r#"{{"name":{partition},"#)), "manifests use the same name");
}

#[test]
fn no_property_gets_a_column_with_a_name_that_trino_uses() {
    let mut own = PropertyColumns::default();
    assert!(own.add("$Path", Kind::Text) && own.add("$pathname", Kind::Text));
    let names: Vec<&str> = own.iter().map(|own| own.column.as_str()).collect();
    assert_eq!(names, ["property_$Path", "$pathname"]);
}

#[test]
fn the_list_of_manifests_has_the_first_and_last_month_of_each() {
    let mut part = part(0, &["now", "before 1970"]);
    (part.files[1].from_ms, part.files[1].to_ms) = (-60_000, 0);
    let next = table().next(&[part], &PropertyColumns::default(), NOW_MS).expect("there was none");
    let list = &next.files.last().expect("the list").1;
    // A list of one summary without nulls or NaN, from month -1 to month 672, and its end.
    let right = [2, 2, 0, 2, 0, 2, 8, 0xff, 0xff, 0xff, 0xff, 2, 8, 0xa0, 2, 0, 0, 0];
    let sync_marker_bytes = 16;
    assert!(list[..list.len() - sync_marker_bytes].ends_with(&right), "{list:?}");
    let schema: Value = serde_json::from_str(MANIFEST).expect("JSON");
    let last = schema["fields"].as_array().and_then(|all| all.last()).expect("a field");
    assert_eq!(last["name"], "partitions");
}

#[test]
fn spark_is_told_to_read_row_by_row_to_take_no_bounds_for_values_and_to_delete_nothing() {
    let next = table().next(&[part(0, &["a"])], &PropertyColumns::default(), NOW_MS);
    let properties = &next.expect("there was none").metadata["properties"];
    assert_eq!(properties["read.parquet.vectorization.enabled"], "false");
    assert_eq!(properties["write.metadata.metrics.default"], "none");
    assert_eq!(properties["gc.enabled"], "false");
}
