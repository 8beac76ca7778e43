use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::body::Bytes;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::routing::any;
use tallymesh_protocol::error::{ErrorCode, Problem};

use super::*;
use crate::client::ServerArgs;

type Answer = (StatusCode, [(&'static str, &'static str); 1], String);

/// Starts a server that returns these responses, one per request, and then repeats the last one.
async fn node(answers: Vec<Answer>) -> (Sender, Arc<AtomicUsize>) {
    let requests = Arc::new(AtomicUsize::new(0));
    let seen = requests.clone();
    let handler = move |method: Method, headers: HeaderMap, body: Bytes| {
        let n = seen.fetch_add(1, Ordering::SeqCst);
        let answer = answers[n.min(answers.len() - 1)].clone();
        async move {
            let is_zstd = headers.get("content-encoding").is_some_and(|e| e == "zstd");
            let text = if is_zstd {
                zstd::bulk::decompress(&body, 1 << 20).expect("zstd")
            } else {
                body.to_vec()
            };
            assert!(method == Method::GET || text.starts_with(b"{\"event\""), "the body is NDJSON");
            answer.into_response()
        }
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    tokio::spawn(async move {
        axum::serve(listener, Router::new().route("/v1/events", any(handler))).await
    });
    (
        Sender::new(
            Client::new(&ServerArgs::at(url)).expect("a valid address"),
            Duration::from_secs(20),
        ),
        requests,
    )
}

fn busy(code: ErrorCode) -> Answer {
    let problem = Problem::new(code, "later").retry_after_ms(1);
    (
        StatusCode::from_u16(code.status()).expect("a status"),
        [("retry-after", "1")],
        serde_json::to_string(&problem).expect("JSON"),
    )
}

fn counted(status: StatusCode, count: u64, rejected: &str) -> Answer {
    let body = format!(
        "{{\"status\":\"accepted\",\"count\":{count},\"duplicates\":1,\"generated_ids\":0,\"\
         rejected\":[{rejected}],\"token\":\"\"}}"
    );
    (status, [("x-request-id", "1")], body)
}

fn batch() -> Batch {
    Batch::new(b"{\"event\":\"a\"}\n".repeat(3), 3)
}

#[tokio::test]
async fn a_busy_node_is_asked_again_until_it_counts() {
    let ok = counted(StatusCode::OK, 2, "");
    let (sender, requests) =
        node(vec![busy(ErrorCode::Overloaded), busy(ErrorCode::PartlyDurable), ok]).await;
    let totals = sender.send(&batch()).await.expect("counted in the end");
    assert_eq!((totals.sent, totals.accepted, totals.duplicates, totals.retries), (3, 2, 1, 2));
    assert_eq!(requests.load(Ordering::SeqCst), 3);
}

#[tokio::test]
async fn a_refused_batch_is_not_sent_again() {
    let (sender, requests) = node(vec![busy(ErrorCode::UnsupportedMediaType)]).await;
    assert!(matches!(
        sender.send(&batch()).await,
        Err(CliError::Refused(p)) if p.code == ErrorCode::UnsupportedMediaType
    ));
    assert_eq!(requests.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn retries_end_when_their_time_is_up() {
    let (sender, requests) = node(vec![busy(ErrorCode::Overloaded)]).await;
    let sender = Sender { retry_for: Duration::from_millis(350), ..sender };
    assert!(matches!(
        sender.send(&batch()).await,
        Err(CliError::Refused(p)) if p.code == ErrorCode::Overloaded
    ));
    assert!((2..=4).contains(&requests.load(Ordering::SeqCst)));
}

#[tokio::test]
async fn rejected_events_are_told_with_their_reason_also_when_none_was_good() {
    let reason =
        r#"{"index":1,"code":"wrong_type","field":"value","detail":"a number was expected"}"#;
    let (sender, _) = node(vec![counted(StatusCode::UNPROCESSABLE_ENTITY, 0, reason)]).await;
    let totals = sender.send(&batch()).await.expect("an answer");
    assert_eq!(totals.rejected, 1);
    assert_eq!(totals.reasons, ["event 1 of its batch: wrong_type `value`: a number was expected"]);
}

#[tokio::test]
async fn large_bodies_travel_compressed() {
    let (sender, _) = node(vec![counted(StatusCode::OK, 9_999, "")]).await;
    let large = Batch::new(b"{\"event\":\"a\"}\n".repeat(10_000), 10_000);
    assert!(large.is_zstd && large.body.len() < 10_000);
    assert_eq!(sender.send(&large).await.expect("counted").accepted, 9_999);
}

#[tokio::test]
async fn what_one_node_does_not_take_another_is_given_at_once() {
    let (there, requests) = node(vec![counted(StatusCode::OK, 3, "")]).await;
    // No server listens there.
    let away = Client::new(&ServerArgs::at("127.0.0.1:1")).expect("a valid address");
    let sender =
        Sender::for_nodes([away, there.clients[0].clone()].into(), Duration::from_secs(20));
    for sent in 1..=3 {
        let totals = sender.send(&batch()).await.expect("taken");
        assert_eq!(totals.retries, u64::from(sent == 1), "afterwards it is left alone for a while");
        assert_eq!(requests.load(Ordering::SeqCst), sent);
    }
}

#[tokio::test]
async fn a_batch_that_a_proxy_finds_too_large_is_sent_in_parts() {
    let refusal = || (StatusCode::PAYLOAD_TOO_LARGE, [("server", "nginx")], "<html>".to_owned());
    let reason = r#"{"index":1,"code":"wrong_type","detail":"odd"}"#;
    let answers =
        vec![refusal(), counted(StatusCode::OK, 0, ""), counted(StatusCode::OK, 0, reason)];
    let (sender, requests) = node(answers).await;
    let totals = sender.send(&batch().of_lines(vec![4, 6, 9])).await.expect("taken");
    assert_eq!((totals.sent, requests.load(Ordering::SeqCst)), (3, 3));
    assert_eq!(totals.reasons, ["line 9: wrong_type: odd"]);

    let (sender, requests) = node(vec![refusal()]).await;
    assert!(sender.send(&batch()).await.is_err_and(|error| error.to_string().contains("413")));
    assert_eq!(requests.load(Ordering::SeqCst), 2, "a single event cannot be split");
    let huge = Batch::new(format!("{{\"event\"{}", " ".repeat(300_000)).into(), 1);
    let totals = sender.send(&huge).await.expect("only it is left out");
    assert_eq!((totals.sent, totals.rejected), (1, 1));
}

#[test]
fn halves_have_all_lines_in_order_and_keys_of_their_own() {
    let lines = String::from_iter((0..2_001).map(|number| format!("{{\"n\":{number:04}}}\n")));
    let whole = Batch::new(lines.clone().into(), 2_001).with_idempotency_key("key".to_owned());
    let [first, second] = whole.halves().expect("several events");
    assert!(whole.is_zstd && first.text() + &second.text() == lines);
    assert_eq!((first.events, second.events), (1_000, 1_001));
    assert!(first.idempotency_key.is_some() && first.idempotency_key != second.idempotency_key);
}

#[tokio::test]
async fn a_proxy_that_stands_in_for_the_node_is_asked_again() {
    let of_proxy = |code| {
        (StatusCode::from_u16(code).expect("a status"), [("server", "proxy")], "<html>".to_owned())
    };
    let answers = vec![of_proxy(521), of_proxy(500), counted(StatusCode::OK, 2, "")];
    let (sender, _) = node(answers.clone()).await;
    assert_eq!(sender.send(&batch()).await.expect("counted in the end").retries, 2);
    let (sender, _) = node(answers).await;
    let state: serde_json::Value =
        sender.clients[0].poll("/v1/events", "work").await.expect("told");
    assert_eq!(state["count"], 2);
}

#[tokio::test]
async fn a_label_that_is_not_valid_is_not_taken_for_a_node_that_is_down() {
    for (label, sent) in [("märz", 1), ("a\nb", 0)] {
        let (sender, requests) = node(vec![busy(ErrorCode::BadRequest)]).await;
        let sender = sender.labelled(Some(label.to_owned()));
        let error = sender.send(&batch()).await.expect_err("is refused").to_string();
        assert!(!error.contains("no node answers"), "{error}");
        assert_eq!(requests.load(Ordering::SeqCst), sent, "{label}");
    }
}
