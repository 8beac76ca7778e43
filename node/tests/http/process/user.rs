//! `tallymesh user`: one person's events, once or as they come.

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, Lines};
use tokio::process::ChildStdout;

use super::*;

type Printed = Lines<tokio::io::BufReader<ChildStdout>>;

/// Sends one event; `seed` waits for a node that is still starting.
pub(super) async fn send(url: &str, user: &str, name: &str, seconds_ago: i64) {
    let time = jiff::Timestamp::now().as_second() - seconds_ago;
    let event = json!({"event": name, "user_id": user, "timestamp": time});
    let mut command = tokio::process::Command::from(program());
    let dir = tempfile::tempdir().expect("temporary directory");
    let file = dir.path().join("event.ndjson");
    std::fs::write(&file, format!("{event}\n")).expect("writes");
    command.args(["seed", "--url", url, "--file"]).arg(file).kill_on_drop(true);
    let output = in_time("seed", command.output()).await.expect("runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

fn ada(url: &str, more: &[&str]) -> (tokio::process::Child, Printed) {
    let mut command = tokio::process::Command::from(program());
    command.args(["user", "ada", "-o", "json", "--url", url]).args(more).kill_on_drop(true);
    let mut child = command.spawn().expect("starts");
    let lines = tokio::io::BufReader::new(child.stdout.take().expect("piped")).lines();
    (child, lines)
}

/// The name of the next event that is printed; `None` at the end of the output.
async fn next(printed: &mut Printed) -> Option<String> {
    let line = in_time("a line", printed.next_line()).await.expect("UTF-8")?;
    let event: Value = serde_json::from_str(&line).expect("one event a line");
    Some(event["event"].as_str().expect("a name").to_owned())
}

#[tokio::test]
async fn a_user_is_followed_across_a_restart_and_each_event_is_printed_once() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = Running::start(serve(dir.path()));
    let url = node.url.clone();
    for (name, seconds_ago) in [("first", 30), ("second", 20), ("third", 10)] {
        send(&url, "ada", name, seconds_ago).await;
    }
    let (mut once, mut printed) = ada(&url, &[]);
    for name in [Some("third"), Some("second"), Some("first"), None] {
        assert_eq!(next(&mut printed).await.as_deref(), name);
    }
    assert!(in_time("its end", once.wait()).await.expect("ended").success());

    // It ends with its reader, although there is nothing more to write.
    let (mut piped, mut printed) = ada(&url, &["--follow", "--limit", "1"]);
    assert_eq!(next(&mut printed).await.as_deref(), Some("third"));
    drop(printed);
    assert!(in_time("its end", piped.wait()).await.expect("ended").success());

    let (mut following, mut printed) = ada(&url, &["--follow", "--limit", "2"]);
    for name in ["second", "third"] {
        assert_eq!(next(&mut printed).await.as_deref(), Some(name));
    }
    send(&url, "bob", "of_another", 0).await;
    send(&url, "ada", "late", 120).await;
    assert_eq!(next(&mut printed).await.as_deref(), Some("late"));

    drop(node);
    let mut warnings = tokio::io::BufReader::new(following.stderr.take().expect("piped")).lines();
    let warning = in_time("a warning", warnings.next_line()).await.expect("UTF-8");
    assert!(warning.as_ref().is_some_and(|text| text.contains("reconnecting")), "{warning:?}");
    let _node = Running::start(serve_on(url.strip_prefix("http://").expect("a URL"), dir.path()));
    send(&url, "ada", "after_restart", 0).await;
    assert_eq!(next(&mut printed).await.as_deref(), Some("after_restart"));

    let id = following.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).expect("running");
    kill_process(id, Signal::INT).expect("signalled");
    assert_eq!(next(&mut printed).await, None);
    assert_eq!(in_time("its end", following.wait()).await.expect("ended").code(), Some(0));
}
