//! Enforces the cardinality budget: a new key beyond it is counted under an `__other__` key. Also
//! reports which dimensions and event names use the budget up.

use std::collections::BTreeSet;

use tallymesh_protocol::cardinality::{KeyBudget, OTHER};
use tallymesh_protocol::hash::{key_hash, text_hash};
use tallymesh_protocol::key::{KeyView, MetricKind, encode_key};

use super::{KeyId, KeyTable, MetricKeys, MetricName};

/// The id that a key is counted under.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admitted {
    /// The id of the key itself.
    Own(KeyId),
    /// The id of an `__other__` key, because the budget is used up.
    Other(KeyId),
}

impl Admitted {
    pub fn id(self) -> KeyId {
        match self {
            Self::Own(id) | Self::Other(id) => id,
        }
    }
}

/// How much of its budget a tenant uses. `__other__` keys do not count.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TenantUse {
    pub keys: u64,
    pub event_names: u64,
}

/// The distinct values of a dimension of a metric.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DimensionUse {
    /// Hashes of the values, so that several shards can be combined. Null is not included.
    pub values: BTreeSet<u64>,
    /// Some of the newest values.
    pub samples: Vec<String>,
}

/// Maximum number of samples.
const SAMPLES_MAX: usize = 5;
/// Maximum length of a sample, in bytes.
const SAMPLE_BYTES_MAX: usize = 100;

/// Whether this is an `__other__` key. A key without dimensions never is, because its metric has no
/// other keys.
pub fn is_other(key: KeyView<'_>) -> bool {
    let mut dimensions = key.dimensions().peekable();
    dimensions.peek().is_some() && dimensions.all(|d| d == Some(OTHER))
}

impl KeyTable {
    /// Returns the id that a key is counted under: its own if it has one or the budget allows it,
    /// otherwise that of the metric's `__other__` key. Returns `None` in the same cases as
    /// [`Self::intern`].
    #[inline]
    pub fn admit(
        &mut self,
        hash: u128,
        key: &[u8],
        budget: Option<&KeyBudget>,
    ) -> Option<Admitted> {
        match self.find(hash, key) {
            Some(id) => Some(Admitted::Own(id)),
            None => self.admit_new(hash, key, budget),
        }
    }

    #[cold]
    fn admit_new(
        &mut self,
        hash: u128,
        key: &[u8],
        budget: Option<&KeyBudget>,
    ) -> Option<Admitted> {
        let view = KeyView::parse(key)?;
        let Some(metric) = budget.and_then(|budget| self.beyond(view, budget)) else {
            return self.add(hash, key).map(Admitted::Own);
        };
        let mut other = Vec::with_capacity(128);
        encode_key(
            &mut other,
            view.kind,
            view.tenant,
            metric,
            view.dimensions().map(|_| Some(OTHER)),
        );
        self.intern(key_hash(&other), &other).map(Admitted::Other)
    }

    /// If a new key exceeds the budget, returns the metric whose `__other__` key counts it instead.
    /// Returns `None` if the budget has room for the key.
    fn beyond<'k>(&self, key: KeyView<'k>, budget: &KeyBudget) -> Option<&'k str> {
        if is_other(key) || key.dimensions().next().is_none() {
            return None;
        }
        let used = self.tenants.get(key.tenant).copied().unwrap_or_default();
        let known = self
            .metric_ids
            .get(&MetricName(key.kind, key.tenant, key.metric))
            .map(|&m| &self.metrics[m]);
        let is_new_name = known.is_none() && key.kind == MetricKind::Default && key.metric != OTHER;
        if is_new_name && used.event_names >= budget.event_names {
            return Some(OTHER);
        }
        let keys = known.map_or(0, |m| m.ids.len() as u64);
        let is_full = used.keys >= budget.keys && keys >= budget.reserved;
        (is_full || keys >= budget.of(key.kind, key.metric)).then_some(key.metric)
    }

    /// How many more keys of a defined metric the budget allows.
    pub fn room_for(&self, tenant: &str, metric: &str, budget: &KeyBudget) -> u64 {
        self.room(MetricKind::Defined, tenant, metric, budget)
    }

    fn room(&self, kind: MetricKind, tenant: &str, metric: &str, budget: &KeyBudget) -> u64 {
        let keys = self.metric(kind, tenant, metric).map_or(0, |m| m.ids.len() as u64);
        let of_tenant =
            budget.keys.saturating_sub(self.tenants.get(tenant).map_or(0, |of| of.keys));
        let of_metric = budget.of(kind, metric).saturating_sub(keys);
        of_tenant.max(budget.reserved.saturating_sub(keys)).min(of_metric)
    }

    /// Whether a new key of this metric would be counted as `__other__`. For the metric of the
    /// names beyond the budget, whether a new name would.
    pub fn is_full(&self, of: &MetricKeys, budget: &KeyBudget) -> bool {
        if of.kind == MetricKind::Default && of.metric == OTHER {
            self.tenants.get(&of.tenant).map_or(0, |used| used.event_names) >= budget.event_names
        } else {
            self.room(of.kind, &of.tenant, &of.metric, budget) == 0
        }
    }

    /// The metric for event names beyond the budget, if it has events.
    pub fn other_names(&self, tenant: &str) -> Option<&MetricKeys> {
        self.metric(MetricKind::Default, tenant, OTHER).filter(|m| !m.others.is_empty())
    }

    /// Whether an event name was known before the name budget was first exceeded. If so, none of
    /// the events under `__other__` has this name, because names are never forgotten.
    pub fn knew_before(&self, name: &str, unnamed: &MetricKeys) -> bool {
        // Metrics are numbered in order of first appearance. If a client sends events that are
        // literally named `__other__`, that metric may be older than the first name beyond the
        // budget.
        self.metric(MetricKind::Default, &unnamed.tenant, name)
            .is_some_and(|known| known.number < unnamed.number)
    }

    /// Returns the distinct values of each dimension of a metric, in key order.
    pub fn dimension_uses(&self, metric: &MetricKeys) -> Vec<DimensionUse> {
        let mut uses: Vec<DimensionUse> = Vec::new();
        // Newest first: the latest values are what exceeded the budget.
        for &id in metric.ids.iter().rev() {
            for (at, &value) in self.dimensions(id).iter().enumerate() {
                if at == uses.len() {
                    uses.push(DimensionUse::default());
                }
                if let Some(text) = self.value(value) {
                    uses[at].add(text);
                }
            }
        }
        uses
    }

    /// Returns the distinct event names of a tenant, as if they were the values of a dimension.
    pub fn name_use(&self, tenant: &str) -> DimensionUse {
        let mut names = DimensionUse::default();
        let is_name = |m: &&MetricKeys| {
            m.kind == MetricKind::Default && m.tenant == tenant && m.metric != OTHER
        };
        self.metrics.iter().rev().filter(is_name).for_each(|m| names.add(&m.metric));
        names
    }
}

impl DimensionUse {
    fn add(&mut self, text: &str) {
        if self.values.insert(text_hash(text.as_bytes())) && self.samples.len() < SAMPLES_MAX {
            self.samples.push(text[..text.floor_char_boundary(SAMPLE_BYTES_MAX)].to_owned());
        }
    }

    /// Adds the values of the same dimension in another shard.
    pub fn join(&mut self, other: Self) {
        self.values.extend(other.values);
        self.samples.extend(
            other.samples.into_iter().filter(|s| !self.samples.contains(s)).collect::<Vec<_>>(),
        );
        self.samples.truncate(SAMPLES_MAX);
    }
}
