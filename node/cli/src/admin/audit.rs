//! `tallymesh audit`: has all nodes compare the copies of their data in the log, memory, files,
//! replicas, history, open tables and ClickHouse. With `--against`, it compares counts with one of
//! the user's own tables.

mod comparison;
mod hints;

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use jiff::civil::Date;
use reqwest::Method;
use serde_json::{Value, json};

use crate::client::{CliError, Client, ServerArgs};
use crate::output::{Format, OutputArgs, Table, grouped, print_json, print_text};

const EXAMPLES: &str = "\
Examples:
  Check the last 30 days. Exits with 0 if everything matches, 1 if there are differences, and 3 if \
                        no node responds or the comparison is incomplete:
    tallymesh audit

  Check one quarter, for scripts:
    tallymesh audit --from 2026-01-01 --to 2026-04-01 -o json

  Compare with your own table in ClickHouse, day by day, before you switch. The SELECT must return \
                        the columns `date`, `event` and `count`:
    TALLYMESH_AGAINST_PASSWORD=... tallymesh audit --range 14d \\
      --against 'clickhouse://reader@db.example.com:8123/shop SELECT toDate(time) AS date, name AS \
                        event, count() AS count FROM events GROUP BY date, event'";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct AuditArgs {
    /// How far back to compare, such as 14d [default: 30d]
    #[arg(long, conflicts_with = "from")]
    range: Option<String>,
    /// Start of the range: RFC 3339, or a date
    #[arg(long)]
    from: Option<String>,
    /// End of the range, exclusive [default: now]
    #[arg(long, requires = "from")]
    to: Option<String>,
    #[command(flatten)]
    against: comparison::AgainstArgs,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Interval between two polls of the audit's progress.
const LOOK_EVERY: Duration = Duration::from_millis(250);

pub async fn run(args: AuditArgs) -> Result<(), CliError> {
    let range = [("range", args.range), ("from", args.from), ("to", args.to)];
    let range: Vec<(String, String)> =
        range.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
    let client = Client::new(&args.server)?;
    if args.against.is_given() {
        return comparison::run(&client, args.against, range, args.output.format).await;
    }
    let begun: Value = client
        .json(client.send(client.request(Method::POST, "/v1/audit").query(&range)).await?)
        .await?;
    let run = begun["running"]["run"].as_u64().or(begun["run"].as_u64());
    let run = run.ok_or_else(|| CliError::Failed("the node did not begin an audit".to_owned()))?;
    let audit = tokio::select! {
        audit = wait(&client, run) => audit?,
        _ = crate::interrupted() => {
            client.send(client.request(Method::DELETE, "/v1/audit")).await?;
            return Err(CliError::Unknown("the audit was cancelled".to_owned()));
        }
    };
    print(&audit, args.output.format)?;
    match audit["result"].as_str() {
        Some("agrees") => Ok(()),
        Some("differs") => Err(CliError::Failed(format!(
            "the first layer that differs is `{}`",
            text(&audit["differs_in"])
        ))),
        _ => Err(CliError::Unknown(
            "nothing that was compared differs, but not everything could be compared".to_owned(),
        )),
    }
}

/// Shows the progress until all nodes are done. Temporary errors are retried.
async fn wait(client: &Client, run: u64) -> Result<Value, CliError> {
    let bar = ProgressBar::new(0);
    bar.set_draw_target(if std::io::stderr().is_terminal() {
        ProgressDrawTarget::stderr_with_hz(10)
    } else {
        ProgressDrawTarget::hidden()
    });
    if let Ok(style) = ProgressStyle::with_template(
        "comparing  {bar:32.cyan/blue}  {pos}/{len} replicas  {elapsed}",
    ) {
        bar.set_style(style.progress_chars("━━╌"));
    }
    loop {
        let audit: Value = client.poll("/v1/audit", "audit").await?;
        if audit["running"]["run"] != json!(run) {
            bar.finish_and_clear();
            let why = "this audit was cancelled, or another one was started";
            let is_it = audit["run"] == json!(run);
            return if is_it { Ok(audit) } else { Err(CliError::Unknown(why.to_owned())) };
        }
        bar.set_length(audit["running"]["copies"].as_u64().unwrap_or_default());
        bar.set_position(audit["running"]["done"].as_u64().unwrap_or_default());
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

fn print(audit: &Value, format: Format) -> Result<(), CliError> {
    match format {
        Format::Json => return print_json(audit),
        Format::Csv => return differences(audit).print(format),
        Format::Table => {}
    }
    let seconds = audit["took_ms"].as_f64().unwrap_or_default() / 1e3;
    eprintln!("{} to {}, in {seconds:.1} s", text(&audit["from"]), text(&audit["to"]));
    layers(audit).print(format)?;
    for node in list(&audit["nodes"]).filter(|node| !node["missing"].is_null()) {
        eprintln!("{}: {}", text(&node["node"]), text(&node["missing"]));
    }
    let (told, total) = (
        list(&audit["differences"]).count(),
        audit["differences_total"].as_u64().unwrap_or_default(),
    );
    if total == 0 {
        return Ok(());
    }
    print_text("\n")?;
    differences(audit).print(format)?;
    if total > told as u64 {
        eprintln!("{} more differences", grouped(&(total - told as u64).to_string()));
    }
    let mut advice: Vec<(&str, &str)> = list(&audit["differences"])
        .map(|difference| (text(&difference["layer"]), text(&difference["advice"])))
        .collect();
    advice.dedup();
    advice.iter().for_each(|(layer, advice)| eprintln!("\n{layer}: {advice}"));
    Ok(())
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn layers(audit: &Value) -> Table {
    let mut table =
        Table::new(["layer", "result", "copies", "events", "expected", "read", "not compared"]);
    for layer in list(&audit["layers"]) {
        let name = &layer["layer"];
        let differs = list(&audit["differences"]).any(|difference| difference["layer"] == *name);
        let result = match (differs, layer["unknown"].as_u64(), layer["items"].as_u64()) {
            (true, ..) => "DIFFERS",
            (false, Some(0), Some(0)) => "empty",
            (false, Some(0), _) => "agrees",
            (false, ..) => "unknown",
        };
        let field = |field: &str| layer.get(field).cloned().unwrap_or(Value::Null);
        let untouched = match (field("why_unknown"), layer["from"].as_str()) {
            (Value::Null, Some(from)) if ["cold", "tables"].contains(&text(name)) => {
                json!(format!("before {from}: only the existence of the files was checked"))
            }
            (Value::Null, Some(from)) => {
                json!(format!("before {from}: its files are not on the node"))
            }
            (why, _) => why,
        };
        let read = format!("{} {}", grouped(&layer["items"].to_string()), unit(text(name)));
        table.row(vec![
            name.clone(),
            json!(result),
            field("compared"),
            field("events"),
            field("expected"),
            json!(read),
            untouched,
        ]);
    }
    table
}

/// The unit of a layer's `items`.
fn unit(layer: &str) -> &'static str {
    match layer {
        "log" => "entries",
        "memory" => "hourly counts",
        "snapshot" | "warm" | "cold" | "tables" => "files",
        "replicas" => "copies",
        _ => "rows of closed hours",
    }
}

fn differences(audit: &Value) -> Table {
    const FIELDS: [&str; 8] =
        ["layer", "node", "shard", "metric", "window", "expected", "found", "what"];
    let mut table = Table::new(FIELDS);
    for difference in list(&audit["differences"]) {
        table.row(
            FIELDS
                .iter()
                .map(|field| difference.get(field).cloned().unwrap_or(Value::Null))
                .collect(),
        );
    }
    table
}

/// The number of events of one name on one day, in both tables; `None` if a table has no such row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pair {
    pub theirs: Option<u64>,
    pub ours: Option<u64>,
}

impl Pair {
    pub fn difference(self) -> i64 {
        self.ours.unwrap_or_default() as i64 - self.theirs.unwrap_or_default() as i64
    }
}

pub type Pairs = BTreeMap<(Date, String), Pair>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_layer_says_whether_it_agrees_and_what_was_not_compared() {
        let layer = |layer: &str, unknown: u64, why: Value| {
            json!({
                "layer": layer,
                "compared": 4 - unknown,
                "unknown": unknown,
                "why_unknown": why,
                "items": 1_200,
                "bytes": 0,
                "events": 7,
                "expected": 7
            })
        };
        let mut audit = json!({
            "layers": [
                layer("log", 0, Value::Null),
                layer("memory", 0, Value::Null),
                layer("clickhouse", 1, json!("it is away"))
            ],
            "differences": [{
                "layer": "memory",
                "node": "n1",
                "shard": 3,
                "metric": "buy",
                "window": "2026-01-01T00:00:00Z",
                "expected": 7,
                "found": 6,
                "what": "one is missing"
            }],
        });
        let csv = layers(&audit).to_csv();
        let rows: Vec<&str> = csv.lines().skip(1).collect();
        assert_eq!(
            rows,
            [
                "log,agrees,4,7,7,\"1,200 entries\",",
                "memory,DIFFERS,4,7,7,\"1,200 hourly counts\",",
                "clickhouse,unknown,3,7,7,\"1,200 rows of closed hours\",it is away"
            ]
        );
        assert!(
            differences(&audit)
                .to_csv()
                .ends_with("memory,n1,3,buy,2026-01-01T00:00:00Z,7,6,one is missing\r\n")
        );
        audit["layers"][0]["from"] = json!("2026-01-02T00:00:00Z");
        assert!(
            layers(&audit).to_csv().contains(
                "entries\",before 2026-01-02T00:00:00Z: its files are not on the node\r\n"
            )
        );
    }
}
