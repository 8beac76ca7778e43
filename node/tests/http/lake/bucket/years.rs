//! Whoever reads years of events from a bucket fetches several files at once, each once, and few
//! that are not needed.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use tallymesh_node::config::units::ByteSize;
use tempfile::TempDir;
use tokio::sync::watch;

use super::{audit_of, read_only, serve};
use crate::http::harness::{TestNode, answer, client, in_time};
use crate::http::lake::{files, roomy, until_files};
use crate::http::process::Running;
use crate::http::read::sql;

const MONTHS: usize = 84;
const RANGE: &str = "from=2019-01-01&to=2026-01-01";
/// The bucket sends no file of this year until [`AT_ONCE`] of them have been requested.
const HELD_BACK: &str = "month=2022";
const AT_ONCE: usize = 8;

/// A stopped node with a file of raw events for each month. None of them is on its own disk.
struct Years {
    node: TestNode,
    lake: TempDir,
}

/// The running node, which caches nothing by default, and the keys that it has requested.
struct Reader {
    running: Running,
    requested: watch::Receiver<Vec<String>>,
}

fn time(month: usize, day: usize) -> String {
    format!("{}-{:02}-{day:02}T12:34:56.789Z", 2019 + month / 12, 1 + month % 12)
}

impl Years {
    async fn new() -> Self {
        let lake = tempfile::tempdir().expect("a directory");
        let mut node = TestNode::start_with(|config| {
            roomy(config);
            config.lake.url = lake.path().display().to_string();
        })
        .await;
        let event = |month: usize, day: usize| {
            let user = format!("u{month}");
            json!({"event": "buy", "timestamp": time(month, day), "user_id": user, "value": month})
        };
        let events = (0..MONTHS).flat_map(|month| [event(month, 3), event(month, 20)]);
        assert!(node.post_json("/v1/events", &events.collect()).await.is_ok());
        node.save().await;
        node.restart_with(|config| config.lake.raw = ByteSize(0)).await;
        until_files(&node, &[2; MONTHS]).await;
        node.stop().await;
        Self { node, lake }
    }

    async fn start(&self, at_once: usize) -> Reader {
        self.start_with(at_once, &["lake.warm=0B"]).await
    }

    async fn start_with(&self, at_once: usize, settings: &[&str]) -> Reader {
        let (keys, requested) = watch::channel(Vec::<String>::new());
        let on_download = move |key: String| async move {
            if key.contains("/events/data/") {
                keys.send_modify(|keys| keys.push(key.clone()));
                let are_enough = |keys: &Vec<String>| {
                    let held = keys.iter().filter(|key| key.contains(HELD_BACK));
                    !key.contains(HELD_BACK) || held.collect::<BTreeSet<_>>().len() >= at_once
                };
                keys.subscribe().wait_for(are_enough).await.expect("has a sender");
            }
            None
        };
        let url = read_only(self.lake.path().to_owned(), on_download).await;
        let program = format!("sql.program={}", sql::program().unwrap_or_default().display());
        Reader {
            running: serve(&self.node, &url, &[&[program.as_str()], settings].concat()),
            requested,
        }
    }
}

impl Reader {
    async fn ask(&self, path: &str, body: Option<Value>) -> Value {
        let url = format!("{}{path}", self.running.url);
        let request = match body {
            Some(body) => {
                client().post(url).header("content-type", "application/json").body(body.to_string())
            }
            None => client().get(url),
        };
        let got = in_time(path, answer(request)).await;
        assert!(got.is_ok(), "{got:?}");
        got.body
    }

    async fn sql(&self, query: &str) -> Value {
        let body = json!({"query": query, "settings": {"metric_engine": false}});
        self.ask("/v1/sql", Some(body)).await["rows"].take()
    }

    /// Adds up the values in a range, which only the raw events can do by user.
    async fn sum(&self, range: &str) -> f64 {
        let path = format!("/v1/query?metric=buy&{range}&agg=sum&group_by=user_id&limit=100");
        let rows = self.ask(&path, None).await["data"].take();
        let sums = rows.as_array().expect("rows").iter().map(|row| &row["values"]["sum"]);
        sums.map(|sum| sum.as_f64().expect("a number")).sum()
    }

    fn files(&self) -> usize {
        self.requested.borrow().iter().collect::<BTreeSet<_>>().len()
    }

    /// Allows for some requests that a busy machine answered so late that they were sent again.
    fn assert_few_repeated(&self) {
        let requests = self.requested.borrow().len();
        assert!(requests <= self.files() + 32, "{requests} requests for {} files", self.files());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sql_reads_ahead_and_fetches_a_file_once_without_a_cache() {
    let Some(_) = sql::program() else { return };
    let years = Years::new().await;
    let reader = years.start(AT_ONCE).await;
    let all = reader.sql("select count(distinct user_id), sum(value)::int from events").await;
    assert_eq!(all, json!([[MONTHS, MONTHS * (MONTHS - 1)]]));
    reader.assert_few_repeated();
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn sql_for_the_first_or_last_events_needs_few_files_also_when_repeated() {
    let Some(_) = sql::program() else { return };
    let years = Years::new().await;
    // Each core opens files before the first row is known. The nodes inherit a limit of one.
    let mut cores = rustix::thread::CpuSet::new();
    cores.set(rustix::thread::sched_getcpu());
    rustix::thread::sched_setaffinity(None, &cores).expect("is allowed");
    let ordered = |order: &str| {
        format!("select e.time as t from events e order by t {order} limit 2 offset 1")
    };
    for (query, rows) in [
        (ordered("desc"), json!([[time(83, 3)], [time(82, 20)]])),
        (ordered("asc"), json!([[time(0, 20)], [time(1, 3)]])),
        ("select min(time), max(time) from events".to_owned(), json!([[time(0, 3), time(83, 20)]])),
    ] {
        let reader = years.start(1).await;
        for _ in 0..2 {
            assert_eq!(reader.sql(&query).await, rows);
        }
        assert!(reader.files() <= MONTHS * 3 / 4, "{query}: {} files", reader.files());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_search_fetches_only_as_far_back_as_its_page_goes() {
    let years = Years::new().await;
    let reader = years.start(1).await;
    let latest = reader.ask(&format!("/v1/events?{RANGE}&limit=2"), None).await;
    assert_eq!((&latest["data"][1]["timestamp"], reader.files()), (&json!(time(83, 3)), 1));
    let found = reader.ask(&format!("/v1/events?{RANGE}&filter=user_id:u0|u50"), None).await;
    let times = found["data"].as_array().expect("events").iter().map(|event| &event["timestamp"]);
    assert!(times.eq(&[time(50, 20), time(50, 3), time(0, 20), time(0, 3)]), "{found}");
    reader.assert_few_repeated();
}

#[tokio::test(flavor = "multi_thread")]
async fn audits_and_deletions_read_ahead() {
    let years = Years::new().await;
    let reader = years.start(AT_ONCE).await;
    audit_of(&reader.running, RANGE).await;
    assert_eq!(reader.files(), MONTHS);
    drop(reader);

    let reader = years.start(AT_ONCE).await;
    reader.ask("/v1/events/forget", Some(json!({"users": ["u40"]}))).await;
    // The searches below must not be the ones that release the files.
    let mut requested = reader.requested.clone();
    in_time("the deletion's downloads", async {
        while reader.files() < MONTHS - 1 {
            requested.changed().await.expect("the bucket runs");
        }
    })
    .await;
    let both = format!("/v1/events?{RANGE}&filter=user_id:u40|u41");
    in_time("the deletion", async {
        while reader.ask(&both, None).await["data"].as_array().map(Vec::len) != Some(2) {}
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_view_says_how_much_is_cached() {
    let years = Years::new().await;
    let reader = years.start_with(1, &["lake.warm=64MiB"]).await;
    reader.ask(&format!("/v1/events?{RANGE}&limit=2"), None).await;
    let store = reader.ask("/v1/cluster", None).await["history_store"].take();
    assert!(store["cached_bytes"].as_u64() > Some(0), "{store}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_is_only_held_while_it_is_cached() {
    let years = Years::new().await;
    // The cache leaves three times this share of the disk free.
    let no_room = ["disk.readonly_below=1000GiB", "disk.readonly_below_percent=34"];
    for (settings, is_cached) in
        [(&["lake.warm=64MiB"][..], true), (&["lake.warm=0B"], false), (&no_room, false)]
    {
        let reader = years.start_with(1, settings).await;
        assert_eq!(reader.sum(RANGE).await, (MONTHS * (MONTHS - 1)) as f64);
        let before = reader.requested.borrow().len();
        assert_eq!(reader.sum(RANGE).await, (MONTHS * (MONTHS - 1)) as f64);
        let again = reader.requested.borrow().len() - before;
        // Even the smallest cache keeps one file.
        assert_eq!(again < MONTHS - 1, is_cached, "{settings:?}: {again} downloads");
        drop(reader);
        let cache = std::path::Path::new(&years.node.config.node.data_dir).join("history");
        std::fs::remove_dir_all(cache).expect("removes");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_is_read_all_the_time_stays_cached() {
    let years = Years::new().await;
    let sizes = files(years.lake.path()).into_iter().filter_map(|path| path.metadata().ok());
    let largest = sizes.map(|about| about.len()).max().expect("has files");
    let reader = years.start_with(1, &[&format!("lake.warm={}B", 8 * largest)]).await;
    let of = |month: usize| format!("from={}&to={}", time(month, 1), time(month, 28));
    reader.sum(&of(83)).await;
    let downloads =
        || reader.requested.borrow().iter().filter(|key| key.contains("2025-12")).count();
    let before = downloads();
    for month in 0..30 {
        assert_eq!(
            [reader.sum(&of(month)).await, reader.sum(&of(83)).await],
            [2.0 * month as f64, 166.0]
        );
    }
    assert_eq!(downloads(), before);
}
