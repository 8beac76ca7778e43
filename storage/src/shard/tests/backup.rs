//! A shard that is restored into another cluster behaves as it would have in its original cluster.

use std::collections::BTreeMap;

use tallymesh_protocol::command::encode_history;
use tallymesh_protocol::history::{HistoryEntry, HistoryFile, Move};
use tallymesh_protocol::retention::{OwnRetention, OwnTimes, Times};
use tallymesh_protocol::shard_settings::JourneySettings;

use super::*;
use crate::files::{FileRef, ImmutableFiles};
use crate::shard::backup::{Destination, Lists, SnapshotContents, rewrite_manifest};

/// Copies a snapshot to an empty directory, as a restore does.
fn bring(
    from: &ShardFiles,
    to: &ShardFiles,
    manifest: &[u8],
    laid: &[(&FileRef, &[u8])],
) -> ShardState {
    let named = ShardState::files_of(to, manifest).expect("decodes");
    for file in to.expect(named).expect("looks") {
        let given = laid
            .iter()
            .find(|(known, _)| **known == file)
            .map(|(_, bytes)| bytes::Bytes::copy_from_slice(bytes));
        let bytes = given.unwrap_or_else(|| from.read(&file).expect("is held"));
        let mut arriving = to.arrive(file).expect("begins");
        arriving.append(&bytes).expect("writes");
        arriving.finish().expect("is whole");
    }
    ShardState::install(to, manifest, OPTIONS).expect("installs").0
}

#[test]
fn events_in_a_restored_backup_count_once_within_the_horizon() {
    let day_ms = DAY_MS as u64;
    let (_, files) = simulated();
    let mut state = ShardState::new(OPTIONS);
    state.apply(1, &encode_configure(BASE_MS, &initial_settings())).expect("applies");
    let batch = |log_time_ms: i64| {
        encode_batches(log_time_ms, &[encode(&(0..50).map(event).collect::<Vec<_>>(), 0)])
    };
    state.apply(2, &batch(BASE_MS)).expect("applies");
    state.save_plan().write(&files, b"theirs").expect("saves");
    let held = files.hold().expect("reads").expect("was saved");
    let contents = SnapshotContents::of(held.manifest(), &Lists::new()).expect("decodes");
    assert_eq!((contents.applied_index, contents.events, contents.log_time_ms), (2, 50, BASE_MS));
    // Ten days later, once with a dedup horizon of one day and once with a longer one.
    for (horizon_ms, counted) in [(day_ms, 100), (11 * day_ms, 50)] {
        let (_, elsewhere) = simulated();
        let to = Destination {
            files: &elsewhere,
            log_meta: b"ours",
            beside: &BTreeMap::new(),
            dedup_horizon_ms: horizon_ms,
            retention: None,
        };
        let manifest = rewrite_manifest(held.manifest(), &Lists::new(), &to).expect("rewrites");
        assert_eq!(ShardState::log_meta_of(&elsewhere, &manifest).expect("decodes"), b"ours");
        let mut there = bring(&files, &elsewhere, &manifest, &[]);
        assert_eq!(there.counters(), state.counters());
        there.apply(3, &encode_tick(BASE_MS + 10 * DAY_MS)).expect("applies");
        there.apply(4, &batch(BASE_MS + 10 * DAY_MS + 1)).expect("applies");
        assert_eq!(there.counters().events, counted, "a horizon of {horizon_ms} ms");
    }
}

#[test]
fn without_an_object_store_history_files_are_restored_beside_the_shard() {
    let (_, files) = simulated();
    let mut state = ShardState::new(OPTIONS);
    let content = b"windows".to_vec();
    let file = HistoryFile {
        tenant: "default".to_owned(),
        grain: Grain::Day,
        from_ms: BASE_MS,
        to_ms: BASE_MS + DAY_MS,
        name: "default/1d/0-1.parquet".to_owned(),
        bytes: content.len() as u64,
        sha256: "ab".repeat(32),
        windows: 1,
        events: 7,
        merges: 0,
        arrived_ms: None,
    };
    let moves = [
        Move::Merge { names: Vec::new(), file: file.clone() },
        Move::Store { name: file.name.clone(), class: Some("COLD".to_owned()) },
    ];
    for (number, what) in (0..).zip(moves) {
        let contents: &[Vec<u8>] = if number == 0 { std::slice::from_ref(&content) } else { &[] };
        state
            .apply(number + 1, &encode_history(BASE_MS, &HistoryEntry { number, what }, contents))
            .expect("applies");
    }
    let saved = state.save_plan().write(&files, b"").expect("saves");
    let contents = SnapshotContents::of(saved.manifest(), &Lists::new()).expect("decodes");
    assert_eq!(contents.stored, std::slice::from_ref(&file));
    let laid = FileRef {
        name: "rollups-00000000000000ab".to_owned(),
        bytes: file.bytes,
        crc32: crc32fast::hash(&content),
    };
    for beside in [BTreeMap::new(), BTreeMap::from([(file.name.clone(), laid.clone())])] {
        let (_, elsewhere) = simulated();
        let to = Destination {
            files: &elsewhere,
            log_meta: b"",
            beside: &beside,
            dedup_horizon_ms: 1,
            retention: None,
        };
        let manifest = rewrite_manifest(saved.manifest(), &Lists::new(), &to).expect("rewrites");
        let there = bring(&files, &elsewhere, &manifest, &[(&laid, &content[..])]);
        let kept = there.kept_files().next().expect("is there");
        assert_eq!((&kept.file, kept.class(), kept.is_stored()), (&file, None, beside.is_empty()));
        assert_eq!(
            kept.content().map(|bytes| bytes.to_vec()),
            (!beside.is_empty()).then(|| content.clone())
        );
    }
}

#[test]
fn a_longer_retention_applies_from_the_time_of_the_backup() {
    let kept_for = |days: u64| {
        let kept_ms = Some(days * DAY_MS as u64);
        let settings = ShardSettings {
            definitions_version: 1,
            retention_minute_ms: kept_ms,
            retention_raw_ms: kept_ms,
            journeys: Some(JourneySettings { kept_ms, generation: 0 }),
            ..initial_settings()
        };
        let short = OwnTimes { raw: kept_ms.map(|ms| ms / 4), ..OwnTimes::default() };
        let (others, metrics) = (Times::of(&settings), [("event1".to_owned(), short)].into());
        (settings, OwnRetention { others, metrics, ..OwnRetention::default() })
    };
    let ((_, files), (_, elsewhere)) = (simulated(), simulated());
    let (mut state, (settings, own)) = (ShardState::new(OPTIONS), kept_for(4));
    state.apply(1, &encode_configure(BASE_MS, &settings)).expect("applies");
    let entry = state.keeping_raw(&own).expect("is new");
    state.apply(2, &encode_history(BASE_MS, &entry, &[""; 0])).expect("applies");
    for (index, time_ms) in [(3, BASE_MS), (4, BASE_MS + 2 * DAY_MS)] {
        let events =
            [0, 1].map(|name: u8| Event { name, time_ms, ..event(2 * index + u64::from(name)) });
        state.apply(index, &encode_batches(time_ms, &[encode(&events, 1)])).expect("applies");
    }
    state.save_plan().write(&files, b"").expect("saves");
    let held = files.hold().expect("reads").expect("was saved");

    let (settings, own) = kept_for(400);
    let to = Destination {
        files: &elsewhere,
        log_meta: b"",
        beside: &BTreeMap::new(),
        dedup_horizon_ms: settings.dedup_horizon_ms,
        retention: Some((&settings, &own)),
    };
    let manifest = rewrite_manifest(held.manifest(), &Lists::new(), &to).expect("rewrites");
    let mut there = bring(&files, &elsewhere, &manifest, &[]);
    there.apply(5, &encode_tick(BASE_MS + 20 * DAY_MS)).expect("applies");
    assert_eq!(there.settings, settings);
    assert_eq!(there.whole_since.minute_ms, Some(BASE_MS - 2 * DAY_MS));
    assert_eq!(model::raw_events(&there).len(), 3, "one had expired before the backup");
}
