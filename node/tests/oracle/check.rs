//! Compares one answer with the expected one. Differences are returned as text: a few of them, with
//! the events that they concern.

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use serde_json::{Value, json};

use super::ask::{Ask, Expected, Group, Leg};
use super::calendar::{DAY, HOUR, MINUTE, Zone, date_text, days};
use super::model::Cell;

/// How many differences are shown for one answer.
const SHOWN_MAX: usize = 4;

pub fn rfc3339(at: i64) -> String {
    let clock = at.rem_euclid(DAY);
    let seconds = format!(
        "{}T{:02}:{:02}:{:02}",
        date_text(at.div_euclid(DAY)),
        clock / HOUR,
        clock / MINUTE % 60,
        clock / 1_000 % 60
    );
    if at.rem_euclid(1_000) == 0 {
        format!("{seconds}Z")
    } else {
        format!("{seconds}.{:03}Z", at.rem_euclid(1_000))
    }
}

pub struct Checker<'a, 'm> {
    pub ask: &'a Ask,
    pub expected: &'a Expected<'m>,
    now: String,
    /// Indices of the steps by their start.
    steps: HashMap<String, usize>,
    wrong: Vec<String>,
}

impl<'a, 'm> Checker<'a, 'm> {
    pub fn new(ask: &'a Ask, expected: &'a Expected<'m>, now: i64) -> Self {
        let steps = expected
            .current
            .reading
            .steps
            .iter()
            .enumerate()
            .map(|(i, (start, _))| (rfc3339(*start), i))
            .collect();
        // Times are compared as text, where a fraction would sort before the whole second.
        let now = rfc3339(now - now.rem_euclid(1_000));
        Self { ask, expected, now, steps, wrong: Vec::new() }
    }

    /// Compares the rows of all pages and the receipt of the first. `pages` has the positions of
    /// the rows of each page, and the errors that it states.
    pub fn check(
        mut self,
        rows: &[Value],
        receipt: &Value,
        pages: &[(Range<usize>, Value)],
    ) -> Vec<String> {
        self.receipt(receipt);
        let mut left = self.places();
        for (page, errors) in pages {
            self.percentile_errors(&rows[page.clone()], errors);
            for row in &rows[page.clone()] {
                let Some(place) = self.place(row) else { continue };
                match left.remove(&place) {
                    None => self.wrong(format!("should not be there, or is there twice: {row}")),
                    Some(()) => self.row(&place, row, errors),
                }
            }
        }
        for place in left.into_keys() {
            let facts = self.facts(&place);
            self.wrong(format!("missing: step {} group {:?}{facts}", place.0, place.1));
        }
        self.order(rows);
        self.wrong
    }

    fn wrong(&mut self, what: String) {
        if self.wrong.len() < SHOWN_MAX {
            self.wrong.push(what);
        }
    }

    /// Every (step, group) that has a row, without times before the retention limit.
    fn places(&self) -> BTreeMap<(usize, Group), ()> {
        let Expected { current, earlier } = self.expected;
        let mut places: Vec<(usize, Group)> = current
            .cells
            .keys()
            .chain(earlier.iter().flat_map(|e| e.cells.keys()))
            .cloned()
            .collect();
        let has_steps = current.width.is_some();
        if has_steps && self.ask.fill != "none" {
            let groups: Vec<Group> = if self.ask.groups.is_empty() {
                vec![Vec::new()]
            } else {
                self.expected.groups().into_iter().cloned().collect()
            };
            places.extend(
                (0..current.reading.steps.len())
                    .flat_map(|step| groups.iter().map(move |g| (step, g.clone()))),
            );
        }
        if places.is_empty()
            && !has_steps
            && self.ask.groups.is_empty()
            && self.expected.current.is_complete()
        {
            places.push((0, Vec::new()));
        }
        places.into_iter().map(|place| (place, ())).collect()
    }

    fn place(&mut self, row: &Value) -> Option<(usize, Group)> {
        let group = self
            .ask
            .groups
            .iter()
            .map(|(_, name, _)| row["group"][name].as_str().map(str::to_owned))
            .collect();
        let named = row["group"].as_object().map_or(0, |g| g.len());
        if named != self.ask.groups.len() {
            self.wrong(format!("groups {:?} asked: {row}", self.ask.groups));
        }
        if self.expected.current.width.is_none() {
            return Some((0, group));
        }
        let step = self.steps.get(row["time"].as_str().unwrap_or_default()).copied();
        if step.is_none() {
            self.wrong(format!("no step begins there: {row}"));
        }
        step.map(|step| (step, group))
    }

    fn facts(&self, place: &(usize, Group)) -> String {
        let cell = self.expected.current.cells.get(place);
        let facts = cell.iter().flat_map(|c| &c.facts).take(6);
        facts.map(|f| format!("\n      {} {f:?}", rfc3339(f.time))).collect()
    }

    fn row(&mut self, place: &(usize, Group), row: &Value, errors: &Value) {
        let query_range = &self.expected.current;
        let in_future = row["time"].as_str().is_some_and(|time| time > self.now.as_str());
        self.values(query_range, place, &row["values"], errors, in_future, "");
        self.covers(query_range, place, row, "");
        let Some(earlier) = &self.expected.earlier else {
            if row.get("compare").is_some() {
                self.wrong(format!("a comparison that was not asked for: {row}"));
            }
            return;
        };
        let in_future =
            row["compare"]["time"].as_str().is_some_and(|time| time > self.now.as_str());
        self.values(earlier, place, &row["compare"]["values"], errors, in_future, "compare.");
        self.covers(earlier, place, &row["compare"], "compare.");
        let start = earlier.width.map(|_| rfc3339(earlier.reading.steps[place.0].0));
        if row["compare"]["time"].as_str() != start.as_deref() {
            self.wrong(format!(
                "compare.time is {}, the step began at {start:?}: {row}",
                row["compare"]["time"]
            ));
        }
    }

    /// A row states its time range if and only if that differs from the requested one.
    fn covers(&mut self, query_range: &Leg<'m>, place: &(usize, Group), row: &Value, prefix: &str) {
        let read = query_range.reading.steps[place.0].1.filter(|_| query_range.reading.rounded);
        let right = read
            .map_or(Value::Null, |(from, to)| json!({"from": rfc3339(from), "to": rfc3339(to)}));
        if row["covers"] != right {
            self.wrong(format!("{prefix}covers is {}, should be {right}: {row}", row["covers"]));
        }
    }

    fn values(
        &mut self,
        query_range: &Leg<'m>,
        place: &(usize, Group),
        values: &Value,
        errors: &Value,
        in_future: bool,
        prefix: &str,
    ) {
        let named = values.as_object().map_or(0, |v| v.len());
        if named != self.ask.aggregates.len() {
            self.wrong(format!("{:?} asked, answered {values}", self.ask.aggregates));
        }
        let Some((begins, _)) = query_range.reading.steps[place.0].1 else {
            if values.as_object().is_none_or(|values| values.values().any(|value| !value.is_null()))
            {
                self.wrong(format!(
                    "{prefix}{values} of step {}, for which there is nothing to read",
                    place.0
                ));
            }
            return;
        };
        if begins < query_range.kept_from {
            return;
        }
        for aggregate in &self.ask.aggregates {
            let got = &values[aggregate];
            let wrong = match query_range.cells.get(place) {
                Some(cell) => value(aggregate, cell, got, errors),
                None => self.blank(aggregate, got, query_range.is_complete() && !in_future),
            };
            if let Some(wrong) = wrong {
                let facts = self.facts(place);
                self.wrong(format!(
                    "{prefix}{aggregate} of step {} group {:?}: {wrong}{facts}",
                    place.0, place.1
                ));
            }
        }
    }

    /// Checks the value of a cell without events.
    fn blank(&self, aggregate: &str, got: &Value, is_known: bool) -> Option<String> {
        let unknown = self.ask.fill == "null" || !is_known;
        let is_zero = match aggregate {
            "count" | "events" | "users" | "sessions" => !unknown,
            "sum" => !unknown && self.ask.fill == "zero",
            _ => false,
        };
        let right = if is_zero { got.as_f64() == Some(0.0) } else { got.is_null() };
        (!right).then(|| {
            format!(
                "{got} where there is no event (should be {})",
                if is_zero { "0" } else { "null" }
            )
        })
    }

    fn receipt(&mut self, receipt: &Value) {
        let query_range = &self.expected.current;
        let expected = [
            ("complete", Value::from(self.expected.complete())),
            ("from", rfc3339(query_range.reading.from).into()),
            ("to", rfc3339(query_range.reading.to).into()),
            (
                "rounded",
                [Some(query_range), self.expected.earlier.as_ref()]
                    .into_iter()
                    .flatten()
                    .any(|query_range| query_range.reading.rounded)
                    .into(),
            ),
            ("compared", self.expected.earlier.as_ref().map_or(Value::Null, compared)),
            ("grain", query_range.grain.into()),
            ("sampled", 1.0.into()),
            ("cache_age_ms", Value::Null),
        ];
        for (name, right) in expected {
            if receipt[name] != right {
                self.wrong(format!("receipt: {name} is {}, should be {right}", receipt[name]));
            }
        }
        if receipt["shards"]["asked"] != receipt["shards"]["answered"] {
            self.wrong(format!("receipt: {}", receipt["shards"]));
        }
        let query_ranges = || {
            [Some(query_range), self.expected.earlier.as_ref()]
                .into_iter()
                .flatten()
                .flat_map(|l| l.cells.values())
        };
        let most = |of: fn(&Cell<'_>) -> usize| query_ranges().map(of).max().unwrap_or(0);
        let (users, sessions) = (most(|c| c.users.len()), most(|c| c.sessions.len()));
        let mut stated = 0;
        for aggregate in self.ask.aggregates.clone() {
            let error = receipt["error"].get(&aggregate).and_then(Value::as_f64);
            let right = match aggregate.as_str() {
                // Up to 1 024 users are counted exactly. Larger counts may be estimates.
                "users" => error.is_some_and(|e| {
                    if users <= 1_024 { e == 0.0 } else { (0.0..0.03).contains(&e) }
                }),
                "sessions" => error.is_some_and(|e| {
                    if sessions <= 1_024 { e == 0.0 } else { (0.0..0.03).contains(&e) }
                }),
                quantile if quantile.starts_with('p') => {
                    let error_max = if query_ranges().any(is_near_zero) { 1.0 } else { 0.01 };
                    error.is_some_and(|e| (0.01..=error_max).contains(&e))
                }
                _ => error.is_none(),
            };
            stated += usize::from(error.is_some());
            if !right {
                self.wrong(format!("receipt: error of {aggregate} is {error:?}"));
            }
        }
        if receipt["error"].as_object().map(|e| e.len()) != Some(stated) {
            self.wrong(format!("receipt: errors {}", receipt["error"]));
        }
    }

    /// Checks that a page states no larger errors than its own rows justify.
    fn percentile_errors(&mut self, rows: &[Value], errors: &Value) {
        let places: Vec<_> = rows.iter().filter_map(|row| self.place(row)).collect();
        let (ask, expected) = (self.ask, self.expected);
        for label in ask.aggregates.iter().filter(|label| label.starts_with('p')) {
            let mut most = 0.01_f64;
            for leg in expected.earlier.iter().chain([&expected.current]) {
                for place in &places {
                    let Some(cell) = leg.cells.get(place) else { continue };
                    // The model does not know which values of an expired step are left.
                    let read = leg.reading.steps[place.0].1;
                    let is_expired = read.is_some_and(|(begins, _)| begins < leg.kept_from);
                    if is_near_zero(cell) {
                        most = most.max(if is_expired { 1.0 } else { error_max(label, cell) });
                    }
                }
            }
            let error = &errors[label];
            if error.as_f64().is_none_or(|error| !(0.01..=most).contains(&error)) {
                self.wrong(format!("receipt: error of {label} is {error}, at most {most} is due"));
            }
        }
    }

    /// Checks that the rows are sorted by their own values, with ties broken by time and then by
    /// group, and nulls last.
    fn order(&mut self, rows: &[Value]) {
        let first = &self.ask.aggregates[0];
        let time = |row: &Value| row["time"].as_str().map(str::to_owned);
        let group = |row: &Value| -> Vec<(bool, String)> {
            let names = self.ask.groups.iter().map(|(_, name, _)| name);
            names
                .map(|n| {
                    (
                        row["group"][n].is_null(),
                        row["group"][n].as_str().unwrap_or_default().to_owned(),
                    )
                })
                .collect()
        };
        let compare = |a: &Value, b: &Value| {
            let place = || time(a).cmp(&time(b)).then_with(|| group(a).cmp(&group(b)));
            match self.ask.order {
                "time" => place(),
                "-time" => time(b).cmp(&time(a)).then_with(|| group(a).cmp(&group(b))),
                order => {
                    let values = (a["values"][first].as_f64(), b["values"][first].as_f64());
                    let by_value = match values {
                        (Some(a), Some(b)) => {
                            if order == "value" {
                                a.total_cmp(&b)
                            } else {
                                b.total_cmp(&a)
                            }
                        }
                        (a, b) => a.is_none().cmp(&b.is_none()),
                    };
                    by_value.then_with(place)
                }
            }
        };
        if let Some(pair) = rows.windows(2).find(|w| compare(&w[0], &w[1]) != Ordering::Less) {
            let what = format!("order={}: {} comes before {}", self.ask.order, pair[0], pair[1]);
            self.wrong(what);
        }
    }
}

fn compared(query_range: &Leg<'_>) -> Value {
    json!({"from": rfc3339(query_range.reading.from), "to": rfc3339(query_range.reading.to)})
}

/// Whether values can cancel out, or count as zero although they are not.
fn is_near_zero(cell: &Cell<'_>) -> bool {
    let has = |kind: fn(f64) -> bool| cell.values.iter().copied().any(kind);
    (has(|v| v < 0.0) && has(|v| v > 0.0)) || has(|v| v != 0.0 && v.abs() <= 1e-9)
}

/// The values on either side of a percentile, and the share that the upper one has in it.
fn neighbours(label: &str, cell: &Cell<'_>) -> (f64, f64, f64) {
    let q = label[1..].parse::<f64>().expect("pNN") / 100.0;
    let mut sorted = cell.values.clone();
    sorted.sort_by(f64::total_cmp);
    let position = q * (sorted.len() - 1) as f64;
    (sorted[position.floor() as usize], sorted[position.ceil() as usize], position.fract())
}

/// The largest error that may be stated for a percentile, from the true values alone.
fn error_max(label: &str, cell: &Cell<'_>) -> f64 {
    let (below, above, share) = neighbours(label, cell);
    let is_tiny = below.abs().min(above.abs()) <= 1e-9;
    if !is_tiny && (below < 0.0) == (above < 0.0) {
        return 0.01;
    }
    let (below, above) = (below * (1.0 - share), above * share);
    // The node takes its 1 % from estimates, which makes up to 1.021 % of the true values.
    let margin = 0.0103 * below.abs() + 0.0103 * above.abs() + if is_tiny { 1e-9 } else { 0.0 };
    // Its estimate can be off by one margin, and it must allow for another around that.
    let size = (below + above).abs();
    let (least, most) = (size - 2.0 * margin, size + 2.0 * margin);
    if least > margin && most.is_finite() { margin / least } else { 1.0 }
}

/// Checks one value. `None` if it is right.
fn value(aggregate: &str, cell: &Cell<'_>, got: &Value, errors: &Value) -> Option<String> {
    let number = got.as_f64();
    let size: f64 = cell.values.iter().map(|v| v.abs()).sum();
    let sum: f64 = cell.values.iter().sum();
    let least = cell.values.iter().copied().reduce(f64::min);
    let most = cell.values.iter().copied().reduce(f64::max);
    let exactly =
        |want: Option<f64>| (number != want).then(|| format!("{got}, should be {want:?}"));
    let near = |want: f64, tolerance: f64| match number {
        // The number exceeds the range of a double.
        None if !size.is_finite() => None,
        Some(_) if !size.is_finite() => None,
        Some(number) if (number - want).abs() <= tolerance => None,
        _ => Some(format!("{got}, should be {want} within {tolerance:e}")),
    };
    let distinct = |true_count: usize| {
        let error = errors[aggregate].as_f64().unwrap_or(0.0);
        // Two standard errors cover most estimates; no answer may be far outside.
        let tolerance = 3.0 * error * true_count as f64;
        number
            .is_none_or(|n| (n - true_count as f64).abs() > tolerance)
            .then(|| format!("{got}, should be {true_count}"))
    };
    let count = cell.values.len();
    match aggregate {
        "count" => exactly(Some(cell.count as f64)),
        "events" => exactly(Some(cell.events as f64)),
        "min" => exactly(least),
        "max" => exactly(most),
        "users" => distinct(cell.users.len()),
        "sessions" => distinct(cell.sessions.len()),
        _ if count == 0 => exactly(None),
        "sum" => near(sum, 1e-9 * size),
        "avg" => near(sum / count as f64, 1e-9 * size / count as f64),
        "last" => {
            let latest = cell.timed.iter().max_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)));
            exactly(latest.map(|(_, value)| *value))
        }
        quantile => {
            let (below, above, share) = neighbours(quantile, cell);
            let weighed = |below: f64, above: f64| below * (1.0 - share) + above * share;
            let want = weighed(below, above);
            // Both quantiles are within 1 %. Values below 1e-9 count as zero.
            let size = weighed(below.abs(), above.abs());
            // The result is within the error of the receipt, unless that is 1, which is no bound.
            let stated = errors[quantile].as_f64().filter(|error| *error < 1.0);
            let stated = stated.map_or(f64::INFINITY, |error| error * want.abs());
            let tolerance = (stated.min(0.01 * size) + 1e-11 * size).max(1e-9);
            if number.is_some_and(|n| n < least.unwrap_or(n) || n > most.unwrap_or(n)) {
                return Some(format!("{got} lies outside of all values, {least:?} to {most:?}"));
            }
            number
                .is_none_or(|n| (n - want).abs() > tolerance)
                .then(|| format!("{got}, should be {want} within {tolerance:e}"))
        }
    }
}

/// Fields of a CSV text (RFC 4180) by line.
pub fn read_csv(text: &str) -> Vec<Vec<String>> {
    let mut lines = vec![vec![String::new()]];
    let mut quoted = false;
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        let line = lines.last_mut().expect("one");
        let field = line.last_mut().expect("one");
        match c {
            '"' if quoted && chars.peek() == Some(&'"') => {
                field.push(chars.next().expect("peeked"))
            }
            '"' => quoted = !quoted,
            ',' if !quoted => line.push(String::new()),
            '\r' if !quoted && chars.peek() == Some(&'\n') => {}
            '\n' if !quoted => lines.push(vec![String::new()]),
            c => field.push(c),
        }
    }
    lines.pop();
    lines
}

/// Converts a time from an answer to the zone's local time.
fn local(time: &str, zone: &Zone) -> String {
    if zone.name == "UTC" {
        return time.to_owned();
    }
    let number = |range: Range<usize>| time[range].parse::<i64>().expect("digits");
    let at = days(number(0..4), number(5..7), number(8..10)) * DAY
        + number(11..13) * HOUR
        + number(14..16) * MINUTE
        + number(17..19) * 1_000;
    let offset = zone.offset(at);
    let text = rfc3339(at + offset);
    let sign = if offset < 0 { '-' } else { '+' };
    format!("{}{sign}{:02}:{:02}", &text[..19], offset.abs() / HOUR, offset.abs() / MINUTE % 60)
}

/// A text escaped for spreadsheets.
fn in_a_sheet(text: &str) -> String {
    match text.chars().next() {
        None => "\"\"".to_owned(),
        Some('=' | '+' | '-' | '@' | '\t' | '\r' | '\n') => format!("'{text}"),
        Some(_) => text.to_owned(),
    }
}

/// Compares a page as CSV with the same page as JSON.
pub fn csv_differs(ask: &Ask, has_steps: bool, csv: &str, json: &Value) -> Option<String> {
    let rows = json["data"].as_array().expect("rows");
    let lines = read_csv(csv);
    // Column name, its position in the JSON row, and its text format.
    type Written = fn(&str, &Zone) -> String;
    let as_time: Written = local;
    let as_text: Written = |text, _| in_a_sheet(text);
    let mut columns: Vec<(String, String, Written)> = Vec::new();
    let mut column =
        |name: String, pointer: String, written: Written| columns.push((name, pointer, written));
    let escape = |name: &str| name.replace('~', "~0").replace('/', "~1");
    if has_steps {
        column("time".to_owned(), "/time".to_owned(), as_time);
    }
    ask.groups
        .iter()
        .for_each(|(_, name, _)| column(name.clone(), format!("/group/{}", escape(name)), as_text));
    ask.aggregates.iter().for_each(|a| column(a.clone(), format!("/values/{a}"), as_text));
    if ask.compare.is_some() {
        if has_steps {
            column("compare.time".to_owned(), "/compare/time".to_owned(), as_time);
        }
        ask.aggregates
            .iter()
            .for_each(|a| column(format!("compare.{a}"), format!("/compare/values/{a}"), as_text));
    }
    for (prefix, pointer) in [("", "/covers"), ("compare.", "/compare/covers")] {
        // If there is no data to compare with, the columns exist and are empty.
        let is_named = lines[0].contains(&format!("{prefix}from"));
        if is_named || rows.iter().any(|row| row.pointer(pointer).is_some()) {
            ["from", "to"].iter().for_each(|edge| {
                column(format!("{prefix}{edge}"), format!("{pointer}/{edge}"), as_time)
            });
        }
    }
    let names: Vec<&String> = columns.iter().map(|c| &c.0).collect();
    if rows.is_empty() {
        return (lines.len() != 1).then(|| format!("CSV has {} lines for no rows", lines.len()));
    }
    if !lines[0].iter().eq(names.iter().copied()) || lines.len() != rows.len() + 1 {
        return Some(format!(
            "CSV has columns {:?} and {} lines; {names:?} and {} rows",
            lines[0],
            lines.len(),
            rows.len()
        ));
    }
    for (line, row) in lines[1..].iter().zip(rows) {
        for ((name, pointer, written), field) in columns.iter().zip(line) {
            let json = row.pointer(pointer).unwrap_or(&Value::Null);
            let same = match json {
                Value::Null => field.is_empty(),
                Value::String(text) => written(text, &ask.zone) == *field,
                number => field.parse().ok() == number.as_f64(),
            };
            if !same || line.len() != columns.len() {
                return Some(format!("CSV has {name} = {field:?}, JSON {json}: {line:?} {row}"));
            }
        }
    }
    None
}
