//! `tallymesh schemas ...`: manages schemas, which say what events must look like.

use std::io::Read;
use std::path::PathBuf;

use reqwest::Method;
use serde_json::{Value, json};

use crate::client::{CliError, Client, ServerArgs, in_path};
use crate::output::{Format, OutputArgs, Table, print_json, print_text};

const EXAMPLES: &str = "\
Examples:
  List events with their schemas, and how many violate them:
    tallymesh schemas ls

  Derive a schema from recent events, and track violations without rejecting anything:
    tallymesh schemas suggest purchase > purchase.json
    tallymesh schemas set purchase.json

  Show what would be rejected, then enforce the schema:
    tallymesh schemas mode purchase enforce --dry-run
    tallymesh schemas mode purchase enforce

  Rejected events are kept. After fixing the schema or the sender, retry them:
    tallymesh dead-letters retry --event purchase";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct SchemasArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List schemas, and events that have no schema
    Ls(LsArgs),
    /// Print a schema derived from the past day's events
    Suggest(SuggestArgs),
    /// Register a schema from a file
    Set(SetArgs),
    /// Set what happens to events that violate the schema
    Mode(ModeArgs),
    /// Remove all schemas for an event
    Rm(RmArgs),
}

#[derive(Debug, clap::Args)]
struct LsArgs {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct SuggestArgs {
    /// Name of the event
    event: String,
    #[command(flatten)]
    server: ServerArgs,
}

#[derive(Debug, clap::Args)]
struct SetArgs {
    /// JSON file in the format printed by `suggest`, or - for standard input
    file: PathBuf,
    /// Only test the schema against the past day's sampled events
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct ModeArgs {
    /// Name of the event
    event: String,
    /// observe: count violations; warn: also report them to the sender; enforce: reject the events
    #[arg(value_parser = ["observe", "warn", "enforce"])]
    mode: String,
    /// Only test the schema against the past day's sampled events
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct RmArgs {
    /// Name of the event
    event: String,
    #[command(flatten)]
    server: ServerArgs,
}

pub async fn run(args: SchemasArgs) -> Result<(), CliError> {
    match args.action {
        Action::Ls(args) => list(args).await,
        Action::Suggest(SuggestArgs { event, server }) => {
            let suggested: Value = Client::new(&server)?
                .get_json(&format!("{}/suggest", path_of(&event)), &[])
                .await?;
            // Indented, because people will read and edit it.
            print_text(&format!("{:#}\n", suggested["schema"]))?;
            eprintln!(
                "Samples: {}, since {}.",
                suggested["samples"],
                suggested["since"].as_str().unwrap_or("?")
            );
            Ok(())
        }
        Action::Set(SetArgs { file, dry_run, server, output }) => {
            let read = |e: std::io::Error| CliError::Usage(format!("{}: {e}", file.display()));
            let mut text = String::new();
            if file.as_os_str() == "-" {
                std::io::stdin().read_to_string(&mut text).map_err(read)?;
            } else {
                text = std::fs::read_to_string(&file).map_err(read)?;
            }
            let schema = serde_json::from_str(&text)
                .map_err(|e| CliError::Usage(format!("{} is not JSON: {e}", file.display())))?;
            register(&Client::new(&server)?, &schema, dry_run, output.format).await
        }
        Action::Mode(ModeArgs { event, mode, dry_run, server, output }) => {
            let client = Client::new(&server)?;
            let all: Value = client.get_json("/v1/schemas", &[]).await?;
            let mut schema = newest_of(&all, &event).cloned().ok_or_else(|| {
                CliError::Failed(format!(
                    "the event `{event}` has no schema yet: create one with `tallymesh schemas \
                     suggest {event}`"
                ))
            })?;
            schema["mode"] = json!(mode);
            register(&client, &schema, dry_run, output.format).await
        }
        Action::Rm(RmArgs { event, server }) => {
            let client = Client::new(&server)?;
            client.send(client.request(Method::DELETE, &path_of(&event))).await?;
            eprintln!("Removed the schemas of {event}.");
            Ok(())
        }
    }
}

fn path_of(event: &str) -> String {
    format!("/v1/schemas/{}", in_path(event))
}

fn newest_of<'a>(all: &'a Value, event: &str) -> Option<&'a Value> {
    let of_event = all["data"].as_array()?.iter().find(|of| of["event"] == event)?;
    of_event["schemas"].get(0).map(|held| &held["schema"])
}

async fn register(
    client: &Client,
    schema: &Value,
    dry_run: bool,
    format: Format,
) -> Result<(), CliError> {
    let path = if dry_run { "/v1/schemas?dry_run=true" } else { "/v1/schemas" };
    let done: Value =
        client.json(client.send(client.request(Method::POST, path).json(schema)).await?).await?;
    if format != Format::Table {
        return print_json(&done);
    }
    print_text(&describe(&done))
}

/// Describes the result, and how the last day's events would have fared against the schema.
fn describe(done: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or("?").to_owned();
    let (schema, trial) = (&done["schema"], &done["trial"]);
    let is = if done["dry_run"] == true { "would be" } else { "is" };
    let mut out = format!(
        "{} {} {is} in mode {}.\n",
        text(&schema["event"]),
        text(&schema["version"]),
        text(&schema["mode"])
    );
    let (checked, differing) =
        (trial["checked"].as_u64().unwrap_or(0), trial["differing"].as_u64().unwrap_or(0));
    let older = done["older"].as_u64().unwrap_or(0);
    if checked + older == 0 {
        return out + "This node has no samples of such events to test it with.\n";
    }
    out += &format!("{differing} of {checked} events since {} violate it.\n", text(&done["since"]));
    if older > 0 {
        out += &format!("{older} more match an older schema and are judged by that.\n");
    }
    for kind in trial["differences"].as_array().into_iter().flatten() {
        let sources: Vec<&str> = kind["sources"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|source| source.as_str().unwrap_or("no source"))
            .collect();
        out +=
            &format!("  {}: {} ({})\n", kind["events"], text(&kind["detail"]), sources.join(", "));
    }
    out
}

async fn list(args: LsArgs) -> Result<(), CliError> {
    let all: Value = Client::new(&args.server)?.get_json("/v1/schemas", &[]).await?;
    if args.output.format == Format::Json {
        return print_json(&all);
    }
    let table = as_table(&all)?;
    if table.is_empty() {
        eprintln!(
            "There are no schemas, and this node has seen no events from which one could be \
             derived."
        );
        return Ok(());
    }
    table.print(args.output.format)
}

fn as_table(all: &Value) -> Result<Table, CliError> {
    let events = all["data"]
        .as_array()
        .ok_or_else(|| CliError::Failed("the answer has no list of schemas".to_owned()))?;
    let mut table = Table::new(["event", "version", "mode", "checked", "differing", "most_often"]);
    for of in events {
        let schemas = of["schemas"].as_array().map(Vec::as_slice).unwrap_or_default();
        if schemas.is_empty() {
            table.row(vec![
                of["event"].clone(),
                Value::Null,
                Value::Null,
                Value::Null,
                Value::Null,
                json!("no schema"),
            ]);
        }
        for held in schemas {
            let (schema, found) = (&held["schema"], &held["found"]);
            table.row(vec![
                of["event"].clone(),
                schema["version"].clone(),
                schema["mode"].clone(),
                found["checked"].clone(),
                found["differing"].clone(),
                found["differences"][0]["detail"].clone(),
            ]);
        }
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schemas_and_events_without_one_become_a_table() {
        let held = json!({
            "schema": {"event": "buy", "version": "1.0.0", "mode": "warn"},
            "found": {"checked": 9, "differing": 1, "differences": [{"detail": "`a` is missing"}]}
        });
        let all = json!({
            "data": [
                {"event": "buy", "schemas": [held], "samples": 3},
                {"event": "view", "schemas": [], "samples": 2}
            ]
        });
        let csv = as_table(&all).expect("a list").to_csv();
        assert!(
            csv.contains("buy,1.0.0,warn,9,1,`a` is missing") && csv.contains("view,,,,,no schema"),
            "{csv}"
        );
        assert_eq!(newest_of(&all, "buy").expect("there")["mode"], "warn");
        assert!(newest_of(&all, "view").is_none() && as_table(&json!({})).is_err());
    }

    #[test]
    fn a_trial_says_who_sends_what_differs() {
        let difference =
            json!({"events": 4, "detail": "`amount` is missing", "sources": ["ios", null]});
        let mut done = json!({"schema": {"event": "buy", "version": "1.1.0", "mode": "enforce"}, "dry_run": true, "since": "2026-01-01T00:00:00Z",
            "trial": {"checked": 100, "differing": 4, "differences": [difference]}});
        let text = describe(&done);
        assert!(
            text.starts_with("buy 1.1.0 would be in mode enforce.\n4 of 100 events since"),
            "{text}"
        );
        assert!(text.contains("  4: `amount` is missing (ios, no source)"), "{text}");
        done["trial"]["checked"] = json!(0);
        done["older"] = json!(3);
        assert!(describe(&done).contains("3 more match an older schema"));
        done["older"] = json!(0);
        assert!(describe(&done).contains("no samples"));
    }
}
