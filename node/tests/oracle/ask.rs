//! A random query as parameters, with the answer that a plain count expects.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use super::calendar::{DAY, HOUR, MINUTE, Zone, date_text, days};
use super::events::NAMES;
use super::model::{Cell, Condition, Field, Model, Text};
use super::random::Random;
use super::range::{Kept, Reading};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Width {
    Minute,
    FiveMinutes,
    QuarterHour,
    Hour,
    Day,
    Week,
    Month,
}

impl Width {
    pub const ALL: [(Self, &'static str); 7] = [
        (Self::Minute, "1m"),
        (Self::FiveMinutes, "5m"),
        (Self::QuarterHour, "15m"),
        (Self::Hour, "1h"),
        (Self::Day, "1d"),
        (Self::Week, "1w"),
        (Self::Month, "1mo"),
    ];

    pub fn ms(self) -> i64 {
        [MINUTE, 5 * MINUTE, 15 * MINUTE, HOUR, DAY, 7 * DAY, 2_629_746_000][self as usize]
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Step {
    None,
    Auto,
    Every(Width),
}

#[derive(Clone, Debug)]
pub struct Ask {
    pub metric: String,
    pub aggregates: Vec<String>,
    pub from: i64,
    pub to: i64,
    pub step: Step,
    /// For each grouping: its spelling in the query, its name in the answer, and the field it
    /// reads.
    pub groups: Vec<(String, String, Field)>,
    pub conditions: Vec<Condition<Field>>,
    pub order: &'static str,
    pub fill: &'static str,
    pub compare: Option<&'static str>,
    /// For a calendar range, how far back the preceding one is.
    before: Option<&'static str>,
    pub zone: Zone,
    pub by_post: bool,
    params: Vec<(&'static str, String)>,
}

pub type Group = Vec<Text>;

/// One time range of an answer.
#[derive(Debug)]
pub struct Leg<'m> {
    pub reading: Reading,
    pub cells: BTreeMap<(usize, Group), Cell<'m>>,
    pub width: Option<Width>,
    /// The coarsest window size that fits into a step.
    pub grain: &'static str,
    /// Data before this time may have expired, so nothing is guaranteed about it.
    pub kept_from: i64,
}

impl Leg<'_> {
    pub fn is_complete(&self) -> bool {
        self.reading.from >= self.kept_from
    }
}

#[derive(Debug)]
pub struct Expected<'m> {
    pub current: Leg<'m>,
    pub earlier: Option<Leg<'m>>,
}

impl Expected<'_> {
    pub fn complete(&self) -> bool {
        [Some(&self.current), self.earlier.as_ref()].into_iter().flatten().all(Leg::is_complete)
    }

    pub fn groups(&self) -> BTreeSet<&Group> {
        let query_ranges = [Some(&self.current), self.earlier.as_ref()];
        query_ranges
            .into_iter()
            .flatten()
            .flat_map(|query_range| query_range.cells.keys().map(|(_, group)| group))
            .collect()
    }
}

impl Ask {
    pub fn random(random: &mut Random, model: &Model, now: i64) -> Self {
        let metric = match random.below(4) {
            0 => "*".to_owned(),
            1 => (*random.pick(&NAMES)).to_owned(),
            _ if model.metrics.is_empty() => "*".to_owned(),
            _ => random.pick(&model.metrics).name.clone(),
        };
        let mut zone = random.pick(&Zone::all()).clone();
        let mut params: Vec<(&'static str, String)> = vec![("metric", metric.clone())];
        if zone.name != "UTC" || random.one_in(2) {
            params.push(("tz", zone.name.to_owned()));
        }
        if random.one_in(3) {
            let (name, day) = *random.pick(&[("sunday", 0), ("saturday", 6), ("monday", 1)]);
            zone.week_start = day;
            params.push(("week_start", name.to_owned()));
        }
        let (from, to, before) = if random.one_in(4) {
            let (name, before, range) = calendar(random, &zone, now);
            params.push(("range", name.to_owned()));
            (range.0, range.1, Some(before))
        } else {
            let (from, to) = range(random, &zone, now, &mut params);
            (from, to, None)
        };
        let step = step(random, to - from, &mut params);
        let aggregates = aggregates(random, &mut params);
        let dimensions = model.dimensions(&metric);
        let groups = groups(random, &dimensions, &mut params);
        let conditions = conditions(random, &dimensions, &mut params);
        let mut choose = |name: &'static str, choices: &[&'static str]| {
            let choice = *random.pick(choices);
            if choice != choices[0] {
                params.push((name, choice.to_owned()));
            }
            choice
        };
        let order = choose("order", &["time", "-time", "value", "-value"]);
        let fill = choose("fill", &["none", "none", "zero", "null"]);
        let compare = choose(
            "compare",
            &["", "", "", "", "previous", "previous", "day", "week", "month", "year", "28d"],
        );
        let by_post = random.one_in(3);
        Self {
            metric,
            aggregates,
            from,
            to,
            step,
            groups,
            conditions,
            order,
            fill,
            compare: Some(compare).filter(|c| !c.is_empty()),
            before,
            zone,
            by_post,
            params,
        }
    }

    /// URL path and query of one page.
    pub fn url(&self, more: &[(&str, String)]) -> String {
        let pairs =
            self.params.iter().map(|(n, v)| (*n, v)).chain(more.iter().map(|(n, v)| (*n, v)));
        let pairs: Vec<String> =
            pairs.map(|(name, value)| format!("{name}={}", percent(value))).collect();
        format!("/v1/query?{}", pairs.join("&"))
    }

    /// The parameters as a JSON object: lists as arrays or text, numbers as numbers.
    pub fn body(&self, more: &[(&str, String)]) -> Value {
        let mut body = Map::new();
        for (name, value) in
            self.params.iter().map(|(n, v)| (*n, v)).chain(more.iter().map(|(n, v)| (*n, v)))
        {
            match name {
                "filter" => {
                    let filters = body
                        .entry(name)
                        .or_insert_with(|| json!([]))
                        .as_array_mut()
                        .expect("a list");
                    filters.push(json!(value));
                }
                "limit" => drop(
                    body.insert(name.to_owned(), json!(value.parse::<u64>().expect("a number"))),
                ),
                _ => drop(body.insert(name.to_owned(), json!(value))),
            }
        }
        Value::Object(body)
    }

    /// Computes the expected answer from the model.
    ///
    /// # Errors
    /// Returns the error code if the query is expected to fail.
    pub fn expect<'m>(&self, model: &'m Model, now: i64) -> Result<Expected<'m>, &'static str> {
        let kept = Kept { from: model.kept_from(now), now };
        let both = |step: Step| -> Result<_, &'static str> {
            let (width, reading) = self.reading(kept, step)?;
            let compared = |compare| {
                let compare = self.before.filter(|_| compare == "previous").unwrap_or(compare);
                Reading::earlier(kept, &self.zone, (self.from, self.to), &reading, width, compare)
            };
            let earlier = self.compare.map(compared).transpose()?;
            Ok((width, reading, earlier))
        };
        let coarser = || {
            [Width::Hour, Width::Day].into_iter().find_map(|width| both(Step::Every(width)).ok())
        };
        let (width, reading, earlier) = match both(self.step) {
            Err("grain_unavailable") if self.step == Step::Auto => {
                coarser().ok_or("grain_unavailable")?
            }
            found => found?,
        };
        let current = self.query_range(model, kept, reading, width);
        let earlier = earlier.map(|reading| self.query_range(model, kept, reading, width));
        if model.metric(&self.metric).is_none()
            && self.metric != "*"
            && !model.facts.iter().any(|f| f.name == self.metric)
        {
            return Err("unknown_metric");
        }
        Ok(Expected { current, earlier })
    }

    fn reading(&self, kept: Kept, step: Step) -> Result<(Option<Width>, Reading), &'static str> {
        let read = |zone: &Zone, width| Reading::new(kept, zone, self.from, self.to, width);
        match step {
            Step::None => Ok((None, read(&self.zone, None)?)),
            Step::Every(width) => Ok((Some(width), read(&self.zone, Some(width))?)),
            Step::Auto => {
                read(&self.zone, None)?;
                let fine = |width: &Width| {
                    *width == Width::Day
                        || (*width < Width::Day && (self.to - self.from) / width.ms() <= 300)
                };
                // If windows aligned to the zone's own hours are not kept, windows aligned to UTC
                // may be.
                let utc = Zone::all().remove(0);
                let tried = |width| {
                    [&self.zone, &utc]
                        .into_iter()
                        .take(if width == Width::Day { 1 } else { 2 })
                        .find_map(|z| read(z, Some(width)).ok())
                };
                let mut widths = Width::ALL.iter().map(|(width, _)| *width).filter(fine);
                let found = widths.find_map(|width| Some((Some(width), tried(width)?)));
                found.ok_or("grain_unavailable")
            }
        }
    }

    fn query_range<'m>(
        &self,
        model: &'m Model,
        kept: Kept,
        reading: Reading,
        width: Option<Width>,
    ) -> Leg<'m> {
        let mut cells: BTreeMap<(usize, Group), Cell<'m>> = BTreeMap::new();
        for counted in model.counted(&self.metric) {
            let fact = counted.fact;
            let passes = self.conditions.iter().all(|c| c.passes(&c.dimension.of(fact)));
            if let (true, Some(step)) = (passes, reading.step_of(kept.window(fact.time))) {
                let group = self.groups.iter().map(|(_, _, field)| field.of(fact)).collect();
                cells.entry((step, group)).or_default().add(&counted);
            }
        }
        let fits = |unit: i64| {
            reading
                .steps
                .iter()
                .filter_map(|(_, read)| *read)
                .any(|(a, b)| -(-a).div_euclid(unit) * unit + unit <= b)
        };
        let grain = if fits(DAY) {
            "1d"
        } else if fits(HOUR) {
            "1h"
        } else {
            "1m"
        };
        Leg { reading, cells, width, grain, kept_from: kept.from[2] }
    }
}

fn percent(text: &str) -> String {
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
    text.bytes()
        .map(|b| if plain(b) { (b as char).to_string() } else { format!("%{b:02X}") })
        .collect()
}

fn range(
    random: &mut Random,
    zone: &Zone,
    now: i64,
    params: &mut Vec<(&'static str, String)>,
) -> (i64, i64) {
    if random.one_in(3) {
        let (text, ms) = *random.pick(&[
            ("90s", 90_000),
            ("15m", 15 * MINUTE),
            ("1h", HOUR),
            ("24h", DAY),
            ("3d", 3 * DAY),
            ("2w", 14 * DAY),
            ("80d", 80 * DAY),
        ]);
        params.push(("range", text.to_owned()));
        // The range covers whole minutes, including the current one. A range of less than two
        // minutes starts exactly `ms` ago instead.
        let end = now + (-now).rem_euclid(MINUTE);
        return (if ms < 2 * MINUTE { now - ms } else { end - ms }, end);
    }
    let span = *random.pick(&[MINUTE, HOUR, 5 * HOUR, DAY, 3 * DAY, 10 * DAY, 40 * DAY]);
    let align = *random.pick(&[1, 1, MINUTE, 15 * MINUTE, HOUR, DAY]);
    let to = now + random.between(-span - DAY, span.min(2 * HOUR));
    let to =
        if align > 1 { zone.instant((to + zone.offset(to)).div_euclid(align) * align) } else { to };
    let from = to - span + *random.pick(&[0, 0, 1, -1, 30_001, -7 * MINUTE]);
    let mut write = |random: &mut Random, name: &'static str, at: i64| {
        let local = at + zone.offset(at);
        let is_midnight = local.rem_euclid(DAY) == 0 && zone.instant(local) == at;
        let (day, clock) = (at.div_euclid(DAY), at.rem_euclid(DAY));
        let text = match random.below(3) {
            0 if is_midnight => date_text(local.div_euclid(DAY)),
            0 | 1 => at.to_string(),
            _ => {
                format!(
                    "{}T{:02}:{:02}:{:02}.{:03}Z",
                    date_text(day),
                    clock / HOUR,
                    clock / MINUTE % 60,
                    clock / 1_000 % 60,
                    clock % 1_000
                )
            }
        };
        params.push((name, text));
    };
    write(random, "from", from);
    if to == now || !random.one_in(8) || from >= now {
        write(random, "to", to);
        (from, to)
    } else {
        (from, now + (-now).rem_euclid(MINUTE))
    }
}

/// A random calendar range: its name, how far back the preceding one is, and its limits.
fn calendar(
    random: &mut Random,
    zone: &Zone,
    now: i64,
) -> (&'static str, &'static str, (i64, i64)) {
    let today = (now + zone.offset(now)).div_euclid(DAY);
    let week = today - (today + 4 - zone.week_start).rem_euclid(7);
    let month = zone.month_of(today);
    let day = |day: i64| zone.instant(day * DAY);
    let first = |month: i64| day(days(month.div_euclid(12), month.rem_euclid(12) + 1, 1));
    *random.pick(&[
        ("today", "1d", (day(today), day(today + 1))),
        ("yesterday", "1d", (day(today - 1), day(today))),
        ("this_week", "7d", (day(week), day(week + 7))),
        ("last week", "7d", (day(week - 7), day(week))),
        ("this_month", "1mo", (first(month), first(month + 1))),
        ("last-month", "1mo", (first(month - 1), first(month))),
        ("last_quarter", "3mo", (first(month - month % 3 - 3), first(month - month % 3))),
        ("last_7_full_days", "7d", (day(today - 7), day(today))),
        ("last_2_full_weeks", "14d", (day(week - 14), day(week))),
    ])
}

fn step(random: &mut Random, length: i64, params: &mut Vec<(&'static str, String)>) -> Step {
    match random.below(6) {
        0 | 1 => Step::None,
        2 => {
            params.push(("step", "auto".to_owned()));
            Step::Auto
        }
        _ => {
            // The number of steps is limited, because long answers take time to read.
            let fits: Vec<_> = Width::ALL
                .iter()
                .filter(|(w, _)| length / w.ms() <= 3_000 || length / w.ms() > 100_010)
                .collect();
            let (width, text) = **random.pick(&fits);
            params.push(("step", text.to_owned()));
            Step::Every(width)
        }
    }
}

fn aggregates(random: &mut Random, params: &mut Vec<(&'static str, String)>) -> Vec<String> {
    const ALL: [&str; 16] = [
        "count", "events", "sum", "min", "max", "avg", "last", "users", "sessions", "p50", "p90",
        "p95", "p99", "p0", "p100", "p12.34",
    ];
    let mut all = ALL;
    random.shuffle(&mut all);
    let chosen: Vec<String> = all[..1 + random.below(6)].iter().map(|a| (*a).to_owned()).collect();
    if chosen != ["count"] || random.one_in(2) {
        params.push(("agg", chosen.join(",")));
    }
    chosen
}

fn groups(
    random: &mut Random,
    dimensions: &[(String, Field)],
    params: &mut Vec<(&'static str, String)>,
) -> Vec<(String, String, Field)> {
    let mut dimensions = dimensions.to_vec();
    random.shuffle(&mut dimensions);
    let count = random.below(dimensions.len() + 1).min(random.below(5));
    let groups: Vec<(String, String, Field)> = dimensions[..count]
        .iter()
        .map(|(name, field)| {
            (
                if random.one_in(2) {
                    name.clone()
                } else {
                    random.pick(&field.spellings()).clone()
                },
                name.clone(),
                field.clone(),
            )
        })
        .collect();
    if !groups.is_empty() {
        let asked: Vec<String> = groups
            .iter()
            .map(|(asked, ..)| asked.replace('\\', r"\\").replace(',', r"\,"))
            .collect();
        params.push(("group_by", asked.join(",")));
    }
    groups
}

fn conditions(
    random: &mut Random,
    dimensions: &[(String, Field)],
    params: &mut Vec<(&'static str, String)>,
) -> Vec<Condition<Field>> {
    let mut conditions = Vec::new();
    if dimensions.is_empty() {
        return conditions;
    }
    let mut texts = Vec::new();
    for _ in 0..[0, 0, 0, 1, 1, 2][random.below(6)] {
        let (_, field) = random.pick(dimensions).clone();
        let mut condition = Condition::random(random, field.clone(), &field.values());
        if random.one_in(3) {
            condition.go_by_parts(random);
        }
        let name = random.pick(&field.spellings()).clone();
        texts.push(condition.text(&name));
        conditions.push(condition);
    }
    if texts.len() > 1 && random.one_in(2) {
        texts = vec![texts.join(",")];
    }
    params.extend(texts.into_iter().map(|text| ("filter", text)));
    conditions
}
