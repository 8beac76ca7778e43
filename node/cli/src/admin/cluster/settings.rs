//! `tallymesh cluster settings [NAME=VALUE ...]`: shows and changes the settings that all nodes
//! share.

use reqwest::Method;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::moves::show_steps;
use crate::client::{CliError, Client, ServerArgs};
use crate::output::{Format, OutputArgs, Table, print_json};

const EXAMPLES: &str = "\
Examples:
  List the settings that can be changed at runtime:
    tallymesh cluster settings

  Keep three replicas of every shard; first show what would be copied:
    tallymesh cluster settings replication=3 --dry-run
    tallymesh cluster settings replication=3

  Keep one replica per node, up to three:
    tallymesh cluster settings replication=auto

  Keep per-minute and hourly counts for longer:
    tallymesh cluster settings retention.minute=180d retention.hour=3y";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct SettingsArgs {
    /// Settings to change; omit to list all settings
    #[arg(value_name = "NAME=VALUE")]
    set: Vec<String>,
    /// Show what would be moved, without changing anything
    #[arg(long, requires = "set")]
    dry_run: bool,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Setting {
    name: String,
    value: String,
    now: String,
    description: String,
}

pub async fn run(args: SettingsArgs) -> Result<(), CliError> {
    let client = Client::new(&args.server)?;
    if args.set.is_empty() {
        let answer: Value = client.get_json("/v1/settings", &[]).await?;
        return list(&answer, args.output.format);
    }
    let mut set = Map::new();
    for pair in &args.set {
        let (name, value) = pair.split_once('=').ok_or_else(|| {
            CliError::Usage(format!("`{pair}`: write NAME=VALUE, for example replication=3"))
        })?;
        set.insert(name.trim().to_owned(), json!(value.trim()));
    }
    let body = json!({ "set": set, "dry_run": args.dry_run });
    let answer: Value = client
        .json(client.send(client.request(Method::PUT, "/v1/settings").json(&body)).await?)
        .await?;
    if args.output.format == Format::Json {
        return print_json(&answer);
    }
    // Most settings move no data, so an empty plan is not worth mentioning.
    if args.dry_run || answer["steps"].as_array().is_some_and(|steps| !steps.is_empty()) {
        show_steps(&answer, args.output.format)?;
    }
    if !args.dry_run && args.output.format == Format::Table {
        eprintln!("Set: {}. All nodes use this from now on.", args.set.join(", "));
    }
    Ok(())
}

fn list(answer: &Value, format: Format) -> Result<(), CliError> {
    if format == Format::Json {
        return print_json(answer);
    }
    let settings: Vec<Setting> =
        serde_json::from_value(answer["settings"].clone()).unwrap_or_default();
    let mut table = Table::new(["setting", "value", "now", "description"]);
    for Setting { name, value, now, description } in settings {
        table.row(vec![json!(name), json!(value), json!(now), json!(description)]);
    }
    table.print(format)
}
