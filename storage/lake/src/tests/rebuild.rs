//! Lost files of hours and days are rebuilt from the next finer grain.

use tallymesh_protocol::history::HistoryFile;
use tallymesh_storage::shard::lost::Remains;

use super::*;
use crate::windows::rebuild::Rebuilt;

/// Replaces a file without reading it.
fn replace(shard: &mut Shard, lake: &Lake, lost: &HistoryFile, now_ms: i64) {
    let (open, mut rebuilt) = (OpenFiles::default(), Rebuilt::default());
    for start_ms in (lost.from_ms..lost.to_ms).step_by(lost.grain.ms() as usize) {
        let Some(remains) = shard.state.remains(std::slice::from_ref(lost), start_ms) else {
            break;
        };
        let Remains { finer, own, mut missing } = remains;
        let open = |kept: &_| open_here(&open, lake, kept).filter(|_| kept.file != *lost);
        let (finer, own) = (finer.reader(Wants::ALL, 20_000), own.reader(Wants::ALL, 20_000));
        finer.read_all(&open, |window, extra| missing.add(window, extra)).expect("reads");
        own.read_all(&open, |window, extra| missing.subtract(window, extra)).expect("reads");
        rebuilt.add(start_ms, missing.into_windows());
    }
    let written = rebuilt.write(lost, &shard.state.dimension_names(), SHARD, shard.index);
    let (bytes, file) = written.expect("writes").map(|of| (of.bytes, of.file)).unzip();
    let what = Move::ReplaceLost { names: vec![lost.name.clone()], file };
    apply(shard, now_ms, &HistoryEntry { number: shard.state.moves(), what }, bytes.as_slice());
    assert!(shard.state.history_files().iter().all(|kept| kept.file != *lost));
}

fn files(shard: &Shard, grain: Grain) -> Vec<HistoryFile> {
    let all = shard.state.history_files().iter().map(|kept| kept.file.clone());
    all.filter(|file| file.grain == grain).collect()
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
        assert!(lost.len() >= 4, "{lost:?}");
        // Each rebuilt part would make up for the errors in the one before.
        for some in [&lost[..1], &lost[1..]] {
            some.iter().for_each(|file| replace(&mut left, &lake, file, now_ms));
            assert!(left.state.lost_windows().is_empty());
            block_on(compare(&left, &kept, &lake));
        }
    });
}

#[test]
fn what_cannot_be_rebuilt_makes_only_its_own_grain_incomplete() {
    let lake = lake(Arc::new(InMemory::new()), &SimDisk::new(), 0);
    let (mut shard, now_ms) = (golden_shard(), T0 + 40 * DAY_MS);
    shard.run_maintenance(now_ms);
    leave(&mut shard, now_ms);
    for lost in Grain::ALL {
        files(&shard, lost).iter().for_each(|file| replace(&mut shard, &lake, file, now_ms));
        block_on(async {
            for grain in Grain::ALL {
                let all = query(grain, MetricSelector::All, Vec::new(), Wants::default());
                let answer = ask(&shard, &lake, &all).await;
                assert_eq!([answer.is_cut, cells(answer).is_empty()], [grain <= lost; 2]);
            }
        });
    }
}
