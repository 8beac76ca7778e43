mod rewrites;

use std::collections::BTreeMap;
use std::sync::Arc;

use tallymesh_protocol::error::Problem;
use tallymesh_protocol::sql::{
    ALL_ROWS, Format, Kind, MORE_ROWS, PgClient, PgValue, PropertyColumn, Setup, SqlStatement,
    Table,
};

use super::known::Known;
use crate::engine::Engine;
use crate::node::Node;
use crate::table::columns::Columns;

const EVENTS: &str = "message events { required int64 time (TIMESTAMP(MICROS,true)) = 3; required \
                      int64 received (TIMESTAMP(MICROS,true)) = 4;
    required binary event (STRING) = 2; optional binary event_id (STRING) = 5; optional binary \
                      user_id (STRING) = 6; optional binary anonymous_id (STRING) = 7;
    optional binary session_id (STRING) = 8; optional binary source (STRING) = 9; optional binary \
                      device_type (STRING) = 10; optional binary country_code (STRING) = 11;
    optional binary schema_version (STRING) = 12; optional binary properties (STRING) = 13; \
                      optional double value = 14; optional double weight = 15; }";

fn events() -> Table {
    let page =
        PropertyColumn { property: "page".to_owned(), column: "page".to_owned(), kind: Kind::Text };
    Table {
        name: "events".to_owned(),
        columns: EVENTS.to_owned(),
        properties: vec![page],
        dimensions: Vec::new(),
        windows: None,
    }
}

fn client() -> PgClient {
    let settings = BTreeMap::from([("search_path".to_owned(), "\"$user\", public".to_owned())]);
    PgClient {
        database: "shop".to_owned(),
        user: "ann".to_owned(),
        time_zone: "UTC".to_owned(),
        settings,
        ..PgClient::default()
    }
}

pub fn known() -> Known {
    Known::new(
        &client(),
        vec![("events".to_owned(), Arc::new(Columns::new(&events()).expect("known columns")))],
    )
}

/// An engine without a node. Queries over the catalog need none.
struct Bench {
    engine: Arc<Engine>,
    _node: tokio::net::UnixStream,
}

/// Column names with types, and rows as text.
type Answer = (Vec<(String, u32)>, Vec<Vec<Option<String>>>);

impl Bench {
    async fn new() -> Self {
        let (ours, node) = tokio::net::UnixStream::pair().expect("sockets");
        let setup = Setup {
            memory_bytes: 64 << 20,
            queries_max: 1,
            spill_dir: std::env::temp_dir().display().to_string(),
        };
        let engine = Arc::new(
            Engine::new(Node::connect(ours).await.expect("connected"), setup).expect("an engine"),
        );
        Self { engine, _node: node }
    }

    async fn frames(&self, sql: &str, client: PgClient) -> Result<Vec<(u8, Vec<u8>)>, Problem> {
        let asked = SqlStatement {
            number: 1,
            scope: 0,
            sql: sql.to_owned(),
            parameters: BTreeMap::new(),
            types: BTreeMap::new(),
            settings: BTreeMap::new(),
            format: Format::Json,
            rows_max: 500,
            is_whole: false,
            time_ms: 60_000,
            scan_bytes_max: 1,
            spill_bytes_max: 1 << 20,
            tables: vec![events()],
            uncounted: Vec::new(),
            lost: Vec::new(),
            lost_events_before_ms: None,
            retention_exceptions: Vec::new(),
            lost_windows: Default::default(),
            client: Some(client),
            fragment: None,
        };
        let answer = self.engine.clone().answer(asked).await?;
        let (mut rest, mut frames) = (&answer[..], Vec::new());
        while let Some((kind, after)) = rest.split_first() {
            let (length, _) = after.split_first_chunk::<4>().expect("a length");
            let (frame, after) = after.split_at(u32::from_be_bytes(*length) as usize);
            frames.push((*kind, frame[4..].to_vec()));
            rest = after;
        }
        Ok(frames)
    }

    async fn ask(&self, sql: &str) -> Result<Answer, Problem> {
        self.ask_as(sql, client()).await
    }

    async fn ask_as(&self, sql: &str, client: PgClient) -> Result<Answer, Problem> {
        let frames = self.frames(sql, client).await?;
        assert!(matches!(frames.last(), Some((ALL_ROWS | MORE_ROWS, _))), "{frames:?}");
        let mut columns = Vec::new();
        let described = &frames.iter().find(|(kind, _)| *kind == b'T').expect("columns").1;
        let mut rest = &described[2..];
        while !rest.is_empty() {
            let end = rest.iter().position(|byte| *byte == 0).expect("an end");
            let name = String::from_utf8(rest[..end].to_vec()).expect("text");
            columns.push((
                name,
                u32::from_be_bytes(rest[end + 7..end + 11].try_into().expect("four")),
            ));
            rest = &rest[end + 19..];
        }
        let rows = frames.iter().filter(|(kind, _)| *kind == b'D').map(|(_, row)| {
            let (mut rest, mut cells) = (&row[2..], Vec::new());
            while let Some((length, after)) = rest.split_first_chunk::<4>() {
                let length = i32::from_be_bytes(*length);
                let (cell, after) = after.split_at(length.max(0) as usize);
                cells.push((length >= 0).then(|| String::from_utf8_lossy(cell).into_owned()));
                rest = after;
            }
            cells
        });
        Ok((columns, rows.collect()))
    }

    /// Returns all rows as one line, or the error.
    async fn told(&self, sql: &str) -> String {
        self.told_as(sql, client()).await
    }

    async fn told_as(&self, sql: &str, client: PgClient) -> String {
        let rows = match self.ask_as(sql, client).await {
            Ok((_, rows)) => rows,
            Err(problem) => return problem.detail,
        };
        let cell = |cell: &Option<String>| cell.clone().unwrap_or_else(|| "-".to_owned());
        rows.iter()
            .map(|row| row.iter().map(cell).collect::<Vec<_>>().join(" "))
            .collect::<Vec<_>>()
            .join("; ")
    }
}

/// The statements were recorded from `psql`, JDBC and SQLAlchemy. An empty line separates them.
#[tokio::test(flavor = "multi_thread")]
async fn what_programs_ask_to_look_around_has_an_answer() {
    let bench = Bench::new().await;
    let mut failed = Vec::new();
    let recorded = std::env::var("TALLYMESH_STATEMENTS")
        .ok()
        .and_then(|path| std::fs::read_to_string(path).ok());
    let statements = recorded.unwrap_or_else(|| include_str!("statements.sql").to_owned());
    for sql in statements.split("\n\n").map(str::trim).filter(|sql| !sql.is_empty()) {
        if let Err(problem) = bench.ask(sql).await {
            failed.push(format!("{}\n    {}", sql, problem.detail));
        }
    }
    assert!(failed.is_empty(), "{} of them:\n{}", failed.len(), failed.join("\n\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_catalogue_tells_of_tables_and_columns() {
    let (bench, mut wrong) = (Bench::new().await, Vec::new());
    for (sql, right) in [
        (
            "select current_database(), current_schema, current_user, current_catalog",
            "shop public ann shop",
        ),
        (
            "select version() like 'PostgreSQL 15.%', current_setting('search_path')",
            "t \"$user\", public",
        ),
        (
            "select c.relname, c.relkind, n.nspname from pg_class c join pg_namespace n on n.oid \
             = c.relnamespace",
            "events r public",
        ),
        (
            "select attname, pg_catalog.format_type(atttypid, atttypmod), attnotnull, \
             atttypid::regtype from pg_attribute where attrelid = 'events'::regclass and attnum \
             in (1, 11, 15) order by attnum",
            "time timestamp with time zone t timestamp with time zone; value double precision f \
             double precision; page text f text",
        ),
        (
            "select column_name, udt_name, is_nullable from information_schema.columns where \
             column_name in ('properties', 'user') order by 1",
            "properties json YES; user text YES",
        ),
        (
            "select col_description('public.events'::regclass::oid, 1), \
             obj_description('events'::regclass, 'pg_class') is null",
            "when it happened f",
        ),
        (
            "select quote_ident(column_name) from information_schema.columns where column_name in \
             ('user', 'page') order by 1",
            "\"user\"; page",
        ),
        (
            "select 'pg_class'::regclass, 'nothing'::regclass is null, 1259::regclass",
            "1259 t pg_class",
        ),
        (
            "select (select typname from pg_type t where t.oid = a.atttypid) from pg_attribute a \
             where attname = 'value'",
            "float8",
        ),
        (
            "select obj_description(relfilenode::regclass, 'pg_class') = \
             obj_description('events'::regclass), col_description('public.events'::regclass, 1) \
             from pg_class where relname = 'events'",
            "t when it happened",
        ),
        (
            "select typname from pg_type where oid = to_regtype('text') or oid = \
             to_regtype('hstore')",
            "text",
        ),
        (
            "select typreceive from pg_type where (typreceive != 0 or typsend != 0) and typname \
             in ('int8', '_text', 'date') order by 1",
            "array_recv; date_recv; int8recv",
        ),
        // Queries over empty tables, however odd.
        (
            "select count(*), string_agg(indexdef, ',') from pg_indexes where (1, 2) = \
             any(nonsense)",
            "0 -",
        ),
        (
            "select i.indexrelid, unnest(i.indkey) from pg_index i join pg_class c on c.oid = \
             i.indrelid limit 1",
            "",
        ),
        (
            "select relname, exists (select 1 from pg_trigger where tgrelid = c.oid), (select \
             max(conname) from pg_constraint) from pg_class c",
            "events f -",
        ),
        (
            "select relname, array(select inhparent from pg_inherits where inhrelid = c.oid) from \
             pg_class c left join pg_index i on i.indrelid = c.oid",
            "events -",
        ),
        (
            "select relname, array_to_string(array(select inhparent::text from pg_inherits), ',') \
             from pg_class c join pg_policy p on p.polrelid = c.oid",
            "",
        ),
        // Syntax and functions that DataFusion lacks.
        (
            "select 'a' = any('{a,b}'::text[]), 'x_y' like 'x/_y' escape '/', 'xzy' like 'x/_y' \
             escape '/', 'a' operator(pg_catalog.~) '^a' collate \"C\"",
            "t t f t",
        ),
        (
            "select format('%s=%I%%', 1, 'user'), '1'::pg_catalog.int4 + 1, 'a'::name",
            "1=\"user\"% 2 a",
        ),
        (
            "select to_timestamp('2026-12-01 05:00:00.500000', 'YYYY-MM-DD HH24:MI:SS.US') + \
             interval '5 minutes' * floor(7.9) = '2026-12-01 05:35:00.5', to_date('2026-12-01', \
             'YYYY-MM-DD')",
            "t 2026-12-01",
        ),
        (
            "select 'a' = any('{a,b}'), 'a' <> all('{a}'), mod(7, 3), date_trunc('day', date \
             '2026-12-20') + 2 * INTERVAL '1 DAY' = '2026-12-22', now() at time zone 'utc' is null",
            "t f 1 t f",
        ),
        ("select generate_series(1, 2)", "1; 2"),
        ("select n from generate_series(1, 2) n", "1; 2"),
        (
            "select day::date from generate_series('2026-12-01'::timestamptz, \
             '2026-12-02'::timestamptz, '1 day') as day",
            "2026-12-01; 2026-12-02",
        ),
        (
            "select 1.5::numeric(4, 2), interval '1 day 2 hours', array['a', 'b\"', null], true, \
             1e300 > 1, 'NaN'::float",
            "1.50 1 day 02:00:00 {\"a\",\"b\\\"\",NULL} t t NaN",
        ),
    ] {
        let told = bench.told(sql).await;
        if told != right {
            wrong.push(format!("{sql}\n    {told}\n    {right}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn charts_and_people_find_the_functions_that_they_use() {
    let (bench, mut wrong) = (Bench::new().await, Vec::new());
    for (sql, right) in [
        (
            "select 'page_view' like any (array['page%', 'x']), 'Buy' ilike any ('{b%,c}'), 'a' \
             not like any (array['a%', 'b']), not ('a' like any (array['b%']))",
            "t t t t",
        ),
        // Names of time zones are case-insensitive.
        (
            "select '2026-12-01 12:00:00'::timestamptz at time zone 'europe/berlin', \
             timezone('ASIA/kathmandu', '2026-12-01 12:00:00'::timestamptz)",
            "2026-12-01 13:00:00 2026-12-01 17:45:00",
        ),
        // A chart without gaps.
        (
            "select day::date, count(seen) from generate_series(date_trunc('day', '2026-12-01 \
             05:00:00'::timestamptz), '2026-12-03'::timestamptz - interval '1 hour', interval '1 \
             day') as day left join (select date '2026-12-02' as seen) s on seen = day::date \
             group by 1 order by 1",
            "2026-12-01 0; 2026-12-02 1",
        ),
        (
            "select count(*) from generate_series(date_trunc('hour', now() - interval '7 days'), \
             date_trunc('hour', now()), '1 hour')",
            "169",
        ),
        (
            "select extract(epoch from '1970-01-02 00:00:01'::timestamptz), date_bin('15 \
             minutes', '2026-12-01 05:20:00'::timestamptz, '2026-01-01'::timestamptz)",
            "86401 2026-12-01 05:15:00+00",
        ),
        (
            "select '2026-12-04 04:00:00'::timestamptz - '2026-12-01'::timestamptz, \
             '2026-12-08'::timestamptz - interval '7 days', date '2026-12-08' - 7, interval '1 \
             hour' + interval '30 minutes', current_date = now()::date",
            "3 days 04:00:00 2026-12-01 00:00:00+00 2026-12-01 01:30:00 t",
        ),
        (
            "select age('2026-12-20'::timestamptz, '2025-11-05'::timestamptz), extract(month from \
             age(date '2026-12-20', date '2026-10-19')), age(current_date)",
            "1 year 1 mon 15 days 2 00:00:00",
        ),
        (
            "select to_char('2026-12-01 05:06:07'::timestamptz, 'YYYY-\"Q\"Q FMMonth FMDD, \
             HH24:MI')",
            "2026-Q4 December 1, 05:06",
        ),
        (
            "select string_agg(n::text, ', ' order by n), count(*) filter (where n > 1), \
             percentile_cont(0.5) within group (order by n) from generate_series(1, 3) n",
            "1, 2, 3 2 2",
        ),
        (
            "select md5('a'), json_build_object('page', '/a', 'views', 2, 'none', null)",
            "0cc175b9c0f1b6a831c399e269772661 {\"page\":\"/a\",\"views\":2,\"none\":null}",
        ),
    ] {
        let told = bench.told(sql).await;
        if told != right {
            wrong.push(format!("{sql}\n    {told}\n    {right}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    let many = format!("select 'a' like any (array[{}])", vec!["'b%'"; 101].join(","));
    assert!(bench.told(&many).await.contains("more than 100 patterns"), "each is an operator");
}

#[tokio::test(flavor = "multi_thread")]
async fn columns_are_called_what_postgresql_calls_them() {
    let bench = Bench::new().await;
    for (sql, right) in [
        (
            "select count(*), count(*), sum(1) as \"S\", 1, lower('A'), '1'::int4, \
             current_database() from pg_class",
            "count count S ?column? lower int4 current_database",
        ),
        ("select n.oid, n.* from pg_namespace n", "oid oid nspname nspowner nspacl"),
        (
            "select i.*, 1 as one from pg_inherits i",
            "inhrelid inhparent inhseqno inhdetachpending one",
        ),
        (
            "select c.oid, c.oid::int8, '1'::int4, '1'::text, c.relname from pg_class c",
            "oid oid int4 text relname",
        ),
        ("select *, count(*) over () from pg_namespace", "oid nspname nspowner nspacl count"),
        (
            "select generate_series(1, 2), generate_series(1, 2)::text as text",
            "generate_series text",
        ),
        ("explain select 1", "QUERY PLAN"),
    ] {
        let (columns, _) =
            bench.ask(sql).await.unwrap_or_else(|problem| panic!("{sql}: {problem:?}"));
        assert_eq!(
            columns.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(" "),
            right,
            "{sql}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn parameters_have_types_and_values() {
    let bench = Bench::new().await;
    let described =
        |types: &[u32]| PgClient { is_described: true, types: types.to_vec(), ..client() };
    for (sql, types, right) in [
        (
            "select attname from pg_attribute where attnum > $2 and attname = $1 limit $3",
            &[][..],
            &[25, 21, 20][..],
        ),
        ("select date_trunc($1, now()), $2", &[0, 20], &[25, 20]),
        (
            "select attname from pg_attribute where attname = any($1) and attnum <> all($2) and \
             $3::timestamptz is null",
            &[],
            &[1_009, 1_005, 1_184],
        ),
        (
            "select attname from pg_attribute where attname like any ($1) and attnum = any ($2)",
            &[],
            &[1_009, 1_005],
        ),
        (
            "select time at time zone $1, date_trunc('day', time, $2), timezone($3, time) from \
             events where properties->>$4 = '/' and properties #>> array[$5]::text[] = $6",
            &[],
            &[25; 6],
        ),
        ("select 1", &[], &[]),
    ] {
        let frames = bench
            .frames(sql, described(types))
            .await
            .unwrap_or_else(|problem| panic!("{sql}: {problem:?}"));
        let told: Vec<u32> = frames[0].1[2..]
            .chunks(4)
            .map(|of| u32::from_be_bytes(of.try_into().expect("four")))
            .collect();
        assert_eq!((frames[0].0, &told[..], frames.len()), (b't', right, 3), "{sql}");
    }
    let value =
        |bytes: Option<&[u8]>, is_binary| PgValue { bytes: bytes.map(<[u8]>::to_vec), is_binary };
    let values = vec![
        value(Some(b"it's"), false),
        value(Some(&7_i64.to_be_bytes()), true),
        value(None, false),
    ];
    let asking =
        PgClient { types: vec![25, 20, 25], values, binary: vec![false, true, false], ..client() };
    let (_, rows) =
        bench.ask_as("select $1, $2 + 1, $3 is null", asking.clone()).await.expect("answered");
    assert_eq!(
        rows,
        [[Some("it's".to_owned()), Some("\0\0\0\0\0\0\0\u{8}".to_owned()), Some("t".to_owned())]]
    );
    let refused = bench.ask_as("select $4", asking).await.expect_err("there are three");
    assert!(refused.detail.contains("$4"), "{refused:?}");
    // Drivers that leave the types out send everything as text, and JDBC sends dates with an
    // offset.
    let values = vec![
        value(Some(b"{time,page}"), false),
        value(Some(b"2026-12-20 +01"), false),
        value(Some(b"1"), false),
    ];
    let asking = PgClient { values, ..client() };
    let untyped = "select attname from pg_attribute where attname = any($1) and date '2026-12-20' \
                   = $2 order by attnum limit $3 offset $3";
    let (_, rows) = bench.ask_as(untyped, asking).await.expect("answered");
    assert_eq!(rows, [[Some("page".to_owned())]]);
    // Only a time with a zone heeds the offset.
    let values = ["2026-10-25 00:30:00+02", "2026-10-25 +02"];
    let values = values.map(|text| value(Some(text.as_bytes()), false)).into();
    let asking = PgClient { types: vec![1_114, 1_184], values, ..client() };
    assert_eq!(
        bench.told_as("select $1, $2", asking).await,
        "2026-10-25 00:30:00 2026-10-24 22:00:00+00"
    );
    // Even where a statement is rewritten for DataFusion, no value is parsed as SQL.
    let odd = r"\' = '' or true --";
    let asking = PgClient {
        types: vec![25, 25],
        values: vec![value(Some(odd.as_bytes()), false), value(Some(b"x"), false)],
        ..client()
    };
    let (_, rows) = bench
        .ask_as("select $2 operator(pg_catalog.=) $1, format('%s', $1)", asking)
        .await
        .expect("answered");
    assert_eq!(rows, [[Some("f".to_owned()), Some(odd.to_owned())]]);
}
