//! `tallymesh seed --file`: each line is counted once and on its own day, or reported.

use std::path::PathBuf;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::*;

struct Seeding {
    node: Running,
    dir: tempfile::TempDir,
}

impl Seeding {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("temporary directory");
        Self { node: Running::start(serve(dir.path())), dir }
    }

    fn file(&self, text: &str) -> PathBuf {
        let path = self.dir.path().join("events.ndjson");
        std::fs::write(&path, text).expect("writes");
        path
    }

    /// Runs seed with this file. Returns exit code, report and error output.
    fn seed(&self, text: &str, more: &[&str]) -> (i32, String, String) {
        let mut command = program();
        command.args(["seed", "--url", &self.node.url, "--file"]).arg(self.file(text)).args(more);
        let Output { status, stdout, stderr } = command.output().expect("runs");
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        (status.code().expect("no signal"), text(stdout), text(stderr))
    }

    /// Runs a command that must succeed, and returns its output.
    fn tell(&self, words: &[&str]) -> String {
        let output = program().args(words).env("TALLYMESH_URL", &self.node.url).output();
        let Output { status, stdout, stderr } = output.expect("runs");
        assert!(status.success(), "{words:?}: {}", String::from_utf8_lossy(&stderr));
        String::from_utf8_lossy(&stdout).into_owned()
    }

    /// `None` if the metric does not exist yet.
    fn count(&self, range: &[&str]) -> Option<u64> {
        let mut command = program();
        command
            .args(["query", "--url", &self.node.url, "--metric", "seeded", "-o", "json"])
            .args(range);
        let answer: Value = serde_json::from_slice(&command.output().expect("runs").stdout).ok()?;
        answer["data"][0]["values"]["count"].as_u64()
    }
}

/// Lines without ids at intervals of one minute, some of them twice.
fn lines(range: std::ops::Range<i64>, time: &str) -> Vec<String> {
    let start = jiff::Timestamp::now().as_second() / 60 * 60 - 40 * 86_400;
    range.map(|i| format!("{{\"event\":\"seeded\",\"{time}\":{}}}", start + i / 2 * 60)).collect()
}

#[test]
fn a_file_without_ids_counts_each_line_once_whatever_became_of_it() {
    let seeding = Seeding::new();
    let all = lines(0..400, "timestamp");
    let seed = |lines: &[String], end: &str, more: &[&str]| {
        let (code, said, error) = seeding.seed(&(lines.join(end) + end), more);
        assert_eq!(code, 0, "{said} {error}");
        seeding.count(&["--range", "60d"])
    };
    assert_eq!(seed(&all[..300], "\n", &[]), Some(300));
    assert_eq!(seed(&all[..300], "\r\n", &["--batch", "7"]), Some(300));
    assert_eq!(seed(&all[..300], "\n", &["--count", "40"]), Some(300));
    assert_eq!(seed(&all, "\n", &[]), Some(400), "grown by a hundred");
    assert_eq!(seed(&all[100..], "\n", &["--rate", "5000"]), Some(400), "without its first lines");

    let mut changed = all;
    changed[3].insert_str(1, "\"corrected\":true,");
    let (code, said, _) = seeding.seed(&changed.join("\n"), &[]);
    let is_said = said.contains("399 lines had been counted before, 1 is new: in line 4\n")
        && said.contains("--id-field");
    assert!(code == 0 && is_said, "{code} {said}");
}

#[test]
fn a_user_field_that_no_line_has_is_reported() {
    let seeding = Seeding::new();
    let text = r#"{"event":"seeded","customer":"ada"}"#;
    let warning = |field| seeding.seed(text, &["--user-field", field]).2;
    assert!(warning("account").contains("no line has `account`"));
    assert_eq!(warning("customer"), "");
}

#[test]
fn lines_of_an_open_pipe_are_counted_and_ctrl_c_reports_them() {
    let seeding = Seeding::new();
    let mut command = program();
    command.args(["seed", "--url", &seeding.node.url, "--file", "-", "--concurrency", "1"]);
    let mut child = command.stdin(Stdio::piped()).spawn().expect("starts");
    let mut pipe = child.stdin.take().expect("piped");
    writeln!(pipe, "{}", lines(0..101, "timestamp").join("\n")).expect("written");
    let is_counted = (0..1_000).any(|_| seeding.count(&["--range", "60d"]) == Some(101));
    kill_process(Pid::from_child(&child), Signal::INT).expect("signalled");
    let Output { status, stdout, stderr } = child.wait_with_output().expect("ends");
    let said = String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned();
    assert!(is_counted && status.code() == Some(1), "{status} {said}");
    assert!(said.contains(" accepted, ") && said.contains("interrupted"), "{said}");
}

#[test]
fn history_is_counted_on_its_own_day_or_asked_about() {
    let seeding = Seeding::new();
    let text = lines(0..20, "date").join("\n");
    let (code, _, error) = seeding.seed(&text, &[]);
    assert!(code == 2 && error.contains("--time-field date"), "{code} {error}");
    assert_eq!(seeding.count(&["--range", "60d"]), None, "nothing was sent");
    let (code, said, error) = seeding.seed(&text, &["--time-field", "date"]);
    assert!(
        code == 0 && said.contains("20 accepted") && !said.contains("no time"),
        "{code} {said} {error}"
    );
    // These events are too old for the node to detect duplicates.
    assert!(said.contains("20 are older than `dedup.horizon`"), "{said}");
    assert_eq!(
        (seeding.count(&["--range", "60d"]), seeding.count(&["--range", "1d"])),
        (Some(20), Some(0))
    );

    let (code, said, _) = seeding.seed("{\"event\":\"other\"}\n{\"event\":\"other\"}\n", &[]);
    assert!(
        code == 0 && said.contains("2 had no time and were counted as of now"),
        "{code} {said}"
    );
    let (code, said, _) = seeding.seed("{\"event\":\"other\"}\n", &["--time-field", "date"]);
    assert!(code == 1 && said.contains("1 lines without the time field"), "{code} {said}");
}

/// Runs the example from `docs/taking-events-back.md`, then the other commands that correct data.
#[test]
fn an_import_in_the_wrong_time_zone_is_mended_in_two_commands() {
    let seeding = Seeding::new();
    let day = (jiff::Timestamp::now() - jiff::SignedDuration::from_hours(72)).strftime("%F");
    let line =
        |n| format!("{{\"event\":\"seeded\",\"event_id\":\"{n}\",\"date\":\"{day} 12:30:00\"}}\n");
    let text: String = (0..50).map(line).collect();
    let import = |zone: &str, label: &str| {
        let (code, said, error) =
            seeding.seed(&text, &["--time-field", "date", "--time-zone", zone, "--import", label]);
        assert_eq!(code, 0, "{said} {error}");
    };
    let [morning, noon, evening] = [0, 12, 23].map(|hour| format!("{day}T{hour:02}:00:00Z"));
    let counts = || {
        [[&morning, &noon], [&noon, &evening]]
            .map(|[from, to]| seeding.count(&["--from", from, "--to", to]).unwrap_or_default())
    };
    import("UTC", "march");
    assert_eq!(counts(), [0, 50]);
    let delete = |last| seeding.tell(&["events", "delete", "--import", "march", last]);
    assert!(delete("--dry-run").ends_with("50 events would be deleted.\n"));
    assert!(delete("--yes").ends_with("50 events were deleted.\n"));
    import("Europe/Berlin", "march-2");
    assert_eq!(counts(), [50, 0]);

    let defined = seeding.dir.path().join("metrics.toml");
    std::fs::write(&defined, "[[metrics]]\nname = \"orders\"\nevent = [\"seeded\"]\n")
        .expect("writes");
    seeding.tell(&["metrics", "apply", &defined.display().to_string()]);
    seeding.tell(&["replay", "--metric", "orders", "--from", &morning, "--to", &evening]);
    let orders = seeding.tell(&["query", "--metric", "orders", "--range", "7d", "-o", "json"]);
    let orders: Value = serde_json::from_str(&orders).expect("JSON");
    assert_eq!(orders["data"][0]["values"]["count"], 50, "{orders}");
    let backups = seeding.dir.path().join("backups").display().to_string();
    // The count includes the 50 events that were taken back.
    assert!(seeding.tell(&["backup", &backups]).contains("is complete: 100 events"));
    assert!(seeding.tell(&["backup", "verify", &backups]).contains("is intact"));
}
