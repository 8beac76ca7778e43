//! Each file of a snapshot fails to open in turn. That may fail the operation, but no intact file
//! must be taken for a damaged one. The shard has windows, raw events and journey rows.

use super::cases::{ON, view};
use super::fleet::{Fleet, query, settings};
use super::oracle::Ask;
use crate::shard::ShardState;
use crate::shard::audit::{ShardCopy, audit};
use crate::shard::tests::OPTIONS;
use crate::{Obstacle, StorageError};

/// A shard with one snapshot, and more events after it.
fn shard() -> Fleet {
    let mut fleet = Fleet::new(1, &settings(ON));
    for ids in [0..5, 5..9] {
        fleet.copy(0, 0).save();
        fleet.send(&Vec::from_iter(ids.map(|id| view(id, -30, "user1"))));
        fleet.deliver_all();
    }
    fleet
}

fn assert_intact(state: &ShardState, nth: u64) {
    assert_eq!(state.counters().events, 9, "open {nth}");
    assert_eq!(state.saved_raw().verify().numbers, [], "open {nth}");
    let rows = state.pin_journeys("default").expect("rows are stored");
    assert!(rows.find(&query(&Ask::everything("default"))).is_ok(), "open {nth}");
}

fn assert_obstacle(error: &StorageError) {
    assert_eq!(error.obstacle(), Some(Obstacle::Descriptors), "{error}");
}

/// Calls `attempt` with 0, 1, 2, ... until it says that there is no such open.
fn for_each_open(attempt: impl FnMut(u64) -> Option<()>) {
    let opens = (0..).map_while(attempt).count();
    assert!(opens > 8, "only {opens} files were opened");
}

#[test]
fn a_snapshot_can_be_repeated_whichever_file_did_not_open() {
    let mut reopened = 0;
    for_each_open(|nth| {
        let mut fleet = shard();
        let copy = fleet.copy(0, 0);
        match copy.disk.with_failed_open(nth, || copy.state.save_plan().write(&copy.files, b""))? {
            Ok(saved) => drop(copy.state.mark_saved(&saved)),
            Err(error) => assert_obstacle(&error),
        }
        if copy.files.is_poisoned() {
            reopened += 1;
            copy.restart();
        }
        copy.save();
        assert_intact(&copy.state, nth);
        copy.restart();
        assert_intact(&copy.state, nth);
        Some(())
    });
    assert_eq!(reopened, 1, "only if the directory does not open after the rename");
}

#[test]
fn a_shard_is_never_loaded_without_a_file_that_did_not_open() {
    let mut fleet = shard();
    let copy = fleet.copy(0, 0);
    copy.save();
    for_each_open(|nth| {
        match copy.disk.with_failed_open(nth, || ShardState::open(&copy.files, OPTIONS))? {
            Ok(opened) => assert_intact(&opened.expect("there is a snapshot").0, nth),
            Err(error) => assert_obstacle(&error),
        }
        Some(())
    });
}

#[test]
fn an_audit_reports_no_damage_of_a_file_that_did_not_open() {
    let mut fleet = shard();
    let copy = fleet.copy(0, 0);
    copy.save();
    let audited = ShardCopy {
        files: &copy.files,
        options: OPTIONS,
        memory: &|| Some(copy.state.in_memory()),
        log: &|_| Ok(Vec::new()),
        history: &|_| None,
    };
    for_each_open(|nth| {
        if let Ok(found) =
            copy.disk.with_failed_open(nth, || audit(&audited, &(0..0), &|| false))?
        {
            assert_eq!(found.differences.told, [], "open {nth}");
        }
        Some(())
    });
}
