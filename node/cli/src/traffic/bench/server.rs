//! The node under test: a child process with its own data directory, and the resources that it
//! uses.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tokio::time::Instant;

use super::load::Connection;
use crate::CliError;

/// Maximum time for recovery and startup.
const READY_WITHIN: Duration = Duration::from_secs(60);
const STOP_WITHIN: Duration = Duration::from_secs(60);
const POLL_EVERY: Duration = Duration::from_millis(50);
/// A node counts as idle if it uses less than `QUIET_CPU_SECONDS` of CPU time over this period.
const QUIET_FOR: Duration = Duration::from_secs(2);
const QUIET_CPU_SECONDS: f64 = 0.06;
/// Unit of the CPU times in `/proc`, on every Linux architecture (`USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;

/// A node in a child process, which is killed when this is dropped.
pub struct ServerUnderTest {
    child: Child,
    address: String,
    data_dir: PathBuf,
    keep_data: bool,
}

/// The resources that a process has used so far.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    /// User and system time of all threads.
    pub cpu_seconds: f64,
    pub resident_bytes: u64,
    pub resident_peak_bytes: u64,
}

impl ServerUnderTest {
    /// Starts this program as `serve` and waits until it accepts writes. Without `data_dir`, it
    /// uses a directory that is deleted afterwards.
    ///
    /// # Errors
    /// The node does not start, or not in time.
    pub async fn start(data_dir: Option<PathBuf>, settings: &[String]) -> Result<Self, CliError> {
        let failed = |what: &str, e: std::io::Error| CliError::Failed(format!("{what}: {e}"));
        let program = std::env::current_exe().map_err(|e| failed("cannot find this program", e))?;
        // Use a subdirectory of the current directory: the system's temporary directory may be in
        // memory, and the log must be written to a real disk.
        let keep_data = data_dir.is_some();
        let data_dir = data_dir.unwrap_or_else(|| {
            PathBuf::from(format!("./tallymesh-data-bench-{}", std::process::id()))
        });
        let port = std::net::TcpListener::bind("127.0.0.1:0")
            .and_then(|l| l.local_addr())
            .map_err(|e| failed("no free port", e))?
            .port();
        let address = format!("127.0.0.1:{port}");
        let mut command = Command::new(program);
        command.arg("serve").arg("--data-dir").arg(&data_dir).args([
            "--http",
            &address,
            "--set",
            "logs.level=warn",
        ]);
        for setting in settings {
            command.args(["--set", setting]);
        }
        let child = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .map_err(|e| failed("cannot start a node", e))?;
        let mut server = Self { child, address, data_dir, keep_data };
        server.wait_until_ready().await?;
        Ok(server)
    }

    async fn wait_until_ready(&mut self) -> Result<(), CliError> {
        let started = Instant::now();
        loop {
            if let Ok(Some(status)) = self.child.try_wait() {
                return Err(CliError::Failed(format!(
                    "the node under test exited at startup: {status}"
                )));
            }
            if let Ok(mut connection) = Connection::open(&self.address).await
                && let Ok((200, _)) = connection.get("/ready").await
            {
                return Ok(());
            }
            if started.elapsed() > READY_WITHIN {
                return Err(CliError::Failed(format!(
                    "the node under test was not ready within {} s",
                    READY_WITHIN.as_secs()
                )));
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    /// The address as `host:port`.
    pub fn address(&self) -> &str {
        &self.address
    }

    pub fn usage(&self) -> Usage {
        Usage::of(self.child.id())
    }

    /// Returns the total size of all files and the size of the log files alone, in bytes.
    pub fn disk_bytes(&self) -> (u64, u64) {
        let all = files(&self.data_dir);
        let is_log = |path: &Path| {
            path.strip_prefix(&self.data_dir)
                .is_ok_and(|p| p.iter().any(|part| part == "wal" || part == "log"))
        };
        (
            all.iter().map(|(_, bytes)| bytes).sum(),
            all.iter().filter(|(path, _)| is_log(path)).map(|(_, bytes)| bytes).sum(),
        )
    }

    /// Waits until no shard has open rows, so that all windows are sealed, and until the compaction
    /// that follows is complete.
    ///
    /// # Errors
    /// The node is unreachable, does not report its open rows, or takes longer than `within`.
    pub async fn wait_until_sealed(&self, within: Duration) -> Result<(), CliError> {
        let started = Instant::now();
        let mut connection = Connection::open(&self.address).await?;
        loop {
            let (_, body) = connection.get("/metrics").await?;
            match open_rows(&body) {
                Some(0) => break,
                None => {
                    return Err(CliError::Failed(
                        "the node does not report the number of open rows".to_owned(),
                    ));
                }
                Some(rows) if started.elapsed() > within => {
                    return Err(CliError::Failed(format!(
                        "{rows} rows are still open after {} s",
                        within.as_secs()
                    )));
                }
                Some(_) => tokio::time::sleep(POLL_EVERY * 4).await,
            }
        }
        loop {
            let before = self.usage().cpu_seconds;
            tokio::time::sleep(QUIET_FOR).await;
            if self.usage().cpu_seconds - before <= QUIET_CPU_SECONDS || started.elapsed() > within
            {
                return Ok(());
            }
        }
    }

    /// Kills the node, as in a power cut except that the disk's cache survives. Keeps the data, and
    /// returns its directory.
    pub fn kill(mut self) -> PathBuf {
        let _ = self.child.kill();
        let _ = self.child.wait();
        self.keep_data = true;
        self.data_dir.clone()
    }

    /// Sends SIGTERM and waits until the node exits.
    ///
    /// # Errors
    /// The node does not exit in time, or exits with an error.
    pub async fn stop(mut self) -> Result<(), CliError> {
        if let Some(pid) =
            i32::try_from(self.child.id()).ok().and_then(rustix::process::Pid::from_raw)
        {
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        }
        let started = Instant::now();
        loop {
            match self.child.try_wait() {
                Ok(Some(status)) if status.success() => return Ok(()),
                Ok(Some(status)) => {
                    return Err(CliError::Failed(format!(
                        "the node under test exited with an error: {status}"
                    )));
                }
                _ if started.elapsed() > STOP_WITHIN => {
                    return Err(CliError::Failed(format!(
                        "the node under test did not stop within {} s",
                        STOP_WITHIN.as_secs()
                    )));
                }
                _ => tokio::time::sleep(POLL_EVERY).await,
            }
        }
    }
}

impl Drop for ServerUnderTest {
    fn drop(&mut self) {
        if !matches!(self.child.try_wait(), Ok(Some(_))) {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
        if !self.keep_data {
            let _ = std::fs::remove_dir_all(&self.data_dir);
        }
    }
}

impl Usage {
    /// Reads the resource usage of a process; all zeros if `/proc` has no information.
    pub fn of(pid: u32) -> Self {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        Self::parse(&stat, &status).unwrap_or_default()
    }

    fn parse(stat: &str, status: &str) -> Option<Self> {
        // The process name is in brackets, and may itself contain spaces and brackets. utime and
        // stime are fields 14 and 15.
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        let ticks = fields.get(11)?.parse::<f64>().ok()? + fields.get(12)?.parse::<f64>().ok()?;
        let kib = |name: &str| {
            status
                .lines()
                .find_map(|l| l.strip_prefix(name)?.split_whitespace().next()?.parse::<u64>().ok())
        };
        Some(Self {
            cpu_seconds: ticks / TICKS_PER_SECOND,
            resident_bytes: kib("VmRSS:")? * 1_024,
            resident_peak_bytes: kib("VmHWM:")? * 1_024,
        })
    }
}

/// The number of rows in windows that are not sealed, over all shards, from the text of `/metrics`.
fn open_rows(exposition: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(exposition).ok()?;
    let shards = text
        .lines()
        .filter(|line| line.starts_with("tallymesh_shard_open_rows{"))
        .map(|line| line.rsplit(' ').next()?.parse().ok());
    let rows: Vec<u64> = shards.collect::<Option<_>>()?;
    (!rows.is_empty()).then(|| rows.iter().sum())
}

fn files(dir: &Path) -> Vec<(PathBuf, u64)> {
    let mut found = Vec::new();
    // Ignore files that are removed meanwhile.
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(meta) if meta.is_dir() => found.extend(files(&entry.path())),
            Ok(meta) => found.push((entry.path(), meta.len())),
            Err(_) => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_read_also_when_the_name_holds_brackets() {
        let stat = "42 (a) b (c)) S 1 42 42 0 -1 4194304 100 0 0 0 250 50 0 0 20 0 9 0 1000 1 1";
        let usage = Usage::parse(stat, "Name:\tx\nVmHWM:\t  2048 kB\nVmRSS:\t  1024 kB\n")
            .expect("well-formed");
        assert_eq!(
            usage,
            Usage { cpu_seconds: 3.0, resident_bytes: 1 << 20, resident_peak_bytes: 2 << 20 }
        );
        let own = Usage::of(std::process::id());
        assert!(own.resident_bytes > 1 << 20 && own.resident_peak_bytes >= own.resident_bytes / 2);
    }

    #[test]
    fn open_rows_that_are_not_told_are_not_none() {
        let two =
            b"# TYPE tallymesh_shard_open_rows gauge\ntallymesh_shard_open_rows{shard=\"0\"} 7\ntallymesh_shard_open_rows{shard=\"1\"} 0\n";
        assert_eq!(open_rows(two), Some(7));
        assert_eq!(
            [open_rows(b"tallymesh_shard_up{shard=\"0\"} 1\n"), open_rows(b"gone")],
            [None, None]
        );
    }
}
