use super::*;

const A: ShardId = ShardId(0);
const B: ShardId = ShardId(1);
const TICK_MS: i64 = 500;
const HOUR_MS: i64 = 3_600_000;

/// Runs the engine for some time. `perform` returns the result of an action and how many
/// milliseconds it takes. Returns the most actions that ran at once: writing, and with the store.
fn run(
    tiering: &mut Tiering,
    shards: u16,
    times_ms: std::ops::Range<i64>,
    mut perform: impl FnMut(Effect, i64, &Status) -> (Input, i64),
) -> (usize, usize) {
    let (mut running, mut most) = (Vec::<(i64, Effect, Input)>::new(), (0, 0));
    let mut tick_ms = times_ms.start;
    loop {
        running.sort_by_key(|(end_ms, ..)| *end_ms);
        let (now_ms, input) = if running.first().is_some_and(|(end_ms, ..)| *end_ms < tick_ms) {
            let (end_ms, _, input) = running.remove(0);
            (end_ms, input)
        } else if tick_ms >= times_ms.end {
            return most;
        } else {
            tick_ms += TICK_MS;
            (tick_ms - TICK_MS, Input::LedShards((0..shards).map(ShardId).collect()))
        };
        for effect in tiering.step(input, now_ms) {
            assert!(running.iter().all(|(_, other, _)| !effect.excludes(*other)));
            let (input, took_ms) = perform(effect, now_ms, tiering.status());
            running.push((now_ms + took_ms, effect, input));
        }
        let writing = running.iter().filter(|(_, of, _)| matches!(of, Effect::Tend(_))).count();
        most = (most.0.max(writing), most.1.max(running.len() - writing));
    }
}

/// The result of an action that found nothing to do.
fn nothing(effect: Effect) -> (Input, i64) {
    let input = match effect {
        Effect::Tend(shard) => Input::Tended { shard, did: false },
        Effect::Store(shard) => Input::Stored { shard, did: Ok(false) },
        Effect::Sweep(shard) => Input::Swept { shard, deleted: Ok(0) },
        Effect::Download(shard) => Input::Downloaded { shard, has_store_failed: false },
    };
    (input, 0)
}

fn away(shard: ShardId) -> Input {
    Input::Stored { shard, did: Err("away".to_owned()) }
}

#[test]
fn shards_take_turns_and_unfinished_ones_continue() {
    let mut tiering = Tiering::new(false, 2);
    assert_eq!(tiering.step(Input::LedShards(vec![A, B]), 1), [Effect::Tend(A)]);
    assert_eq!(tiering.step(Input::LedShards(vec![A, B]), 2), [], "one at a time");
    assert_eq!(tiering.step(Input::Tended { shard: A, did: true }, 3), [Effect::Tend(B)]);
    assert_eq!(tiering.step(Input::Tended { shard: B, did: false }, 4), [Effect::Tend(A)]);
    assert_eq!(tiering.step(Input::Tended { shard: A, did: false }, 5), [], "there is no store");
    assert_eq!(tiering.step(Input::LedShards(vec![B]), 4 + TEND_EVERY_MS), [Effect::Tend(B)]);
    tiering.begin_again();
    assert_eq!(
        tiering.step(Input::LedShards(vec![B]), 6 + TEND_EVERY_MS),
        [Effect::Tend(B)],
        "whoever was at it is gone"
    );
}

#[test]
fn a_shard_that_is_lost_and_led_again_waits_for_its_last_action() {
    let mut tiering = Tiering::new(true, 8);
    assert_eq!(tiering.step(Input::LedShards(vec![A]), 1), [Effect::Tend(A)]);
    assert_eq!(tiering.step(Input::LedShards(Vec::new()), 2), []);
    assert_eq!(tiering.step(Input::LedShards(vec![A]), 3), []);
    assert_eq!(tiering.step(Input::Tended { shard: A, did: true }, 4), [Effect::Tend(A)]);
}

#[test]
fn files_are_uploaded_while_there_is_always_more_to_write() {
    for (shards, cores, writers) in [(1, 2, 1), (16, 1, 1), (16, 4, 2), (16, 64, WRITERS_MAX)] {
        let (mut waiting, mut written) = (vec![0; usize::from(shards)], 0);
        let mut tiering = Tiering::new(true, cores);
        let most = run(&mut tiering, shards, 0..HOUR_MS / 6, |effect, _, _| {
            let (Effect::Tend(shard) | Effect::Store(shard)) = effect else {
                return nothing(effect);
            };
            let files = &mut waiting[usize::from(shard.0)];
            match effect {
                Effect::Tend(shard) => {
                    (*files, written) = (*files + 1, written + 1);
                    assert!(*files < 60, "{shards} shards, {cores} cores");
                    (Input::Tended { shard, did: true }, 400)
                }
                Effect::Store(shard) if *files > 0 => {
                    *files -= 1;
                    (Input::Stored { shard, did: Ok(true) }, 300)
                }
                other => nothing(other),
            }
        });
        assert!(most.0 == writers && most.1 <= STORE_ACTIONS_MAX, "{most:?}");
        let least = 1_400 * writers;
        assert!(written >= least, "{written} files of {shards} shards on {cores} cores");
    }
}

#[test]
fn a_shard_is_written_during_its_slow_uploads() {
    let (mut tiering, mut written) = (Tiering::new(true, 2), 0);
    run(&mut tiering, 1, 0..600_000, |effect, _, _| match effect {
        Effect::Tend(shard) => {
            written += 1;
            (Input::Tended { shard, did: true }, 1_000)
        }
        Effect::Store(shard) => (Input::Stored { shard, did: Ok(true) }, 30_000),
        other => nothing(other),
    });
    assert_eq!((written, tiering.status().stored), (600, 19));
}

#[test]
fn a_store_that_does_not_answer_gets_one_request_at_a_time() {
    let (mut written, mut asked_ms) = (0, Vec::new());
    run(&mut Tiering::new(true, 2), 16, 0..500_000, |effect, now_ms, status| match effect {
        Effect::Tend(shard) => {
            written += 1;
            (Input::Tended { shard, did: true }, 1_000)
        }
        Effect::Store(shard) => {
            asked_ms.extend(status.failure.is_some().then_some(now_ms));
            (away(shard), 60_000)
        }
        other => nothing(other),
    });
    assert!(asked_ms.len() > 3 && asked_ms.is_sorted_by(|a, b| a + 60_000 < *b), "{asked_ms:?}");
    assert_eq!(written, 500);
}

#[test]
fn a_failing_store_is_retried_with_backoff_and_blocks_nothing_else() {
    let (mut tiering, mut asked, mut tended) = (Tiering::new(true, 2), 0, 0);
    run(&mut tiering, 1, 0..HOUR_MS, |effect, _, _| match effect {
        Effect::Store(shard) => {
            asked += 1;
            (away(shard), 0)
        }
        other => {
            tended += i64::from(other == Effect::Tend(A));
            nothing(other)
        }
    });
    assert!((15..30).contains(&asked), "{asked}");
    assert_eq!(tended, HOUR_MS / TEND_EVERY_MS);
    assert_eq!(tiering.status().failure.as_deref(), Some("away"));
    let later_ms = HOUR_MS + RETRY_MAX_MS;
    run(&mut tiering, 1, later_ms..later_ms + 1_000, |effect, _, status| match effect {
        Effect::Store(shard) => (Input::Stored { shard, did: Ok(status.stored == 0) }, 0),
        other => nothing(other),
    });
    let Status { failure, stored, .. } = tiering.status();
    assert_eq!((failure, *stored), (&None, 1), "it is tried again");
}

#[test]
fn a_shard_without_work_does_not_mark_the_store_as_available() {
    let (mut tiering, mut asked) = (Tiering::new(true, 2), 0);
    run(&mut tiering, 2, 0..HOUR_MS, |effect, now_ms, status| {
        assert!(now_ms == 0 || status.failure.is_some(), "at {now_ms}");
        if effect == Effect::Store(A) {
            asked += 1;
            return (away(A), 0);
        }
        nothing(effect)
    });
    assert!((15..30).contains(&asked), "{asked}");
    tiering.step(Input::LedShards(vec![B]), HOUR_MS);
    assert_eq!(tiering.status().failure, None, "the shard's new leader tells how it fares");
}

#[test]
fn a_node_that_is_restarted_every_hour_still_sweeps() {
    let (mut tiering, mut sweeps_ms) = (Tiering::new(true, 2), Vec::new());
    for hours in [0..1, 1..2, 2..10] {
        tiering.begin_again();
        let times_ms = hours.start * HOUR_MS..hours.end * HOUR_MS;
        run(&mut tiering, 1, times_ms, |effect, now_ms, _| match effect {
            Effect::Sweep(shard) => {
                sweeps_ms.push(now_ms - FIRST_SWEEP_MS);
                (Input::Swept { shard, deleted: Ok(0) }, 0)
            }
            other => nothing(other),
        });
    }
    assert_eq!(sweeps_ms, [0, HOUR_MS, 2 * HOUR_MS, 2 * HOUR_MS + SWEEP_EVERY_MS]);
}

#[test]
fn a_full_disk_is_swept_soon_and_until_nothing_is_due() {
    let (mut tiering, mut sweeps_ms) = (Tiering::new(true, 2), Vec::new());
    tiering.hurry(true);
    let end_ms = FIRST_HURRIED_SWEEP_MS + HURRIED_SWEEP_EVERY_MS * 3 / 2;
    run(&mut tiering, 1, 0..end_ms, |effect, now_ms, _| match effect {
        Effect::Sweep(shard) => {
            sweeps_ms.push(now_ms - FIRST_HURRIED_SWEEP_MS);
            (Input::Swept { shard, deleted: Ok(u64::from(sweeps_ms.len() < 3)) }, TICK_MS)
        }
        other => nothing(other),
    });
    assert_eq!(sweeps_ms, [0, TICK_MS, 2 * TICK_MS, 3 * TICK_MS + HURRIED_SWEEP_EVERY_MS]);
    tiering.begin_again();
    assert_eq!(tiering.status().deleted, 2);
}

#[test]
fn a_slow_sweep_holds_up_only_other_sweeps() {
    let (mut tiering, mut sweeps, mut last_ms) = (Tiering::new(true, 2), 0, [0; 2]);
    run(&mut tiering, 8, 0..2 * FIRST_SWEEP_MS, |effect, now_ms, _| {
        match effect {
            Effect::Sweep(_) => {
                sweeps += 1;
                return (nothing(effect).0, HOUR_MS);
            }
            Effect::Tend(A) => last_ms[0] = now_ms,
            Effect::Store(A) => last_ms[1] = now_ms,
            Effect::Tend(_) | Effect::Store(_) | Effect::Download(_) => {}
        }
        nothing(effect)
    });
    assert_eq!(sweeps, 1);
    assert!(last_ms.iter().all(|ms| *ms > 2 * (FIRST_SWEEP_MS - TEND_EVERY_MS)), "{last_ms:?}");
}

#[test]
fn a_full_store_is_swept_every_minute_although_uploads_fail() {
    let (mut tiering, mut sweeps) = (Tiering::new(true, 2), 0);
    tiering.hurry(true);
    run(&mut tiering, 16, 0..HOUR_MS, |effect, _, _| match effect {
        Effect::Store(shard) => (away(shard), 0),
        other => {
            sweeps += i64::from(other == Effect::Sweep(A));
            nothing(other)
        }
    });
    assert_eq!(sweeps, (HOUR_MS - FIRST_HURRIED_SWEEP_MS) / HURRIED_SWEEP_EVERY_MS);
}

#[test]
fn after_a_change_of_settings_each_shard_is_tended_once_more_even_if_it_is_being_tended() {
    let (mut tiering, idle) = (Tiering::new(false, 2), |shard| Input::Tended { shard, did: false });
    assert_eq!(tiering.step(Input::LedShards(vec![A, B]), 1), [Effect::Tend(A)]);
    assert_eq!(tiering.step(idle(A), 2), [Effect::Tend(B)]);
    tiering.tend_again(3);
    assert_eq!(tiering.step(idle(B), 4), [Effect::Tend(A)]);
    assert_eq!(tiering.step(idle(A), 5), [Effect::Tend(B)]);
    assert_eq!(tiering.step(idle(B), 6), []);
}

#[test]
fn all_work_continues_after_the_clock_is_set_back() {
    let (mut tiering, ahead_ms) = (Tiering::new(true, 2), 24 * HOUR_MS);
    run(&mut tiering, 1, ahead_ms..ahead_ms + 3_000, |effect, _, _| match effect {
        Effect::Store(shard) => (away(shard), 0),
        _ => nothing(effect),
    });
    let mut effects = Vec::new();
    run(&mut tiering, 1, 3_000..3_000 + FIRST_SWEEP_MS, |effect, now_ms, _| {
        effects.push((effect, now_ms));
        nothing(effect)
    });
    let first_ms = |wanted| effects.iter().find(|(effect, _)| *effect == wanted).map(|(_, ms)| *ms);
    // The half second between the last step before the jump and the first one after it is lost.
    assert_eq!(
        [Effect::Tend(A), Effect::Store(A), Effect::Sweep(A)].map(first_ms),
        [TEND_EVERY_MS, TEND_EVERY_MS, FIRST_SWEEP_MS].map(|ms| Some(ms + TICK_MS))
    );
}

/// Runs for a minute with 32 shards that each want one download and always have more to write.
/// Returns when downloads began, and how often shards were tended.
fn downloads(tend_ms: i64, download_ms: i64, has_store_failed: bool) -> (Vec<i64>, i64) {
    let (mut tiering, mut began_ms, mut tended) = (Tiering::new(true, 2), Vec::new(), 0);
    run(&mut tiering, 32, 0..1, |effect, _, _| nothing(effect));
    (0..32).for_each(|shard| tiering.want_download(ShardId(shard)));
    run(&mut tiering, 32, 60_000..120_000, |effect, now_ms, _| match effect {
        Effect::Tend(shard) => {
            tended += 1;
            (Input::Tended { shard, did: true }, tend_ms)
        }
        Effect::Download(shard) => {
            began_ms.push(now_ms);
            (Input::Downloaded { shard, has_store_failed }, download_ms)
        }
        other => nothing(other),
    });
    (began_ms, tended)
}

#[test]
fn downloads_hold_up_no_writer_and_do_not_pile_up_before_one() {
    assert_eq!(downloads(1_000, HOUR_MS, false), (vec![60_000; DOWNLOADS_MAX], 60));
    assert_eq!(downloads(HOUR_MS, 10, false).0.len(), HELD_DOWNLOADS_MAX);
    assert_eq!(downloads(1_000, 10, false).0.len(), 32);
}

#[test]
fn downloads_pause_after_the_store_has_failed() {
    let (mut began_ms, _) = downloads(10, 0, true);
    began_ms.dedup();
    assert_eq!(began_ms[..3], [0, 1, 2].map(|nth| 60_000 + nth * DOWNLOAD_RETRY_MS));
}

#[test]
fn a_shard_is_tended_during_its_download_and_again_when_that_has_ended() {
    let (mut tiering, ended) = (Tiering::new(false, 2), |effect| nothing(effect).0);
    let (tend, download) = (Effect::Tend(A), Effect::Download(A));
    assert_eq!(tiering.step(Input::LedShards(vec![A]), 1), [tend]);
    tiering.want_download(A);
    assert_eq!(tiering.step(ended(tend), 2), [download]);
    assert_eq!(tiering.step(ended(download), 3), [tend]);
    tiering.want_download(A);
    assert_eq!(tiering.step(Input::Tended { shard: A, did: true }, 4), [download, tend]);
    assert_eq!(tiering.step(ended(download), 5), []);
    assert_eq!(tiering.step(ended(tend), 6), [tend]);
    assert_eq!(tiering.step(ended(tend), 7), []);
}
