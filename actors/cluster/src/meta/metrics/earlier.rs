//! Remembers the earlier definitions of metrics. What they counted stays under the same name for
//! years, so a deletion must not erase it, and a query must not take it for something else.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tallymesh_protocol::definition::{MetricDefinition, with_ready_made};
use tallymesh_protocol::log_format::FORMAT_EARLIER;
use tallymesh_protocol::tenant::Tenant;

use crate::meta::MetaState;
use crate::meta::audit::{AuditLog, DEFINITIONS_CHANGE};

/// Maximum size of a tenant's earlier definitions, in bytes of JSON. Beyond it, only the time of
/// the oldest ones is kept.
const BYTES_MAX: usize = 128 << 10;
/// Maximum number of metric names per tenant. Beyond it, those that were removed first are dropped.
const NAMES_MAX: usize = 4_096;

/// What a metric has been. Times are UTC milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Past {
    /// Different definitions, oldest first, each with the time at which the next one came.
    definitions: Vec<(MetricDefinition, i64)>,
    /// Until then it had definitions that are no longer known.
    unknown_ms: Option<i64>,
    /// When it was last defined again after a removal. Deletions leave a removed metric alone.
    pub returned_ms: Option<i64>,
}

impl Past {
    /// When the last definition that differs was replaced. An unknown one may have differed.
    pub fn replaced_ms(&self, differs: impl Fn(&MetricDefinition) -> bool) -> Option<i64> {
        let different = self.definitions.iter().filter(|(earlier, _)| differs(earlier));
        different.map(|(_, until_ms)| *until_ms).max().max(self.unknown_ms)
    }

    fn note_end(&mut self, old: &MetricDefinition, at_ms: i64) {
        self.definitions.retain(|(earlier, _)| !earlier.counts_like(old));
        let old = MetricDefinition { description: String::new(), ..old.clone() };
        self.definitions.push((old, at_ms));
    }

    fn note_return(&mut self, at_ms: i64) {
        self.returned_ms = Some(at_ms);
        match self.definitions.last_mut() {
            Some((_, until_ms)) => *until_ms = at_ms,
            None => self.unknown_ms = Some(at_ms),
        }
    }
}

/// The [`Past`] of all metrics that were changed or removed, by tenant and name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct EarlierDefinitions(BTreeMap<Tenant, BTreeMap<String, Past>>);

impl EarlierDefinitions {
    /// Rebuilds them as far as the audit log reaches, which is all that older builds have kept.
    fn from_audit(log: &AuditLog) -> Self {
        let mut all = Self::default();
        // The definitions that the entries have shown, for those whose `before` was too long.
        let mut seen = BTreeMap::<Tenant, Vec<MetricDefinition>>::new();
        for change in log.entries.iter().filter_map(|entry| Change::parse(&entry.text)) {
            let seen = seen.entry(change.tenant.clone()).or_default();
            let after = Vec::deserialize(&change.after).unwrap_or_default();
            let replaced = seen.extract_if(.., |old| has_name(&after, old)).collect();
            let before = Vec::deserialize(&change.before).unwrap_or(replaced);
            all.note(&change, &before, &after);
            seen.retain(|old| !has_name(&before, old));
            seen.extend(after);
        }
        all
    }

    fn note(&mut self, change: &Change, before: &[MetricDefinition], after: &[MetricDefinition]) {
        let metrics = self.0.entry(change.tenant.clone()).or_default();
        for old in before.iter().filter(|old| !after.iter().any(|new| new.counts_like(old))) {
            metrics.entry(old.name.clone()).or_default().note_end(old, change.at_ms);
        }
        for new in after.iter().filter(|new| !has_name(before, new)) {
            metrics.entry(new.name.clone()).and_modify(|past| past.note_return(change.at_ms));
        }
    }

    /// Brings a tenant within its limits.
    fn trim(&mut self, tenant: &Tenant, defined: &[MetricDefinition]) {
        let Some(metrics) = self.0.get_mut(tenant) else { return };
        if metrics.len() > NAMES_MAX {
            let mut removed: Vec<_> = metrics
                .iter()
                .filter(|(name, _)| defined.iter().all(|now| now.name != **name))
                .map(|(name, past)| (past.replaced_ms(|_| true), name.clone()))
                .collect();
            removed.sort_unstable();
            for (_, name) in removed.iter().take(metrics.len() - NAMES_MAX) {
                metrics.remove(name);
            }
        }
        let size = |of: &MetricDefinition| serde_json::to_vec(of).map_or(0, |json| json.len());
        let all = metrics.values().flat_map(|past| &past.definitions);
        let mut bytes: usize = all.map(|(earlier, _)| size(earlier)).sum();
        while bytes > BYTES_MAX {
            let known = metrics.values_mut().filter(|past| !past.definitions.is_empty());
            let Some(past) = known.min_by_key(|past| past.definitions[0].1) else { break };
            let (oldest, until_ms) = past.definitions.remove(0);
            past.unknown_ms = past.unknown_ms.max(Some(until_ms));
            bytes -= size(&oldest);
        }
    }
}

fn has_name(all: &[MetricDefinition], one: &MetricDefinition) -> bool {
    all.iter().any(|other| other.name == one.name)
}

/// An audit entry about definitions. The command itself has no time.
struct Change {
    tenant: Tenant,
    at_ms: i64,
    /// The definitions that changed, or only their size if there were many.
    before: Value,
    after: Value,
}

impl Change {
    fn parse(text: &str) -> Option<Self> {
        // Searching is much cheaper than parsing.
        let text = text.contains(DEFINITIONS_CHANGE).then_some(text)?;
        let mut entry = serde_json::from_str::<Value>(text)
            .ok()
            .filter(|entry| entry["action"] == DEFINITIONS_CHANGE)?;
        Some(Self {
            tenant: Tenant::new(entry["object"].as_str()?),
            at_ms: entry["time"].as_str()?.parse::<Timestamp>().ok()?.as_millisecond(),
            before: entry["before"].take(),
            after: entry["after"].take(),
        })
    }
}

impl MetaState {
    /// What a metric has been before its present definition.
    pub fn past_of(&self, tenant: &Tenant, metric: &str) -> Past {
        let all = self.earlier_definitions();
        all.0.get(tenant).and_then(|metrics| metrics.get(metric)).cloned().unwrap_or_default()
    }

    /// The metrics, also removed ones, that had a matching definition after `after_ms` and have
    /// lost it since, latest first. An unknown definition may have matched.
    pub fn replaced_after(
        &self,
        tenant: &Tenant,
        after_ms: i64,
        matches: impl Fn(&MetricDefinition) -> bool,
    ) -> Vec<String> {
        let all = self.earlier_definitions();
        let metrics = all.0.get(tenant).into_iter().flatten();
        let mut found: Vec<_> = metrics
            .map(|(name, past)| (past.replaced_ms(&matches), name))
            .filter(|(until_ms, _)| *until_ms > Some(after_ms))
            .collect();
        found.sort_unstable();
        found.into_iter().rev().map(|(_, name)| name.clone()).collect()
    }

    fn earlier_definitions(&self) -> Arc<EarlierDefinitions> {
        self.earlier.clone().unwrap_or_else(|| EarlierDefinitions::from_audit(&self.audit).into())
    }

    /// Applies an audited command, and records the definitions that it replaces. Its `entry` must
    /// not be in the audit log yet.
    pub(in crate::meta) fn noting_earlier(
        &mut self,
        entry: &str,
        apply: impl FnOnce(&mut Self) -> Result<(), String>,
    ) -> Result<(), String> {
        let defined = |state: &Self, change: &Change| {
            with_ready_made(state.definitions_of(change.tenant.as_str()).to_vec())
        };
        let change = Change::parse(entry).map(|change| (defined(self, &change), change));
        apply(self)?;
        // A member with an older build would not keep them, and all must have the same state.
        self.earlier = self.all_read(FORMAT_EARLIER).then(|| self.earlier_definitions());
        let Some((before, change)) = change else { return Ok(()) };
        let after = defined(self, &change);
        if let Some(earlier) = self.earlier.as_mut().map(Arc::make_mut) {
            earlier.note(&change, &before, &after);
            earlier.trim(&change.tenant, &after);
        }
        Ok(())
    }
}
