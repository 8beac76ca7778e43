//! A search through history files that have to be fetched first.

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
