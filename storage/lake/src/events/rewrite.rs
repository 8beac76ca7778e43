//! Rewrites files of raw events to remove some of the events.

use parquet::errors::ParquetError;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::key::{KeyView, MetricKind, encode_key};
use tallymesh_protocol::query::events::TextsRead;
use tallymesh_protocol::retention::OwnRetention;
use tallymesh_storage::raw::{Looked, OpenRaw, RawEvent};
use tallymesh_storage::windows::ScanStopped;

use super::columns::Typing;
use super::write::{GATHERED_BYTES_MAX, write_within};
use super::{About, ParquetEvents};
use crate::Packing;
use crate::windows::write::Written;

fn invalid(what: &str) -> ParquetError {
    ParquetError::General(what.to_owned())
}

/// Writes the remaining events of a file, with the columns in `typing`. `None` if no events remain.
///
/// # Errors
/// The file cannot be read.
pub fn write_without(
    open: &ParquetEvents,
    file: &HistoryFile,
    shard: ShardId,
    applied_index: u64,
    typing: &mut Typing,
    is_gone: &dyn Fn(&RawEvent<'_>) -> bool,
) -> Result<Option<Written>, ParquetError> {
    // The original key does not matter here.
    let mut key = Vec::new();
    encode_key(&mut key, MetricKind::Default, &file.tenant, "", []);
    let key = KeyView::parse(&key).ok_or_else(|| invalid("its tenant has no name"))?;
    // A file that was cut at the limit exceeds it by its last event, which may now come first.
    let mut written = write_within(
        2 * GATHERED_BYTES_MAX,
        About { shard, applied_index, packing: Packing::Small },
        typing,
        |_| true,
        |each| {
            open.read(i64::MIN..i64::MAX, &|_| true, &mut |raw| {
                if is_gone(raw) { Ok(()) } else { each(&key, raw) }
            })
        },
    )?;
    // The events come from one file, so they must fit into one.
    if written.len() > 1 {
        Err(invalid("what is left does not fit into one file"))
    } else {
        Ok(written.pop())
    }
}

/// Returns the earliest time at which an event in the file expires because of a shorter retention,
/// UTC milliseconds. `None` if all its events have the longest retention, and so go with the file.
///
/// # Errors
/// The file cannot be read.
pub fn first_gone(
    open: &ParquetEvents,
    tenant: &str,
    own: &OwnRetention,
) -> Result<Option<i64>, ScanStopped> {
    let mut first: Option<i64> = None;
    let longest_ms = own.longest().raw;
    let is_shorter = |name: &str| own.of(tenant, name).raw < longest_ms;
    let looked = Looked { texts: TextsRead::default(), properties: Some(&[]), filters: &[] };
    open.read_looked(&looked, i64::MIN..i64::MAX, &is_shorter, &mut |raw| {
        let gone_ms = raw.received_ms.saturating_add_unsigned(own.of(tenant, &raw.event.name).raw);
        first = Some(first.map_or(gone_ms, |first| first.min(gone_ms)));
        Ok(())
    })?;
    Ok(first)
}

/// Whether a file has an event for whose name and arrival `is_gone` holds.
///
/// # Errors
/// The file cannot be read.
pub fn has_any(
    open: &ParquetEvents,
    is_gone: &dyn Fn(&str, i64) -> bool,
) -> Result<bool, ScanStopped> {
    let mut has_any = false;
    let looked = Looked { texts: TextsRead::default(), properties: Some(&[]), filters: &[] };
    open.read_looked(&looked, i64::MIN..i64::MAX, &|name| is_gone(name, i64::MIN), &mut |raw| {
        has_any |= is_gone(&raw.event.name, raw.received_ms);
        Ok(())
    })?;
    Ok(has_any)
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::event::Event;
    use tallymesh_protocol::retention::{OwnTimes, Times};
    use tallymesh_protocol::time::DAY_MS;

    use super::super::write_some;
    use super::*;

    fn opened(written: Written) -> (HistoryFile, ParquetEvents) {
        let open = ParquetEvents::open(&written.file.name, written.bytes.into()).expect("opens");
        (written.file, open)
    }

    #[test]
    fn a_file_that_was_cut_at_the_limit_can_be_rewritten() {
        let mut key = Vec::new();
        encode_key(&mut key, MetricKind::Default, "shop", "any", []);
        let key = KeyView::parse(&key).expect("a key");
        let about = About { shard: ShardId(2), applied_index: 7, packing: Packing::Quick };
        let large = format!(r#"{{"a":["{}"]}}"#, "x".repeat(GATHERED_BYTES_MAX / 2));
        // The last to arrive is the first in the file.
        let events = [("z", None), ("z", None), ("b", Some(&*large)), ("a", Some(&*large))];
        let read = |each: tallymesh_storage::raw::Each<'_>| {
            events.into_iter().zip(0..).try_for_each(|((name, properties), number)| {
                let event = Event { name: name.into(), properties, ..Event::default() };
                each(&key, &RawEvent { event, number, received_ms: 5, is_cut: false })
            })
        };
        let mut written =
            write_some(about, &mut Typing::default(), |_| true, read).expect("writes");
        let (file, open) = opened(written.remove(0));
        let has =
            |gone: &str, before_ms| has_any(&open, &|name, ms| name == gone && ms < before_ms);
        assert_eq!([has("z", 6), has("z", 5), has("y", 6)], [Ok(true), Ok(false), Ok(false)]);
        let is_gone = |raw: &RawEvent<'_>| raw.number == 0;
        let rest = write_without(&open, &file, ShardId(2), 8, &mut Typing::default(), &is_gone);
        assert_eq!(rest.expect("one file").map(|rest| rest.file.events), Some(3));
    }

    #[test]
    fn events_of_a_name_are_removed_from_a_file_that_knows_its_next_expiry() {
        let day = DAY_MS as u64;
        let times = |days: u64| OwnTimes { raw: Some(days * day), ..OwnTimes::default() };
        let own = OwnRetention {
            others: Times { raw: 30 * day, ..Times::default() },
            metrics: [
                ("debug".to_owned(), times(1)),
                ("trace".to_owned(), times(5)),
                ("buy".to_owned(), times(90)),
            ]
            .into(),
            ..OwnRetention::default()
        };
        let mut key = Vec::new();
        encode_key(&mut key, MetricKind::Default, "shop", "any", []);
        let key = KeyView::parse(&key).expect("a key");
        let mut written = write_some(
            About { shard: ShardId(2), applied_index: 7, packing: Packing::Small },
            &mut Typing::default(),
            |_| true,
            |each| {
                ["debug", "trace", "buy", "view", "debug"].into_iter().zip(1..).try_for_each(
                    |(name, number)| {
                        let event =
                            Event { name: name.into(), timestamp_ms: Some(5), ..Event::default() };
                        each(
                            &key,
                            &RawEvent {
                                event,
                                number: number as u64,
                                received_ms: number * DAY_MS,
                                is_cut: false,
                            },
                        )
                    },
                )
            },
        )
        .expect("writes");
        let (mut file, mut open) = opened(written.remove(0));
        // `view` has the general retention, which is shorter than that of `buy`.
        let steps = [
            ("none", 5, Some(2)),
            ("debug", 3, Some(7)),
            ("trace", 2, Some(34)),
            ("view", 1, None),
        ];
        for (gone, left, next) in steps {
            let rest = write_without(&open, &file, ShardId(2), 8, &mut Typing::default(), &|raw| {
                raw.event.name == gone
            });
            let rest = rest.expect("writes").expect("some are left");
            (file, open) = opened(rest);
            assert_eq!(
                (file.events, file.tenant.as_str(), file.arrived_ms.is_some()),
                (left, "shop", true)
            );
            assert_eq!(
                first_gone(&open, "shop", &own).expect("reads"),
                next.map(|days| days * DAY_MS),
                "without {gone}"
            );
        }
        assert!(
            write_without(&open, &file, ShardId(2), 9, &mut Typing::default(), &|_| true)
                .expect("writes")
                .is_none()
        );
    }
}
