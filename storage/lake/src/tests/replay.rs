//! Recomputed windows in history files: compares two replicas, one of which is lost and restored
//! from its snapshot, with a shard that counted the corrected events from the beginning.

use tallymesh_protocol::command::encode_replay;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::replay::{Days, ReplayEntry, ReplayOf, ReplayStep};
use tallymesh_storage::files::ShardFiles;

use super::*;
use crate::windows::rewrite::rewrite;

const OPTIONS: ShardOptions = ShardOptions { dedup_memory_bytes_max: 1 << 20 };
/// The days for which metric 2 is recomputed: the first of the two.
const ANEW: Days = Days { from_ms: T0, to_ms: T0 + DAY_MS };

fn corrected(event: &Event) -> Event {
    if event.metric == 2 && ANEW.contains(event.time_ms) {
        return Event {
            country: Some(9),
            value: event.value.map(|value| value + 1.0),
            ..event.clone()
        };
    }
    event.clone()
}

/// Two replicas that apply the same entries.
struct Replicas {
    all: [Shard; 2],
    files: ShardFiles,
    now_ms: i64,
}

impl Replicas {
    fn apply(&mut self, command: &[u8]) {
        self.all.iter_mut().for_each(|shard| shard.apply(command));
        let [one, other] = &self.all;
        assert_eq!(one.state.checksum(), other.state.checksum());
    }

    fn step(&mut self, step: ReplayStep, batch: &[u8]) {
        self.apply(&encode_replay(self.now_ms, &ReplayEntry { attempt: 1, step }, batch));
    }

    fn move_to(&mut self, entry: &HistoryEntry, contents: &[Vec<u8>]) {
        self.apply(&encode_history(self.now_ms, entry, contents));
    }

    /// The second replica is lost, and starts from its last snapshot.
    fn crash(&mut self) {
        let lost = &mut self.all[1];
        let saved = lost.state.save_plan().write(&self.files, b"").expect("saves");
        lost.state.mark_saved(&saved);
        lost.state = ShardState::open(&self.files, OPTIONS).expect("opens").expect("was saved").0;
    }

    async fn compare(&self, right: &Shard, lake: &Lake) {
        for shard in &self.all {
            steps::assert_equal(shard, right, lake).await;
        }
    }
}

fn opened(kept: &KeptFile) -> Arc<crate::windows::read::ParquetHistory> {
    OpenFiles::default().open(&kept.file, kept.content().expect("it is here")).expect("opens")
}

/// Returns the names of the files that contain windows of the metric, and for each file whether it
/// also contains other windows.
fn with_metric(state: &ShardState) -> Vec<(String, bool)> {
    let of = |kept: &Arc<KeptFile>| {
        let open = opened(kept);
        let keys = open.keys();
        let metric = |place| keys.get(place).expect("a key").metric == "metric2";
        let count = (0..keys.len() as u32).filter(|place| metric(*place)).count();
        (count > 0).then(|| (kept.file.name.clone(), count < keys.len()))
    };
    state
        .history_files()
        .iter()
        .filter(|kept| kept.file.from_ms < ANEW.to_ms)
        .filter_map(of)
        .collect()
}

#[test]
fn recomputed_windows_replace_those_in_files_at_one_log_entry() {
    with_cases(4, (events(60..900), events(1..60)), |(first, late)| {
        block_on(async {
            let lake = lake(Arc::new(InMemory::new()), &SimDisk::new(), 1 << 20);
            let files = ShardFiles::open(Arc::new(SimDisk::new()), "/shard").expect("opens");
            let mut replicas = Replicas { all: [Shard::new(), Shard::new()], files, now_ms: T0 };
            let (mut before, mut after) = (Shard::new(), Shard::new());
            for (events, first_id) in [(&first, 0), (&late, 10_000)] {
                let right: Vec<Event> = events.iter().map(corrected).collect();
                let (old, new) = (
                    encode_batches(replicas.now_ms, &[batch(events, first_id)]),
                    encode_batches(replicas.now_ms, &[batch(&right, first_id)]),
                );
                replicas.apply(&old);
                before.apply(&old);
                after.apply(&new);
                replicas.now_ms += 40 * DAY_MS;
                for hour in 0..4 {
                    let tick = encode_tick(replicas.now_ms + hour * HOUR_MS);
                    replicas.apply(&tick);
                    [&mut before, &mut after].into_iter().for_each(|shard| shard.apply(&tick));
                }
                replicas.now_ms += 4 * HOUR_MS;
                // Late daily windows stay in memory, alongside the files.
                while let Some(leaving) = replicas.all[0]
                    .state
                    .leaving(0)
                    .filter(|leaving| first_id == 0 || leaving.windows.grain < Grain::Day)
                {
                    let written = write_leaving(&leaving, SHARD).expect("writes");
                    let (contents, files): (Vec<_>, Vec<_>) =
                        written.into_iter().map(|Written { bytes, file }| (bytes, file)).unzip();
                    replicas.move_to(&leaving.entry(files), &contents);
                }
            }
            replicas.compare(&before, &lake).await;

            let (tenant, metric) = ("default".to_owned(), "metric2".to_owned());
            let of = ReplayOf {
                number: 1,
                tenant: tenant.clone(),
                metric: metric.clone(),
                definitions_version: 0,
                days: vec![ANEW],
                metrics: Vec::new(),
            };
            replicas.step(ReplayStep::Begin(of), &[]);
            let mut pieces = 0;
            for (events, first_id) in [(&first, 0), (&late, 10_000)] {
                for (at, event) in events
                    .iter()
                    .enumerate()
                    .filter(|(_, event)| event.metric == 2 && ANEW.contains(event.time_ms))
                {
                    replicas.step(
                        ReplayStep::Count { piece: pieces },
                        &batch(&[corrected(event)], first_id + at as u64),
                    );
                    pieces += 1;
                }
            }
            replicas.crash();
            replicas.step(ReplayStep::Whole { pieces }, &[]);
            replicas.compare(&before, &lake).await;

            // Another node was about to merge two files with the old windows.
            let hours: Vec<Arc<KeptFile>> = replicas.all[0]
                .state
                .history_files()
                .iter()
                .filter(|kept| kept.file.grain == Grain::Hour)
                .cloned()
                .collect();
            let open: Vec<_> = hours.iter().map(|kept| opened(kept)).collect();
            let inputs: Vec<(_, &HistoryFile)> =
                open.iter().map(|open| &**open).zip(hours.iter().map(|kept| &kept.file)).collect();
            let merged = merge(&inputs, SHARD, 1).expect("merges");
            let names = hours.iter().map(|kept| kept.file.name.clone()).collect();
            let moves = replicas.all[0].state.moves();
            let late_merge =
                HistoryEntry { number: moves, what: Move::Merge { names, file: merged.file } };

            let parts: Vec<String> =
                with_metric(&replicas.all[0].state).into_iter().map(|(name, _)| name).collect();
            let has_any = !parts.is_empty();
            replicas.step(
                ReplayStep::Swap {
                    tenant,
                    metric,
                    moves,
                    files: Vec::new(),
                    parts,
                    metrics: Vec::new(),
                    holders: None,
                    reschedules: true,
                },
                &[],
            );
            assert!(replicas.all[0].state.has_replayed(1));
            replicas.move_to(&late_merge, &[merged.bytes]);
            replicas.compare(&after, &lake).await;
            replicas.crash();
            replicas.compare(&after, &lake).await;

            // The files are rewritten without the old windows, one after the other.
            let mut written = 0;
            while let state = &replicas.all[0].state
                && let Some(kept) =
                    state.history_files().iter().find(|kept| !kept.is_whole()).cloned()
            {
                let (number, gone) = (state.moves(), state.own_gone().clone());
                let anew =
                    rewrite(&opened(&kept), &kept, SHARD, 1, &gone, i64::MIN).expect("writes");
                let (contents, file): (Option<Vec<u8>>, Option<HistoryFile>) =
                    anew.map(|Written { bytes, file }| (bytes, file)).unzip();
                let entry = HistoryEntry {
                    number,
                    what: Move::Rewrite { name: kept.file.name.clone(), file },
                };
                replicas.move_to(&entry, contents.as_slice());
                written += 1;
                if written == 2 {
                    replicas.crash();
                }
                replicas.compare(&after, &lake).await;
            }
            let has_old = |kept: &Arc<KeptFile>| {
                let open = opened(kept);
                let mut found = false;
                let is_old = |key: u32| {
                    open.keys().get(key).is_some_and(|key| {
                        key.metric == "metric2" && key.dimensions().nth(2) != Some(Some("C9"))
                    })
                };
                let read =
                    open.read(ANEW.from_ms..ANEW.to_ms, Wants::default(), &is_old, &mut |_| {
                        found = true;
                        Ok(())
                    });
                read.expect("reads");
                found
            };
            assert!(!has_any || written > 0);
            assert!(
                !replicas.all[0].state.history_files().iter().any(has_old),
                "they are gone from the disk, too"
            );
        });
    });
}
