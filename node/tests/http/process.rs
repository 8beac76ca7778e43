//! The program as a child process: exit codes, signals and output.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, ChildStderr, Command, Output, Stdio};

use super::harness::{in_time, small_config};

mod file_size;
mod logs;
mod read;
mod seed;
mod sql;
mod user;

pub fn program() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tallymesh"));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.env_clear();
    command
}

fn serve(dir: &Path) -> Command {
    serve_on("127.0.0.1:0", dir)
}

fn serve_on(address: &str, dir: &Path) -> Command {
    let mut command = program();
    let free_disk = format!("disk.readonly_below={}", small_config(dir).disk.readonly_below);
    command.args(["serve", "--http", address, "--set", &free_disk, "--set", "cluster.shards=2"]);
    command.arg("--data-dir").arg(dir.join("data"));
    command
}

/// Runs the program until it exits, with a time limit in case a node starts although it should
/// refuse to.
fn run(command: Command) -> (i32, String) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let output = async {
        in_time("its end", tokio::process::Command::from(command).kill_on_drop(true).output()).await
    };
    let Output { status, stderr, .. } = runtime.block_on(output).expect("runs");
    (status.code().expect("no signal"), String::from_utf8_lossy(&stderr).into_owned())
}

/// A running node. It is killed when this is dropped.
pub struct Running {
    child: Child,
    pub url: String,
    log: BufReader<ChildStderr>,
}

impl Running {
    /// Starts the node and reads its log up to the line that contains the URL.
    pub fn start(mut command: Command) -> Self {
        let mut child = command.spawn().expect("starts");
        let log = BufReader::new(child.stderr.take().expect("piped"));
        let mut running = Self { child, url: String::new(), log };
        let mut line = String::new();
        while running.url.is_empty() {
            line.clear();
            assert!(
                running.log.read_line(&mut line).expect("UTF-8") > 0,
                "ended before it was ready"
            );
            if let Some(at) = line.find("http://") {
                running.url =
                    line[at..].split([' ', '"', '\n', '\u{1b}']).next().expect("a URL").to_owned();
            }
        }
        running
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // It has usually exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn wrong_settings_exit_with_2_and_name_the_key() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let with = |args: &[&str]| {
        let mut command = serve(dir.path());
        command.args(args);
        run(command)
    };
    let (code, error) = with(&["--set", "http.adr=x"]);
    assert!(
        code == 2 && error.contains("http.adr") && error.contains("did you mean `http.addr`"),
        "{code} {error}"
    );
    let (code, error) = with(&["--set", "retention.minute=8y"]);
    assert!(
        code == 2 && error.contains("retention.minute") && error.contains("retention.hour"),
        "{code} {error}"
    );
    let (code, error) = with(&["--config", "/nowhere/cluster.toml"]);
    assert!(code == 2 && error.contains("/nowhere/cluster.toml"), "{code} {error}");
    let (code, error) = with(&["--no-such-flag"]);
    assert!(code == 2 && error.contains("--no-such-flag"), "{code} {error}");
    let mut command = serve(dir.path());
    command.env("TALLYMESH_WINDOWS__LATNESS", "1m");
    let (code, error) = run(command);
    assert!(
        code == 2
            && error.contains("TALLYMESH_WINDOWS__LATNESS")
            && error.contains("windows.lateness"),
        "{code} {error}"
    );
}

#[test]
fn a_signal_ends_it_with_0_and_what_cannot_start_exits_with_1() {
    let dir = tempfile::tempdir().expect("temporary directory");
    for signal in [rustix::process::Signal::TERM, rustix::process::Signal::INT] {
        let mut node = Running::start(serve(dir.path()));
        let (code, error) = run(serve(dir.path()));
        assert!(
            code == 1 && error.contains(&dir.path().join("data").display().to_string()),
            "{code} {error}"
        );
        let port = node.url.strip_prefix("http://").expect("a URL");
        let (code, error) = run(serve_on(port, &dir.path().join("other")));
        assert!(code == 1 && error.contains("--http"), "{code} {error}");
        let id = rustix::process::Pid::from_child(&node.child);
        // The first two are ignored.
        for signal in [rustix::process::Signal::USR2, rustix::process::Signal::USR1, signal] {
            rustix::process::kill_process(id, signal).expect("signalled");
        }
        assert_eq!(node.child.wait().expect("ended").code(), Some(0));
    }
}

#[test]
fn a_second_ctrl_c_ends_it_at_once() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut session = super::terminal::Session::start(|command| {
        command.args(serve(dir.path()).get_args()).arg("--set=node.shutdown_grace=1h");
    });
    session.until("http://");
    session.press(b"\x03");
    session.until("Ctrl-C again");
    session.press(b"\x03");
    assert_eq!(session.exit_code(), Some(130));
}

#[test]
fn files_that_the_node_did_not_write_are_not_deleted() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let write = |name: &str| {
        let path = dir.path().join("data").join(name);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("creates");
        std::fs::write(&path, "").expect("writes");
        path
    };
    for name in ["tables/prices.csv", "history/2026.txt"] {
        let path = write(name);
        let (_, error) = run(serve(dir.path()));
        assert!(error.contains("that the node would delete"), "{error}");
        std::fs::remove_file(path).expect("is still there");
    }
    std::os::unix::fs::symlink("data", dir.path().join("link")).expect("links");
    let mut nested = serve(dir.path());
    nested.arg(format!("--set=lake.url=file://{}/link/x/../tables/cold", dir.path().display()));
    let (code, error) = run(nested);
    assert!(code == 2 && error.contains("where the node deletes files"), "{code} {error}");

    drop(Running::start(serve(dir.path())));
    let files = ["sql/report.sql", "sql/17", "sql/spill/rows"].map(write);
    let _node = Running::start(serve(dir.path()));
    assert_eq!(files.map(|path| path.exists()), [true, false, false]);
}

#[test]
fn a_directory_that_cannot_be_written_is_named() {
    // Nobody can create a directory here, not even root.
    let (code, error) = run(serve(Path::new("/proc/tallymesh")));
    assert!(code == 1 && error.contains("/proc/tallymesh"), "{code} {error}");
}

/// The sum of a metric's series, read on a new connection.
fn metric(url: &str, name: &str) -> f64 {
    let mut stream =
        TcpStream::connect(url.strip_prefix("http://").expect("a URL")).expect("connected");
    stream
        .write_all(b"GET /metrics HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")
        .expect("sent");
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("answered");
    let line =
        text.lines().find(|l| l.strip_prefix(name).is_some_and(|rest| rest.starts_with(' ')));
    line.and_then(|l| l.rsplit(' ').next()?.parse().ok())
        .unwrap_or_else(|| panic!("{name} in {text}"))
}

/// Sends a request and returns the node's first answer. The connection stays open.
fn first_answer(mut stream: &TcpStream) -> String {
    // A refused connection may be closed already; its answer can still be read.
    let _ = stream.write_all(b"GET /ready HTTP/1.1\r\nhost: x\r\n\r\n");
    let mut said = [0; 2_048];
    let read = stream.read(&mut said).expect("answered");
    String::from_utf8_lossy(&said[..read]).into_owned()
}

#[test]
fn five_thousand_idle_connections_cost_little_and_the_node_goes_on() {
    const IDLE: usize = 5_000;
    // Most shells and service managers set an open-file limit that is too low for the number of
    // connections, so the node raises the limit itself.
    tallymesh_node::config::open_files::raise_limit();
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut program = Command::new("sh");
    program.args(["-c", "ulimit -Sn 1024; exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_tallymesh")]);
    let of_serve = serve(dir.path());
    program
        .args(of_serve.get_args())
        .args(["--set", &format!("clients.connections_max={}", IDLE + 8)]);
    program.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let node = Running::start(program);
    let address = node.url.strip_prefix("http://").expect("a URL");
    let before = metric(&node.url, "process_resident_memory_bytes");
    let idle: Vec<TcpStream> = (0..IDLE)
        .map(|i| {
            let mut stream = TcpStream::connect(address).expect("connected");
            if i % 2 == 0 {
                // Half of them have sent a request and stay open.
                stream.write_all(b"GET /ready HTTP/1.1\r\nhost: x\r\n\r\n").expect("sent");
                let read = stream.read(&mut [0; 1_024]).expect("answered");
                assert!(read > 0);
            }
            stream
        })
        .collect();
    assert!(metric(&node.url, "tallymesh_http_connections") >= IDLE as f64);
    let each = (metric(&node.url, "process_resident_memory_bytes") - before) / IDLE as f64;
    println!("{each:.0} bytes of memory for each idle connection");
    assert!(each < 48_000.0, "{each} bytes for each idle connection");
    // Eight more connections fit, or fewer while the node has not yet closed those that read its
    // metrics. So one of nine is certain to be refused, but it is unknown which.
    let more: Vec<TcpStream> =
        (0..9).map(|_| TcpStream::connect(address).expect("connected")).collect();
    let answers: Vec<String> = more.iter().map(first_answer).collect();
    let is_refusal = |said: &String| said.starts_with("HTTP/1.1 429 ");
    let refused = answers.iter().find(|said| is_refusal(said));
    assert!(refused.is_some_and(|said| said.contains("rate_limited")), "{answers:?}");
    drop(idle);
}

#[test]
fn completions_are_printed() {
    let mut command = program();
    command.args(["completions", "bash"]);
    let output = command.output().expect("runs");
    assert!(
        output.status.success() && String::from_utf8_lossy(&output.stdout).contains("tallymesh")
    );
}

#[test]
fn a_cut_table_says_that_there_is_more_also_as_csv() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let running = Running::start(serve(dir.path()));
    let file = dir.path().join("events.ndjson");
    std::fs::write(&file, "{\"event\":\"a\"}\n{\"event\":\"b\"}\n").expect("writes");
    let ask = |args: &[&str]| {
        let mut command = program();
        command.args(args).args(["--url", &running.url]);
        run(command)
    };
    assert_eq!(ask(&["seed", "--file", file.to_str().expect("UTF-8")]).0, 0);
    for format in ["csv", "table"] {
        let query = ["query", "--metric", "*", "--group-by", "event", "-o", format];
        let (code, said) = ask(&[&query[..], &["--limit", "1"]].concat());
        assert!(code == 0 && said.contains("--cursor"), "{format}: {code} {said}");
        let (code, said) = ask(&query);
        assert!(code == 0 && !said.contains("--cursor"), "{format}: {code} {said}");
    }
}

#[tokio::test]
async fn a_redirect_is_named_and_not_followed() {
    let moved = async || axum::response::Redirect::to("https://events.example/");
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("its address"));
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(moved)).into_future());
    for words in [["query", "--metric", "a"], ["seed", "--count", "1"]] {
        let mut command = program();
        command.args(words).args(["--url", &url]);
        let (code, said) = tokio::task::spawn_blocking(move || run(command)).await.expect("runs");
        assert!(code == 2 && said.contains("redirects to https://events.example/"), "{said}");
    }
}

#[tokio::test]
async fn an_incomplete_later_page_of_a_csv_export_is_reported() {
    let page = |uri: axum::http::Uri| {
        let is_first = !uri.to_string().contains("cursor=");
        let receipt = serde_json::json!({
            "complete": is_first, "from": "", "to": "", "shards": {"asked": 1, "answered": 1},
            "freshness_ms": 0, "error": {}, "sampled": 1, "other_share": 0, "sources": [],
            "grain": "1m", "took_ms": 0,
        });
        let cursor = is_first.then_some([("tallymesh-cursor", "next")]);
        std::future::ready((cursor, [("tallymesh-receipt", receipt.to_string())], "count\r\n1\r\n"))
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("its address"));
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(page)).into_future());
    let mut command = program();
    command.args(["query", "--metric", "a", "-o", "csv", "--url", &url]);
    let (code, said) = tokio::task::spawn_blocking(move || run(command)).await.expect("runs");
    assert_eq!((code, said.matches("INCOMPLETE").count()), (0, 1), "{said}");
}

#[test]
fn output_that_nobody_reads_is_no_error_and_a_full_disk_is_one() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = Running::start(serve(dir.path()));
    for args in [&["lake", "url", "--url", &node.url][..], &["completions", "bash"]] {
        let (_, unread) = std::io::pipe().expect("a pipe");
        let full = std::fs::File::options().write(true).open("/dev/full").expect("opens");
        for (out, code) in [(Stdio::from(unread), 0), (full.into(), 1)] {
            let ended = program().args(args).stdout(out).output().expect("runs");
            assert_eq!(ended.status.code(), Some(code), "{ended:?}");
        }
    }
}
