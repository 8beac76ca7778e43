//! Starts the SQL process on demand, monitors it, and restarts it after it exits. The process exits
//! when its sockets close, so it never outlives this node, even if the node crashes.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdStream;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::sql::{EXIT_OVERRUN, Setup};
use tallymesh_supervision::{Context, Failures};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::config;

/// Name of the program, in the same directory as this one.
const PROGRAM: &str = "tallymesh-sql";
/// Maximum wait for the process to start.
const START_TIME_MAX: Duration = Duration::from_secs(15);
/// Maximum size of replies without rows, which are errors and descriptions.
const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// Maximum number of bytes of one answer in transit (HTTP/2 flow control).
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// Maximum number of bytes in transit for all answers together. There are at most 200 answers at a
/// time, so a slow reader does not hold up the others.
const CONNECTION_WINDOW_BYTES: u32 = 256 << 20;
/// Maximum number of bytes that are logged of each output line.
const LOG_LINE_BYTES_MAX: usize = 1_000;

/// A query was not answered because the process exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessExited {
    /// This query caused the exit: no other query was running.
    BecauseOfThis,
    /// Another query may have been the cause.
    CauseUnknown,
}

#[derive(Clone)]
enum State {
    /// No query has arrived yet, or the process is starting.
    Idle,
    Runs(Arc<Running>),
    /// The process cannot run. Contains the reason, which is shown to clients.
    Unavailable(String),
}

/// One run of the process.
pub struct Running {
    sender: SendRequest<Full<Bytes>>,
    /// Number of unanswered queries.
    open: AtomicUsize,
    /// Cause of the exit, once it is known.
    ended: watch::Sender<Option<ProcessExited>>,
    kill: Notify,
    is_killed: AtomicBool,
}

pub struct Process {
    program: PathBuf,
    setup: Setup,
    start_requested: Notify,
    state: watch::Sender<State>,
}

/// Makes a path absolute, because the process has another working directory.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Returns the path of the SQL program: the configured one, or else the one next to the current
/// executable.
fn program(config: &config::Sql) -> PathBuf {
    if !config.program.is_empty() {
        return PathBuf::from(&config.program);
    }
    std::env::current_exe().unwrap_or_default().with_file_name(PROGRAM)
}

impl Process {
    pub fn new(config: &config::Sql, data_dir: &Path) -> Self {
        let setup = Setup {
            memory_bytes: config.memory.0,
            queries_max: config.concurrency,
            spill_dir: absolute(&data_dir.join(config::data_dir::SPILL)).display().to_string(),
        };
        Self {
            program: absolute(&program(config)),
            setup,
            start_requested: Notify::new(),
            state: watch::Sender::new(State::Idle),
        }
    }

    /// Returns the running process, and starts it if necessary.
    ///
    /// # Errors
    /// 503, with the reason why the process does not run.
    pub async fn running(&self) -> Result<Arc<Running>, Problem> {
        let unavailable =
            |why: &str| Problem::new(ErrorCode::ShardUnavailable, why).retry_after_ms(5_000);
        let mut state = self.state.subscribe();
        // A missing program may have been installed meanwhile.
        self.state.send_if_modified(|state| {
            let was_missing = matches!(state, State::Unavailable(_));
            if was_missing {
                *state = State::Idle;
            }
            was_missing
        });
        self.start_requested.notify_one();
        let there = tokio::time::timeout(
            START_TIME_MAX,
            state.wait_for(|state| !matches!(state, State::Idle)),
        )
        .await;
        match there {
            Ok(Ok(state)) => match &*state {
                State::Runs(running) => Ok(running.clone()),
                State::Unavailable(why) => Err(unavailable(why)),
                State::Idle => {
                    Err(unavailable("the SQL process is being started: ask again in a moment"))
                }
            },
            Ok(Err(_)) => Err(unavailable("this node shuts down")),
            Err(_) => Err(unavailable("the SQL process is being started: ask again in a moment")),
        }
    }

    /// Runs until the node shuts down. `serve` answers requests of the process.
    pub async fn run<F: Future<Output = ()> + Send + 'static>(
        &self,
        mut context: Context,
        serve: impl Fn(UnixStream) -> F,
    ) {
        let mut failures = Failures::default();
        let mut logged: Option<String> = None;
        loop {
            if context.wait(self.start_requested.notified()).await.is_none() {
                return;
            }
            let began = Instant::now();
            let (mut child, running, stream) = match self.start().await {
                Ok(started) => {
                    logged = None;
                    started
                }
                Err(why) => {
                    // Every query tries again, so a cause is logged only when it is new.
                    if logged.as_ref() != Some(&why) {
                        tracing::warn!(error = why, "cannot start the SQL process");
                        logged = Some(why.clone());
                    }
                    self.state.send_replace(State::Unavailable(why));
                    continue;
                }
            };
            let mut server = tokio::spawn(serve(stream));
            self.state.send_replace(State::Runs(running.clone()));
            let ended = context.wait(wait_for_exit(&mut child, &running, &mut server)).await;
            self.state.send_replace(State::Idle);
            server.abort();
            // Dropping the child kills the process.
            let Some(status) = ended else { return };
            running.report_exit(status);
            failures = failures.after_run(began.elapsed());
            if !context.pause(failures.restart_delay()).await {
                return;
            }
        }
    }

    async fn start(&self) -> Result<(Child, Arc<Running>, UnixStream), String> {
        if !self.program.is_file() {
            return Err(format!(
                "SQL needs a separate program, which is missing at {}: build it with `make sql` \
                 (`make demo` does so while the demo runs already), or set its path in \
                 `sql.program`",
                self.program.display()
            ));
        }
        let failed =
            |error: io::Error| format!("{} does not start: {error}", self.program.display());
        // A killed process leaves its temporary files behind. An error is ignored here: it shows
        // when a query needs the directory.
        let _ = tokio::fs::remove_dir_all(&self.setup.spill_dir).await;
        std::fs::create_dir_all(&self.setup.spill_dir).map_err(failed)?;
        let (asks, input) = StdStream::pair().map_err(failed)?;
        let (answers, output) = StdStream::pair().map_err(failed)?;
        let setup = serde_json::to_string(&self.setup).unwrap_or_default();
        let mut command = Command::new(&self.program);
        // The environment may contain keys and addresses, which the process does not need.
        command.arg(setup).env_clear().current_dir("/").kill_on_drop(true);
        // Ctrl-C is only for the node, which answers pending queries before it exits.
        command.process_group(0);
        command.stdin(OwnedFd::from(input)).stdout(OwnedFd::from(output)).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(failed)?;
        // Close this node's copies of the child's sockets.
        drop(command);
        // This task and the one for the connection end when the process closes its end.
        if let Some(said) = child.stderr.take() {
            tokio::spawn(log_output(said));
        }
        let stream = |stream: StdStream| {
            stream.set_nonblocking(true).and_then(|()| UnixStream::from_std(stream)).map_err(failed)
        };
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let (sender, connection) = builder
            .handshake(TokioIo::new(stream(asks)?))
            .await
            .map_err(|error| format!("the SQL process does not answer: {error}"))?;
        tokio::spawn(connection);
        Ok((child, Arc::new(Running::new(sender)), stream(answers)?))
    }
}

async fn wait_for_exit(
    child: &mut Child,
    running: &Running,
    server: &mut JoinHandle<()>,
) -> Option<ExitStatus> {
    tokio::select! {
        status = child.wait() => return status.ok(),
        () = running.kill.notified() => {}
        // The process has closed the connection over which it reads tables, so it can answer no
        // more queries.
        _ = server => {}
    }
    // The process may have exited meanwhile. Then `wait` returns its own status.
    let _ = child.start_kill();
    child.wait().await.ok()
}

/// Logs what the process prints. Only for debugging, because a panic message may quote a query.
async fn log_output(said: tokio::process::ChildStderr) {
    let mut lines = BufReader::new(said).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        let shown = &line[..line.floor_char_boundary(LOG_LINE_BYTES_MAX.min(line.len()))];
        tracing::debug!(line = shown, "output of the SQL process");
    }
}

impl Running {
    fn new(sender: SendRequest<Full<Bytes>>) -> Self {
        let (open, is_killed) = (AtomicUsize::new(0), AtomicBool::new(false));
        Self { sender, open, ended: watch::Sender::new(None), kill: Notify::new(), is_killed }
    }

    /// Sends a request to the SQL process and waits for the response.
    ///
    /// # Errors
    /// Fails if the process exited before it answered.
    pub async fn ask(
        &self,
        path: &str,
        body: Full<Bytes>,
    ) -> Result<Response<Incoming>, ProcessExited> {
        // Another query may have crashed the process while tables were copied for this one.
        if self.ended.borrow().is_some() {
            return Err(ProcessExited::CauseUnknown);
        }
        let mut sender = self.sender.clone();
        let Ok(request) = Request::post(format!("http://sql{path}")).body(body) else {
            return Err(ProcessExited::CauseUnknown);
        };
        let open = self.pending();
        let asked = async {
            sender.ready().await?;
            sender.send_request(request).await
        };
        match asked.await {
            Ok(response) => Ok(response),
            // This query counts as unanswered until the cause is known: the cause is determined
            // from the number of unanswered queries.
            Err(_) => {
                let mut ended = self.ended.subscribe();
                let known =
                    tokio::time::timeout(START_TIME_MAX, ended.wait_for(Option::is_some)).await;
                let exited = known
                    .ok()
                    .and_then(Result::ok)
                    .and_then(|exited| *exited)
                    .unwrap_or(ProcessExited::CauseUnknown);
                drop(open);
                Err(exited)
            }
        }
    }

    /// Counts a query as unanswered until the guard is dropped.
    pub fn pending(&self) -> PendingGuard<'_> {
        self.open.fetch_add(1, Ordering::Relaxed);
        PendingGuard(&self.open)
    }

    /// Kills the process, because it does not react any more.
    pub fn kill(&self) {
        self.is_killed.store(true, Ordering::Relaxed);
        self.kill.notify_one();
    }

    fn report_exit(&self, status: Option<ExitStatus>) {
        // In these cases, the query that caused the exit has already been answered with an error.
        let is_known = self.is_killed.load(Ordering::Relaxed)
            || status.is_some_and(|status| status.code() == Some(EXIT_OVERRUN));
        let is_alone = self.open.load(Ordering::Relaxed) == 1;
        let status = status.map(|status| status.to_string()).unwrap_or_default();
        if is_known {
            tracing::info!(status, "the SQL process exited; it restarts for the next query");
        } else {
            tracing::warn!(
                error = status,
                "the SQL process exited unexpectedly; it restarts for the next query. If this \
                 repeats, check free memory and sql.memory; logs.level `debug` shows its output"
            );
        }
        self.ended.send_replace(Some(if is_alone && !is_known {
            ProcessExited::BecauseOfThis
        } else {
            ProcessExited::CauseUnknown
        }));
    }
}

/// Counts a query as unanswered until dropped.
pub struct PendingGuard<'a>(&'a AtomicUsize);

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Reads the whole body of a response from the SQL process.
///
/// # Errors
/// Fails if the connection broke, or the body is too large.
pub async fn read_body(response: Response<Incoming>) -> Result<Bytes, Problem> {
    let body = Limited::new(response.into_body(), MESSAGE_BYTES_MAX).collect().await;
    body.map(|body| body.to_bytes()).map_err(|error| {
        Problem::new(ErrorCode::Internal, format!("the SQL process broke off: {error}"))
    })
}

/// Reads the error that the process returned.
pub async fn read_problem(response: Response<Incoming>) -> Problem {
    match read_body(response).await {
        Ok(body) => serde_json::from_slice(&body).unwrap_or_else(|error| {
            Problem::new(
                ErrorCode::Internal,
                format!("the SQL process is of another build: {error}"),
            )
        }),
        Err(problem) => problem,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_query_after_the_exit_was_not_its_cause() {
        let (ours, _theirs) = UnixStream::pair().expect("sockets");
        let (sender, _connection) = Builder::new(TokioExecutor::new())
            .handshake(TokioIo::new(ours))
            .await
            .expect("it is written");
        let running = Running::new(sender);
        running.ended.send_replace(Some(ProcessExited::BecauseOfThis));
        assert_eq!(
            running.ask("/ask", Full::default()).await.map(drop),
            Err(ProcessExited::CauseUnknown)
        );
    }
}
