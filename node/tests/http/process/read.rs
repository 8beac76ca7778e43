//! Commands that read from a node, as scripts use them.

use tokio::io::AsyncBufReadExt;

use super::user::send;
use super::{Running, program, serve};
use crate::http::harness::in_time;

fn command(node: &Running, arguments: &[&str]) -> tokio::process::Command {
    let mut command = tokio::process::Command::from(program());
    command.args(arguments).args(["--url", &node.url]).kill_on_drop(true);
    command
}

#[tokio::test]
async fn endless_commands_end_with_their_reader() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = Running::start(serve(dir.path()));
    send(&node.url, "ada", "open", 10).await;
    for arguments in [&["tail", "-o", "csv"][..], &["cluster", "status", "--watch", "-o", "json"]] {
        let mut child = command(&node, arguments).spawn().expect("starts");
        let mut printed = tokio::io::BufReader::new(child.stdout.take().expect("piped")).lines();
        assert!(in_time("a line", printed.next_line()).await.expect("UTF-8").is_some());
        drop(printed);
        assert!(in_time("its end", child.wait()).await.expect("ended").success(), "{arguments:?}");
    }
}

#[tokio::test]
async fn retention_leaves_periods_empty_that_have_not_begun() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = Running::start(serve(dir.path()));
    send(&node.url, "ada", "signup", 10).await;
    let mut retention = command(&node, &["retention", "signup", "--periods", "3", "-o", "csv"]);
    let output = in_time("its end", retention.output()).await.expect("runs");
    let csv = String::from_utf8_lossy(&output.stdout);
    let cohort = csv.lines().find(|line| line.split(',').nth(1) == Some("1"));
    assert!(cohort.is_some_and(|line| line.ends_with(",,,")), "{output:?}");
}
