//! The part of `tallymesh cluster status` that shows where history is stored.

use super::view::{Cluster, Store, Tier, Tiers};
use crate::output::paint::Paint;
use crate::output::{grouped, printable, size};

/// The sum of one tier over all shards.
#[derive(Default)]
struct Total {
    bytes: u64,
    windows: u64,
    events: u64,
    /// Time of the oldest data.
    from: Option<String>,
}

impl Total {
    fn of<'a>(tiers: impl Iterator<Item = &'a Tier>) -> Self {
        let mut total = Self::default();
        for Tier { bytes, windows, from, raw } in tiers {
            total.bytes += bytes + raw.bytes;
            total.windows += windows;
            total.events += raw.events;
            total.from = total.from.into_iter().chain(from.clone()).chain(raw.from.clone()).min();
        }
        total
    }
}

/// Renders the history section. It is empty if the nodes have no data or report no tiers, as older
/// versions do.
pub fn history(cluster: &Cluster, paint: Paint) -> String {
    let tiers: Vec<&Tiers> =
        cluster.shards.iter().filter_map(|shard| shard.tiers.as_ref()).collect();
    let of = |tier: fn(&Tiers) -> &Tier| Total::of(tiers.iter().map(|tiers| tier(tiers)));
    let totals = [
        ("memory", of(|tiers| &tiers.hot)),
        ("files here", of(|tiers| &tiers.warm)),
        ("store", of(|tiers| &tiers.cold)),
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
        let since = from.as_ref().map(|from| format!(", since {from}")).unwrap_or_default();
        lines.push(printable(&format!("{place:<10}  {:>8}   {rows}{since}", size(*bytes))));
    }
    if let Some(Store { place, last_stored, failure }) = &cluster.history_store {
        let last = last_stored.as_ref().map_or_else(
            || "nothing written since this node started".to_owned(),
            |at| format!("last written {at}"),
        );
        lines.push(printable(&format!("{place}: {last}, {} waiting", size(waiting))));
        // The failure is among the warnings, unless the node is too old to send any.
        lines.extend(failure.as_ref().filter(|_| cluster.warnings.is_empty()).map(|why| {
            paint.yellow(&printable(&format!("it cannot be written to at the moment: {why}")))
        }));
    }
    let head = |at: usize| if at == 0 { "\n    HISTORY " } else { "            " };
    lines.iter().enumerate().map(|(at, line)| format!("{}{line}\n", paint.dim(head(at)))).collect()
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
            "\n    HISTORY memory       4.0 MiB   1,200 windows, 1,800 events, since \
             2026-12-01T00:00:00Z
            files here   2.0 KiB   1,200 windows, 1,800 events, since 2026-01-01T00:00:00Z\n"
        );
        let failure = Some("403 Forbidden".to_owned());
        cluster.history_store =
            Some(Store { place: "s3://bucket".to_owned(), last_stored: None, failure });
        let text = history(&cluster, Paint::NONE);
        assert!(
            text.contains(
                "s3://bucket: nothing written since this node started, 2.0 KiB waiting\n"
            ),
            "{text}"
        );
        assert!(text.ends_with("it cannot be written to at the moment: 403 Forbidden\n"), "{text}");
        let trouble = "history cannot be written to s3://bucket: 403 Forbidden".to_owned();
        assert!(cluster.troubles().contains(&trouble), "--check fails");
    }
}
