//! Formats rows for a terminal: as a table, or with each column on its own line if the table would
//! be too wide.

use comfy_table::presets::UTF8_FULL_CONDENSED;
use comfy_table::{Cell, CellAlignment, ContentArrangement};
use serde_json::Value;

use super::requests::Rows;
use crate::output::{Table, printable};

/// Minimum column width, in characters; narrower columns are unreadable.
const COLUMN_CHARS_MIN: usize = 10;

/// The modes of `\\x`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Records {
    /// Shows each column on its own line only if the table would be too wide.
    #[default]
    Auto,
    On,
    Off,
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => "–".to_owned(),
        Value::String(text) => printable(text),
        other => printable(&other.to_string()),
    }
}

impl Rows {
    /// Converts the rows to a table for machine-readable output.
    pub fn table(&self) -> Table {
        let mut table = Table::new(self.columns.iter().map(|column| column.name.as_str()));
        // A list or an object becomes one cell.
        let cell = |value: &Value| {
            if value.is_array() || value.is_object() {
                value.to_string().into()
            } else {
                value.clone()
            }
        };
        self.rows.iter().for_each(|row| table.row(row.iter().map(cell).collect()));
        table
    }

    /// Formats the rows for a terminal of this width, if it is known.
    pub fn to_text(&self, records: Records, width: Option<usize>) -> String {
        let is_narrow = || {
            width.is_some_and(|width| {
                self.width() > width && self.columns.len() * (COLUMN_CHARS_MIN + 3) > width
            })
        };
        if records == Records::On || (records == Records::Auto && is_narrow()) {
            self.as_records()
        } else {
            self.side_by_side()
        }
    }

    /// The width of a row without line breaks, in characters.
    fn width(&self) -> usize {
        let widest = |(at, column): (usize, &super::requests::Column)| {
            let cells = self
                .rows
                .iter()
                .filter_map(|row| row.get(at))
                .map(|value| text(value).chars().count());
            cells.max().unwrap_or_default().max(column.name.chars().count()) + 3
        };
        self.columns.iter().enumerate().map(widest).sum::<usize>() + 1
    }

    fn side_by_side(&self) -> String {
        let mut table = comfy_table::Table::new();
        table.load_style(UTF8_FULL_CONDENSED).set_content_arrangement(ContentArrangement::Dynamic);
        table.set_header(self.columns.iter().map(|column| Cell::new(printable(&column.name))));
        for row in &self.rows {
            // No thousands separators, because a number may be a year.
            table.add_row(row.iter().map(|value| Cell::new(text(value))));
        }
        for (shown, column) in table.column_iter_mut().zip(&self.columns) {
            if ["integer", "number"].contains(&column.kind.as_str()) {
                shown.set_cell_alignment(CellAlignment::Right);
            }
        }
        table.trim_fmt()
    }

    fn as_records(&self) -> String {
        let names: Vec<String> =
            self.columns.iter().map(|column| printable(&column.name)).collect();
        let widest = names.iter().map(|name| name.chars().count()).max().unwrap_or_default();
        let line = |(name, value): (&String, &Value)| format!("{name:<widest$} │ {}", text(value));
        let record = |(at, row): (usize, &Vec<Value>)| {
            let lines: Vec<String> = names.iter().zip(row).map(line).collect();
            format!("── row {} ──\n{}", at + 1, lines.join("\n"))
        };
        self.rows.iter().enumerate().map(record).collect::<Vec<_>>().join("\n")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn rows(columns: usize) -> Rows {
        let names: Vec<Value> = (0..columns)
            .map(|n| json!({"name": format!("column_{n}"), "type": "integer"}))
            .collect();
        serde_json::from_value(
            json!({"columns": names, "rows": [vec![2_026; columns], vec![7; columns]]}),
        )
        .expect("rows")
    }

    #[test]
    fn what_does_not_fit_side_by_side_stands_one_below_the_other() {
        let [few, many] = [2, 30].map(rows);
        assert!(
            few.to_text(Records::Auto, Some(80)).contains("│     2026 ┆"),
            "{}",
            few.to_text(Records::Auto, Some(80))
        );
        let text = many.to_text(Records::Auto, Some(80));
        assert!(
            text.starts_with("── row 1 ──\ncolumn_0  │ 2026\n") && text.contains("── row 2 ──"),
            "{text}"
        );
        assert!(
            many.to_text(Records::Off, Some(80)).contains('┆')
                && many.to_text(Records::Auto, None).contains('┆')
        );
        assert!(few.to_text(Records::On, Some(80)).starts_with("── row 1"));
    }

    #[test]
    fn a_list_is_one_cell_and_nothing_steers_the_terminal() {
        let rows = json!({
            "columns": [{"name": "a", "type": "list"}, {"name": "b", "type": "text"}],
            "rows": [[[1, 2], "\u{1b}[2J"]]
        });
        let rows: Rows = serde_json::from_value(rows).expect("rows");
        assert_eq!(rows.table().to_csv(), "a,b\r\n\"[1,2]\",\u{1b}[2J\r\n");
        assert!(!rows.to_text(Records::Auto, Some(80)).contains('\u{1b}'));
    }
}
