//! The report of an audit. An audit checks that all places in which an event is stored or counted
//! (the "layers") agree, from the log to external copies.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::time::Grain;

/// Maximum number of differences that a node lists for one run. Further ones are only counted.
pub const DIFFERENCES_MAX: usize = 200;

/// A layer in which data is stored. Layers are listed in the order that events reach them, so start
/// troubleshooting at the first one that differs. `log`: the write-ahead log since the last
/// snapshot, read from disk and recounted. `memory`: the data that queries read. `snapshot`: the
/// files loaded on restart. `replicas`: copies of a shard on other nodes. `warm`: local history
/// files. `cold`: history files in the store at `lake.url`. `tables`: open tables that are kept up
/// to date. `clickhouse`: the ClickHouse export.
// A new layer needs a place in this order, and its comparison in `node/services/src/audit.rs`.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "lowercase")]
#[schema(as = AuditLayer)]
pub enum Layer {
    /// The write-ahead log since the last snapshot, read from disk and counted again.
    Log,
    /// The in-memory state that queries read.
    Memory,
    /// The files that a restart begins with.
    Snapshot,
    /// Copies of the same shard on other nodes.
    Replicas,
    /// Local files with windows that are no longer in memory.
    Warm,
    /// The same files in the store of `lake.url`.
    Cold,
    /// Open tables that are kept up to date for other programs.
    Tables,
    ClickHouse,
}

impl Layer {
    pub const ALL: [Self; 8] = [
        Self::Log,
        Self::Memory,
        Self::Snapshot,
        Self::Replicas,
        Self::Warm,
        Self::Cold,
        Self::Tables,
        Self::ClickHouse,
    ];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::Memory => "memory",
            Self::Snapshot => "snapshot",
            Self::Replicas => "replicas",
            Self::Warm => "warm",
            Self::Cold => "cold",
            Self::Tables => "tables",
            Self::ClickHouse => "clickhouse",
        }
    }
}

/// Result for one layer, across all audited replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = AuditedLayer)]
pub struct LayerAudit {
    pub layer: Layer,
    /// Number of replicas for which this layer was compared.
    pub compared: u64,
    /// Number of replicas for which this layer could not be compared. They may or may not be
    /// consistent.
    pub unknown: u64,
    /// Why the layer could not be compared on one of the `unknown` replicas. Null if there are
    /// none.
    #[schema(required)]
    pub why_unknown: Option<String>,
    /// Number of items that were read: log entries, hourly counts, files, or replicas on other
    /// nodes.
    pub items: u64,
    /// Size on disk of the items that were read, in bytes.
    pub bytes: u64,
    /// Number of events in this layer, each counted once regardless of replication. Null if the
    /// count is unavailable or incomplete.
    #[schema(required)]
    pub events: Option<u64>,
    /// Number of events that the layer should contain according to the other layers. Null if
    /// unknown.
    #[schema(required)]
    pub expected: Option<u64>,
    /// Event time from which all data was compared, if older windows are in files that the node
    /// does not have. Null if the entire requested range was compared.
    #[schema(required, format = DateTime)]
    pub from: Option<String>,
}

impl LayerAudit {
    /// A result for one copy that was compared.
    pub fn compared(
        layer: Layer,
        items: u64,
        bytes: u64,
        events: Option<u64>,
        expected: Option<u64>,
    ) -> Self {
        Self {
            layer,
            compared: 1,
            unknown: 0,
            why_unknown: None,
            items,
            bytes,
            events,
            expected,
            from: None,
        }
    }

    /// A result for one copy that could not be compared.
    pub fn unknown(layer: Layer, why: impl Into<String>) -> Self {
        Self {
            layer,
            compared: 0,
            unknown: 1,
            why_unknown: Some(why.into()),
            items: 0,
            bytes: 0,
            events: None,
            expected: None,
            from: None,
        }
    }

    fn add(&mut self, other: Self) {
        let sum = |a: Option<u64>, b: Option<u64>| Some(a?.saturating_add(b?));
        self.compared += other.compared;
        self.unknown += other.unknown;
        self.why_unknown = self.why_unknown.take().or(other.why_unknown);
        self.items += other.items;
        self.bytes += other.bytes;
        self.from = self.from.take().max(other.from);
        (self.events, self.expected) =
            (sum(self.events, other.events), sum(self.expected, other.expected));
    }
}

/// Adds a result to that of the same layer, and keeps the order of layers.
pub fn add_layer(layers: &mut Vec<LayerAudit>, layer: LayerAudit) {
    match layers.binary_search_by_key(&layer.layer, |held| held.layer) {
        Ok(at) => layers[at].add(layer),
        Err(at) => layers.insert(at, layer),
    }
}

/// A difference between two layers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = AuditDifference)]
pub struct Difference {
    /// The layer with the wrong data.
    pub layer: Layer,
    /// Name of the node with the wrong data.
    pub node: String,
    /// Shard number.
    pub shard: u16,
    /// Name of the metric. Null if the difference is not specific to one metric.
    #[schema(required)]
    pub metric: Option<String>,
    /// Whether `metric` is a defined metric rather than an event name.
    pub is_defined: bool,
    /// Start of the window. Null if the difference is not specific to one window.
    #[schema(required, format = DateTime)]
    pub window: Option<String>,
    /// Width of the window.
    #[schema(required)]
    pub grain: Option<Grain>,
    /// Number of events that the layer should contain. This field and `found` are null if the event
    /// count is correct and only other values, users or sessions differ.
    #[schema(required)]
    pub expected: Option<u64>,
    /// Number of events found in the window.
    #[schema(required)]
    pub found: Option<u64>,
    /// Human-readable description of the difference.
    pub what: String,
    /// Recommended action.
    pub advice: String,
}

impl Difference {
    /// A difference that does not concern a single metric.
    pub fn of_all(layer: Layer, what: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            layer,
            node: String::new(),
            shard: 0,
            metric: None,
            is_defined: false,
            window: None,
            grain: None,
            expected: None,
            found: None,
            what: what.into(),
            advice: advice.into(),
        }
    }
}

/// The reported differences, and their total number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Differences {
    pub told: Vec<Difference>,
    pub total: u64,
}

impl Differences {
    /// Records a difference. Once the list is full, differences in earlier layers displace those in
    /// later ones.
    pub fn push(&mut self, difference: Difference) {
        self.total += 1;
        if self.told.len() < DIFFERENCES_MAX {
            self.told.push(difference);
        } else if let Some(last) = self
            .told
            .iter_mut()
            .max_by_key(|told| told.layer)
            .filter(|last| last.layer > difference.layer)
        {
            *last = difference;
        }
    }

    pub fn extend(&mut self, more: Self) {
        let untold = more.total - more.told.len() as u64;
        more.told.into_iter().for_each(|difference| self.push(difference));
        self.total += untold;
    }

    /// The first layer with a difference.
    pub fn first(&self) -> Option<Layer> {
        self.told.iter().map(|difference| difference.layer).min()
    }
}

/// The audit results of one node for one run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAudit {
    /// Identifies the run on all nodes that took part: the time at which it was requested, as Unix
    /// time in milliseconds.
    pub run: u64,
    /// The range of event time that was compared, UTC milliseconds.
    pub from_ms: i64,
    pub to_ms: i64,
    pub took_ms: u64,
    /// The reason why the run ended early, if it did.
    pub ended_early: Option<String>,
    pub layers: Vec<LayerAudit>,
    pub differences: Differences,
}

impl NodeAudit {
    /// Whether nothing differs and nothing was left out.
    pub fn agrees(&self) -> bool {
        self.differences.total == 0
            && self.ended_early.is_none()
            && self.layers.iter().all(|layer| layer.unknown == 0)
    }
}

/// The progress of a run on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditProgress {
    pub run: u64,
    /// Number of shard copies on the node. `done` is how many of them have been audited.
    pub copies: u64,
    pub done: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layers_are_summed_in_order_and_unknown_values_stay_unknown() {
        let mut layers = Vec::new();
        for layer in [
            LayerAudit::compared(Layer::Memory, 3, 0, Some(10), Some(10)),
            LayerAudit::compared(Layer::Log, 1, 64, Some(4), Some(4)),
            LayerAudit::compared(Layer::Memory, 2, 0, Some(5), Some(5)),
            LayerAudit::unknown(Layer::Log, "it is busy"),
        ] {
            add_layer(&mut layers, layer);
        }
        assert_eq!(
            layers[1],
            LayerAudit {
                compared: 2,
                ..LayerAudit::compared(Layer::Memory, 5, 0, Some(15), Some(15))
            }
        );
        assert_eq!(
            (layers[0].layer, layers[0].compared, layers[0].unknown, layers[0].events),
            (Layer::Log, 1, 1, None)
        );
        assert!(
            Layer::ALL.is_sorted()
                && Layer::ALL
                    .iter()
                    .all(|layer| serde_json::to_value(layer)
                        .is_ok_and(|name| name == layer.as_str()))
        );
    }

    #[test]
    fn the_first_differing_layer_is_reported_among_many_differences() {
        let mut differences = Differences::default();
        (0..2 * DIFFERENCES_MAX)
            .for_each(|_| differences.push(Difference::of_all(Layer::Snapshot, "", "")));
        assert_eq!(
            (differences.first(), differences.told.len(), differences.total),
            (Some(Layer::Snapshot), DIFFERENCES_MAX, 400)
        );
        let mut more = Differences::default();
        more.push(Difference::of_all(Layer::Memory, "", ""));
        differences.extend(more);
        assert_eq!(
            (differences.first(), differences.told.len(), differences.total),
            (Some(Layer::Memory), DIFFERENCES_MAX, 401)
        );
    }
}
