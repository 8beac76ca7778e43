//! Statements that DataFusion by itself answers wrongly. Expected values are PostgreSQL's.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn lengths_of_time_are_compared_and_taken_apart_as_in_postgresql() {
    let bench = Bench::new().await;
    let times = "from (values ('2026-12-10 23:40'::timestamptz, '2026-12-01'::timestamptz), \
                 ('2026-12-01 01:40'::timestamptz, '2026-12-01'::timestamptz)) as spans(b, a) \
                 order by b";
    for (columns, right) in [
        ("b - a < interval '7 days' as x, b - a > interval '1 day' as y", "t f; f t"),
        ("age(b, a) < interval '48 hours' as x, a - b < interval '-9 days' as y", "t f; f t"),
        ("b - a between interval '1 day' and interval '1 month'", "f; t"),
        ("age(b, a) < interval '240 hours'", "t; t"),
        ("interval '25 hours' > interval '1 day'", "t; t"),
        ("extract(day from b - a) as d, extract(hour from b - a) as h", "0 1; 9 23"),
        ("extract(minute from b - a) as m, extract(epoch from b - a) as e", "40 6000; 40 862800"),
    ] {
        assert_eq!(bench.told(&format!("select {columns} {times}")).await, right, "{columns}");
    }
    let by_days = "select extract(day from b - a) as days, count(*) from (select \
                   '2026-12-03'::timestamptz as b, '2026-12-01'::timestamptz as a) as spans \
                   group by rollup(extract(day from b - a)) order by 1";
    assert_eq!(bench.told(by_days).await, "2 1; - 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn days_are_added_across_local_times_that_are_skipped_or_repeated() {
    let bench = Bench::new().await;
    for (sql, right) in [
        ("select '2026-03-28 02:30'::timestamptz + interval '1 day'", "2026-03-29 03:30:00+02"),
        ("select '2026-10-26 02:30'::timestamptz - interval '1 day'", "2026-10-25 02:30:00+01"),
        ("select '2026-10-25'::timestamptz + interval '24 hours'", "2026-10-25 23:00:00+01"),
        (
            "select count(*), max(day) from generate_series('2026-10-20 02:30'::timestamptz, \
             '2026-10-30'::timestamptz, '1 day') as day",
            "10 2026-10-29 02:30:00+01",
        ),
        (
            "select count(*) from generate_series('2026-03-31'::timestamptz, \
             '2026-01-01'::timestamptz, '-1 month') as day",
            "3",
        ),
    ] {
        let client = PgClient { time_zone: "Europe/Berlin".to_owned(), ..client() };
        assert_eq!(bench.told_as(sql, client).await, right, "{sql}");
    }
}

/// Arrow's rules for Vancouver are out of date, but a session must not mix them with others.
#[tokio::test(flavor = "multi_thread")]
async fn days_that_are_added_begin_where_date_trunc_says() {
    let client = PgClient { time_zone: "America/Vancouver".to_owned(), ..client() };
    let sql = "select count(*) from generate_series('2026-10-15'::timestamptz, \
               '2026-12-01'::timestamptz, '1 day') as day where day = date_trunc('day', day)";
    assert_eq!(Bench::new().await.told_as(sql, client).await, "48");
}

#[tokio::test(flavor = "multi_thread")]
async fn dates_and_the_present_follow_the_time_zone_of_the_session() {
    let bench = Bench::new().await;
    let times = "from (values ('2026-10-24 22:30:00Z'::timestamptz)) as times(t)";
    for (column, right) in [
        ("date_trunc('day', t) = date '2026-10-25'", "t"),
        ("t >= date '2026-10-25'", "t"),
        ("to_timestamp('2026-10-25 23:30', 'YYYY-MM-DD HH24:MI')::date", "2026-10-25"),
        ("date_trunc('day', now()) = date_trunc('day', now(), 'Europe/Berlin')", "t"),
        ("extract(hour from current_timestamp) = extract(hour from now())", "t"),
        ("extract(epoch from to_timestamp(0))", "0"),
    ] {
        let client = PgClient { time_zone: "Europe/Berlin".to_owned(), ..client() };
        let told = bench.told_as(&format!("select {column} {times}"), client).await;
        assert_eq!(told, right, "{column}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_would_give_a_wrong_number_is_refused() {
    let bench = Bench::new().await;
    for (sql, hint) in [
        ("select count(*) from (select 1 union all select 1 except all select 1) t", "`all`"),
        ("select 1 intersect all select 1", "`all`"),
        ("select to_char(now(), 'YYYY-WW')", "`WW` is no pattern"),
        ("select to_char(now(), 'SSSS')", "`SSSS` is no pattern"),
        ("select to_char(now(), 'MON D')", "`MON` is no pattern"),
        ("select count(distinct named_struct('coupons', 1, 'registers', 2))", "users(users)"),
    ] {
        let told = bench.told(sql).await;
        assert!(told.contains(hint), "{sql}: {told}");
    }
    assert_eq!(bench.told("select 1 union all select 2 except select 2").await, "1");
}

/// Whether two answers are the same, except for the digits with which their numbers are printed.
fn is_same(one: &str, other: &str) -> bool {
    let words = |answer: &'_ str| answer.trim_end().split([' ', ';']).map(str::to_owned).collect();
    let (one, other): (Vec<String>, Vec<String>) = (words(one), words(other));
    let is_equal =
        |(one, other): (&String, &String)| match (one.parse::<f64>(), other.parse::<f64>()) {
            (Ok(one), Ok(other)) => (one - other).abs() <= 1e-12 * other.abs(),
            _ => one == other,
        };
    one.len() == other.len() && one.iter().zip(&other).all(is_equal)
}

/// `record.py` has the answers from PostgreSQL 15.
#[tokio::test(flavor = "multi_thread")]
async fn what_analysts_write_gives_the_answers_of_a_real_postgresql() {
    let bench = Bench::new().await;
    let (rows, cases) = include_str!("recorded.txt").split_once("\n\n").expect("paragraphs");
    let mut wrong = Vec::new();
    for case in cases.split("\n\n") {
        let (statement, answers) = case.split_once('\n').expect("answers: run record.py");
        for line in answers.lines() {
            let (zone, right) = line.split_once(':').expect("a zone");
            let client = PgClient { time_zone: zone.to_owned(), ..client() };
            let told = bench.told_as(&format!("{rows} {statement}"), client).await;
            if !is_same(&told, right.strip_prefix(' ').unwrap_or(right)) {
                wrong.push(format!("{statement}\n  {line}\n  but {told}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
