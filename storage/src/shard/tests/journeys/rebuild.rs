//! Lost rows are rebuilt from raw events. The second replica of a shard is never damaged, and so
//! shows what the first must have afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;

use tallymesh_journeys::CountedLink;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::parcel::Message;
use tallymesh_protocol::retention::FOREVER;
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_protocol::time::{DAY_MS, HOUR_MS};

use super::cases::{ON, all, erasure, every, files, hours, stored, view, views};
use super::damage::{is_reported, rows_from, save_anew, with_damaged_file};
use super::fleet::{Fleet, TENANTS, keys, query, settings};
use super::oracle::{Ask, Happened};
use super::{SHARDS, SHORT_LIVED, SHORT_MS, World, simulate};
use crate::journeys::{
    LostRows, RawRows, RawRowsQuery, RebuildStopped, RebuiltRows, RowFile, RowsRebuild, Said,
};
use crate::shard::tests::model::BASE_MS;

/// Verifies the files of a shard's first replica, and returns the broken ones.
pub fn broken(fleet: &mut Fleet, shard: usize) -> Vec<RowFile> {
    let dir = fleet.copy(shard, 0).files.clone();
    let all = fleet.state(shard).row_files().into_iter();
    all.filter(|file| file.is_broken(&dir).expect("reads")).collect()
}

fn begin(fleet: &Fleet, shard: usize, file: &RowFile) -> Result<RowsRebuild, RebuildStopped> {
    let lost = LostRows::around(file, &fleet.state(shard).row_files());
    fleet.state(shard).rebuild_rows(lost, ShardId(shard as u16), fleet.shards())
}

/// The answer of a shard, as another node gets it.
fn answer(fleet: &Fleet, (shard, asked): (ShardId, RawRowsQuery)) -> RawRows {
    let mut scan = fleet.state(shard.0.into()).raw_rows(asked);
    assert!(scan.read(&keys(), &|_| None, &|| false).is_ok());
    let message = RawRows::encode(Ok(scan.finish().expect("all is read")));
    RawRows::decode(&message).expect("is valid").expect("no problem")
}

/// Runs a rebuild to its end. `answer` may let other things happen meanwhile.
fn run(
    mut rebuild: RowsRebuild,
    mut answer: impl FnMut((ShardId, RawRowsQuery)) -> RawRows,
) -> Result<Arc<RebuiltRows>, RebuildStopped> {
    let mut requests = rebuild.step(Vec::new())?;
    while !requests.is_empty() {
        requests = rebuild.step(requests.into_iter().map(&mut answer).collect())?;
    }
    Ok(Arc::new(rebuild.finish()))
}

/// Rebuilds the first broken file of shard 0.
fn rebuilt(fleet: &mut Fleet) -> Result<Arc<RebuiltRows>, RebuildStopped> {
    let file = broken(fleet, 0).remove(0);
    run(begin(fleet, 0, &file)?, |asked| answer(fleet, asked))
}

pub fn restored(placeholder: &RowFile, copy: &[u8]) -> Option<Arc<RebuiltRows>> {
    RebuiltRows::from_copy(placeholder, &copy.to_vec().into()).map(Arc::new)
}

pub fn swap_in(fleet: &mut Fleet, rebuilt: &Arc<RebuiltRows>) {
    fleet.state(0).stage_rebuilt_rows(rebuilt);
    save_anew(fleet);
}

/// Empties all files of rows of shard 0.
fn lose_all(fleet: &mut Fleet) {
    fleet.deliver_all();
    fleet.save();
    for (path, _) in files(fleet, "journeys") {
        fleet.copy(0, 0).disk.put(&path, b"");
    }
    fleet.copy(0, 0).restart();
}

/// How many events report each link of a replica on each day.
fn reports(fleet: &mut Fleet, shard: usize, copy: usize, ask: &Ask) -> BTreeMap<[u64; 3], u32> {
    let pinned = fleet.copy(shard, copy).state.pin_journeys(ask.tenant).expect("all are made");
    let (found, mut all) = (pinned.find(&query(ask)).expect("whole"), BTreeMap::new());
    let links = found.tables[0].runs.iter().flat_map(|(_, run)| run.all_links());
    for CountedLink { id, user, first_ms, events, .. } in links {
        if first_ms / DAY_MS * DAY_MS >= ask.from_ms.max(found.state.gone_ms) {
            *all.entry([id, user, (first_ms / DAY_MS) as u64]).or_default() += events;
        }
    }
    all
}

impl World {
    /// Damages some files of a replica, and rebuilds them while the cluster goes on.
    fn lose_and_rebuild(&mut self) {
        let shard = self.dice.below(SHARDS);
        let replica = self.fleet.copy(shard, 0);
        replica.save();
        let backup = replica.disk.files();
        for (path, bytes) in &backup {
            if path.to_string_lossy().contains("journeys") && !self.dice.one_in(3) {
                let at = self.dice.of(&[0, bytes.len() - 1, bytes.len() - 1, bytes.len() * 3 / 4]);
                replica.disk.flip_bit(path, at as u64, 0).expect("it is there");
            }
        }
        replica.restart();
        if self.dice.one_in(4) {
            self.delete_and_restore(shard, &Vec::from_iter(backup.into_values()));
        }
        for attempt in 0.. {
            let Some(file) = broken(&mut self.fleet, shard).pop() else { break };
            assert!(attempt < 40, "the rebuild does not end");
            let is_calm = attempt >= 6;
            if is_calm {
                self.calm_down();
                self.spread_retention();
                self.fleet.copy(shard, 0).save();
            }
            let outcome = self.attempt_rebuild(shard, &file, is_calm);
            self.note(outcome);
        }
        if self.fleet.state(shard).pin_journeys(TENANTS[0]).is_some() {
            // A shard makes no rows of days that it has deleted, which queries then leave out.
            let from_ms = self.oracle.expired_ms();
            for ask in TENANTS.map(|tenant| Ask { from_ms, ..Ask::everything(tenant) }) {
                let [own, other] = [0, 1].map(|at| reports(&mut self.fleet, shard, at, &ask));
                assert!(own == other || self.deletion.is_some(), "{own:?} {other:?}");
            }
        }
    }

    /// Has a deletion meet the damage, and takes what it can from the files of a backup.
    fn delete_and_restore(&mut self, shard: usize, backup: &[Vec<u8>]) {
        if self.deletion.is_none() {
            self.start_deletion();
        }
        self.calm_down();
        self.fleet.copy(shard, 0).save();
        for placeholder in broken(&mut self.fleet, shard) {
            let Some(restored) = backup.iter().find_map(|copy| restored(&placeholder, copy)) else {
                continue;
            };
            self.fleet.state(shard).stage_rebuilt_rows(&restored);
            (0..self.dice.below(8)).for_each(|_| self.step());
            self.fleet.copy(shard, 0).save();
            self.note("restored");
        }
    }

    /// Gives all shards the exception that some have, as a cluster does within seconds.
    fn spread_retention(&mut self) {
        for shard in (0..SHARDS).filter(|_| self.oracle.has_short_lived) {
            self.fleet.keep_short(shard, SHORT_LIVED, SHORT_MS);
        }
        self.fleet.wait(HOUR_MS);
        self.note_retention();
    }

    fn attempt_rebuild(&mut self, shard: usize, file: &RowFile, is_calm: bool) -> &'static str {
        let go_on = |world: &mut Self, odds: usize| {
            if !is_calm && world.dice.one_in(odds) {
                (0..3).for_each(|_| world.step());
            }
        };
        go_on(self, 1);
        let rebuilt = begin(&self.fleet, shard, file).and_then(|rebuild| {
            run(rebuild, |asked| {
                go_on(self, if asked.1.tenant().is_none() { 2 } else { 40 });
                let mut answer = answer(&self.fleet, asked);
                // Shards cannot know that events of the short-lived name have no links here.
                if let Said::Rows { since_ms } = &mut answer.said {
                    since_ms.take_if(|_| self.oracle.has_short_lived);
                }
                answer
            })
        });
        let Ok(rebuilt) = rebuilt else { return "rebuild interrupted" };
        if rebuilt.missing_until_ms().is_some() {
            assert!(self.oracle.has_short_lived && !is_calm, "all raw events are kept");
            return "rebuild short";
        }
        self.fleet.state(shard).stage_rebuilt_rows(&rebuilt);
        go_on(self, 2);
        self.fleet.copy(shard, 0).save();
        match (rebuilt.rows(), is_calm) {
            (0, _) => "rebuilt nothing",
            (_, true) => "rebuilt in peace",
            (_, false) => "rebuilt meanwhile",
        }
    }
}

#[test]
fn every_row_is_found_once_although_files_are_lost_all_the_time() {
    let seen = simulate(World::lose_and_rebuild);
    for what in
        ["restored", "rebuilt meanwhile", "rebuild interrupted", "exact", "deletion", "erasure"]
    {
        assert!(seen.get(what) > Some(&2), "too little of {what}: {seen:?}");
    }
}

#[test]
fn a_rebuild_leaves_only_intact_files_and_needs_no_second_one() {
    for (is_in_block, rows) in [(true, 25), (false, 45)] {
        let (mut fleet, path, _) = with_damaged_file(is_in_block);
        assert_eq!(broken(&mut fleet, 0)[0].damaged_rows(), Some(rows));
        let rebuilt = rebuilt(&mut fleet).expect("nothing interferes");
        assert_eq!((rebuilt.rows(), rebuilt.missing_until_ms()), (rows, None));
        swap_in(&mut fleet, &rebuilt);
        save_anew(&mut fleet);
        fleet.copy(0, 0).restart();
        assert_eq!((rows_from(&fleet, 0), is_reported(&fleet)), (Ok(45), false));
        let on_disk = files(&mut fleet, "journeys");
        assert!(on_disk.iter().all(|(own, _)| *own != path) && broken(&mut fleet, 0).is_empty());
        assert_eq!(on_disk.len(), fleet.state(0).row_files().len());
    }
}

#[test]
fn rows_that_an_erasure_has_dropped_come_back_without_the_erased_person() {
    for (erased, left) in [("user1", "user2"), ("user2", "user1")] {
        let (mut fleet, ..) = with_damaged_file(false);
        fleet.delete(&erasure(erased));
        assert!(rebuilt(&mut fleet).is_err(), "the removal is in the outbox");
        fleet.deliver_all();
        assert!(rebuilt(&mut fleet).is_err(), "the removal is in no snapshot");
        fleet.save();
        assert_eq!(broken(&mut fleet, 0)[0].damaged_rows(), None);
        let rebuilt = rebuilt(&mut fleet).expect("nothing interferes");
        swap_in(&mut fleet, &rebuilt);
        assert!(matches!(&hours(&fleet, &all())[..], [one] if one.starts_with(left)));
    }
}

#[test]
fn rebuilt_rows_are_not_used_after_a_deletion_or_once_their_repair_has_ended() {
    for is_deleted in [true, false] {
        let (mut fleet, ..) = with_damaged_file(false);
        // This leaves a placeholder without an origin, which stays the same whatever is deleted.
        fleet.delete(&every(7));
        fleet.deliver_all();
        fleet.save();
        let rebuilt = rebuilt(&mut fleet).expect("nothing interferes");
        if is_deleted {
            fleet.delete(&every(2));
            fleet.deliver_all();
            fleet.save();
        }
        fleet.state(0).stage_rebuilt_rows(&rebuilt);
        let _held = is_deleted.then_some(rebuilt);
        save_anew(&mut fleet);
        assert_eq!((rows_from(&fleet, 0), is_reported(&fleet)), (Err(0), true));
    }
}

#[test]
fn a_deletion_between_two_slices_makes_a_rebuild_start_again() {
    let (mut fleet, ..) = with_damaged_file(false);
    let (file, mut deletion) = (broken(&mut fleet, 0).remove(0), Some(every(2)));
    let rebuild = begin(&fleet, 0, &file).expect("begins");
    let rebuilt = run(rebuild, |asked| {
        deletion.take_if(|_| asked.1.tenant().is_some()).inspect(|one| fleet.delete(one));
        answer(&fleet, asked)
    });
    assert!(matches!(rebuilt, Err(RebuildStopped::Busy(why)) if why.contains("deleted")));
}

#[test]
fn rows_are_not_doubled_by_a_file_that_comes_back() {
    for is_put_back_first in [true, false] {
        let (mut fleet, _, intact) = with_damaged_file(true);
        let (file, dir) = (broken(&mut fleet, 0).remove(0), fleet.copy(0, 0).files.clone());
        let rebuilt = rebuilt(&mut fleet).expect("nothing interferes");
        assert!(file.put_back(&dir, &intact).expect("writes"));
        if is_put_back_first {
            save_anew(&mut fleet);
        }
        assert_eq!(fleet.state(0).stage_rebuilt_rows(&rebuilt), !is_put_back_first);
        save_anew(&mut fleet);
        assert_eq!(rows_from(&fleet, 0), Ok(45));
    }
}

#[test]
fn files_of_the_same_day_are_rebuilt_together_and_others_are_left_alone() {
    let mut fleet = Fleet::new(1, &settings(ON));
    for (first, hour) in [(100, -2), (200, -1), (300, -100)] {
        fleet.send(&views(first..first + 20, hour, "user1"));
        fleet.deliver_all();
        fleet.save();
    }
    lose_all(&mut fleet);
    let rebuilt = rebuilt(&mut fleet).expect("nothing interferes");
    assert_eq!((rebuilt.lost().files().count(), rebuilt.rows()), (2, 40));
    let first = broken(&mut fleet, 0).remove(0);
    let alone = LostRows::around(&first, std::slice::from_ref(&first));
    let alone = fleet.state(0).rebuild_rows(alone, ShardId(0), 1).expect("begins");
    assert!(run(alone, |asked| answer(&fleet, asked)).is_err());
    swap_in(&mut fleet, &rebuilt);
    assert_eq!((rows_from(&fleet, 0), broken(&mut fleet, 0).len()), (Err(40), 1));
}

#[test]
fn damage_that_nobody_knew_of_makes_a_rebuild_start_again() {
    let mut fleet = Fleet::new(1, &settings(ON));
    for first in [100, 200] {
        fleet.send(&views(first..first + 20, -1, "user1"));
        fleet.deliver_all();
        fleet.save();
    }
    for (path, bytes) in files(&mut fleet, "journeys") {
        fleet.copy(0, 0).disk.flip_bit(&path, bytes.len() as u64 - 1, 0).expect("it is there");
    }
    fleet.copy(0, 0).restart();
    let file = fleet.state(0).row_files().remove(0);
    let attempt = || run(begin(&fleet, 0, &file)?, |asked| answer(&fleet, asked));
    assert!(attempt().is_err());
    assert_eq!(
        attempt().map(|rebuilt| (rebuilt.lost().files().count(), rebuilt.rows())),
        Ok((2, 40))
    );
}

#[test]
fn days_without_raw_events_stay_incomplete_and_the_others_do_not() {
    // Either all raw events expire, or all but those of a name that does not occur.
    for has_exception in [false, true] {
        let retention_raw_ms = (!has_exception).then_some(3 * DAY_MS as u64);
        let mut fleet = Fleet::new(1, &ShardSettings { retention_raw_ms, ..settings(ON) });
        if has_exception {
            fleet.keep(0, Some(("buy", FOREVER)), 3 * DAY_MS as u64);
        }
        fleet.send(&views(1..21, 0, "user1"));
        fleet.wait(4 * DAY_MS);
        fleet.send(&views(21..46, 4 * 24, "user1"));
        lose_all(&mut fleet);
        let rebuilt = rebuilt(&mut fleet).expect("nothing interferes");
        assert_eq!((rebuilt.rows(), rebuilt.missing_until_ms()), (25, Some(BASE_MS + DAY_MS - 1)));
        swap_in(&mut fleet, &rebuilt);
        let found = [0, BASE_MS + DAY_MS].map(|from_ms| rows_from(&fleet, from_ms));
        assert_eq!((found, is_reported(&fleet)), ([Err(25), Ok(25)], false));
    }
}

#[test]
fn rows_of_a_name_that_expires_sooner_do_not_come_back() {
    let mut fleet = Fleet::new(1, &settings(ON));
    let beat = |id, hour| Happened { name: SHORT_LIVED, ..view(id, hour, "user1") };
    fleet.keep_short(0, SHORT_LIVED, SHORT_MS);
    fleet.send(&[view(1, 0, "user1"), beat(2, 1), beat(3, 2)]);
    fleet.wait(2 * DAY_MS);
    // Rows expire by the time of their event, and raw events by its arrival.
    fleet.send(&[beat(4, 3), beat(5, 30), beat(6, 48)]);
    lose_all(&mut fleet);
    fleet.wait(2 * DAY_MS);
    let rebuilt = rebuilt(&mut fleet).expect("nothing interferes");
    assert_eq!(rebuilt.rows(), 3);
    fleet.wait(DAY_MS / 2);
    fleet.save();
    swap_in(&mut fleet, &rebuilt);
    assert_eq!(stored(&fleet), 2);
}

#[test]
fn a_link_that_has_outlived_its_event_counts_as_missing() {
    for (who, is_whole) in [("user1 device1", false), ("user1", true)] {
        let mut fleet = Fleet::new(1, &settings(ON));
        fleet.keep_short(0, "login", DAY_MS);
        fleet.send(&[view(1, 0, "device1"), Happened { name: "login", ..view(2, 1, who) }]);
        fleet.deliver_all();
        fleet.wait(3 * DAY_MS);
        lose_all(&mut fleet);
        let rebuilt = rebuilt(&mut fleet).expect("nothing interferes");
        assert_eq!((rebuilt.rows(), rebuilt.missing_until_ms().is_none()), (1, is_whole));
    }
}

#[test]
fn an_import_of_old_events_is_whole_unless_earlier_rows_of_its_days_were_given_up() {
    for has_given_up in [false, true] {
        let retention_raw_ms = Some(3 * DAY_MS as u64);
        let mut fleet = Fleet::new(1, &ShardSettings { retention_raw_ms, ..settings(ON) });
        fleet.send(&[view(1, if has_given_up { -500 } else { 0 }, "user1")]);
        fleet.wait(9 * DAY_MS);
        lose_all(&mut fleet);
        broken(&mut fleet, 0)[0].give_up();
        fleet.send(&views(2..22, -500, "user2 device2"));
        fleet.deliver_all();
        fleet.save();
        let largest = files(&mut fleet, "journeys").into_iter().max_by_key(|(_, all)| all.len());
        fleet.copy(0, 0).disk.put(&largest.expect("there are files").0, b"");
        fleet.copy(0, 0).restart();
        let rebuilt = rebuilt(&mut fleet).expect("nothing interferes");
        assert_eq!((rebuilt.rows(), rebuilt.missing_until_ms().is_some()), (20, has_given_up));
    }
}

#[test]
fn fewer_rows_than_were_lost_do_not_pass_for_all() {
    let mut fleet = Fleet::new(2, &settings(ON));
    let events = Vec::from_iter((0..8).map(|n| view(n, 0, &format!("user{n}"))));
    fleet.send(&events);
    lose_all(&mut fleet);
    // This shard has lost its events without knowing.
    let file = broken(&mut fleet, 0).remove(0);
    let empty = Fleet::new(2, &settings(ON));
    let rebuilt = run(begin(&fleet, 0, &file).expect("begins"), |asked| answer(&empty, asked));
    assert_eq!(rebuilt.map(|rebuilt| rebuilt.missing_until_ms()), Ok(Some(BASE_MS)));
}

#[test]
fn a_row_gets_no_kind_whose_number_is_freed_before_it_expires() {
    let mut fleet = Fleet::new(1, &settings(ON));
    let send = |fleet: &mut Fleet, id, day: i64, name, source: u64| {
        let source = Some(source.to_string());
        fleet.send(&[Happened { name, source, ..view(id, day * 24, "user1") }]);
        fleet.deliver_all();
    };
    // The last of these finds no room for its kind, which only an older event gets later.
    (1..=65).for_each(|id| send(&mut fleet, id, if id < 65 { -9 } else { -1 }, "view", id));
    fleet.tell(0, Message::Evict { before_ms: BASE_MS - 8 * DAY_MS });
    send(&mut fleet, 66, -5, "view", 65);
    lose_all(&mut fleet);
    let rebuilt = rebuilt(&mut fleet).expect("nothing interferes");
    swap_in(&mut fleet, &rebuilt);
    fleet.tell(0, Message::Evict { before_ms: BASE_MS - 4 * DAY_MS });
    send(&mut fleet, 67, 0, "buy", 0);
    let names = Vec::from_iter(fleet.find(&all()).people["user1"].iter().map(|seen| seen.1));
    assert_eq!(names, ["view", "buy"]);
}

#[test]
fn rows_of_a_tenant_that_is_gone_are_not_missed() {
    let mut fleet = Fleet::new(1, &settings(ON));
    fleet.send(&[view(1, 0, "user1")]);
    fleet.send(&[Happened { tenant: "acme", ..view(2, 0, "user1") }]);
    lose_all(&mut fleet);
    let file = broken(&mut fleet, 0).remove(0);
    let mut rebuild = begin(&fleet, 0, &file).expect("begins");
    rebuild.retain_tenants(|tenant| tenant != "acme");
    let rebuilt = run(rebuild, |asked| answer(&fleet, asked)).expect("nothing interferes");
    assert_eq!((rebuilt.rows(), rebuilt.missing_until_ms()), (1, None));
}

#[test]
fn a_rebuild_that_needs_too_much_memory_says_so() {
    let mut fleet = Fleet::new(1, &settings(ON));
    for first in (0..3_000).step_by(100) {
        let login = |n| view(n, 0, &format!("user{n} device{n}"));
        let apart = |n| Happened { time_ms: BASE_MS + n as i64, ..login(n) };
        fleet.send(&Vec::from_iter((first..first + 100).map(apart)));
        fleet.deliver_all();
    }
    lose_all(&mut fleet);
    assert!(matches!(rebuilt(&mut fleet), Err(RebuildStopped::TooLarge(_))));
}

#[test]
fn a_rebuild_waits_while_rows_are_missing_for_another_reason() {
    let (mut fleet, ..) = with_damaged_file(false);
    fleet.send_as(&[view(50, -1, "user3")], false);
    assert!(rebuilt(&mut fleet).is_err(), "its row would be made twice");
    fleet.backfill_all();
    for id in 60..70 {
        fleet.send(&[view(id, -1, "user3")]);
        fleet.tell(0, Message::Seal);
    }
    assert!(rebuilt(&mut fleet).is_err(), "too many parcels wait");
    fleet.deliver_all();
    fleet.send(&[view(70, -1, "user3")]);
    assert_eq!(rebuilt(&mut fleet).map(|rebuilt| rebuilt.rows()), Ok(45));
}
