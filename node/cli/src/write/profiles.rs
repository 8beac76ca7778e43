//! `tallymesh profiles ...`: manages user properties, which metrics can use as dimensions.

mod table;

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use reqwest::Method;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use self::table::{Rows, UserTable};
use super::seed::file;
use crate::client::sender::{Sender, Totals};
use crate::client::{CliError, Client, ServerArgs, in_path};
use crate::output::progress::{Progress, Unit};
use crate::output::{Format, OutputArgs, Table, grouped, print_json, print_text, printable};

/// Maximum number of batches queued between the reader and the sender.
const BATCHES_WAITING_MAX: usize = 4;

const EXAMPLES: &str = "\
Examples:
  Load a CSV file with a header, such as a database export; you can repeat this every night:
    tallymesh profiles load users.csv
    psql -c \"copy (select id as user_id, plan, country from users) to stdout csv header\" | \
                        tallymesh profiles load -

  Show the profile of a user, and delete it:
    tallymesh profiles get ada
    tallymesh profiles rm ada

  Define a metric with these properties as dimensions:
    curl localhost:7070/v1/definitions -H 'content-type: application/json' \\
      -d '{\"name\":\"purchases\", \"event\":[\"purchase\"], \
                        \"dimensions\":[\"user.plan\",\"user.country\"]}'";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct ProfilesArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Set user properties from a CSV file; properties not in the file are kept
    Load(LoadArgs),
    /// Show the profile of a user
    Get(GetArgs),
    /// Delete the profile of a user
    Rm(RmArgs),
}

#[derive(Debug, clap::Args)]
struct LoadArgs {
    /// CSV file with a header, plain or compressed with gzip or zstd, or - for standard input
    file: PathBuf,
    /// Column containing the user id used in events [default: user_id, falling back to id]
    #[arg(long, value_name = "COLUMN")]
    user: Option<String>,
    /// Ignore empty cells [default: an empty cell removes the property]
    #[arg(long)]
    keep_empty: bool,
    /// How long to retry while the node is unreachable or busy, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    retry_for: u64,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct GetArgs {
    /// User id, as it appears in events
    user: String,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct RmArgs {
    /// User id, as it appears in events
    user: String,
    #[command(flatten)]
    server: ServerArgs,
}

pub async fn run(args: ProfilesArgs) -> Result<(), CliError> {
    match args.action {
        Action::Load(args) => load(args).await,
        Action::Get(GetArgs { user, server, output }) => {
            let known: Value = Client::new(&server)?.get_json(&path_of(&user), &[]).await?;
            if output.format == Format::Json {
                return print_json(&known);
            }
            let mut table = Table::new(["property", "value"]);
            for (name, value) in known["properties"].as_object().into_iter().flatten() {
                table.row(vec![
                    json!(name),
                    if value.is_object() || value.is_array() {
                        json!(value.to_string())
                    } else {
                        value.clone()
                    },
                ]);
            }
            table.print(output.format)
        }
        Action::Rm(RmArgs { user, server }) => {
            let client = Client::new(&server)?;
            client.send(client.request(Method::DELETE, &path_of(&user))).await?;
            eprintln!("Deleted the profile of {}.", printable(&user));
            Ok(())
        }
    }
}

fn path_of(user: &str) -> String {
    format!("/v1/profiles/{}", in_path(user))
}

async fn load(args: LoadArgs) -> Result<(), CliError> {
    let client = Client::new(&args.server)?;
    let opened = file::open(&args.file)?;
    let (position, size) = (opened.read, opened.size_bytes);
    let mut table = UserTable::open(opened.text, args.user.as_deref(), args.keep_empty)?;
    let sender = Sender::new(client, Duration::from_secs(args.retry_for));
    let mut progress = Progress::new("Loading", size, Unit::Bytes).counting("users");
    let (batches, mut receiver) = mpsc::channel(BATCHES_WAITING_MAX);
    let reader = tokio::task::spawn_blocking(move || -> Result<Rows, CliError> {
        while let Some(batch) = table.next_batch()? {
            if batches.blocking_send(batch).is_err() {
                break;
            }
        }
        Ok(table.rows)
    });
    // Batches are sent in order, because the last row of a user must win.
    let (mut totals, mut failed) = (Totals::default(), None);
    while let Some(batch) = receiver.recv().await {
        match sender.send(&batch).await {
            Ok(part) => totals.add(part),
            Err(error) => {
                failed = Some(error);
                break;
            }
        }
        progress.update(position.load(Ordering::Relaxed), totals.sent);
    }
    drop(receiver);
    let rows = reader.await.map_err(|e| CliError::Failed(format!("the reader stopped: {e}")));
    let took = progress.finish();
    if let Some(error) = failed {
        return Err(error);
    }
    let rows = rows??;
    report(&totals, &rows, took, args.output.format)?;
    let rejected = totals.rejected + rows.odd;
    if rejected > 0 {
        Err(CliError::Failed(format!("{} rows were rejected", grouped(&rejected.to_string()))))
    } else {
        Ok(())
    }
}

fn report(totals: &Totals, rows: &Rows, took: Duration, format: Format) -> Result<(), CliError> {
    let (seconds, rejected) = (took.as_secs_f64(), totals.rejected + rows.odd);
    let reasons: Vec<&String> = rows.reasons.iter().chain(&totals.reasons).collect();
    if format != Format::Table {
        return print_json(&json!({
            "sent": totals.sent,
            "changed": totals.accepted,
            "unchanged": totals.duplicates,
            "rejected": rejected,
            "twice": rows.twice,
            "retries": totals.retries,
            "seconds": seconds, "reasons": reasons, "repaired": totals.repaired,
        }));
    }
    let number = |n: u64| grouped(&n.to_string());
    let per_second = grouped(&format!("{:.0}", totals.sent as f64 / seconds.max(0.001)));
    let mut text = format!(
        "{} users in {seconds:.1} s ({per_second}/s): {} changed, {} unchanged, {} rejected\n",
        number(totals.sent),
        number(totals.accepted),
        number(totals.duplicates),
        number(rejected)
    );
    if rows.twice > 0 {
        text.push_str(&format!(
            "  {} rows repeat a user, whose last row counts\n",
            number(rows.twice)
        ));
    }
    for (what, reasons) in [("rejected", reasons), ("ignored", totals.repaired.iter().collect())] {
        reasons
            .iter()
            .for_each(|reason| text.push_str(&format!("  {what}: {}\n", printable(reason))));
    }
    print_text(&text)
}
