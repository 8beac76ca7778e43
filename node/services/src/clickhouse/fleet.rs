//! Each node exports the shards that it leads, by its own configuration, so one that lacks a
//! setting leaves a gap. Nodes compare their settings through heartbeats. Nothing is stored, so
//! nothing is left to clear once all of them have turned the export off.

use std::collections::BTreeMap;

use tallymesh_actors::ShardRouter;
use tallymesh_cluster::services::Exports;

use crate::config::ClickHouse;

/// Tells the other nodes what this one exports.
pub fn announce(router: &ShardRouter, config: &ClickHouse) {
    let rollups = !config.url.is_empty();
    let (events, minutes) = (rollups && config.events, Some(rollups && config.minutes));
    router.services().say_exports(Exports { rollups, events, minutes });
}

/// Whether any member of a fleet is known to export. False on a single node.
pub fn has_exporter(router: &ShardRouter) -> bool {
    by_node(router).values().any(|exports| exports.rollups)
}

/// A message about each node that exports less than another one, for `/health`.
pub fn warnings(router: &ShardRouter) -> Vec<String> {
    let nodes = by_node(router);
    let rollups = nodes.values().any(|exports| exports.rollups);
    let events = nodes.values().any(|exports| exports.events);
    let minutes = nodes.values().any(|exports| exports.minutes == Some(true));
    let mut warnings = Vec::new();
    for (name, exports) in nodes {
        if rollups && !exports.rollups {
            warnings.push(format!(
                "{name} lacks clickhouse.url: the shards that it leads are not exported, and \
                 deletions in ClickHouse may wait; set it on all nodes or on none"
            ));
        } else if events && !exports.events {
            warnings.push(format!(
                "{name} lacks clickhouse.events: the events of the shards that it leads are not \
                 exported; set it on all nodes or on none"
            ));
        }
        if minutes && exports.rollups && exports.minutes == Some(false) {
            warnings.push(format!(
                "{name} lacks clickhouse.minutes: the minutes of the shards that it leads are not \
                 exported; set it on all nodes or on none"
            ));
        }
    }
    warnings
}

fn by_node(router: &ShardRouter) -> BTreeMap<String, Exports> {
    router.cluster().map(|cluster| cluster.exports()).unwrap_or_default()
}
