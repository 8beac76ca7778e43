//! Events that are spread over several shards.

use std::collections::BTreeSet;

use super::*;
use crate::hot::{HotEvents, PlannedWidths, Width};

const FROM_MS: i64 = NOW_MS - 60_000;

fn hot(planned: bool) -> Arc<HotEvents> {
    let view = "view".to_owned();
    let widths = BTreeMap::from([(view.clone(), vec![Width { shards: 8, from_ms: FROM_MS }])]);
    let plan = PlannedWidths {
        shards: BTreeMap::from([(view, 16)]),
        from_ms: NOW_MS,
        agree_by_ms: 0,
        definitions_version: 8,
    };
    Arc::new(HotEvents { widths, planned: planned.then_some(plan) })
}

/// Shard and id hash of each event.
fn places(encoded: &Encoded) -> BTreeSet<(u16, u128)> {
    let of_part = |(shard, bytes): &(ShardId, AlignedVec<16>)| {
        let batch = check(bytes).expect("own encoding");
        batch.ids.iter().map(|id| (shard.0, id.to_native())).collect::<Vec<_>>()
    };
    encoded.parts.iter().flat_map(of_part).collect()
}

fn encode_by(
    hot: &Arc<HotEvents>,
    before: Option<&Arc<HotEvents>>,
    events: impl Iterator<Item = String>,
) -> Encoded {
    let mut encoder = encoder(Vec::new());
    encoder.widen(hot, before);
    for (index, raw) in events.enumerate() {
        encoder.push(index as u32, &parse_event(&raw).expect("valid")).expect("valid");
    }
    encoder.finish()
}

fn views(extra: &str) -> impl Iterator<Item = String> + use<'_> {
    (0..400).map(move |n| format!(r#"{{"event":"view","event_id":"{n}"{extra}}}"#))
}

#[test]
fn the_id_of_a_hot_event_selects_one_of_several_neighbouring_shards() {
    let at = |ms: i64| format!(r#","timestamp":{ms}"#);
    let [now, again, before] = [NOW_MS, NOW_MS, FROM_MS - 1]
        .map(|ms| places(&encode_by(&hot(false), None, views(&at(ms)))));
    assert_eq!(now, again, "a resend");
    let home = before.first().expect("events").0;
    assert!(before.iter().all(|(shard, _)| *shard == home), "earlier events are where they were");
    let shards: BTreeSet<u16> = now.iter().map(|(shard, _)| (shard + 16 - home) % 16).collect();
    assert_eq!(shards, (0..8).collect());
    assert!(now.iter().all(|(shard, id)| *id as u16 % 16 == *shard));
    // An event without a timestamp could be assigned a different time when it is resent.
    assert_eq!(places(&encode_by(&hot(false), None, views(""))), before);
    let nameless =
        places(&encode_by(&hot(false), None, (0..400).map(|_| r#"{"event":"view"}"#.to_owned())));
    assert_eq!(
        nameless.iter().map(|(shard, _)| *shard).collect::<BTreeSet<_>>().len(),
        8,
        "nobody can send it again"
    );
}

#[test]
fn undecided_or_diverging_hot_events_are_not_sent() {
    let at = |ms: i64| format!(r#","timestamp":{ms}"#);
    let is_sent = |hot: &Arc<HotEvents>, before: Option<&Arc<HotEvents>>, ms: i64| {
        let encoded = encode_by(hot, before, views(&at(ms)));
        assert_eq!(encoded.is_undecided, encoded.parts.is_empty());
        !encoded.is_undecided
    };
    assert!(is_sent(&hot(true), None, NOW_MS - 1) && !is_sent(&hot(true), None, NOW_MS));
    // The request is encoded again, because the shards have agreed on newer settings in the
    // meantime.
    let nothing = Arc::new(HotEvents::default());
    assert!(
        is_sent(&hot(false), Some(&nothing), FROM_MS - 1)
            && !is_sent(&hot(false), Some(&nothing), FROM_MS)
    );
    assert!(is_sent(&hot(false), Some(&hot(false)), FROM_MS));
}
