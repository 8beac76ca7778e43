//! Rows that a deletion or retention has dropped with their damaged file come back from a backup.

use tallymesh_protocol::parcel::Message;
use tallymesh_protocol::time::DAY_MS;

use super::cases::{ON, all, erasure, every, files, hours, view, views};
use super::damage::{is_reported, rows_from, save_anew, with_damaged_file};
use super::fleet::{Deletion, Fleet, settings};
use super::oracle::{Ask, Happened};
use super::rebuild::{broken, restored, swap_in};
use crate::shard::tests::model::BASE_MS;

fn delete(fleet: &mut Fleet, deletion: &Deletion) {
    fleet.delete(deletion);
    fleet.deliver_all();
    fleet.save();
}

fn forget(fleet: &mut Fleet, number: u64, who: &str) {
    delete(fleet, &Deletion { number, ..erasure(who) });
}

/// Empties the only file of rows, and returns what it had.
fn lose_file(fleet: &mut Fleet) -> Vec<u8> {
    fleet.deliver_all();
    fleet.save();
    let (path, copy) = files(fleet, "journeys").remove(0);
    fleet.copy(0, 0).disk.put(&path, b"");
    fleet.copy(0, 0).restart();
    copy
}

#[test]
fn nobody_comes_back_who_was_forgotten_since_and_other_tenants_lose_nobody() {
    let mut fleet = Fleet::new(1, &settings(ON));
    let people = ["user1 device1", "device1", "user2", "user3", "user4"];
    let events = Vec::from_iter((1..).zip(people).map(|(id, who)| view(id, id as i64, who)));
    fleet.send(&events);
    fleet.send(&[Happened { tenant: "acme", ..view(9, 9, "user1") }]);
    let copy = lose_file(&mut fleet);
    forget(&mut fleet, 1, "user1");
    fleet.copy(0, 0).restart();
    let outdated = restored(&broken(&mut fleet, 0)[0], &copy).expect("is the copy");
    forget(&mut fleet, 2, "user2");
    swap_in(&mut fleet, &outdated);
    assert_eq!(rows_from(&fleet, 0), Err(0));

    let placeholder = broken(&mut fleet, 0).remove(0);
    assert!(restored(&placeholder, &copy[1..]).is_none());
    let current = restored(&placeholder, &copy).expect("is the copy");
    // This one is in no snapshot yet.
    fleet.delete(&Deletion { number: 3, ..erasure("user3") });
    fleet.deliver_all();
    swap_in(&mut fleet, &current);
    assert_eq!(hours(&fleet, &all()), ["device1 [2]", "user4 [5]"]);
    assert_eq!(hours(&fleet, &Ask::everything("acme")), ["user1 [9]"]);
    assert!(!is_reported(&fleet));
}

#[test]
fn only_the_lost_block_comes_back_after_retention_has_taken_the_other() {
    for is_expired in [true, false] {
        let (mut fleet, _, copy) = with_damaged_file(true);
        if is_expired {
            fleet.tell(0, Message::Evict { before_ms: BASE_MS - DAY_MS });
            fleet.save();
        } else {
            forget(&mut fleet, 1, "user7");
        }
        let restored = restored(&broken(&mut fleet, 0)[0], &copy).expect("is the copy");
        swap_in(&mut fleet, &restored);
        assert_eq!(rows_from(&fleet, 0), Ok(if is_expired { 25 } else { 45 }));
    }
}

#[test]
fn days_between_lost_blocks_stay_complete_and_each_block_comes_back_once() {
    let mut fleet = Fleet::new(1, &settings(ON));
    for (first, day) in [(100, -9), (200, -5), (300, -1)] {
        fleet.send(&views(first..first + 20, day * 24, "user1"));
    }
    fleet.deliver_all();
    fleet.save();
    let (path, copy) = files(&mut fleet, "journeys").remove(0);
    let start = copy.windows(2).position(|pair| pair == b"}]").expect("has a directory") + 2;
    for at in [start + 1, copy.len() - 1] {
        fleet.copy(0, 0).disk.flip_bit(&path, at as u64, 0).expect("it is there");
    }
    fleet.copy(0, 0).restart();
    forget(&mut fleet, 1, "user7");
    let middle = Ask { from_ms: BASE_MS - 6 * DAY_MS, to_ms: BASE_MS - 4 * DAY_MS, ..all() };
    assert_eq!(fleet.find(&middle).people["user1"].len(), 20);
    for placeholder in broken(&mut fleet, 0) {
        swap_in(&mut fleet, &restored(&placeholder, &copy).expect("is the copy"));
    }
    assert_eq!(rows_from(&fleet, 0), Ok(60));
}

#[test]
fn a_copy_is_of_no_use_once_it_may_have_other_deleted_rows_or_is_given_up() {
    let ends: [fn(&mut Fleet); 4] = [
        |fleet| delete(fleet, &every(2)),
        // The row of the other user goes with the device.
        |fleet| forget(fleet, 2, "device1"),
        |fleet| (3..7).for_each(|n| forget(fleet, n, &format!("user{n}"))),
        |fleet| {
            broken(fleet, 0)[0].give_up();
            save_anew(fleet);
        },
    ];
    for end in ends {
        let mut fleet = Fleet::new(1, &settings(ON));
        fleet.send(&[view(1, 0, "user1 device1"), view(2, 1, "user2")]);
        lose_file(&mut fleet);
        fleet.send(&[view(7, 20, "user2")]);
        forget(&mut fleet, 1, "user0");
        delete(&mut fleet, &every(7));
        let has_origin =
            |fleet: &Fleet| fleet.state(0).row_files().iter().any(|of| of.origin().is_some());
        assert!(has_origin(&fleet), "a deletion of another time does not matter");
        end(&mut fleet);
        assert!(!has_origin(&fleet));
    }
}
