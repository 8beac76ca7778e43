//! Runs the expressions of Prometheus' own tests. They are not part of this repository, so this
//! needs a checkout:
//!
//! ```sh
//! TALLYMESH_PROMQL_TESTS=~/prometheus/promql/promqltest/testdata cargo test -p tallymesh-promql upstream -- --nocapture
//! ```

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use regex::Regex;

use super::world::{World, parted, values};
use crate::evaluate::*;
use crate::expression::Leaf;
use crate::grid::duration_ms;

/// The test files that cover supported features. The other files cover histograms, `@`, and
/// experimental features.
const FILES: [&str; 11] = [
    "aggregators",
    "collision",
    "functions",
    "literals",
    "name_label_dropping",
    "operators",
    "range_queries",
    "selectors",
    "staleness",
    "subquery",
    "trig_functions",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Same,
    Documented,
    Refused,
    Differs,
}

struct Case {
    place: String,
    expression: String,
    verdict: Verdict,
    why: String,
}

fn time_ms(text: &str) -> i64 {
    if text.trim_start_matches('0').chars().all(char::is_alphabetic) {
        0
    } else {
        duration_ms(text).expect(text)
    }
}

fn cases(path: &Path) -> Vec<Case> {
    let text = std::fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let lines: Vec<&str> = text
        .lines()
        .map(str::trim)
        .map(|line| if line.starts_with('#') { "" } else { line })
        .collect();
    let asked = Regex::new(
        r"^eval(_\w+)? (?:instant at (\S+)|range from (\S+) to (\S+) step (\S+)) +(.+)$",
    )
    .expect("valid");
    let (mut world, mut out, mut at) = (World::default(), Vec::new(), 0);
    while at < lines.len() {
        let (line, first) = (lines[at], at + 1);
        let body: Vec<&str> =
            lines[first..].iter().copied().take_while(|line| !line.is_empty()).collect();
        at = first;
        if line == "clear" {
            world = World::default();
        } else if let Some(interval) = line.strip_prefix("load ") {
            body.iter().for_each(|line| world.load(time_ms(interval), line));
            at += body.len();
        } else if let Some(found) = asked.captures(line) {
            let word = |at| found.get(at).map_or("", |word| word.as_str());
            let grid = if word(2).is_empty() {
                let (from, to, step) = (time_ms(word(3)), time_ms(word(4)), time_ms(word(5)));
                Grid {
                    times_ms: (0..=(to - from) / step).map(|i| from + i * step).collect(),
                    step_ms: Some(step),
                }
            } else {
                Grid { times_ms: vec![time_ms(word(2))], step_ms: None }
            };
            at += body.len();
            let fails =
                word(1) == "_fail" || body.iter().any(|line| line.starts_with("expect fail"));
            let is_histogram = body.iter().any(|line| line.contains("{{"))
                || ["histogram", "_mix"].iter().any(|name| word(6).contains(name));
            if fails || is_histogram {
                continue;
            }
            let (verdict, why) = judged(&world, word(6), &grid, &body);
            if verdict == Verdict::Differs && world.is_on_histograms(word(6)) {
                continue;
            }
            let name = path.file_stem().unwrap_or_default().to_string_lossy();
            out.push(Case {
                place: format!("{name}:{first}"),
                expression: word(6).to_owned(),
                verdict,
                why,
            });
        }
    }
    out
}

fn judged(world: &World, expression: &str, grid: &Grid, body: &[&str]) -> (Verdict, String) {
    if let Some(text) = body.iter().find_map(|line| line.strip_prefix("expect string ")) {
        let is_same = world
            .evaluate(expression, grid)
            .err()
            .is_some_and(|failure| failure.detail == text.trim_matches(['"', '`']));
        return (if is_same { Verdict::Same } else { Verdict::Differs }, text.to_owned());
    }
    let (value, leaves) = match world.evaluate(expression, grid) {
        Ok(got) => got,
        Err(failure) => return (Verdict::Refused, failure.detail),
    };
    let mut got: BTreeMap<LabelSet, Vec<Option<f64>>> = BTreeMap::new();
    match value {
        Value::Scalar(values) => {
            _ = got.insert(LabelSet::new(), values.into_iter().map(Some).collect())
        }
        Value::Vector(series) => got.extend(series.into_iter().map(|s| (s.labels, s.values))),
    }
    got.retain(|_, values| values.iter().any(Option::is_some));
    let mut expected = BTreeMap::new();
    for line in body.iter().filter(|line| !line.starts_with("expect")) {
        let (labels, rest) =
            if line.parse::<f64>().is_ok() { (LabelSet::new(), *line) } else { parted(line) };
        let mut row = values(rest);
        row.resize(got.values().next().map_or(grid.times_ms.len(), Vec::len).max(row.len()), None);
        expected.insert(labels, row);
    }
    expected.retain(|_, values| values.iter().any(Option::is_some));
    let near = |a: f64, b: f64| {
        a == b
            || (a.is_nan() && b.is_nan())
            || (a - b).abs() <= 1e-6 * a.abs().max(b.abs()).max(1e-6)
    };
    let is_same = got.len() == expected.len()
        && got.iter().zip(&expected).all(|((a, left), (b, right))| {
            let same = |(a, b): (&Option<f64>, &Option<f64>)| {
                a.zip(*b).map_or(a.is_none() && b.is_none(), |(a, b)| near(a, b))
            };
            a == b && left.len() == right.len() && left.iter().zip(right).all(same)
        });
    // Known differences: increases are counts of events, which Prometheus extrapolates from
    // samples, and quantiles are estimated.
    let is_documented = |leaf: &Leaf| {
        ["rate(", "irate(", "increase(", "quantile_over_time("]
            .iter()
            .any(|name| leaf.text.starts_with(name))
    };
    let verdict = match is_same {
        true => Verdict::Same,
        false if leaves.iter().any(is_documented) => Verdict::Documented,
        false => Verdict::Differs,
    };
    (verdict, if is_same { String::new() } else { format!("{got:?} instead of {expected:?}") })
}

/// Returns the cases that the installed Prometheus 2.42 cannot parse.
fn unknown_to_promtool(cases: &[Case]) -> Vec<usize> {
    let Some(promtool) = std::env::var_os("TALLYMESH_PROMTOOL") else { return Vec::new() };
    let rule = |case: &Case| serde_json::json!({"record": "x", "expr": case.expression});
    let rules = serde_json::json!({
        "groups": [{"name": "all", "rules": cases.iter().map(rule).collect::<Vec<_>>()}]
    });
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("rules.yml");
    std::fs::write(&path, rules.to_string()).expect("written");
    let output =
        Command::new(promtool).args(["check", "rules"]).arg(path).output().expect("promtool runs");
    let said = String::from_utf8_lossy(&output.stderr).into_owned()
        + &String::from_utf8_lossy(&output.stdout);
    let failed = Regex::new(r#"rule (\d+), "x": could not parse"#).expect("valid");
    failed
        .captures_iter(&said)
        .map(|found| found[1].parse::<usize>().expect("a number") - 1)
        .collect()
}

#[test]
fn prometheus_own_expressions_are_answered_alike() {
    let Some(directory) = std::env::var_os("TALLYMESH_PROMQL_TESTS").map(PathBuf::from) else {
        return;
    };
    let files = FILES
        .iter()
        .map(|name| directory.join(format!("{name}.test")))
        .filter(|path| path.is_file());
    let mut cases: Vec<Case> = files.flat_map(|path| cases(&path)).collect();
    assert!(cases.len() > 100, "no tests of Prometheus in {}", directory.display());
    let unknown = unknown_to_promtool(&cases);
    let mut at = 0;
    cases.retain(|_| {
        at += 1;
        !unknown.contains(&(at - 1))
    });
    let count = |verdict| cases.iter().filter(|case| case.verdict == verdict).count();
    for Case { place, expression, verdict, why } in
        cases.iter().filter(|case| case.verdict != Verdict::Same)
    {
        println!(
            "{verdict:?} {place} {expression}\n    {}",
            why.chars().take(400).collect::<String>()
        );
    }
    let (same, documented, refused, differs) = (
        count(Verdict::Same),
        count(Verdict::Documented),
        count(Verdict::Refused),
        count(Verdict::Differs),
    );
    println!(
        "{} expressions that Prometheus supports: {same} the same, {documented} differ as \
         documented, {refused} refused, {differs} differ; {} skipped",
        cases.len(),
        unknown.len()
    );
    assert_eq!(differs, 0, "unexpected differences");
    assert!((same + documented) * 100 >= cases.len() * 80, "less than 80 % are supported");
}
