//! Checks events against schemas. The schemas are compiled once. An event without a schema costs
//! one lookup, or nothing if there are no schemas at all.

use std::fmt::Write;

use hashbrown::HashMap;
use regex::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::{Mode, Rule, Schema, Version};
use crate::event::parse::Type;
use crate::event::parse::{Member, field_of_alias, members};
use crate::event::{Event, RejectCode, Rejection};
use crate::limits::{
    EVENT_NAME_BYTES_MAX, SCHEMA_DEPTH_MAX, SCHEMA_DIFFERENCES_MAX, SCHEMA_ENTRIES_MAX,
    SCHEMA_PATTERN_BYTES_MAX,
};

/// How an event violates its schema. `version`: it specifies an unknown version. `missing`: a
/// required property is missing. `additional`: it has a property that the schema does not allow.
/// The other codes are named after the violated rule.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum DifferenceCode {
    /// The event specifies an unknown schema version.
    Version,
    Missing,
    Type,
    Enum,
    Minimum,
    Maximum,
    MaxLength,
    Pattern,
    /// The event has a property that the schema neither names nor allows.
    Additional,
}

/// A difference between an event and its schema.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = EventDifference)]
pub struct Difference {
    /// Name of the property.
    pub field: String,
    /// Type of difference.
    pub code: DifferenceCode,
    /// Human-readable description of the problem.
    pub detail: String,
}

/// The result of checking an event.
#[derive(Clone, Debug)]
pub struct Verdict<'s> {
    pub schema: &'s Schema,
    pub differences: Vec<Difference>,
    /// How the event differs from a newer schema that is only observed, and so does not decide.
    pub observed: Option<Box<Self>>,
}

impl<'s> Verdict<'s> {
    fn new(of: &'s Compiled, differences: Vec<Difference>) -> Self {
        Self { schema: &of.schema, differences, observed: None }
    }

    /// Why the event is rejected, if it is.
    pub fn rejection(&self) -> Option<Rejection> {
        let first = self.differences.first().filter(|_| self.schema.mode == Mode::Enforce)?;
        let code = if first.code == DifferenceCode::Version {
            RejectCode::UnknownSchema
        } else {
            RejectCode::SchemaMismatch
        };
        let mut detail = first.detail.clone();
        if self.differences.len() > 1 {
            let _ = write!(detail, ", and {} more", self.differences.len() - 1);
        }
        let _ = write!(detail, " (schema {} of `{}`)", self.schema.version, self.schema.event);
        Some(Rejection::new(code, Some(&first.field), detail))
    }
}

/// A human-readable message that explains why a schema is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SchemaError(String);

/// The compiled schemas of a tenant.
#[derive(Debug, Default)]
pub struct CompiledSchemas {
    /// Schemas by event name, newest first.
    events: HashMap<String, Vec<Compiled>>,
}

#[derive(Debug)]
struct Compiled {
    schema: Schema,
    rules: HashMap<String, CompiledRule>,
}

#[derive(Debug)]
struct CompiledRule {
    rule: Rule,
    pattern: Option<Regex>,
    items: Option<Box<CompiledRule>>,
}

impl CompiledSchemas {
    /// Compiles schemas.
    ///
    /// # Errors
    /// The problem with the first invalid schema.
    pub fn of(schemas: &[Schema]) -> Result<Self, SchemaError> {
        let mut events: HashMap<String, Vec<Compiled>> = HashMap::new();
        for schema in schemas {
            events.entry(schema.event.clone()).or_default().push(Compiled::of(schema)?);
        }
        events
            .values_mut()
            .for_each(|of| of.sort_by_key(|compiled| std::cmp::Reverse(compiled.schema.version)));
        Ok(Self { events })
    }

    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// The schemas of an event name, newest first.
    pub fn of_event(&self, event: &str) -> impl Iterator<Item = &Schema> {
        self.events.get(event).into_iter().flatten().map(|compiled| &compiled.schema)
    }

    /// Checks an event. `None` if there is no schema for it.
    ///
    /// An event that specifies a version is checked against the newest compatible one. An event
    /// without a version may match any version, so that existing clients are not rejected because
    /// of a newer schema. Matching a schema in `observe` mode is not enough for this. An event that
    /// matches none is judged by the newest that warns or enforces, if there is one.
    pub fn judge(&self, event: &Event<'_>) -> Option<Verdict<'_>> {
        let known = self.events.get(&*event.name)?;
        let newest = known.first()?;
        if let Some(text) = &event.schema_version {
            let named = text.parse::<Version>().ok().and_then(|version| {
                known.iter().find(|of| of.schema.version.major == version.major)
            });
            return Some(match named {
                Some(named) => Verdict::new(named, named.differences(event)),
                None => Verdict::new(newest, vec![unknown_version(text, known)]),
            });
        }
        let of_newest = Verdict::new(newest, newest.differences(event));
        let fits = |older: &&Compiled| {
            older.schema.mode != Mode::Observe && older.differences(event).is_empty()
        };
        if of_newest.differences.is_empty() {
            return Some(of_newest);
        }
        if let Some(older) = known[1..].iter().find(fits) {
            return Some(Verdict::new(older, Vec::new()));
        }
        Some(match known.iter().position(|of| of.schema.mode != Mode::Observe) {
            None | Some(0) => of_newest,
            Some(at) => Verdict {
                observed: Some(Box::new(of_newest)),
                ..Verdict::new(&known[at], known[at].differences(event))
            },
        })
    }
}

/// Like [`members`], and passes a field that was only sent under an alias under its own name, too.
fn members_by_all_names(event: &Event<'_>, mut member: impl FnMut(&str, bool, Member<'_>)) {
    const ALIASED: [&str; 4] = ["event", "device_type", "country_code", "timestamp"];
    let place = |name: &str| ALIASED.iter().position(|own| *own == name);
    let (mut has_alias, mut is_sent) = (false, [false; ALIASED.len()]);
    members(event, |name, is_field, value| {
        if is_field && value != Member::Null {
            has_alias |= field_of_alias(name).is_some();
            place(name).into_iter().for_each(|at| is_sent[at] = true);
        }
        member(name, is_field, value);
    });
    if has_alias {
        members(event, |name, is_field, value| {
            let at = field_of_alias(name).and_then(place).filter(|at| is_field && !is_sent[*at]);
            if let Some(at) = at {
                member(ALIASED[at], true, value);
            }
        });
    }
}

fn unknown_version(text: &str, known: &[Compiled]) -> Difference {
    let (text, known): (String, Vec<String>) = (
        text.chars().take(SHOWN_CHARS_MAX).collect(),
        known.iter().map(|of| of.schema.version.to_string()).collect(),
    );
    let detail = format!("version `{text}` is not known; there is {}", known.join(", "));
    Difference { field: "schema_version".to_owned(), code: DifferenceCode::Version, detail }
}

impl Compiled {
    fn of(schema: &Schema) -> Result<Self, SchemaError> {
        let event = &schema.event;
        let fail = |detail: String| SchemaError(format!("the schema of `{event}`: {detail}"));
        if event.is_empty()
            || event.len() > EVENT_NAME_BYTES_MAX
            || event.chars().any(char::is_control)
        {
            return Err(SchemaError(format!(
                "`event` is a name of 1 to {EVENT_NAME_BYTES_MAX} bytes without control characters"
            )));
        }
        if schema.properties.len().max(schema.required.len()) > SCHEMA_ENTRIES_MAX {
            return Err(fail(format!("it names more than {SCHEMA_ENTRIES_MAX} properties")));
        }
        let rules = schema.properties.iter().map(|(name, rule)| {
            let rule = CompiledRule::of(rule, SCHEMA_DEPTH_MAX)
                .map_err(|detail| fail(format!("`{name}`: {detail}")))?;
            Ok((name.clone(), rule))
        });
        Ok(Self { rules: rules.collect::<Result<_, SchemaError>>()?, schema: schema.clone() })
    }

    fn differences(&self, event: &Event<'_>) -> Vec<Difference> {
        let mut found = Vec::new();
        let mut is_there = vec![false; self.schema.required.len()];
        members_by_all_names(event, |name, is_field, value| {
            if value != Member::Null {
                is_there
                    .iter_mut()
                    .zip(&self.schema.required)
                    .filter(|(_, required)| *required == name)
                    .for_each(|(there, _)| *there = true);
            }
            let differs = match self.rules.get(name) {
                Some(rule) => rule.check(&value),
                None if self.schema.additional || is_field || value == Member::Null => None,
                None => Some((DifferenceCode::Additional, "is not in the schema".to_owned())),
            };
            if let Some((code, detail)) = differs
                && found.len() < SCHEMA_DIFFERENCES_MAX
            {
                found.push(Difference {
                    field: name.to_owned(),
                    code,
                    detail: format!("`{name}` {detail}"),
                });
            }
        });
        let missing = is_there.iter().zip(&self.schema.required).filter(|(there, _)| !**there);
        found.extend(missing.take(SCHEMA_DIFFERENCES_MAX).map(|(_, name)| Difference {
            field: name.clone(),
            code: DifferenceCode::Missing,
            detail: format!("`{name}` is missing"),
        }));
        found
    }
}

/// Number of characters of a value that are shown.
const SHOWN_CHARS_MAX: usize = 40;
/// Memory limit of a compiled pattern, in bytes.
const PATTERN_SIZE_MAX: usize = 256 << 10;

impl CompiledRule {
    fn of(rule: &Rule, depth: usize) -> Result<Self, String> {
        if rule.choices.len() > SCHEMA_ENTRIES_MAX {
            return Err(format!("`enum` has more than {SCHEMA_ENTRIES_MAX} values"));
        }
        if let (Some(minimum), Some(maximum)) = (
            rule.minimum.as_ref().and_then(|n| n.as_f64()),
            rule.maximum.as_ref().and_then(|n| n.as_f64()),
        ) && minimum > maximum
        {
            return Err("`minimum` is over `maximum`".to_owned());
        }
        let pattern = |text: &String| {
            if text.len() > SCHEMA_PATTERN_BYTES_MAX {
                return Err(format!("`pattern` is over {SCHEMA_PATTERN_BYTES_MAX} bytes"));
            }
            RegexBuilder::new(text)
                .size_limit(PATTERN_SIZE_MAX)
                .build()
                .map_err(|error| format!("`pattern` cannot be used: {error}"))
        };
        let items = match &rule.items {
            None => None,
            Some(_) if depth == 0 => {
                return Err(format!("`items` is nested more than {SCHEMA_DEPTH_MAX} times"));
            }
            Some(items) => Some(Box::new(Self::of(items, depth - 1)?)),
        };
        Ok(Self {
            pattern: rule.pattern.as_ref().map(pattern).transpose()?,
            items,
            rule: rule.clone(),
        })
    }

    /// Checks a value. Returns the difference, worded to follow the name of the property in a
    /// message.
    fn check(&self, value: &Member<'_>) -> Option<(DifferenceCode, String)> {
        let rule = &self.rule;
        if *value == Member::Null {
            return None;
        }
        let is_of = |wanted: &Type| {
            *wanted == value.kind() || (*wanted == Type::Number && value.kind() == Type::Integer)
        };
        if !rule.types.is_empty() && !rule.types.iter().any(is_of) {
            let wanted: Vec<&str> = rule.types.iter().map(|wanted| wanted.as_str()).collect();
            return Some((
                DifferenceCode::Type,
                format!("is of the type {}, not {}", value.kind().as_str(), wanted.join(" or ")),
            ));
        }
        if !rule.choices.is_empty() && !rule.choices.iter().any(|choice| value.is(choice)) {
            return Some((
                DifferenceCode::Enum,
                format!("is {}, which is none of its values", value.shown(SHOWN_CHARS_MAX)),
            ));
        }
        if let Some(number) = value.number() {
            let beyond = |limit: &Option<serde_json::Number>, is_beyond: fn(f64, f64) -> bool| {
                limit
                    .as_ref()
                    .filter(|limit| limit.as_f64().is_some_and(|limit| is_beyond(number, limit)))
                    .cloned()
            };
            if let Some(minimum) = beyond(&rule.minimum, |number, minimum| number < minimum) {
                return Some((
                    DifferenceCode::Minimum,
                    format!("is {number}, less than {minimum}"),
                ));
            }
            if let Some(maximum) = beyond(&rule.maximum, |number, maximum| number > maximum) {
                return Some((
                    DifferenceCode::Maximum,
                    format!("is {number}, more than {maximum}"),
                ));
            }
        }
        if let Member::Text(text) = value {
            if let Some(most) = rule
                .max_length
                .filter(|most| text.len() > *most as usize && text.chars().count() > *most as usize)
            {
                return Some((
                    DifferenceCode::MaxLength,
                    format!("has more than {most} characters"),
                ));
            }
            if self.pattern.as_ref().is_some_and(|pattern| !pattern.is_match(text)) {
                return Some((
                    DifferenceCode::Pattern,
                    format!(
                        "is {}, which the pattern does not match",
                        value.shown(SHOWN_CHARS_MAX)
                    ),
                ));
            }
        }
        let (Some(rule), Member::Array(text)) = (&self.items, value) else { return None };
        let items: Vec<Value> = serde_json::from_str(text).unwrap_or_default();
        let differs = items.iter().enumerate().find_map(|(at, item)| {
            Some((at, rule.check(&Member::of_value(item, &item.to_string()))?))
        });
        differs.map(|(at, (code, detail))| (code, format!("has an item ({at}) that {detail}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::parse::parse_event;

    fn schemas(list: &[&str]) -> CompiledSchemas {
        let list: Vec<Schema> =
            list.iter().map(|json| serde_json::from_str(json).expect(json)).collect();
        CompiledSchemas::of(&list).expect("usable")
    }

    fn differences(schemas: &CompiledSchemas, event: &str) -> Vec<(String, DifferenceCode)> {
        let verdict = schemas.judge(&parse_event(event).expect(event)).expect("a schema");
        verdict
            .differences
            .into_iter()
            .map(|difference| (difference.field, difference.code))
            .collect()
    }

    const PURCHASE: &str = r#"{"event":"purchase","version":"2.1.0","mode":"enforce","required":["amount","user_id"],"additional":false,"properties":{
        "amount":{"type":"number","minimum":0,"maximum":1000},"currency":{"enum":["EUR","USD"]},"code":{"type":"string","maxLength":3,"pattern":"^[a-zü]+$"},
        "items":{"type":"array","items":{"type":"integer"}},"value":{"type":"integer"}}}"#;

    #[test]
    fn every_rule_reports_differences_and_null_always_passes() {
        use DifferenceCode::{
            Additional, Enum, MaxLength, Maximum, Minimum, Missing, Pattern, Type,
        };
        let schemas = schemas(&[PURCHASE]);
        let fits = r#"{"event":"purchase","user_id":7,"source":"web","amount":3,"properties":{"currency":"EUR","code":"zür","items":[1,2],"plan":null}}"#;
        assert_eq!(differences(&schemas, &fits.replace(r#","plan":null"#, "")), []);
        for (properties, field, code) in [
            (r#""amount":"3""#, "amount", Type),
            (r#""amount":-0.5"#, "amount", Minimum),
            (r#""amount":1e4"#, "amount", Maximum),
            (r#""amount":1,"currency":"GBP""#, "currency", Enum),
            (r#""amount":1,"code":"abcd""#, "code", MaxLength),
            (r#""amount":1,"code":"A""#, "code", Pattern),
            (r#""amount":1,"items":[1,"2"]"#, "items", Type),
            (r#""amount":1,"colour":"red""#, "colour", Additional),
            (r#""amount":null"#, "amount", Missing),
        ] {
            let event =
                format!(r#"{{"event":"purchase","user_id":"u","properties":{{{properties}}}}}"#);
            assert_eq!(differences(&schemas, &event), [(field.to_owned(), code)], "{event}");
        }
        // A field of the event is matched by its own name, and is never reported as additional.
        let event = r#"{"event":"purchase","user_id":"u","country":"DE","timestamp":1767268800000,"amount":1,"value":1.5,"currency":null}"#;
        assert_eq!(differences(&schemas, event), [("value".to_owned(), Type)]);
    }

    #[test]
    fn older_senders_are_checked_against_their_version() {
        let old = r#"{"event":"purchase","version":"1.4.0","mode":"warn","required":["price"]}"#;
        let looked_at = r#"{"event":"purchase","version":"0.1.0"}"#;
        let schemas = schemas(&[old, PURCHASE, looked_at]);
        let judged = |event: &str| {
            let event = parse_event(event).expect(event);
            let verdict = schemas.judge(&event).expect("a schema");
            (verdict.schema.version.major, verdict.rejection().map(|rejection| rejection.code))
        };
        for (event, major, refused) in [
            (r#"{"event":"purchase","schema_version":"1.9","price":1}"#, 1, None),
            (r#"{"event":"purchase","price":1}"#, 1, None),
            (r#"{"event":"purchase","amount":1,"user_id":"u"}"#, 2, None),
            (
                r#"{"event":"purchase","schema_version":"2.0.0","price":1}"#,
                2,
                Some(RejectCode::SchemaMismatch),
            ),
            (
                r#"{"event":"purchase","schema_version":"3.0.0","price":1}"#,
                2,
                Some(RejectCode::UnknownSchema),
            ),
            (r#"{"event":"purchase","cost":1}"#, 2, Some(RejectCode::SchemaMismatch)),
        ] {
            assert_eq!(judged(event), (major, refused), "{event}");
        }
        assert!(schemas.judge(&parse_event(r#"{"event":"page_view"}"#).expect("valid")).is_none());
    }

    #[test]
    fn a_field_is_checked_under_whichever_name_it_is_sent() {
        let schemas = schemas(&[
            r#"{"event":"e","required":["timestamp","country_code"],"additional":false,"properties":{"country_code":{"enum":["DE"]}}}"#,
        ]);
        let of = |more: &str| {
            differences(&schemas, &format!(r#"{{"event":"e","event_time":1767268800000,{more}}}"#))
        };
        assert_eq!(of(r#""country":"DE","coupon":null"#), []);
        assert_eq!(of(r#""country":"Germany","country_code":"DE""#), []);
        assert_eq!(
            of(r#""country":"DE","country":"XX""#),
            [("country_code".to_owned(), DifferenceCode::Enum)]
        );
    }

    #[test]
    fn observing_a_new_version_does_not_end_the_enforcement_of_the_old_one() {
        let schemas =
            schemas(&[PURCHASE, r#"{"event":"purchase","version":"3.0.0","required":["total"]}"#]);
        let judged = |event| {
            let event = parse_event(event).expect(event);
            let verdict = schemas.judge(&event).expect("a schema");
            (verdict.rejection().is_some(), verdict.observed.map(|of| of.schema.version.major))
        };
        assert_eq!(
            judged(r#"{"event":"purchase","user_id":"u","amount":"junk"}"#),
            (true, Some(3))
        );
        assert_eq!(judged(r#"{"event":"purchase","total":1}"#), (false, None));
    }

    #[test]
    fn unusable_schemas_are_refused_with_the_position() {
        for (properties, told) in [
            (r#"{"a":{"pattern":"("}}"#, "`a`: `pattern`"),
            (r#"{"a":{"pattern":"(a{1000}){1000}"}}"#, "`pattern`"),
            (r#"{"a":{"minimum":2,"maximum":1}}"#, "`minimum`"),
            (r#"{"a":{"items":{"items":{"items":{"items":{"items":{}}}}}}}"#, "nested"),
        ] {
            let schema =
                serde_json::from_str(&format!(r#"{{"event":"e","properties":{properties}}}"#))
                    .expect(properties);
            let error = CompiledSchemas::of(&[schema]).expect_err(properties).to_string();
            assert!(error.contains(told), "{error}");
        }
    }
}
