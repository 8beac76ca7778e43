//! Compares the evaluation with Prometheus: `promtool` computes the same expressions on the same
//! series.

use std::process::Command;

use serde_json::json;

use super::world::World;
use crate::evaluate::*;

const SERIES: [&str; 8] = [
    r#"a{c="de",d="tv"} 1+2x20"#,
    r#"a{c="de",d="pc"} 3+1x12"#,
    r#"a{c="us",d="tv"} 80-3x20"#,
    r#"b{c="de"} 5 2 7 7 1 9 4 4 8 6 6"#,
    r#"b{c="fr"} 6+1x20"#,
    r#"owner{c="de",who="ada"} 1x20"#,
    r#"owner{c="us",who="bo"} 1x20"#,
    r#"total{c="de"} 0+7x5 3+7x20"#,
];

/// Expressions whose results are exact, or are rounded.
const EXPRESSIONS: [&str; 62] = [
    r#"label_replace(a, "land", "$1-land", "c", "(.*)")"#,
    r#"label_replace(a, "d", "", "d", "t.")"#,
    r#"label_replace(a{d="tv"}, "x", "${1}_$2", "c", "(.)(.)")"#,
    r#"label_join(a, "both", "/", "c", "d", "nothing")"#,
    r#"sum by (land) (label_replace(a, "land", "$1", "c", "(d).*"))"#,
    r#"absent(a{c="xx",d=~"tv|pc"})"#,
    "absent(a)",
    "absent(b > 100)",
    "clamp(a, 5, 20)",
    "clamp(a, 20, 5)",
    "clamp_min(a, 20) - clamp_max(a, 20)",
    "round(a / 4, 0.5)",
    "round(-a / 8)",
    "round(quantile by (c) (0.3, a), 0.0001)",
    "quantile(2, a)",
    "round(stddev(a), 0.0001)",
    "round(stdvar by (d) (a), 0.0001)",
    r#"count_values("times", round(a, 10))"#,
    r#"count_values by (c) ("d", a > bool 20)"#,
    "a * on (c) group_left (who) owner",
    "owner * on (c) group_right (who) a",
    "a / on (c) group_left sum by (c) (a) > 2",
    "a > on (c) group_left b",
    "a - ignoring (d) group_left b",
    "sum(a) - on () sum(b)",
    "a and on (c) b",
    "a unless on (c) b",
    r#"a{d="tv"} or b"#,
    "a > bool 20",
    "sgn(a - 20)",
    "round(exp(a / 10) + ln(a) + log2(a) + log10(a) + sqrt(a), 0.001)",
    "round(sin(a) + cos(a) + tan(a) + sinh(a / 50) + cosh(a / 50) + tanh(a / 50), 0.001)",
    "round(asin(a / 100) + acos(a / 100) + atan(a) + asinh(a) + acosh(a) + atanh(a / 100), 0.001)",
    "round(deg(rad(a)) * pi(), 0.001)",
    "year(a * 1e8) * 100 + month(a * 1e8)",
    "day_of_month(a * 1e8) + day_of_week(a * 1e8) * 100 + day_of_year(a * 1e8) * 1000",
    "days_in_month(a * 1e8) + hour(a * 1e8 + 12345) * 100 + minute(a * 1e8 + 12345) * 10000",
    "hour() + minute()",
    "timestamp(a * 1)",
    "vector(scalar(sum(b)) + time())",
    "max_over_time(sum(a)[5m30s:1m])",
    "min_over_time(b[5m30s:2m])",
    "avg_over_time(a[7m30s:1m])",
    "sum_over_time((a > 10)[7m30s:1m] offset 1m)",
    "count_over_time((a > 10)[7m30s:1m])",
    "last_over_time(b[3m30s:1m])",
    "present_over_time((b > 7)[5m30s:1m])",
    "absent_over_time((b > 100)[5m30s:1m])",
    "round(quantile_over_time(0.4, b[8m30s:1m]), 0.0001)",
    "round(stddev_over_time(b[8m30s:1m]), 0.0001)",
    "stdvar_over_time(owner[8m30s:1m])",
    "round(rate(total[8m30s:1m]), 0.0001)",
    "round(increase(total[8m30s:1m]), 0.0001)",
    "round(delta(b[8m30s:1m]), 0.0001)",
    "round(irate(total[8m30s:1m]), 0.0001)",
    "idelta(b[8m30s:1m])",
    "round(deriv(b[8m30s:1m]), 0.000001)",
    "round(predict_linear(b[8m30s:1m], 600), 0.0001)",
    "changes(b[8m30s:1m]) + resets(b[8m30s:1m])",
    "changes(b[8m30s])",
    "round(max_over_time(rate(total[3m30s:1m])[6m30s:1m]), 0.0001)",
    "topk by (d) (1, a) + 0",
];

#[test]
fn values_are_those_of_prometheus() {
    let Some(promtool) = std::env::var_os("TALLYMESH_PROMTOOL") else {
        eprintln!("skipped: promtool is not installed; `make test` downloads it");
        return;
    };
    let mut world = World::default();
    SERIES.iter().for_each(|line| world.load(60_000, line));
    let mut asked = Vec::new();
    for expression in EXPRESSIONS {
        for minutes in [10, 12] {
            let grid = Grid { times_ms: vec![minutes * 60_000], step_ms: None };
            let Value::Vector(series) = world.evaluate(expression, &grid).expect(expression).0
            else {
                panic!("{expression} is a scalar")
            };
            let sample = |one: &Series| {
                Some(json!({"labels": written_metric(&one.labels), "value": one.values[0]?}))
            };
            let samples: Vec<_> = series.iter().filter_map(sample).collect();
            asked.push(json!({
                "expr": expression, "eval_time": format!("{minutes}m"), "exp_samples": samples
            }));
        }
    }
    let input = |line: &&str| {
        let (series, values) = line.split_once("} ").expect("labels");
        json!({"series": format!("{series}}}"), "values": values})
    };
    let series: Vec<_> = SERIES.iter().map(input).collect();
    let tests = json!({
        "rule_files": [],
        "tests": [{"interval": "1m", "input_series": series, "promql_expr_test": asked}]
    });
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("tests.yml");
    // JSON cannot express infinity, but YAML can.
    std::fs::write(&path, tests.to_string().replace("\"value\":null", "\"value\": .inf"))
        .expect("written");
    let output =
        Command::new(promtool).args(["test", "rules"]).arg(&path).output().expect("promtool runs");
    assert!(
        output.status.success(),
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}

fn written_metric(labels: &LabelSet) -> String {
    let pairs: Vec<String> =
        labels.iter().map(|(name, value)| format!("{name}={value:?}")).collect();
    format!("{{{}}}", pairs.join(","))
}
