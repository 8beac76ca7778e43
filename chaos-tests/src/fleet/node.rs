//! One process of the real binary: starting it, sending it signals, killing it, and keeping its
//! log.

pub mod credentials;
pub mod http;

use std::ffi::OsString;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, prlimit};
use tokio::process::{Child, Command};
use tokio::sync::Mutex;

use crate::patience::Patience;

/// How much of the end of a log is shown after a failure, in bytes.
const LOG_TAIL_BYTES: u64 = 6 << 10;

/// Start options of one node, in addition to those that all nodes of the fleet have.
#[derive(Clone, Debug, Default)]
pub struct StartOptions {
    /// Command that runs the node: `strace ...`, `ip netns exec ...`. It must exec the node, not
    /// start it as a child process.
    pub wrapper: Vec<OsString>,
    pub env: Vec<(OsString, OsString)>,
    /// Additional arguments; if a setting occurs twice, the last one counts.
    pub args: Vec<OsString>,
    /// Flags whose value is replaced.
    pub flags: Vec<(&'static str, OsString)>,
    /// Flags that are left out, with their values.
    pub without: Vec<&'static str>,
}

/// The program to run.
#[derive(Clone, Debug)]
pub struct Program {
    pub binary: PathBuf,
    /// An older build, which runs instead until [`Node::upgrade`] is called.
    pub old_binary: Option<PathBuf>,
    pub args: Vec<OsString>,
    /// Environment variables to set, in addition to those of this process.
    pub environment: Vec<(String, String)>,
}

/// Whether a node is running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Life {
    Up,
    Paused,
    Down,
}

struct Process {
    child: Option<Child>,
    paused: bool,
    start_options: StartOptions,
    /// CPU time of earlier runs.
    cpu_seconds: f64,
}

pub struct Node {
    pub name: String,
    pub http: SocketAddr,
    pub data_dir: PathBuf,
    pub log: PathBuf,
    program: Program,
    is_upgraded: AtomicBool,
    process: Mutex<Process>,
}

impl Node {
    pub fn new(
        name: String,
        http: SocketAddr,
        data_dir: PathBuf,
        log: PathBuf,
        program: Program,
    ) -> Self {
        let process = Mutex::new(Process {
            child: None,
            paused: false,
            start_options: StartOptions::default(),
            cpu_seconds: 0.0,
        });
        Self { name, http, data_dir, log, program, is_upgraded: AtomicBool::new(false), process }
    }

    /// The older build, if that is what the node starts with.
    fn old_binary(&self) -> Option<&PathBuf> {
        self.program.old_binary.as_ref().filter(|_| !self.is_upgraded.load(Ordering::Relaxed))
    }

    /// Whether the node has yet to be upgraded.
    pub fn is_old(&self) -> bool {
        self.old_binary().is_some()
    }

    /// Has the node run the new build from its next start on.
    pub fn upgrade(&self) {
        self.is_upgraded.store(true, Ordering::Relaxed);
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.http)
    }

    /// Sets the start options; they take effect at the next start.
    pub async fn set_start_options(&self, start_options: StartOptions) {
        self.process.lock().await.start_options = start_options;
    }

    /// Starts the process without waiting until it is ready.
    ///
    /// # Errors
    /// It is already running, or cannot be started.
    pub async fn start(&self) -> Result<()> {
        let mut process = self.process.lock().await;
        ensure!(process.child.is_none(), "{} runs already", self.name);
        let mut log = File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .with_context(|| self.log.display().to_string())?;
        let binary = self.old_binary().unwrap_or(&self.program.binary);
        writeln!(log, "---- {} starts{}", self.name, if self.is_old() { " (old)" } else { "" })?;
        let mut words =
            process.start_options.wrapper.iter().cloned().chain([binary.clone().into_os_string()]);
        let mut command = Command::new(words.next().context("a program")?);
        command
            .args(words)
            .args(self.args_with(&process.start_options))
            .args(&process.start_options.args);
        // Settings in the environment of the caller must not reach the fleet.
        let own = std::env::vars_os()
            .filter(|(name, _)| !name.to_string_lossy().starts_with("TALLYMESH_"));
        command
            .env_clear()
            .envs(own)
            .envs(self.program.environment.iter().cloned())
            .envs(process.start_options.env.iter().cloned());
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).kill_on_drop(true);
        process.child = Some(command.spawn().with_context(|| format!("starting {}", self.name))?);
        process.paused = false;
        Ok(())
    }

    fn args_with(&self, start_options: &StartOptions) -> Vec<OsString> {
        let mut args = self.program.args.clone();
        for flag in &start_options.without {
            if let Some(at) = args.iter().position(|arg| arg == flag) {
                args.drain(at..at + 2);
            }
        }
        for (flag, value) in &start_options.flags {
            if let Some(at) = args.iter().position(|arg| arg == flag) {
                args[at + 1].clone_from(value);
            }
        }
        args
    }

    pub async fn life(&self) -> Life {
        let mut process = self.process.lock().await;
        let paused = process.paused;
        match process.child.as_mut().map(Child::try_wait) {
            Some(Ok(None)) if paused => Life::Paused,
            Some(Ok(None)) => Life::Up,
            _ => Life::Down,
        }
    }

    /// Returns the exit status if the process has exited by itself. The node then counts as down.
    pub async fn ended(&self) -> Option<ExitStatus> {
        let mut process = self.process.lock().await;
        let status = process.child.as_mut()?.try_wait().ok()??;
        process.child = None;
        Some(status)
    }

    async fn signal(&self, signal: Signal) -> Result<()> {
        let process = self.process.lock().await;
        kill_process(pid(process.child.as_ref())?, signal)
            .with_context(|| format!("{signal:?} to {}", self.name))
    }

    /// Sends SIGKILL: nothing is flushed and no peer is notified. Works on a paused process too.
    ///
    /// # Errors
    /// The node is not running.
    pub async fn kill(&self) -> Result<()> {
        let mut process = self.process.lock().await;
        process.cpu_seconds += process.child.as_ref().map_or(0.0, cpu_seconds);
        let mut child =
            process.child.take().with_context(|| format!("{} does not run", self.name))?;
        child.kill().await.with_context(|| format!("killing {}", self.name))?;
        Ok(())
    }

    /// Sends SIGSTOP: connections stay open, but nothing answers.
    ///
    /// # Errors
    /// The node is not running.
    pub async fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP).await?;
        self.process.lock().await.paused = true;
        Ok(())
    }

    /// Keeps the node from opening files and connections, or lets it again. Open ones still work.
    ///
    /// # Errors
    /// The node is not running.
    pub async fn deny_files(&self, is_denied: bool) -> Result<()> {
        let pid = pid(self.process.lock().await.child.as_ref())?;
        let maximum = getrlimit(Resource::Nofile).maximum;
        // The standard streams take all three. With 0, `poll` would fail too.
        let limit = Rlimit { current: if is_denied { Some(3) } else { maximum }, maximum };
        let set = prlimit(Some(pid), Resource::Nofile, limit);
        set.map(drop).with_context(|| format!("limiting the files of {}", self.name))
    }

    /// Sends SIGCONT.
    ///
    /// # Errors
    /// The node is not running.
    pub async fn resume(&self) -> Result<()> {
        self.process.lock().await.paused = false;
        self.signal(Signal::CONT).await
    }

    /// Sends SIGTERM and waits for the process to exit.
    ///
    /// # Errors
    /// The node is not running, or does not exit in time; it is killed then.
    pub async fn terminate(&self, within: Duration) -> Result<ExitStatus> {
        self.signal(Signal::TERM).await?;
        let mut process = self.process.lock().await;
        let mut child = process.child.take().context("a process")?;
        let (mut cpu, mut patience) = (cpu_seconds(&child), Patience::new(within));
        let ended = loop {
            // CPU time is read regularly, because it can no longer be read after the exit.
            match tokio::time::timeout(Duration::from_millis(20), child.wait()).await {
                Ok(status) => break Some(status),
                Err(_) => cpu = cpu.max(cpu_seconds(&child)),
            }
            if patience.is_over().await {
                break None;
            }
        };
        process.cpu_seconds += cpu;
        let Some(status) = ended else {
            child.kill().await?;
            bail!("{} did not end within {:.0?} of SIGTERM", self.name, patience.waited());
        };
        Ok(status?)
    }

    /// Deletes all data of the node.
    ///
    /// # Errors
    /// The node is running, or the directory cannot be removed.
    pub async fn wipe(&self) -> Result<()> {
        ensure!(self.life().await == Life::Down, "{} runs: it cannot be wiped", self.name);
        if self.data_dir.exists() {
            std::fs::remove_dir_all(&self.data_dir)
                .with_context(|| self.data_dir.display().to_string())?;
        }
        Ok(())
    }

    /// Empties the data directory, although the node may be running.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn delete_files(&self) -> Result<()> {
        for entry in Vec::from_iter(std::fs::read_dir(&self.data_dir)?) {
            let path = entry?.path();
            // The node is writing meanwhile, so a directory may not be empty at the end.
            let _ = std::fs::remove_file(&path).or_else(|_| std::fs::remove_dir_all(&path));
        }
        Ok(())
    }

    /// Lists the files on the node's disk that hold history which is no longer in memory.
    ///
    /// # Errors
    /// Reading the directory failed.
    pub fn history_files(&self) -> Result<Vec<PathBuf>> {
        self.shard_files("rollups-")
    }

    /// The files of all its shards whose names begin with `prefix`.
    ///
    /// # Errors
    /// A directory cannot be read.
    pub fn shard_files(&self, prefix: &str) -> Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for shard in std::fs::read_dir(self.data_dir.join("shards"))? {
            for file in std::fs::read_dir(shard?.path())? {
                let file = file?;
                if file.file_name().to_string_lossy().starts_with(prefix) {
                    files.push(file.path());
                }
            }
        }
        Ok(files)
    }

    /// Flips one bit in each history file on its disk. Returns the number of files.
    ///
    /// # Errors
    /// The node is running, or a file cannot be read or written.
    pub async fn damage_history(&self) -> Result<usize> {
        self.flip_bits(self.history_files()?).await
    }

    /// Like [`Self::damage_history`], for raw events that are not in Parquet yet.
    ///
    /// # Errors
    /// As [`Self::damage_history`].
    pub async fn damage_raw_events(&self) -> Result<usize> {
        self.flip_bits(self.shard_files("events-")?).await
    }

    /// Like [`Self::damage_history`], for journey rows.
    ///
    /// # Errors
    /// As [`Self::damage_history`].
    pub async fn damage_journey_rows(&self) -> Result<usize> {
        self.flip_bits(self.shard_files("journeys-")?).await
    }

    /// Flips one bit in each of these files.
    ///
    /// # Errors
    /// As [`Self::damage_history`].
    pub async fn flip_bits(&self, files: Vec<PathBuf>) -> Result<usize> {
        ensure!(self.life().await == Life::Down, "{} runs: its files are in use", self.name);
        for file in &files {
            let mut bytes = std::fs::read(file)?;
            let middle = bytes.len() / 2;
            bytes.get_mut(middle).map(|byte| *byte ^= 4).context("an empty file")?;
            std::fs::write(file, bytes)?;
        }
        Ok(files.len())
    }

    /// Overwrites the manifests of all replicas of a node that is down, so that none of them opens.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn damage_snapshots(&self) -> Result<()> {
        for shard in std::fs::read_dir(self.data_dir.join("shards"))? {
            std::fs::write(shard?.path().join("snapshot"), "damaged")?;
        }
        Ok(())
    }

    fn kept_disk(&self) -> PathBuf {
        self.data_dir.with_extension("older")
    }

    /// Copies the disk as it is now, like a snapshot of a virtual machine: nothing is written
    /// during the copy.
    ///
    /// # Errors
    /// The node is not running, or copying failed.
    pub async fn keep_disk(&self) -> Result<()> {
        self.pause().await?;
        let (from, to) = (self.data_dir.clone(), self.kept_disk());
        let copied = tokio::task::spawn_blocking(move || copy_all(&from, &to)).await;
        self.resume().await?;
        copied?.with_context(|| format!("copying {}", self.data_dir.display()))
    }

    /// Replaces the disk by the copy that was made earlier.
    ///
    /// # Errors
    /// The node is running, or there is no copy.
    pub async fn set_disk_back(&self) -> Result<()> {
        self.wipe().await?;
        std::fs::rename(self.kept_disk(), &self.data_dir)
            .with_context(|| self.kept_disk().display().to_string())
    }

    /// Returns the CPU time of all runs of the node, in seconds.
    pub async fn cpu_seconds(&self) -> f64 {
        let process = self.process.lock().await;
        process.cpu_seconds + process.child.as_ref().map_or(0.0, cpu_seconds)
    }

    /// Returns the end of the node's log.
    pub fn log_tail(&self) -> String {
        tail(&self.log).unwrap_or_else(|error| format!("{}: {error}", self.log.display()))
    }
}

fn copy_all(from: &Path, to: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_all(&entry.path(), &to)?;
        } else {
            std::fs::copy(entry.path(), &to)?;
        }
    }
    Ok(())
}

fn pid(child: Option<&Child>) -> Result<Pid> {
    let id = child.and_then(Child::id).context("the node does not run")?;
    Pid::from_raw(i32::try_from(id)?).context("a process id")
}

/// Returns the user and system CPU time from `/proc/PID/stat` (proc(5): fields 14 and 15, located
/// by counting from the end of the name in parentheses).
fn cpu_seconds(child: &Child) -> f64 {
    let read = || {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", child.id()?)).ok()?;
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        let ticks: u64 =
            fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
        Some(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
    };
    read().unwrap_or(0.0)
}

fn tail(path: &Path) -> Result<String> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
