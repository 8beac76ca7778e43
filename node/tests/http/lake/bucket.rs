//! Nodes whose history is in a bucket that the test serves, and so can disturb.

mod access;
mod archived;
mod backups;
mod postponed;
mod years;

use std::path::{Path, PathBuf};

use axum::http::{Method, StatusCode, Uri};
use axum::response::IntoResponse;
use serde_json::Value;

use super::{AUDITED, files};
use crate::http::harness::{TestNode, answer, client, in_time, pause};
use crate::http::process::{Running, program};

/// Lists all files of a directory, as S3 lists a bucket.
fn listing(dir: &Path) -> String {
    let objects = files(dir).into_iter().map(|path| {
        format!(
            "<Contents><Key>{}</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z\
             </LastModified></Contents>",
            path.strip_prefix(dir).expect("is in it").display()
        )
    });
    format!("<ListBucketResult>{}</ListBucketResult>", objects.collect::<Vec<_>>().concat())
}

/// Runs an audit, and waits for the result.
async fn audit(running: &Running) -> Value {
    audit_of(running, AUDITED).await
}

async fn audit_of(running: &Running, range: &str) -> Value {
    let (client, url) = (client(), format!("{}/v1/audit", running.url));
    let begun = answer(client.post(format!("{url}?{range}"))).await;
    assert!(begun.is_ok(), "{begun:?}");
    in_time("an audit", async {
        loop {
            let audit = answer(client.get(&url)).await.body;
            if audit["running"].is_null() {
                return audit;
            }
            pause().await;
        }
    })
    .await
}

/// Serves a directory as a bucket that can only be read. Returns its URL. `on_download` gets the key
/// of each object that is read, and may delay it or refuse it with an error code.
async fn read_only<F: Future<Output = Option<&'static str>> + Send>(
    dir: PathBuf,
    on_download: impl FnOnce(String) -> F + Clone + Send + Sync + 'static,
) -> String {
    refusing_writes(dir, "AccessDenied", on_download).await
}

/// Like [`read_only`], but refuses writes with this error code.
async fn refusing_writes<F: Future<Output = Option<&'static str>> + Send>(
    dir: PathBuf,
    code: &'static str,
    on_download: impl FnOnce(String) -> F + Clone + Send + Sync + 'static,
) -> String {
    let respond = move |method: Method, uri: Uri| async move {
        let key = uri.path().trim_start_matches("/bucket/").replace("%3D", "=");
        let refusal = |code: &str| {
            (StatusCode::FORBIDDEN, format!("<Error><Code>{code}</Code></Error>")).into_response()
        };
        let headers = [("etag", "\"1\""), ("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT")];
        match std::fs::read(dir.join(&key)) {
            _ if method != Method::GET => refusal(code),
            _ if uri.path() == "/bucket" => listing(&dir).into_response(),
            Ok(content) => {
                on_download(key).await.map_or_else(|| (headers, content).into_response(), refusal)
            }
            Err(_) => StatusCode::NOT_FOUND.into_response(),
        }
    };
    listen(axum::Router::new().fallback(respond)).await
}

/// Serves a bucket, and returns its URL.
async fn listen(bucket: axum::Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move { axum::serve(listener, bucket).await });
    format!("s3://bucket?endpoint=http://{address}&region=none")
}

/// Continues a stopped node with a bucket. Credentials come from the environment, so it has to be
/// a process of its own.
fn serve(node: &TestNode, url: &str, settings: &[&str]) -> Running {
    let mut command = program();
    command.envs([("AWS_ACCESS_KEY_ID", "key"), ("AWS_SECRET_ACCESS_KEY", "secret")]);
    command.args(["serve", "--http", "127.0.0.1:0", "--data-dir", &node.config.node.data_dir]);
    command.args(["--set", &format!("lake.url={url}")]);
    let usual = [
        "cluster.shards=1",
        "dedup.memory=16MiB",
        "disk.readonly_below=1MiB",
        "retention.minute=forever",
        "retention.hour=forever",
        "retention.day=forever",
    ];
    for setting in usual.iter().chain(settings) {
        command.args(["--set", setting]);
    }
    Running::start(command)
}
