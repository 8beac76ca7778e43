//! Draws a funnel on a terminal: a bar for each step, and below it the people who dropped off.

use tallymesh_protocol::query::journeys::{Explained, Explanation, FunnelAnswer, PersonState};

use super::group_name;
use crate::output::paint::Paint;
use crate::output::{grouped, printable};

/// Length of the first step's bar, in characters.
const BAR_CHARS: usize = 40;
/// Longer step names are truncated.
const NAME_CHARS_MAX: usize = 40;

pub fn percent(share: f64) -> String {
    format!("{:.1} %", 100.0 * share)
}

/// Draws a bar in eighths of a character. It is never empty if there is at least one person.
fn bar(people: u64, of: u64) -> String {
    const EIGHTHS: [char; 8] = [' ', '▏', '▎', '▍', '▌', '▋', '▊', '▉'];
    let eighths = (people as f64 / of.max(1) as f64 * (8 * BAR_CHARS) as f64).round() as usize;
    let eighths = eighths.max(usize::from(people > 0));
    let mut bar = "█".repeat(eighths / 8);
    bar.extend(EIGHTHS.get(eighths % 8).filter(|_| !eighths.is_multiple_of(8)));
    bar
}

fn human_duration(seconds: f64) -> String {
    let (count, unit) = match seconds {
        s if s >= 2.0 * 86_400.0 => (s / 86_400.0, "days"),
        s if s >= 2.0 * 3_600.0 => (s / 3_600.0, "hours"),
        s if s >= 120.0 => (s / 60.0, "min"),
        s => (s, "s"),
    };
    let digits = usize::from(count < 10.0 && count.fract() >= 0.05);
    format!("{count:.digits$} {unit}")
}

fn cut(name: &str) -> String {
    let name = printable(name);
    if name.chars().count() <= NAME_CHARS_MAX {
        name
    } else {
        name.chars().take(NAME_CHARS_MAX - 1).chain(['…']).collect()
    }
}

pub fn funnel(answer: &FunnelAnswer, paint: Paint) -> String {
    let mut out = String::new();
    for group in &answer.data {
        if let Some(name) = group_name(group.group.as_ref(), group.rest) {
            out.push_str(&format!("{}\n", paint.bold(&name)));
        }
        let names: Vec<String> = group.steps.iter().map(|step| cut(&step.event)).collect();
        let width = names.iter().map(|name| name.chars().count()).max().unwrap_or(0);
        let first = group.steps.first().map_or(0, |step| step.people);
        for (at, (step, name)) in group.steps.iter().zip(&names).enumerate() {
            let people = grouped(&step.people.to_string());
            let bar = bar(step.people, first);
            let room = " ".repeat(BAR_CHARS - bar.chars().count().min(BAR_CHARS));
            let share = step
                .from_previous
                .map(|share| format!("  {} of the previous step", percent(share)))
                .unwrap_or_default();
            let median = step
                .median_s
                .map(|seconds| format!(", median time {}", human_duration(seconds)))
                .unwrap_or_default();
            out.push_str(&format!(
                "{:>2}  {name:width$}  {people:>10}  {}{room}{share}{median}\n",
                at + 1,
                paint.cyan(&bar)
            ));
            let missing = [
                (step.dropped, "dropped out"),
                (step.open, "still have time"),
                (step.excluded, "excluded"),
            ];
            let missing: Vec<String> = missing
                .into_iter()
                .filter(|(count, _)| *count > 0)
                .map(|(count, what)| format!("{} {what}", grouped(&count.to_string())))
                .collect();
            if !missing.is_empty() {
                let indent = " ".repeat(width + 18);
                out.push_str(&format!("{indent}{}\n", paint.dim(&missing.join(" · "))));
            }
        }
        let settled = group.conversion_settled.filter(|settled| Some(*settled) != group.conversion);
        let settled = settled
            .map(|share| format!(", or {} of those whose time is over", percent(share)))
            .unwrap_or_default();
        let whole = group.conversion.map_or("nobody entered".to_owned(), |share| {
            format!("{} completed it{settled}", percent(share))
        });
        out.push_str(&format!("{}\n", paint.bold(&whole)));
    }
    out
}

pub fn people(explained: &Explained, asked: Option<&str>, paint: Paint) -> String {
    let mut out = String::new();
    for Explanation { person, state, why, events, .. } in &explained.data {
        let ids = [&person.user_id, &person.anonymous_id, &person.session_id];
        let name =
            ids.into_iter().flatten().next().map(String::as_str).or(asked).unwrap_or("somebody");
        let why = match state {
            PersonState::Converted => paint.green(&printable(why)),
            PersonState::Open => paint.yellow(&printable(why)),
            PersonState::NeverEntered | PersonState::Excluded | PersonState::Dropped => {
                paint.red(&printable(why))
            }
        };
        out.push_str(&format!("{}  {why}\n", paint.bold(&printable(name))));
        for event in events {
            let step = event.step.map_or("  ".to_owned(), |step| format!("{step:>2}"));
            out.push_str(&format!(
                "  {step}  {}  {}\n",
                paint.dim(&event.timestamp),
                printable(&event.event)
            ));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn receipt() -> serde_json::Value {
        json!({"complete": true, "from": "2026-01-01T00:00:00Z", "to": "2026-01-02T00:00:00Z", "shards": {"asked": 1, "answered": 1}, "kept_since": null,
               "events": 9,
               "linked": 0,
               "nameless_events": 0,
               "flagged_people": 0,
               "sampled": 1.0,
               "scanned_bytes": 1,
               "sources": ["raw"],
               "cache_age_ms": null,
               "took_ms": 1})
    }

    #[test]
    fn each_step_has_a_bar_and_says_who_is_missing() {
        let step = |event: &str, people: u64, from: Option<f64>, dropped: u64, open: u64| {
            json!({
                "event": event,
                "people": people,
                "from_previous": from,
                "median_s": from.map(|_| 41.0),
                "dropped": dropped,
                "open": open,
                "excluded": 0
            })
        };
        let answer = json!({"data": [{
            "conversion": 0.21,
            "conversion_settled": 0.25,
            "steps": [
                step("page_view", 10_000, None, 0, 0),
                step("\u{1b}[2J", 2_100, Some(0.21), 6_300, 1_600)
            ]
        }],
                            "receipt": receipt()});
        let text = funnel(&serde_json::from_value(answer).expect("an answer"), Paint::NONE);
        let lines: Vec<&str> = text.lines().collect();
        assert!(
            lines[0].starts_with(" 1  page_view      10,000  ████") && !text.contains('\u{1b}'),
            "{text}"
        );
        assert!(
            lines[1].contains("████████▍")
                && lines[1].ends_with("21.0 % of the previous step, median time 41 s"),
            "{text}"
        );
        assert_eq!(lines[2].trim(), "6,300 dropped out · 1,600 still have time");
        assert_eq!(lines[3], "21.0 % completed it, or 25.0 % of those whose time is over");
        assert_eq!(
            (bar(0, 5).as_str(), bar(1, 1_000_000).as_str(), bar(0, 0).as_str()),
            ("", "▏", "")
        );
    }

    #[test]
    fn a_person_is_told_with_what_they_did() {
        let one = json!({"person": {"user_id": "ada"}, "reached": 1, "state": "dropped", "why": "`b` never came after `a`.",
        "events": [{
            "timestamp": "2026-01-01T00:00:00Z", "event": "a", "step": 1
        }]});
        let explained = serde_json::from_value(json!({"data": [one], "receipt": receipt()}))
            .expect("an answer");
        assert_eq!(
            people(&explained, None, Paint::NONE),
            "ada  `b` never came after `a`.\n   1  2026-01-01T00:00:00Z  a\n"
        );
    }
}
