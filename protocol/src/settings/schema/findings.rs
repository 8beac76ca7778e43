//! Statistics about differences between events and their schemas: how many events differ, how, and
//! which sources send them. Memory use is bounded for any input.

use std::collections::BTreeMap;

use serde::Serialize;
use utoipa::ToSchema;

use super::Version;
use super::check::{Difference, DifferenceCode, Verdict};

/// Limits for the number of schemas, for the kinds of differences of each, and for the sources of
/// each kind.
const SCHEMAS_MAX: usize = 2_000;
const KINDS_MAX: usize = 100;
const SOURCES_MAX: usize = 8;

/// Statistics by schema.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Findings(BTreeMap<(String, Version), Found>);

/// How events differ from a schema.
#[derive(Clone, Debug, Default, PartialEq, Serialize, ToSchema)]
#[schema(as = SchemaFindings)]
pub struct Found {
    /// Number of events that were checked.
    pub checked: u64,
    /// Number of events that differ.
    pub differing: u64,
    /// Types of differences, most frequent first.
    pub differences: Vec<Kind>,
}

/// Differences of one type in one field.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
#[schema(as = SchemaDifference)]
pub struct Kind {
    /// Name of the property.
    pub field: String,
    /// Type of difference.
    pub code: DifferenceCode,
    /// A human-readable example.
    pub detail: String,
    /// Number of events with this difference.
    pub events: u64,
    /// Sources that sent these events. Null represents events without a source.
    pub sources: Vec<Option<String>>,
}

impl Findings {
    pub fn add(&mut self, verdict: &Verdict<'_>, source: Option<&str>) {
        if let Some(observed) = &verdict.observed {
            self.add(observed, source);
        }
        let schema = verdict.schema;
        let key = (schema.event.clone(), schema.version);
        if self.0.len() >= SCHEMAS_MAX && !self.0.contains_key(&key) {
            return;
        }
        let found = self.0.entry(key).or_default();
        found.checked += 1;
        found.differing += u64::from(!verdict.differences.is_empty());
        for Difference { field, code, detail } in &verdict.differences {
            let source = source.map(str::to_owned);
            // Patterns are for ids and addresses, and findings outlast the events and their people.
            let detail = match code {
                DifferenceCode::Pattern => format!("`{field}` does not match its pattern"),
                _ => detail.clone(),
            };
            found.note(&Kind {
                field: field.clone(),
                code: *code,
                detail,
                events: 1,
                sources: vec![source],
            });
        }
    }

    /// Adds statistics from another node.
    pub fn join(&mut self, other: &Self) {
        for (key, found) in &other.0 {
            if self.0.len() >= SCHEMAS_MAX && !self.0.contains_key(key) {
                continue;
            }
            let mine = self.0.entry(key.clone()).or_default();
            mine.checked += found.checked;
            mine.differing += found.differing;
            found.differences.iter().for_each(|kind| mine.note(kind));
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn of(&self, event: &str, version: Version) -> Found {
        let mut found = self.0.get(&(event.to_owned(), version)).cloned().unwrap_or_default();
        found.differences.sort_by_key(|kind| std::cmp::Reverse(kind.events));
        found
    }

    /// Removes the statistics of an event, because its schemas have changed.
    pub fn forget(&mut self, event: &str) {
        self.0.retain(|(of, _), _| of != event);
    }
}

impl Found {
    fn note(&mut self, kind: &Kind) {
        let Some(known) = self
            .differences
            .iter_mut()
            .find(|known| (&known.field, known.code) == (&kind.field, kind.code))
        else {
            if self.differences.len() < KINDS_MAX {
                self.differences.push(kind.clone());
            }
            return;
        };
        known.events += kind.events;
        for source in &kind.sources {
            if known.sources.len() < SOURCES_MAX && !known.sources.contains(source) {
                known.sources.push(source.clone());
            }
        }
    }
}
