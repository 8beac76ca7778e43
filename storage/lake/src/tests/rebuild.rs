//! Lost files of hours and days are rebuilt from the next finer grain.

use tallymesh_storage::shard::history::lost::{Rebuilding, Remains};

use super::*;
use crate::windows::rebuild::{Rebuilt, Replacing};

/// Memory for the windows of a step, and the size of a file, in bytes.
type Limits = (usize, usize);
const AMPLE: Limits = (1 << 30, 1 << 30);

/// Replaces files without reading them. Returns the largest size of a step with several windows,
/// and that of a new file with several.
fn replace(
    shard: &mut Shard,
    lake: &Lake,
    lost: &[Arc<KeptFile>],
    (step_bytes_max, bytes_max): Limits,
    now_ms: i64,
) -> Limits {
    let mut rebuilding = Rebuilding::new(&lost[0], step_bytes_max);
    assert!(lost.iter().all(|kept| rebuilding.add(kept)));
    let is_lost = |kept: &KeptFile| lost.iter().any(|lost| lost.file == kept.file);
    let (open, mut rebuilt, mut largest) = (OpenFiles::default(), Rebuilt::default(), (0, 0));
    while let Some(Remains { finer, own, mut missing }) = rebuilding.remains(&shard.state) {
        let open = |kept: &_| open_here(&open, lake, kept).filter(|_| !is_lost(kept));
        let (finer, own) = (finer.reader(Wants::ALL, 20_000), own.reader(Wants::ALL, 20_000));
        finer.read_all(&open, |window, extra| missing.add(window, extra)).expect("reads");
        own.read_all(&open, |window, extra| missing.subtract(window, extra)).expect("reads");
        let found = rebuilding.advance(missing);
        largest.0 = largest.0.max(if found.windows.len() > 1 { found.bytes } else { 0 });
        rebuilt.add(found);
    }
    let (names, applied_index) = (shard.state.dimension_names(), shard.index);
    let replacing =
        Replacing { lost: lost[0].file.clone(), names, shard: SHARD, applied_index, bytes_max };
    let mut staged = Vec::new();
    for Written { bytes, file } in rebuilt.write(&replacing).expect("writes") {
        largest.1 = largest.1.max(if file.windows > 1 { bytes.len() } else { 0 });
        staged.push(file.name.clone());
        let entry = HistoryEntry { number: shard.state.moves(), what: Move::Stage { file } };
        apply(shard, now_ms, &entry, &[bytes]);
    }
    let names = rebuilding.files().map(|file| file.name.clone()).collect();
    let what = Move::ReplaceLost { names, staged, file: None };
    apply(shard, now_ms, &HistoryEntry { number: shard.state.moves(), what }, &[]);
    assert!(!rebuilding.is_current(&shard.state) && shard.state.dropping_staged().is_none());
    largest
}

fn files(shard: &Shard, grain: Grain) -> Vec<Arc<KeptFile>> {
    shard.state.history_files().iter().filter(|kept| kept.file.grain == grain).cloned().collect()
}

#[test]
fn answers_from_rebuilt_files_equal_those_of_a_shard_in_memory() {
    let batches = (events(1..1_500), events(1..400), events(1..400));
    // In a short time, most windows have weighted and plain values in each of their parts.
    let span_ms = prop::sample::select(vec![2 * DAY_MS, 7_200_000]);
    with_cases(10, (batches, span_ms), |((first, late, later), span_ms)| {
        let lake = lake(Arc::new(InMemory::new()), &SimDisk::new(), 0);
        let (mut left, mut kept, mut now_ms) = (golden_shard(), golden_shard(), T0 + DAY_MS);
        // Windows get parts in two files and in memory.
        for (mut events, first_id) in [(first, 10_000), (late, 20_000), (later, 30_000)] {
            events.iter_mut().for_each(|event| event.time_ms = T0 + (event.time_ms - T0) % span_ms);
            let entry = encode_batches(now_ms, &[batch(&events, first_id)]);
            left.apply(&entry);
            kept.apply(&entry);
            if first_id < 30_000 {
                now_ms += 40 * DAY_MS;
                left.run_maintenance(now_ms);
                kept.run_maintenance(now_ms);
                leave(&mut left, now_ms);
            }
        }
        let lost = [files(&left, Grain::Hour), files(&left, Grain::Day)].concat();
        assert!(lost.len() >= 4);
        // Each rebuilt part would make up for the errors in the one before.
        for some in [&lost[..1], &lost[1..]] {
            for file in some.chunks(1) {
                replace(&mut left, &lake, file, AMPLE, now_ms);
            }
            assert!(left.state.lost_windows().is_empty());
            block_on(compare(&left, &kept, &lake));
        }
    });
}

#[test]
fn files_that_share_windows_are_rebuilt_in_small_steps_and_files() {
    const SMALL: Limits = (4_000, 12_000);
    with_cases(4, (events(1_000..1_500), events(100..400), events(1..400)), |batches| {
        let lake = lake(Arc::new(InMemory::new()), &SimDisk::new(), 0);
        let (mut left, mut kept, mut now_ms) = (Shard::new(), Shard::new(), T0 + DAY_MS);
        for (mut events, first_id) in <[_; 3]>::from(batches).into_iter().zip([0, 10_000, 20_000]) {
            events.iter_mut().for_each(|event| event.time_ms = T0 + event.time_ms % (3 * HOUR_MS));
            let entry = encode_batches(now_ms, &[batch(&events, first_id)]);
            now_ms += 40 * DAY_MS;
            for shard in [&mut left, &mut kept] {
                shard.apply(&entry);
                shard.run_maintenance(now_ms);
            }
            leave(&mut left, now_ms);
        }
        // The last part of each window stays.
        let hours = files(&left, Grain::Hour);
        let lost = &hours[..hours.len() - 1];
        let largest = replace(&mut left, &lake, lost, SMALL, now_ms);
        // Subtraction may unpack the bins of a window.
        assert!(largest.0 <= 2 * SMALL.0 && largest.1 <= SMALL.1, "{largest:?}");
        assert!(lost.len() > 1 && files(&left, Grain::Hour).len() > 2);
        assert!(left.state.lost_windows().is_empty());
        block_on(compare(&left, &kept, &lake));
    });
}

#[test]
fn a_file_that_a_step_has_read_cannot_join_the_lost_ones() {
    let (mut shard, now_ms) = (golden_shard(), T0 + 40 * DAY_MS);
    shard.run_maintenance(now_ms);
    leave(&mut shard, now_ms);
    let hours = &files(&shard, Grain::Hour)[0];
    let mut rebuilding = Rebuilding::new(hours, AMPLE.0);
    assert!(rebuilding.add(hours));
    rebuilding.advance(rebuilding.remains(&shard.state).expect("a step").missing);
    assert!(!rebuilding.add(hours));
}

#[test]
fn what_cannot_be_rebuilt_makes_only_its_own_grain_incomplete() {
    let lake = lake(Arc::new(InMemory::new()), &SimDisk::new(), 0);
    let (mut shard, now_ms) = (golden_shard(), T0 + 40 * DAY_MS);
    shard.run_maintenance(now_ms);
    leave(&mut shard, now_ms);
    for lost in Grain::ALL {
        for file in files(&shard, lost).chunks(1) {
            replace(&mut shard, &lake, file, AMPLE, now_ms);
        }
        block_on(async {
            for grain in Grain::ALL {
                let all = query(grain, MetricSelector::All, Vec::new(), Wants::default());
                let answer = ask(&shard, &lake, &all).await;
                assert_eq!([answer.is_cut, cells(answer).is_empty()], [grain <= lost; 2]);
            }
        });
    }
}
