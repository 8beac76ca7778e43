//! Answers stay the same while windows move to files and to the store, and files are merged.

use tallymesh_protocol::command::encode_configure;
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_storage::shard::initial_settings;

use super::*;

#[test]
fn answers_from_files_equal_those_of_a_shard_in_memory() {
    with_cases(
        12,
        (events(1..1_500), events(1..60), prop::collection::vec(any::<Fault>(), 40)),
        |(first, late, faults)| {
            block_on(async {
                let disk = SimDisk::new();
                // The cache is smaller than what a query reads.
                let lake = lake(Arc::new(Faulty::new(InMemory::new(), faults)), &disk, 20_000);
                let (mut left, mut kept) = (Shard::new(), Shard::new());
                let mut now_ms = T0;
                for (batch, wait_ms) in
                    [(batch(&first, 0), 3 * DAY_MS), (batch(&late, 10_000), 40 * DAY_MS)]
                {
                    for shard in [&mut left, &mut kept] {
                        shard.apply(&encode_batches(now_ms, std::slice::from_ref(&batch)));
                        shard.run_maintenance(now_ms + wait_ms);
                    }
                    now_ms += wait_ms;
                    leave(&mut left, now_ms);
                    compare(&left, &kept, &lake).await;
                    store(&mut left, &lake, now_ms).await;
                    compare(&left, &kept, &lake).await;
                }
                assert_eq!(left.state.stats().windows.blocks, 0);
                assert!(
                    left.state.history_files().len() >= 5,
                    "twice minutes and hours, days when their month was over"
                );
                merge_all(&mut left, &lake, now_ms).await;
                forget_all(&mut left, now_ms);
                compare(&left, &kept, &lake).await;
            });
        },
    );
}

/// Merges the files of each grain.
async fn merge_all(shard: &mut Shard, lake: &Lake, now_ms: i64) {
    for grain in Grain::ALL {
        let open = OpenFiles::default();
        let files: Vec<Arc<KeptFile>> = shard
            .state
            .history_files()
            .iter()
            .filter(|kept| kept.file.grain == grain)
            .cloned()
            .collect();
        let mut inputs = Vec::new();
        for kept in &files {
            let bytes = loop {
                if let Ok(bytes) = lake.fetch(&kept.file).await {
                    break bytes;
                }
            };
            inputs.push(open.open(&kept.file, bytes).expect("it was checked"));
        }
        let inputs: Vec<_> =
            inputs.iter().map(|open| &**open).zip(files.iter().map(|kept| &kept.file)).collect();
        let Written { bytes, file } = merge(&inputs, SHARD, shard.index).expect("merges");
        assert_eq!(file.events, files.iter().map(|kept| kept.file.events).sum::<u64>());
        assert!(file.windows <= files.iter().map(|kept| kept.file.windows).sum::<u64>());
        let names = files.iter().map(|kept| kept.file.name.clone()).collect();
        let entry = HistoryEntry { number: shard.state.moves(), what: Move::Merge { names, file } };
        apply(shard, now_ms, &entry, &[bytes]);
    }
    assert_eq!(shard.state.history_files().len(), 3);
}

fn forget_all(shard: &mut Shard, now_ms: i64) {
    let keys = (0..shard.state.stats().keys as u32).collect();
    for keys in [Vec::new(), keys] {
        let entry = HistoryEntry { number: shard.state.moves(), what: Move::Forget { keys } };
        apply(shard, now_ms, &entry, &[]);
    }
    assert_eq!(shard.state.stats().keys, 0);
}

#[test]
fn the_greatest_value_of_a_millisecond_is_the_last_in_memory_and_in_files() {
    let event = |n: u32| Event {
        time_ms: T0 + 7,
        metric: 1,
        country: Some((n % 4) as u8),
        user: 0,
        value: Some(f64::from(n * 37 % 100) - 200.0),
        weight: WEIGHT_ONE,
    };
    let mut shard = Shard::new();
    // Once it is on, outdated settings do not switch it off.
    for last_by_value in [true, false] {
        shard.apply(&encode_configure(T0, &ShardSettings { last_by_value, ..initial_settings() }));
    }
    block_on(async {
        let lake = lake(Arc::new(InMemory::new()), &SimDisk::new(), 1 << 20);
        let check = async |shard: &Shard| {
            for grain in Grain::ALL {
                let all = query(grain, MetricSelector::All, Vec::new(), Wants::ALL);
                let cell = cells(ask(shard, &lake, &all).await).into_values().next();
                assert_eq!(cell.and_then(|cell| Some(cell.last?.value)), Some(-101.0));
            }
        };
        // The later ones meet the greatest when it is in a file.
        for (days, numbers) in [(0, 0..50), (40, 50..100)] {
            let (now_ms, events) = (T0 + days * DAY_MS, Vec::from_iter(numbers.clone().map(event)));
            shard.apply(&encode_batches(now_ms, &[batch(&events, numbers.start.into())]));
            check(&shard).await;
            shard.run_maintenance(now_ms + 35 * DAY_MS);
            check(&shard).await;
            leave(&mut shard, now_ms + 36 * DAY_MS);
            check(&shard).await;
        }
    });
    assert!(!shard.state.history_files().is_empty());
}
