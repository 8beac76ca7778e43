//! Merges the layers of the configuration: defaults, file, environment and command line. They are
//! merged as TOML tables before any value is parsed, so that an unknown key is reported by its
//! name.

mod nodes;
mod path;

use std::path::{Path, PathBuf};

use serde::Deserialize;
use tallymesh_protocol::error::nearest;
use toml::{Table, Value};

use self::path::put;
use super::{Config, ConfigError};

/// Prefix of environment variables that are settings: `TALLYMESH_HTTP__ADDR` is `http.addr`.
pub const ENV_PREFIX: &str = "TALLYMESH_";

/// Where the layers of a configuration come from.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    pub file: Option<PathBuf>,
    /// Environment variables. Those without the prefix or without `__` are no settings.
    pub env: Vec<(String, String)>,
    /// `--set section.key=value`, in the order given.
    pub sets: Vec<String>,
    /// Flags that stand for a setting: its path, and the value as given.
    pub flags: Vec<(&'static str, String)>,
}

impl Sources {
    /// Creates sources that contain only this process's environment variables.
    pub fn from_environment() -> Self {
        // `vars` would panic at a variable of another program that is not UTF-8.
        let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
        let all = std::env::vars_os().map(|(name, value)| (text(name), text(value)));
        Self {
            env: all.filter(|(name, _)| name.starts_with(ENV_PREFIX)).collect(),
            ..Self::default()
        }
    }
}

pub(super) fn merge(sources: &Sources) -> Result<Config, ConfigError> {
    let defaults = default_table();
    let mut file = Table::new();
    if let Some(path) = &sources.file {
        file = read_file(path)?;
        refuse_unknown(&file, &defaults, &path.display().to_string())?;
    }
    // The overrides are collected separately from the file, because `[[nodes]]` is applied between
    // the two.
    let mut merged = Table::new();
    for (name, text) in &sources.env {
        let Some(path) = name.strip_prefix(ENV_PREFIX).filter(|rest| rest.contains("__")) else {
            refuse_single_underscore(name, sources, &defaults)?;
            continue;
        };
        let path = path.to_ascii_lowercase().replace("__", ".");
        assign(&mut merged, &defaults, &path, text, &format!("the environment variable {name}"))?;
    }
    for text in &sources.sets {
        let (path, value) = text
            .split_once('=')
            .ok_or_else(|| ConfigError::NotAnAssignment { text: text.clone() })?;
        assign(&mut merged, &defaults, path.trim(), value.trim(), "--set")?;
    }
    for (path, value) in &sources.flags {
        // The value of a flag is always text, never TOML.
        put(&mut merged, path, Value::String(value.clone()));
    }
    nodes::apply(&mut file, &merged)?;
    overlay(&mut file, merged);
    Config::deserialize(file).map_err(|e| ConfigError::Value(e.to_string().trim().to_owned()))
}

/// Refuses `TALLYMESH_AUTH_ADMIN_KEY` and the like, because the node would start without a setting
/// that its operator relies on. Other names pass: Kubernetes makes up many with this prefix.
fn refuse_single_underscore(
    name: &str,
    sources: &Sources,
    known: &Table,
) -> Result<(), ConfigError> {
    // This one belongs to `tallymesh consume`, which may share its environment with a node.
    if name == "TALLYMESH_KAFKA_BROKERS" {
        return Ok(());
    }
    let given = name.strip_prefix(ENV_PREFIX).unwrap_or_default().to_ascii_lowercase();
    let meant = known.iter().find_map(|(section, keys)| {
        let key = given.strip_prefix(section.as_str())?.strip_prefix('_')?;
        let meant = format!("{ENV_PREFIX}{section}__{key}").to_ascii_uppercase();
        keys.get(key).map(|_| meant)
    });
    match meant.filter(|meant| sources.env.iter().all(|(other, _)| other != meant)) {
        Some(meant) => Err(ConfigError::Value(format!(
            "the environment variable {name} is no setting: write {meant}, with two underscores \
             after the section"
        ))),
        None => Ok(()),
    }
}

/// Merges `upper` into `lower`, one section at a time. Keys that only `lower` has are kept.
fn overlay(lower: &mut Table, upper: Table) {
    for (name, value) in upper {
        match (lower.get_mut(&name), value) {
            (Some(Value::Table(keys)), Value::Table(upper)) => keys.extend(upper),
            (_, value) => drop(lower.insert(name, value)),
        }
    }
}

fn read_file(path: &Path) -> Result<Table, ConfigError> {
    let text = std::fs::read_to_string(path)
        .map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
    text.parse().map_err(|e: toml::de::Error| {
        // The library's own text quotes the line, which may have a secret.
        let before = e.span().and_then(|span| text.get(..span.start));
        let place = before.map(|before| {
            let column = before.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
            format!("line {}, column {column}: ", before.matches('\n').count() + 1)
        });
        let detail = format!("{}{}", place.unwrap_or_default(), e.message());
        ConfigError::Syntax { origin: path.display().to_string(), detail }
    })
}

/// Every known key with its default. No setting is optional, so none is missing.
pub(super) fn default_table() -> Table {
    table_of(&Config::default())
}

pub(super) fn table_of(config: &Config) -> Table {
    match Value::try_from(config) {
        Ok(Value::Table(table)) => table,
        // Cannot happen: the defaults are plain values, and a test serialises them.
        _ => Table::new(),
    }
}

fn refuse_unknown(given: &Table, known: &Table, origin: &str) -> Result<(), ConfigError> {
    for (section, value) in given {
        match (known.get(section), value) {
            (None, _) => return Err(unknown(known, None, section, origin)),
            (Some(Value::Table(keys)), Value::Table(given)) => {
                if let Some(key) = given.keys().find(|k| !keys.contains_key(*k)) {
                    return Err(unknown(known, Some(section), key, origin));
                }
            }
            (Some(Value::Table(_)), _) => {
                return Err(ConfigError::Value(format!(
                    "`{section}` in {origin} is a section: write [{section}]"
                )));
            }
            (Some(_), _) => {}
        }
    }
    Ok(())
}

fn unknown(known: &Table, section: Option<&str>, key: &str, origin: &str) -> ConfigError {
    let path = section.map_or_else(|| key.to_owned(), |s| format!("{s}.{key}"));
    let all: Vec<String> = known
        .iter()
        .flat_map(|(name, value)| {
            let keys = value
                .as_table()
                .into_iter()
                .flat_map(|t| t.keys())
                .map(move |k| format!("{name}.{k}"));
            std::iter::once(name.clone()).chain(keys)
        })
        .collect();
    // Suggest a fix for a typo within the section first, then a key that belongs to another
    // section.
    let within = section.and_then(|s| {
        let keys = known.get(s)?.as_table()?.keys().map(String::as_str);
        nearest(key, keys).map(|guess| format!("{s}.{guess}"))
    });
    let elsewhere = || all.iter().find(|p| p.rsplit('.').next() == Some(key)).cloned();
    let guess =
        within.or_else(elsewhere).or_else(|| nearest(&path, all.iter().map(String::as_str)));
    ConfigError::Unknown { origin: origin.to_owned(), key: path, guess }
}

pub(super) fn assign(
    merged: &mut Table,
    known: &Table,
    path: &str,
    text: &str,
    origin: &str,
) -> Result<(), ConfigError> {
    let default = match path.split_once('.') {
        Some((section, key)) => match known.get(section) {
            None => return Err(unknown(known, None, section, origin)),
            Some(Value::Table(keys)) => {
                Some(keys.get(key).ok_or_else(|| unknown(known, Some(section), key, origin))?)
            }
            Some(_) => return Err(unknown(known, None, path, origin)),
        },
        None => Some(known.get(path).ok_or_else(|| unknown(known, None, path, origin))?)
            .filter(|v| !v.is_table()),
    };
    let Some(default) = default else {
        return Err(ConfigError::Value(format!(
            "`{path}` in {origin} is a section: name a key in it, `{path}.<key>=<value>`"
        )));
    };
    let parsed = format!("v = {text}").parse::<Table>().ok().and_then(|mut t| t.remove("v"));
    // Programs that call the API write a table as a JSON object.
    let parsed = parsed.or_else(|| serde_json::from_str(text).ok().map(Value::Table));
    let value = match parsed {
        // A text setting whose value looks like a number or a date stays text.
        Some(v) if default.is_str() && !v.is_str() && !v.is_table() && !v.is_array() => {
            Value::String(text.to_owned())
        }
        Some(v) => v,
        None => Value::String(text.to_owned()),
    };
    put(merged, path, value);
    Ok(())
}
