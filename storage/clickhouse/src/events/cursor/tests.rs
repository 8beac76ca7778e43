//! A model of a shard whose events move to files, which are merged and rewritten during an export.

use proptest::prelude::*;
use tallymesh_protocol::time::Grain;

use super::*;

#[derive(Default)]
struct World {
    index: u64,
    /// Numbers of the events that are not in files.
    recent: Range<u64>,
    files: Vec<(HistoryFile, Vec<u64>)>,
    cursor: Cursor,
    exported: BTreeSet<u64>,
    now_ms: i64,
}

impl World {
    fn arrive(&mut self, events: u64) {
        self.index += 1;
        self.recent.end += events;
    }

    /// Applies a move that was planned at the current index.
    fn add_files(&mut self, contents: impl IntoIterator<Item = Vec<u64>>) {
        for (mark, numbers) in contents.into_iter().enumerate() {
            let file = HistoryFile {
                tenant: "my-shop".to_owned(),
                grain: Grain::Day,
                from_ms: 0,
                to_ms: 1,
                name: format!("my-shop/events/data/month=2026-01/3-{}-{mark}.parquet", self.index),
                bytes: 1,
                sha256: String::new(),
                windows: 0,
                events: numbers.len() as u64,
                merges: 0,
                arrived_ms: Some(0),
            };
            self.files.insert(0, (file, numbers));
        }
        self.index += 1;
    }

    /// Moves events to two files, as if they were of two months.
    fn leave(&mut self, events: usize) {
        let (even, odd) = self.recent.by_ref().take(events).partition(|number| number % 2 == 0);
        self.add_files([even, odd]);
    }

    /// Sends some new events and files, and returns how many files it has tried.
    fn round(&mut self, events: u64, files: usize, is_lost: impl Fn(&[u64]) -> bool) -> usize {
        let all = Vec::from_iter(self.files.iter().map(|(file, _)| file));
        let due = self.cursor.plan(self.recent.start, &all, self.now_ms);
        let Checkpoint { gap, next, .. } = self.cursor.checkpoint().clone();
        let end = self.recent.end.min(next + events);
        self.exported.extend(next..end);
        self.cursor.events_sent(end, (end == self.recent.end).then_some(self.index));
        for (file, numbers) in due.iter().take(files).map(|at| &self.files[*at]) {
            if is_lost(numbers) {
                self.cursor.file_failed(file.name.clone(), "lost".to_owned(), self.now_ms);
            } else {
                self.exported.extend(numbers.iter().filter(|number| gap.contains(number)));
                self.cursor.file_sent(file.name.clone());
            }
        }
        due.len().min(files)
    }

    fn full_round(&mut self) -> usize {
        self.round(10_000, usize::MAX, |_| false)
    }

    fn restart(&mut self) {
        self.cursor = Cursor::at(self.cursor.checkpoint().clone());
    }

    fn with_ten_files() -> Self {
        let mut world = Self::default();
        world.arrive(50);
        (0..5).for_each(|_| world.leave(10));
        world
    }
}

#[test]
fn after_an_outage_only_the_files_written_since_are_read() {
    let mut world = World::default();
    for _ in 0..5 {
        world.arrive(10);
        assert_eq!(world.full_round(), 0);
        world.leave(10);
    }
    world.arrive(10);
    world.leave(10);
    world.restart();
    assert_eq!((world.full_round(), world.exported.len()), (2, 60));
}

#[test]
fn a_restart_resumes_at_the_first_move_that_was_not_sent() {
    let mut world = World::with_ten_files();
    world.round(0, 7, |_| false);
    world.round(0, 0, |_| false);
    assert_eq!(world.cursor.files_left(), 3);
    world.restart();
    assert_eq!((world.full_round(), world.exported.len()), (4, 50));
}

#[test]
fn an_unreadable_file_holds_up_nothing_and_is_tried_ever_less_often() {
    let (mut world, mut tried) = (World::with_ten_files(), Vec::new());
    for second in 0..20 {
        world.now_ms = second * 1_000;
        world.arrive(1);
        let files = world.round(1, usize::MAX, |numbers| numbers.contains(&0));
        tried.extend((files > 0).then_some((second, files)));
    }
    assert_eq!(tried, [(0, 10), (2, 1), (6, 1), (14, 1)]);
    assert_eq!((world.exported.len(), Vec::from_iter(world.cursor.failures())), (65, vec!["lost"]));

    // The file expires.
    world.files.pop();
    world.full_round();
    assert_eq!((world.cursor.failures().count(), &world.cursor.checkpoint().gap), (0, &(70..70)));
}

#[test]
fn only_events_that_expire_before_they_are_sent_are_counted() {
    let expired = |world: &World, gone_ms: i64, deleted: Vec<u64>| {
        let all = Vec::from_iter(world.files.iter().map(|(file, _)| file));
        world.cursor.count_expired(world.recent.start, &all, gone_ms, &Numbers::of(deleted))
    };
    let mut world = World::default();
    world.arrive(10);
    world.round(5, 0, |_| false);
    assert!(!world.cursor.misses_new_events(), "the first export is not over");
    world.full_round();
    assert!(world.cursor.misses_new_events());
    world.arrive(40);
    (0..5).for_each(|_| world.leave(10));
    for (files, lost) in [(10, 0), (8, 0), (6, 10)] {
        world.files.truncate(files);
        assert_eq!(expired(&world, 1, vec![]), lost, "with the newest {files} files");
    }
    assert_eq!(expired(&world, 1, vec![3, 11, 12]), 8, "deleted events are not missed");

    // Two files are sent. They expire together with the next one.
    world.round(0, 2, |_| false);
    assert_eq!(expired(&world, 1, vec![]), 0, "nothing is counted twice");
    world.files.retain(|(_, numbers)| numbers[0] > 30);
    assert_eq!(expired(&world, 1, vec![]), 5);
    assert_eq!(expired(&world, 0, vec![]), 0, "a file that has not expired was merged");

    world.round(0, 2, |_| false);
    world.files.iter_mut().for_each(|(file, _)| file.arrived_ms = Some(9));
    world.add_files([vec![5]]);
    world.round(0, 0, |_| false);
    world.files.remove(0);
    assert_eq!(expired(&world, 1, vec![]), 0, "an old file was rewritten, and has expired");
}

#[test]
fn a_restart_does_not_end_the_first_export() {
    for mut world in [World::default(), World::with_ten_files()] {
        world.arrive(10);
        world.round(5, 3, |_| false);
        world.restart();
        assert!(!world.cursor.misses_new_events());
        world.full_round();
        world.full_round();
        world.restart();
        assert!(world.cursor.misses_new_events());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, ..ProptestConfig::default() })]
    #[test]
    fn no_event_is_missed(steps in prop::collection::vec((0..8u8, 0..60usize), 1..80)) {
        let (mut world, mut saved) = (World::default(), vec![Checkpoint::default()]);
        for (kind, n) in steps {
            match kind {
                0 | 1 => world.arrive(n as u64 % 10),
                2 => world.leave(n % 12),
                // One or two files are replaced, without their last event.
                3 if world.files.len() > 1 => {
                    let mut take = |_| world.files.remove(n % world.files.len()).1;
                    let mut numbers = Vec::from_iter((0..=n % 2).flat_map(&mut take));
                    numbers.pop();
                    world.add_files([numbers]);
                }
                // A new leader may find an earlier checkpoint.
                4 => world.cursor = Cursor::at(saved[saved.len().saturating_sub(1 + n % 3)].clone()),
                _ => {
                    world.now_ms += 1_000;
                    world.round(n as u64 % 5, n % 4, |numbers| (numbers.len() + n) % 3 == 0);
                    saved.push(world.cursor.checkpoint().clone());
                }
            }
        }
        world.now_ms += 3_600_000;
        world.full_round();
        prop_assert_eq!(world.full_round(), 0);
        prop_assert_eq!(world.cursor.checkpoint().gap.start, world.recent.end);
        let kept = world.files.into_iter().flat_map(|(_, numbers)| numbers).chain(world.recent);
        prop_assert!(BTreeSet::from_iter(kept).is_subset(&world.exported));
    }
}
