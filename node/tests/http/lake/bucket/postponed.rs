//! A file that cannot be moved to its storage class is postponed, and other files do not wait.
//! One that has been moved stays in its class.

use std::path::PathBuf;

use axum::body::Bytes;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::IntoResponse;
use tallymesh_protocol::time::DAY_MS;
use tallymesh_storage::clock::Clock;
use tokio::sync::mpsc;

use super::{audit, listen, listing, serve};
use crate::http::harness::{ForwardClock, answer, client, in_time, pause};
use crate::http::lake::NEW_YEAR_MS;
use crate::http::lake::small_files::{add_file, early_in_a_day};
use crate::http::process::Running;

/// The files of a node that started [`early_in_a_day`] are old enough for this.
const CLASSES: &str = r#"lake.storage_class={ 1d = "GLACIER_IR" }"#;
/// The folders of the two files in each test.
const DECEMBER: &str = "month=2025-12";
const JANUARY: &str = "month=2026-01";
/// While its directory has this file, a [`bucket`] does not exist.
pub(super) const DELETED: &str = "deleted";
/// While it has this one, the file for December and the pieces of backups are archived.
pub(super) const ARCHIVED: &str = "archived";

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Fault {
    None,
    DecemberIsArchived,
    DecemberIsNew,
    RefusesClasses,
}

/// The folder of a file that a node tried to upload, and whether it asked for a storage class.
type Upload = (&'static str, bool);

/// Serves a directory as a bucket. Returns its URL, and the uploads of files as they come.
pub(super) async fn bucket(dir: PathBuf, fault: Fault) -> (String, mpsc::Receiver<Upload>) {
    let (uploaded, uploads) = mpsc::channel(16);
    let respond = move |method: Method, uri: Uri, asked: HeaderMap, body: Bytes| {
        let key = uri.path().trim_start_matches("/bucket/").replace("%3D", "=");
        let (path, has_class) = (dir.join(&key), asked.contains_key("x-amz-storage-class"));
        let month = [DECEMBER, JANUARY].into_iter().find(|month| key.contains(month));
        if let Some(month) = month.filter(|_| method == Method::PUT) {
            // The test may be over.
            let _ = uploaded.try_send((month, has_class));
        }
        let refusal = |status: StatusCode, code: &str| {
            (status, format!("<Error><Code>{code}</Code></Error>")).into_response()
        };
        let is_new = month == Some(DECEMBER) && fault == Fault::DecemberIsNew;
        let written =
            if is_new { "Fri, 01 Jan 2100 00:00:00 GMT" } else { "Thu, 01 Jan 2026 00:00:00 GMT" };
        let headers = [("etag", "\"1\""), ("last-modified", written)];
        std::future::ready(if dir.join(DELETED).exists() {
            refusal(StatusCode::NOT_FOUND, "NoSuchBucket")
        } else if has_class && fault == Fault::RefusesClasses {
            refusal(StatusCode::BAD_REQUEST, "InvalidStorageClass")
        } else if method == Method::PUT {
            std::fs::create_dir_all(path.parent().expect("a folder")).expect("creates");
            std::fs::write(&path, body).expect("writes");
            (headers, "").into_response()
        } else if method == Method::GET
            && (month == Some(DECEMBER) || key.starts_with("objects/"))
            && (fault == Fault::DecemberIsArchived || dir.join(ARCHIVED).exists())
        {
            refusal(StatusCode::FORBIDDEN, "InvalidObjectState")
        } else if uri.path() == "/bucket" && fault == Fault::None {
            listing(&dir).into_response()
        } else if let Ok(content) = std::fs::read(&path) {
            (headers, content).into_response()
        } else {
            StatusCode::NOT_FOUND.into_response()
        })
    };
    (listen(axum::Router::new().fallback(respond)).await, uploads)
}

async fn expect_uploads(uploads: &mut mpsc::Receiver<Upload>, expected: &[Upload]) {
    for expected in expected {
        assert_eq!(in_time("an upload", uploads.recv()).await, Some(*expected));
    }
}

/// Waits until the shard has recorded this many uploads since the node started.
async fn until_stored(running: &Running, uploads: usize) {
    let (client, url) = (client(), format!("{}/metrics", running.url));
    let stored = |line: &str| {
        line.strip_prefix("tallymesh_history_files_stored_total ")?.parse::<usize>().ok()
    };
    in_time("recorded uploads", async {
        loop {
            let metrics = client.get(&url).send().await.expect("an answer");
            if metrics.text().await.expect("text").lines().find_map(stored) >= Some(uploads) {
                return;
            }
            pause().await;
        }
    })
    .await;
}

/// The warnings of a node, which has to be healthy and to consider its store usable.
async fn warnings(running: &Running) -> String {
    let health = answer(client().get(format!("{}/health", running.url))).await.body;
    let told = health["warnings"].to_string();
    assert!(health["status"] == "ok" && !told.contains("cannot be written"), "{health}");
    told
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_that_cannot_be_read_keeps_no_other_file_waiting() {
    // December goes to a directory, so that it is not in the node's cache. January stays here.
    let lake = tempfile::tempdir().expect("a directory");
    let (mut node, _) = early_in_a_day().await;
    node.config.lake.url = lake.path().display().to_string();
    add_file(&mut node, 1, NEW_YEAR_MS - 1).await;
    node.config.lake.url.clear();
    add_file(&mut node, 2, NEW_YEAR_MS).await;
    node.stop().await;

    let (url, mut uploads) = bucket(lake.path().to_owned(), Fault::DecemberIsArchived).await;
    let running = serve(&node, &url, &[CLASSES]);
    expect_uploads(&mut uploads, &[(JANUARY, false), (JANUARY, true)]).await;
    let told = warnings(&running).await;
    assert!(told.contains("1 history files cannot") && told.contains("restore-object"), "{told}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_storage_class_is_postponed_and_shown_in_health() {
    let lake = tempfile::tempdir().expect("a directory");
    let (mut node, _) = early_in_a_day().await;
    add_file(&mut node, 1, NEW_YEAR_MS - 1).await;
    add_file(&mut node, 2, NEW_YEAR_MS).await;
    node.stop().await;

    let (url, mut uploads) = bucket(lake.path().to_owned(), Fault::RefusesClasses).await;
    let running = serve(&node, &url, &[CLASSES]);
    // Both reach the bucket first, and December is not tried again before January's turn.
    let expected = [(DECEMBER, false), (JANUARY, false), (DECEMBER, true), (JANUARY, true)];
    expect_uploads(&mut uploads, &expected).await;
    let told = warnings(&running).await;
    assert!(told.contains("cannot be moved to GLACIER_IR (lake.storage_class)"), "{told}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_the_setting_leaves_files_in_their_storage_class() {
    let lake = tempfile::tempdir().expect("a directory");
    let (url, mut uploads) = bucket(lake.path().to_owned(), Fault::None).await;
    let (mut node, clock) = early_in_a_day().await;
    add_file(&mut node, 1, NEW_YEAR_MS).await;
    node.stop().await;
    let running = serve(&node, &url, &[CLASSES]);
    expect_uploads(&mut uploads, &[(JANUARY, false), (JANUARY, true)]).await;
    until_stored(&running, 2).await;
    drop(running);

    // A new file shows when uploads have begun. January's turn comes right after it.
    clock.advance(ForwardClock::new().wall_ms() - clock.wall_ms());
    node.restart_with(|_| {}).await;
    add_file(&mut node, 2, NEW_YEAR_MS - 20 * DAY_MS).await;
    node.stop().await;
    let running = serve(&node, &url, &[]);
    expect_uploads(&mut uploads, &[(DECEMBER, false)]).await;
    until_stored(&running, 1).await;
    audit(&running).await;
    drop(running);

    // Had January lost its class, it would get it again before December, which arrived later.
    let _running = serve(&node, &url, &[r#"lake.storage_class={ 0s = "GLACIER_IR" }"#]);
    expect_uploads(&mut uploads, &[(DECEMBER, true)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_has_not_settled_is_passed_over() {
    let lake = tempfile::tempdir().expect("a directory");
    let (mut node, _) = early_in_a_day().await;
    add_file(&mut node, 1, NEW_YEAR_MS - 1).await;
    add_file(&mut node, 2, NEW_YEAR_MS).await;
    node.stop().await;

    let (url, mut uploads) = bucket(lake.path().to_owned(), Fault::DecemberIsNew).await;
    let _running = serve(&node, &url, &[CLASSES]);
    expect_uploads(&mut uploads, &[(DECEMBER, false), (JANUARY, false), (JANUARY, true)]).await;
}
