//! A node says what it may not do in its bucket, before it has anything to upload.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::{Method, StatusCode, Uri};
use axum::response::IntoResponse;

use super::{listen, serve};
use crate::http::harness::{TestNode, answer, client, in_time, pause};
use crate::http::lake::roomy;
use crate::http::process::Running;

/// Serves an empty bucket that denies one kind of request until it `is_mended`.
async fn denying(denied: &'static str, is_mended: Arc<AtomicBool>) -> String {
    let respond = move |method: Method, uri: Uri| async move {
        match if uri.path() == "/bucket" { "LIST" } else { method.as_str() } {
            kind if kind == denied && !is_mended.load(Ordering::Relaxed) => {
                (StatusCode::FORBIDDEN, DENIAL).into_response()
            }
            "LIST" => "<ListBucketResult/>".into_response(),
            "PUT" | "DELETE" => ([("etag", "1")], "").into_response(),
            _ => StatusCode::NOT_FOUND.into_response(),
        }
    };
    listen(axum::Router::new().fallback(respond)).await
}

const DENIAL: &str = "<Error><Code>AccessDenied</Code><Message>arn:aws:iam::1:role/a lacks \
                      kms:Decrypt</Message></Error>";

async fn until_warnings(running: &Running, holds: impl Fn(&str) -> bool) {
    let (client, url) = (client(), format!("{}/health", running.url));
    let told = async || answer(client.get(&url)).await.body["warnings"].to_string();
    in_time("the warnings", async {
        while !holds(&told().await) {
            pause().await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_permission_is_reported_from_the_start_and_until_it_is_granted() {
    let mut node = TestNode::start_with(roomy).await;
    node.stop().await;
    for (denied, expected) in [
        ("GET", "cannot be written"),
        ("PUT", "cannot be written"),
        ("LIST", "listing fails"),
        ("DELETE", "deleting fails"),
    ] {
        let is_mended = Arc::new(AtomicBool::new(false));
        let running = serve(&node, &denying(denied, is_mended.clone()).await, &[]);
        until_warnings(&running, |told| {
            told.contains(expected) && told.contains("(AccessDenied): ... lacks kms:Decrypt")
        })
        .await;
        // The others are retried less often.
        if denied == "GET" {
            is_mended.store(true, Ordering::Relaxed);
            until_warnings(&running, |told| !told.contains("s3://")).await;
        }
    }
}
