//! The display of a demo with several nodes: a banner, a status line that is updated, and messages.

use std::io::IsTerminal;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::time::Instant;

use super::nodes::Nodes;
use crate::output::paint::Paint;
use crate::output::{grouped, program};

/// How often the status line is printed if stderr is not a terminal.
const LINE_EVERY: Duration = Duration::from_secs(10);
/// An ack that has been pending for this long is shown.
const SLOW_ACK: Duration = Duration::from_millis(500);

/// The state of a node, as seen from outside.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeStatus {
    #[default]
    Starting,
    /// The node accepts events and responds.
    Ready,
    /// It is running, but not ready.
    NotReady,
    Down,
}

impl NodeStatus {
    fn mark(self, paint: Paint, name: &str) -> String {
        match self {
            Self::Ready => format!("{} {name}", paint.green("●")),
            Self::Starting => format!("{} {name}", paint.dim("○")),
            Self::NotReady => format!("{} {name}", paint.yellow("◐")),
            Self::Down => format!("{} {}", paint.red("✗"), paint.dim(name)),
        }
    }
}

/// Statistics of the traffic.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    pub acked: u64,
    pub per_second: f64,
    pub last_ack: Duration,
    /// When the wait for the pending ack began.
    pub waiting_since: Option<Instant>,
}

pub struct Screen {
    pub paint: Paint,
    bar: ProgressBar,
    is_terminal: bool,
    last_line: Instant,
}

impl Screen {
    pub fn new() -> Self {
        let is_terminal = std::io::stderr().is_terminal();
        let bar = ProgressBar::new_spinner();
        bar.set_draw_target(if is_terminal {
            ProgressDrawTarget::stderr_with_hz(10)
        } else {
            ProgressDrawTarget::hidden()
        });
        if let Ok(style) = ProgressStyle::with_template("  {msg}") {
            bar.set_style(style);
        }
        Self { paint: Paint::stderr(), bar, is_terminal, last_line: Instant::now() }
    }

    /// Prints a message above the status line.
    pub fn say(&self, text: &str) {
        if self.is_terminal { self.bar.println(text) } else { eprintln!("{text}") }
    }

    pub fn starting(&self, names: &[String], statuses: &[NodeStatus]) {
        self.bar.set_message(format!("Starting   {}", marks(self.paint, names, statuses)));
    }

    pub fn update(&mut self, names: &[String], statuses: &[NodeStatus], traffic: Traffic) {
        let line = status(self.paint, names, statuses, traffic);
        if self.is_terminal {
            self.bar.set_message(line);
        } else if self.last_line.elapsed() >= LINE_EVERY {
            self.last_line = Instant::now();
            eprintln!("{line}");
        }
    }

    /// Removes the status line.
    pub fn clear(&self) {
        self.bar.finish_and_clear();
    }
}

fn marks(paint: Paint, names: &[String], statuses: &[NodeStatus]) -> String {
    names
        .iter()
        .zip(statuses)
        .map(|(name, status)| status.mark(paint, name))
        .collect::<Vec<_>>()
        .join("  ")
}

fn status(paint: Paint, names: &[String], statuses: &[NodeStatus], traffic: Traffic) -> String {
    let waits =
        traffic.waiting_since.map(|since| since.elapsed()).filter(|waited| *waited >= SLOW_ACK);
    let ack = match waits {
        Some(waited) => paint.red(&format!("waiting for an ack for {:.1} s", waited.as_secs_f64())),
        None => format!("last ack took {} ms", traffic.last_ack.as_millis()),
    };
    let acked = grouped(&traffic.acked.to_string());
    format!(
        "{}   {acked} events acked, {:.0}/s, {ack}",
        marks(paint, names, statuses),
        traffic.per_second
    )
}

/// The banner: where everything is, and what to try.
pub fn banner(
    paint: Paint,
    nodes: &Nodes,
    filled: &str,
    rate: f64,
    has_keys: bool,
    incident: impl Fn(&str) -> String,
) -> String {
    let plan = nodes.plan();
    let width = plan.nodes.iter().map(|node| node.http.to_string().len()).max().unwrap_or(0);
    let mut text = format!(
        "\n  {}\n\n",
        paint.bold(&format!("Tallymesh demo: {} nodes, one cluster", plan.nodes.len()))
    );
    for (node, pid) in plan.nodes.iter().zip(nodes.pids()) {
        let url = format!("http://{}/", node.http);
        let pid = pid.map_or("not running".to_owned(), |pid| format!("pid {pid}"));
        text.push_str(&format!(
            "  {}   {}{}   {pid}\n",
            paint.bold(&node.name),
            paint.cyan(&url),
            " ".repeat(width - node.http.to_string().len())
        ));
    }
    let first = format!("http://{}", plan.nodes[0].http);
    let last =
        nodes.pids().last().copied().flatten().map_or("PID".to_owned(), |pid| pid.to_string());
    let kill = match plan.nodes.len() {
        _ if has_keys => format!(
            "press {} to kill a node and watch the others continue; {} restarts it",
            paint.bold("k"),
            paint.bold("r")
        ),
        2 => "two nodes need each other; with --nodes 3 the others continue".to_owned(),
        _ => format!("{}    and watch the others continue", paint.bold(&format!("kill -9 {last}"))),
    };
    let program = program();
    text.push_str(&format!(
        "
  Data     {}: {filled}
  Traffic  about {rate} events/s over all nodes, varying with the time of day; if one node does \
         not accept them, another one does

  Look     {}
  Watch    {program} cluster status --watch --url {first}
  Kill     {kill}
  Ask      {program} query --metric '*' --agg count,users --range 1h --group-by event \
         --order=-value --url {first}
  Logs     {}/*.log

  Press Ctrl-C to stop all nodes.
",
        plan.dir.display(),
        incident(&first),
        plan.dir.display()
    ));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_shows_who_is_there_and_how_long_an_ack_takes() {
        let names = ["n1", "n2", "n3"].map(str::to_owned);
        let statuses = [NodeStatus::Ready, NodeStatus::Down, NodeStatus::NotReady];
        let traffic = Traffic {
            acked: 12_345,
            per_second: 9.6,
            last_ack: Duration::from_millis(23),
            waiting_since: None,
        };
        assert_eq!(
            status(Paint::NONE, &names, &statuses, traffic),
            "● n1  ✗ n2  ◐ n3   12,345 events acked, 10/s, last ack took 23 ms"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn ack_that_is_waited_for_is_told() {
        let traffic = Traffic { waiting_since: Some(Instant::now()), ..Traffic::default() };
        tokio::time::advance(Duration::from_millis(1_400)).await;
        assert!(status(Paint::NONE, &[], &[], traffic).ends_with("waiting for an ack for 1.4 s"));
    }
}
