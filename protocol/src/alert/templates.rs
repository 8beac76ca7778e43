//! Ready-made alert rules for typical kinds of products. Each template is a file of rules, which
//! can also be applied with `tallymesh alerts apply`.

use std::sync::LazyLock;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Rule;

const FILES: [(&str, &str); 4] = [
    ("web-site", include_str!("templates/web-site.toml")),
    ("saas", include_str!("templates/saas.toml")),
    ("shop", include_str!("templates/shop.toml")),
    ("api", include_str!("templates/api.toml")),
];

/// A set of alert rules for one type of product.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = AlertTemplate)]
pub struct Template {
    /// Identifier of the template.
    pub name: &'static str,
    /// Display name of the template.
    pub title: String,
    /// The rules, with no channels set.
    pub rules: Vec<NamedRule>,
}

/// A rule and a name to save it under.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct NamedRule {
    pub name: String,
    pub rule: Rule,
}

#[derive(Deserialize)]
struct File {
    title: String,
    alerts: Vec<toml::Table>,
}

static TEMPLATES: LazyLock<Vec<Template>> =
    LazyLock::new(|| FILES.iter().filter_map(|(name, text)| read(name, text)).collect());

pub fn templates() -> &'static [Template] {
    &TEMPLATES
}

/// Returns the file content of the template with this name.
pub fn text(name: &str) -> Option<&'static str> {
    FILES.iter().find(|(known, _)| *known == name).map(|(_, text)| *text)
}

pub fn names() -> impl Iterator<Item = &'static str> {
    FILES.iter().map(|(name, _)| *name)
}

fn read(name: &'static str, text: &str) -> Option<Template> {
    let File { title, alerts } = toml::from_str(text).ok()?;
    let rule = |mut table: toml::Table| {
        let name = table.remove("name")?.as_str()?.to_owned();
        Some(NamedRule { name, rule: table.try_into().ok()? })
    };
    Some(Template { name, title, rules: alerts.into_iter().map(rule).collect::<Option<_>>()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_template_has_good_rules_and_begins_with_traffic_that_drops() {
        assert_eq!(templates().len(), FILES.len());
        for template in templates() {
            assert_eq!(template.rules[0].rule.when, "dropped > 20% hour", "{}", template.name);
            for NamedRule { name, rule } in &template.rules {
                assert!(rule.terms().is_ok(), "{name}: {:?}", rule.terms());
            }
        }
    }
}
