//! Decides whether a new schema for an event name may follow the existing ones, and gives it a
//! version if it has none. Consumers of events rely on the schema, so only a new major version may
//! break it. This module does no I/O.

use super::{Mode, Rule, Schema, Version};
use crate::event::parse::Type;
use crate::limits::SCHEMA_MAJORS_MAX;

/// Adds the schema `wanted` to the `known` ones of an event, and assigns a version if it has none.
/// Only the newest schema of each major version is kept, for clients that still use it.
///
/// # Errors
/// Returns a human-readable message that says what the schema would break, and what to do.
pub fn registered(known: &[Schema], wanted: Schema) -> Result<(Schema, Vec<Schema>), String> {
    let newest = known.iter().max_by_key(|schema| schema.version);
    let wanted = match newest {
        None if wanted.version == Version::default() => {
            Schema { version: Version { major: 1, minor: 0, patch: 0 }, ..wanted }
        }
        None => wanted,
        Some(newest) => follow(known, newest, wanted)?,
    };
    let mut all: Vec<Schema> = known
        .iter()
        .filter(|schema| schema.version.major != wanted.version.major)
        .cloned()
        .collect();
    all.push(wanted.clone());
    all.sort_by_key(|schema| std::cmp::Reverse(schema.version));
    all.truncate(SCHEMA_MAJORS_MAX);
    Ok((wanted, all))
}

fn follow(known: &[Schema], newest: &Schema, mut wanted: Schema) -> Result<Schema, String> {
    let is_unsaid = wanted.version == Version::default();
    let before = if is_unsaid {
        Some(newest)
    } else {
        known.iter().find(|schema| schema.version.major == wanted.version.major)
    };
    let Some(before) = before else {
        // The first schema of a major version need not be compatible, but its version must be
        // higher than all existing ones.
        return if wanted.version > newest.version {
            Ok(wanted)
        } else {
            Err(format!(
                "{} is lower than {}, which exists already: choose a higher version",
                wanted.version, newest.version
            ))
        };
    };
    let broken = broken(before, &wanted);
    let is_same = broken.is_empty()
        && (&before.properties, &before.required, before.additional)
            == (&wanted.properties, &wanted.required, wanted.additional);
    // Nobody relies on a schema in `observe` mode.
    if !broken.is_empty() && before.mode != Mode::Observe {
        let next = Version { major: newest.version.major + 1, minor: 0, patch: 0 };
        return Err(format!(
            "it breaks what {} allows: {}. Give it the version {next}; events of older senders \
             are still checked against {}",
            before.version,
            broken.join("; "),
            before.version
        ));
    }
    if is_unsaid {
        wanted.version = if is_same {
            before.version
        } else {
            Version { minor: before.version.minor + 1, patch: 0, ..before.version }
        };
    } else if wanted.version < before.version
        || (wanted.version == before.version && !is_same && before.mode != Mode::Observe)
    {
        return Err(format!("{} exists already: choose a higher version", before.version));
    }
    Ok(wanted)
}

/// Describes the events that the old schema allows and the new one does not.
fn broken(before: &Schema, after: &Schema) -> Vec<String> {
    let required = after
        .required
        .iter()
        .filter(|name| !before.required.contains(name))
        .map(|name| format!("`{name}` is required"));
    let closed = (before.additional && !after.additional)
        .then(|| "properties that it does not name are rejected".to_owned());
    let narrowed =
        before.properties.iter().filter_map(|(name, old)| match after.properties.get(name) {
            None => Some(format!("`{name}` is gone")),
            Some(new) => narrower(old, new).map(|how| format!("`{name}` has {how}")),
        });
    required.chain(closed).chain(narrowed).collect()
}

fn narrower(old: &Rule, new: &Rule) -> Option<&'static str> {
    let is_let = |of: &Type| {
        new.types.contains(of) || (*of == Type::Integer && new.types.contains(&Type::Number))
    };
    if !new.types.is_empty()
        && (old.types.is_empty() || !old.types.iter().filter(|of| **of != Type::Null).all(is_let))
    {
        return Some("another type");
    }
    if !new.choices.is_empty()
        && (old.choices.is_empty()
            || !old.choices.iter().all(|choice| new.choices.contains(choice)))
    {
        return Some("fewer values");
    }
    let number =
        |limit: &Option<serde_json::Number>| limit.as_ref().and_then(|number| number.as_f64());
    if number(&new.minimum).is_some_and(|new| number(&old.minimum).is_none_or(|old| new > old)) {
        return Some("a higher minimum");
    }
    if number(&new.maximum).is_some_and(|new| number(&old.maximum).is_none_or(|old| new < old)) {
        return Some("a lower maximum");
    }
    if new.max_length.is_some_and(|new| old.max_length.is_none_or(|old| new < old)) {
        return Some("a shorter length");
    }
    if new.pattern.is_some() && new.pattern != old.pattern {
        return Some("another pattern");
    }
    match (&old.items, &new.items) {
        (None, Some(_)) => Some("rules for its items"),
        (Some(old), Some(new)) => narrower(old, new),
        (_, None) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schema(version: &str, mode: &str, properties: &str, required: &str) -> Schema {
        let json = format!(
            r#"{{"event":"e","version":"{version}","mode":"{mode}","properties":{{{properties}}},"required":[{required}]}}"#
        );
        serde_json::from_str(&json).expect("a schema")
    }

    #[test]
    fn additions_raise_the_minor_version_and_breaking_changes_need_a_new_major_one() {
        let (first, known) =
            registered(&[], schema("0", "enforce", r#""a":{"type":"number"}"#, ""))
                .expect("the first");
        assert_eq!((first.version.to_string().as_str(), known.len()), ("1.0.0", 1));
        let version = |known: &[Schema], wanted: Schema| {
            registered(known, wanted).map(|(wanted, _)| wanted.version.to_string())
        };
        let more = r#""a":{"type":["number","string"]},"b":{"type":"string"}"#;
        assert_eq!(version(&known, schema("0", "enforce", more, "")).as_deref(), Ok("1.1.0"));
        assert_eq!(
            version(&known, schema("1.0.0", "observe", r#""a":{"type":"number"}"#, "")).as_deref(),
            Ok("1.0.0"),
            "another mode"
        );
        for (properties, required, told) in [
            (r#""b":{}"#, "", "`a` is gone"),
            (r#""a":{"type":"integer"}"#, "", "`a` has another type"),
            (r#""a":{"type":"number","minimum":0}"#, "", "`a` has a higher minimum"),
            (r#""a":{"type":"number"}"#, r#""a""#, "`a` is required"),
        ] {
            for given in ["0", "1.5.0"] {
                let refused = version(&known, schema(given, "enforce", properties, required))
                    .expect_err(told);
                assert!(refused.contains(told) && refused.contains("2.0.0"), "{refused}");
            }
            let (_, both) = registered(&known, schema("2.0.0", "enforce", properties, required))
                .expect("another first number");
            assert_eq!(
                both.iter().map(|schema| schema.version.major).collect::<Vec<_>>(),
                [2, 1],
                "older senders go on"
            );
        }
        assert!(
            version(&known, schema("1.0.0", "enforce", more, ""))
                .expect_err("the same")
                .contains("higher version")
        );
        assert!(
            version(&known, schema("0.9.0", "enforce", more, ""))
                .expect_err("older")
                .contains("lower than")
        );
    }

    #[test]
    fn schemas_that_are_only_observed_may_change_freely() {
        let (_, known) = registered(&[], schema("0", "observe", r#""a":{"type":"number"}"#, ""))
            .expect("the first");
        let (changed, all) = registered(&known, schema("0", "enforce", r#""b":{}"#, r#""b""#))
            .expect("nobody relied on it");
        assert_eq!((changed.version.to_string().as_str(), all.len()), ("1.1.0", 1));
    }
}
