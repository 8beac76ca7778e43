//! Writes an answer as CSV (RFC 4180): `time` if there are steps, the groups, the values, and the
//! earlier values of a comparison. If the covered range differs from the requested one, every line
//! ends with the covered range.
//!
//! The file will be opened in spreadsheets, and anyone who can send events controls its texts, so
//! no text may become a formula there. Times are in the time zone of the query, so that a day has
//! the expected date.

use std::borrow::Cow;

use jiff::Timestamp;

use super::PreparedQuery;
use crate::filter::EMPTY_TEXT;
use crate::query::answer::{Answer, BYTE_ORDER_MARK, Covered, csv_field, no_formula};
use crate::query::request::{StepWidth, Zone};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reader {
    Program,
    Person,
}

impl PreparedQuery {
    /// Writes the answer for programs. Columns are in the order of the query. Null is an empty
    /// field, and the empty text is `""`, as in filters.
    pub fn to_csv(&self, answer: &Answer) -> String {
        self.write(answer, Reader::Program)
    }

    /// Writes the answer for people: with a byte order mark, and times in a form that spreadsheets
    /// recognise. If rows or data are missing, the last lines say so.
    pub fn to_sheet(&self, answer: &Answer) -> String {
        let mut out = String::from(BYTE_ORDER_MARK);
        out.push_str(&self.write(answer, Reader::Person));
        if answer.cursor.is_some() {
            let more = format!("There are more rows: these are the first {}", answer.data.len());
            push_line(&mut out, std::iter::once(more.as_str()));
        }
        if answer.receipt.sampled < 1.0 {
            let percent = (answer.receipt.sampled * 1e6).round() / 1e4;
            let note = format!("SAMPLED: {percent} % of the events were kept");
            push_line(&mut out, std::iter::once(note.as_str()));
        }
        if let Some(warning) = answer.receipt.warning() {
            push_line(&mut out, std::iter::once(warning.as_str()));
        }
        out
    }

    fn write(&self, answer: &Answer, reader: Reader) -> String {
        let labels = self.labels();
        // The name of a formula's value includes its unit.
        let heading = |at: usize, label: &String| match &self.query.formula {
            Some(formula) if at == 0 => formula.heading(),
            _ => label.clone(),
        };
        let headings: Vec<String> =
            labels.iter().enumerate().map(|(at, label)| heading(at, label)).collect();
        let stepped = self.current.plan.step.is_some();
        let (is_rounded, earlier) = (self.current.plan.rounded, self.earlier.as_ref());
        let mut columns: Vec<String> = stepped.then(|| "time".to_owned()).into_iter().collect();
        let groups_at = columns.len();
        columns.extend(headings.iter().map(|heading| no_formula(heading).into_owned()));
        if earlier.is_some() {
            columns.extend(stepped.then(|| "compare.time".to_owned()));
            columns.extend(headings.iter().map(|heading| format!("compare.{heading}")));
        }
        let is_earlier_rounded = earlier.is_some_and(|query_range| query_range.plan.rounded);
        columns.extend(["from", "to"].into_iter().filter(|_| is_rounded).map(str::to_owned));
        columns.extend(
            ["compare.from", "compare.to"]
                .into_iter()
                .filter(|_| is_earlier_rounded)
                .map(str::to_owned),
        );
        // Readers that go by name would lose one of two columns such as `time`.
        let group_heading = |name: &String| match columns.contains(name) {
            true => format!("properties.{name}"),
            false => no_formula(name).into_owned(),
        };
        let groups: Vec<String> = self.group_names().iter().map(group_heading).collect();
        columns.splice(groups_at..groups_at, groups);
        let mut out = String::new();
        push_line(&mut out, columns.iter().map(String::as_str));
        let is_by_day = self.current.plan.step >= Some(StepWidth::Day);
        let moment = |time: &str| local(time, &self.query.zone, reader, false);
        let start = |time: &String| local(time, &self.query.zone, reader, is_by_day);
        let number = |value: Option<&Option<f64>>| {
            value.copied().flatten().map(|v| v.to_string()).unwrap_or_default()
        };
        let covered = |covers: Option<&Covered>| match covers {
            Some(covers) => [moment(&covers.from), moment(&covers.to)],
            None => Default::default(),
        };
        for row in answer.data.iter() {
            let mut fields: Vec<String> = row.time.iter().map(start).collect();
            let group = row.group.as_ref();
            fields.extend(
                self.group_names()
                    .iter()
                    .map(|n| text(group.and_then(|g| g.get(n)?.as_deref())).into_owned()),
            );
            fields.extend(labels.iter().map(|label| number(row.values.get(label))));
            if let Some(earlier) = &row.compare {
                fields.extend(earlier.time.iter().map(start));
                fields.extend(labels.iter().map(|label| number(earlier.values.get(label))));
            }
            if is_rounded {
                fields.extend(covered(row.covers.as_deref()));
            }
            if is_earlier_rounded {
                fields.extend(covered(
                    row.compare.as_ref().and_then(|earlier| earlier.covers.as_deref()),
                ));
            }
            push_line(&mut out, fields.iter().map(String::as_str));
        }
        out
    }
}

fn text(value: Option<&str>) -> Cow<'_, str> {
    match value {
        None => Cow::Borrowed(""),
        Some("") => Cow::Borrowed(EMPTY_TEXT),
        Some(text) => no_formula(text),
    }
}

/// Converts a time to the time zone: with its offset for programs, as local time for people.
fn local(time: &str, zone: &Zone, reader: Reader, is_day: bool) -> String {
    let format = match reader {
        Reader::Program if zone.name == "UTC" => return time.to_owned(),
        Reader::Program => "%Y-%m-%dT%H:%M:%S%:z",
        Reader::Person if is_day => "%Y-%m-%d",
        Reader::Person => "%Y-%m-%d %H:%M",
    };
    time.parse::<Timestamp>().map_or_else(
        |_| time.to_owned(),
        |at| at.to_zoned_datetime(zone.rules.clone()).strftime(format).to_string(),
    )
}

fn push_line<'a>(out: &mut String, fields: impl Iterator<Item = &'a str>) {
    for (i, field) in fields.enumerate() {
        if i > 0 {
            out.push(',');
        }
        out.push_str(&csv_field(field));
    }
    out.push_str("\r\n");
}
