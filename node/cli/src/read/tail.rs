//! `tallymesh tail`: shows events as the node accepts them.

pub(super) mod event_text;
mod stream;

use std::io::IsTerminal;
use std::time::Duration;

use reqwest::Method;
use reqwest::header::ACCEPT;
use tallymesh_protocol::query::request::parse_filters;

use self::stream::Frames;
use crate::client::{CliError, Client, ServerArgs};
use crate::interrupted;
use crate::output::{print_text, reader_gone};

/// Pause before reconnecting.
const RECONNECT_AFTER: Duration = Duration::from_secs(1);

/// The output formats of a stream. It has no end, so it cannot be drawn as a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum TailFormat {
    /// One readable line per event
    Table,
    /// One JSON object per line
    Json,
    /// CSV with a header; properties are JSON
    Csv,
}

/// Watch events as they are accepted.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tallymesh tail --filter event:purchase
  tallymesh tail --filter 'country_code:DE|AT|CH' --filter '!device_type:mobile'
  tallymesh tail -o json | jq .properties
  tallymesh tail -o csv --count 1000 > events.csv

Events that arrive faster than they can be shown are skipped, and the number skipped is reported.")]
pub struct TailArgs {
    /// Filter: `dimension:value`, `dimension:a|b`, `!dimension:value`, `dimension:` for null;
    /// repeatable, and all must match
    #[arg(long, value_name = "FILTER")]
    filter: Vec<String>,
    /// Stop after this many events
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Output format
    #[arg(short = 'o', long = "output", value_enum, default_value = "table")]
    format: TailFormat,
    #[command(flatten)]
    server: ServerArgs,
}

pub async fn run(args: TailArgs) -> Result<(), CliError> {
    parse_filters(&args.filter).map_err(|e| CliError::Usage(format!("--filter {}", e.detail)))?;
    let client = Client::new(&args.server)?;
    tokio::select! {
        result = watch(&client, &args) => result,
        () = reader_gone() => Ok(()),
        stopped = interrupted() => stopped.map_err(
            |e| CliError::Failed(format!("cannot listen for signals: {e}"))
        ),
    }
}

async fn watch(client: &Client, args: &TailArgs) -> Result<(), CliError> {
    let query: Vec<_> = args.filter.iter().map(|f| ("filter", f)).collect();
    let is_terminal = std::io::stdout().is_terminal();
    let mut shown = 0;
    if args.format == TailFormat::Csv {
        print_text(&event_text::csv_header())?;
    }
    let mut was_connected = false;
    loop {
        let request = client
            .request(Method::GET, "/v1/tail")
            .header(ACCEPT, "text/event-stream")
            .query(&query);
        let lost = match client.send(request).await {
            Ok(response) => {
                if is_terminal && !was_connected {
                    eprintln!("Watching {}; press Ctrl-C to stop.", client.base());
                }
                was_connected = true;
                match show(response, args, is_terminal, &mut shown).await? {
                    Ended::Enough => return Ok(()),
                    Ended::Lost => "the connection was lost".to_owned(),
                }
            }
            // Reconnect only to a node that has answered before. If the node has never answered, or
            // refuses the request, that is an error.
            Err(CliError::Unreachable { detail, .. }) if was_connected => detail,
            Err(error) => return Err(error),
        };
        eprintln!("{lost}; reconnecting");
        tokio::time::sleep(RECONNECT_AFTER).await;
    }
}

enum Ended {
    Enough,
    Lost,
}

async fn show(
    mut response: reqwest::Response,
    args: &TailArgs,
    is_terminal: bool,
    shown: &mut u64,
) -> Result<Ended, CliError> {
    let mut frames = Frames::default();
    while let Ok(Some(chunk)) = response.chunk().await {
        let mut text = String::new();
        for frame in frames.push(&chunk).map_err(CliError::Failed)? {
            if args.count.is_some_and(|count| *shown >= count) {
                break;
            }
            match frame.kind.as_str() {
                "lagged" | "dropped" => eprintln!(
                    "skipped {} events that arrived too fast",
                    event_text::skipped_events(&frame.data)
                ),
                "" | "message" | "event" => {
                    *shown += 1;
                    match args.format {
                        TailFormat::Json => text.extend([frame.data.as_str(), "\n"]),
                        TailFormat::Table => text.extend([
                            event_text::for_people(
                                &frame.data,
                                event_text::Widths::GLANCE,
                                is_terminal,
                            )
                            .as_str(),
                            "\n",
                        ]),
                        TailFormat::Csv => text.push_str(&event_text::as_csv(&frame.data)),
                    }
                }
                _ => {}
            }
        }
        print_text(&text)?;
        if args.count.is_some_and(|count| *shown >= count) {
            return Ok(Ended::Enough);
        }
    }
    Ok(Ended::Lost)
}
