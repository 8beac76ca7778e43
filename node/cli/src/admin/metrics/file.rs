//! Compares a file of metrics with those of the cluster, and describes what
//! `tallymesh metrics apply` would change. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tallymesh_protocol::definition::MetricDefinition;

/// The description of a metric, as in `/v1/catalogue`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Words {
    pub meaning: String,
    pub owner: String,
    pub unit: String,
}

/// One `[[metrics]]` entry of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    name: String,
    /// `None` for the default metric that every event name has.
    definition: Option<MetricDefinition>,
    words: Words,
}

/// The metrics of the cluster.
#[derive(Debug, Default, Deserialize)]
pub struct Held {
    version: u64,
    definitions: Vec<MetricDefinition>,
    #[serde(skip)]
    words: BTreeMap<String, Words>,
}

impl Held {
    pub fn new(definitions: Self, catalogue: &Value) -> Self {
        let named = |row: &Value| {
            Some((row["name"].as_str()?.to_owned(), serde_json::from_value(row.clone()).ok()?))
        };
        Self {
            words: catalogue["data"].as_array().into_iter().flatten().filter_map(named).collect(),
            ..definitions
        }
    }

    pub fn version(&self) -> u64 {
        self.version
    }
}

#[derive(Debug, Default)]
pub struct Change {
    /// All definitions after the change; `None` if they stay the same.
    pub definitions: Option<Vec<MetricDefinition>>,
    pub words: Vec<(String, Words)>,
    /// One line for each metric that changes.
    pub changes: Vec<String>,
    /// One line for each metric that the file does not mention. Those stay as they are.
    pub unmentioned: Vec<String>,
}

/// Parses a file of metrics.
///
/// # Errors
/// The file is invalid. The message says what is wrong, and with which metric.
pub fn read(text: &str) -> Result<Vec<Wanted>, String> {
    #[derive(Deserialize)]
    struct File {
        metrics: Vec<Value>,
    }
    let file: File =
        toml::from_str(text).map_err(|e| format!("it has no valid `[[metrics]]`: {e}"))?;
    let mut names = BTreeSet::new();
    let mut out = Vec::new();
    for (at, mut metric) in file.metrics.into_iter().enumerate() {
        let Some(fields) = metric.as_object_mut() else {
            return Err(format!("metric {} is not a table", at + 1));
        };
        let Some(name) = fields.get("name").and_then(Value::as_str).map(str::to_owned) else {
            return Err(format!("metric {} has no `name`", at + 1));
        };
        let (owner, unit) = (taken(fields, &name, "owner")?, taken(fields, &name, "unit")?);
        let (definition, meaning) = if fields.contains_key("event") {
            let definition =
                serde_json::from_value(metric).map_err(|e| format!("metric `{name}`: {e}"))?;
            (Some(definition), String::new())
        } else {
            let meaning = taken(fields, &name, "description")?;
            if let Some(other) = fields.keys().find(|field| *field != "name") {
                return Err(format!(
                    "metric `{name}`: `{other}` needs `event` with the names of the events to \
                     count"
                ));
            }
            (None, meaning)
        };
        if !names.insert(name.clone()) {
            return Err(format!("metric `{name}` is defined twice"));
        }
        out.push(Wanted { name, definition, words: Words { meaning, owner, unit } });
    }
    Ok(out)
}

/// Removes an optional string field from a metric's fields and returns it; empty if it is missing.
fn taken(fields: &mut Map<String, Value>, name: &str, field: &str) -> Result<String, String> {
    match fields.remove(field) {
        None => Ok(String::new()),
        Some(Value::String(text)) => Ok(text),
        Some(_) => Err(format!("metric `{name}`: `{field}` must be a text")),
    }
}

/// Computes the changes; with `prune`, metrics that are not in the file are removed.
pub fn plan(held: &Held, wanted: Vec<Wanted>, prune: bool) -> Change {
    let mut change = Change::default();
    let mut definitions = held.definitions.clone();
    let named: BTreeSet<String> =
        wanted.iter().filter(|w| w.definition.is_some()).map(|w| w.name.clone()).collect();
    for Wanted { name, definition, words } in wanted {
        let mut changes = Vec::new();
        if let Some(definition) = definition {
            match definitions.iter_mut().find(|known| known.name == name) {
                None => {
                    changes.push(format!("new; it counts {}", counts(&definition)));
                    definitions.push(definition);
                }
                Some(known) => {
                    changes.extend(differences(known, &definition));
                    *known = definition;
                }
            }
        }
        let said = held.words.get(&name).cloned().unwrap_or_default();
        let is_own = named.contains(&name);
        // The `meaning` of a defined metric is part of its definition, so it is not compared here.
        let pairs = [
            ("owner", &said.owner, &words.owner),
            ("unit", &said.unit, &words.unit),
            ("meaning", &said.meaning, &words.meaning),
        ];
        let pairs = &pairs[..if is_own { 2 } else { 3 }];
        let before = changes.len();
        changes.extend(
            pairs
                .iter()
                .filter(|(_, old, new)| old != new)
                .map(|(what, old, new)| turned(what, old, new)),
        );
        if changes.len() > before {
            change.words.push((name.clone(), words));
        }
        if !changes.is_empty() {
            change.changes.push(format!("`{name}`: {}", changes.join("; ")));
        }
    }
    for other in definitions.iter().filter(|known| !named.contains(&known.name)) {
        if prune {
            change.changes.push(format!(
                "`{}`: removed; its counts are kept, and return if the name is defined again",
                other.name
            ));
            change.words.push((other.name.clone(), Words::default()));
        } else {
            change.unmentioned.push(format!(
                "`{}` is not in the file, but stays; --prune removes it",
                other.name
            ));
        }
    }
    if prune {
        definitions.retain(|known| named.contains(&known.name));
    }
    change.definitions = (definitions != held.definitions).then_some(definitions);
    change
}

fn listed(texts: &[String]) -> String {
    if texts.is_empty() {
        "nothing".to_owned()
    } else {
        texts.iter().map(|text| format!("`{text}`")).collect::<Vec<_>>().join(", ")
    }
}

fn counts(definition: &MetricDefinition) -> String {
    let mut out = listed(&definition.event);
    if !definition.dimensions.is_empty() {
        out += &format!(" by {}", listed(&definition.dimensions));
    }
    if definition.value != "value" {
        out += &format!(", with values from `{}`", definition.value);
    }
    if !definition.filter.is_empty() {
        out += &format!(", only where {}", listed(&definition.filter));
    }
    out
}

fn turned(what: &str, old: &str, new: &str) -> String {
    let text =
        |text: &str| if text.is_empty() { "nothing".to_owned() } else { format!("{text:?}") };
    format!("{what} {} instead of {}", text(new), text(old))
}

fn differences(old: &MetricDefinition, new: &MetricDefinition) -> Vec<String> {
    let lists = [
        ("counts", &old.event, &new.event),
        ("by", &old.dimensions, &new.dimensions),
        ("only where", &old.filter, &new.filter),
    ];
    let lists = lists.into_iter().filter(|(_, old, new)| old != new);
    let mut out: Vec<String> = lists
        .map(|(what, old, new)| format!("{what} {} instead of {}", listed(new), listed(old)))
        .collect();
    let texts = [
        ("takes values from", &old.value, &new.value),
        ("meaning", &old.description, &new.description),
    ];
    out.extend(
        texts
            .into_iter()
            .filter(|(_, old, new)| old != new)
            .map(|(what, old, new)| turned(what, old, new)),
    );
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"
        [[metrics]]
        name = "revenue"
        event = ["purchase"]
        dimensions = ["plan"]
        owner = "checkout team"

        [[metrics]]
        name = "page_view"
        description = "A page that somebody saw"
        unit = "views"
    "#;

    fn held(definitions: &str, catalogue: &str) -> Held {
        let definitions =
            serde_json::from_str(&format!(r#"{{"version": 3, "definitions": [{definitions}]}}"#))
                .expect("definitions");
        Held::new(
            definitions,
            &serde_json::from_str(&format!(r#"{{"data": [{catalogue}]}}"#)).expect("a catalogue"),
        )
    }

    #[test]
    fn what_changes_is_told_in_words() {
        let old = r#"{"name": "old", "event": ["x"]}"#;
        let change = plan(&held(old, ""), read(FILE).expect("valid"), false);
        assert_eq!(
            change.changes,
            [
                "`revenue`: new; it counts `purchase` by `plan`; owner \"checkout team\" instead \
                 of nothing",
                "`page_view`: unit \"views\" instead of nothing; meaning \"A page that somebody \
                 saw\" instead of nothing",
            ]
        );
        assert_eq!(
            (change.definitions.map(|all| all.len()), change.words.len(), change.unmentioned.len()),
            (Some(2), 2, 1)
        );
        let pruned = plan(&held(old, ""), read(FILE).expect("valid"), true);
        assert!(
            pruned.changes[2].starts_with("`old`: removed")
                && pruned.definitions.is_some_and(|all| all.len() == 1)
        );
    }

    #[test]
    fn a_second_time_nothing_changes() {
        let known = r#"{"name": "revenue", "event": ["purchase"], "dimensions": ["plan"]}"#;
        let said = r#"{"name": "revenue", "meaning": "", "owner": "checkout team", "unit": "", "used_by": []},
                      {"name": "page_view", "meaning": "A page that somebody saw", "owner": "", "unit": "views"}"#;
        let change = plan(&held(known, said), read(FILE).expect("valid"), true);
        assert!(
            change.changes.is_empty() && change.definitions.is_none() && change.words.is_empty(),
            "{change:?}"
        );
        let before = r#"{"name": "revenue", "event": ["purchase", "refund"], "dimensions": ["plan"], "description": "Money"}"#;
        let change = plan(&held(before, said), read(FILE).expect("valid"), true);
        assert_eq!(
            change.changes,
            ["`revenue`: counts `purchase` instead of `purchase`, `refund`; meaning nothing \
              instead of \"Money\""]
        );
    }

    #[test]
    fn what_is_wrong_with_a_file_is_said_with_its_metric() {
        for (text, why) in [
            ("a = 1", "no valid `[[metrics]]`"),
            ("[[metrics]]\nevent = [\"a\"]", "metric 1 has no `name`"),
            ("[[metrics]]\nname = \"a\"\nevent = \"b\"", "metric `a`"),
            ("[[metrics]]\nname = \"a\"\ndimensions = [\"b\"]", "`dimensions` needs `event`"),
            ("[[metrics]]\nname = \"a\"\nowner = 7", "`owner` must be a text"),
            ("[[metrics]]\nname = \"a\"\nevent = [\"b\"]\ncolour = 7", "colour"),
            ("[[metrics]]\nname = \"a\"\n[[metrics]]\nname = \"a\"", "twice"),
        ] {
            let said = read(text).expect_err(text);
            assert!(said.contains(why), "{text}: {said}");
        }
    }
}
