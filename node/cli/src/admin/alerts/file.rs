//! Reads files with channels and alert rules.

use std::io::Read;
use std::path::Path;

use serde_json::Value;

use crate::client::CliError;

/// The channels and rules of a file by name, in its order, as the API accepts them.
#[derive(Debug, Default, PartialEq)]
pub struct RulesFile {
    pub channels: Vec<(String, Value)>,
    pub alerts: Vec<(String, Value)>,
}

/// Prefix of values that are read from the environment. It keeps secrets out of files, which people
/// commit to Git.
const ENVIRONMENT: &str = "env:";

impl RulesFile {
    /// Reads and parses a file, or standard input if the path is `-`.
    ///
    /// # Errors
    /// The file cannot be read, or contains something other than channels and rules.
    pub fn read(path: &Path) -> Result<Self, CliError> {
        let failed = |e: std::io::Error| CliError::Usage(format!("{}: {e}", path.display()));
        let mut text = String::new();
        if path.as_os_str() == "-" {
            std::io::stdin().read_to_string(&mut text).map_err(failed)?;
        } else {
            text = std::fs::read_to_string(path).map_err(failed)?;
        }
        Self::parse(&text, |name| std::env::var(name).ok())
            .map_err(|problem| CliError::Usage(format!("{}: {problem}", path.display())))
    }

    fn parse(text: &str, environment: impl Fn(&str) -> Option<String>) -> Result<Self, String> {
        let table: toml::Table = text.parse().map_err(|e: toml::de::Error| e.to_string())?;
        let mut file = Self::default();
        for (section, value) in table {
            let into = match section.as_str() {
                "channels" => &mut file.channels,
                "alerts" => &mut file.alerts,
                // Templates have a title.
                "title" => continue,
                other => {
                    return Err(format!(
                        "unknown section `{other}`: a file has [[channels]] and [[alerts]]"
                    ));
                }
            };
            let entries = value.as_array().ok_or_else(|| {
                format!("`{section}` is a list: write [[{section}]] above each entry")
            })?;
            for entry in entries {
                let mut entry = serde_json::to_value(entry).map_err(|e| e.to_string())?;
                let name = entry.as_object_mut().and_then(|fields| fields.remove("name"));
                let name = name
                    .and_then(|name| name.as_str().map(str::to_owned))
                    .ok_or_else(|| format!("an entry of [[{section}]] has no `name`"))?;
                for (field, value) in entry.as_object_mut().into_iter().flatten() {
                    if let Some(variable) =
                        value.as_str().and_then(|text| text.strip_prefix(ENVIRONMENT))
                    {
                        // A secret that a CI job lacks arrives as an empty variable.
                        let found = environment(variable).filter(|text| !text.is_empty());
                        let found = found.ok_or_else(|| {
                            format!(
                                "`{field}` of {name} is read from the environment variable \
                                 {variable}, which is not set, or empty"
                            )
                        })?;
                        *value = Value::String(found);
                    }
                }
                into.push((name, entry));
            }
        }
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn files_have_rules_by_name_and_secrets_from_the_environment() {
        let environment =
            |name: &str| (name == "HOOK").then(|| "https://a.example/secret".to_owned());
        let parse = |text: &str| RulesFile::parse(text, environment);
        let file = parse(
            "[[channels]]\nname = \"ops\"\nkind = \"slack\"\nurl = \"env:HOOK\"\n[[alerts]]\nname \
             = \"a\"\nquery = { metric = \"m\" }\nwhen = \"> 1\"",
        )
        .expect("good");
        assert_eq!(
            file.channels,
            [("ops".to_owned(), json!({"kind": "slack", "url": "https://a.example/secret"}))]
        );
        assert_eq!(
            file.alerts,
            [("a".to_owned(), json!({"query": {"metric": "m"}, "when": "> 1"}))]
        );
        for (text, hint) in [
            ("[[alert]]\nname = \"a\"", "[[alerts]]"),
            ("[alerts]\nname = \"a\"", "[[alerts]]"),
            ("[[alerts]]\nwhen = \"> 1\"", "no `name`"),
            ("[[channels]]\nname = \"a\"\nurl = \"env:NONE\"", "NONE"),
        ] {
            let problem = parse(text).expect_err(text);
            assert!(problem.contains(hint), "{problem}");
        }
    }
}
