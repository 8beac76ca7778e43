//! Reads `[[nodes]]`, which lets one file describe all nodes of a cluster. Every node is started
//! with the same file and its own `--node`, and finds its addresses and its peers there.

use std::path::Path;

use toml::{Table, Value};

use super::path::put;
use crate::ConfigError;
use crate::sections::NodeEntry;

/// Placeholder for the node's name, in paths that differ between nodes.
const NAME: &str = "{node}";
const PATHS: [&str; 3] = ["node.data_dir", "peer.tls_cert", "peer.tls_key"];

/// Copies this node's entry of `[[nodes]]` into the ordinary settings. `above` has the layers that
/// override the file; they may say which node this is.
pub(super) fn apply(file: &mut Table, above: &Table) -> Result<(), ConfigError> {
    let Some(nodes) = file.get("nodes").cloned() else { return Ok(()) };
    let nodes: Vec<NodeEntry> = nodes
        .try_into()
        .map_err(|e| ConfigError::Value(format!("[[nodes]]: {}", e.to_string().trim())))?;
    check(&nodes)?;
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    let chosen = text(above, "node", "name").or_else(|| text(file, "node", "name"));
    let node = match (&chosen, nodes.as_slice()) {
        (_, []) => return Ok(()),
        (Some(name), all) => all.iter().find(|node| node.name == *name).ok_or_else(|| {
            ConfigError::Value(format!(
                "[[nodes]] has no `{name}`: there are {}; add an entry, or choose another --node",
                names.join(", ")
            ))
        })?,
        (None, [only]) => only,
        (None, _) => {
            return Err(ConfigError::Value(format!(
                "which of [[nodes]] is this? Say so with --node: {}",
                names.join(", ")
            )));
        }
    };
    let peers: Vec<Value> = nodes
        .iter()
        .filter(|node| !node.peer.is_empty())
        .map(|node| Value::String(node.peer.clone()))
        .collect();
    if !node.peer.is_empty() && ![above, &*file].iter().any(|table| has(table, "cluster", "join")) {
        put(file, "cluster.join", Value::Array(peers));
    }
    // If `peer.addr` is set already, the node listens there, for example on "0.0.0.0:7071", and the
    // address in its entry is the one that others dial.
    let peer = if [above, &*file].into_iter().any(|table| has(table, "peer", "addr")) {
        "peer.advertise"
    } else {
        "peer.addr"
    };
    for (path, value) in [
        ("node.name", &node.name),
        ("http.addr", &node.http),
        (peer, &node.peer),
        ("node.data_dir", &node.data_dir),
    ] {
        if !value.is_empty() {
            put(file, path, Value::String(value.clone()));
        }
    }
    for path in PATHS {
        let (section, key) = path.split_once('.').unwrap_or_default();
        if let Some(value) = text(file, section, key).filter(|value| value.contains(NAME)) {
            put(file, path, Value::String(value.replace(NAME, &node.name)));
        }
    }
    Ok(())
}

fn check(nodes: &[NodeEntry]) -> Result<(), ConfigError> {
    let twice = |of: fn(&NodeEntry) -> &str| {
        let mut seen: Vec<&str> = nodes.iter().map(of).filter(|value| !value.is_empty()).collect();
        seen.sort_unstable();
        seen.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| pair[0].to_owned())
    };
    let invalid = |problem: String| Err(ConfigError::Invalid { key: "nodes", problem });
    if nodes
        .iter()
        .any(|node| node.name.is_empty() || Path::new(&node.name).components().count() != 1)
    {
        return invalid(
            "has an entry without a name; give each its own, for example name = \"n1\"".to_owned(),
        );
    }
    if let Some(name) = twice(|node| &node.name) {
        return invalid(format!("has two entries named `{name}`"));
    }
    if let Some(peer) = twice(|node| &node.peer) {
        return invalid(format!("has two entries with peer = \"{peer}\""));
    }
    if nodes.len() > 1
        && let Some(alone) = nodes.iter().find(|node| node.peer.is_empty())
    {
        return invalid(format!(
            "has several entries, but `{}` has no `peer`: the others could not reach it",
            alone.name
        ));
    }
    Ok(())
}

/// Whether a setting is present and not empty.
fn has(table: &Table, section: &str, key: &str) -> bool {
    let is_empty =
        |value: &Value| value.as_str() == Some("") || value.as_array().is_some_and(Vec::is_empty);
    table.get(section).and_then(|keys| keys.get(key)).is_some_and(|value| !is_empty(value))
}

fn text(table: &Table, section: &str, key: &str) -> Option<String> {
    table.get(section)?.get(key)?.as_str().map(str::to_owned)
}
