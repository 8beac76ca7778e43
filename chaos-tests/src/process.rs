//! A single node as a real process, which can be killed and restarted.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use reqwest::Client;
use serde_json::Value;

use crate::patience::Patience;

/// Maximum time for a node to become ready, on an idle machine.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// Interval between checks of a starting node, in milliseconds.
const POLL_MS: u64 = 20;
/// Timeout of one check. A request sent while a node was dying has been seen to hang forever
/// without a connection. After the timeout, the next check finds the node running.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// Finds the built binary: either in a folder above this test's executable, or at the path in
/// `TALLYMESH_BIN`.
///
/// # Errors
/// It has not been built.
pub fn binary() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("TALLYMESH_BIN") {
        return Ok(path.into());
    }
    let own = std::env::current_exe()?;
    // Cargo does not promise how deep below the programs it puts tests.
    let found = own.ancestors().map(|dir| dir.join("tallymesh")).find(|path| path.is_file());
    found.with_context(|| {
        let own = own.display();
        format!("no `tallymesh` above {own}: run `cargo build` first, or set TALLYMESH_BIN")
    })
}

/// Finds a program that tests need. Its path is taken from the environment variable `variable`, or
/// else is `cached` within the user's cache directory, where `ops/setup.sh` installs it when given
/// `option`.
///
/// # Errors
/// The program does not exist.
pub fn tool(variable: &str, cached: &str, option: &str) -> Result<PathBuf> {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let cache = cache.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache")));
    let named = std::env::var_os(variable).map(PathBuf::from);
    let program =
        named.or_else(|| Some(cache?.join(cached))).context("there is no home directory")?;
    if !program.exists() {
        bail!(
            "{} does not exist: install it with `ops/setup.sh {option}`, or set {variable}",
            program.display()
        );
    }
    Ok(program)
}

/// A running node, which is killed when this is dropped.
pub struct Node {
    child: Child,
    pub url: String,
}

impl Node {
    /// Finds a free address, which the node keeps after a restart. It is not 127.0.0.1, because
    /// outgoing connections from there could take the port meanwhile.
    ///
    /// # Errors
    /// No port is free.
    pub fn free_address() -> Result<String> {
        let [_, a, b, c] = std::process::id().to_be_bytes();
        Ok(TcpListener::bind(format!("127.{}.{b}.{c}:0", 1 + a % 250))?.local_addr()?.to_string())
    }

    /// Starts `tallymesh serve` and waits until it is ready.
    ///
    /// # Errors
    /// It exits, or is not ready in time. Its stderr is passed through.
    pub async fn start(
        client: &Client,
        address: &str,
        config: &Path,
        data_dir: &Path,
    ) -> Result<Self> {
        let mut child = Command::new(binary()?)
            .args(["serve", "--http", address, "--set", "logs.level=warn"])
            .arg("--config")
            .arg(config)
            .arg("--data-dir")
            .arg(data_dir)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .context("starting tallymesh")?;
        let url = format!("http://{address}");
        let mut patience = Patience::new(READY_WITHIN);
        let ready = async {
            loop {
                if let Some(status) = child.try_wait()? {
                    bail!("the node exited during startup: {status}");
                }
                let said =
                    match client.get(format!("{url}/ready")).timeout(POLL_TIMEOUT).send().await {
                        Ok(answer) if answer.status().is_success() => return Ok(()),
                        Ok(answer) => format!(
                            "{}: {}",
                            answer.status(),
                            answer.text().await.unwrap_or_default()
                        ),
                        Err(error) => format!("{error:?}"),
                    };
                if patience.is_over().await {
                    bail!("not ready after {:.0?}; its last answer: {said}", patience.waited());
                }
                tokio::time::sleep(Duration::from_millis(POLL_MS)).await;
            }
        };
        let result = ready.await;
        let node = Self { child, url };
        result.map(|()| node)
    }

    /// Kills the process with SIGKILL, so that it cannot flush anything.
    ///
    /// # Errors
    /// The process cannot be waited for.
    pub fn kill(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM, and returns the exit code.
    ///
    /// # Errors
    /// The signal cannot be sent, or the node does not exit.
    pub fn terminate(mut self) -> Result<Option<i32>> {
        let sent = Command::new("kill").arg("-TERM").arg(self.child.id().to_string()).status()?;
        anyhow::ensure!(sent.success(), "kill -TERM failed");
        Ok(self.child.wait()?.code())
    }

    /// Sends `GET path`, which must return 200 with JSON.
    ///
    /// # Errors
    /// Any other answer, with its body.
    pub async fn get(&self, client: &Client, path: &str, query: &[(&str, &str)]) -> Result<Value> {
        let answer = client.get(format!("{}{path}", self.url)).query(query).send().await?;
        let status = answer.status();
        let text = answer.text().await?;
        anyhow::ensure!(status.is_success(), "GET {path} {query:?}: {status}: {text}");
        Ok(serde_json::from_str(&text)?)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            let _ = self.kill();
        }
    }
}
