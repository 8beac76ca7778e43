//! A real ClickHouse server for tests. `ops/setup.sh --clickhouse` installs it.

mod proxy;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::schema::Place;
use crate::server::{Server, Target};
pub use proxy::{FaultProxy, Harm};

/// Timeout for starting the server, which normally takes about a second.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);

/// A running server. It stops when this is dropped; its data stays in the directory.
pub struct TestServer {
    child: Option<Child>,
    dir: PathBuf,
    port: u16,
}

/// A user who may read and insert in `analytics`, but not create tables or delete rows.
pub const WRITER: &str = "node";
/// A user with all rights and a profile of its own.
pub const ADMIN: &str = "admin";
const USERS: &str = "<clickhouse>
  <profiles><default/><admin>{profile}</admin></profiles><quotas><default/></quotas><users>
  <default><password/><networks><ip>::/0</ip></networks></default>
  <admin><password/><networks><ip>::/0</ip></networks><profile>admin</profile></admin>
  <node><password/><networks><ip>::/0</ip></networks><grants><query>GRANT SELECT, INSERT ON \
                     analytics.*</query></grants></node>
</users></clickhouse>";

impl TestServer {
    /// Like [`Self::start`], with the user [`WRITER`].
    pub async fn start_with_writer(dir: &Path) -> Self {
        Self::start_with_profile(dir, &[]).await
    }

    /// Like [`Self::start_with_writer`], with these settings in the profile of [`ADMIN`].
    ///
    /// # Panics
    /// The directory cannot be written to.
    pub async fn start_with_profile(dir: &Path, settings: &[(&str, &str)]) -> Self {
        let users = dir.join("users.xml");
        let profile = settings.iter().map(|(name, value)| format!("<{name}>{value}</{name}>"));
        std::fs::write(&users, USERS.replace("{profile}", &String::from_iter(profile)))
            .expect("written");
        let config =
            format!("<clickhouse><users_config>{}</users_config></clickhouse>", users.display());
        std::fs::write(dir.join("config.xml"), config).expect("written");
        Self::start(dir).await
    }

    /// Starts a server on its own port, with its data in `dir`. Uses the `config.xml` in `dir` if
    /// there is one.
    ///
    /// # Panics
    /// If ClickHouse is not installed or does not start: a test that needs it must never pass
    /// without it.
    pub async fn start(dir: &Path) -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = listener.local_addr().expect("it is bound").port();
        drop(listener);
        let mut server = Self { child: None, dir: dir.to_owned(), port };
        server.restart().await;
        server
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    pub fn target(&self, database: &str) -> Target {
        let place = Place { database: database.to_owned(), cluster: None };
        Target { url: self.url(), place, user: "default".to_owned(), password: String::new() }
    }

    /// Kills the server, as a power cut would, except that the page cache survives.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Starts the server again on the same port with the same data.
    ///
    /// # Panics
    /// As [`Self::start`].
    pub async fn restart(&mut self) {
        self.kill();
        let named = std::env::var_os("TALLYMESH_CLICKHOUSE").map(PathBuf::from);
        let cache = || {
            std::env::var_os("XDG_CACHE_HOME")
                .map(PathBuf::from)
                .or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache")))
        };
        let program = named
            .or_else(|| Some(cache()?.join("tallymesh-clickhouse/clickhouse")))
            .expect("a home directory");
        assert!(
            program.exists(),
            "no ClickHouse at {}: run ops/setup.sh --clickhouse",
            program.display()
        );
        // The server only runs while the last query does, so that query sleeps for a very long
        // time.
        let script = "SYSTEM START LISTEN HTTP; SELECT sleepEachRow(1) FROM numbers(100000000) \
                      SETTINGS max_block_size = 1, function_sleep_max_microseconds_per_block = 0 \
                      FORMAT Null";
        let mut command = Command::new(&program);
        command.arg("--path").arg(&self.dir).args([
            "--listen_host",
            "127.0.0.1",
            "--http_port",
            &self.port.to_string(),
            "--query",
            script,
        ]);
        let config = self.dir.join("config.xml");
        if config.exists() {
            command.arg("--config-file").arg(config);
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        self.child = Some(
            command.spawn().unwrap_or_else(|e| panic!("{} does not start: {e}", program.display())),
        );
        let server = Server::new(&self.target("default"));
        let up = async {
            while server.run("SELECT 1").await.is_err() {
                tokio::time::sleep(POLL).await;
            }
        };
        tokio::time::timeout(START_TIMEOUT, up).await.expect("ClickHouse comes up");
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.kill();
    }
}
