//! Searches through batches, and through history files that have to be fetched first.

use std::sync::Arc;

use super::*;
use crate::raw::{Looked, OpenRaw, SearchProgress};
use crate::windows::{KeptFile, ScanStopped};

struct NoMatches;

impl OpenRaw for NoMatches {
    fn read_looked(
        &self,
        _: &Looked<'_>,
        _: std::ops::Range<i64>,
        _: &dyn Fn(&str) -> bool,
        _: &mut dyn FnMut(&RawEvent<'_>) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        Ok(())
    }
}

#[test]
fn a_search_asks_for_more_and_more_files_and_needs_each_once() {
    let mut state = configured(Some(DAY_MS as u64));
    state.apply(2, &batch(BASE_MS, 0..30)).expect("applies");
    save(&mut state, &simulated().1);
    let files = (0..30).map(|nth| parquet(&format!("f{nth}"), 1)).collect();
    let entry = state.leaving_raw(0).expect("some are there").entry(files);
    state.apply(3, &encode_history(BASE_MS, &entry, &[b"x"; 30])).expect("applies");
    state.apply(4, &batch(BASE_MS + HOUR_MS, 30..32)).expect("applies");

    let (pinned, mut progress) = (state.pin_raw(&every_raw()), SearchProgress::default());
    let mut search = |fetched: &[Arc<KeptFile>]| {
        let open = |kept: &KeptFile| {
            let is_fetched = fetched.iter().any(|one| one.file == kept.file);
            is_fetched.then(|| Arc::new(NoMatches) as Arc<dyn OpenRaw>)
        };
        pinned.find(&every_raw(), 0, &mut progress, &open, &|| false)
    };
    let mut outcome = search(&[]);
    for files in [1, 1, 2, 4, 8, 8, 6] {
        let Err(FindStopped::Missing(missing)) = outcome else { panic!("{files} are missing") };
        assert_eq!(missing.len(), files);
        outcome = search(&missing);
    }
    assert!(outcome.is_ok_and(|found| found.events.len() == 2 && found.rest.is_none()));
}

#[test]
fn a_late_event_does_not_make_a_search_read_its_batch_for_the_time_between() {
    let mut state = configured(None);
    for nth in 0..20 {
        let at = |id: u64, ms: i64| Event { time_ms: ms + nth as i64 * 10, ..event(id) };
        let events = [at(10 + nth, BASE_MS), at(50 + nth, BASE_MS - DAY_MS)];
        state.apply(2 + nth, &encode_batches(BASE_MS, &[encode(&events, 1)])).expect("applies");
    }
    let search = |state: &ShardState, before_ms: i64, limit: usize| {
        let mut asked = every_raw();
        (asked.before.time_ms, asked.limit) = (before_ms, limit);
        let found =
            state.pin_raw(&asked).find(&asked, 0, &mut Default::default(), &|_| None, &|| false);
        let Ok(found) = found else { panic!("all is here") };
        (Vec::from_iter(found.events.iter().map(|of| of.time_ms - BASE_MS)), found.scanned_bytes)
    };
    let ((times, bytes), (all, all_bytes)) =
        (search(&state, BASE_MS + 15, 3), search(&state, BASE_MS + 15, 99));
    assert_eq!((&times[..], all.len()), (&[10, 0, 190 - DAY_MS][..], 22));
    assert!(bytes < all_bytes / 5, "{bytes} of {all_bytes}");
    save(&mut state, &simulated().1);
    assert_eq!(search(&state, BASE_MS + 15, 99).0, all);
}

#[test]
fn the_rest_of_a_batch_is_found_after_some_of_it_has_moved() {
    let mut state = configured(None);
    state.apply(2, &batch(BASE_MS, 0..10)).expect("applies");
    save(&mut state, &simulated().1);
    for (index, moved) in (3..).zip([0..5, 5..8, 8..9, 9..10]) {
        let (mut leaving, mut left) = (state.leaving_raw(0).expect("some are there"), Vec::new());
        assert_eq!(leaving.halve(), moved.end < 10);
        let read = leaving.read(&mut |_, event| {
            left.push(event.number);
            Ok(())
        });
        assert_eq!((read, left), (Ok(()), moved.clone().collect()));
        let entry = encode_history::<&[u8]>(BASE_MS, &leaving.entry(Vec::new()), &[]);
        state.apply(index, &entry).expect("applies");
        assert_eq!(ids(&state), Vec::from_iter(moved.end..10));
    }
}
