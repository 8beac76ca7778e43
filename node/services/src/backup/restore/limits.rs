//! Predicts what a node would delete from a restored backup for lack of space. That never stops a
//! restore: nothing is deleted until the node starts, and a busy node is always at its limit.

use std::path::Path;

use tallymesh_storage::disk::Space;
use tallymesh_storage::shard::backup::Extent;

use super::{SPARE_BYTES, bytes_to_write, disk_of, existing};
use crate::backup::manifest::Manifest;
use crate::config::Config;
use crate::config::backup::as_path;
use crate::config::units::Share;
use crate::node::machine::Machine;

/// A suggested share is this much larger than the data, because new events need room, too.
const HEADROOM: f64 = 1.1;

/// Describes the limits that the restored data would exceed, and the settings that it needs.
pub(super) fn exceeded(
    config: &Config,
    machine: &Machine,
    manifest: &Manifest,
    shards: &[Extent],
) -> Result<Vec<String>, String> {
    let (to_node, to_store) = bytes_to_write(config, machine, manifest)?;
    let (dir, lake) = (Path::new(&config.node.data_dir), &config.lake);
    let space_at = |dir: &Path| machine.disk.space(existing(dir)).ok();
    let (space, store, stored) = (space_at(dir), as_path(&lake.url), manifest.stored_bytes());
    let is_all_here = lake.url.is_empty()
        || store.is_some_and(|store| disk_of(machine, store) == disk_of(machine, dir));
    let (history, history_space, written) = if is_all_here {
        let local: u64 = shards.iter().map(|shard| shard.history_bytes).sum();
        (local + stored, space, to_node + to_store)
    } else {
        // What is too much for the node's disk moves to the store, and is not deleted.
        (stored, store.and_then(space_at), to_node)
    };
    let rows = shards.iter().map(|shard| shard.journeys_bytes).sum();
    let lines = [
        over_share("history", history, history_space, "lake.disk_max", lake.disk_max),
        over_share("journey rows", rows, space, "lake.journeys_max", lake.journeys_max),
        space.and_then(|space| nearly_full(config, space, written)),
    ];
    Ok(lines.into_iter().flatten().collect())
}

fn over_share(
    what: &str,
    bytes: u64,
    space: Option<Space>,
    setting: &str,
    allowed: Share,
) -> Option<String> {
    let percent = 100.0 * bytes as f64 / space?.total_bytes as f64;
    (percent > 100.0 * allowed.0).then(|| {
        format!(
            "{what} will take about {percent:.0}% of the disk, and the limit is {:.0}%: start the \
             node with --set {setting}={}%",
            100.0 * allowed.0,
            (percent * HEADROOM).ceil().min(100.0)
        )
    })
}

fn nearly_full(config: &Config, space: Space, written_bytes: u64) -> Option<String> {
    let left = space.free_bytes.saturating_sub(written_bytes.saturating_add(SPARE_BYTES));
    let needed = config.disk.thresholds().nearly_full_below(space.total_bytes);
    (left < needed).then(|| {
        // A disk is nearly full at twice this setting, so half of what is left can still be used.
        let (left_mib, needed_mib) = (left >> 20, needed >> 20);
        let reserve_mib = (left_mib / 4).max(1);
        format!(
            "about {left_mib} MiB will be free, and below {needed_mib} MiB the disk counts as \
             nearly full: make room, or start the node with --set \
             disk.readonly_below={reserve_mib}MiB"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_suggested_settings_are_enough() {
        let (space, bytes) = (Space { free_bytes: 234 << 20, total_bytes: 234 << 20 }, 131 << 20);
        let over = |share| over_share("history", bytes, Some(space), "lake.disk_max", Share(share));
        assert!(over(0.5).expect("is over").ends_with("lake.disk_max=62%"));
        assert_eq!(over(0.62), None);

        let mut config = Config::default();
        let told = nearly_full(&config, space, bytes).expect("is nearly full");
        assert!(told.ends_with("disk.readonly_below=9MiB"), "{told}");
        config.disk.readonly_below.0 = 9 << 20;
        assert_eq!(nearly_full(&config, space, bytes), None);
    }
}
