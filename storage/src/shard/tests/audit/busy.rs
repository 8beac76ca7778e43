//! Tests audits of a replica that writes snapshots meanwhile.

use std::cell::{Cell, RefCell};

use tallymesh_protocol::shard_settings::JourneySettings;

use super::*;

/// A replica with raw events and journey rows. Its snapshot ends with entry 2, its log with 3.
struct Busy {
    disk: SimDisk,
    files: ShardFiles,
    state: RefCell<ShardState>,
    log: RefCell<Vec<(u64, Bytes)>>,
}

impl Busy {
    fn new() -> Self {
        let (disk, files) = simulated();
        let busy =
            Self { disk, files, state: ShardState::new(OPTIONS).into(), log: RefCell::default() };
        let settings = ShardSettings {
            definitions_version: 1,
            retention_raw_ms: Some(DAY_MS as u64),
            journeys: Some(JourneySettings { kept_ms: None, generation: 0 }),
            ..initial_settings()
        };
        let batch = |ids| encode_batches(BASE_MS, &[encode(&events_of(ids), 1)]);
        busy.apply(encode_configure(BASE_MS, &settings));
        busy.apply(batch(0..20));
        busy.save();
        busy.apply(batch(20..30));
        busy
    }

    fn apply(&self, command: Bytes) {
        let mut state = self.state.borrow_mut();
        let index = state.applied_index() + 1;
        state.apply(index, &command).expect("applies");
        self.log.borrow_mut().push((index, command));
    }

    /// Writes a snapshot, and purges the log.
    fn save(&self) {
        store(&mut self.state.borrow_mut(), &self.files, &Step::Save);
        self.log.borrow_mut().clear();
    }

    fn names(&self) -> Vec<String> {
        self.disk.list(self.files.dir()).expect("lists")
    }

    fn name_of(&self, kind: &str) -> String {
        self.names().into_iter().find(|name| name.starts_with(kind)).expect("such a file")
    }

    /// Damages a file, or repairs it if it was damaged like this.
    fn flip(&self, name: &str) {
        self.disk.flip_bit(&self.files.dir().join(name), 2, 3).expect("it is there");
    }

    /// Runs an audit. `meanwhile` is called each time that a page of the log has been read.
    fn audit(&self, meanwhile: &dyn Fn()) -> Result<CopyAudit, Unknown> {
        let log = |range| {
            let page = pages(&self.log.borrow())(range);
            meanwhile();
            page
        };
        let copy = ShardCopy {
            files: &self.files,
            options: OPTIONS,
            memory: &|| Some(self.state.borrow().in_memory()),
            log: &log,
            history: &|_| None,
        };
        audit(&copy, &PERIOD, &|| false)
    }
}

#[test]
fn the_log_is_read_before_the_files() {
    let copy = Busy::new();
    // These are intact only once the log has been read.
    let names = ["dedup", "events", "kinds"].map(|kind| copy.name_of(kind));
    let flip = || names.iter().for_each(|name| copy.flip(name));
    flip();
    assert_eq!(copy.audit(&flip).expect("it ends").differences.told, []);
}

#[test]
fn a_snapshot_during_an_audit_is_no_fault_and_what_it_deleted_is_not_counted_as_read() {
    let copy = Busy::new();
    let (names, raw) = (copy.names(), copy.name_of("events"));
    let quiet = copy.audit(&|| ()).expect("it ends");
    assert_eq!(quiet.layers[2].items, names.len() as u64 - 1, "all but the raw events: {names:?}");

    let found = copy.audit(&|| {
        copy.apply(encode_tick(BASE_MS + 3 * DAY_MS));
        copy.save();
    });
    let found = found.expect("it ends");
    assert_eq!(found.differences.told, []);
    assert_eq!(events(&found), events(&quiet), "the first snapshot and its log were compared");
    let now = copy.names();
    assert!(!now.contains(&raw), "the raw events have expired, and nothing holds their file");
    let left = names.iter().filter(|name| now.contains(name)).count() as u64;
    assert!(found.layers[2].items == left && left < quiet.layers[2].items, "{found:?}");
}

#[test]
fn a_damaged_or_lost_file_is_found_although_snapshots_are_written() {
    let kinds = [("events", Layer::Warm), ("kinds", Layer::Snapshot)];
    let cases = kinds.into_iter().flat_map(|of| [(of, false), (of, true)]);
    for ((kind, layer), is_lost) in cases.chain([(("keys", Layer::Snapshot), false)]) {
        let copy = Busy::new();
        // Only ticks follow this snapshot, so that later ones keep its files.
        copy.save();
        let tick = || copy.apply(encode_tick(BASE_MS));
        tick();
        let name = copy.name_of(kind);
        if is_lost {
            copy.disk.remove(&copy.files.dir().join(&name)).expect("removes");
        } else {
            copy.flip(&name);
        }
        let found = copy.audit(&|| {
            tick();
            copy.save();
            tick();
        });
        let told = found.expect("it ends").differences.told;
        assert!(
            told.len() == 1 && told[0].layer == layer && told[0].what.contains(&name),
            "{name}: {told:?}"
        );
    }
}

#[test]
fn an_audit_starts_over_if_the_log_was_purged_before_it_was_read() {
    let copy = Busy::new();
    // The log now has two pages.
    (0..3).for_each(|_| copy.apply(encode_tick(BASE_MS)));
    let found = copy.audit(&|| copy.save()).expect("it ends");
    assert_eq!(found.differences.told, []);
    assert_eq!(events(&found)[2], (Layer::Snapshot, Some(30), None));
}

#[test]
fn a_snapshot_that_is_being_installed_is_no_fault() {
    let copy = Busy::new();
    let behind = Cell::new(Some(copy.state.borrow().in_memory()));
    copy.apply(encode_batches(BASE_MS, &[encode(&events_of(30..40), 1)]));
    copy.save();
    let installing = ShardCopy {
        files: &copy.files,
        options: OPTIONS,
        memory: &|| behind.take().or_else(|| Some(copy.state.borrow().in_memory())),
        log: &pages(&[]),
        history: &|_| None,
    };
    assert_eq!(audit(&installing, &PERIOD, &|| false).expect("it ends").differences.told, []);
}
