//! The PostgreSQL protocol: a widely used driver, and malformed messages.

use std::time::Duration;

use futures::TryStreamExt;
use serde_json::{Value, json};
use tallymesh_node::config::Config;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_postgres::binary_copy::BinaryCopyOutStream;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error, NoTls, SimpleQueryMessage};

use super::sql;
use crate::http::harness::{TestNode, in_time, pause};

async fn node(change: impl FnOnce(&mut Config)) -> Option<TestNode> {
    let change = |config: &mut Config| {
        config.sql.postgres = "127.0.0.1:0".to_owned();
        change(config);
    };
    sql::node(change).await
}

async fn connect(node: &TestNode, options: &str) -> Result<Client, Error> {
    let address = node.node().postgres_address().expect("a port");
    let config =
        format!("host={} port={} user=ann dbname=shop {options}", address.ip(), address.port());
    let (client, connection) =
        in_time("a connection", tokio_postgres::connect(&config, NoTls)).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// Runs a statement and returns the rows as text.
async fn told(client: &Client, sql: &str) -> Vec<String> {
    let messages = in_time(sql, client.simple_query(sql))
        .await
        .unwrap_or_else(|error| panic!("{sql}: {error:?}"));
    let rows = messages.iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => {
            Some((0..row.len()).map(|at| row.get(at).unwrap_or("-")).collect::<Vec<_>>().join(" "))
        }
        _ => None,
    });
    rows.collect()
}

fn code(error: &Error) -> &str {
    error.code().unwrap_or_else(|| panic!("{error:?}")).code()
}

async fn send(node: &TestNode) {
    let sent = json!([
        {
            "event": "buy",
            "user_id": "ada",
            "value": 12.5,
            "timestamp": "2026-01-01T18:14:00Z",
            "properties": {"page": "/a", "of": {"plan": "pro"}}
        },
        {
            "event": "buy",
            "user_id": "bob",
            "value": 7,
            "timestamp": "2026-01-01T18:15:00.5Z",
            "properties": {"page": "it's"}
        },
        {"event": "leave", "timestamp": "2026-01-02T00:00:00Z"},
    ]);
    assert!(node.post_json("/v1/events", &sent).await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_driver_reads_values_of_all_types_with_parameters() {
    let Some(node) = node(|_| {}).await else { return };
    send(&node).await;
    let client = connect(&node, "").await.expect("let in");
    let found = client.prepare(
        "select event, value, time, properties, count(*) over () as n from events where event = \
         $1 and value > $2 and time < $3 order by time",
    );
    let found = in_time("a plan", found).await.expect("prepared");
    assert_eq!(found.params(), [Type::TEXT, Type::FLOAT8, Type::TIMESTAMPTZ]);
    let columns: Vec<(&str, Type)> =
        found.columns().iter().map(|column| (column.name(), column.type_().clone())).collect();
    let right = [
        ("event", Type::TEXT),
        ("value", Type::FLOAT8),
        ("time", Type::TIMESTAMPTZ),
        ("properties", Type::JSON),
        ("n", Type::INT8),
    ];
    assert_eq!(columns, right);
    let before = std::time::UNIX_EPOCH + Duration::from_secs(1_767_400_000);
    let rows =
        in_time("rows", client.query(&found, &[&"buy", &1.0, &before])).await.expect("answered");
    let row = |at: usize| {
        (
            rows[at].get::<_, &str>(0),
            rows[at].get::<_, f64>(1),
            rows[at].get::<_, std::time::SystemTime>(2),
            rows[at].get::<_, i64>(4),
        )
    };
    let at = |ms: u64| std::time::UNIX_EPOCH + Duration::from_millis(ms);
    assert_eq!(
        (rows.len(), row(0), row(1)),
        (2, ("buy", 12.5, at(1_767_291_240_000), 2), ("buy", 7.0, at(1_767_291_300_500), 2))
    );

    assert_eq!(
        told(&client, "select time, value, value is null, page from events order by time limit 2")
            .await,
        ["2026-01-01 18:14:00+00 12.5 f /a", "2026-01-01 18:15:00.500000+00 7 f it's"]
    );
    let path = "select properties #>> array['of', 'plan']::text[] from events where page = '/a'";
    assert_eq!(told(&client, path).await, ["pro"]);
    let names = vec!["buy", "leave"];
    let list = "select array_agg(event order by event) from events where event = any($1)";
    assert_eq!(
        in_time("a list", client.query_one(list, &[&names]))
            .await
            .expect("answered")
            .get::<_, Vec<String>>(0),
        ["buy", "buy", "leave"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_result_can_be_copied() {
    let Some(node) = node(|_| {}).await else { return };
    send(&node).await;
    let client = connect(&node, "").await.expect("let in");
    let copied = client
        .copy_out("copy (select event, value from events order by time) to stdout (format binary)");
    let copied = in_time("a copy", copied).await.expect("begun");
    let rows: Vec<_> = BinaryCopyOutStream::new(copied, &[Type::TEXT, Type::FLOAT8])
        .try_collect()
        .await
        .expect("whole");
    let rows: Vec<(&str, Option<f64>)> = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
    assert_eq!(rows, [("buy", Some(12.5)), ("buy", Some(7.0)), ("leave", None)]);
    let none = client
        .copy_out("copy (select event from events where event = 'none') to stdout with binary")
        .await
        .expect("begun");
    assert_eq!(
        BinaryCopyOutStream::new(none, &[Type::TEXT])
            .try_collect::<Vec<_>>()
            .await
            .expect("whole")
            .len(),
        0
    );
    for (copy, right) in [
        (
            "copy (select event, page, value from events order by time) to stdout",
            "buy\t/a\t12.5\nbuy\tit's\t7\nleave\t\\N\t\\N\n",
        ),
        (
            "copy (select event as \"the event\", page from events order by time) to stdout \
             (format csv, header, delimiter ';')",
            "the event;page\nbuy;/a\nbuy;it's\nleave;\n",
        ),
        ("copy (select 1 where false) to stdout csv header", "?column?\n"),
        ("copy events (event) to stdout csv", "buy\nbuy\nleave\n"),
    ] {
        let copied = in_time(copy, client.copy_out(copy)).await.expect(copy);
        let pieces: Vec<_> = copied.try_collect().await.expect("whole");
        let mut lines: Vec<_> = pieces.iter().map(|line| String::from_utf8_lossy(line)).collect();
        if !copy.contains("order by") {
            lines.sort_unstable();
        }
        assert_eq!(lines.concat(), right, "{copy}");
    }
    assert_eq!(
        code(
            &client
                .simple_query("copy (select 1) to stdout (force_quote *)")
                .await
                .expect_err("no")
        ),
        "0A000"
    );
    assert_eq!(told(&client, "select 1").await, ["1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_statement_can_be_prepared_by_name() {
    let Some(node) = node(|_| {}).await else { return };
    send(&node).await;
    let client = connect(&node, "").await.expect("let in");
    let prepare = "prepare spent (text, numeric) as select page from events where event = $1 and \
                   value > $2 order by time";
    assert!(told(&client, prepare).await.is_empty());
    assert_eq!(told(&client, "execute spent ('buy', 7)").await, ["/a"]);
    assert_eq!(told(&client, "execute Spent ('buy'::text, 6.5)").await, ["/a", "it's"]);
    // Drivers send it like any other statement.
    let rows = client.query("execute spent ('buy', 7)", &[]).await.expect("answered");
    assert_eq!(rows[0].get::<_, &str>(0), "/a");
    for (sql, right) in [
        (prepare, "42P05"),
        ("execute spent (now(), 1)", "0A000"),
        ("execute other", "26000"),
        ("prepare bad as drop table events; execute bad", "25006"),
        ("deallocate spent; execute spent ('buy', 7)", "26000"),
    ] {
        let refused = client.simple_query(sql).await.expect_err(sql);
        assert_eq!(code(&refused), right, "{sql}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_has_settings_transactions_and_cursors() {
    let Some(node) = node(|config| config.sql.rows_max = 1_000).await else { return };
    send(&node).await;
    let mut client = connect(&node, "application_name=test options='-c statement_timeout=50s'")
        .await
        .expect("let in");
    assert_eq!(
        told(
            &client,
            "show application_name; select current_setting('statement_timeout'); show \
             server_version_num"
        )
        .await,
        ["test", "50s", "150000"]
    );
    client.execute("set application_name = 'other';", &[]).await.expect("set");
    assert_eq!(told(&client, "show application_name").await, ["other"]);
    assert_eq!(
        told(&client, "set local application_name = 'one'; show application_name").await,
        ["one"]
    );
    assert_eq!(
        told(&client, "show application_name; discard all; show application_name").await,
        ["other", "test"]
    );
    // Days follow the time zone of the session, where a day begins at 18:15 UTC.
    let days = "set time zone 'Asia/Kathmandu'; select date_trunc('day', time), count(*) from \
                events group by 1 order by 1";
    assert_eq!(
        told(&client, days).await,
        ["2026-01-01 00:00:00+05:45 1", "2026-01-02 00:00:00+05:45 2"]
    );
    assert_eq!(
        told(
            &client,
            "select count(*) from events where time >= '2026-01-02'; reset all; select count(*) \
             from events where time >= '2026-01-02'"
        )
        .await,
        ["2", "1"]
    );

    let transaction = in_time("a transaction", client.transaction()).await.expect("begun");
    let portal =
        transaction.bind("select value from generate_series(1, 1000)", &[]).await.expect("bound");
    for first in [1_i64, 301, 601] {
        let rows = in_time("rows", transaction.query_portal(&portal, 300)).await.expect("rows");
        assert_eq!((rows.len(), rows[0].get::<_, i64>(0)), (300, first));
    }
    assert_eq!(transaction.query_portal(&portal, 300).await.expect("the rest").len(), 100);
    transaction.rollback().await.expect("ended");
    let cursor = "begin; declare \"big\" cursor for select value from generate_series(1, 9); \
                  fetch 2 from big; move 5 from big; fetch all in big; close big; commit";
    assert_eq!(told(&client, cursor).await, ["1", "2", "8", "9"]);

    assert_eq!(
        told(
            &client,
            "begin; declare held cursor with hold for select value from generate_series(1, 3); \
             fetch 1 from held; commit"
        )
        .await,
        ["1"]
    );
    assert_eq!(told(&client, "fetch all from held; close held").await, ["2", "3"]);

    let long = "begin; declare long cursor for select value from generate_series(1, 2000); move \
                998 from long; fetch 2 from long; commit";
    assert_eq!(told(&client, long).await, ["999", "1000"]);
    let count = "begin; declare long cursor for select value from generate_series(1, 2000); move \
                 all from long";
    assert_eq!(code(&client.simple_query(count).await.expect_err("too many")), "54000");
    client.simple_query("rollback").await.expect("ended");

    let transaction = in_time("a transaction", client.transaction()).await.expect("begun");
    let some = "declare some cursor for select value from generate_series(1, 9) where value > $1";
    let declared = transaction.query_typed(some, &[(&7_i64, Type::INT8)]).await;
    assert!(declared.expect("declared").is_empty());
    assert_eq!(transaction.query("fetch all from some;", &[]).await.expect("rows").len(), 2);
    transaction.rollback().await.expect("ended");

    let many: String =
        (0..11).map(|number| format!("declare c{number} cursor for select 1; ")).collect();
    assert_eq!(
        code(&client.simple_query(&format!("begin; {many}")).await.expect_err("too many")),
        "54000"
    );
    client.simple_query("rollback").await.expect("ended");

    // Too many rows: the client gets the first ones, then an error.
    let many = client
        .query_raw("select value from generate_series(1, 2000)", Vec::<String>::new())
        .await
        .expect("begun");
    let refused = in_time("rows", many.try_collect::<Vec<_>>()).await.expect_err("too many");
    assert_eq!(code(&refused), "54000");
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_have_a_code_a_place_and_end_a_transaction() {
    let Some(node) = node(|_| {}).await else { return };
    let client = connect(&node, "").await.expect("let in");
    for (sql, right, place) in [
        ("select 1; select pge from events", SqlState::UNDEFINED_COLUMN, Some(18)),
        ("select * from evnts", SqlState::UNDEFINED_TABLE, Some(15)),
        ("select cuont(*) from events", SqlState::UNDEFINED_FUNCTION, Some(8)),
        ("select 1 +", SqlState::SYNTAX_ERROR, None),
        ("create table a (b int)", SqlState::READ_ONLY_SQL_TRANSACTION, None),
        ("copy events to '/tmp/x'", SqlState::READ_ONLY_SQL_TRANSACTION, None),
        ("show tables", SqlState::UNDEFINED_OBJECT, None),
        ("set time zone 'Nowhere'", SqlState::INVALID_PARAMETER_VALUE, None),
    ] {
        let refused = in_time(sql, client.simple_query(sql)).await.expect_err(sql);
        let told = refused.as_db_error().unwrap_or_else(|| panic!("{sql}: {refused:?}"));
        assert_eq!(*told.code(), right, "{sql}: {told:?}");
        if let Some(place) = place {
            assert_eq!(
                told.position(),
                Some(&tokio_postgres::error::ErrorPosition::Original(place)),
                "{sql}"
            );
        }
    }
    assert!(client.simple_query("begin; select nope").await.is_err());
    assert_eq!(code(&client.simple_query("select 1").await.expect_err("aborted")), "25P02");
    assert_eq!(told(&client, "rollback; select 1").await, ["1"]);

    // A cancelled query ends at once, and the session continues.
    let (cancel, slow) = (
        client.cancel_token(),
        "select count(*) from generate_series(1, 100000000000) a where a % 7 = 3",
    );
    let (ended, ()) = tokio::join!(in_time("the end", client.simple_query(slow)), async {
        while node.get("/v1/queries").await.body["data"].as_array().is_none_or(Vec::is_empty) {}
        cancel.cancel_query(NoTls).await.expect("asked");
    });
    assert_eq!(code(&ended.expect_err("cancelled")), "57014");
    assert_eq!(
        code(
            &client
                .simple_query(&format!("set local statement_timeout = 100; {slow}"))
                .await
                .expect_err("too slow")
        ),
        "57014"
    );
    assert_eq!(told(&client, "select 1").await, ["1"], "it may take its time again");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_password_is_a_key_and_says_whose_data_it_is() {
    let Some(node) = node(|_| {}).await else { return };
    send(&node).await;
    let open = connect(&node, "").await.expect("this machine is let in");
    let admin = node.post_json("/v1/keys", &json!({"scopes": ["admin"]})).await.body["key"]
        .as_str()
        .expect("a key")
        .to_owned();
    assert_eq!(
        code(&open.simple_query("select 1").await.expect_err("there are keys now")),
        "28000"
    );
    let key = async |body: Value| {
        let made = node
            .request(reqwest::Method::POST, "/v1/keys")
            .bearer_auth(&admin)
            .json(&body)
            .send()
            .await
            .expect("answered");
        made.json::<Value>().await.expect("JSON")["key"].as_str().expect("a key").to_owned()
    };
    let made = node
        .request(reqwest::Method::POST, "/v1/tenants")
        .bearer_auth(&admin)
        .json(&json!({"name": "other"}))
        .send();
    assert!(made.await.expect("answered").status().is_success());
    let (reader, other) = (
        key(json!({"scopes": ["query"]})).await,
        key(json!({"scopes": ["sql"], "tenant": "other"})).await,
    );
    for (password, right) in [("wrong", "28P01"), (reader.as_str(), "42501")] {
        assert_eq!(
            code(&connect(&node, &format!("password={password}")).await.expect_err(password)),
            right
        );
    }
    for (password, count) in [(&admin, "3"), (&other, "0")] {
        let client = connect(&node, &format!("password={password}")).await.expect("let in");
        assert_eq!(told(&client, "select count(*) from events").await, [count]);
    }

    let leaving = key(json!({"scopes": ["sql"]})).await;
    let client = connect(&node, &format!("password={leaving}")).await.expect("let in");
    told(&client, "declare c cursor with hold for select event from events").await;
    let revoke = node.request(reqwest::Method::DELETE, &format!("/v1/keys/{}", &leaving[5..13]));
    assert!(revoke.bearer_auth(&admin).send().await.expect("answered").status().is_success());
    assert!(client.simple_query("select 1").await.is_err());
    assert_eq!(code(&client.simple_query("fetch all from c").await.expect_err("revoked")), "28000");
}

/// Sends messages, each a type and its content, and returns all that comes until the node is ready.
async fn exchange(stream: &mut TcpStream, messages: &[(&str, &[u8])]) -> String {
    for (kind, content) in messages {
        let length = (content.len() as u32 + 4).to_be_bytes();
        stream.write_all(&[kind.as_bytes(), &length, content].concat()).await.expect("sent");
    }
    let mut answer = Vec::new();
    while !answer.ends_with(b"Z\0\0\0\x05I") {
        assert!(in_time("an answer", stream.read_buf(&mut answer)).await.expect("read") > 0);
    }
    String::from_utf8_lossy(&answer).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn filters_by_the_wall_clock_follow_the_session_and_warn_of_expired_events() {
    let Some(node) = node(|_| {}).await else { return };
    send(&node).await;
    let client = connect(&node, "").await.expect("let in");
    told(&client, "set time zone 'Asia/Kathmandu'").await;
    // That day began between the two purchases.
    let count = "select count(*) from events where time::timestamp >= '2026-01-02'";
    assert_eq!(told(&client, count).await, ["2"]);
    assert_eq!(
        told(&client, "select count(*) from events where time < date '2026-01-02'").await,
        ["1"]
    );

    let address = node.node().postgres_address().expect("a port");
    let mut stream = TcpStream::connect(address).await.expect("connected");
    exchange(&mut stream, &[("", b"\0\x03\0\0user\0a\0TimeZone\0Asia/Kathmandu\0\0")]).await;
    let mut warns = async |sql: &str| {
        exchange(&mut stream, &[("Q", format!("{sql}\0").as_bytes())]).await.contains("WARNING")
    };
    assert!(!warns(count).await);
    node.set(json!({"retention.raw": "0s"})).await;
    in_time("expired events", async {
        while !warns("select count(*) from events where time >= '2026-01-02'").await {
            pause().await;
        }
    })
    .await;
    assert!(warns(count).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_driver_that_remembers_columns_is_told_to_prepare_again_when_they_change() {
    let Some(node) = node(|_| {}).await else { return };
    send(&node).await;
    let client = connect(&node, "").await.expect("let in");
    let all = in_time("a plan", client.prepare("select * from events")).await.expect("prepared");
    // JDBC has only the first portal of a statement described.
    let address = node.node().postgres_address().expect("a port");
    let mut stream = TcpStream::connect(address).await.expect("connected");
    exchange(&mut stream, &[("", b"\0\x03\0\0user\0a\0\0")]).await;
    let [parse, bind, describe, execute, sync]: [(&str, &[u8]); 5] = [
        ("P", b"all\0select * from events\0\0\0"),
        ("B", b"\0all\0\0\0\0\0\0\0"),
        ("D", b"P\0"),
        ("E", b"\0\0\0\0\0"),
        ("S", b""),
    ];
    exchange(&mut stream, &[parse, bind, describe, execute, sync]).await;
    assert!(exchange(&mut stream, &[bind, execute, sync]).await.contains("SELECT 3"));

    let plan = json!({"name": "plans", "event": ["buy"], "dimensions": ["plan"]});
    assert!(node.post_json("/v1/definitions", &plan).await.is_ok());
    let event = json!({"event": "buy", "properties": {"plan": "pro"}});
    assert!(node.post_json("/v1/events", &event).await.is_ok());
    in_time("the new column", async {
        while client.simple_query("select plan from events").await.is_err() {
            pause().await;
        }
    })
    .await;
    let answer = exchange(&mut stream, &[bind, execute, sync]).await;
    assert!(answer.contains("RevalidateCachedQuery"), "{answer:?}");
    let error = in_time("an error", client.query(&all, &[])).await.expect_err("other columns");
    assert_eq!(error.as_db_error().and_then(|it| it.routine()), Some("RevalidateCachedQuery"));
    // A client that asks for the columns each time, as libpq does, needs no error.
    assert!(exchange(&mut stream, &[bind, describe, execute, sync]).await.contains("SELECT 4"));
}

#[tokio::test(flavor = "multi_thread")]
async fn whatever_else_is_sent_ends_that_connection_alone() {
    let Some(node) = node(|config| {
        config.http.header_timeout = tallymesh_node::config::units::Period::seconds(2)
    })
    .await
    else {
        return;
    };
    let address = node.node().postgres_address().expect("a port");
    let answer = async |sent: &[u8]| {
        let mut stream = TcpStream::connect(address).await.expect("connected");
        stream.write_all(sent).await.expect("sent");
        let mut answer = Vec::new();
        // The connection may be reset.
        let _ = in_time("the end", stream.read_to_end(&mut answer)).await;
        String::from_utf8_lossy(&answer).into_owned()
    };
    assert!(
        answer(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
            .await
            .contains("this port speaks PostgreSQL's protocol")
    );
    for odd in [
        &b"\0\0\0\x08"[..],
        b"\0\0\0\x07\0\x03\0\0",
        b"\x7f\xff\xff\xff\0\x03\0\0",
        b"\0\0\0\x09\0\x02\0\0\0",
        &[0xff; 64],
    ] {
        answer(odd).await;
    }
    let greeting = b"\0\0\0\x10\0\x03\0\0user\0a\0\0";
    for (odd, says) in [
        (&b"Q\x7f\xff\xff\xff"[..], "08P01"),
        (b"?\0\0\0\x04", "08P01"),
        (b"B\0\0\0\x08\0\0\xff\xff", "08P01"),
        (b"X\0\0\0\x04", "ReadyForQuery"),
    ] {
        let said = answer(&[&greeting[..], odd].concat()).await;
        assert!(says == "ReadyForQuery" || said.contains(says), "{odd:?}: {said}");
    }
    // An oversized message is read to its end, so that the client gets the error.
    let long = [&greeting[..], b"Q\0\x40\0\0", &b"a".repeat(4 << 20)].concat();
    assert!(answer(&long).await.contains("split long lists"));
    // Clients with a later protocol version are told the supported one.
    let later = answer(b"\0\0\0\x10\0\x03\x27\x0fuser\0a\0\0X\0\0\0\x04").await;
    assert!(later.starts_with("v\0\0\0\x0c\0\x03\0\0\0\0\0\0"), "{later:?}");
    let client = connect(&node, "").await.expect("let in");
    assert_eq!(told(&client, "select 1").await, ["1"]);
}
