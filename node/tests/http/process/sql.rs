//! `tallymesh sql` with a fake node that knows the answers to a few statements.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::*;
use crate::http::terminal::Session;

/// A statement that is never answered.
const SLOW: &str = "select slow";

struct Node {
    url: String,
    /// Received queries and cancellations.
    heard: Receiver<Value>,
    _runtime: Runtime,
}

struct Waiting(Arc<Sender<Value>>);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.send(json!("dropped")).expect("the test listens");
    }
}

impl Node {
    fn start() -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime");
        let (tell, heard) = channel();
        let routes = Router::new()
            .route("/v1/sql", post(answer))
            .route("/v1/sql/schema", get(schema))
            .with_state(Arc::new(tell));
        let listener =
            runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        runtime.spawn(async move { axum::serve(listener, routes).await });
        Self { url, heard, _runtime: runtime }
    }

    fn hears(&self) -> Value {
        self.heard.recv_timeout(std::time::Duration::from_secs(60)).expect("asked")
    }
}

async fn schema() -> Json<Value> {
    let columns = json!([{"name": "event", "type": "text", "about": "What happened"}]);
    Json(json!({
        "tables": [{"name": "events", "about": "Each event", "columns": columns}],
        "functions": []
    }))
}

async fn answer(State(tell): State<Arc<Sender<Value>>>, Json(asked): Json<Value>) -> Response {
    tell.send(asked.clone()).expect("the test listens");
    let text = asked["query"].as_str().expect("a text");
    if text == SLOW {
        let _waiting = Waiting(tell);
        std::future::pending::<()>().await;
    }
    if let Some(at) = text.find("evnts") {
        let (before, line) = (&text[..at], text[..at].matches('\n').count() + 1);
        let position =
            json!({"line": line, "column": at - before.rfind('\n').map_or(0, |end| end + 1) + 1});
        let problem = json!({"type": "/docs#bad_parameter", "title": "a parameter is not valid", "status": 422, "code": "bad_parameter",
            "detail": "there is no table `evnts`", "did_you_mean": "events", "position": position});
        return (
            StatusCode::UNPROCESSABLE_ENTITY,
            [(CONTENT_TYPE, "application/problem+json")],
            problem.to_string(),
        )
            .into_response();
    }
    let second = if text.contains("twice") { "event" } else { "events" };
    let columns = json!([{"name": "event", "type": "text"}, {"name": second, "type": "integer"}]);
    let is_truncated = text.contains("everything");
    let rows = json!([["page_view", 2_026], [null, 3]]);
    Json(json!({
        "columns": columns,
        "rows": rows,
        "row_count": 2,
        "is_truncated": is_truncated,
        "took_ms": 4,
        "receipt": {}
    }))
    .into_response()
}

/// Runs the command. Returns exit code, output and error output.
fn sql(node: &Node, arguments: &[&str], typed: &str) -> (i32, String, String) {
    let mut command = program();
    command.args(["sql", "--url", &node.url]).args(arguments).stdin(Stdio::piped());
    let mut child = command.spawn().expect("starts");
    // The command may exit without reading its input.
    let _ = child.stdin.take().expect("piped").write_all(typed.as_bytes());
    let Output { status, stdout, stderr } = child.wait_with_output().expect("ends");
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    (status.code().expect("no signal"), text(stdout), text(stderr))
}

#[test]
fn one_question_is_answered_in_the_form_that_was_asked_for() {
    let node = Node::start();
    let (code, csv, said) =
        sql(&node, &["select 1;", "-o", "csv", "--param", "days=7", "--param", "country=DE"], "");
    assert_eq!(
        (code, csv.as_str(), said.as_str()),
        (0, "event,events\r\npage_view,2026\r\n,3\r\n", "")
    );
    assert_eq!(
        node.hears(),
        json!({"query": "select 1", "parameters": {"days": 7, "country": "DE"}})
    );
    let (_, objects, _) = sql(&node, &["-o", "json"], "-- a file\nselect 1;\n");
    let objects: Value = serde_json::from_str(&objects).expect("JSON");
    assert_eq!(
        objects,
        json!([{"event": "page_view", "events": 2_026}, {"event": null, "events": 3}])
    );
    let (code, table, said) = sql(&node, &["select 1"], "");
    assert!(
        code == 0 && table.contains("page_view") && said == "2 rows in 4 ms\n",
        "{table}{said}"
    );
    assert_eq!(
        sql(&node, &["-o", "csv", "select everything"], "").0,
        1,
        "a part is not taken for the whole"
    );
    assert_eq!(sql(&node, &["-o", "csv", "--max-rows", "2", "select everything"], "").0, 0);
    assert_eq!(sql(&node, &[], "-- nothing\n").0, 2);
}

#[test]
fn fewer_rows_than_asked_for_are_an_error() {
    let node = Node::start();
    for format in ["csv", "json", "table"] {
        let (code, _, said) =
            sql(&node, &["-o", format, "--max-rows", "3", "select everything"], "");
        assert!(code == 1 && said.contains("`sql.rows_max`"), "{format}: {code} {said}");
        assert!(!said.contains("--max-rows"), "{format}: {said}");
    }
    let (code, _, said) = sql(&node, &["--max-rows", "2", "select everything"], "");
    assert!(code == 0 && said.contains("raise --max-rows"), "{code} {said}");
}

#[test]
fn json_refuses_columns_that_share_a_name() {
    let node = Node::start();
    let (code, printed, said) = sql(&node, &["-o", "json", "select twice"], "");
    assert!(code == 2 && printed.is_empty() && said.contains("`as`"), "{code} {printed} {said}");
    let (code, csv, _) = sql(&node, &["-o", "csv", "select twice"], "");
    assert!(code == 0 && csv.starts_with("event,event\r\n"), "{code} {csv}");
}

#[test]
fn an_error_shows_the_place_in_the_file() {
    let node = Node::start();
    let (code, _, said) = sql(&node, &[], "select 1;\n\nselect *\nfrom evnts;\nselect 2;");
    assert_eq!(code, 2, "{said}");
    assert!(
        said.contains(
            "there is no table `evnts`\n  4 | from evnts\n    |      ^\nDid you mean `events`?"
        ),
        "{said}"
    );
    assert_eq!(
        (node.hears()["query"].take(), node.hears()["query"].take()),
        (json!("select 1"), json!("select *\nfrom evnts"))
    );
    assert!(node.heard.try_recv().is_err(), "nothing is asked after an error");
}

#[test]
fn the_prompt_takes_lines_until_the_semicolon_and_outlives_what_is_cancelled() {
    let (node, home) = (Node::start(), tempfile::tempdir().expect("temporary directory"));
    let mut session = Session::start(|command| {
        command.args(["sql", "--url", &node.url]).env("HOME", home.path());
    });
    // Type only at a prompt. Between prompts the terminal itself handles the keys, and its Ctrl-C
    // discards all that was typed.
    session.until("\\? for help");
    session.until("sql> ");
    session.press(b"select event\r");
    session.press(b"from ev\t;\r");
    session.until("2 rows in 4 ms");
    assert_eq!(node.hears()["query"], "select event\nfrom events");
    session.until("sql> ");
    session.press(b"select slow;\r");
    assert_eq!(node.hears()["query"], SLOW);
    session.press(b"\x03");
    session.until("cancelled");
    assert_eq!(node.hears(), "dropped");
    session.until("sql> ");
    session.press(b"select half");
    session.until("half");
    session.press(b"\x03");
    session.until("sql> ");
    session.press(b"\\d events\r");
    session.until("What happened");
    session.until("sql> ");
    session.press(b"\\q\r");
    assert_eq!(session.exit_code(), Some(0));
    let history = std::fs::read_to_string(home.path().join(".local/state/tallymesh/sql_history"))
        .expect("kept");
    assert!(history.contains("select slow;") && !history.contains("half"), "{history}");
}
