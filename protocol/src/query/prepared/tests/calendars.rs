//! Comparisons with ranges whose calendar differs, on a metric with one event every hour.

use super::*;
use crate::time::HOUR_MS;

/// The earlier counts of a query.
fn earlier(text: &str) -> Vec<Option<f64>> {
    let pairs = Vec::from_iter(text.split('&').filter_map(|pair| pair.split_once('=')));
    let prepared = prepare(&[&pairs[..], &[("fill", "zero")]].concat()).expect(text);
    let gather = |range: &QueryRange| {
        let scan = &range.shard_query.plan;
        assert!(scan.slices.windows(2).all(|pair| pair[0].to_ms <= pair[1].from_ms), "{text}");
        let mut hours = vec![0; scan.buckets as usize];
        for slice in &scan.slices {
            hours[slice.bucket as usize] += (slice.to_ms - slice.from_ms) as u64;
        }
        let cells = (0..).zip(hours).map(|(bucket, ms)| ("", bucket, ms / HOUR_MS as u64));
        let cells = Vec::from_iter(cells.filter(|cell| cell.2 > 0));
        prepared.gather(1, shards([Ok(partial(&cells))])).expect("gathers")
    };
    let (current, earlier) = (gather(&prepared.current), prepared.earlier.as_ref().map(gather));
    let answer = prepared.answer(current, earlier, 0, 0).expect("answers");
    answer.data.iter().map(|row| row.compare.as_ref()?.values["count"]).collect()
}

#[test]
fn earlier_averages_leave_out_steps_that_do_not_exist() {
    let day = Some(24.0);
    assert_eq!(earlier("from=2025-04-01&to=2025-04-03&step=1d&running=7&compare=month"), [day; 2]);
    assert_eq!(
        earlier("from=2025-03-28&to=2025-04-02&step=1d&running=7&compare=month"),
        [day, None, None, None, day]
    );
    let hours = "from=2025-03-30T22:00:00Z&to=2025-03-31T03:00:00Z&step=1h&tz=Europe/Berlin";
    let hour = Some(1.0);
    assert_eq!(earlier(&format!("{hours}&running=3&compare=day")), [hour, hour, None, hour, hour]);
}

#[test]
fn earlier_totals_and_averages_include_steps_that_are_compared_with_nothing() {
    let days = "from=2025-09-30&to=2025-10-02&step=1d&compare=month";
    assert_eq!(earlier(&format!("{days}&running=total")), [Some(24.0), Some(72.0)]);
    // The 26th of October has 25 hours. It is among the last three days before the 28th.
    let days = "from=2025-11-28&to=2025-12-03&step=1d&tz=Europe/Berlin&compare=month";
    let long = Some(24.2);
    assert_eq!(earlier(&format!("{days}&running=5")), [long, long, long, Some(24.0), Some(24.0)]);
    assert_eq!(earlier(&format!("{days}&running=7"))[3..], [Some(169.0 / 7.0), Some(24.0)]);
}

#[test]
fn a_date_to_compare_with_keeps_days_and_months_whole() {
    let hours = |all: &[u16]| Vec::from_iter(all.iter().map(|hours| Some(f64::from(*hours))));
    assert_eq!(earlier("range=2d&step=1d&compare=2025-12-01"), hours(&[12, 24, 12]));
    let months = "from=2025-07-01&to=2025-10-01&compare=2025-02-01";
    assert_eq!(earlier(&format!("{months}&step=1mo")), hours(&[672, 744, 720]));
    assert_eq!(earlier("range=last_month&compare=2025-02-01"), hours(&[672]));
}
