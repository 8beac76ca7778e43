//! Observes events for schema management, in bounded memory. It keeps samples of the last day,
//! which are used to suggest and try out schemas, and records how events differ from the existing
//! schemas.

mod samples;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use parking_lot::Mutex;
use tallymesh_protocol::event::Event;
use tallymesh_protocol::event::parse::parse_event;
use tallymesh_protocol::schema::check::{CompiledSchemas, DifferenceCode};
use tallymesh_protocol::schema::findings::{Findings, Found};
use tallymesh_protocol::schema::suggest::{Field, IDENTITIES, outline, suggested};
use tallymesh_protocol::schema::{Schema, Version};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::clock::Clock;

pub use samples::Sample;
use samples::Samples;

use crate::limits::{SAMPLE_BYTES_MAX, SAMPLE_EVERY_MS, SAMPLED_NAMES_OF_REQUEST_MAX};

pub struct SchemaMonitor {
    clock: Arc<dyn Clock>,
    /// When the next request is sampled, in UTC milliseconds.
    next_ms: AtomicI64,
    samples: Mutex<Samples>,
    findings: Mutex<HashMap<Tenant, Findings>>,
    /// Whether samples are taken at all.
    is_enabled: bool,
}

/// Result of trying a schema on samples.
pub struct Trial {
    /// Arrival of the oldest sample, in UTC milliseconds. `None` without samples.
    pub since_ms: Option<i64>,
    pub found: Found,
    /// Number of events with another version of the schema.
    pub older: usize,
}

/// A schema for an event that has none, derived from samples.
pub struct Suggestion {
    pub samples: usize,
    pub since_ms: i64,
    pub schema: Schema,
    pub fields: Vec<Field>,
}

impl SchemaMonitor {
    pub fn new(clock: Arc<dyn Clock>, bytes_max: usize) -> Self {
        Self {
            clock,
            next_ms: AtomicI64::new(0),
            samples: Mutex::new(Samples::new(bytes_max)),
            findings: Mutex::default(),
            is_enabled: bytes_max > 0,
        }
    }

    /// Whether a request should be sampled. Sampling is rare enough to cost no noticeable time, but
    /// with little traffic nearly every request is sampled.
    pub fn should_sample(&self, now_ms: i64) -> bool {
        let next_ms = self.next_ms.load(Ordering::Relaxed);
        // Also sample if the clock was set back.
        let is_time = self.is_enabled && (now_ms >= next_ms || now_ms < next_ms - SAMPLE_EVERY_MS);
        is_time
            && self
                .next_ms
                .compare_exchange(
                    next_ms,
                    now_ms + SAMPLE_EVERY_MS,
                    Ordering::Relaxed,
                    Ordering::Relaxed,
                )
                .is_ok()
    }

    pub fn add_samples(&self, tenant: &Tenant, samples: Vec<Sample>) {
        if !samples.is_empty() {
            self.samples.lock().add(tenant, samples);
        }
    }

    pub fn add_findings(&self, tenant: &Tenant, found: &Findings) {
        if !found.is_empty() {
            self.findings.lock().entry(tenant.clone()).or_default().join(found);
        }
    }

    /// Returns the mismatches between events and their schema that were found since this node
    /// started or the schema last changed.
    pub fn findings_of(&self, tenant: &Tenant, event: &str, version: Version) -> Found {
        self.findings
            .lock()
            .get(tenant)
            .map(|findings| findings.of(event, version))
            .unwrap_or_default()
    }

    pub fn forget(&self, tenant: &Tenant, event: &str) {
        if let Some(findings) = self.findings.lock().get_mut(tenant) {
            findings.forget(event);
        }
    }

    /// Returns the event names that have samples, each with its number of samples.
    pub fn sampled_events(&self, tenant: &Tenant) -> Vec<(String, usize)> {
        self.samples.lock().names(tenant, self.clock.wall_ms())
    }

    fn samples_of(&self, tenant: &Tenant, event: &str) -> Vec<Sample> {
        self.samples.lock().of(tenant, event, self.clock.wall_ms())
    }

    /// Tries a version of a schema on the samples of its event. `schemas` has to contain it.
    pub fn try_out(
        &self,
        tenant: &Tenant,
        (event, version): (&str, Version),
        schemas: &CompiledSchemas,
    ) -> Trial {
        let samples = self.samples_of(tenant, event);
        let (mut findings, mut older) = (Findings::default(), 0);
        for sample in &samples {
            let Ok(parsed) = parse_event(&sample.outline) else { continue };
            let parsed = Event {
                schema_version: sample.schema_version.as_deref().map(Into::into),
                ..parsed
            };
            let verdict = schemas.judge(&parsed).map(|mut verdict| {
                let observed = verdict.observed.take().filter(|of| of.schema.version == version);
                observed.map_or(verdict, |observed| *observed)
            });
            match verdict {
                Some(mut verdict) if verdict.schema.version == version => {
                    // Samples have only the types of ids.
                    verdict.differences.retain(|of| {
                        matches!(of.code, DifferenceCode::Type | DifferenceCode::Missing)
                            || !IDENTITIES.contains(&of.field.as_str())
                    });
                    findings.add(&verdict, parsed.source.as_deref())
                }
                Some(_) => older += 1,
                None => {}
            }
        }
        Trial {
            since_ms: samples.iter().map(|sample| sample.at_ms).min(),
            found: findings.of(event, version),
            older,
        }
    }

    /// Suggests a schema for an event; `None` if there are no samples of it.
    pub fn suggest(&self, tenant: &Tenant, event: &str) -> Option<Suggestion> {
        let samples = self.samples_of(tenant, event);
        let since_ms = samples.iter().map(|sample| sample.at_ms).min()?;
        let (schema, fields) = suggested(event, samples.iter().map(|sample| &*sample.outline));
        Some(Suggestion { samples: samples.len(), since_ms, schema, fields })
    }
}

/// Samples the events of one request, one of each name. Each has the same chance, because the first
/// of a batch is often unlike the others.
#[derive(Default)]
pub struct Sampler(Vec<Picked>);

struct Picked {
    sample: Sample,
    /// The number of events of its name so far, and the number of the one that replaces it.
    seen: u64,
    next: u64,
}

impl Sampler {
    pub fn sample(&mut self, event: &Event<'_>, now_ms: i64) {
        // Long events are skipped, because a truncated event would not be valid JSON.
        if event.raw.len() > SAMPLE_BYTES_MAX {
            return;
        }
        let pick = |seen: u64| Picked {
            sample: Sample {
                at_ms: now_ms,
                event: (&*event.name).into(),
                schema_version: event.schema_version.as_deref().map(Into::into),
                outline: outline(event).into(),
            },
            seen,
            // A sample outlasts `n` events with a chance of `seen / n`.
            next: (seen as f64 / (1.0 - rand::random::<f64>())) as u64 + 1,
        };
        let has_room = self.0.len() < SAMPLED_NAMES_OF_REQUEST_MAX;
        match self.0.iter_mut().find(|picked| *picked.sample.event == *event.name) {
            Some(picked) if picked.seen + 1 == picked.next => *picked = pick(picked.next),
            Some(picked) => picked.seen += 1,
            None if has_room => self.0.push(pick(1)),
            None => {}
        }
    }

    pub fn into_samples(self) -> Vec<Sample> {
        self.0.into_iter().map(|picked| picked.sample).collect()
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_storage::clock::SystemClock;

    use super::*;

    fn sampled(events: &[String], now_ms: i64) -> Vec<Sample> {
        let mut sampler = Sampler::default();
        events.iter().for_each(|text| sampler.sample(&parse_event(text).expect(text), now_ms));
        sampler.into_samples()
    }

    #[test]
    fn every_event_of_a_request_is_sampled_about_as_often() {
        let events = Vec::from_iter((0..5).map(|n| format!(r#"{{"event":"e","n":{n}}}"#)));
        let mut counts = HashMap::new();
        for sample in (0..5_000).flat_map(|_| sampled(&events, 0)) {
            *counts.entry(sample.outline).or_insert(0) += 1;
        }
        // Seven standard deviations.
        assert!(
            counts.len() == 5 && counts.values().all(|n| (800..1_200).contains(n)),
            "{counts:?}"
        );
    }

    #[test]
    fn a_trial_judges_the_types_of_ids_but_not_their_placeholders() {
        let monitor = SchemaMonitor::new(Arc::new(SystemClock::new()), 1 << 20);
        let (tenant, event) = (Tenant::default(), r#"{"event":"e","user_id":4711}"#.to_owned());
        monitor.add_samples(&tenant, sampled(&[event], monitor.clock.wall_ms()));
        for (rule, differing) in
            [(r#"{"type":"string"}"#, 1), (r#"{"type":"integer","minimum":9}"#, 0)]
        {
            let schema = format!(r#"{{"event":"e","properties":{{"user_id":{rule}}}}}"#);
            let schema: Schema = serde_json::from_str(&schema).expect("a schema");
            let schemas = CompiledSchemas::of(std::slice::from_ref(&schema)).expect("usable");
            let trial = monitor.try_out(&tenant, ("e", schema.version), &schemas);
            assert_eq!((trial.found.checked, trial.found.differing), (1, differing), "{rule}");
        }
    }
}
