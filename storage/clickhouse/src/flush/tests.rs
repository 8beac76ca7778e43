//! Simulates two nodes, shards that change their leader, and a ClickHouse that fails, loses rows
//! and answers late. For every seed, once the faults end, ClickHouse must have the same content as
//! the shards. While history files are unreadable, it may lack only their hours.

use std::hash::{DefaultHasher, Hash, Hasher};

use proptest::prelude::*;
use tallymesh_protocol::time::{Grain, HOUR_MS};

use super::rounds::REFUSALS_MAX;
use super::shard::{HOUR_KEYS_MAX, POSTPONED_HOURS_MAX};
use super::*;

const SHARDS: u16 = 3;
/// Number of changes that a shard's feed remembers.
const FEED_MAX: usize = 16;
/// Number of hours that count as a month here.
const MONTH_HOURS: i64 = 3;
/// Number of differences that one comparison reports.
const DIFFERING_MAX: usize = 2;

fn failure(passes: bool) -> Failure {
    Failure { passes, code: None, text: "planted".to_owned() }
}

fn archived(hours: impl IntoIterator<Item = (ShardId, MetricHour)>) -> LeftOut {
    let unreadable = hours.into_iter().map(|hour| (hour, "archived".into())).collect();
    LeftOut { unreadable, ..LeftOut::default() }
}

/// The log of a shard: for each entry, the hour of a metric that it changed. The content of an hour
/// is the number of its changes.
#[derive(Default)]
struct Log(Vec<MetricHour>);

impl Log {
    fn content(&self, hour: MetricHour, index: usize) -> u64 {
        self.0[..index].iter().filter(|changed| **changed == hour).count() as u64
    }

    fn changes(&self, since: u64, closed_ms: i64) -> Changes {
        let (since, until) = (since as usize, self.0.len());
        // The feed returns the hours that it still remembers, and sets `everything` if some are
        // missing.
        let from = since.max(until.saturating_sub(FEED_MAX)).min(until);
        let hours: BTreeSet<MetricHour> = self.0[from..].iter().copied().collect();
        let hours = hours.into_iter().map(|hour| Wanted { hour, keys: None }).collect();
        Changes { until: until as u64, everything: from > since, closed_ms, hours }
    }
}

#[derive(Default)]
struct World {
    now_ms: i64,
    logs: [Log; SHARDS as usize],
    /// The rows in ClickHouse: version and content.
    rows: BTreeMap<(ShardId, MetricHour), (u64, u64)>,
    progress: BTreeMap<ShardId, u64>,
    /// Hours that are in unreadable history files.
    unreadable: BTreeSet<(ShardId, i64)>,
    /// Actions that nodes have started but not completed.
    begun: Vec<(usize, Begun)>,
}

enum Begun {
    Effect(Effect),
    /// Rows that were read and are on their way to ClickHouse.
    Rows(Vec<(ShardId, MetricHour, u64, u64)>, LeftOut),
    Answer(Input),
}

impl World {
    fn compare(&self, shards: &[ShardId], stretch: Stretch) -> Compared {
        let (mut differing, mut rest_ms, mut skipped) = (Vec::new(), None, BTreeMap::new());
        for hour_ms in (stretch.from_ms..stretch.to_ms).step_by(HOUR_MS as usize) {
            if differing.len() >= DIFFERING_MAX {
                rest_ms = Some(hour_ms);
                break;
            }
            for &shard in shards {
                if self.unreadable.contains(&(shard, hour_ms)) {
                    skipped.insert(shard, "archived".to_owned());
                    continue;
                }
                let log = &self.logs[usize::from(shard.0)];
                let hours: BTreeSet<MetricHour> =
                    log.0.iter().filter(|hour| hour.hour_ms == hour_ms).copied().collect();
                let is_odd = |hour: &MetricHour| {
                    self.rows
                        .get(&(shard, *hour))
                        .is_none_or(|row| row.1 != log.content(*hour, log.0.len()))
                };
                let found = hours.into_iter().filter(is_odd);
                differing.extend(found.map(|hour| Differing {
                    shard,
                    metric: hour.metric,
                    from_ms: hour_ms,
                    to_ms: hour_ms + HOUR_MS,
                    index: log.0.len() as u64,
                }));
            }
        }
        Compared::Done { differing, rest_ms, skipped }
    }

    /// Completes an action.
    fn go_on(&mut self, at: usize, fault: u8) -> Option<(usize, Input)> {
        let (node, begun) = self.begun.swap_remove(at);
        let answer = match begun {
            Begun::Answer(input) => input,
            Begun::Rows(rows, left_out) => {
                // Only some of the rows may arrive, and the answer may be lost.
                let arrived = if fault == 1 { rows.len() / 2 } else { rows.len() };
                for (shard, hour, version, content) in rows.into_iter().take(arrived) {
                    let row = self.rows.entry((shard, hour)).or_default();
                    *row = (*row).max((version, content));
                }
                Input::Written(if fault == 1 || fault == 2 {
                    Err(failure(fault == 1))
                } else {
                    Ok(left_out)
                })
            }
            Begun::Effect(Effect::Write(batch)) => {
                let read = batch.into_iter().flat_map(|(shard, hours)| {
                    hours.into_iter().map(move |wanted| (shard, wanted.hour))
                });
                let (unread, read): (Vec<_>, Vec<_>) = read
                    .partition(|(shard, hour)| self.unreadable.contains(&(*shard, hour.hour_ms)));
                let logs = &self.logs;
                let rows = read.into_iter().map(|(shard, hour)| {
                    let log = &logs[usize::from(shard.0)];
                    (shard, hour, log.0.len() as u64, log.content(hour, log.0.len()))
                });
                let rows = rows.collect();
                self.begun.push((node, Begun::Rows(rows, archived(unread))));
                return None;
            }
            Begun::Effect(Effect::AskProgress(shards)) => {
                let known = shards.into_iter().map(|shard| {
                    (shard, Known::UpTo(self.progress.get(&shard).copied().unwrap_or(0)))
                });
                Input::Progress(if fault == 1 { Err(failure(true)) } else { Ok(known.collect()) })
            }
            Begun::Effect(Effect::AskChanges { shard, since }) => {
                let changes = self.logs[usize::from(shard.0)].changes(since, self.now_ms - HOUR_MS);
                let input =
                    Input::Changed { shard, since, changes: (fault != 1).then_some(changes) };
                self.begun.push((node, Begun::Answer(input)));
                return None;
            }
            Begun::Effect(Effect::Save(further)) => {
                if fault != 1 {
                    for (shard, index) in further {
                        let known = self.progress.entry(shard).or_default();
                        *known = (*known).max(index);
                    }
                }
                Input::Saved(if fault == 0 { Ok(()) } else { Err(failure(true)) })
            }
            Begun::Effect(Effect::Survey(_)) => {
                let month = |start: i64| {
                    let stretch = Stretch {
                        grain: Grain::Hour,
                        from_ms: start * HOUR_MS,
                        to_ms: (start + MONTH_HOURS) * HOUR_MS,
                    };
                    let rows = self.rows.iter().filter(|((_, hour), _)| {
                        (stretch.from_ms..stretch.to_ms).contains(&hour.hour_ms)
                    });
                    let mut files = DefaultHasher::new();
                    rows.for_each(|row| row.hash(&mut files));
                    Month { stretch, files: Some(files.finish()) }
                };
                let months = (90..120).step_by(MONTH_HOURS as usize).map(month).collect();
                self.begun.push((
                    node,
                    Begun::Answer(Input::Surveyed(if fault == 1 {
                        Err("planted".to_owned())
                    } else {
                        Ok(months)
                    })),
                ));
                return None;
            }
            Begun::Effect(Effect::Compare { shards, stretch }) => {
                let compared = match fault {
                    1 => Compared::Failed("planted".to_owned()),
                    2 => Compared::TooMuch("planted".to_owned()),
                    _ => self.compare(&shards, stretch),
                };
                self.begun.push((node, Begun::Answer(Input::Compared(compared))));
                return None;
            }
        };
        Some((node, answer))
    }
}

#[derive(Clone, Debug)]
enum Step {
    Change { shard: u16, metric: u32, hours_ago: i64 },
    Pass { ms: i64 },
    Lead { shards: u16 },
    GoOn { pick: usize, fault: u8 },
    Restart { node: usize },
    Delete { pick: usize },
    Archive { shard: u16, hour: i64 },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    any::<bool>().prop_flat_map(|deletes| prop::collection::vec(step(deletes), 1..150))
}

fn step(deletes: bool) -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..SHARDS, 0..3u32, 0..4i64)
            .prop_map(|(shard, metric, hours_ago)| Step::Change { shard, metric, hours_ago }),
        4 => (1..90_000i64).prop_map(|ms| Step::Pass { ms }),
        1 => (0..1u16 << SHARDS).prop_map(|shards| Step::Lead { shards }),
        12 => (any::<usize>(), 0..8u8)
            .prop_map(
                |(pick, fault)| Step::GoOn { pick, fault: if fault > 2 { 0 } else { fault } }
            ),
        1 => (0..2usize).prop_map(|node| Step::Restart { node }),
        1 => (0..SHARDS, 97..101i64).prop_map(|(shard, hour)| Step::Archive { shard, hour }),
        u32::from(deletes) => any::<usize>().prop_map(|pick| Step::Delete { pick }),
    ]
}

#[test]
fn late_keys_of_a_waiting_hour_are_limited() {
    let (mut shard, hour) = (Shard::default(), MetricHour { metric: 0, hour_ms: 0 });
    let max = HOUR_KEYS_MAX as u32;
    for (keys, held) in
        [(0..1, Some(1)), (1..max, Some(HOUR_KEYS_MAX)), (max..max + 1, None), (0..1, None)]
    {
        let keys = keys.map(|id| ChangedKey { id, fingerprint: 0 });
        shard.put(Wanted { hour, keys: Some(keys.collect()) }, 0, 0, false);
        assert_eq!(shard.waiting[&hour].keys.as_ref().map(BTreeSet::len), held);
    }
}

#[test]
fn a_failed_comparison_is_reported_and_continues_later() {
    let mut flusher = Flusher::new(Options { open_every_ms: 1, compare_every_ms: 1_000 });
    let stretch = |from_ms| Stretch { grain: Grain::Hour, from_ms, to_ms: from_ms + HOUR_MS };
    flusher.step(Input::LedShards(vec![ShardId(0)]), 0);
    flusher.step(Input::Progress(Ok(vec![(ShardId(0), Known::UpTo(5))])), 0);
    assert_eq!(flusher.status(3_000).overdue, None);
    let effects = flusher.step(Input::Tick, 1_000);
    assert!(effects.contains(&Effect::Survey(vec![ShardId(0)])), "{effects:?}");
    let months = [0, HOUR_MS].map(|from_ms| Month { stretch: stretch(from_ms), files: None });
    let compare =
        |from_ms| [Effect::Compare { shards: vec![ShardId(0)], stretch: stretch(from_ms) }];
    assert_eq!(flusher.step(Input::Surveyed(Ok(months.to_vec())), 1_000), compare(HOUR_MS));
    let done = || {
        Input::Compared(Compared::Done {
            differing: Vec::new(),
            rest_ms: None,
            skipped: BTreeMap::new(),
        })
    };
    assert_eq!(flusher.step(done(), 1_000), compare(0));
    assert!(
        flusher.step(Input::Compared(Compared::Failed("no answer".to_owned())), 1_000).is_empty()
    );
    let status = flusher.status(4_000);
    assert_eq!(
        (status.overdue.as_deref(), status.compare_left, status.compared_ms),
        (Some("no answer"), 1, Some(0))
    );
    assert_eq!(
        flusher.step(Input::Tick, 2_000),
        compare(0),
        "what was compared is not asked again"
    );
    flusher.step(done(), 2_000);
    let status = flusher.status(2_000);
    assert_eq!((status.overdue, status.compare_left, status.compared_ms), (None, 0, Some(1_000)));
}

#[test]
fn an_hour_that_changes_during_a_failed_write_has_waited_since_its_first_change() {
    let mut flusher = Flusher::new(Options { open_every_ms: 600_000, compare_every_ms: i64::MAX });
    let hour = MetricHour { metric: 0, hour_ms: 0 };
    let changed = |since, until| {
        let hours = vec![Wanted { hour, keys: None }];
        let changes = Changes { until, everything: false, closed_ms: HOUR_MS, hours };
        Input::Changed { shard: ShardId(0), since, changes: Some(changes) }
    };
    flusher.step(Input::LedShards(vec![ShardId(0)]), 0);
    flusher.step(Input::Progress(Ok(vec![(ShardId(0), Known::UpTo(5))])), 0);
    flusher.step(changed(5, 10), 1_000);
    flusher.step(Input::Tick, 3_000);
    flusher.step(changed(10, 12), 4_000);
    assert_eq!(Vec::from_iter(flusher.unwritten()), [(hour, 4_000), (hour, 1_000)]);
    flusher.step(Input::Written(Err(failure(true))), 5_000);
    assert_eq!(Vec::from_iter(flusher.unwritten()), [(hour, 1_000)]);
    assert_eq!(flusher.status(5_000).due_since_ms, Some(1_000));
}

#[test]
fn a_returning_shard_reports_no_state_before_its_position_is_known() {
    let mut flusher = Flusher::new(Options { open_every_ms: 600_000, compare_every_ms: i64::MAX });
    let changed = |since, until, hour_ms| {
        let hours = vec![Wanted { hour: MetricHour { metric: 0, hour_ms }, keys: None }];
        let changes = Changes { until, everything: false, closed_ms: HOUR_MS, hours };
        Input::Changed { shard: ShardId(0), since, changes: Some(changes) }
    };
    flusher.step(Input::LedShards(vec![ShardId(0)]), 0);
    flusher.step(Input::Progress(Ok(vec![(ShardId(0), Known::UpTo(5))])), 0);
    flusher.step(changed(5, 10, HOUR_MS), 0);
    flusher.step(changed(10, 12, 0), 1_000);
    let effects = flusher.step(Input::Tick, 3_000);
    assert!(effects.iter().any(|effect| matches!(effect, Effect::Write(_))), "{effects:?}");
    // The open hour is forgotten, while the other one is being written.
    flusher.step(Input::LedShards(Vec::new()), 3_000);
    flusher.step(Input::LedShards(vec![ShardId(0)]), 3_000);
    flusher.step(Input::Saved(Err(failure(true))), 3_000);
    let effects = flusher.step(Input::Tick, 4_000);
    assert!(effects.is_empty(), "{effects:?}");
}

#[test]
fn replaced_windows_are_written_before_they_are_compared() {
    let mut flusher = Flusher::new(Options { open_every_ms: 600_000, compare_every_ms: 3_600_000 });
    flusher.step(Input::LedShards(vec![ShardId(0)]), 0);
    flusher.step(Input::Progress(Ok(vec![(ShardId(0), Known::UpTo(5))])), 0);
    let hours = vec![Wanted { hour: MetricHour { metric: 0, hour_ms: 0 }, keys: None }];
    let changes = Changes { until: 9, everything: true, closed_ms: HOUR_MS, hours };
    flusher.step(Input::Changed { shard: ShardId(0), since: 5, changes: Some(changes) }, 0);
    let is_compared = |effects: Vec<Effect>| effects.contains(&Effect::Survey(vec![ShardId(0)]));
    assert!(!is_compared(flusher.step(Input::Tick, 2_000)), "it is being written");
    assert!(!is_compared(flusher.step(Input::Tick, 2_500)), "it is on its way");
    assert!(is_compared(flusher.step(Input::Written(Ok(LeftOut::default())), 3_000)));
}

#[test]
fn unreadable_hours_never_fill_the_queue_and_are_not_recorded_as_written() {
    let mut flusher = Flusher::new(Options { open_every_ms: 1, compare_every_ms: i64::MAX });
    let shard = ShardId(0);
    flusher.step(Input::LedShards(vec![shard]), 0);
    flusher.step(Input::Progress(Ok(vec![(shard, Known::UpTo(5))])), 0);
    let wanted = |metric| Wanted { hour: MetricHour { metric, hour_ms: 0 }, keys: None };
    let hours = (0..FAILING_HOURS_MAX as u32).map(wanted).collect();
    let changes = Some(Changes { until: 9, everything: false, closed_ms: HOUR_MS, hours });
    flusher.step(Input::Changed { shard, since: 5, changes }, 0);
    let mut effects = flusher.step(Input::Tick, 0);
    while flusher.is_writing {
        let left_out = archived(flusher.writing.keys().copied());
        effects.extend(flusher.step(Input::Written(Ok(left_out)), 10));
    }
    let status = flusher.status(20);
    assert_eq!((status.waiting, status.due_since_ms), (POSTPONED_HOURS_MAX, Some(10)));
    assert!(effects.contains(&Effect::AskChanges { shard, since: 9 }));
    assert!(effects.contains(&Effect::Survey(vec![shard])), "a comparison finds the others");

    let new = wanted(u32::MAX);
    let changes =
        Changes { until: 10, everything: false, closed_ms: HOUR_MS, hours: vec![new.clone()] };
    flusher.step(Input::Changed { shard, since: 9, changes: Some(changes) }, 10_000);
    flusher.step(Input::Tick, 10_000);
    assert!(flusher.writing.contains_key(&(shard, new.hour)), "it is not behind the retries");
    while flusher.is_writing {
        effects.extend(flusher.step(Input::Written(Ok(LeftOut::default())), 10_000));
    }
    assert_eq!(flusher.status(10_000).waiting, 0);
    assert!(!effects.iter().any(|effect| matches!(effect, Effect::Save(_))));
}

const SHARD: ShardId = ShardId(0);

/// A flusher whose shard has reported these changes of entries 6 to 9, and that there were more.
fn with_backlog(hours: Vec<Wanted>) -> Flusher {
    let mut flusher = Flusher::new(Options { open_every_ms: 60_000, compare_every_ms: i64::MAX });
    flusher.step(Input::LedShards(vec![SHARD]), 0);
    flusher.step(Input::Progress(Ok(vec![(SHARD, Known::UpTo(5))])), 0);
    let changes = Some(Changes { until: 9, everything: true, closed_ms: HOUR_MS, hours });
    flusher.step(Input::Changed { shard: SHARD, since: 5, changes }, 0);
    flusher
}

/// Begins a round of comparisons over one month, in these grains.
fn survey(flusher: &mut Flusher, grains: &[Grain], now_ms: i64) -> Vec<Effect> {
    assert!(flusher.step(Input::Tick, now_ms).contains(&Effect::Survey(vec![SHARD])));
    let stretches = grains.iter().filter_map(|grain| Stretch::month(*grain, 0));
    let months = stretches.map(|stretch| Month { stretch, files: Some(1) }).collect();
    flusher.step(Input::Surveyed(Ok(months)), now_ms)
}

#[test]
fn a_comparison_that_skipped_a_file_is_repeated_before_progress_is_saved() {
    let mut flusher = with_backlog(Vec::new());
    let done =
        |skipped| Input::Compared(Compared::Done { differing: Vec::new(), rest_ms: None, skipped });
    let first = survey(&mut flusher, &[Grain::Hour], 0);
    assert_eq!(flusher.step(done([(SHARD, "archived".to_owned())].into()), 0), []);
    assert_eq!(flusher.unreadable().as_deref(), Some("archived"));

    assert_eq!(survey(&mut flusher, &[Grain::Hour], HOUR_MS), first);
    assert_eq!(flusher.step(done(BTreeMap::new()), HOUR_MS), [Effect::Save(vec![(SHARD, 9)])]);
    assert_eq!(flusher.unreadable(), None);
}

#[test]
fn a_range_that_is_refused_again_and_again_is_left_to_the_next_round() {
    let (mut flusher, mut now_ms) = (with_backlog(Vec::new()), 0);
    let first = survey(&mut flusher, &[Grain::Hour, Grain::Day], 0);
    for answer in [Compared::Failed("down".to_owned()), Compared::Refused("broken".to_owned())] {
        for _ in 0..REFUSALS_MAX {
            assert_eq!(flusher.status(now_ms).compare_left, 2);
            flusher.step(Input::Compared(answer.clone()), now_ms);
            now_ms += Backoff::ROLLUPS.max_ms;
            flusher.step(Input::Tick, now_ms);
        }
    }
    assert_eq!(flusher.status(now_ms).compare_left, 1);
    let done = Compared::Done { differing: Vec::new(), rest_ms: None, skipped: BTreeMap::new() };
    assert_eq!(flusher.step(Input::Compared(done.clone()), now_ms), [], "nothing is saved");
    assert!(flusher.status(now_ms).overdue.is_some_and(|why| why.contains("broken")));

    assert_eq!(survey(&mut flusher, &[Grain::Hour], HOUR_MS), first);
    assert_eq!(flusher.step(Input::Compared(done), HOUR_MS), [Effect::Save(vec![(SHARD, 9)])]);
    assert_eq!(flusher.status(HOUR_MS).overdue, None);
}

#[test]
fn hours_are_compared_first_and_repaired_without_a_pause() {
    let mut flusher = with_backlog(Vec::new());
    let stretch = Stretch::month(Grain::Hour, 0).expect("a month");
    let first = survey(&mut flusher, &Grain::ALL, 0);
    assert_eq!(first, [Effect::Compare { shards: vec![SHARD], stretch }]);
    let differing =
        vec![Differing { shard: SHARD, metric: 0, from_ms: 0, to_ms: HOUR_MS, index: 9 }];
    let done = Compared::Done { differing, rest_ms: None, skipped: BTreeMap::new() };
    assert!(matches!(flusher.step(Input::Compared(done), 0)[..], [Effect::Write(_)]));
}

#[test]
fn a_shard_that_does_not_answer_is_read_again_after_a_pause() {
    let wanted = |metric| Wanted { hour: MetricHour { metric, hour_ms: 0 }, keys: None };
    let mut flusher = with_backlog((0..BATCH_HOURS as u32).map(wanted).collect());
    let write = flusher.step(Input::Tick, 0);
    assert!(matches!(write[..], [Effect::Write(_)]));
    let left_out = LeftOut { shards: [SHARD].into(), ..LeftOut::default() };
    assert_eq!(flusher.step(Input::Written(Ok(left_out)), 0), []);
    assert_eq!(flusher.step(Input::Tick, Backoff::ROLLUPS.first_ms), write);
}

#[test]
fn changes_are_polled_behind_a_full_feed_unless_clickhouse_fails() {
    let wanted = |metric| Wanted { hour: MetricHour { metric, hour_ms: 0 }, keys: None };
    for answer in [Ok(LeftOut::default()), Err(failure(true))] {
        let mut flusher = with_backlog((0..32_768).map(wanted).collect());
        flusher.step(Input::Tick, 0);
        let effects = flusher.step(Input::Written(answer.clone()), ASK_EVERY_MS);
        let is_polled = effects.contains(&Effect::AskChanges { shard: SHARD, since: 9 });
        assert_eq!(is_polled, answer.is_ok());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_000, ..ProptestConfig::default() })]
    #[test]
    fn clickhouse_eventually_equals_the_shards(steps in steps()) {
        let mut world = World { now_ms: 100 * HOUR_MS, ..World::default() };
        // Comparisons would hide missing writes, so they are only enabled if something is deleted.
        let deletes = steps.iter().any(|step| matches!(step, Step::Delete { .. }));
        let options = Options {
            open_every_ms: 60_000, compare_every_ms: if deletes { 600_000 } else { i64::MAX }
        };
        let mut nodes = [Flusher::new(options), Flusher::new(options)];
        let mut led = 0u16;
        let give = |world: &mut World, nodes: &mut [Flusher; 2], node: usize, input: Input| {
            // The node that started the action may have stopped since.
            let effects = nodes.get_mut(node)
                .map(|flusher| flusher.step(input, world.now_ms))
                .unwrap_or_default();
            world.begun.extend(effects.into_iter().map(|effect| (node, Begun::Effect(effect))));
        };
        let leads = |node: usize, led: u16| (0..SHARDS)
            .filter(|shard| usize::from(led >> shard & 1) == node).map(ShardId).collect::<Vec<_>>();
        for step in steps {
            match step {
                Step::Change { shard, metric, hours_ago } => {
                    let hour_ms = (world.now_ms / HOUR_MS - hours_ago) * HOUR_MS;
                    world.logs[usize::from(shard)].0.push(MetricHour { metric, hour_ms });
                }
                Step::Pass { ms } => world.now_ms += ms,
                Step::Lead { shards } => led = shards,
                Step::GoOn { pick, fault } => {
                    if !world.begun.is_empty() {
                        let at = pick % world.begun.len();
                        if let Some((node, input)) = world.go_on(at, fault) {
                            give(&mut world, &mut nodes, node, input);
                        }
                    }
                }
                Step::Restart { node } => {
                    nodes[node] = Flusher::new(options);
                    // Rows sent by a node that has stopped may still arrive.
                    for (of, begun) in std::mem::take(&mut world.begun) {
                        match begun {
                            Begun::Rows(..) if of == node => world.begun.push((2, begun)),
                            _ if of == node => {}
                            _ => world.begun.push((of, begun)),
                        }
                    }
                }
                Step::Archive { shard, hour } => {
                    world.unreadable.insert((ShardId(shard), hour * HOUR_MS));
                }
                Step::Delete { pick } => {
                    let row = world.rows.keys().nth(pick % world.rows.len().max(1)).copied();
                    row.map(|row| world.rows.remove(&row));
                }
            }
            for node in 0..2 {
                give(&mut world, &mut nodes, node, Input::LedShards(leads(node, led)));
            }
        }
        // From here on ClickHouse works: all windows close, and deletions are found. After two
        // hours the archived files come back, too.
        for minutes in [120, 30] {
            for _ in 0..2 * minutes {
                world.now_ms += 30_000;
                for node in 0..2 {
                    give(&mut world, &mut nodes, node, Input::Tick);
                }
                while !world.begun.is_empty() {
                    if let Some((node, input)) = world.go_on(0, 0) {
                        give(&mut world, &mut nodes, node, input);
                    }
                }
            }
            let warns = nodes.iter().any(|node| node.unreadable().is_some());
            for (shard, log) in (0..).map(ShardId).zip(&world.logs) {
                for hour in log.0.iter().copied().collect::<BTreeSet<_>>() {
                    let there = world.rows.get(&(shard, hour)).map(|row| row.1);
                    let is_right = there == Some(log.content(hour, log.0.len()));
                    let is_excused = warns && world.unreadable.contains(&(shard, hour.hour_ms));
                    prop_assert!(is_right || is_excused, "{hour:?} of {shard}: {there:?}");
                }
            }
            world.unreadable.clear();
        }
        for (shard, log) in (0..).map(ShardId).zip(&world.logs) {
            let progress = world.progress.get(&shard).copied().unwrap_or(0);
            prop_assert_eq!(progress, log.0.len() as u64, "{} has been told", shard);
        }
        for node in &nodes {
            let status = node.status(world.now_ms);
            prop_assert_eq!((status.waiting, status.due_since_ms, status.failure), (0, None, None));
            prop_assert_eq!(status.unreadable, None);
        }
    }
}
