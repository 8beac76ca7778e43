//! Runs a ClickHouse server beside the fleet and kills it repeatedly. At the end, the rows exported
//! to it must count every event exactly once.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::Instant;

use super::load::Load;
use super::load::stream::NAMES;
use super::verify::truth::{Tallies, Truth, compare};
use super::{Findings, LOOK_EVERY};

/// Time limit for ClickHouse to start. It usually takes less than a second.
const UP_WITHIN: Duration = Duration::from_secs(60);
const ASK_TIME_MAX: Duration = Duration::from_secs(60);
/// Everything must be in ClickHouse within this time after the last event. Meanwhile, leaders find
/// out where to continue, write open hours, and repair what was lost.
const EQUAL_WITHIN: Duration = Duration::from_secs(120);
/// How long ClickHouse runs before it is killed, and how long it stays down, in seconds.
const UP_SECONDS: std::ops::Range<f64> = 4.0..15.0;
const DOWN_SECONDS: std::ops::Range<f64> = 0.1..4.0;
/// The error margin that the documentation of the ClickHouse views states.
const STATED_ERROR: f64 = 0.02;
const QUANTILE_ERROR: f64 = 0.0101;
const DAY_MS: i64 = 86_400_000;

/// The same columns, from rollups and from raw events.
const OF_ROLLUPS: &str = "metric, source, device_type, country_code, sum(events), sum(count),
    uniqCombined64Merge(13)(users), uniqCombined64Merge(13)(sessions),
    if(sum(value_count) > 0 AS has_values, sum(value_sum), NULL),
    if(has_values, min(value_min), NULL), if(has_values, max(value_max), NULL),
    if(has_values, quantilesDDMerge(0.01, 0.5, 0.9, 0.95, 0.99)(value)[2], NULL)
    FROM analytics.{table} FINAL WHERE kind = 'event'";
const OF_EVENTS: &str = "event, source, device_type, country_code, count(), sum(weight),
    uniqExact(user_id), uniqExact(session_id), sum(value * weight), min(value), max(value)
    FROM analytics.{table} FINAL";
const VALUES: [&str; 8] = ["events", "count", "users", "sessions", "sum", "min", "max", "rank90"];

/// A server on loopback, which is stopped when this is dropped.
#[derive(Debug)]
pub struct ClickHouse {
    program: PathBuf,
    dir: TempDir,
    address: String,
    child: Mutex<Option<Child>>,
    client: reqwest::Client,
}

impl ClickHouse {
    /// Starts the ClickHouse that `ops/setup.sh --clickhouse` installs, or the one in
    /// `TALLYMESH_CLICKHOUSE`.
    ///
    /// # Errors
    /// It is not installed, or does not start.
    pub async fn start() -> Result<Arc<Self>> {
        let program = crate::process::tool(
            "TALLYMESH_CLICKHOUSE",
            "tallymesh-clickhouse/clickhouse",
            "--clickhouse",
        )?;
        let address = crate::process::Node::free_address()?;
        let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).build()?;
        let server =
            Self { program, dir: tempfile::tempdir()?, address, child: Mutex::default(), client };
        server.up().await?;
        Ok(Arc::new(server))
    }

    /// Returns the settings for nodes that export to this server. They write often, so that more
    /// can go wrong.
    pub fn settings(&self) -> [String; 5] {
        [
            format!("clickhouse.url=http://{}", self.address),
            "clickhouse.events=true".to_owned(),
            "clickhouse.open_every=2s".to_owned(),
            "clickhouse.compare_every=1m".to_owned(),
            // A repair would hide it if the export skipped events.
            "clickhouse.repair_events=0s".to_owned(),
        ]
    }

    pub fn kill(&self) {
        if let Some(mut child) = self.child.lock().take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Starts the server if necessary, and waits until it responds.
    ///
    /// # Errors
    /// It does not start.
    pub async fn up(&self) -> Result<()> {
        if self.child.lock().is_none() {
            // The last query keeps the process running.
            let script = "SYSTEM START LISTEN HTTP; SELECT sleepEachRow(1) FROM \
                          numbers(100000000) SETTINGS max_block_size = 1, \
                          function_sleep_max_microseconds_per_block = 0 FORMAT Null";
            let (host, port) = self.address.split_once(':').context("a port")?;
            let mut command = Command::new(&self.program);
            command.arg("--path").arg(self.dir.path()).args([
                "--listen_host",
                host,
                "--http_port",
                port,
                "--query",
                script,
            ]);
            let child =
                command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
            *self.child.lock() = Some(child.with_context(|| self.program.display().to_string())?);
        }
        let began = Instant::now();
        while let Err(error) = self.ask("SELECT 1").await {
            if began.elapsed() > UP_WITHIN {
                return Err(error.context("ClickHouse does not start"));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Ok(())
    }

    /// Runs a query and returns its rows, each as a JSON array.
    ///
    /// # Errors
    /// Errors of ClickHouse.
    pub async fn ask(&self, sql: &str) -> Result<Vec<Value>> {
        let url = format!(
            "http://{}/?default_format=JSONCompactEachRow&output_format_json_quote_64bit_integers=0",
            self.address
        );
        let answer =
            self.client.post(url).body(sql.to_owned()).timeout(ASK_TIME_MAX).send().await?;
        let (status, text) = (answer.status(), answer.text().await?);
        anyhow::ensure!(status.is_success(), "ClickHouse: {status}: {text}");
        text.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
    }

    /// Repeatedly kills and restarts the server, until the clients stop.
    pub async fn harm(self: Arc<Self>, load: Arc<Load>, seed: u64) {
        let mut random = StdRng::seed_from_u64(seed);
        while load.pause(Duration::from_secs_f64(random.random_range(UP_SECONDS))).await {
            self.kill();
            load.pause(Duration::from_secs_f64(random.random_range(DOWN_SECONDS))).await;
            load.findings.check(self.up().await);
        }
    }

    /// Waits until the rows in ClickHouse match the expected values in `truth`. Returns the number
    /// of values compared.
    pub async fn verify(&self, truth: &Truth, findings: &Findings) -> usize {
        let want = truth.tally(|event| {
            let day = super::wall_clock::step_time(event.at_ms - event.at_ms.rem_euclid(DAY_MS));
            let name = NAMES[usize::from(event.name)].0.to_owned();
            Some(vec![
                Some(day),
                Some(name),
                Some(event.source_name()),
                event.device_name().map(str::to_owned),
                event.country_name().map(str::to_owned),
            ])
        });
        let (began, mut compared) = (Instant::now(), 0);
        for (table, select) in
            [("rollups_1h", OF_ROLLUPS), ("rollups_1d", OF_ROLLUPS), ("events", OF_EVENTS)]
        {
            compared += loop {
                match self.compare(&select.replace("{table}", table), &want).await {
                    Ok(values) => break values,
                    Err(error) if began.elapsed() > EQUAL_WITHIN => {
                        findings.add(format!(
                            "{table} in ClickHouse, {} s after the last event: {error:#}",
                            EQUAL_WITHIN.as_secs()
                        ));
                        break 0;
                    }
                    Err(_) => tokio::time::sleep(10 * LOOK_EVERY).await,
                }
            };
        }
        compared
    }

    async fn compare(&self, select: &str, want: &Tallies) -> Result<usize> {
        const LABELS: [&str; 5] = ["time", "event", "source", "device_type", "country_code"];
        let sql = format!(
            "SELECT formatDateTime(toStartOfDay(time), '%Y-%m-%dT00:00:00Z') AS day, {select} GROUP \
             BY ALL"
        );
        let rows = self.ask(&sql).await?.into_iter().map(|row| {
            let mut columns = row.as_array().into_iter().flatten().cloned();
            let group = Value::from_iter(LABELS.into_iter().zip(&mut columns));
            let values = Value::from_iter(VALUES.into_iter().zip(columns));
            json!({"time": row[0], "group": group, "values": values})
        });
        let errors =
            json!({"users": STATED_ERROR, "sessions": STATED_ERROR, "rank90": QUANTILE_ERROR});
        let answer = json!({"data": rows.collect::<Vec<Value>>(), "receipt": {"error": errors}});
        let compared = compare(&answer, &LABELS, want)?;
        let Some(first) = compared.differences.first() else { return Ok(compared.values) };
        bail!(
            "{} differences, {} events too few, {} too many: {first}",
            compared.differences.len(),
            compared.lost,
            compared.twice
        )
    }
}

impl Drop for ClickHouse {
    fn drop(&mut self) {
        self.kill();
    }
}
