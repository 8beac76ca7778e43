//! Dashboards as they are saved on a page or written to a file. The queries of panels are checked
//! by the rules of `/v1/query` when the dashboard is saved, so that an error does not show up later
//! as an empty chart.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::error::{ErrorCode, Problem};
use crate::query::request::{MetricQuery, Period, QueryParams};
use crate::time::DAY_MS;

/// Kind of the documents in which dashboards are stored.
pub const DASHBOARDS: &str = "dashboards";

/// Maximum number of panels of a dashboard. A page runs up to two queries for each, and one stream
/// carries 64 queries.
pub const PANELS_MAX: usize = 30;
/// Size of the grid for panels, in columns and rows.
pub const COLUMNS: u16 = 12;
const ROWS_MAX: u16 = 400;
const VARIABLES_MAX: usize = 8;
/// Limits for titles, in characters, and for the text of a panel, in bytes.
const TITLE_CHARS_MAX: usize = 120;
const TEXT_BYTES_MAX: usize = 16 << 10;
/// Query parameters that the page sets for all panels, so no panel may set them.
const SAID_BY_THE_PAGE: [&str; 9] =
    ["from", "to", "tz", "cursor", "token", "cache", "timeout_ms", "partial", "format"];

/// A dashboard: panels on a grid, and variables that filter all of them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Dashboard {
    #[schema(example = "Shop")]
    pub title: String,
    /// What the dashboard is for. For display only.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(required = false)]
    pub description: String,
    /// The panels, at most 30.
    #[schema(max_items = 30)]
    pub panels: Vec<Panel>,
    /// Selectors shown above the panels. Each one filters all panels by a dimension.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub variables: Vec<Variable>,
    /// Default time range of the page, in the syntax of the `range` parameter of `/v1/query`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, example = "7d")]
    pub range: Option<String>,
    /// Whether this version was written by `tallymesh dashboards apply`. The next `apply` replaces
    /// only versions written this way, not edits made in the web UI.
    #[serde(default, skip_serializing_if = "is_false")]
    #[schema(required = false)]
    pub applied: bool,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "as serde calls it")]
fn is_false(value: &bool) -> bool {
    !value
}

/// A panel: its position on the grid and its content.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Panel {
    /// Id of the panel, unique within the dashboard.
    #[schema(example = "top-pages")]
    pub id: String,
    /// The heading. May be empty.
    #[serde(default)]
    pub title: String,
    /// What the panel shows. Each kind requires the field of the same name.
    pub kind: PanelKind,
    /// The panel's leftmost column on the 12-column grid, starting at 0.
    #[serde(default)]
    pub x: u16,
    /// The panel's top row on the grid, starting at 0. Panels that would overlap others are moved
    /// down.
    #[serde(default)]
    pub y: u16,
    /// Width in columns.
    #[serde(default = "half_of_the_width")]
    #[schema(default = 6)]
    pub w: u16,
    /// Height in rows. Four rows are about half a screen.
    #[serde(default = "half_of_the_height")]
    #[schema(default = 4)]
    pub h: u16,
    /// The query, for `query` panels. It has the same format as the body of `POST /v1/query`, but
    /// without a time range.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(
        value_type = Object,
        required = false,
        example = json!({"metric": "page_view", "group_by": ["page"]})
    )]
    pub query: Option<Value>,
    /// A second query, in the same format, to use as the denominator. The panel shows the result of
    /// `query` as a share of it, such as errors out of all events, or a feature's users out of all
    /// users.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Object, required = false, example = json!({"metric": "*"}))]
    pub of: Option<Value>,
    /// How the result is visualised. If omitted, it is chosen automatically.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub picture: Option<Picture>,
    /// The expression, for `promql` panels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub promql: Option<String>,
    /// The statement, for `sql` panels. `$from` and `$to` are set to the page's time range.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub sql: Option<String>,
    /// The content, for `text` panels. Lines that start with `#` are headings, and lines that start
    /// with `-` are list items.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub text: Option<String>,
    /// Unit that is shown after each number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, example = "EUR")]
    pub unit: Option<String>,
    /// Value at which a threshold line is drawn. For a share, 0.01 is 1%.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub threshold: Option<f64>,
    /// Whether an increase is good or bad. Determines the colour in which changes are shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub good: Option<Good>,
}

const fn half_of_the_width() -> u16 {
    COLUMNS / 2
}

const fn half_of_the_height() -> u16 {
    4
}

/// What a panel shows: the result of a query, a PromQL expression or an SQL statement, or static
/// text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum PanelKind {
    Query,
    Promql,
    Sql,
    Text,
}

/// How a result is visualised. `number`: a single value. `ranking`: groups, largest first, each
/// with its share. `ring`: a doughnut chart with at most six segments, the last of which combines
/// the remaining groups. `now`: people active in the last five minutes, regardless of the time
/// range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Picture {
    Line,
    Bar,
    /// A single value.
    Number,
    /// Groups, largest first, each with its share.
    Ranking,
    /// Shares as parts of a ring. There are at most six; the last one combines all others.
    Ring,
    /// People in the last five minutes, whatever the time range.
    Now,
}

/// Which direction of change is good: an increase (`up`) or a decrease (`down`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Good {
    Up,
    Down,
}

/// A dashboard variable: a selector above the panels for choosing a dimension value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Variable {
    /// Label of the selector.
    #[schema(example = "Country")]
    pub label: String,
    /// Dimension to filter by.
    #[schema(example = "country_code")]
    pub dimension: String,
    /// The initially selected value. If omitted, all values are shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, example = "DE")]
    pub default: Option<String>,
}

fn bad(field: impl Into<String>, detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail).field(field)
}

impl Dashboard {
    /// Validates the dashboard and its panels.
    ///
    /// # Errors
    /// 422 naming the panel, and what is wrong with it.
    pub fn check(&self) -> Result<(), Problem> {
        check_title("title", &self.title)?;
        if self.panels.len() > PANELS_MAX {
            let detail = format!(
                "{} panels; a dashboard has at most {PANELS_MAX}: split it into two",
                self.panels.len()
            );
            return Err(bad("panels", detail).limit(PANELS_MAX as u64));
        }
        let mut ids = BTreeSet::new();
        for (i, panel) in self.panels.iter().enumerate() {
            panel.check().map_err(|mut problem| {
                let name = if panel.title.is_empty() { &panel.id } else { &panel.title };
                problem.detail = format!("panel `{name}`: {}", problem.detail);
                problem.field = Some(problem.field.map_or_else(
                    || format!("panels[{i}]"),
                    |field| format!("panels[{i}].{field}"),
                ));
                problem
            })?;
            if !ids.insert(panel.id.as_str()) {
                return Err(bad(
                    format!("panels[{i}].id"),
                    format!("two panels have the id `{}`", panel.id),
                ));
            }
        }
        if self.variables.len() > VARIABLES_MAX {
            let detail = format!(
                "{} variables; a dashboard has at most {VARIABLES_MAX}",
                self.variables.len()
            );
            return Err(bad("variables", detail).limit(VARIABLES_MAX as u64));
        }
        if let Some(odd) = self.variables.iter().find(|variable| variable.dimension.is_empty()) {
            return Err(bad(
                "variables",
                format!("the variable `{}` has no `dimension`", odd.label),
            ));
        }
        let range =
            QueryParams::from_pairs(self.range.iter().map(|range| ("range", range.clone())))?;
        any_time().with(&range).map(drop)
    }
}

fn check_title(field: &str, title: &str) -> Result<(), Problem> {
    let chars = title.chars().count();
    if chars > TITLE_CHARS_MAX
        || title.chars().any(char::is_control)
        || (field == "title" && title.trim().is_empty())
    {
        let detail =
            format!("a title has 1 to {TITLE_CHARS_MAX} characters, and no control characters");
        return Err(bad(field, detail).limit(TITLE_CHARS_MAX as u64));
    }
    Ok(())
}

impl Panel {
    fn check(&self) -> Result<(), Problem> {
        if self.id.is_empty()
            || self.id.len() > TITLE_CHARS_MAX
            || !self.id.bytes().all(|b| b.is_ascii_graphic())
        {
            return Err(bad(
                "id",
                format!(
                    "an id has 1 to {TITLE_CHARS_MAX} letters, digits and signs, without spaces"
                ),
            ));
        }
        if !self.title.is_empty() {
            check_title("title", &self.title)?;
        }
        if self.w == 0
            || self.h == 0
            || self.x.saturating_add(self.w) > COLUMNS
            || self.y.saturating_add(self.h) > ROWS_MAX
        {
            return Err(bad(
                "x",
                format!(
                    "it is outside of the grid of {COLUMNS} columns: `x` and `w` add up to \
                     {COLUMNS} at most"
                ),
            ));
        }
        let missing = |field: &str| bad(field, format!("a panel of this kind needs `{field}`"));
        match self.kind {
            PanelKind::Query => {
                let asked = self.query.as_ref().ok_or_else(|| missing("query"))?;
                for (name, asked) in [("query", Some(asked)), ("of", self.of.as_ref())] {
                    if let Some(asked) = asked {
                        check_query(asked, name == "of").map_err(|mut problem| {
                            problem.field = Some(problem.field.map_or_else(
                                || name.to_owned(),
                                |field| format!("{name}.{field}"),
                            ));
                            problem
                        })?;
                    }
                }
            }
            PanelKind::Promql if self.promql.as_ref().is_none_or(|text| text.trim().is_empty()) => {
                return Err(missing("promql"));
            }
            PanelKind::Sql if self.sql.as_ref().is_none_or(|text| text.trim().is_empty()) => {
                return Err(missing("sql"));
            }
            PanelKind::Text if self.text.is_none() => return Err(missing("text")),
            PanelKind::Promql | PanelKind::Sql | PanelKind::Text => {}
        }
        let long = [("promql", &self.promql), ("sql", &self.sql), ("text", &self.text)];
        if let Some((field, _)) = long
            .iter()
            .find(|(_, text)| text.as_ref().is_some_and(|text| text.len() > TEXT_BYTES_MAX))
        {
            return Err(bad(*field, format!("`{field}` is over {TEXT_BYTES_MAX} bytes"))
                .limit(TEXT_BYTES_MAX as u64));
        }
        Ok(())
    }
}

/// Checks a query before it is saved. Refuses what the page would ignore, because the panel would
/// show other numbers than its author expects.
fn check_query(asked: &Value, is_whole: bool) -> Result<(), Problem> {
    if !panel_query(asked)?.group_by.is_empty() && is_whole {
        return Err(bad("group_by", "`of` is one total, by which all groups are divided"));
    }
    let params = QueryParams::from_json(asked)?;
    let ignored = [
        ("as_of", "it shows the present numbers"),
        ("exact", "use a panel with SQL"),
        ("order", "the largest groups come first"),
        ("limit", "`top` sets the number of groups"),
    ];
    match ignored.into_iter().find(|(name, _)| params.get(name).is_some()) {
        Some((name, hint)) => Err(bad(name, format!("a panel has no `{name}`: {hint}"))),
        None => Ok(()),
    }
}

fn any_time() -> MetricQuery {
    MetricQuery::new("*", Period::Last { span_ms: DAY_MS })
}

/// The query of a panel, with a placeholder for the time range of the page.
///
/// # Errors
/// Like `/v1/query`; 422 for parameters that only the page can set.
pub fn panel_query(asked: &Value) -> Result<MetricQuery, Problem> {
    let params = QueryParams::from_json(asked)?;
    if let Some(name) = SAID_BY_THE_PAGE.into_iter().find(|name| params.get(name).is_some()) {
        return Err(bad(name, format!("`{name}` is set by the page, for all of its panels")));
    }
    if params.get("metric").or(params.get("formula")).is_none() {
        return Err(bad(
            "metric",
            "`metric` is missing: an event name, a defined metric, or `*` for every event; or a \
             `formula`",
        ));
    }
    any_time().with(&params)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn with(panel: Value) -> Result<(), Problem> {
        let mut whole = json!({"id": "a", "kind": "query", "query": {"metric": "page_view"}});
        for (name, value) in panel.as_object().expect("fields") {
            whole[name] = value.clone();
        }
        let dashboard = json!({"title": "T", "panels": [whole], "range": "7d"});
        serde_json::from_value::<Dashboard>(dashboard).expect("a dashboard").check()
    }

    #[test]
    fn a_short_text_is_a_whole_panel() {
        assert_eq!(with(json!({})), Ok(()));
        assert_eq!(
            with(json!({
                "query": {"metric": "*", "group_by": ["page"], "filter": ["event:a"], "top": 5},
                "picture": "ranking"
            })),
            Ok(())
        );
        assert_eq!(with(json!({"query": {"formula": "buy / view", "unit": "%"}})), Ok(()));
        let text = r#"{"title":"T","panels":[{"id":"a","title":"","kind":"text","x":0,"y":0,"w":6,"h":4,"text":"hello"}]}"#;
        let dashboard: Dashboard = serde_json::from_str(text).expect("reads");
        assert_eq!(
            serde_json::to_string(&dashboard).expect("JSON"),
            text,
            "nothing is added to a file"
        );
    }

    #[test]
    fn what_would_be_an_empty_chart_is_refused_with_its_place() {
        for (panel, field, said) in [
            (json!({"query": {"metric": "a", "limit": 3}}), "panels[0].query.limit", "`top`"),
            (json!({"of": {"metric": "a", "group_by": "b"}}), "panels[0].of.group_by", "total"),
            (json!({"query": {"metrc": "a"}}), "panels[0].query.metrc", "metric"),
            (json!({"query": {"metric": "a", "agg": "cuont"}}), "panels[0].query.agg", "cuont"),
            (
                json!({"query": {"metric": "a", "from": "2026-01-01"}}),
                "panels[0].query.from",
                "by the page",
            ),
            (json!({"query": {}}), "panels[0].query.metric", "missing"),
            (json!({"query": {"formula": "a /"}}), "panels[0].query.formula", "ends"),
            (json!({"of": {"metric": "*", "filter": "x"}}), "panels[0].of.filter", "no `:`"),
            (json!({"kind": "promql"}), "panels[0].promql", "needs `promql`"),
            (json!({"kind": "sql", "sql": " "}), "panels[0].sql", "needs `sql`"),
            (json!({"kind": "text"}), "panels[0].text", "needs `text`"),
            (json!({"x": 7}), "panels[0].x", "grid"),
            (json!({"id": "two words"}), "panels[0].id", "spaces"),
        ] {
            let problem = with(panel.clone()).expect_err("refused");
            assert_eq!(problem.field.as_deref(), Some(field), "{panel}: {problem}");
            assert!(problem.detail.contains(said), "{panel}: {problem}");
        }
    }
}
