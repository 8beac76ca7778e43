//! Counts stored events again with other metric definitions: computes the rows that would be
//! created if the events arrived now.

use std::collections::BTreeSet;

use rkyv::util::AlignedVec;

use super::columns::ShardColumns;
use super::{FieldReader, column_value, user_of};
use crate::definition::{CompiledDefinition, DefinitionError, DefinitionSet, MetricDefinition};
use crate::event::Event;
use crate::event::batch::NO_IDENTITY;
use crate::event::parse::PropertyReader;
use crate::hash::{IdentityKeys, key_hash};
use crate::key::{MetricKind, encode_key};
use crate::tenant::Tenant;

/// Recomputes the rows of many stored events, one after the other.
pub struct Recounter {
    tenant: Tenant,
    definitions: DefinitionSet,
    /// The definitions that are used.
    defined: BTreeSet<String>,
    /// Event names whose default metrics are recomputed too.
    plain: BTreeSet<String>,
    identities: IdentityKeys,
    properties: PropertyReader,
    columns: Box<ShardColumns>,
    key: Vec<u8>,
}

impl Recounter {
    /// Prepares a recount for a single metric definition.
    ///
    /// # Errors
    /// As [`DefinitionSet::compile`].
    pub fn new(
        tenant: Tenant,
        definition: MetricDefinition,
        identities: IdentityKeys,
    ) -> Result<Self, DefinitionError> {
        let defined = BTreeSet::from([definition.name.clone()]);
        Self::by_all(tenant, vec![definition], defined, BTreeSet::new(), identities)
    }

    /// Prepares a recount for several metric definitions, and for the default metrics of some event
    /// names.
    ///
    /// # Errors
    /// As [`DefinitionSet::compile`].
    pub fn by_all(
        tenant: Tenant,
        definitions: Vec<MetricDefinition>,
        defined: BTreeSet<String>,
        plain: BTreeSet<String>,
        identities: IdentityKeys,
    ) -> Result<Self, DefinitionError> {
        let (definitions, properties, columns) = (
            DefinitionSet::compile(0, definitions)?,
            PropertyReader::default(),
            ShardColumns::take(),
        );
        Ok(Self {
            tenant,
            definitions,
            defined,
            plain,
            identities,
            properties,
            columns,
            key: Vec::new(),
        })
    }

    /// Whether the properties of the events are needed.
    pub fn needs_properties(&self) -> bool {
        self.defined
            .iter()
            .filter_map(|name| self.definitions.get(name))
            .any(CompiledDefinition::needs_properties)
    }

    /// Adds the rows of an event to the metrics that count it. `number` is the number of the event
    /// within its shard.
    pub fn push(&mut self, event: &Event<'_>, time_ms: i64, number: u64) {
        let Self { tenant, definitions, defined, plain, identities, properties, columns, key } =
            self;
        let mut put = |key: &[u8], value: Option<f64>| {
            let batch = columns.event(key_hash(key), key);
            batch.times.push(time_ms);
            batch.ids.push(number.into());
            batch.users.push(user_of(event, identities));
            batch
                .sessions
                .push(event.session_id.as_ref().map_or(NO_IDENTITY, |id| identities.session(id)));
            batch.values.push(column_value(value));
            columns.weigh(event.weight);
        };
        if plain.contains(&*event.name) {
            key.clear();
            encode_key(
                key,
                MetricKind::Default,
                tenant.as_str(),
                &event.name,
                event.default_dimensions(),
            );
            put(key, event.value);
        }
        let Some(plan) = definitions.plan_of(&event.name) else { return };
        let names = plan.properties();
        if !names.is_empty() {
            properties.read(names, event);
        }
        // The stored event already contains what was known about its sender.
        let fields = FieldReader { names, properties, event, visitor: None, profile: None };
        for definition in definitions
            .of_plan(plan)
            .filter(|definition| defined.contains(&definition.definition.name))
        {
            if fields.pass(definition) {
                key.clear();
                fields.encode_key(tenant, definition, key);
                put(key, fields.number(&definition.value));
            }
        }
    }

    /// Size of the rows so far, in bytes.
    pub fn bytes(&self) -> usize {
        self.columns.bytes()
    }

    /// Returns the rows as a batch of events with the keys of the metrics, or `None` if there are
    /// no rows. Shards accept it whatever their definitions are.
    pub fn take(&mut self) -> Option<AlignedVec<16>> {
        std::mem::replace(&mut self.columns, ShardColumns::take()).encode(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::encode::{AcceptedTimes, BatchEncoder, GeneratedIds};
    use crate::event::batch::{check, raw_section};
    use crate::event::parse::parse_event;
    use crate::event::raw::RawSection;
    use crate::key::KeyView;

    fn definition() -> MetricDefinition {
        MetricDefinition {
            name: "sales".to_owned(),
            event: vec!["purchase".to_owned(), "refund".to_owned()],
            dimensions: vec!["plan".to_owned(), "country".to_owned(), "event".to_owned()],
            value: "properties.amount".to_owned(),
            filter: vec!["!plan:free".to_owned(), "source:web|app".to_owned()],
            description: String::new(),
        }
    }

    type CountedRow = (Vec<u8>, i64, u64, u64, Option<u64>, u64);

    #[test]
    fn a_stored_event_is_encoded_again_to_its_original_row() {
        let identities = IdentityKeys::new([7; 16]);
        let accepted_times = AcceptedTimes {
            now_ms: 1_700_000_000_999,
            future_tolerance_ms: 0,
            retention_day_ms: None,
            dedup_horizon_ms: 1,
        };
        let definitions = Arc::new(DefinitionSet::compile(3, vec![definition()]).expect("valid"));
        let mut encoder = BatchEncoder::new(
            1,
            Tenant::default(),
            definitions,
            identities,
            accepted_times,
            GeneratedIds::Random(1),
        )
        .keeping_raw(true);
        for (n, text) in [
            r#"{"event":"purchase","timestamp":1700000000000,"user_id":"ada","session_id":"s","source":"web","country":"GB","plan":"pro","amount":2.5}"#,
            r#"{"event":"purchase","timestamp":1700000000001,"anonymous_id":"x","source":"app","plan":7,"properties":{"amount":"3"},"weight":4}"#,
            r#"{"event":"refund","timestamp":1700000000002,"source":"web","properties":{"amount":-0.0}}"#,
            r#"{"event":"refund","timestamp":1700000000003,"source":"tv","plan":"pro"}"#,
            r#"{"event":"purchase","timestamp":1700000000004,"source":"web","plan":"free"}"#,
            r#"{"event":"page_view","timestamp":1700000000005,"source":"web","plan":"pro"}"#,
        ]
        .into_iter()
        .enumerate()
        {
            encoder.push(n as u32, &parse_event(text).expect(text)).expect(text);
        }
        let (_, bytes) = encoder.finish().parts.remove(0);
        let batch = check(&bytes).expect("own encoding");
        let row = |key: u32, event: usize, value: f64| -> CountedRow {
            let value = (!value.is_nan()).then(|| value.to_bits());
            let (user, session) =
                (batch.users[event].to_native(), batch.sessions[event].to_native());
            (
                batch.key(key as usize).to_vec(),
                batch.times[event].to_native(),
                user,
                session,
                value,
                batch.weight(event),
            )
        };
        let expected: Vec<CountedRow> = (0..batch.derived_events.len())
            .map(|at| {
                row(
                    batch.derived_keys[at].to_native(),
                    batch.derived_events[at].to_native() as usize,
                    batch.derived_values[at].to_native(),
                )
            })
            .collect();
        assert_eq!(expected.len(), 3);

        let mut again = Recounter::new(Tenant::default(), definition(), identities).expect("valid");
        let section = raw_section(&bytes).and_then(RawSection::open).expect("they are kept");
        for (at, raw) in section.rows().enumerate() {
            let key =
                KeyView::parse(batch.key(batch.keys[at].to_native() as usize)).expect("a key");
            let time_ms = batch.times[at].to_native();
            let event = raw
                .event(&key, time_ms, batch.values[at].to_native(), batch.weight(at))
                .expect("an event");
            again.push(&event, time_ms, 100 + at as u64);
        }
        let bytes = again.take().expect("some");
        let made = check(&bytes).expect("own encoding");
        let rows: Vec<CountedRow> = (0..made.keys.len())
            .map(|at| {
                let (value, key) = (
                    made.values[at].to_native(),
                    made.key(made.keys[at].to_native() as usize).to_vec(),
                );
                assert_eq!(KeyView::parse(&key).map(|key| key.kind), Some(MetricKind::Defined));
                let value = (!value.is_nan()).then(|| value.to_bits());
                (
                    key,
                    made.times[at].to_native(),
                    made.users[at].to_native(),
                    made.sessions[at].to_native(),
                    value,
                    made.weight(at),
                )
            })
            .collect();
        assert_eq!(rows, expected);
        assert!(again.take().is_none() && again.needs_properties());
    }
}
