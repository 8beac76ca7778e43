//! Derives a first schema from incoming events, because nobody wants to write one by hand.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Map, Value};
use utoipa::ToSchema;

use super::{Mode, Rule, Schema, Version};
use crate::event::Event;
use crate::event::parse::Type;
use crate::event::parse::{Member, is_field, members};

/// Minimum number of events for trusting the statistics. From then on, a property that every event
/// has becomes required, and a small set of values becomes an enumeration.
const SURE_FROM: u64 = 20;
const CHOICES_MAX: usize = 8;
/// Types that are rarer than this share are probably mistakes. They are only reported.
const TYPE_SHARE_MIN: f64 = 0.05;
const EXAMPLES_MAX: usize = 3;
const EXAMPLE_CHARS_MAX: usize = 60;

/// Fields that identify a user or an event. Their values are never stored here.
pub const IDENTITIES: [&str; 4] = ["event_id", "user_id", "anonymous_id", "session_id"];

/// Returns an outline of an event, from which a schema can be derived later: a JSON object with its
/// fields and properties, in which ids are replaced by `*`, or by 1 if they are numbers.
pub fn outline(event: &Event<'_>) -> String {
    let mut all = Map::new();
    members(event, |name, is_of_event, value| {
        // Skip a property that has the name of a built-in field, because its rule would replace
        // that of the field.
        if !is_of_event && is_field(name) {
            return;
        }
        let is_identity = IDENTITIES.contains(&name) && value != Member::Null;
        let value = if is_identity {
            if matches!(value, Member::Number(..)) { Value::from(1) } else { Value::from("*") }
        } else {
            serde_json::from_str(&value.json()).unwrap_or_default()
        };
        all.insert(name.to_owned(), value);
    });
    Value::Object(all).to_string()
}

/// Statistics about a property in the sampled events.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = SchemaField)]
pub struct Field {
    /// Name of the property.
    pub name: String,
    /// Share of events that have this property, from 0 to 1. Null values do not count.
    pub share: f64,
    /// The observed value types, each with its share of the events that have this property, from 0
    /// to 1.
    pub types: BTreeMap<String, f64>,
    /// Up to three values, as JSON.
    pub examples: Vec<String>,
}

#[derive(Default)]
struct Seen {
    events: u64,
    types: BTreeMap<Type, u64>,
    /// The distinct text values with their counts, tracked while there are only a few.
    texts: BTreeMap<String, u64>,
    examples: Vec<String>,
}

/// Returns a schema in `observe` mode that fits nearly all of the `outlines`, and statistics about
/// them.
pub fn suggested<'o>(
    event: &str,
    outlines: impl IntoIterator<Item = &'o str>,
) -> (Schema, Vec<Field>) {
    let (mut events, mut fields) = (0u64, BTreeMap::<String, Seen>::new());
    for outline in outlines {
        let Ok(outline) = serde_json::from_str::<Map<String, Value>>(outline) else { continue };
        events += 1;
        for (name, value) in
            outline.iter().filter(|(name, value)| !is_field(name) && !value.is_null())
        {
            fields.entry(name.clone()).or_default().note(value);
        }
    }
    let required = fields
        .iter()
        .filter(|(_, seen)| seen.events == events && events >= SURE_FROM)
        .map(|(name, _)| name.clone())
        .collect();
    let properties = fields.iter().map(|(name, seen)| (name.clone(), seen.rule())).collect();
    let shares = fields.into_iter().map(|(name, seen)| seen.field(name, events)).collect();
    let schema = Schema {
        event: event.to_owned(),
        version: Version { major: 1, minor: 0, patch: 0 },
        mode: Mode::Observe,
        owner: String::new(),
        description: String::new(),
        properties,
        required,
        additional: true,
    };
    (schema, shares)
}

impl Seen {
    fn note(&mut self, value: &Value) {
        self.events += 1;
        // Integers are not distinguished: a price of 3 may be 3.5 tomorrow.
        let kind = match value {
            Value::Null => return,
            Value::Bool(_) => Type::Boolean,
            Value::Number(_) => Type::Number,
            Value::String(_) => Type::String,
            Value::Array(_) => Type::Array,
            Value::Object(_) => Type::Object,
        };
        *self.types.entry(kind).or_default() += 1;
        if let Value::String(text) = value
            && (self.texts.len() <= CHOICES_MAX || self.texts.contains_key(text))
        {
            *self.texts.entry(text.clone()).or_default() += 1;
        }
        let shown: String = value.to_string().chars().take(EXAMPLE_CHARS_MAX).collect();
        if self.examples.len() < EXAMPLES_MAX && !self.examples.contains(&shown) {
            self.examples.push(shown);
        }
    }

    fn share(&self, events: u64) -> f64 {
        events as f64 / self.events.max(1) as f64
    }

    fn rule(&self) -> Rule {
        let types: Vec<Type> = self
            .types
            .iter()
            .filter(|(_, events)| self.share(**events) >= TYPE_SHARE_MIN)
            .map(|(kind, _)| *kind)
            .collect();
        let are_all =
            types == [Type::String] && self.events >= SURE_FROM && self.texts.len() <= CHOICES_MAX;
        // Only restrict the values to a fixed list if there are several and each occurred more than
        // once. A value seen once may be one of many, and a constant value may change.
        let is_closed =
            are_all && self.texts.len() > 1 && self.texts.values().all(|events| *events > 1);
        let choices = if is_closed {
            self.texts.keys().map(|text| Value::from(text.as_str())).collect()
        } else {
            Vec::new()
        };
        Rule { types, choices, ..Rule::default() }
    }

    fn field(self, name: String, events: u64) -> Field {
        let types = self
            .types
            .iter()
            .map(|(kind, events)| (kind.as_str().to_owned(), self.share(*events)))
            .collect();
        Field {
            name,
            share: self.events as f64 / events.max(1) as f64,
            types,
            examples: self.examples,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::parse::parse_event;
    use crate::schema::check::CompiledSchemas;

    #[test]
    fn a_suggested_schema_fits_its_samples_and_contains_no_values() {
        let raw = |n: u32| {
            let price = if n == 7 { r#""free""#.to_owned() } else { format!("{n}.5") };
            let coupon = if n.is_multiple_of(2) { "null".to_owned() } else { format!(r#""c{n}""#) };
            format!(
                r#"{{"event":"buy","event_id":"secret{n}","user_id":"secret","plan":"{}","properties":{{"price":{price},"coupon":{coupon}}}}}"#,
                if n.is_multiple_of(3) { "team" } else { "free" }
            )
        };
        let outlines: Vec<String> =
            (0..40).map(|n| outline(&parse_event(&raw(n)).expect("valid"))).collect();
        assert!(
            outlines
                .iter()
                .all(|outline| !outline.contains("secret") && outline.contains(r#""user_id":"*""#)),
            "{outlines:?}"
        );
        let (schema, fields) = suggested("buy", outlines.iter().map(String::as_str));
        assert_eq!(schema.required, ["plan", "price"]);
        assert_eq!(
            schema.properties["price"].types,
            [Type::Number],
            "one slip of forty is none of its types"
        );
        assert_eq!(
            (schema.properties["plan"].choices.len(), schema.properties["coupon"].choices.len()),
            (2, 0)
        );
        let coupon = fields.iter().find(|field| field.name == "coupon").expect("there");
        assert_eq!((coupon.share, fields.len()), (0.5, 3));
        let schemas = CompiledSchemas::of(&[schema]).expect("usable");
        let differs = |n: &u32| {
            !schemas
                .judge(&parse_event(&raw(*n)).expect("valid"))
                .expect("a schema")
                .differences
                .is_empty()
        };
        assert_eq!((0..40).filter(differs).collect::<Vec<_>>(), [7]);
    }
}
