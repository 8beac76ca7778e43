//! Starts nodes on free ports with temporary directories.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use reqwest::header::{CONTENT_TYPE, HeaderMap};
use reqwest::{Method, RequestBuilder, StatusCode};
use serde_json::Value;
use tallymesh_node::boot::{BootError, Machine, RunningNode};
use tallymesh_node::config::Config;
use tallymesh_node::config::units::{ByteSize, Period};
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::clock::{Clock, SystemClock};
use tallymesh_storage::disk::{Disk, DiskFile, ReadAt, RealDisk, Space};
use tempfile::TempDir;

pub struct TestNode {
    node: Option<RunningNode>,
    pub config: Config,
    pub machine: Machine,
    pub client: reqwest::Client,
    dir: TempDir,
}

/// A complete HTTP answer.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Value,
}

pub fn small_config(dir: &Path) -> Config {
    let mut config = Config::default();
    config.http.addr = "127.0.0.1:0".to_owned();
    config.node.data_dir = dir.join("data").display().to_string();
    config.cluster.shards = 4;
    config.dedup.memory = ByteSize::mib(16);
    // The disk of a test machine may be fuller than that of a server.
    config.disk.readonly_below = ByteSize::mib(1);
    // Tests lower the shares at a restart to have history deleted.
    config.lake.disk_grace = Period::ZERO;
    config
}

impl TestNode {
    pub async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    pub async fn start_with(change: impl FnOnce(&mut Config)) -> Self {
        Self::start_on(Machine::this_one(), change).await
    }

    pub async fn start_on(machine: Machine, change: impl FnOnce(&mut Config)) -> Self {
        let dir = tempfile::tempdir().expect("temporary directory");
        let mut config = small_config(dir.path());
        change(&mut config);
        // Boxed, because the futures of several nodes fill the stack of a debug build.
        let node =
            Box::pin(RunningNode::start(config.clone(), machine.clone())).await.expect("starts");
        Self { node: Some(node), config, machine, client: client(), dir }
    }

    pub fn node(&self) -> &RunningNode {
        self.node.as_ref().expect("running")
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn url(&self, path: &str) -> String {
        format!("{}{path}", self.node().url())
    }

    pub async fn stop(&mut self) {
        if let Some(node) = self.node.take() {
            node.shutdown().await;
        }
    }

    pub async fn restart_with(&mut self, change: impl FnOnce(&mut Config)) {
        self.stop().await;
        change(&mut self.config);
        self.node = Some(
            RunningNode::start(self.config.clone(), self.machine.clone())
                .await
                .expect("starts again"),
        );
    }

    /// Starts a second node with the same configuration.
    pub async fn start_another(&self, config: Config) -> Result<RunningNode, BootError> {
        RunningNode::start(config, self.machine.clone()).await
    }

    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.client.request(method, self.url(path))
    }

    pub async fn get(&self, path: &str) -> Answer {
        answer(self.request(Method::GET, path)).await
    }

    pub async fn text(&self, path: &str) -> String {
        self.request(Method::GET, path).send().await.expect("answered").text().await.expect("text")
    }

    pub async fn post_json(&self, path: &str, body: &Value) -> Answer {
        answer(
            self.request(Method::POST, path)
                .header(CONTENT_TYPE, "application/json")
                .body(body.to_string()),
        )
        .await
    }

    pub async fn put_json(&self, path: &str, body: &Value) -> Answer {
        answer(
            self.request(Method::PUT, path)
                .header(CONTENT_TYPE, "application/json")
                .body(body.to_string()),
        )
        .await
    }

    /// Changes cluster settings by name.
    pub async fn set(&self, values: Value) {
        let changed = self.put_json("/v1/settings", &serde_json::json!({ "set": values })).await;
        assert!(changed.is_ok(), "{changed:?}");
    }

    pub async fn post_ndjson(&self, body: impl Into<reqwest::Body>) -> Answer {
        answer(
            self.request(Method::POST, "/v1/events")
                .header(CONTENT_TYPE, "application/x-ndjson")
                .body(body),
        )
        .await
    }

    /// Starts a deletion and waits until it has ended.
    pub async fn take_back(&self, path: &str, which: Value) -> Value {
        let begun = self.post_json(path, &which).await;
        assert!(begun.is_ok(), "{begun:?}");
        in_time("a deletion", async {
            loop {
                let all = self.get("/v1/events/deletions").await.body;
                let of = all["data"]
                    .as_array()
                    .and_then(|all| all.iter().find(|one| one["name"] == begun.body["name"]))
                    .cloned();
                let of = of.expect("it was begun");
                if of["state"] != "running" {
                    return of;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await
    }

    /// Runs an audit and waits for the result.
    pub async fn audit(&self, range: &str) -> Value {
        let begun = answer(self.request(Method::POST, &format!("/v1/audit?{range}"))).await;
        assert!(begun.is_ok(), "{begun:?}");
        in_time("an audit", async {
            loop {
                let audit = self.get("/v1/audit").await.body;
                if audit["running"].is_null() {
                    return audit;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await
    }

    /// Has every shard on this node write a snapshot.
    pub async fn save(&self) {
        let router = &self.node().app().router;
        for shard in (0..router.shards()).map(ShardId).filter(|at| router.who_has(*at).is_none()) {
            router.capture_shard(shard, PATIENCE).await.expect("saves");
        }
    }

    /// Waits until a metric fulfils a condition.
    pub async fn until(&self, name: &str, holds: impl Fn(f64) -> bool) {
        in_time(name, async {
            while !holds(self.metric(name).await) {
                pause().await;
            }
        })
        .await;
    }

    /// The sum of a metric over its series.
    pub async fn metric(&self, name: &str) -> f64 {
        let text = self.text("/metrics").await;
        let of_name =
            |line: &&str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']));
        text.lines().filter(of_name).filter_map(|l| l.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    }
}

/// The system's clock, moved forward by a test.
pub struct ForwardClock {
    system: SystemClock,
    passed_ms: AtomicU64,
    jumped_ms: AtomicI64,
}

impl ForwardClock {
    pub fn new() -> Arc<Self> {
        let (passed_ms, jumped_ms) = (AtomicU64::new(0), AtomicI64::new(0));
        Arc::new(Self { system: SystemClock::new(), passed_ms, jumped_ms })
    }

    /// Lets time pass. A negative time sets the wall clock back.
    pub fn advance(&self, by_ms: i64) {
        self.passed_ms.fetch_add(by_ms.max(0).unsigned_abs(), Ordering::Relaxed);
        self.jump(by_ms.min(0));
    }

    /// Lets `step_ms` pass every few milliseconds, until a condition holds.
    pub async fn advance_until(&self, step_ms: i64, holds: impl Fn() -> bool) {
        in_time("a condition while time passes", async {
            while !holds() {
                self.advance(step_ms);
                tokio::time::sleep(Duration::from_millis(4)).await;
            }
        })
        .await;
    }

    /// Lets `step_ms` pass every few milliseconds, until `wait` ends.
    pub async fn advance_during(&self, step_ms: i64, wait: impl Future<Output = ()>) {
        tokio::select! {
            () = wait => {}
            () = self.advance_until(step_ms, || false) => {}
        }
    }

    /// Sets the wall clock, although no time passes.
    pub fn jump(&self, by_ms: i64) {
        self.jumped_ms.fetch_add(by_ms, Ordering::Relaxed);
    }
}

impl Clock for ForwardClock {
    fn wall_ms(&self) -> i64 {
        let passed_ms = self.passed_ms.load(Ordering::Relaxed) as i64;
        self.system.wall_ms() + passed_ms + self.jumped_ms.load(Ordering::Relaxed)
    }

    fn monotonic(&self) -> Duration {
        self.system.monotonic() + Duration::from_millis(self.passed_ms.load(Ordering::Relaxed))
    }
}

/// Returns an HTTP client that skips loading the system's certificates, which is slow.
pub fn client() -> reqwest::Client {
    reqwest::Client::builder().tls_certs_only([]).build().expect("a client")
}

/// Time limit for every step, so that a broken node fails a test instead of blocking it. Generous
/// enough for a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);

pub async fn in_time<T>(what: &str, wait: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, wait)
        .await
        .unwrap_or_else(|_| panic!("{what}: nothing for {PATIENCE:?}"))
}

/// Waits before a condition is checked again. Polling without a pause would take a whole core away
/// from the node and from other tests.
pub async fn pause() {
    tokio::time::sleep(Duration::from_millis(40)).await;
}

/// The ClickHouse binary for tests, or `None` if it is not installed.
pub fn clickhouse() -> Option<PathBuf> {
    let cache = || {
        std::env::var_os("XDG_CACHE_HOME")
            .map(PathBuf::from)
            .or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache")))
    };
    let named = std::env::var_os("TALLYMESH_CLICKHOUSE").map(PathBuf::from);
    named
        .or_else(|| Some(cache()?.join("tallymesh-clickhouse/clickhouse")))
        .filter(|program| program.exists())
}

pub async fn answer(request: RequestBuilder) -> Answer {
    in_time("an answer", async {
        let response = request.send().await.expect("answered");
        let (status, headers) = (response.status(), response.headers().clone());
        let text = response.text().await.expect("text");
        let body = serde_json::from_str(&text).unwrap_or(Value::String(text));
        Answer { status: status.as_u16(), headers, body }
    })
    .await
}

impl Answer {
    /// Checks the fields that every problem answer must have. Returns status and code.
    #[track_caller]
    pub fn problem(&self) -> (u16, &str) {
        let header =
            |name: &str| self.headers.get(name).map(|v| v.to_str().expect("text").to_owned());
        assert_eq!(header("content-type").as_deref(), Some("application/problem+json"), "{self:?}");
        assert_eq!(self.body["status"], self.status, "{self:?}");
        assert!(
            self.body["title"].is_string()
                && self.body["type"].is_string()
                && self.body["detail"].is_string(),
            "{self:?}"
        );
        assert_eq!(self.body["request_id"].as_str(), header("x-request-id").as_deref(), "{self:?}");
        let waits = [429, 503, 507].contains(&self.status) && self.body["retry_after_ms"].is_u64();
        assert_eq!(header("retry-after").is_some(), waits, "{self:?}");
        (self.status, self.body["code"].as_str().expect("code"))
    }

    #[track_caller]
    pub fn counts(&self) -> (u16, u64, u64, usize) {
        let number =
            |name: &str| self.body[name].as_u64().unwrap_or_else(|| panic!("{name} in {self:?}"));
        (
            self.status,
            number("count"),
            number("duplicates"),
            self.body["rejected"].as_array().expect("list").len(),
        )
    }

    pub fn is_ok(&self) -> bool {
        self.status == StatusCode::OK.as_u16()
    }
}

/// Runs `tallymesh cluster status --check`. Returns its exit code and error output.
pub async fn check(url: &str) -> (i32, String) {
    run_command(&["cluster", "status", "--check"], url).await
}

/// Runs `tallymesh` against a node. Returns its exit code and error output.
pub async fn run_command(words: &[&str], url: &str) -> (i32, String) {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_tallymesh"));
    command.args(words).args(["--url", url]).env_clear();
    let output = in_time("a command", tokio::task::spawn_blocking(move || command.output()))
        .await
        .expect("no panic")
        .expect("runs");
    (output.status.code().expect("no signal"), String::from_utf8_lossy(&output.stderr).into_owned())
}

pub fn lines(range: std::ops::Range<u32>) -> String {
    range
        .map(|i| {
            format!(
                "{{\"event\":\"page_view\",\"event_id\":\"e{i}\",\"source\":\"web\",\"user_id\":\"\
                 u{}\"}}\n",
                i % 7
            )
        })
        .collect()
}

pub fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).expect("in memory");
    encoder.finish().expect("in memory")
}

pub fn zstd(bytes: &[u8]) -> Vec<u8> {
    zstd::encode_all(bytes, 1).expect("in memory")
}

pub fn lz4(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = lz4_flex::frame::FrameEncoder::new(Vec::new());
    encoder.write_all(bytes).expect("in memory");
    encoder.finish().expect("in memory")
}

/// The real disk with simulated free space.
pub struct TightDisk {
    pub free_bytes: Arc<AtomicU64>,
}

impl Disk for TightDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        RealDisk.create_dir_all(dir)
    }
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        RealDisk.create(path)
    }
    fn append(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        RealDisk.append(path)
    }
    fn read(&self, path: &Path) -> io::Result<Bytes> {
        RealDisk.read(path)
    }
    fn read_at(&self, path: &Path, offset: u64, len: usize) -> io::Result<Bytes> {
        RealDisk.read_at(path, offset, len)
    }
    fn open(&self, path: &Path) -> io::Result<Arc<dyn ReadAt>> {
        RealDisk.open(path)
    }
    fn truncate(&self, path: &Path, len: u64) -> io::Result<()> {
        RealDisk.truncate(path, len)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove(path)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(dir)
    }
    fn len(&self, path: &Path) -> io::Result<u64> {
        RealDisk.len(path)
    }
    fn exists(&self, path: &Path) -> bool {
        RealDisk.exists(path)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.sync_dir(dir)
    }
    fn space(&self, path: &Path) -> io::Result<Space> {
        if path.ends_with(ON_A_HUGE_DISK) {
            return Ok(Space { free_bytes: 1 << 60, total_bytes: 1 << 60 });
        }
        Ok(Space { free_bytes: self.free_bytes.load(Ordering::Relaxed), total_bytes: 1 << 40 })
    }
    fn is_real(&self) -> bool {
        true
    }
}

/// Name of a folder that a [`TightDisk`] reports as being on another, far larger disk.
pub const ON_A_HUGE_DISK: &str = "huge-disk";

/// Waits until it is known what new metrics lack. A slow node answers their definition before that.
pub async fn until_surveyed(node: &TestNode) {
    let router = &node.node().app().router;
    in_time("the survey", async {
        while router.agreed().state().uncounted.all().any(|(.., of)| !of.is_surveyed) {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    })
    .await;
}
