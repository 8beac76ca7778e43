//! Each node exports the shards that it leads, by its own configuration, so one that lacks a
//! setting leaves a gap. Nodes compare their settings through heartbeats. Nothing is stored, so
//! nothing is left to clear once all of them have turned the export off.

use std::collections::BTreeMap;

use tallymesh_actors::ShardRouter;
use tallymesh_cluster::services::Exports;
use tallymesh_protocol::hash::text_hash;

use crate::config::ClickHouse;

/// Tells the other nodes what this one exports.
pub fn announce(router: &ShardRouter, config: &ClickHouse) {
    let rollups = !config.url.is_empty();
    let (events, minutes) = (rollups && config.events, Some(rollups && config.minutes));
    // URLs are not compared, because each node may have its own way to the same servers.
    let database = rollups.then(|| text_hash(config.database.as_bytes()));
    router.services().say_exports(Exports { rollups, events, minutes, database });
}

/// Whether any member of a fleet is known to export. False on a single node.
pub fn has_exporter(router: &ShardRouter) -> bool {
    by_node(router).values().any(|exports| exports.rollups)
}

/// Whether members are known to export to different databases.
pub(super) fn databases_differ(router: &ShardRouter) -> bool {
    by_database(&by_node(router)).len() > 1
}

/// Messages about nodes that export less than others, or to another database, for `/health`.
pub fn warnings(router: &ShardRouter) -> Vec<String> {
    let nodes = by_node(router);
    let rollups = nodes.values().any(|exports| exports.rollups);
    let events = nodes.values().any(|exports| exports.events);
    let minutes = nodes.values().any(|exports| exports.minutes == Some(true));
    let mut warnings = Vec::new();
    let groups = by_database(&nodes);
    if groups.len() > 1 {
        warnings.push(format!(
            "clickhouse.database differs between nodes ({}): each database lacks the shards that \
             the other nodes lead; set the same one on all nodes",
            groups.join(" / ")
        ));
    }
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

/// For each database, the names of the nodes that export to it, as a list for people to read.
fn by_database(nodes: &BTreeMap<String, Exports>) -> Vec<String> {
    let mut names: BTreeMap<u64, Vec<&str>> = BTreeMap::new();
    for (name, exports) in nodes {
        if let Some(database) = exports.database {
            names.entry(database).or_default().push(name);
        }
    }
    let mut groups = Vec::from_iter(names.values().map(|names| names.join(", ")));
    groups.sort_unstable();
    groups
}
