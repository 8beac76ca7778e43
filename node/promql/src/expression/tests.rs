use std::collections::BTreeSet;

use tallymesh_protocol::query::request::Aggregate;

use super::*;

fn leaf(text: &str) -> Leaf {
    let mut plan = plan(text).expect(text);
    assert_eq!(plan.leaves.len(), 1, "{text}");
    plan.leaves.remove(0)
}

fn names(labels: &[&str]) -> Option<BTreeSet<String>> {
    Some(labels.iter().map(|l| (*l).to_owned()).collect())
}

#[test]
fn what_is_around_a_selector_becomes_part_of_its_question() {
    for (text, aggregate, is_rate, range_ms, needed) in [
        ("page_view", Aggregate::Count, false, None, None),
        ("sum(page_view)", Aggregate::Count, false, None, names(&[])),
        (
            "sum by (country_code) ((rate(page_view[5m])))",
            Aggregate::Count,
            true,
            Some(300_000),
            names(&["country_code"]),
        ),
        (
            "sum without (country_code) (rate(page_view[5m]))",
            Aggregate::Count,
            true,
            Some(300_000),
            None,
        ),
        (
            "avg by (country_code) (rate(page_view[5m]))",
            Aggregate::Count,
            true,
            Some(300_000),
            None,
        ),
        (
            "sum by (source) (sum_over_time(purchase[1h]))",
            Aggregate::Sum,
            false,
            Some(3_600_000),
            names(&["source"]),
        ),
        (
            "max by (source) (max_over_time(purchase[1h]))",
            Aggregate::Max,
            false,
            Some(3_600_000),
            names(&["source"]),
        ),
        (
            "max by (source) (increase(purchase[1h]))",
            Aggregate::Count,
            false,
            Some(3_600_000),
            None,
        ),
        ("max(purchase{__agg__=\"users\"})", Aggregate::Users, false, None, None),
        ("topk(3, increase(page_view[1h]))", Aggregate::Count, false, Some(3_600_000), None),
    ] {
        let leaf = leaf(text);
        assert_eq!(
            (leaf.aggregate, leaf.is_rate, leaf.range_ms, leaf.needed),
            (aggregate, is_rate, range_ms, needed),
            "{text}"
        );
    }
}

#[test]
fn quantiles_and_own_labels_are_of_the_selector() {
    let quantile = leaf("quantile_over_time(0.95, load{__by__=\"page, device_type\"}[5m])");
    assert!(matches!(quantile.aggregate, Aggregate::Quantile { q, .. } if q == 0.95));
    assert_eq!(quantile.by, names(&["page", "device_type"]));
    assert_eq!(leaf("{__name__=\"*\",__agg__=\"sessions\",__by__=\"\"}").by, names(&[]));
    assert_eq!(
        leaf("{__name__=\"page view\",__agg__=\"p99.9\"}").metric.as_deref(),
        Some("page view")
    );
    assert_eq!(
        (leaf("a offset 1h").offset_ms, leaf("a offset -1h").offset_ms),
        (3_600_000, -3_600_000)
    );
    assert_eq!(
        leaf("sum(a{__agg__=\"users\",__by__=\"source\"})").by,
        names(&["source"]),
        "named labels may be added up"
    );
}

#[test]
fn what_is_not_supported_names_itself_and_its_place() {
    for (text, status, what, place) in [
        ("-a[5m]", 400, "", ""),
        ("1 + mad_over_time(a[5m])", 422, "the function `mad_over_time`", "mad_over_time(a[5m])"),
        (
            "histogram_quantile(0.9, a)",
            422,
            "quantile_over_time(0.95, m[5m])",
            "histogram_quantile",
        ),
        ("stddev_over_time(a[5m])", 422, "stddev_over_time(m[1h:1m])", "stddev_over_time(a[5m])"),
        ("limitk(2, a)", 422, "the aggregation `limitk`", "limitk(2, a)"),
        ("count_values(\"a-b\", a)", 400, "`a-b` is not a valid label name", "count_values"),
        (
            "label_replace(a, \"b\", \"$1\", \"c\", \"(\")",
            400,
            "regular expression `(`",
            "label_replace",
        ),
        (
            "label_replace(a, \"b\", \"$1\", \"c\", \"\\\\w{9999}\")",
            400,
            "too large",
            "label_replace",
        ),
        ("a @ 5", 422, "`@`", "a @ 5"),
        ("max_over_time(a[1h:5m] @ 5)", 422, "`@`", "@ 5"),
        ("{source=\"web\"}", 422, "without one exact metric name", "source"),
        ("{__name__=~\"a|b\"}", 422, "without one exact metric name", "__name__"),
        (
            "{__name__=~\"a.*\",x!=\"y\"}",
            422,
            "without one exact metric name",
            "{__name__=\"*\",event=~\"a.*\",x!=\"y\"}",
        ),
        ("rate(a{__agg__=\"users\"}[5m])", 422, "`rate` of users", "users"),
        ("sum by (source) (a{__agg__=\"users\"})", 422, "__by__=\"source\"", "sum by (source)"),
        ("avg_over_time(a{__agg__=\"users\"}[5m])", 422, "__agg__", "avg_over_time"),
        ("quantile_over_time(2, a[5m])", 422, "from 0 to 1", "quantile_over_time"),
        ("a{__agg__=\"usres\"}", 400, "usres", "a{"),
        ("a{__agg__=\"sum,count\"}", 400, "several", "a{"),
        ("a{__agg__=~\"sum\"}", 422, "`__agg__` with anything but `=`", "a{"),
        ("sum(", 400, "parse error", ""),
        ("rate(a)", 400, "", ""),
        ("1 > 2", 400, "", ""),
        ("a[5m] offset 100000d", 400, "over 3653 days", "a offset 100000d"),
    ] {
        let failure = plan(text).err().unwrap_or_else(|| panic!("{text} is taken"));
        let detail = failure.detail.to_lowercase();
        assert!(
            failure.status == status
                && detail.contains(&what.to_lowercase())
                && detail.contains(place),
            "{text}: {failure:?}"
        );
    }
}

#[test]
fn expressions_have_limits() {
    let refused = |text: &str| plan(text).expect_err("refused").detail;
    assert!(refused(&format!("a{}", " ".repeat(PROMQL_BYTES_MAX))).contains("bytes"));
    assert!(refused(&"(".repeat(1_001)).contains("tokens"));
    assert!(refused(&format!("1{}", "+1".repeat(501))).contains("tokens"));
    for regex in ["\"y.\"", "'\\\\d'", "`\\d`", "\"\\x2a\"", "# =~ \"\n \"y.\""] {
        assert!(
            refused(&format!("a{{{}}}", format!("x=~{regex},z=\"=~\",").repeat(9)))
                .contains("regular expressions"),
            "{regex}"
        );
    }
    // Grafana variables (drop-downs) are not counted, because they occur in every selector.
    let drop_downs = "c=~\"(DE|US)\",d!~\"a\\\\.b\",e=~`c\\.d`,f=~\".*\",g=~\".+\",h=~\"\",";
    assert!(
        plan(
            &["a{", "b{", "c{"].map(|name| format!("{name}{}}}", drop_downs.repeat(3))).join(" + ")
        )
        .is_ok()
    );
    assert!(refused(&format!("a{}", "+a".repeat(16))).contains("selectors"));
    let relabelled =
        (0..33).fold("a".to_owned(), |text, _| format!("label_join({text}, \"b\", \"\", \"c\")"));
    assert!(refused(&relabelled).contains("more than 32 calls of label_replace"));
    assert!(
        refused(&format!("label_replace(a, \"b\", \"{}\", \"c\", \"\")", "x".repeat(1_025)))
            .contains("1024 bytes")
    );
    for named in
        ["99999999999999999999999999d", "99999999999d5m", "999999999999999999999999999", "1e30"]
    {
        for text in [format!("increase(a[{named}])"), format!("a offset {named}")] {
            let failure = plan(&text).expect_err(&text);
            assert!(
                failure.status == 400
                    && failure.detail.contains(&format!("the duration `{named}`")),
                "{text}: {failure:?}"
            );
        }
    }
    assert!(
        plan(&format!("{}a{}", "(".repeat(450), ")".repeat(450))).is_ok(),
        "as deep as it goes"
    );
    assert!(plan(&format!("{}a", "-".repeat(990))).is_ok());
    assert!(plan(&format!("{}a{}", "abs(".repeat(149), ")".repeat(149))).is_ok());
    assert!(
        refused(&format!("{}a{}", "abs(".repeat(150), ")".repeat(150))).contains("levels deep")
    );
}

#[test]
fn a_range_alone_is_its_minutes() {
    let Plan { root, leaves, .. } = plan("(a{b=\"c\"}[90s] offset 1h)").expect("taken");
    let span = Span { range_ms: 120_000, step_ms: 60_000, offset_ms: 3_600_000 };
    assert!(matches!(root, Root::Samples { span: found, .. } if found == span), "{root:?}");
    assert!(leaves[0].keeps_name && leaves[0].range_ms.is_none() && leaves[0].offset_ms == 0);
}

#[test]
fn what_is_absent_is_events() {
    for (text, meant) in [
        ("absent(a{b=\"c\",d=~\"e\",f=\"g\",f=\"h\"})", &[("b", "c")][..]),
        ("absent_over_time(a{b=\"c\"}[5m])", &[("b", "c")]),
        ("absent(sum by (x) (rate(a{b=\"c\"}[5m])))", &[]),
    ] {
        let Plan { root: Root::Node(Node::Absent { labels, .. }), leaves, .. } =
            plan(text).expect(text)
        else {
            panic!("{text}")
        };
        assert!(
            leaves[0].is_presence && leaves[0].needed == names(&[]),
            "{text}: no labels are read"
        );
        assert_eq!(
            labels,
            meant.iter().map(|(label, value)| ((*label).to_owned(), (*value).to_owned())).collect(),
            "{text}"
        );
    }
    let last = leaf("irate(a[5m])");
    assert!(last.is_rate && last.range_ms == Some(60_000), "the last full minute");
}

#[test]
fn only_the_last_value_keeps_the_name() {
    assert!(leaf("last_over_time(a[5m])").keeps_name);
    assert!(!leaf("max_over_time(a[5m])").keeps_name);
}

#[test]
fn steps_that_are_no_whole_minutes_are_told() {
    let told = |text: &str, step_ms| leaf(text).step_rounding(Some(step_ms));
    assert!(
        told("sum(a)", 15_000).is_some_and(
            |info| info.contains("15s is rounded up to 1m") && info.contains("Min step")
        )
    );
    assert!(told("a", 90_000).is_some());
    assert_eq!(
        (told("a", 120_000), told("rate(a[5m])", 15_000), leaf("a").step_rounding(None)),
        (None, None, None)
    );
}

#[test]
fn ranges_that_are_no_whole_minutes_are_told() {
    let infos = |text: &str| plan(text).expect(text).notes.infos;
    assert!(infos("rate(a[5m]) + increase(a[1h])").is_empty());
    assert_eq!(
        infos("rate(a[90s])"),
        ["the range of 90s in `rate(a[1m30s])` is rounded up to 2m: events are counted per minute"]
    );
}

#[test]
fn what_the_dashboards_for_grafana_ask_is_taken() {
    let directory = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../ops/grafana");
    let mut count = 0;
    for entry in std::fs::read_dir(directory)
        .expect("dashboards")
        .map(|entry| entry.expect("an entry").path())
    {
        if entry.extension().is_none_or(|end| end != "json") {
            continue;
        }
        let board: serde_json::Value =
            serde_json::from_slice(&std::fs::read(&entry).expect("a file")).expect("JSON");
        for target in board["panels"]
            .as_array()
            .expect("panels")
            .iter()
            .flat_map(|panel| panel["targets"].as_array().expect("targets"))
        {
            let asked = target["expr"]
                .as_str()
                .expect("an expression")
                .replace("$__range", "6h")
                .replace("$__rate_interval", "5m");
            assert!(plan(&asked).is_ok(), "{}: {asked}: {:?}", entry.display(), plan(&asked).err());
            count += 1;
        }
    }
    assert!(count > 30, "{count}");
}
