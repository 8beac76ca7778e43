use tallymesh_journeys::RunBuilder;

use super::*;
use crate::error::ErrorCode;
use crate::query::journeys::WantedLinks;
use crate::time::DAY_MS;

/// A run of about 600 bytes.
fn run(number: u64) -> (u64, Arc<Run>) {
    let mut run = RunBuilder::default();
    (1..100).for_each(|person| run.push(person, true, number as i64, 0));
    run.link(1, 2, number as i64);
    (number, Arc::new(run.build()))
}

/// An answer with some received runs, and one in the outbox.
fn answer(received: &[u64], waiting: u64) -> StoredRows {
    let table = |parcel, numbers: &[u64]| RowsTable {
        parcel,
        meanings: [Some((1, 1))].into(),
        groups: vec![vec![Some("web".to_owned())]],
        runs: numbers.iter().copied().map(run).collect(),
    };
    let state = RowsState { generation: Some(1), received: vec![4], ..RowsState::default() };
    StoredRows { state, tables: vec![table(None, received), table(Some(5), &[waiting])] }
}

/// Fetches an answer, and returns the number of messages that took.
fn fetch(cached: &mut StoredRuns, answer: &StoredRows, bytes_max: u64) -> usize {
    let is_whole = |_: &usize| {
        let message = StoredRows::encode(Ok(answer.clone()), &cached.known(bytes_max));
        let found = cached.take_in(&message, bytes_max).expect("intact").expect("no problem");
        found.inspect(|found| assert_eq!(found, answer)).is_some()
    };
    (1..10).find(is_whole).expect("it comes to an end")
}

#[test]
fn a_large_answer_comes_in_several_messages_and_then_only_what_is_new() {
    let mut cached = StoredRuns::default();
    assert_eq!(fetch(&mut cached, &answer(&[1, 2, 3, 4, 5], 6), u64::MAX), 3);
    assert_eq!(fetch(&mut cached, &answer(&[1, 2, 3, 4, 5], 7), u64::MAX), 1);
}

#[test]
fn the_cache_is_limited_in_bytes_and_in_runs_but_keeps_what_an_answer_needs() {
    let mut cached = StoredRuns::default();
    for waiting in 10..50 {
        fetch(&mut cached, &answer(&[1], waiting), u64::MAX);
        assert!(cached.known(0).numbers.len() <= 10);
    }
    fetch(&mut cached, &answer(&[2, 3, 4], 5), 0);
    assert_eq!(cached.known(0).numbers.len(), 4);
}

#[test]
fn problems_are_passed_on_and_damaged_messages_are_refused() {
    let (known, problem) =
        (StoredRuns::default().known(0), Problem::new(ErrorCode::BadRange, "no"));
    let take_in = |message: &[u8]| StoredRuns::default().take_in(message, 0);
    assert_eq!(take_in(&StoredRows::encode(Err(problem.clone()), &known)), Some(Err(problem)));
    let message = StoredRows::encode(Ok(answer(&[], 1)), &known);
    for at in 0..message.len() {
        assert_eq!(take_in(&message[..at]), None);
        let mut flipped = message.clone();
        flipped[at] ^= 1 << (at % 8);
        if let Some(Ok(Some(found))) = take_in(&flipped) {
            let runs = found.tables.iter().flat_map(|table| &table.runs);
            runs.for_each(|(_, run)| run.each_row(|_, _, _, _| {}));
        }
    }
    // A node that leaves out a run without sending another one would be asked for ever.
    let claimed = crate::query::journeys::KnownRuns { numbers: vec![1], bytes_max: 0 };
    assert_eq!(take_in(&StoredRows::encode(Ok(answer(&[], 1)), &claimed)), None);
}

#[test]
fn two_answers_of_different_generations_are_not_put_together() {
    let mut answers = StoredAnswers(vec![Ok(answer(&[1], 2))]);
    let mut again = answer(&[3], 4);
    answers.refresh(ShardId(0), Ok(again.clone()));
    assert!(answers.are_usable());
    again.state.generation = Some(2);
    answers.refresh(ShardId(0), Ok(again));
    assert!(!answers.are_usable());
}

#[test]
fn the_people_of_a_shard_that_does_not_answer_are_left_out_of_all_outboxes() {
    let silent = Problem::new(ErrorCode::ShardUnavailable, "no leader");
    let combined = StoredAnswers(vec![Ok(answer(&[], 1)), Err(silent)]).combine();
    let found = combined.answers[0].1.as_ref().expect("it has answered");
    let parts = found.kept[0].scope.parts.as_ref().expect("only some count");
    assert!((0..PARTS).all(|part| parts[part] == (shard_of_part(part, 2).0 == 0)));
}

#[test]
fn links_are_cut_where_a_shard_lacks_rows_that_have_not_expired() {
    let range =
        ShardRowsQuery { from_ms: 20 * DAY_MS, to_ms: 21 * DAY_MS, ..ShardRowsQuery::default() };
    let asked = WantedLinks::around(&[1].into(), &range).query("default", 10 * DAY_MS);
    let is_cut = |change: fn(&mut RowsState)| {
        let mut rows = answer(&[15 * DAY_MS as u64], 0);
        change(&mut rows.state);
        let found = StoredAnswers(vec![Ok(rows)]).links(&asked);
        assert_eq!(found.links.len(), 1, "the links that are there count in any case");
        found.is_cut
    };
    assert!(!is_cut(|_| {}));
    assert!(is_cut(|state| state.is_doubtful = true));
    assert!(is_cut(|state| state.delivered = 5), "a parcel was lost");
    assert!(is_cut(|state| state.since_ms = Some(10 * DAY_MS + 1)));
    assert!(!is_cut(|state| state.since_ms = Some(10 * DAY_MS)), "beyond the reach");
    assert!(!is_cut(|state| state.gone_ms = 12 * DAY_MS));
    assert!(!is_cut(|state| (state.since_ms, state.gone_ms) = (Some(12 * DAY_MS), 12 * DAY_MS)));
    let silent = Problem::new(ErrorCode::ShardUnavailable, "no leader");
    assert!(StoredAnswers(vec![Ok(answer(&[], 0)), Err(silent)]).links(&asked).is_cut);
}

#[test]
fn lost_parcels_concern_all_times_until_their_own() {
    // The shard has the parcels until day 10. Returns the days whose rows are cut.
    let cut_days = |delivered_day: i64, doubts_until_ms: Option<i64>, gone_ms: i64| {
        let is_cut = |day: &i64| {
            let mut rows = answer(&[1], 2);
            let [received, delivered] = [10, delivered_day].map(|day| (day * DAY_MS) as u64);
            let received = vec![received];
            rows.state = RowsState { received, delivered, doubts_until_ms, gone_ms, ..rows.state };
            let (from_ms, to_ms) = (day * DAY_MS, day * DAY_MS + 1);
            let mut answers = StoredAnswers(vec![Ok(rows)]);
            answers.allow_for_gaps(&ShardRowsQuery { from_ms, to_ms, ..Default::default() });
            answers.combine().answers[0].1.as_ref().expect("it has answered").is_cut
        };
        Vec::from_iter((8..15).filter(is_cut))
    };
    assert_eq!(cut_days(10, None, 0), [0; 0], "no parcel was lost");
    assert_eq!(cut_days(10, Some(9 * DAY_MS), 0), [8, 9], "a later parcel has shown a gap");
    assert_eq!(cut_days(10, Some(9 * DAY_MS), 10 * DAY_MS), [0; 0], "those rows have expired");
    assert_eq!(cut_days(11, None, 0), [8, 9, 10, 11], "the sender has been quiet since");
}
