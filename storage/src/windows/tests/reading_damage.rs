//! Blocks that are damaged after they were loaded. No query answers from the damage.

use std::time::Duration;

use super::*;
use crate::files::TRUSTED_FOR_MAX;

const KEYS: u32 = 40;
const VALUE: f64 = 1_234.567_8;
const USER: u64 = 0x0123_4567_89ab_cdef;
const NOW: Option<Duration> = Some(Duration::from_secs(100));

type Answer = Result<Vec<(u32, u32, Accumulator)>, ScanStopped>;

/// The files of a store with one block, which has every column but sketches.
struct Saved {
    manifest: WindowsManifest,
    files: MemoryFiles,
    intact: Vec<u8>,
}

impl Saved {
    fn new() -> Self {
        let mut store = WindowStore::new(settings());
        store.append(T0, Row { value: VALUE, user: USER, ..row(3, T0, 99) });
        for id in 0..9 {
            let key = id as u32 % 3;
            let value = if key == 2 { f64::NAN } else { id as f64 };
            let weight = if key == 1 { 3 * WEIGHT_ONE } else { WEIGHT_ONE };
            let time_ms = T0 + id as i64 % 2 * MINUTE_MS;
            store.append(T0, Row { value, weight, session: mix(id) | 1, ..row(key, time_ms, id) });
        }
        store.tick(T0 + 10 * MINUTE_MS);
        let mut files = MemoryFiles { maps: Maps::Anew, ..MemoryFiles::default() };
        let manifest = save(&mut store, &mut files).manifest;
        assert_eq!((store.stats().windows, &manifest.open), ([7, 0, 0], &None));
        Self { manifest, intact: files.files["blocks-0"].to_vec(), files }
    }

    fn load(&mut self) -> WindowStore {
        self.files.put("blocks-0", &self.intact);
        WindowStore::load(&self.manifest, settings(), &self.files).expect("loads")
    }

    /// Flips a bit of the file, and has the store map it again.
    fn flip(&mut self, store: &mut WindowStore, at: usize) {
        let mut bytes = self.intact.clone();
        bytes[at] ^= 1 << (at % 8);
        self.files.put("blocks-0", &bytes);
        save(store, &mut self.files);
    }

    fn place_of(&self, word: [u8; 8]) -> usize {
        self.intact.windows(8).position(|bytes| bytes == word).expect("it is in the block")
    }
}

fn each_key() -> KeyGroups {
    KeyGroups::dense((0..KEYS).map(|key| key % 2).collect())
}

/// The selection that is answered from totals.
fn whole_metric() -> KeyGroups {
    KeyGroups::classes(KeyClass::Metric, Arc::new(vec![0; KEYS as usize]), Vec::new(), &[(0, 0)])
}

fn answer(store: &WindowStore, groups: KeyGroups, wants: Wants, now: Option<Duration>) -> Answer {
    let view = store.view(&plan(Grain::Minute, T0, T0 + HOUR_MS, HOUR_MS), groups);
    let mut cells = CellMap::for_query(2, 1, 2, wants);
    view.scan(wants, now, &mut cells, &|| false)?;
    let (cells, counts) = view.finish(cells);
    let all = cells.into_iter().chain(counts.cells());
    Ok(all.map(|cell| (cell.group, cell.bucket, cell.values)).collect())
}

fn values() -> Wants {
    Wants { values: true, ..Wants::default() }
}

#[test]
fn whichever_byte_is_damaged_a_query_fails_or_is_right() {
    let none = Wants::default();
    let all_wants = [
        none,
        values(),
        Wants { users: true, ..none },
        Wants { sessions: true, ..none },
        Wants { last: true, ..none },
        Wants { quantiles: true, ..none },
    ];
    let mut saved = Saved::new();
    for (wants, groups) in
        all_wants.into_iter().flat_map(|w| [(w, each_key as fn() -> _), (w, whole_metric)])
    {
        let right = answer(&saved.load(), groups(), wants, NOW);
        for at in 0..saved.intact.len() {
            let mut store = saved.load();
            saved.flip(&mut store, at);
            let found = answer(&store, groups(), wants, NOW);
            assert!(found == right || found == Err(ScanStopped::Damaged), "{wants:?}, byte {at}");
        }
    }
}

#[test]
fn a_query_verifies_only_the_columns_that_it_reads() {
    let mut saved = Saved::new();
    let mut store = saved.load();
    saved.flip(&mut store, saved.place_of(USER.to_le_bytes()));
    assert!(answer(&store, each_key(), values(), NOW).is_ok());
    assert!(store.sources().check_known_damage().is_ok());

    let found_before = damaged_blocks_found();
    assert_eq!(answer(&store, each_key(), Wants::ALL, NOW), Err(ScanStopped::Damaged));
    assert!(damaged_blocks_found() > found_before);
    assert!(store.sources().check_known_damage().is_err_and(|error| error.is_damage()));
    assert_eq!(answer(&store, each_key(), values(), NOW), Err(ScanStopped::Damaged));
}

/// A store whose value was damaged just after a query had verified it.
fn damaged_while_trusted() -> WindowStore {
    let mut saved = Saved::new();
    let mut store = saved.load();
    assert!(answer(&store, each_key(), values(), NOW).is_ok());
    saved.flip(&mut store, saved.place_of(VALUE.to_le_bytes()));
    assert!(answer(&store, each_key(), values(), NOW).is_ok(), "it is not verified again yet");
    store
}

#[test]
fn trust_in_a_block_ends() {
    let later = NOW.map(|now| now + TRUSTED_FOR_MAX);
    let found = answer(&damaged_while_trusted(), each_key(), values(), later);
    assert_eq!(found, Err(ScanStopped::Damaged));

    let plan = plan(Grain::Minute, T0, T0 + HOUR_MS, MINUTE_MS);
    let exported = damaged_while_trusted().view(&plan, each_key());
    assert!(later.is_some_and(|later| exported.verify(values(), later).is_err()));
}

#[test]
fn totals_are_not_made_of_a_block_that_is_only_trusted() {
    let totals = answer(&damaged_while_trusted(), whole_metric(), values(), NOW);
    assert_eq!(totals, Err(ScanStopped::Damaged));
}

#[test]
fn a_query_of_cached_totals_verifies_the_directory_and_nothing_else() {
    let (mut saved, later) = (Saved::new(), NOW.map(|now| now + TRUSTED_FOR_MAX));
    // The start times come first, after the headers of the file and the block.
    for (at, is_read) in [(32, true), (saved.place_of(VALUE.to_le_bytes()), false)] {
        let mut store = saved.load();
        let right = answer(&store, whole_metric(), values(), NOW);
        saved.flip(&mut store, at);
        let expected = if is_read { Err(ScanStopped::Damaged) } else { right };
        assert_eq!(answer(&store, whole_metric(), values(), later), expected);
    }
}

#[test]
fn no_key_counts_as_unused_because_of_damage() {
    let mut saved = Saved::new();
    let mut store = saved.load();
    assert_eq!(store.key_use().keys().expect("intact"), [true; 4]);
    // The keys of the first minute end with 2 and 3.
    saved.flip(&mut store, saved.place_of([2, 0, 0, 0, 3, 0, 0, 0]) + 4);
    assert!(store.key_use().keys().is_err());
}

/// A store with one large block, whose file has been truncated.
#[cfg(target_os = "linux")]
fn unreadable() -> (WindowStore, tempfile::TempDir) {
    use crate::disk::{Disk, RealDisk};
    use crate::files::ShardFiles;

    let mut store = WindowStore::new(settings());
    (0..30_000).for_each(|key| store.append(T0, row(key, T0, key.into())));
    store.tick(T0 + 10 * MINUTE_MS);
    let dir = tempfile::tempdir().expect("a directory");
    let mut files = ShardFiles::open(Arc::new(RealDisk), dir.path()).expect("opens");
    let saved = store.save_plan().write(&mut files).expect("writes");
    store.mark_saved(&saved);
    RealDisk.truncate(&dir.path().join(&saved.manifest.files[0].name), 0).expect("truncates");
    (store, dir)
}

#[cfg(target_os = "linux")]
#[test]
fn no_reader_of_a_block_that_the_disk_cannot_read_kills_the_process() {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    fn block(store: &WindowStore) -> &Block {
        &store.levels[0][&T0].blocks[0].block
    }
    let readers: [fn(&WindowStore); 4] = [
        |store| drop(make::merge(&[block(store)], Grain::Hour, T0)),
        |store| drop(rewrite::without(block(store), &|_, _| true, &mut |_| ())),
        |store| assert!(rewrite::has_any(block(store), &|_, _| true)),
        |store| assert!(store.save_plan().events_of(Grain::Minute, &mut |_| true) > 0),
    ];
    for read in readers {
        let (store, _dir) = unreadable();
        assert!(catch_unwind(AssertUnwindSafe(|| read(&store))).is_err());
        let sources = store.sources();
        assert!(sources.check_known_damage().is_err() && !sources.has_changed());
        store.save_plan().checksum();
    }
}

#[cfg(target_os = "linux")]
#[test]
fn retention_passes_over_days_that_the_disk_cannot_read() {
    let (mut store, _dir) = unreadable();
    let mut partition = store.levels[0].remove(&T0).expect("a partition");
    (partition.last_write_ms, store.log_time_ms) = (T0 + 1_000 * DAY_MS, T0 + 1_001 * DAY_MS);
    store.levels[Grain::Day as usize].insert(T0, partition);
    let keys = Vec::from_iter(store.late_days(i64::MAX).map(|(_, keys)| keys.count()));
    assert!(keys == [0] && store.sources().check_known_damage().is_err(), "{keys:?}");
}
