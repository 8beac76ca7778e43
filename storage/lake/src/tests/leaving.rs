//! Windows that leave in smaller pieces than whole partitions.

use std::os::unix::fs::FileExt;

use tallymesh_protocol::history::OfMetric;
use tallymesh_protocol::log_format::FORMAT_HISTORY;
use tallymesh_storage::disk::RealDisk;
use tallymesh_storage::files::ShardFiles;
use tallymesh_storage::shard::held::TableOf;
use tallymesh_storage::shard::history::{EarlyStep, LeavingShard};

use super::*;
use crate::copies::write_copy;
use crate::windows::write::write_at_most;

/// Moves as much of a selection as fits into `bytes_max`. Returns the size of the files.
fn leave_some(shard: &mut Shard, mut leaving: LeavingShard, bytes_max: usize) -> usize {
    let written = write_at_most(&mut leaving, SHARD, bytes_max, true).expect("writes");
    let (contents, files): (Vec<_>, Vec<_>) =
        written.into_iter().map(|Written { bytes, file }| (bytes, file)).unzip();
    let entry = leaving.entry(files);
    apply(shard, T0, &entry, &contents);
    assert_eq!(shard.state.moves(), entry.number + 1, "the shard accepts the entry");
    contents.iter().map(Vec::len).sum()
}

fn assert_same_answers(left: &Shard, kept: &Shard) {
    block_on(async {
        compare(left, kept, &lake(Arc::new(InMemory::new()), &SimDisk::new(), 0)).await;
    });
}

#[test]
fn a_selection_is_shortened_if_its_files_are_too_large_for_an_entry() {
    let (mut left, kept) = (golden_shard(), golden_shard());
    // Two hours of minutes.
    let leaving = left.state.leaving(0).expect("they are closed");
    let all = write_leaving(&leaving, SHARD).expect("writes")[0].bytes.len();
    assert!(leave_some(&mut left, leaving, all - 1) < all);
    assert_same_answers(&left, &kept);
}

#[test]
fn a_new_file_is_rewritten_only_if_it_has_a_metric_that_has_expired() {
    let shard = golden_shard();
    let mut leaving = shard.state.leaving(0).expect("they are closed");
    let keys = leaving.files().expect("its keys are known").files.swap_remove(0).keys;
    let key = keys.get(0).expect("a key");
    let due = [key.metric, "never_sent"].map(|metric| {
        let (tenant, is_defined) = (key.tenant.to_owned(), key.kind == MetricKind::Defined);
        let of = OfMetric { tenant, metric: metric.to_owned(), is_defined };
        leaving.own_gone = Arc::new(vec![(of, [Some(i64::MAX); 3])].into());
        leaving.own_gone.is_due(&write_leaving(&leaving, SHARD).expect("writes")[0].file)
    });
    assert_eq!(due, [true, false]);
}

#[test]
fn a_block_leaves_in_pieces_if_its_file_is_too_large_for_an_entry() {
    let (mut left, kept) = (golden_shard(), golden_shard());
    // No file is this small, so blocks are divided as far as possible.
    let mut whole = left.state.leaving(0).expect("they are closed");
    write_at_most(&mut whole, SHARD, 0, false).expect("writes");
    let block = write_leaving(&whole, SHARD).expect("writes").swap_remove(0).file;
    assert_eq!(whole.entry(Vec::new()).what.format(), FORMAT_HISTORY, "older builds can apply it");

    let leaving = left.state.leaving(0).expect("they are closed");
    let bytes_max = block.bytes as usize - 1;
    assert!(leave_some(&mut left, leaving, bytes_max) <= bytes_max);
    let leaving = left.state.leaving(0).expect("the rest is closed");
    leave_some(&mut left, leaving, 0);
    assert_same_answers(&left, &kept);
    leave(&mut left, T0);
    let events = left.state.history_files().iter().map(|kept| kept.file.events);
    assert_eq!(events.sum::<u64>(), kept.state.counters().events);
}

#[test]
fn windows_that_left_early_are_added_to_those_that_come_later() {
    let (mut left, mut kept) = (golden_shard(), golden_shard());
    for round in 1..3 {
        leave(&mut left, T0);
        while let Some(step) = left.state.leaving_early(0, 1) {
            match step {
                EarlyStep::Leave(leaving) => _ = leave_some(&mut left, leaving, usize::MAX),
                EarlyStep::RollUp(entry) => apply(&mut left, T0, &entry, &[]),
            }
        }
        assert_eq!(left.state.stats().windows.bytes, 0, "the hours and the day have left, too");
        let event = |n: u32| Event {
            time_ms: T0 + i64::from(n) * 60_000 + round,
            metric: (n % 3) as u8,
            country: None,
            user: 250 + n,
            value: Some(f64::from(n)),
            weight: WEIGHT_ONE,
        };
        let more = batch(&(0..90).map(event).collect::<Vec<_>>(), round as u64 * 10_000);
        for shard in [&mut left, &mut kept] {
            shard.apply(&encode_batches(T0, std::slice::from_ref(&more)));
            shard.run_maintenance(T0 + (3 + 4 * round) * HOUR_MS);
        }
    }
    assert_same_answers(&left, &kept);
}

/// A replica that installs a snapshot gets a new state, while copies of its old blocks remain.
#[test]
fn blocks_of_a_new_state_are_not_mistaken_for_those_of_the_old_one() {
    let of = TableOf::Windows(Grain::Minute);
    let [old, new] = [(); 2].map(|()| golden_shard().state.held(of).pieces());
    assert!(!old.is_empty() && old.iter().all(|old| new.iter().all(|new| old.id != new.id)));
}

#[test]
fn a_block_that_was_damaged_on_the_disk_does_not_leave() {
    const VALUE: f64 = 1_234.567_8;
    let state = ShardState::new(ShardOptions { dedup_memory_bytes_max: 64 << 20 });
    let mut shard = Shard { state, index: 0 };
    let event = |n: u32| Event {
        time_ms: T0 + i64::from(n % 90) * 60_000,
        metric: 0,
        country: None,
        user: 1 + n,
        value: (n == 0).then_some(VALUE),
        weight: WEIGHT_ONE,
    };
    for first in (0..40_000u32).step_by(5_000) {
        let events: Vec<Event> = (first..first + 5_000).map(event).collect();
        shard.apply(&encode_batches(T0, &[batch(&events, first.into())]));
    }
    shard.run_maintenance(T0 + 3 * HOUR_MS);
    let dir = tempfile::tempdir().expect("a directory");
    let files = ShardFiles::open(Arc::new(RealDisk), dir.path()).expect("opens");
    let saved = shard.state.save_plan().write(&files, b"").expect("saves");
    shard.state.mark_saved(&saved);
    let mut leaving = shard.state.leaving(0).expect("they are closed");
    write_at_most(&mut leaving, SHARD, usize::MAX, true).expect("they are intact");

    let names = RealDisk.list(dir.path()).expect("lists");
    let name = names.iter().find(|name| name.starts_with("blocks-")).expect("was saved");
    let bytes = std::fs::read(dir.path().join(name)).expect("reads");
    assert!(bytes.len() > 256 << 10, "it is large enough to be mapped");
    let at = bytes.windows(8).position(|word| word == VALUE.to_le_bytes()).expect("the sum");
    let on_disk = std::fs::File::options().write(true).open(dir.path().join(name)).expect("opens");
    on_disk.write_all_at(&[bytes[at] ^ 1], at as u64).expect("writes");

    let Err(error) = write_at_most(&mut leaving, SHARD, usize::MAX, true) else {
        panic!("the damage was written to a history file")
    };
    let is_known = shard.state.window_sources().check_known_damage().is_err();
    assert!(error.to_string().contains(name.as_str()) && is_known, "{error}");
    let held = shard.state.held(TableOf::Windows(Grain::Minute));
    let (pieces, typing) =
        (held.pieces().iter().map(|of| of.id).collect(), &mut Default::default());
    let copy = write_copy(&held, SHARD, "default", Some(&pieces), typing, crate::Packing::Small);
    assert!(copy.is_err(), "nor does it get into an open table");
    let snapshot = shard.state.save_plan().write(&files, b"");
    assert!(snapshot.is_err_and(|error| error.is_damage()), "the shard stops");
}
