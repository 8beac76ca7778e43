//! Moving windows takes several steps. The leader may be lost between any two of them, and files
//! may come from different builds.

use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::time::MINUTE_MS;

use super::*;

/// A proposed log entry, with the contents of its files.
type Proposal = (HistoryEntry, Vec<Vec<u8>>);

async fn merged(shard: &Shard, lake: &Lake) -> Option<Proposal> {
    let (number, files) = shard.state.mergeable(|_| true)?;
    let unreadable = &files[0].file.name;
    let others = shard.state.mergeable(|name| name != unreadable).map(|(_, others)| others);
    assert!(others.iter().flatten().all(|kept| kept.file.name != *unreadable));
    let open = OpenFiles::default();
    let mut inputs = Vec::new();
    for kept in &files {
        let bytes = match kept.content() {
            Some(content) => content,
            None => lake.fetch(&kept.file).await.ok()?,
        };
        inputs.push(open.open(&kept.file, bytes).expect("it was checked"));
    }
    let inputs: Vec<_> =
        inputs.iter().map(|open| &**open).zip(files.iter().map(|kept| &kept.file)).collect();
    let Written { bytes, file } = merge(&inputs, SHARD, shard.index).expect("merges");
    let names = files.iter().map(|kept| kept.file.name.clone()).collect();
    Some((HistoryEntry { number, what: Move::Merge { names, file } }, vec![bytes]))
}

/// Runs the work of a leader up to its next log entry, which is not applied yet.
async fn propose(shard: &Shard, lake: &Lake) -> Option<Proposal> {
    if let Some(proposal) = merged(shard, lake).await {
        return Some(proposal);
    }
    if let Some(leaving) = shard.state.leaving(0) {
        let written = write_leaving(&leaving, SHARD).expect("writes");
        let (contents, files) =
            written.into_iter().map(|Written { bytes, file }| (bytes, file)).unzip();
        return Some((leaving.entry(files), contents));
    }
    let kept = shard.state.history_files().iter().find(|kept| !kept.is_stored())?.clone();
    lake.put(&kept.file, kept.content()?, None).await.ok()?;
    let what = Move::Store { name: kept.file.name.clone(), class: None };
    Some((HistoryEntry { number: shard.state.moves(), what }, Vec::new()))
}

/// Compares by minute, so that errors cannot cancel each other out.
pub async fn assert_equal(left: &Shard, kept: &Shard, lake: &Lake) {
    for grain in [Grain::Minute, Grain::Day] {
        let query = query(
            grain,
            MetricSelector::All,
            vec![DimensionRef::EventName, DimensionRef::Index(2)],
            Wants::ALL,
        );
        assert_same(
            &cells(ask(left, lake, &query).await),
            &cells(kept.state.query(&query).expect("answers")),
        );
    }
}

/// What happens to the last entry of a lost leader.
#[derive(Clone, Copy, Debug)]
enum Fate {
    First,
    Late,
    Never,
}

/// Number of rounds. Every fourth round adds an event for a time whose windows may already be in
/// history files.
const ROUNDS: u64 = 80;

#[test]
fn losing_the_leader_between_any_steps_loses_and_duplicates_nothing() {
    with_cases(
        1,
        (events(300..600), events(ROUNDS as usize..101), prop::collection::vec(any::<Fault>(), 60)),
        |(first, late, faults)| {
            for turn in 0..3 {
                block_on(lose_leaders(turn, &first, &late, faults.clone()));
            }
        },
    );
}

async fn lose_leaders(turn: u64, first: &[Event], late: &[Event], faults: Vec<Fault>) {
    let lake = lake(Arc::new(Faulty::new(InMemory::new(), faults)), &SimDisk::new(), 1 << 20);
    let (mut left, mut kept) = (Shard::new(), Shard::new());
    let mut now_ms = T0 + 3 * DAY_MS;
    [&mut left, &mut kept]
        .into_iter()
        .for_each(|shard| shard.apply(&encode_batches(now_ms, &[batch(first, 0)])));
    let (mut moved, mut kinds) = ([0; 3], [0; 3]);
    for (round, event) in (0..ROUNDS).zip(late) {
        [&mut left, &mut kept].into_iter().for_each(|shard| shard.run_maintenance(now_ms));
        now_ms += 5 * HOUR_MS;
        let lost = propose(&left, &lake).await;
        if round % 4 == 0 {
            // Events are counted while the next leader is elected.
            [&mut left, &mut kept].into_iter().for_each(|shard| {
                shard.apply(&encode_batches(
                    now_ms,
                    &[batch(std::slice::from_ref(event), 10_000 + round)],
                ))
            });
        }
        let next = propose(&left, &lake).await;
        let fate = [Fate::First, Fate::Late, Fate::Never][((turn + round) % 3) as usize];
        let order = match fate {
            Fate::First => [lost, next],
            Fate::Late => [next, lost],
            Fate::Never => [next, None],
        };
        for (entry, contents) in order.into_iter().flatten() {
            let before = left.state.moves();
            apply(&mut left, now_ms, &entry, &contents);
            if left.state.moves() > before {
                moved[fate as usize] += 1;
                kinds[usize::from(matches!(entry.what, Move::Merge { .. }))
                    + 2 * usize::from(matches!(entry.what, Move::Store { .. }))] += 1;
            }
        }
        if round % 8 == 7 {
            assert_equal(&left, &kept, &lake).await;
        }
    }
    assert!(
        moved.iter().chain(&kinds).all(|times| *times > 0),
        "by fate {moved:?}; left, merged, stored {kinds:?}"
    );
    // Unreferenced files are in the store too, and are removed by a sweep.
    let mut listed = lake.list_where(&|_, _, _| true, usize::MAX).await.expect("lists");
    let listed = listed.remove(&SHARD).unwrap_or_default();
    assert!(
        left.state
            .history_files()
            .iter()
            .all(|kept| !kept.is_stored() || listed.contains(&kept.file.name))
    );
}

#[test]
fn files_of_an_older_writer_are_merged_with_new_ones() {
    let golden = std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/rollups-v1.parquet"))
        .expect("golden");
    let new = write_leaving(&golden_shard().state.leaving(0).expect("its hours are closed"), SHARD)
        .expect("writes")
        .swap_remove(0);
    let old = HistoryFile {
        name: "old".to_owned(),
        bytes: golden.len() as u64,
        sha256: crate::digest(&golden),
        ..new.file.clone()
    };
    let open = OpenFiles::default();
    let [one, other] = [(&old, golden), (&new.file, new.bytes)]
        .map(|(file, bytes)| open.open(file, bytes.into()).expect("opens"));
    let Written { bytes, file } =
        merge(&[(&one, &old), (&other, &new.file)], SHARD, 9).expect("merges");
    assert_eq!(
        (file.events, file.windows),
        (2 * new.file.events, new.file.windows),
        "the same windows, each twice as much"
    );
    let merged = open.open(&file, bytes.into()).expect("opens");
    let mut rows = 0;
    let mut pairs = one.rows().zip(merged.rows());
    while let Some((Ok(one), Ok(both))) = pairs.next() {
        assert_eq!(
            (one.start_ms, 2 * one.values.count, 2.0 * one.values.sum),
            (both.start_ms, both.values.count, both.values.sum)
        );
        assert_eq!(
            one.values.users.estimate(),
            both.values.users.estimate(),
            "nobody is another one"
        );
        rows += 1;
    }
    assert!(
        rows == new.file.windows && one.keys().iter().eq(merged.keys().iter()),
        "{rows} of {}",
        new.file.windows
    );
}

/// Creates a history file that contains a single event.
pub(super) fn one_file() -> (HistoryFile, bytes::Bytes) {
    let event = Event {
        time_ms: T0 + MINUTE_MS,
        metric: 0,
        country: None,
        user: 1,
        value: None,
        weight: WEIGHT_ONE,
    };
    let mut shard = Shard::new();
    shard.apply(&encode_batches(T0, &[batch(&[event], 0)]));
    shard.run_maintenance(T0 + 2 * HOUR_MS);
    let written = write_leaving(&shard.state.leaving(0).expect("it is closed"), SHARD)
        .expect("writes")
        .swap_remove(0);
    (written.file, written.bytes.into())
}

#[test]
fn a_full_disk_prevents_neither_storing_nor_reading() {
    block_on(async {
        let (disk, (file, bytes)) = (SimDisk::new(), one_file());
        let lake = lake(Arc::new(InMemory::new()), &disk, 1 << 20);
        disk.set_capacity(Some(0));
        lake.put(&file, bytes.clone(), None).await.expect("is stored");
        assert_eq!(
            (lake.fetch(&file).await.expect("is read"), lake.stats().files),
            (bytes.clone(), 0)
        );
        disk.set_capacity(None);
        assert_eq!((lake.fetch(&file).await.expect("is read"), lake.stats().files), (bytes, 1));
    });
}

#[test]
fn a_refused_upload_is_an_error_unless_the_file_exists() {
    block_on(async {
        let (file, bytes) = one_file();
        let with =
            |faults| lake(Arc::new(Faulty::new(InMemory::new(), faults)), &SimDisk::new(), 1 << 20);
        with(vec![Fault::Conflict])
            .put(&file, bytes.clone(), None)
            .await
            .expect("it was there, as it should be");
        let denied = with(vec![Fault::Denied; 2])
            .put(&file, bytes, None)
            .await
            .expect_err("nothing is there")
            .to_string();
        assert!(
            denied.contains("ExpiredToken") && denied.contains("AWS_ACCESS_KEY_ID"),
            "{denied}"
        );
    });
}
