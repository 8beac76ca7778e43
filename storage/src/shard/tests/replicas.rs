use tallymesh_protocol::command::{encode_history, encode_replay};
use tallymesh_protocol::hash::text_hash;
use tallymesh_protocol::history::OfMetric;
use tallymesh_protocol::replay::{Days, ReplayEntry, ReplayOf, ReplayStep};
use tallymesh_protocol::time::{HOUR_MS, MINUTE_MS};

use super::*;
use crate::shard::history::EarlyStep;
use model::{Step, query, raw_events, steps, store};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn replicas_agree_whenever_they_save_or_restart(steps in steps(), query in query()) {
        let (_, files) = simulated();
        let mut log = Model::default();
        let mut steady = ShardState::new(ShardOptions { dedup_memory_bytes_max: 64 << 20 });
        let mut restarted = ShardState::new(ShardOptions { dedup_memory_bytes_max: 0 });
        for step in &steps {
            if let Some((index, command)) = log.command(step) {
                prop_assert_eq!(steady.apply(index, &command), restarted.apply(index, &command));
            }
            store(&mut restarted, &files, step);
            prop_assert_eq!(steady.checksum(), restarted.checksum());
        }
        prop_assert_eq!(steady.watermark_ms(), restarted.watermark_ms());
        for since in [0, steady.applied_index() / 2] {
            prop_assert_eq!(steady.changes_since(since), restarted.changes_since(since));
        }
        let raw = [&steady, &restarted]
            .map(
                |state| raw_events(state)
                    .into_iter()
                    .map(|(time_ms, number, record)| (time_ms, number, record.event_id))
                        .collect::<Vec<_>>()
            );
        prop_assert_eq!(&raw[0], &raw[1]);
        prop_assert_eq!(raw[0].len() as u64, steady.counters().events);
        let mut counts = [steady, restarted].map(|s| {
            let answer = s.query(&query).expect("answers");
            answer.cells.iter()
                .map(|c| (answer.groups[c.group as usize].clone(), c.bucket, c.values.count))
                    .collect::<Vec<_>>()
        });
        counts.iter_mut().for_each(|c| c.sort());
        prop_assert_eq!(&counts[0], &counts[1]);
    }
}

/// Two replicas with the same log, of which one loads a snapshot now and then.
struct Pair {
    steady: ShardState,
    restarted: ShardState,
    files: ShardFiles,
    now_ms: i64,
    seed: u64,
    draws: u64,
}

impl Pair {
    fn below(&mut self, end: u64) -> u64 {
        self.draws += 1;
        text_hash(&(self.seed << 32 | self.draws).to_le_bytes()) % end
    }

    fn apply(&mut self, command: &[u8]) {
        if self.below(4) == 0 {
            store(&mut self.restarted, &self.files, &Step::Reopen);
        }
        let (seed, index) = (self.seed, self.steady.applied_index() + 1);
        let outcome = self.steady.apply(index, command).expect("applies");
        assert_eq!(self.restarted.apply(index, command), Ok(outcome));
        assert_eq!(self.steady.checksum(), self.restarted.checksum(), "seed {seed}, entry {index}");
    }

    /// Events are few, so that a replay often leaves nothing of an hour.
    fn send(&mut self) {
        let times = [BASE_MS - HOUR_MS, self.now_ms, self.now_ms + 4 * MINUTE_MS];
        let (name, time_ms) = (self.below(2) as u8, times[self.below(3) as usize]);
        let event = Event { name, time_ms, derived: Some((0, None)), ..event(self.draws) };
        self.apply(&encode_batches(self.now_ms, &[encode(&[event], 0)]));
    }

    fn move_history(&mut self) {
        let closed = self.steady.leaving(0).map(EarlyStep::Leave);
        let entry = match closed.or_else(|| self.steady.leaving_early(0, 1)) {
            Some(EarlyStep::Leave(leaving)) => leaving.entry(Vec::new()),
            Some(EarlyStep::RollUp(entry)) => entry,
            None => return,
        };
        self.apply(&encode_history::<&[u8]>(self.now_ms, &entry, &[]));
    }

    /// Takes back the events of one name, apart from those that arrive meanwhile.
    fn replay(&mut self) {
        let of = |metric, is_defined| OfMetric { tenant: "default".into(), metric, is_defined };
        let metrics =
            vec![of(format!("event{}", self.below(2)), false), of("amounts".into(), true)];
        let (number, day_ms) = (self.draws, Grain::Day.floor(BASE_MS));
        self.replay_step(ReplayStep::Begin(ReplayOf {
            number,
            tenant: "default".into(),
            metric: String::new(),
            definitions_version: 0,
            days: vec![Days { from_ms: day_ms - DAY_MS, to_ms: day_ms + DAY_MS }],
            metrics,
        }));
        if self.below(3) == 0 {
            self.send();
        }
        self.replay_step(ReplayStep::Whole { pieces: 0 });
        self.replay_step(super::replay::swap(&self.steady));
        assert!(self.steady.has_replayed(number));
    }

    fn replay_step(&mut self, step: ReplayStep) {
        self.apply(&encode_replay(self.now_ms, &ReplayEntry { attempt: 1, step }, &[]));
    }
}

#[test]
fn replicas_agree_after_replays_and_moves_whenever_they_load_a_snapshot() {
    for seed in 0..48 {
        let [steady, restarted] = [OPTIONS; 2].map(ShardState::new);
        let (files, now_ms) = (simulated().1, BASE_MS + 50 * MINUTE_MS);
        let mut pair = Pair { steady, restarted, files, now_ms, seed, draws: 0 };
        let settings = ShardSettings { lateness_ms: 60_000, ..initial_settings() };
        pair.apply(&encode_configure(now_ms, &settings));
        for _ in 0..60 {
            pair.now_ms += pair.below(50_000) as i64;
            match pair.below(8) {
                0..4 => pair.send(),
                4 => pair.replay(),
                5 => pair.move_history(),
                _ => pair.apply(&encode_tick(pair.now_ms)),
            }
        }
    }
}
