//! The part of `tallymesh cluster status` that shows where history is stored, and the wording that
//! `tallymesh lake status` shares with it.

use super::view::{Cluster, Store, Tier, Tiers};
use crate::output::paint::Paint;
use crate::output::{grouped, printable, size};

/// The sum of one tier over all shards.
#[derive(Default)]
struct Total {
    bytes: u64,
    windows: u64,
    events: u64,
    /// The oldest time, and what it is the time of.
    from: Option<(String, &'static str)>,
}

impl Total {
    fn of<'a>(name: &str, tiers: impl Iterator<Item = &'a Tier>) -> Self {
        let mut total = Self::default();
        for Tier { bytes, windows, from, raw } in tiers {
            total.bytes += bytes + raw.bytes;
            total.windows += windows;
            total.events += raw.events;
            let windows_from = from.clone().map(|at| (at, oldest_of(name, "windows")));
            let events_from = raw.from.clone().map(|at| (at, oldest_of(name, "events")));
            total.from = total.from.into_iter().chain(windows_from).chain(events_from).min();
        }
        total
    }
}

/// Renders the history section. It is empty if the nodes have no data or report no tiers, as older
/// versions do.
pub fn history(cluster: &Cluster, paint: Paint) -> String {
    let tiers: Vec<&Tiers> =
        cluster.shards.iter().filter_map(|shard| shard.tiers.as_ref()).collect();
    let of = |name: &str, tier: fn(&Tiers) -> &Tier| {
        Total::of(name, tiers.iter().map(|tiers| tier(tiers)))
    };
    let totals = [
        ("memory", of("hot", |tiers| &tiers.hot)),
        ("files here", of("warm", |tiers| &tiers.warm)),
        ("store", of("cold", |tiers| &tiers.cold)),
    ];
    let waiting = totals[1].1.bytes;
    let mut lines = Vec::new();
    for (place, total) in totals.iter().filter(|(_, total)| total.windows + total.events > 0) {
        let Total { bytes, windows, events, from } = total;
        let rows = format!(
            "{} windows, {} events",
            grouped(&windows.to_string()),
            grouped(&events.to_string())
        );
        let oldest =
            from.as_ref().map(|(at, what)| format!(", oldest {what} {at}")).unwrap_or_default();
        lines.push(printable(&format!("{place:<10}  {:>8}   {rows}{oldest}", size(*bytes))));
    }
    if !tiers.is_empty() || cluster.history_store.is_some() {
        let all = cluster.shards.len();
        lines.extend(left_out(all - tiers.len(), all).map(|note| paint.yellow(&note)));
    }
    if let Some(Store { place, last_stored, failure, cached_bytes }) = &cluster.history_store {
        let last = last_written(last_stored.as_deref());
        lines.push(printable(&format!("{place}: {last}, {} waiting", size(waiting))));
        lines.extend(cached(*cached_bytes));
        // The failure is among the warnings, unless the node is too old to send any.
        lines.extend(failure.as_ref().filter(|_| cluster.warnings.is_empty()).map(|why| {
            paint.yellow(&printable(&format!("it cannot be written to at the moment: {why}")))
        }));
    }
    let head = |at: usize| if at == 0 { "\n    HISTORY " } else { "            " };
    lines.iter().enumerate().map(|(at, line)| format!("{}{line}\n", paint.dim(head(at)))).collect()
}

/// Says what a tier's oldest time is of: a block or a file may begin well before its first row.
pub fn oldest_of(tier: &str, rows: &str) -> &'static str {
    match (tier, rows) {
        ("hot", "events") => "event arrived",
        ("hot", _) => "block begins",
        _ => "file begins",
    }
}

pub fn left_out(unknown: usize, shards: usize) -> Option<String> {
    (unknown > 0).then(|| {
        format!("totals are without {unknown} of {shards} shards, for which this node has no data")
    })
}

pub fn last_written(at: Option<&str>) -> String {
    at.map_or_else(
        || "nothing written since this node started".to_owned(),
        |at| format!("last written {at}"),
    )
}

pub fn cached(bytes: u64) -> Option<String> {
    (bytes > 0).then(|| format!("{} cached on this node (lake.warm)", size(bytes)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::view::tests::fleet;
    use super::*;

    #[test]
    fn tiers_are_added_up_and_what_waits_for_the_store_is_said() {
        let mut cluster = fleet(None, None);
        assert_eq!(history(&cluster, Paint::NONE), "", "an older node does not say");
        let tier = |bytes: u64, from: &str| {
            json!({
                "bytes": bytes,
                "windows": 600,
                "from": from,
                "raw": {"bytes": bytes, "events": 900, "from": null}
            })
        };
        let tiers = json!({
            "hot": tier(1 << 20, "2026-12-01T00:00:00Z"), "warm": tier(512, "2026-01-01T00:00:00Z")
        });
        for shard in &mut cluster.shards[..2] {
            shard.tiers = serde_json::from_value(tiers.clone()).expect("read");
        }
        let text = history(&cluster, Paint::NONE);
        assert_eq!(
            text,
            "\n    HISTORY memory       4.0 MiB   1,200 windows, 1,800 events, oldest block begins \
             2026-12-01T00:00:00Z
            files here   2.0 KiB   1,200 windows, 1,800 events, oldest file begins \
             2026-01-01T00:00:00Z
            totals are without 2 of 4 shards, for which this node has no data\n"
        );
        let failure = Some("403 Forbidden".to_owned());
        cluster.history_store = Some(Store {
            place: "s3://bucket".to_owned(),
            last_stored: None,
            failure,
            cached_bytes: 463 << 10,
        });
        let text = history(&cluster, Paint::NONE);
        assert!(
            text.contains(
                "s3://bucket: nothing written since this node started, 2.0 KiB waiting\n"
            ),
            "{text}"
        );
        assert!(text.contains("463 KiB cached on this node (lake.warm)\n"), "{text}");
        assert!(text.ends_with("it cannot be written to at the moment: 403 Forbidden\n"), "{text}");
        let trouble = "history cannot be written to s3://bucket: 403 Forbidden".to_owned();
        assert!(cluster.troubles().contains(&trouble), "--check fails");
    }
}
