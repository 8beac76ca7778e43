//! Files of rows that are damaged, and what deletions and repairs make of them.

use std::path::PathBuf;

use tallymesh_protocol::parcel::Message;
use tallymesh_protocol::query::journeys::{StoredAnswers, WantedLinks};
use tallymesh_protocol::time::DAY_MS;

use super::cases::{ON, all, erasure, every, files, hours, stored, view, views};
use super::fleet::{Deletion, Fleet, query, read, settings};
use super::oracle::{Ask, Happened};
use crate::journeys::RowsDamaged;
use crate::shard::tests::model::BASE_MS;

/// The number of rows that the first replica has from a time on. An error if it lacks some.
pub fn rows_from(fleet: &Fleet, from_ms: i64) -> Result<usize, usize> {
    let ask = Ask { from_ms, ..all() };
    let pinned = fleet.state(0).pin_journeys("default").expect("all rows are made");
    let count = |rows, is_cut| {
        let found = read(StoredAnswers(vec![Ok(rows)]), &ask);
        assert_eq!(found.is_cut, is_cut);
        found.people.values().map(Vec::len).sum()
    };
    let found = pinned.find(&query(&ask));
    found.map(|rows| count(rows, false)).map_err(|RowsDamaged(rest)| count(*rest, true))
}

#[test]
fn damaged_rows_are_missing_only_from_the_queries_that_need_them() {
    // Damage in the directory of the file, and in its block.
    for is_in_block in [false, true] {
        let mut fleet = Fleet::new(1, &settings(ON));
        fleet.send(&views(0..20, -1, "user1"));
        fleet.deliver_all();
        fleet.save();
        let (path, bytes) = files(&mut fleet, "journeys").remove(0);
        let at = if is_in_block { bytes.len() as u64 - 12 } else { 20 };
        fleet.copy(0, 0).disk.flip_bit(&path, at, 0).expect("it is there");
        fleet.copy(0, 0).restart();
        fleet.send(&[view(21, -1, "user1"), view(22, 1, "user1")]);
        fleet.deliver_all();
        fleet.tell(0, Message::Compact);
        fleet.save();
        assert_eq!([0, BASE_MS].map(|from_ms| rows_from(&fleet, from_ms)), [Err(2), Ok(1)]);
        fleet.tell(0, Message::Evict { before_ms: BASE_MS });
        fleet.save();
        assert_eq!(hours(&fleet, &all()), ["user1 [1]"]);
        assert!(!fleet.copy(0, 0).disk.files().contains_key(&path));
    }
}

/// A shard that has restarted with a flipped bit in its only file. That has two blocks, of which
/// the last byte belongs to the later one. Also returns the file as it was.
pub fn with_damaged_file(is_in_block: bool) -> (Fleet, PathBuf, Vec<u8>) {
    let mut fleet = Fleet::new(1, &settings(ON));
    fleet.send(&views(1..21, -30, "user1"));
    fleet.send(&views(21..46, -1, "user2"));
    fleet.deliver_all();
    fleet.save();
    let (path, bytes) = files(&mut fleet, "journeys").remove(0);
    let at = if is_in_block { bytes.len() as u64 - 1 } else { 0 };
    fleet.copy(0, 0).disk.flip_bit(&path, at, 0).expect("it is there");
    fleet.copy(0, 0).restart();
    (fleet, path, bytes)
}

pub fn is_reported(fleet: &Fleet) -> bool {
    fleet.state(0).stats().journeys.is_some_and(|stats| stats.damaged.is_some())
}

pub fn save_anew(fleet: &mut Fleet) {
    fleet.tell(0, Message::Compact);
    fleet.save();
}

#[test]
fn an_erasure_deletes_a_damaged_file_and_keeps_the_blocks_that_can_be_read() {
    for (is_in_block, left) in [(true, 20), (false, 0)] {
        let (mut fleet, path, _) = with_damaged_file(is_in_block);
        fleet.delete(&erasure("user2"));
        fleet.deliver_all();
        fleet.save();
        assert!(!fleet.copy(0, 0).disk.files().contains_key(&path));
        let rewritten = files(&mut fleet, "journeys");
        fleet.copy(0, 0).restart();
        fleet.delete(&Deletion { number: 2_000, ..erasure("user3") });
        fleet.deliver_all();
        save_anew(&mut fleet);
        assert_eq!(files(&mut fleet, "journeys"), rewritten);
        assert_eq!((rows_from(&fleet, 0), is_reported(&fleet)), (Err(left), true));
        assert!(fleet.state(0).row_files().iter().any(|file| file.is_lost()));
    }
}

#[test]
fn a_deletion_of_another_time_leaves_a_damaged_file_to_be_put_back() {
    for is_in_block in [true, false] {
        let (mut fleet, _, intact) = with_damaged_file(is_in_block);
        let (file, dir) = (fleet.state(0).row_files().remove(0), fleet.copy(0, 0).files.clone());
        assert!(file.is_broken(&dir).expect("reads") && file.copy_here(&dir).is_none());
        fleet.send(&[view(50, 20, "user1")]);
        fleet.delete(&every(50));
        fleet.deliver_all();
        save_anew(&mut fleet);
        assert!(dir.is_damaged(file.file()).expect("reads"));
        assert!(is_reported(&fleet) && file.put_back(&dir, &intact).expect("writes"));
        save_anew(&mut fleet);
        assert_eq!((rows_from(&fleet, 0), is_reported(&fleet)), (Ok(45), false));
        assert_eq!(dir.damaged(), []);
    }
}

#[test]
fn damaged_rows_leave_links_in_doubt_only_if_they_lie_outside_the_range() {
    let pinned = with_damaged_file(false).0.state(0).pin_journeys("default").expect("all are made");
    let is_whole = |from_ms| {
        let wanted = WantedLinks::around(&[1].into(), &query(&Ask { from_ms, ..all() }));
        pinned.find(&wanted.query("default", 90 * DAY_MS)).is_ok()
    };
    assert_eq!([0, BASE_MS].map(is_whole), [true, false]);
}

#[test]
fn rows_that_are_given_up_stay_missing_but_are_no_longer_reported() {
    let (mut fleet, path, _) = with_damaged_file(true);
    let (file, dir) = (fleet.state(0).row_files().remove(0), fleet.copy(0, 0).files.clone());
    let for_a_peer = dir.hold().expect("reads");
    assert!(dir.is_damaged(file.file()).expect("reads"));
    file.give_up();
    save_anew(&mut fleet);
    assert_eq!(dir.damaged(), []);
    drop(for_a_peer);
    fleet.copy(0, 0).restart();
    assert!(!fleet.copy(0, 0).disk.files().contains_key(&path));
    assert_eq!([0, BASE_MS].map(|from_ms| rows_from(&fleet, from_ms)), [Err(20), Ok(0)]);
    let all = fleet.state(0).row_files();
    assert!(!is_reported(&fleet) && all.iter().all(|file| !file.is_broken(&dir).expect("reads")));
}

#[test]
fn a_file_that_can_be_read_again_catches_up_with_erasures_and_retention() {
    for is_erased in [true, false] {
        let mut fleet = Fleet::new(1, &settings(ON));
        fleet.send(&[view(1, 0, "user1"), Happened { name: "beat", ..view(2, 0, "user2") }]);
        fleet.deliver_all();
        fleet.save();
        let (path, bytes) = files(&mut fleet, "journeys").remove(0);
        fleet.copy(0, 0).disk.put(&path, b"");
        fleet.copy(0, 0).restart();
        if is_erased {
            fleet.delete(&erasure("user2"));
            fleet.deliver_all();
        } else {
            fleet.keep_short(0, "beat", DAY_MS);
            fleet.wait(2 * DAY_MS);
            fleet.save();
        }
        fleet.copy(0, 0).disk.put(&path, &bytes);
        fleet.tell(0, Message::Compact);
        fleet.save();
        assert_eq!(stored(&fleet), 1, "erased: {is_erased}");
    }
}
