//! `tallymesh demo --nodes N` as a process with children: its output, failures of its nodes, and
//! its end.

mod keys;

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, ChildStderr, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, test_kill_process};

/// Generous enough for a debug build on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);
const LOOK_EVERY: Duration = Duration::from_millis(50);

struct Demo {
    child: Child,
    said: BufReader<ChildStderr>,
    /// All output so far, which says why if it ends early.
    output: String,
    /// Process ids of the nodes, from the banner.
    pids: Vec<Pid>,
}

impl Demo {
    fn start(dir: &Path, nodes: usize, flags: &[&str]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tallymesh"));
        command
            .args([
                "demo",
                "--nodes",
                &nodes.to_string(),
                "--rate",
                "0.2",
                "--http",
                "127.0.0.1:0",
                "--data-dir",
            ])
            .arg(dir)
            .args(flags);
        Self::of(command, nodes)
    }

    /// Runs a command, and reads its output until it has named so many processes.
    fn of(mut command: Command, nodes: usize) -> Self {
        command.env_clear().env("TALLYMESH_DISK__READONLY_BELOW", "1MiB");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("starts");
        let said = BufReader::new(child.stderr.take().expect("piped"));
        let mut demo = Self { child, said, output: String::new(), pids: Vec::new() };
        while demo.pids.len() < nodes {
            let line = demo.line();
            demo.pids.extend(pid_in(&line));
        }
        demo
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        assert!(self.said.read_line(&mut line).expect("UTF-8") > 0, "it ended:\n{}", self.output);
        self.output.push_str(&line);
        line
    }

    /// Reads the output until a line contains this text. Returns the line.
    fn until(&mut self, text: &str) -> String {
        loop {
            let line = self.line();
            if line.contains(text) {
                return line;
            }
        }
    }

    /// Reads the output until each of these texts has appeared, in any order. Returns their lines.
    fn until_all<const N: usize>(&mut self, texts: [&str; N]) -> [String; N] {
        let mut found = texts.map(|_| None);
        while found.iter().any(Option::is_none) {
            let line = self.line();
            for (_, found) in texts.iter().zip(&mut found).filter(|(text, _)| line.contains(*text))
            {
                *found = Some(line.clone());
            }
        }
        found.map(Option::unwrap_or_default)
    }

    fn all_end(&self) {
        let gone = |pid: &Pid| test_kill_process(*pid).is_err() || is_zombie(*pid);
        for _ in 0..PATIENCE.as_millis() / LOOK_EVERY.as_millis() {
            if self.pids.iter().all(gone) {
                return;
            }
            #[expect(
                clippy::disallowed_methods,
                reason = "a process of somebody else ends, and nobody says so"
            )]
            std::thread::sleep(LOOK_EVERY);
        }
        panic!("nodes are left behind: {:?}", self.pids);
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        // The nodes exit with their parent.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn pid_in(line: &str) -> Option<Pid> {
    let at = line.find("pid ")?;
    let digits: String = line[at + 4..].chars().take_while(char::is_ascii_digit).collect();
    Pid::from_raw(digits.parse().ok()?)
}

/// Whether the process has exited but has not been reaped yet.
fn is_zombie(pid: Pid) -> bool {
    let stat =
        std::fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).unwrap_or_default();
    stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('Z'))
}

#[test]
fn three_nodes_go_on_without_one_start_it_again_when_asked_and_end_together() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut demo = Demo::start(dir.path(), 3, &["--restart"]);
    kill_process(demo.pids[1], Signal::KILL).expect("killed");
    demo.until("n2 (pid");
    let [again, went_on] = demo.until_all(["n2 was restarted", "after n2 had failed"]);
    demo.pids[1] = pid_in(&again).expect("a new process");
    assert!(went_on.contains("✓") && went_on.contains("writes continued"), "{went_on}");
    kill_process(Pid::from_child(&demo.child), Signal::INT).expect("signalled");
    demo.until("Stopped. No events are lost");
    assert_eq!(demo.child.wait().expect("ended").code(), Some(0));
    demo.all_end();

    let mut other = Command::new(env!("CARGO_BIN_EXE_tallymesh"));
    let refused = other
        .args(["demo", "--nodes", "2", "--http", "127.0.0.1:0", "--data-dir"])
        .arg(dir.path())
        .output()
        .expect("runs");
    assert_eq!(refused.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("data of 3 nodes"));
}

#[test]
fn nodes_of_a_demo_that_is_killed_end_too() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut demo = Demo::start(dir.path(), 2, &[]);
    demo.child.kill().expect("killed");
    demo.child.wait().expect("ended");
    demo.all_end();
}

#[test]
fn a_demo_ends_with_the_shell_that_make_has_started_it_in() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let script = r#""$0" demo --rate 0.2 --http 127.0.0.1:0 --data-dir "$1" --ends-with $$ & \
                    echo "pid $!" >&2; wait"#;
    let mut shell = Command::new("sh");
    shell.args(["-c", script, env!("CARGO_BIN_EXE_tallymesh")]).arg(dir.path());
    let mut demo = Demo::of(shell, 1);
    demo.until("Press Ctrl-C");
    demo.child.kill().expect("killed");
    demo.all_end();
}
