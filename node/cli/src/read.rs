//! Commands that query a node for metrics and events.

pub mod events;
pub mod funnel;
pub mod journeys;
pub mod queries;
pub mod query;
pub mod sql;
pub mod tail;

use tallymesh_protocol::query::request::Zone;

/// Formats the start of a time bucket in the query's time zone, so that daily buckets show the
/// right date.
fn local_time(time: &str, tz: Option<&str>) -> String {
    let zone = tz.and_then(|tz| Zone::parse(tz).ok());
    match zone.zip(time.parse::<jiff::Timestamp>().ok()) {
        Some((zone, at)) => {
            at.to_zoned_datetime(zone.rules).strftime("%Y-%m-%dT%H:%M:%S%:z").to_string()
        }
        None => time.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_has_the_date_that_it_has_in_its_time_zone() {
        let midnight = "2026-12-14T16:00:00Z";
        assert_eq!(local_time(midnight, Some("Asia/Shanghai")), "2026-12-15T00:00:00+08:00");
        assert_eq!(
            (local_time(midnight, None), local_time("t", Some("Asia/Shanghai"))),
            (midnight.to_owned(), "t".to_owned())
        );
    }
}
