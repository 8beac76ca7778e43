//! `tallymesh cluster settings [NAME=VALUE ...]`: shows and changes the settings that all nodes
//! share.

use reqwest::Method;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::moves::{show_shortened, show_steps};
use crate::client::{CliError, Client, ServerArgs};
use crate::output::{Format, OutputArgs, Table, confirm, print_json};

const EXAMPLES: &str = "\
Examples:
  List the settings that can be changed at runtime:
    tallymesh cluster settings

  Keep three replicas of every shard; first show what would be copied:
    tallymesh cluster settings replication=3 --dry-run
    tallymesh cluster settings replication=3

  Keep one replica per node, up to three:
    tallymesh cluster settings replication=auto

  Keep counts for longer:
    tallymesh cluster settings retention.minute=3y retention.hour=10y retention.day=10y

A shorter retention deletes data for good, as do more replicas than the disks have room for, so you \
are asked first. A table such as retention.metrics is replaced as a whole.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct SettingsArgs {
    /// Settings to change; omit to list all settings
    #[arg(value_name = "NAME=VALUE")]
    set: Vec<String>,
    /// Show what would be moved or deleted, without changing anything
    #[arg(long, requires = "set")]
    dry_run: bool,
    /// Do not ask for confirmation if data would be deleted
    #[arg(long, short = 'y', requires = "set", conflicts_with = "dry_run")]
    yes: bool,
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
    let put = async |dry_run: bool, version: &Value| -> Result<Value, CliError> {
        let body = json!({ "set": set, "dry_run": dry_run, "version": version });
        let request = client.request(Method::PUT, "/v1/settings").json(&body);
        client.json(client.send(request).await?).await
    };
    let mut answer = put(!args.yes, &Value::Null).await?;
    let shortens = show_shortened(&answer);
    if !args.yes && !args.dry_run {
        let mut version = Value::Null;
        // An older node does not say what gets shorter.
        let is_unknown =
            answer["shortened"].is_null() && set.keys().any(|name| name.starts_with("retention."));
        if is_unknown || shortens {
            confirm("The oldest data will be deleted for good.")?;
            version = answer["version"].take();
        }
        answer = put(false, &version).await?;
    }
    if args.output.format == Format::Json {
        return print_json(&answer);
    }
    // Most settings move no data, so an empty plan is not worth mentioning.
    let has_nothing_else = args.dry_run && !shortens;
    if has_nothing_else || answer["steps"].as_array().is_some_and(|steps| !steps.is_empty()) {
        show_steps(&answer, args.output.format)?;
    }
    if !args.dry_run && args.output.format == Format::Table {
        eprintln!("Set: {}. All nodes use this from now on.", args.set.join(", "));
    }
    for text in answer["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        eprintln!("Warning: {text}.");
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
