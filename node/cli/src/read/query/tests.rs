use clap::Parser;
use tallymesh_protocol::query::answer::{Compared, ShardsAnswered};
use tallymesh_protocol::query::gap::Gap;

use super::*;

#[derive(Parser)]
struct Harness {
    #[command(flatten)]
    query: QueryArgs,
}

fn args(line: &[&str]) -> QueryArgs {
    Harness::try_parse_from(["query"].iter().chain(line)).map(|h| h.query).expect("valid")
}

#[test]
fn flags_become_parameters_and_a_day_is_the_default() {
    let got = params(&args(&[
        "--metric", "a", "--order", "-value", "--filter", "x:1", "--filter", "!y:2",
    ]));
    let expected = [
        ("metric", "a"),
        ("range", "24h"),
        ("order", "-value"),
        ("filter", "x:1"),
        ("filter", "!y:2"),
    ]
    .map(|(n, v)| (n, v.to_owned()));
    assert_eq!(got, expected);
    assert!(params(&args(&["-m", "a", "--from", "-5"])).iter().all(|(n, _)| *n != "range"));
    assert!(Harness::try_parse_from(["query", "-m", "a", "--range", "1h", "--from", "0"]).is_err());
}

#[test]
fn columns_stand_in_the_order_asked() {
    let values = |n| BTreeMap::from([("count".to_owned(), Some(n)), ("users".to_owned(), None)]);
    let row = Row {
        time: Some("t".to_owned()),
        group: Some(BTreeMap::from([
            ("country_code".to_owned(), None),
            ("source".to_owned(), Some("web".to_owned())),
        ])),
        rest: false,
        values: values(5.0),
        accuracies: Default::default(),
        covers: None,
        compare: Some(Compared {
            is_read: true,
            time: Some("e".to_owned()),
            values: values(2.5),
            accuracies: Default::default(),
            covers: None,
        }),
    };
    let args = args(&["-m", "a", "--agg", "users,count", "--group-by", "source,country"]);
    let expected = "time,source,country_code,users,count,earlier,users (earlier),count \
                    (earlier)\r\nt,web,,,5,e,,2.5\r\n";
    assert_eq!(table(&[row], &args).to_csv(), expected);
}

#[test]
fn later_pages_of_a_table_have_no_header() {
    assert_eq!(without_header("time,\"a\nb\",count\r\n1,2,3\r\n"), "1,2,3\r\n");
    assert_eq!(without_header("count\r\n"), "");
}

#[test]
fn a_cut_table_says_in_words_how_to_go_on() {
    assert!(more(Some("3")).starts_with("there are more rows than the 3 asked for: raise --limit"));
    assert!(more(None).contains("--cursor"));
}

#[test]
fn the_footer_shouts_when_something_is_missing() {
    let mut receipt = Receipt {
        complete: true,
        from: "a".to_owned(),
        to: "b".to_owned(),
        shards: ShardsAnswered { asked: 16, answered: 16 },
        rounded: false,
        compared: None,
        late_open: None,
        lacks_data: [false; 2],
        lacks_share: false,
        lacks_forgotten: false,
        watermark: None,
        freshness_ms: 0,
        error: BTreeMap::from([("p95".to_owned(), 0.01), ("users".to_owned(), 0.0)]),
        sampled: 1.0,
        other_share: 0.0,
        sources: vec!["hot".to_owned()],
        grain: "1h".to_owned(),
        kept_since: None,
        archived: Vec::new(),
        uncounted: Vec::new(),
        lost: None,
        cache_age_ms: None,
        took_ms: 2,
    };
    assert_eq!(footer(&receipt), "a to b · complete · grain 1h · p95 ±1.0 % · 2 ms");
    let told = footer(&Receipt { lacks_forgotten: true, ..receipt.clone() });
    assert!(told.contains(" · complete · without forgotten people · "), "{told}");
    receipt.error.insert("users".to_owned(), 0.000_04);
    assert!(footer(&receipt).contains(" · users ±0.004 % · "), "{}", footer(&receipt));
    receipt.error.insert("p95".to_owned(), 1.0);
    assert!(footer(&receipt).contains(" · p95 ±100 % or more · "), "{}", footer(&receipt));
    receipt.other_share = 0.000_2;
    assert!(footer(&receipt).contains(" · < 0.1 % in __other__ · "), "{}", footer(&receipt));
    receipt.sampled = 0.01;
    assert!(footer(&receipt).contains(" · 1 % sampled · "), "{}", footer(&receipt));
    receipt.watermark = Some("w".to_owned());
    assert!(
        footer(&receipt).contains(" · final up to w, unless late events come · "),
        "{}",
        footer(&receipt)
    );
    receipt.late_open = Some(LateOpen { windows: 3, oldest: "o".to_owned() });
    assert!(
        footer(&receipt).contains("final up to w, but for 3 minutes from o on that late events"),
        "{}",
        footer(&receipt)
    );
    receipt.complete = false;
    let told = footer(&Receipt { kept_since: Some("k".to_owned()), ..receipt.clone() });
    assert!(told.contains("INCOMPLETE: the data for this is only kept since k · "), "{told}");
    let uncounted = vec![Uncounted::new("it's", 0, 60_000, 60_000)];
    let told = footer(&Receipt { uncounted, ..receipt.clone() });
    assert!(told.contains("INCOMPLETE: events arrived before the metric"), "{told}");
    assert!(told.ends_with(r"tallymesh replay --metric 'it'\''s'"), "{told}");
    receipt.archived = vec![Gap { from_ms: 0, to_ms: 60_000, restore: "aws".to_owned(), files: 1 }];
    let told = footer(&receipt);
    assert!(told.contains("INCOMPLETE: files are archived"), "{told}");
    assert!(told.ends_with("to 1970-01-01T00:01:00Z; to bring it back: aws"), "{told}");
    receipt.shards.answered = 15;
    assert!(footer(&receipt).contains("INCOMPLETE: 15 of 16 shards"));
}
