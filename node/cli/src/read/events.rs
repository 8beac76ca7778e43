//! `tallymesh events` lists raw events, such as those that make up a count. `tallymesh user` lists
//! the events of one user.

pub mod delete;
mod follow;

use std::collections::BTreeSet;
use std::io::IsTerminal;

use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_protocol::query::events::{EVENTS_MAX, EventRecord, EventsPage, EventsReceipt};

use super::tail::event_text;
use crate::admin::lake::repair::try_repair;
use crate::client::{CliError, Client, ServerArgs};
use crate::output::{Format, OutputArgs, print_text, print_while_read};

const EXAMPLES: &str = "\
Examples:
  The latest purchases from Germany, with all properties:
    tallymesh events --metric purchase --filter country_code:DE

  Errors from the last hour that mention `timeout`:
    tallymesh events -m error_occurred --range 1h --search timeout

  Events with a certain property, for scripts:
    tallymesh events --filter plan:pro --limit 10000 -o json | jq -r .user_id

The newest events come first. You can filter by any property or id. --metric and the range select \
                        the events that `tallymesh query` counts, except that a query rounds its \
                        range to minutes.";

/// Find the events behind a number.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES, args_conflicts_with_subcommands = true)]
pub struct EventsArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// Event name or metric [default: all events]
    #[arg(long, short = 'm', value_name = "NAME")]
    metric: Option<String>,
    #[command(flatten)]
    which: Which,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    Delete(delete::DeleteArgs),
    GiveUp(GiveUpArgs),
}

/// Continue without a lost or damaged file of raw events.
#[derive(Debug, clap::Args)]
#[command(after_help = "Such a file fails queries and backups, and deletions wait for it. Try to \
                        restore it first; they then resume automatically. Unless a deletion or a \
                        replay waits for the file, ask the node that leads its shard. `tallymesh \
                        lake repair` finds all lost files by itself.

The events in the file are permanently lost: searches, funnels and later replays will not include \
                        them. Existing counts are kept.")]
pub struct GiveUpArgs {
    /// Name of the file, as reported by `tallymesh audit`, `tallymesh health` or a deletion
    file: String,
    #[command(flatten)]
    server: ServerArgs,
}

/// Show a user's latest events.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tallymesh user ada
  tallymesh user ada --follow
  tallymesh user ada --filter event:purchase --range 90d -o csv > ada.csv")]
pub struct UserArgs {
    /// User id or anonymous id, as it appears in events
    id: String,
    /// Print the latest events, the oldest first, and then new ones as they come, including those
    /// that arrive up to 10 minutes late
    #[arg(long, short = 'f', conflicts_with = "to")]
    follow: bool,
    #[command(flatten)]
    which: Which,
}

#[derive(Debug, clap::Args)]
struct Which {
    /// How far back to look: 15m, 24h, 7d, 4w [default: 30d]
    #[arg(long, value_name = "SPAN", conflicts_with_all = ["from", "to"])]
    range: Option<String>,
    /// Start of the range: RFC 3339, epoch seconds or milliseconds, or a date
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    from: Option<String>,
    /// End of the range, exclusive [default: now]
    #[arg(long, value_name = "TIME", requires = "from", allow_hyphen_values = true)]
    to: Option<String>,
    /// Time zone for dates and for ranges such as `today`, as in Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE")]
    tz: Option<String>,
    /// What to do if a shard does not respond: fail, or allow partial results
    #[arg(long, value_name = "HOW")]
    partial: Option<String>,
    /// Filter: dimension:value, dimension:a|b, !dimension:value, dimension: (null); repeatable, and
    /// all must match
    #[arg(long, value_name = "FILTER")]
    filter: Vec<String>,
    /// Show only events that contain this text
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Maximum number of events
    #[arg(
        long,
        value_name = "N",
        default_value = "50",
        value_parser = clap::value_parser!(u64).range(1..)
    )]
    limit: u64,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    server: ServerArgs,
}

pub async fn run(args: EventsArgs) -> Result<(), CliError> {
    match args.action {
        Some(Action::Delete(args)) => delete::run(args).await,
        Some(Action::GiveUp(args)) => give_up(args).await,
        None => show(&args.which, args.metric.map(|metric| ("metric", metric))).await,
    }
}

async fn give_up(args: GiveUpArgs) -> Result<(), CliError> {
    if try_repair(&args.server, &args.file).await? {
        eprintln!("{} could be repaired, so nothing was given up.", args.file);
        return Ok(());
    }
    let client = Client::new(&args.server)?;
    let asked = json!({"file": args.file});
    let done: Value = client
        .json(client.send(client.request(Method::POST, "/v1/events/give-up").json(&asked)).await?)
        .await?;
    let file = &args.file;
    if done["go_on"] == 0 {
        eprintln!("Its shard continues without {file}. Counts are unchanged.");
    } else {
        eprintln!(
            "Deletions and replays continue without {file}, once every replica says that it has \
             no copy. `tallymesh health` tells if they still wait. Counts are unchanged."
        );
    }
    Ok(())
}

pub async fn run_user(args: UserArgs) -> Result<(), CliError> {
    if args.follow {
        return follow::run(&args.which, args.id).await;
    }
    show(&args.which, Some(("user", args.id))).await
}

fn params(which: &Which, of: Option<(&'static str, String)>) -> Vec<(String, String)> {
    let single = [
        ("range", &which.range),
        ("from", &which.from),
        ("to", &which.to),
        ("tz", &which.tz),
        ("partial", &which.partial),
        ("search", &which.search),
    ];
    let single = single.into_iter().filter_map(|(name, value)| Some((name, value.clone()?)));
    let filters = which.filter.iter().map(|filter| ("filter", filter.clone()));
    of.into_iter()
        .chain(single)
        .chain(filters)
        .map(|(name, value)| (name.to_owned(), value))
        .collect()
}

/// Fetches and prints pages of events until the limit is reached or there are no more.
async fn show(which: &Which, of: Option<(&'static str, String)>) -> Result<(), CliError> {
    let of_person = of.as_ref().is_some_and(|(name, _)| *name == "user");
    let client = Client::new(&which.server)?;
    let (params, with_colour) = (params(which, of), std::io::stdout().is_terminal());
    if which.output.format == Format::Csv {
        print_text(&event_text::csv_header())?;
    }
    let (mut left, mut cursor) = (which.limit, None);
    let mut person = of_person.then(Person::default);
    let mut properties_omitted = false;
    loop {
        let mut asked = params.clone();
        asked.push(("limit".to_owned(), left.min(EVENTS_MAX as u64).to_string()));
        asked.extend(cursor.take().map(|cursor| ("cursor".to_owned(), cursor)));
        let page: EventsPage = client.get_json("/v1/events", &asked).await?;
        properties_omitted |= page.receipt.properties_omitted;
        left = left.saturating_sub(page.data.len() as u64);
        let mut text = String::new();
        for event in &page.data {
            person.iter_mut().for_each(|person| person.saw(event));
            text.push_str(&as_line(event, which.output.format, with_colour)?);
        }
        if !print_while_read(&text)? {
            return Ok(());
        }
        match page.cursor {
            Some(next) if left > 0 => {
                // If matches are rare, many pages may be empty.
                if let (true, Some(to)) =
                    (std::io::stderr().is_terminal(), page.receipt.searched_to)
                {
                    eprint!("\rsearched back to {to:<24}\r");
                }
                cursor = Some(next);
            }
            next => {
                let about = person.map(Person::summary).unwrap_or_default();
                let receipt = EventsReceipt { properties_omitted, ..page.receipt };
                eprintln!("{}{about}", footer(which.limit - left, next.is_some(), &receipt));
                return Ok(());
            }
        }
    }
}

fn as_line(event: &EventRecord, format: Format, with_colour: bool) -> Result<String, CliError> {
    let json = serde_json::to_string(event).map_err(|e| CliError::Failed(e.to_string()))?;
    Ok(match format {
        Format::Json => json + "\n",
        Format::Table => {
            event_text::for_people(&json, event_text::Widths::WHOLE, with_colour) + "\n"
        }
        Format::Csv => event_text::as_csv(&json),
    })
}

/// A summary of one user's events.
#[derive(Default)]
struct Person {
    sessions: BTreeSet<String>,
    devices: BTreeSet<String>,
    errors: u64,
}

impl Person {
    fn saw(&mut self, event: &EventRecord) {
        self.sessions.extend(event.session_id.clone());
        let mut device: Vec<&str> =
            [&event.source, &event.device_type].into_iter().flatten().map(String::as_str).collect();
        // Apps set both the source and the device type to `mobile`.
        device.dedup();
        self.devices.extend((!device.is_empty()).then(|| device.join(" ")));
        self.errors += u64::from(event_text::is_error(&event.event));
    }

    /// The summary in one line; empty if there is nothing to report.
    fn summary(self) -> String {
        let Self { sessions, devices, errors } = self;
        let of = |count: u64, what: &str| {
            (count > 0).then(|| format!("{count} {what}{}", if count == 1 { "" } else { "s" }))
        };
        let devices =
            (!devices.is_empty()).then(|| devices.into_iter().collect::<Vec<_>>().join(", "));
        let parts: Vec<String> =
            [of(sessions.len() as u64, "session"), devices, of(errors, "error")]
                .into_iter()
                .flatten()
                .collect();
        if parts.is_empty() { String::new() } else { format!("\n{}", parts.join(" · ")) }
    }
}

/// Summarises the receipt of the last page, which covers all pages, in one line.
fn footer(shown: u64, has_more: bool, receipt: &EventsReceipt) -> String {
    let mut parts = vec![match (shown, has_more) {
        (0, _) => "no events match".to_owned(),
        (1, false) => "1 event".to_owned(),
        (shown, false) => format!("{shown} events"),
        (1, true) => "the newest event; raise --limit to see more".to_owned(),
        (shown, true) => format!("the newest {shown} events; raise --limit to see more"),
    }];
    parts.push(format!("{} to {}", receipt.from, receipt.to));
    if !receipt.complete {
        parts.push(format!(
            "INCOMPLETE: {} of {} shards answered",
            receipt.shards.answered, receipt.shards.asked
        ));
    }
    // Both times have the same format, so they can be compared as text.
    let kept_since = receipt.kept_since.as_ref().filter(|_| receipt.lost.is_none());
    if let Some(since) = kept_since.filter(|since| **since > receipt.from) {
        parts.push(format!(
            "some events that arrived before {since} are no longer kept (retention.raw or lake.disk_max)"
        ));
    }
    if receipt.properties_omitted {
        parts.push("some events were stored without their properties, and may match".to_owned());
    }
    parts.extend(receipt.lost.as_ref().map(|lost| format!("INCOMPLETE: {}", lost.warning())));
    parts.join(" · ")
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::query::answer::ShardsAnswered;

    use super::*;

    #[test]
    fn a_person_is_told_in_a_line() {
        let event = |json: &str| serde_json::from_str::<EventRecord>(json).expect(json);
        let mut person = Person::default();
        for (name, session, device) in [
            ("page_view", "a", "desktop"),
            ("error_occurred", "a", "desktop"),
            ("page_view", "b", "mobile"),
        ] {
            let times = r#""timestamp":"2026-01-01T00:00:00Z","received":"2026-01-01T00:00:00Z""#;
            person
                .saw(
                    &event(
                        &format!(
                            r#"{{"event":"{name}",{times},"session_id":"{session}","source":"web","device_type":"{device}"}}"#
                        )
                    )
                );
        }
        assert_eq!(person.summary(), "\n2 sessions · web desktop, web mobile · 1 error");
        assert_eq!(Person::default().summary(), "");
    }

    #[test]
    fn the_last_line_says_what_is_missing() {
        let receipt = EventsReceipt {
            complete: true,
            lost: None,
            properties_omitted: false,
            from: "2026-01-02T00:00:00Z".to_owned(),
            to: "2026-01-03T00:00:00Z".to_owned(),
            shards: ShardsAnswered { asked: 4, answered: 4 },
            searched_to: None,
            kept_since: Some("2026-01-01T00:00:00Z".to_owned()),
            scanned_bytes: 0,
            sources: vec!["raw".to_owned()],
            took_ms: 1,
        };
        assert_eq!(
            footer(7, false, &receipt),
            "7 events · 2026-01-02T00:00:00Z to 2026-01-03T00:00:00Z"
        );
        assert!(footer(50, true, &receipt).contains("--limit"));
        let since = Some("2026-01-02T12:00:00Z".to_owned());
        let receipt = EventsReceipt {
            complete: false,
            kept_since: since,
            properties_omitted: true,
            ..receipt
        };
        let said = footer(0, false, &receipt);
        assert!(
            ["no events", "INCOMPLETE", "retention.raw", "without their properties"]
                .into_iter()
                .all(|part| said.contains(part)),
            "{said}"
        );
    }
}
