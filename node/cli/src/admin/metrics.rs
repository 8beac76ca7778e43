//! `tallymesh metrics ...`: manages metrics and their descriptions, for example from files in Git.

mod file;

use std::io::Read;
use std::path::{Path, PathBuf};

use reqwest::Method;
use serde_json::{Value, json};

use self::file::{Change, Held, Wanted, plan};
use crate::client::{CliError, Client, ServerArgs, in_path};
use crate::output::{Format, OutputArgs, Table, print_json, print_text};

const EXAMPLES: &str = "\
Examples:
  List metrics with their owners and uses:
    tallymesh metrics ls

  A sample metrics.toml. An entry without `event` describes the automatic metric for the event of \
                        that name:
    [[metrics]]
    name = \"revenue\"
    event = [\"purchase\"]
    dimensions = [\"country_code\", \"plan\"]
    value = \"properties.amount\"
    description = \"What customers paid, without tax\"
    owner = \"checkout team\"
    unit = \"EUR\"

  Show what would change, then apply it to the running cluster:
    tallymesh metrics apply metrics.toml --dry-run
    tallymesh metrics apply metrics.toml";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct MetricsArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List metrics and their descriptions
    Ls(LsArgs),
    /// Create or update metrics from a file
    Apply(ApplyArgs),
}

#[derive(Debug, clap::Args)]
struct LsArgs {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct ApplyArgs {
    /// TOML file with `[[metrics]]`, as in cluster.toml, or - for standard input
    file: PathBuf,
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    /// Remove metrics that are not in the file
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    server: ServerArgs,
}

pub async fn run(args: MetricsArgs) -> Result<(), CliError> {
    match args.action {
        Action::Ls(args) => list(args).await,
        Action::Apply(args) => apply(args).await,
    }
}

fn read(file: &Path) -> Result<Vec<Wanted>, CliError> {
    let failed = |why: String| CliError::Usage(format!("{}: {why}", file.display()));
    let mut text = String::new();
    if file.as_os_str() == "-" {
        std::io::stdin().read_to_string(&mut text).map_err(|e| failed(e.to_string()))?;
    } else {
        text = std::fs::read_to_string(file).map_err(|e| failed(e.to_string()))?;
    }
    file::read(&text).map_err(failed)
}

async fn held(client: &Client) -> Result<Held, CliError> {
    let definitions = client.get_json("/v1/definitions", &[]).await?;
    let words: Value = client.get_json("/v1/catalogue", &[]).await?;
    Ok(Held::new(definitions, &words))
}

async fn apply(args: ApplyArgs) -> Result<(), CliError> {
    let wanted = read(&args.file)?;
    let client = Client::new(&args.server)?;
    let held = held(&client).await?;
    let Change { definitions, words, changes, unmentioned } = plan(&held, wanted, args.prune);
    let mut out: String =
        changes.iter().chain(&unmentioned).map(|line| format!("{line}\n")).collect();
    if changes.is_empty() {
        return print_text(&(out + "Nothing to do: the cluster matches the file.\n"));
    }
    let path = if args.dry_run { "/v1/definitions?dry_run=true" } else { "/v1/definitions" };
    if let Some(definitions) = definitions {
        let body = json!({ "version": held.version(), "definitions": definitions });
        let answer = client.send(client.request(Method::PUT, path).json(&body)).await?;
        let answer: Value = client.json(answer).await?;
        let warnings = answer["warnings"].as_array().into_iter().flatten();
        out.extend(warnings.filter_map(Value::as_str).map(|warning| format!("{warning}.\n")));
    }
    if args.dry_run {
        return print_text(
            &(out + "Nothing was changed. Run this without --dry-run to apply it.\n"),
        );
    }
    for (name, words) in &words {
        client
            .send(
                client
                    .request(Method::PUT, &format!("/v1/catalogue/{}", in_path(name)))
                    .json(words),
            )
            .await?;
    }
    out += "Done. New metrics count events from now on.\n";
    print_text(&out)
}

async fn list(args: LsArgs) -> Result<(), CliError> {
    let all: Value = Client::new(&args.server)?.get_json("/v1/catalogue", &[]).await?;
    if args.output.format == Format::Json {
        return print_json(&all);
    }
    let rows = all["data"]
        .as_array()
        .ok_or_else(|| CliError::Failed("the answer has no list of metrics".to_owned()))?;
    if rows.is_empty() {
        eprintln!(
            "There are no metrics yet. Each event name gets one when its first event arrives."
        );
        return Ok(());
    }
    let mut table = Table::new(["metric", "meaning", "owner", "unit", "used_by", "changed"]);
    for row in rows {
        let users: Vec<&str> = row["used_by"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|user| user["title"].as_str())
            .collect();
        let text = |name: &str| {
            row[name].as_str().filter(|text| !text.is_empty()).map_or(Value::Null, Value::from)
        };
        table.row(vec![
            row["name"].clone(),
            text("meaning"),
            text("owner"),
            text("unit"),
            if users.is_empty() { Value::Null } else { json!(users.join(", ")) },
            row["changed"]["at"].clone(),
        ]);
    }
    table.print(args.output.format)
}
