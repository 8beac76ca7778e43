use std::num::NonZeroU64;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use tallymesh_protocol::definition::DefinitionSet;
use tallymesh_protocol::encode::{AcceptedTimes, BatchEncoder, GeneratedIds};
use tallymesh_protocol::event::Event;
use tallymesh_protocol::event::parse::parse_event;
use tallymesh_protocol::replay::deleted::Numbers;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{DAY_MS, HOUR_MS};

use super::*;
use crate::raw::{RawEvent, RawStore};

const NOW_MS: i64 = 1_767_225_600_000;
const EVENTS: u32 = 100;

/// The number of events that were added.
#[derive(Default)]
struct Added {
    events: u64,
    only_counts: bool,
    /// What it says about every event.
    verdict: Verdict,
}

impl Tally for Added {
    fn bucket(&mut self, _: i64) -> Option<u32> {
        Some(0)
    }

    fn bucket_of_all(&mut self, _: RangeInclusive<i64>) -> Option<u32> {
        Some(0)
    }

    fn only_counts(&self) -> bool {
        self.only_counts
    }

    fn judge(&mut self, _: &Event<'_>) -> Verdict {
        self.verdict
    }

    fn add(&mut self, _: &Verdict, _: &Row) -> Result<(), ScanStopped> {
        self.events += 1;
        Ok(())
    }

    fn add_count(&mut self, _: &Verdict, _: u32, events: u64) -> Result<(), ScanStopped> {
        self.events += events;
        Ok(())
    }

    fn add_event(&mut self, _: &RawEvent<'_>) -> Result<(), ScanStopped> {
        panic!("an event was rebuilt")
    }
}

/// A batch of views of three pages. If `is_damaged`, its properties cannot be decompressed.
fn part(first: u64, is_damaged: bool) -> Arc<RawPart> {
    part_with(Arc::default(), first, is_damaged)
}

fn part_with(definitions: Arc<DefinitionSet>, first: u64, is_damaged: bool) -> Arc<RawPart> {
    let times = AcceptedTimes {
        now_ms: NOW_MS,
        future_tolerance_ms: 0,
        retention_day_ms: None,
        dedup_horizon_ms: DAY_MS,
    };
    let (keys, ids) = (IdentityKeys::new([7; 16]), GeneratedIds::Random(first.into()));
    let mut encoder =
        BatchEncoder::new(1, Tenant::default(), definitions, keys, times, ids).keeping_raw(true);
    for n in 0..EVENTS {
        let order = first + u64::from(n);
        let text = format!(r#"{{"event":"view","page":"/{}","order":{order}}}"#, n % 3);
        encoder.push(n, &parse_event(&text).expect("an event")).expect("in time");
    }
    let (_, mut bytes) = encoder.finish().parts.pop().expect("a batch");
    if is_damaged {
        let section = raw_section(&bytes).expect("raw events").as_ptr_range();
        let end = section.end.addr() - bytes.as_ptr().addr();
        bytes[end - 20..end].fill(0xff);
    }
    let bytes = Bytes::from_owner(bytes);
    let batch = check_but_keys(&bytes).expect("a batch");
    Arc::new(RawPart::new(first, EVENTS, NOW_MS, Vec::new(), batch, bytes.clone()))
}

fn count(store: &RawStore, property: &str) -> Result<u32, ScanStopped> {
    add_up(store, property, Added::default())
}

fn add_up(store: &RawStore, property: &str, mut added: Added) -> Result<u32, ScanStopped> {
    let needs = Needs {
        deciding: Deciding { properties: vec![property.to_owned()], ..Deciding::default() },
        as_of_ms: i64::MAX,
        values: false,
        users: None,
        sessions: None,
    };
    let asked = ShardEventsQuery::all("default");
    let pinned = store.pin(&asked, &[], None);
    pinned.count(&mut pinned.remaining(), &asked, &needs, &|_| None, &|| false, &mut added)?;
    Ok(added.events as u32)
}

#[test]
fn properties_are_not_read_again_for_an_hour_or_until_events_are_deleted() {
    let forgets: [fn(&mut RawStore); 2] = [
        |store| assert_eq!(store.advance(NOW_MS + HOUR_MS, None, false), None),
        |store| store.take_back(NOW_MS, &Numbers::of(vec![0])),
    ];
    for forget in forgets {
        let recent = [part(0, false), part(EVENTS.into(), false)].into();
        let mut store = RawStore { recent, next: (2 * EVENTS).into(), ..RawStore::default() };
        store.advance(NOW_MS, None, false);
        assert_eq!(count(&store, "page"), Ok(2 * EVENTS));
        store.recent = [part(0, true), part(EVENTS.into(), true)].into();
        store.advance(NOW_MS + HOUR_MS - 1, None, false);
        assert_eq!(count(&store, "page"), Ok(2 * EVENTS));
        assert_eq!(count(&store, "plan"), Err(ScanStopped::History));
        forget(&mut store);
        assert_eq!(count(&store, "page"), Err(ScanStopped::History));
    }
}

#[test]
fn a_repeated_count_reads_only_the_batches_that_are_new() {
    let counting = || Added { only_counts: true, ..Added::default() };
    let recent = [part(0, false)].into();
    let mut store = RawStore { recent, next: EVENTS.into(), ..RawStore::default() };
    assert_eq!(add_up(&store, "page", counting()), Ok(EVENTS));
    let unreadable = RawPart { batch: Bytes::new(), skipped: Vec::new(), ..*part(0, false) };
    store.recent = [Arc::new(unreadable), part(EVENTS.into(), false)].into();
    store.next *= 2;
    assert_eq!(add_up(&store, "page", counting()), Ok(2 * EVENTS));
    // History has the first events now, and the last one is taken back.
    store.first = 30;
    assert_eq!(add_up(&store, "page", counting()), Ok(2 * EVENTS - 30));
    store.taken = Numbers::of(vec![store.next - 1]).into();
    assert_eq!(add_up(&store, "page", counting()), Ok(2 * EVENTS - 31));

    // Other aggregates, and groups beyond the limit, need each event.
    assert_eq!(count(&store, "page"), Err(ScanStopped::History));
    let verdict = Verdict { overflow: NonZeroU64::new(1), ..Verdict::default() };
    assert_eq!(add_up(&store, "page", Added { verdict, ..counting() }), Err(ScanStopped::History));
}

#[test]
fn a_repeated_count_reads_no_batch_although_a_defined_metric_has_many_keys() {
    let orders = r#"[{"name": "orders", "event": ["view"], "dimensions": ["order"]}]"#;
    let orders = DefinitionSet::compile(1, serde_json::from_str(orders).expect("definitions"));
    let (orders, events) = (Arc::new(orders.expect("valid")), 400 * EVENTS);
    let firsts = (0..events.into()).step_by(EVENTS as usize);
    let recent = firsts.map(|first| part_with(orders.clone(), first, false)).collect();
    let mut store = RawStore { recent, next: events.into(), ..RawStore::default() };
    let counting = || Added { only_counts: true, ..Added::default() };
    assert_eq!(add_up(&store, "page", counting()), Ok(events));
    for part in &mut store.recent {
        *part = Arc::new(RawPart { batch: Bytes::new(), skipped: Vec::new(), ..**part });
    }
    assert_eq!(add_up(&store, "page", counting()), Ok(events));
}
