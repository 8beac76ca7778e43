//! Situations that the simulation does not reach, or only rarely.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use tallymesh_protocol::command::encode_history;
use tallymesh_protocol::event::Event;
use tallymesh_protocol::parcel::{Envelope, Message};
use tallymesh_protocol::retention::FOREVER;
use tallymesh_protocol::shard_settings::{JourneySettings, ShardSettings};
use tallymesh_protocol::time::{DAY_MS, HOUR_MS};

use super::fleet::{Deletion, Fleet, keys, number_of, query, settings};
use super::oracle::{Ask, Happened};
use crate::journeys::numbers_in;
use crate::raw::{Looked, OpenRaw, RawEvent};
use crate::shard::tests::model::BASE_MS;
use crate::windows::ScanStopped;

pub const ON: Option<JourneySettings> = Some(JourneySettings { kept_ms: None, generation: 0 });

/// A view at some hour after the start, by a user, a device, or both.
pub fn view(id: u64, hour: i64, who: &str) -> Happened {
    let of = |kind| who.split(' ').find(|id| id.starts_with(kind)).map(str::to_owned);
    Happened {
        id,
        tenant: "default",
        name: "view",
        user: of("user"),
        device: of("device"),
        time_ms: BASE_MS + hour * HOUR_MS,
        ..Happened::default()
    }
}

pub fn views(ids: Range<u64>, hour: i64, who: &str) -> Vec<Happened> {
    ids.map(|id| view(id, hour, who)).collect()
}

/// Deletes the events whose id is a multiple of `every`.
pub fn every(every: u64) -> Deletion {
    Deletion { number: every, tenant: "default", erased: None, every }
}

pub fn erasure(id: &str) -> Deletion {
    Deletion { erased: Some(id.to_owned()), ..every(1_000) }
}

pub fn all() -> Ask {
    Ask::everything("default")
}

/// Says at which hours each person did something.
pub fn hours(fleet: &Fleet, ask: &Ask) -> Vec<String> {
    let found = fleet.find(ask);
    assert!(!found.is_cut);
    let told = found.people.iter().map(|(person, seen)| {
        let hours: Vec<i64> = seen.iter().map(|seen| (seen.0 - BASE_MS) / HOUR_MS).collect();
        format!("{person} {hours:?}")
    });
    told.collect()
}

fn count(fleet: &Fleet, ask: &Ask) -> usize {
    fleet.find(ask).people.values().map(Vec::len).sum()
}

/// The files of a kind on the disk of the first replica of shard 0.
pub fn files(fleet: &mut Fleet, kind: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let all = fleet.copy(0, 0).disk.files().into_iter();
    all.filter(|(path, _)| path.to_string_lossy().contains(kind)).collect()
}

pub fn stored(fleet: &Fleet) -> u64 {
    fleet.state(0).stats().journeys.expect("rows are stored").rows
}

#[test]
fn a_shard_that_lost_a_piece_says_so() {
    let mut fleet = Fleet::new(1, &settings(ON));
    fleet.send(&[view(1, 0, "user1")]);
    fleet.tell(0, Message::Seal);
    let (_, sealed) = fleet.state(0).sealed_parcels(1).expect("rows are stored");
    fleet.tell(0, Message::Delivered { id: sealed[0].id });
    assert!(fleet.find(&all()).is_cut, "its sender no longer has it");
    fleet.wait(HOUR_MS);
    fleet.send(&[view(2, 1, "user1")]);
    fleet.deliver_all();
    fleet.wait(DAY_MS);
    fleet.send(&[view(3, 25, "user1")]);
    fleet.deliver_all();
    fleet.save();
    fleet.copy(0, 0).restart();
    assert!(fleet.find(&all()).is_cut, "the next piece shows the gap");
    assert_eq!(hours(&fleet, &Ask { from_ms: BASE_MS + DAY_MS, ..all() }), ["user1 [25]"]);
}

#[test]
fn rows_that_a_recovered_shard_sends_again_are_doubtful() {
    let mut fleet = Fleet::new(2, &settings(ON));
    let events: Vec<_> = (0..8).map(|n| view(n, 0, &format!("user{n}"))).collect();
    fleet.send(&events);
    let has_rows = |at: &usize| fleet.state(*at).stats().counters.events > 0;
    let source = (0..2).find(has_rows).expect("one has counted them");
    (0..2).for_each(|at| fleet.copy(source, at).save());
    fleet.deliver_all();
    (0..2).for_each(|at| fleet.copy(source, at).fall_back());
    assert_eq!(hours(&fleet, &all()).len(), 8);
    assert_eq!(count(&fleet, &all()), 8);
    fleet.wait(1_000);
    fleet.deliver_all();
    assert!(fleet.find(&all()).is_cut);
}

#[test]
fn a_held_shard_refuses_pieces_and_queries_find_their_rows_meanwhile() {
    let mut fleet = Fleet::new(1, &settings(ON));
    fleet.send(&[view(1, 0, "user1")]);
    fleet.tell(0, Message::Seal);
    fleet.tell(0, Message::Hold { for_ms: 5_000 });
    let (_, sealed) = fleet.state(0).sealed_parcels(1).expect("rows are stored");
    let piece = fleet.pieces(0, 0, &sealed[0]).remove(0);
    for (after_ms, is_taken) in [(4_999, false), (1, true), (0, true)] {
        fleet.wait(after_ms);
        assert_eq!((fleet.hand(0, &piece), count(&fleet, &all())), (is_taken, 1));
    }
}

#[test]
fn events_that_find_the_outbox_full_get_their_rows_later() {
    let mut fleet = Fleet::new(1, &settings(ON));
    for round in 0..4 {
        fleet.send(&views(round * 500..(round + 1) * 500, 0, "user1"));
        fleet.tell(0, Message::Seal);
    }
    let stats = fleet.state(0).stats().journeys.expect("rows are stored");
    assert_eq!((stats.waiting_rows, stats.unfilled), (1_000, 1_000));
    assert!(fleet.find_in(0, &all()).is_none(), "raw events answer meanwhile");
    fleet.deliver_all();
    fleet.send(&views(1_990..2_010, 0, "user1"));
    fleet.backfill_all();
    assert_eq!(count(&fleet, &all()), 2_010);
}

#[test]
fn events_that_have_neither_a_row_nor_a_raw_event_are_doubtful() {
    let mut fleet = Fleet::new(1, &ShardSettings { retention_raw_ms: Some(0), ..settings(ON) });
    fleet.send_as(&[view(1, 0, "user1")], false);
    fleet.send(&[view(2, 5, "user1")]);
    assert!(fleet.find(&all()).is_cut);
    assert_eq!(hours(&fleet, &Ask { from_ms: BASE_MS + 1, ..all() }), ["user1 [5]"]);
}

#[test]
fn deleting_an_event_without_a_row_leaves_the_equal_row_of_another() {
    let mut fleet = Fleet::new(1, &settings(ON));
    fleet.send(&[view(1, 0, "device1"), view(3, 1, "user1 device1")]);
    fleet.send_as(&[view(2, 1, "user1 device1")], false);
    fleet.delete(&every(2));
    fleet.backfill_all();
    fleet.deliver_all();
    assert_eq!(hours(&fleet, &all()), ["user1 [0, 1]"]);
}

#[test]
fn rows_that_were_made_of_raw_events_before_a_deletion_are_refused() {
    let mut fleet = Fleet::new(1, &settings(ON));
    fleet.send_as(&[view(1, 0, "user1"), view(2, 1, "user1")], false);
    let delayed = fleet.backfill_message(0).expect("they have no rows");
    fleet.begin_deletion(0, &every(2));
    assert!(!fleet.hand(0, &delayed), "while it runs");
    fleet.delete(&every(2));
    assert!(!fleet.hand(0, &delayed), "and afterwards");
    fleet.backfill_all();
    assert_eq!(hours(&fleet, &all()), ["user1 [0]"]);
}

#[test]
fn a_removal_that_finds_no_row_does_not_take_a_later_one() {
    let mut fleet = Fleet::new(1, &settings(ON));
    // This event arrives too late to be erased, but its row is.
    fleet.begin_deletion(0, &erasure("user1"));
    fleet.send(&[view(2, 0, "user1")]);
    for (step, bytes) in fleet.read_for(0, &erasure("user1")).0 {
        fleet.replay(0, step, &bytes);
    }
    fleet.swap(0, &erasure("user1"));
    fleet.delete(&every(2));
    fleet.send(&[view(3, 0, "user1")]);
    fleet.deliver_all();
    assert_eq!(hours(&fleet, &all()), ["user1 [0]"]);
}

#[test]
fn a_removal_that_was_listed_for_an_earlier_generation_is_ignored() {
    let mut fleet = Fleet::new(1, &settings(ON));
    fleet.send(&[view(2, 0, "user1")]);
    fleet.begin_deletion(0, &every(2));
    let (steps, _) = fleet.read_for(0, &every(2));
    fleet.configure(0, &settings(Some(JourneySettings { kept_ms: None, generation: 1 })));
    fleet.send(&[view(3, 0, "user1")]);
    steps.into_iter().for_each(|(step, bytes)| fleet.replay(0, step, &bytes));
    fleet.swap(0, &every(2));
    fleet.backfill_all();
    fleet.deliver_all();
    assert_eq!(hours(&fleet, &all()), ["user1 [0]"]);
}

#[test]
fn a_snapshot_from_before_rows_were_switched_off_is_not_taken_for_a_new_one() {
    let mut fleet = Fleet::new(1, &settings(ON));
    fleet.send(&[view(1, 0, "user1")]);
    fleet.deliver_all();
    (0..2).for_each(|_| fleet.copy(0, 0).save_further());
    [None, ON].into_iter().for_each(|journeys| fleet.configure(0, &settings(journeys)));
    fleet.send(&[view(2, 1, "user1")]);
    fleet.deliver_all();
    fleet.copy(0, 0).save_further();
    fleet.backfill_all();
    assert_eq!(hours(&fleet, &all()), ["user1 [0, 1]"]);
}

#[test]
fn the_report_of_a_link_that_was_deleted_is_the_one_that_goes() {
    let mut fleet = Fleet::new(1, &settings(ON));
    fleet.send(&[view(1, 0, "device1"), view(3, 1, "user1 device1"), view(5, 2, "user2 device1")]);
    fleet.send(&[view(2, 3, "user1 device1")]);
    fleet.delete(&every(2));
    fleet.deliver_all();
    for _ in 0..2 {
        assert_eq!(hours(&fleet, &all()), ["user1 [0, 1]", "user2 [2]"]);
        fleet.save();
    }
}

#[test]
fn a_link_goes_with_its_last_report_in_whichever_block_that_is() {
    let mut fleet = Fleet::new(1, &settings(ON));
    let login = |id, hour| view(id, hour, "user1 device1");
    let (first, second) = ([login(3, 1), login(9, 5)], [login(2, 2), login(4, 4)]);
    for events in [&[view(1, 3, "device1")][..], &first, &second] {
        fleet.send(events);
        fleet.deliver_all();
        fleet.save();
    }
    for (deletion, left) in [(every(2), "user1 [1, 3, 5]"), (every(3), "device1 [3]")] {
        fleet.delete(&deletion);
        fleet.deliver_all();
        for _ in 0..2 {
            assert_eq!(hours(&fleet, &all()), [left]);
            fleet.save();
        }
    }
}

#[test]
fn a_removal_after_an_erasure_takes_the_newer_row() {
    let raw_ms = Some(DAY_MS as u64);
    let mut fleet = Fleet::new(1, &ShardSettings { retention_raw_ms: raw_ms, ..settings(ON) });
    fleet.send(&[view(1, 0, "user1")]);
    fleet.wait(2 * DAY_MS);
    fleet.delete(&erasure("user1"));
    fleet.send(&[view(2, 0, "user1"), view(3, 1, "user1")]);
    fleet.deliver_all();
    assert_eq!(hours(&fleet, &all()), ["user1 [0, 1]"]);
    fleet.delete(&every(2));
    fleet.deliver_all();
    assert_eq!(hours(&fleet, &all()), ["user1 [1]"]);
}

#[test]
fn an_erased_person_leaves_the_disk_even_if_the_raw_events_have_expired() {
    let raw_ms = Some(DAY_MS as u64);
    let mut fleet = Fleet::new(1, &ShardSettings { retention_raw_ms: raw_ms, ..settings(ON) });
    // A row has the lowest bits of the number, shifted by one. A link and a parcel have them as
    // they are, and the list of erased people has them in groups of seven.
    let is_on_disk = |fleet: &mut Fleet, id| {
        let (number, mut listed) = (number_of(id), Vec::new());
        tallymesh_journeys::varint::put(&mut listed, number);
        let forms = [&(number << 1).to_le_bytes()[..4], &number.to_le_bytes()[..6], &listed];
        let mut own = ["journeys", "outbox"].into_iter().flat_map(|kind| files(fleet, kind));
        own.any(|(_, bytes)| {
            forms.iter().any(|form| bytes.windows(form.len()).any(|at| at == *form))
        })
    };
    fleet.send(&[view(1, 0, "device1"), view(2, 1, "user1 device1"), view(3, 2, "user2")]);
    fleet.deliver_all();
    fleet.wait(2 * DAY_MS);
    fleet.save();
    assert!(is_on_disk(&mut fleet, "user1"));
    fleet.delete(&erasure("user1"));
    let id = fleet.send_pieces(0).expect("the removal");
    assert_eq!(hours(&fleet, &all()), ["device1 [0]", "user2 [2]"]);
    fleet.save();
    assert!(is_on_disk(&mut fleet, "user1") && fleet.state(0).is_removing_rows(), "in the outbox");
    let asked_for = fleet.state(0).replaced();
    fleet.tell(0, Message::Delivered { id });
    assert!(fleet.state(0).replaced() > asked_for, "another snapshot is due");
    fleet.save();
    assert_eq!(["user1", "user2"].map(|id| is_on_disk(&mut fleet, id)), [false, true]);
}

#[test]
fn expired_rows_leave_answers_at_once_and_the_disk_with_the_next_snapshot() {
    let kept = |days: u64| JourneySettings { kept_ms: Some(days * DAY_MS as u64), generation: 0 };
    let mut fleet = Fleet::new(1, &settings(Some(kept(3))));
    fleet.send(&[-49, -25, -1].map(|hour| view(-hour as u64, hour, "user1")));
    fleet.deliver_all();
    fleet.save();
    let due = fleet.state(0).raw_expired();
    fleet.wait(DAY_MS);
    assert_eq!(hours(&fleet, &all()), ["user1 [-25, -1]"]);
    assert!(fleet.state(0).raw_expired() > due && stored(&fleet) == 3);
    fleet.save();
    fleet.configure(0, &settings(Some(kept(30))));
    assert_eq!((stored(&fleet), fleet.find(&all()).from_ms), (2, BASE_MS - 2 * DAY_MS));
    let due = fleet.state(0).makes_room();
    fleet.tell(0, Message::Evict { before_ms: BASE_MS - 1 });
    assert_eq!(hours(&fleet, &all()), ["user1 [-1]"]);
    assert!(fleet.state(0).makes_room() > due);
    fleet.save();
    assert_eq!(stored(&fleet), 1);
}

#[test]
fn rows_of_a_name_with_its_own_retention_go_and_stay_gone() {
    let mut fleet = Fleet::new(1, &settings(ON));
    fleet.send(&[view(1, 0, "user1"), Happened { name: "beat", ..view(2, 1, "user1") }]);
    fleet.deliver_all();
    fleet.save();
    fleet.keep_short(0, "beat", DAY_MS);
    fleet.wait(2 * DAY_MS);
    fleet.save();
    fleet.keep_short(0, "beat", 0);
    assert_eq!((stored(&fleet), fleet.find(&all()).from_ms), (1, BASE_MS + DAY_MS));
    assert_eq!(hours(&fleet, &Ask { wants_all: false, ..all() }), ["user1 [0]"]);
}

#[test]
fn events_that_a_deletion_cannot_find_get_no_rows() {
    let raw_ms = Some(3 * DAY_MS as u64);
    let with = |journeys| ShardSettings { retention_raw_ms: raw_ms, ..settings(journeys) };
    let mut fleet = Fleet::new(1, &with(None));
    fleet.send(&[view(0, 0, "user1")]);
    fleet.wait(2 * DAY_MS);
    fleet.send(&[view(1, 48, "user2"), Happened { name: "buy", ..view(2, 48, "user3") }]);
    fleet.save();
    let entry = fleet.state(0).leaving_raw(0).expect("they are in a file").entry(Vec::new());
    fleet.apply(0, &encode_history(fleet.now_ms, &entry, &[""; 0]));
    fleet.keep_short(0, "buy", DAY_MS);
    fleet.wait(2 * DAY_MS);
    fleet.configure(0, &with(ON));
    // The history file still has the first event, which has expired, and the last one, which has
    // done so early.
    let file: Arc<dyn OpenRaw> = Arc::new(HistoryFile(vec![
        (0, "view", "user1"),
        (48, "view", "user2"),
        (48, "buy", "user3"),
    ]));
    assert_eq!(numbers_in(&*file).ok(), Some(0..3));
    let backfill = fleet.state(0).backfill().expect("it has no rows");
    let message = backfill.message(&[("default".to_owned(), file)], &|_| Some(keys()));
    assert!(fleet.hand(0, &message.expect("it is read")));
    fleet.deliver_all();
    assert_eq!(stored(&fleet), 1);
    let found = fleet.find(&all());
    assert_eq!((found.since_ms, found.from_ms), (Some(BASE_MS + DAY_MS), BASE_MS + 3 * DAY_MS));
}

#[test]
fn rows_that_begin_after_an_exception_was_removed_say_what_they_lack() {
    let mut fleet = Fleet::new(1, &settings(None));
    fleet.send(&[view(1, 0, "user1"), Happened { name: "beat", ..view(2, 1, "user1") }]);
    fleet.keep_short(0, "beat", DAY_MS);
    fleet.wait(2 * DAY_MS);
    fleet.keep_short(0, "beat", 0);
    fleet.configure(0, &settings(ON));
    fleet.backfill_all();
    fleet.deliver_all();
    assert_eq!((stored(&fleet), fleet.find(&all()).since_ms), (1, Some(BASE_MS + DAY_MS)));
}

#[test]
fn rows_that_begin_while_one_name_is_kept_for_longer_say_that_they_lack_the_others() {
    let mut fleet = Fleet::new(1, &settings(None));
    fleet.send(&[view(1, 0, "user1"), Happened { name: "buy", ..view(2, 1, "user1") }]);
    fleet.keep(0, Some(("buy", FOREVER)), DAY_MS as u64);
    fleet.wait(2 * DAY_MS);
    fleet.configure(0, &settings(ON));
    fleet.backfill_all();
    fleet.deliver_all();
    assert_eq!((stored(&fleet), fleet.find(&all()).since_ms), (1, Some(BASE_MS + DAY_MS)));
}

/// Events with their hour, name and user.
struct HistoryFile(Vec<(i64, &'static str, &'static str)>);

impl OpenRaw for HistoryFile {
    fn read_looked(
        &self,
        _: &Looked<'_>,
        _: Range<i64>,
        _: &dyn Fn(&str) -> bool,
        each: &mut dyn FnMut(&RawEvent<'_>) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        (0..).zip(&self.0).try_for_each(|(number, &(hour, name, user))| {
            let received_ms = BASE_MS + hour * HOUR_MS;
            let (name, user_id, timestamp_ms) = (name.into(), Some(user.into()), Some(received_ms));
            let event = Event { name, user_id, timestamp_ms, ..Event::default() };
            each(&RawEvent { event, number, received_ms, is_cut: false })
        })
    }
}

#[test]
fn with_too_many_kinds_rows_lose_their_dimensions_and_can_still_be_deleted() {
    let mut fleet = Fleet::new(1, &settings(ON));
    let from = |id, hour| Happened { source: Some(format!("s{id}")), ..view(id, hour, "user1") };
    fleet.send(&(1..=64).map(|n| from(2 * n + 1, -1)).collect::<Vec<_>>());
    fleet.deliver_all();
    fleet.send(&[from(200, 1), from(201, 2)]);
    fleet.deliver_all();
    let by_source = Ask { by_source: true, ..all() };
    assert_eq!([&all(), &by_source].map(|ask| fleet.find(ask).is_cut), [false, true]);
    // The old kinds make room, so the deleted event would get a kind of its own now.
    fleet.tell(0, Message::Evict { before_ms: BASE_MS });
    fleet.delete(&every(2));
    fleet.send(&[from(203, 3)]);
    fleet.deliver_all();
    assert_eq!(hours(&fleet, &all()), ["user1 [2, 3]"]);
    let found = fleet.find(&Ask { from_ms: BASE_MS + 3 * HOUR_MS, ..by_source });
    assert_eq!((found.is_cut, found.people["user1"][0].2.as_deref()), (false, Some("s203")));
}

#[test]
fn with_too_many_names_rows_are_doubtful() {
    let mut fleet = Fleet::new(1, &settings(ON));
    let named = |id| Happened { name: format!("name{id}").leak(), ..view(id, 0, "user1") };
    fleet.send(&(0..80).map(named).collect::<Vec<_>>());
    fleet.deliver_all();
    assert_eq!((fleet.find(&all()).is_cut, count(&fleet, &all())), (true, 80));
}

#[test]
fn damaged_messages_never_cause_a_panic() {
    let mut fleet = Fleet::new(1, &settings(ON));
    fleet.send(&[view(1, 0, "user1 device1"), view(2, 1, "device2")]);
    fleet.tell(0, Message::Seal);
    let (_, sealed) = fleet.state(0).sealed_parcels(1).expect("rows are stored");
    let piece = fleet.pieces(0, 0, &sealed[0]).remove(0);
    let (_, body) = Envelope::decode(&piece).expect("own encoding");
    let (flips, mut taken) = ((0..body.len()).flat_map(|at| [(at, 0x01), (at, 0x80)]), 0);
    for (id, (at, bit)) in (1..).zip(flips) {
        let mut body = body.to_vec();
        body[at] ^= bit;
        let message = Message::Piece { source: 9, id, previous: id - 1, is_removal: at % 3 == 0 };
        let head = fleet.message(0, message).expect("rows are stored");
        taken += usize::from(fleet.hand(0, &[head, body].concat()));
    }
    assert!((1..2 * body.len()).contains(&taken), "{taken}");
    for message in [
        Message::Piece { source: u16::MAX, id: 1, previous: 0, is_removal: false },
        Message::Piece { source: 8, id: u64::MAX, previous: u64::MAX - 1, is_removal: true },
        Message::Backfill { from: 9, to: 0, swapped_index: 0, since_ms: None },
        Message::Evict { before_ms: i64::MIN },
        Message::Compact,
        Message::Evict { before_ms: i64::MAX },
        Message::Delivered { id: u64::MAX },
    ] {
        let message = fleet.message(0, message).expect("rows are stored");
        fleet.hand(0, &message);
        let pinned = fleet.state(0).pin_journeys("default").expect("all rows are made");
        assert!(pinned.find(&query(&Ask { from_ms: i64::MIN, ..all() })).is_ok());
        fleet.save();
    }
    fleet.copy(0, 0).restart();
    fleet.assert_replicas_agree();
}
