//! `tallymesh annotations ...`: manages notes that all charts show.

use reqwest::Method;
use serde_json::{Value, json};

use crate::client::{CliError, Client, ServerArgs, in_path};
use crate::output::{Format, OutputArgs, Table, print_json, print_text};

const EXAMPLES: &str = "\
Examples:
  Mark a release from a deployment script; rerunning with the same id replaces the note:
    tallymesh annotations add \"release 4.2\" --id release-4.2 --link \
                        https://example.com/releases/4.2

  With curl:
    curl localhost:7070/v1/annotations -d '{\"text\":\"release 4.2\"}'

  Annotate a time range:
    tallymesh annotations add \"moved the database\" --at 2026-01-01T12:00:00Z --until \
                        2026-01-01T12:40:00Z";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct AnnotationsArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Add a note, by default at the current time
    Add(AddArgs),
    /// List notes in chronological order
    Ls(LsArgs),
    /// Delete a note
    Rm(RmArgs),
}

#[derive(Debug, clap::Args)]
struct AddArgs {
    /// Text to show on charts
    text: String,
    /// Time of the note: RFC 3339 or epoch milliseconds [default: now]
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
    /// End time, for a note that covers a time range
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Link to more information
    #[arg(long, value_name = "URL")]
    link: Option<String>,
    /// Id of the note; a second note with the same id replaces the first
    #[arg(long)]
    id: Option<String>,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct LsArgs {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct RmArgs {
    /// Id of the note, from `tallymesh annotations ls`
    id: String,
    #[command(flatten)]
    server: ServerArgs,
}

pub async fn run(args: AnnotationsArgs) -> Result<(), CliError> {
    match args.action {
        Action::Add(AddArgs { text, at, until, link, id, server, output }) => {
            let client = Client::new(&server)?;
            let mut body = json!({ "text": text });
            for (name, value) in [("at", at), ("until", until), ("link", link), ("id", id)] {
                if let Some(value) = value {
                    body[name] = json!(value);
                }
            }
            let made: Value = client
                .json(
                    client
                        .send(client.request(Method::POST, "/v1/annotations").json(&body))
                        .await?,
                )
                .await?;
            if output.format != Format::Table {
                return print_json(&made);
            }
            let said = |name: &str| made[name].as_str().unwrap_or("?").to_owned();
            print_text(&format!(
                "Added \"{}\" at {}, with the id {}.\n",
                said("text"),
                said("at"),
                said("id")
            ))
        }
        Action::Ls(LsArgs { server, output }) => {
            let all: Value = Client::new(&server)?.get_json("/v1/annotations", &[]).await?;
            if output.format == Format::Json {
                return print_json(&all);
            }
            let columns = ["id", "at", "text", "until", "link", "by"];
            let mut table = Table::new(columns);
            for note in all["data"].as_array().into_iter().flatten() {
                table.row(columns.iter().map(|name| note[*name].clone()).collect());
            }
            if table.is_empty() {
                eprintln!("There are no notes yet: tallymesh annotations add \"release 4.2\"");
                return Ok(());
            }
            table.print(output.format)
        }
        Action::Rm(RmArgs { id, server }) => {
            let client = Client::new(&server)?;
            client
                .send(client.request(Method::DELETE, &format!("/v1/annotations/{}", in_path(&id))))
                .await?;
            eprintln!("Deleted the note.");
            Ok(())
        }
    }
}
