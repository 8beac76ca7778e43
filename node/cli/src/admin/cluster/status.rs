//! `tallymesh cluster status [--watch]`: the state of the cluster as one of its nodes sees it.

use std::collections::VecDeque;
use std::io::{IsTerminal, Write};
use std::pin::pin;
use std::time::Duration;

use serde_json::{Value, json};
use tallymesh_storage::clock::{Clock, SystemClock};
use tokio::time::MissedTickBehavior;

use super::picture::{describe_change, picture};
use super::view::{Cluster, Health};
use crate::client::{CliError, Client, ServerArgs};
use crate::interrupted;
use crate::output::paint::Paint;
use crate::output::{Format, OutputArgs, Table, print_json, print_text, reader_gone};

const EXAMPLES: &str = "\
Examples:
  Show nodes, leaders and missing replicas:
    tallymesh cluster status

  Watch the cluster, for example while you stop a node:
    tallymesh cluster status --watch

  For scripts: exits with 0 if the cluster is healthy, 1 (with an explanation) if it is not, and 3 \
                        if no node responds:
    tallymesh cluster status --check -o json";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct StatusArgs {
    /// Refresh the output until you press Ctrl-C
    #[arg(long, short = 'w')]
    watch: bool,
    /// Refresh interval for --watch, in milliseconds
    #[arg(
        long,
        value_name = "MS",
        default_value_t = 500,
        value_parser = clap::value_parser!(u64).range(100..=60_000),
        requires = "watch"
    )]
    interval: u64,
    /// Fail with an explanation unless all nodes are ready, every shard has a leader and all its
    /// replicas, and the node that answers can write to the history store
    #[arg(long, conflicts_with = "watch")]
    check: bool,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Maximum number of recent changes on the screen.
const CHANGES_SHOWN: usize = 14;
/// Time-out after which another node is asked. It allows for the time that the node itself waits
/// for unresponsive nodes.
const ASK_TIME_MAX: Duration = Duration::from_secs(5);
/// Time after which the node counts as unreachable. The node itself queries all other nodes, and
/// gives them two seconds to answer.
const CHECK_TIME_MAX: Duration = Duration::from_secs(10);
/// A pending request is mentioned on the screen after this time.
const SHOW_WAIT_AFTER: Duration = Duration::from_secs(1);

pub async fn run(args: StatusArgs) -> Result<(), CliError> {
    let client = Client::new(&args.server)?;
    if args.watch {
        return watch(&args, client).await;
    }
    let asked = tokio::time::timeout(CHECK_TIME_MAX, client.get_json("/v1/cluster", &[]));
    let in_vain = |_| CliError::Unreachable {
        url: client.base().to_owned(),
        detail: "it did not answer in time".to_owned(),
    };
    let answer: Value = asked.await.map_err(in_vain)??;
    let cluster = read(&answer, &client)?;
    show(&answer, &cluster, args.output.format)?;
    let troubles = if args.check { cluster.troubles() } else { Vec::new() };
    if troubles.is_empty() { Ok(()) } else { Err(CliError::Failed(troubles.join("\n       "))) }
}

pub fn read(answer: &Value, client: &Client) -> Result<Cluster, CliError> {
    serde_json::from_value(answer.clone()).map(Cluster::sorted).map_err(|e| {
        CliError::Failed(format!(
            "{} does not answer like a Tallymesh node of this version: {e}",
            client.base()
        ))
    })
}

fn show(answer: &Value, cluster: &Cluster, format: Format) -> Result<(), CliError> {
    match format {
        Format::Table => print_text(&picture(cluster, Paint::stdout())),
        Format::Json => print_json(answer),
        Format::Csv => as_table(cluster).print(format),
    }
}

fn as_table(cluster: &Cluster) -> Table {
    let mut table =
        Table::new(["node", "state", "since_s", "leads", "shards", "lag", "version", "http"]);
    for node in &cluster.nodes {
        table.row(vec![
            json!(node.name),
            json!(node.state().as_str()),
            json!(node.since().map(|since| since.as_secs())),
            json!(cluster.leads(node)),
            json!(cluster.held(node)),
            json!(cluster.lag(node)),
            json!(node.version),
            json!(node.http),
        ]);
    }
    table
}

/// The node to poll. Falls back to other nodes, because the polled node may be the one that fails.
struct Source {
    server: ServerArgs,
    named: Client,
    others: Vec<Client>,
}

impl Source {
    async fn ask(&mut self) -> Result<(Value, Cluster), CliError> {
        let mut error = None;
        for client in std::iter::once(&self.named).chain(&self.others) {
            let asked =
                tokio::time::timeout(ASK_TIME_MAX, client.get_json::<Value>("/v1/cluster", &[]))
                    .await;
            match asked {
                Ok(Ok(answer)) => {
                    let cluster = read(&answer, client)?;
                    let others = cluster
                        .addresses()
                        .into_iter()
                        .filter_map(|url| Client::new(&self.server.for_node(url)).ok());
                    let others: Vec<Client> =
                        others.filter(|other| other.base() != self.named.base()).collect();
                    if !others.is_empty() {
                        self.others = others;
                    }
                    return Ok((answer, cluster));
                }
                Ok(Err(refused)) => error = error.or(Some(refused)),
                Err(_) => {
                    let detail = "it did not answer in time".to_owned();
                    error = error
                        .or(Some(CliError::Unreachable { url: client.base().to_owned(), detail }));
                }
            }
        }
        Err(error.unwrap_or_else(|| CliError::Failed("no node was asked".to_owned())))
    }
}

async fn watch(args: &StatusArgs, client: Client) -> Result<(), CliError> {
    let mut source = Source { server: args.server.clone(), named: client, others: Vec::new() };
    // If the first request fails, there is nothing to watch.
    let first = source.ask().await?;
    let frames = args.output.format == Format::Table && std::io::stdout().is_terminal();
    let _screen = frames.then(Screen::enter).transpose()?;
    tokio::select! {
        ended = keep_up(args, source, first, frames) => ended,
        () = reader_gone() => Ok(()),
        stopped = interrupted() => stopped.map_err(
            |e| CliError::Failed(format!("cannot listen for signals: {e}"))
        ),
    }
}

async fn keep_up(
    args: &StatusArgs,
    mut source: Source,
    first: (Value, Cluster),
    frames: bool,
) -> Result<(), CliError> {
    let (paint, clock) = (Paint::stdout(), SystemClock::new());
    let mut happened: VecDeque<String> = VecDeque::new();
    let (mut answer, mut cluster) = first;
    let mut away: Option<String> = None;
    let mut orphaned: Option<Duration> = None;
    let mut ticks = tokio::time::interval(Duration::from_millis(args.interval));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        if frames {
            draw(&frame(&cluster, &happened, away.as_deref(), paint))?;
        } else {
            show(&answer, &cluster, args.output.format)?;
        }
        ticks.tick().await;
        let began = clock.monotonic();
        let asked = {
            let mut asking = pin!(source.ask());
            loop {
                tokio::select! {
                    asked = &mut asking => break asked,
                    () = tokio::time::sleep(SHOW_WAIT_AFTER), if frames => {
                        let waited = (clock.monotonic() - began).as_secs();
                        draw(
                            &frame(
                                &cluster,
                                &happened,
                                Some(&format!("this is {waited} s old: waiting for an answer")),
                                paint
                            )
                        )?;
                    }
                }
            }
        };
        match asked {
            Ok((next_answer, next)) => {
                away = None;
                let at = time_of_day(clock.wall_ms());
                for change in next.changes(&cluster) {
                    happened.push_back(format!(
                        "{}  {}",
                        paint.dim(&at),
                        describe_change(&change, paint)
                    ));
                }
                let (before, now) = (
                    cluster.shards_in(Health::NoLeader).len(),
                    next.shards_in(Health::NoLeader).len(),
                );
                if before == 0 && now > 0 {
                    orphaned = Some(clock.monotonic());
                } else if now == 0
                    && let Some(since) = orphaned.take()
                {
                    let took = (clock.monotonic() - since).as_secs_f64();
                    let line = paint
                        .green(&format!("every shard has a leader again, seen after {took:.1} s"));
                    happened.push_back(format!("{}  {line}", paint.dim(&at)));
                }
                while happened.len() > CHANGES_SHOWN {
                    happened.pop_front();
                }
                (answer, cluster) = (next_answer, next);
            }
            Err(error @ (CliError::Unreachable { .. } | CliError::Refused(_))) => {
                away = Some(error.to_string())
            }
            Err(error) => return Err(error),
        }
    }
}

fn frame(
    cluster: &Cluster,
    happened: &VecDeque<String>,
    away: Option<&str>,
    paint: Paint,
) -> String {
    let mut text = picture(cluster, paint);
    if let Some(away) = away {
        text.push_str(&format!("\n  {}\n", paint.red(away)));
    }
    if !happened.is_empty() {
        text.push_str(&format!("\n    {}\n", paint.dim("RECENT")));
        happened.iter().for_each(|line| text.push_str(&format!("    {line}\n")));
    }
    text.push_str(&format!("\n  {}", paint.dim("Ctrl-C to exit")));
    text
}

/// The time of day in UTC, as everywhere.
fn time_of_day(wall_ms: i64) -> String {
    let second = wall_ms.div_euclid(1_000).rem_euclid(86_400);
    format!("{:02}:{:02}:{:02}Z", second / 3_600, second / 60 % 60, second % 60)
}

/// Redraws the screen in place. Clearing each line as it is written avoids flicker.
fn draw(text: &str) -> Result<(), CliError> {
    let mut frame = String::from("\x1b[H");
    for line in text.lines() {
        frame.push_str(line);
        frame.push_str("\x1b[K\r\n");
    }
    frame.push_str("\x1b[J");
    print_text(&frame)
}

/// The terminal's alternate screen, without a cursor. Dropping it restores the previous content.
struct Screen;

impl Screen {
    fn enter() -> Result<Self, CliError> {
        print_text("\x1b[?1049h\x1b[?25l\x1b[2J")?;
        Ok(Self)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let mut out = std::io::stdout();
        let _ = out.write_all(b"\x1b[?25h\x1b[?1049l").and_then(|()| out.flush());
    }
}

#[cfg(test)]
mod tests {
    use super::super::view::tests::fleet;
    use super::*;

    #[test]
    fn rows_for_programs_leave_unknown_empty() {
        let csv = as_table(&fleet(Some("n2"), None)).to_csv();
        assert_eq!(csv.lines().nth(2), Some("n2,silent,61,0,4,,0.1.0,127.0.0.1:7071"));
    }

    #[test]
    fn time_of_day_is_utc() {
        assert_eq!(time_of_day(1_773_187_200_123), "00:00:00Z");
        assert_eq!(time_of_day(1_773_187_200_123 + 3_723_000), "01:02:03Z");
    }
}
