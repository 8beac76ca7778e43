//! `tallymesh replay`: recomputes a metric from raw events. `tallymesh query --keep` also uses this
//! as its second step.

use std::time::Duration;

use reqwest::Method;
use serde_json::{Value, json};

use crate::client::{CliError, Client, ServerArgs, in_path};
use crate::output::progress::{Progress, Unit};
use crate::output::{Format, OutputArgs, grouped, print_json, print_text, quoted};

/// How often the node is asked for its progress.
const LOOK_EVERY: Duration = Duration::from_millis(300);

const EXAMPLES: &str = "\
Examples:
  After fixing a metric's definition, show which days can be recomputed:
    tallymesh replay --metric sales --dry-run

  Recompute March. Query results switch over all at once when the replay finishes:
    tallymesh replay --metric sales --from 2026-03-01 --to 2026-04-01

  Start a replay in the background, check its progress, or cancel it:
    tallymesh replay --metric sales --detach
    tallymesh replay --metric sales --status
    tallymesh replay --metric sales --cancel";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct ReplayArgs {
    /// Name of the metric
    #[arg(long, short = 'm', value_name = "NAME")]
    metric: String,
    /// First day: a date, or a time within it [default: the first day with raw events, but at most
    /// 4,096 days ago]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    from: Option<String>,
    /// End of the range, exclusive [default: now]
    #[arg(long, value_name = "TIME", requires = "from", allow_hyphen_values = true)]
    to: Option<String>,
    /// Only show which days can be recomputed
    #[arg(long)]
    dry_run: bool,
    /// Do not wait for the result
    #[arg(long, conflicts_with = "dry_run")]
    detach: bool,
    /// Show the progress of the latest replay
    #[arg(long, conflicts_with_all = ["from", "dry_run", "detach", "cancel"])]
    status: bool,
    /// Cancel the replay if it has not finished
    #[arg(long, conflicts_with_all = ["from", "dry_run", "detach"])]
    cancel: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    server: ServerArgs,
}

pub async fn run(args: ReplayArgs) -> Result<(), CliError> {
    let (client, metric) = (Client::new(&args.server)?, args.metric.as_str());
    if args.cancel {
        client
            .send(client.request(Method::DELETE, &format!("/v1/replays/{}", in_path(metric))))
            .await?;
        eprintln!("Cancelled: {metric} stays as it is.");
        return Ok(());
    }
    if args.status {
        return tell(
            &find(&client.get_json("/v1/replays", &[]).await?, metric)?,
            args.output.format,
        );
    }
    let body = json!({"metric": metric, "from": args.from, "to": args.to, "dry_run": args.dry_run});
    let begun: Value = client
        .json(client.send(client.request(Method::POST, "/v1/replays").json(&body)).await?)
        .await?;
    if args.dry_run || args.detach {
        return tell(&begun, args.output.format);
    }
    tell(&follow(&client, begun).await?, args.output.format)
}

/// Defines a metric for a query, and waits until its history has been computed.
pub async fn keep(
    client: &Client,
    mut asked: Vec<(&'static str, String)>,
    name: &str,
    format: Format,
) -> Result<(), CliError> {
    asked.extend((!name.is_empty()).then(|| ("as", name.to_owned())));
    let kept: Value = client
        .json(client.send(client.request(Method::POST, "/v1/query/keep").query(&asked)).await?)
        .await?;
    let done = follow(client, kept["replay"].clone()).await?;
    tell(&done, format)?;
    // A filter becomes a dimension of the metric, so it is still needed for the same answer.
    let options = asked.iter().filter(|(name, _)| ["filter", "group_by", "agg"].contains(name));
    let options: String = options
        .map(|(name, value)| format!(" --{} {}", name.replace('_', "-"), quoted(value)))
        .collect();
    let metric = quoted(text(&kept["definition"]["name"]));
    eprintln!("Query it by its name: tallymesh query --metric {metric}{options}");
    Ok(())
}

fn find(all: &Value, metric: &str) -> Result<Value, CliError> {
    let of = all["data"].as_array().into_iter().flatten().find(|replay| replay["metric"] == metric);
    of.cloned().ok_or_else(|| CliError::Failed(format!("there was no replay of {metric}")))
}

async fn follow(client: &Client, mut replay: Value) -> Result<Value, CliError> {
    let metric = text(&replay["metric"]).to_owned();
    let (mut progress, mut waits) =
        (Progress::new("reading events", replay["events"].as_u64(), Unit::Events), String::new());
    while replay["state"] == "running" {
        tokio::time::sleep(LOOK_EVERY).await;
        replay = find(&client.poll("/v1/replays", "replay").await?, &metric)?;
        let read = replay["read"].as_u64().unwrap_or_default();
        progress.update(read, read);
        report_waiting(&mut waits, &replay);
    }
    progress.finish();
    match replay["failure"].as_str() {
        Some(why) => Err(CliError::Failed(format!("{metric} was not changed: {why}"))),
        None => Ok(replay),
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or("?")
}

fn tell(replay: &Value, format: Format) -> Result<(), CliError> {
    if format == Format::Table { print_text(&describe(replay)) } else { print_json(replay) }
}

/// Describes what is recomputed, and what cannot be.
fn describe(replay: &Value) -> String {
    let (metric, events) = (text(&replay["metric"]), grouped(&replay["events"].to_string()));
    let is = match text(&replay["state"]) {
        "planned" => "can be recomputed",
        "running" => "is being recomputed",
        "done" => "was recomputed",
        _ => "should have been recomputed",
    };
    let range = |of: &Value| match (text(&of["first"]), text(&of["last"])) {
        (first, last) if first == last => first.to_owned(),
        (first, last) => format!("{first} to {last}"),
    };
    let list = |name: &str| replay[name].as_array().map(Vec::as_slice).unwrap_or_default();
    let whole: Vec<String> = list("days").iter().map(range).collect();
    let whole = if whole.is_empty() { "no days".to_owned() } else { whole.join(", ") };
    let mut out = format!("{metric} {is} from {events} events: {whole}.\n");
    for left in list("left_out") {
        out += &format!("Not {}: {}.\n", range(left), text(&left["why"]));
    }
    if let Some(other @ 1..) = replay["other_events"].as_u64() {
        out += &format!(
            "Its budget of keys ran out, so {} events count as __other__. \
             Raise cardinality.metrics, and replay it.\n",
            grouped(&other.to_string())
        );
    }
    if let Some(waits) = replay["waits"].as_str() {
        out += &format!("It {waits}.\n");
    }
    if let Some(why) = replay["failure"].as_str() {
        out += &format!("The replay failed: {why}.\n");
    }
    out
}

/// Prints why a deletion or a replay is waiting, unless the reason is the same as `before`.
pub fn report_waiting(before: &mut String, now: &Value) {
    let waits = now["waits"].as_str().unwrap_or_default();
    if !waits.is_empty() && waits != before {
        eprintln!("It {waits}. You can stop watching: the nodes continue by themselves.");
    }
    waits.clone_into(before);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_that_stay_as_they_are_are_named() {
        let day = |first: &str, last: &str| {
            json!({
                "first": first, "last": last, "why": "events are gone"
            })
        };
        let mut replay = json!({
            "metric": "sales",
            "state": "planned",
            "events": 12_000,
            "days": [day("2026-03-02", "2026-03-31")],
            "left_out": [day("2026-03-01", "2026-03-01")]
        });
        let text = describe(&replay);
        assert_eq!(
            text,
            "sales can be recomputed from 12,000 events: 2026-03-02 to 2026-03-31.\nNot \
             2026-03-01: events are gone.\n"
        );
        (replay["state"], replay["failure"]) = (json!("failed"), json!("the disk"));
        assert!(describe(&replay).ends_with("The replay failed: the disk.\n"));
    }
}
