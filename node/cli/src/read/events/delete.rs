//! `tallymesh events delete`: removes events from all counts, or forgets users.

use std::time::Duration;

use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_protocol::error::ErrorCode;

use crate::admin::replay::report_waiting;
use crate::client::{CliError, Client, ServerArgs, report};
use crate::output::progress::{Progress, Unit};
use crate::output::{Format, OutputArgs, confirm, grouped, print_json, print_text};

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Maximum number of lines printed for the list of days.
const LINES_MAX: usize = 40;
/// Maximum number of times to wait for room in the queue of deletions, and the longest wait.
const WAITS_MAX: u32 = 60;
const WAIT_MS_MAX: u64 = 10_000;

/// Remove events (such as a bad import) from all counts, or forget users.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  Show how many events an import added, by day and name:
    tallymesh events delete --import march --dry-run

  Remove them, and send corrected ones:
    tallymesh events delete --import march
    tallymesh seed --file march.ndjson --time-zone Europe/Berlin --import march-2

  Remove one morning's test purchases:
    tallymesh events delete --event purchase --from 2026-03-01T08:00:00Z --to 2026-03-01T09:30:00Z \
                        --filter plan:test

  Forget a user at their request:
    tallymesh events delete --user ada

  Forget users again, after their old events were resent:
    tallymesh events delete --forgotten-since 2026-03-01

All metrics are recomputed without the removed events, and their ids are forgotten, so corrected \
                        events with the same ids will be counted. This cannot be undone.

Forgetting a user deletes all their events and their profile, but does not change the counts.")]
pub struct DeleteArgs {
    /// Events sent with `seed --import NAME` or the header `Import-Label`
    #[arg(long, value_name = "NAME")]
    import: Option<String>,
    /// Events with this name; refused if a metric of that name counts other events, or only some
    #[arg(long, value_name = "NAME")]
    event: Option<String>,
    /// Start of the range, by event time
    #[arg(
        long,
        value_name = "TIME",
        required_unless_present_any = ["import", "user", "forgotten_since"],
        allow_hyphen_values = true
    )]
    from: Option<String>,
    /// End of the range, exclusive [default: none, so events with future timestamps are also
    /// removed]
    #[arg(long, value_name = "TIME", requires = "from", allow_hyphen_values = true)]
    to: Option<String>,
    /// Filter such as dimension:value, as in `tallymesh events`; repeatable, and all must match
    #[arg(long, value_name = "FILTER")]
    filter: Vec<String>,
    /// Forget a user, by user id or anonymous id; repeatable
    #[arg(
        long,
        value_name = "ID",
        conflicts_with_all = ["import", "event", "from", "to", "filter", "dry_run"]
    )]
    user: Vec<String>,
    /// Repeat all requests to forget users since this time, including for their newer events
    #[arg(
        long,
        value_name = "TIME",
        conflicts_with_all = ["import", "event", "from", "to", "filter", "user"]
    )]
    forgotten_since: Option<String>,
    /// Only show how many events would be removed
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short = 'y', conflicts_with = "dry_run")]
    yes: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    server: ServerArgs,
}

pub async fn run(args: DeleteArgs) -> Result<(), CliError> {
    let client = Client::new(&args.server)?;
    let is_table = args.output.format == Format::Table;
    let show = |deletion: &Value| {
        if is_table { print_text(&describe(deletion)) } else { print_json(deletion) }
    };
    if let Some(since) = &args.forgotten_since {
        return forget_again(&client, since, &args).await;
    }
    if !args.user.is_empty() {
        if !args.yes {
            confirm(&format!(
                "All events with the user id or anonymous id {}, and the profiles, will be deleted \
                 for good.",
                args.user.join(", ")
            ))?;
        }
        let begun = forget(&client, &args.user).await?;
        return show(&follow(&client, begun).await?);
    }
    let asked = |dry_run: bool| {
        json!({
            "import": args.import,
            "event": args.event,
            "from": args.from,
            "to": args.to,
            "filter": args.filter,
            "dry_run": dry_run,
        })
    };
    let mut confirmed = asked(false);
    if args.dry_run || !args.yes {
        let planned = post(&client, "/v1/events/delete", asked(true)).await?;
        if args.dry_run {
            return show(&planned);
        }
        eprint!("{}", describe(&planned));
        let events = event_count(&planned["events"]);
        let of = args
            .import
            .as_ref()
            .map(|label| format!(" from the import `{label}`"))
            .unwrap_or_default();
        confirm(&format!("{events}{of} will be deleted for good, and all metrics recomputed."))?;
        // The preview spares what has arrived since the question. Older nodes have none, and would
        // refuse the field.
        if let Some(preview) = planned.get("preview") {
            confirmed["preview"] = preview.clone();
        }
    }
    let begun = post(&client, "/v1/events/delete", confirmed).await?;
    let days = begun["days"].clone();
    let mut done = follow(&client, begun).await?;
    // A user who was asked to confirm has just seen the list of days, so it is not repeated.
    if args.yes || !is_table {
        done["days"] = days;
    }
    show(&done)
}

async fn post(client: &Client, path: &str, body: Value) -> Result<Value, CliError> {
    client.json(client.send(client.request(Method::POST, path).json(&body)).await?).await
}

/// Repeats requests to forget people. Fails in the end if the cluster no longer knows them all.
async fn forget_again(client: &Client, since: &str, args: &DeleteArgs) -> Result<(), CliError> {
    let ask = |dry_run: bool| {
        post(client, "/v1/events/forget-again", json!({"since": since, "dry_run": dry_run}))
    };
    let people = |answer: &Value| match &answer["people"] {
        count if *count == 1 => "1 person".to_owned(),
        count => format!("{} people", grouped(&count.to_string())),
    };
    let mut answer = ask(true).await?;
    let said = if answer["people"] == 0 {
        format!("No request to forget people is on record since {since}.\n")
    } else if args.dry_run {
        format!("{} would be forgotten again.\n", people(&answer))
    } else {
        if !args.yes {
            confirm(&format!(
                "All events and profiles of {} will be deleted for good, including those from \
                 after they were forgotten.",
                people(&answer)
            ))?;
        }
        answer = ask(false).await?;
        let mut events = 0;
        for deletion in answer["data"].as_array_mut().into_iter().flatten() {
            *deletion = follow(client, deletion.take()).await?;
            events += deletion["events"].as_u64().unwrap_or_default();
        }
        format!("Forgot {} again, and deleted {}.\n", people(&answer), event_count(&events.into()))
    };
    if args.output.format == Format::Table { print_text(&said) } else { print_json(&answer) }?;
    answer["unknown_until"].as_str().map_or(Ok(()), |until| {
        Err(CliError::Failed(format!(
            "some requests until {until} are no longer known: repeat those with --user"
        )))
    })
}

/// Asks to forget people, and waits while the queue is full. Other deletions do not wait, because a
/// range such as `--to -1h` would come to include events that nobody has confirmed.
async fn forget(client: &Client, users: &[String]) -> Result<Value, CliError> {
    let (body, mut waits) = (json!({"users": users}), 0);
    loop {
        let request = client.request(Method::POST, "/v1/events/forget").json(&body);
        let problem = match client.send(request).await {
            Err(CliError::Refused(problem)) if problem.code == ErrorCode::Overloaded => problem,
            answer => return client.json(answer?).await,
        };
        // A refusal without a time may last until an operator steps in.
        let Some(wait_ms) = problem.retry_after_ms else { return Err(CliError::Refused(problem)) };
        if waits == WAITS_MAX {
            return Err(CliError::Failed(format!(
                "{}\nThese people are not forgotten yet: run the same command again later.",
                problem.detail
            )));
        }
        waits += 1;
        let wait = Duration::from_millis(wait_ms.min(WAIT_MS_MAX));
        report(format!(
            "No room for another deletion yet; retry {waits} of {WAITS_MAX} in {wait:?}."
        ));
        tokio::time::sleep(wait).await;
    }
}

/// Shows the progress until the deletion is complete.
async fn follow(client: &Client, begun: Value) -> Result<Value, CliError> {
    let total = begun["to_read"].as_u64().filter(|events| *events > 0);
    let (mut now, mut progress, mut waits) =
        (begun.clone(), Progress::new("reading events", total, Unit::Events), String::new());
    while now["state"] == "running" {
        tokio::time::sleep(LOOK_EVERY).await;
        let all: Value = client.poll("/v1/events/deletions", "deletion").await?;
        let found =
            all["data"].as_array().into_iter().flatten().find(|one| one["name"] == begun["name"]);
        now = found.cloned().ok_or_else(|| {
            // People are forgotten in passes, and one may have ended since the last look.
            let what = match now["keeps"] {
                Value::Null => "nothing was deleted",
                _ => "their profiles are gone, and some of their events may be",
            };
            CliError::Failed(format!("the deletion was cancelled: {what}"))
        })?;
        let read = now["read"].as_u64().unwrap_or_default();
        progress.update(read, read);
        report_waiting(&mut waits, &now);
    }
    progress.finish();
    match now["failure"].as_str() {
        Some(why) => Err(CliError::Failed(format!("the deletion is incomplete: {why}"))),
        None => Ok(now),
    }
}

/// Formats a count: `1 event`, `1,200 events`.
fn event_count(count: &Value) -> String {
    format!("{} event{}", grouped(&count.to_string()), if *count == 1 { "" } else { "s" })
}

/// Describes the events that a deletion removes, by day and event name.
fn describe(deletion: &Value) -> String {
    let (mut out, days) =
        (String::new(), deletion["days"].as_array().map(Vec::as_slice).unwrap_or_default());
    for day in days.iter().take(LINES_MAX) {
        let text = |name: &str| day[name].as_str().unwrap_or("?").to_owned();
        out += &format!(
            "{}  {:>12}  {}\n",
            text("day"),
            grouped(&day["events"].to_string()),
            text("event")
        );
    }
    if days.len() > LINES_MAX {
        out += &format!("… and {} more lines: see -o json\n", days.len() - LINES_MAX);
    }
    let events = event_count(&deletion["events"]);
    if let Some(keeps) = deletion["keeps"].as_str() {
        return format!("Deleted {events} and the profiles of their users. {keeps}\n");
    }
    let verb = match (deletion["state"] == "done", deletion["events"] == 1) {
        (false, _) => "would be",
        (true, true) => "was",
        (true, false) => "were",
    };
    out += &format!("{events} {verb} deleted.\n");
    let stays: Vec<&str> =
        deletion["stays"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    if !stays.is_empty() {
        out += &format!(
            "Except from {}: these count by profiles, or were changed or removed, and may keep the \
             counts with the values of their dimensions. After the deletion, `tallymesh replay \
             --metric NAME --from FIRST_DAY` replaces the counts of a changed metric. For a \
             removed one, define its name again without dimensions, replay it, and remove it.\n",
            stays.join(", ")
        );
    }
    out
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use axum::http::StatusCode;
    use tallymesh_protocol::error::Problem;

    use super::*;

    /// Forgets somebody at a node that refuses at first. Also returns the number of requests.
    async fn forget_after(refusals: u32, problem: &Problem) -> (Result<Value, CliError>, u32) {
        let requests = Arc::new(AtomicU32::new(0));
        let (seen, refusal) = (requests.clone(), json!(problem).to_string());
        let respond = move |body: String| async move {
            if seen.fetch_add(1, Ordering::SeqCst) < refusals {
                (StatusCode::TOO_MANY_REQUESTS, refusal)
            } else {
                (StatusCode::OK, body)
            }
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let server = ServerArgs::at(listener.local_addr().expect("bound").to_string());
        tokio::spawn(
            async move { axum::serve(listener, axum::Router::new().fallback(respond)).await },
        );
        let client = Client::new(&server).expect("a valid address");
        let begun = forget(&client, &["ada".to_owned()]).await;
        (begun, requests.load(Ordering::SeqCst))
    }

    #[tokio::test]
    async fn forgetting_waits_for_room_in_the_queue_but_not_for_ever() {
        let full = Problem::new(ErrorCode::Overloaded, "too many wait").retry_after_ms(1);
        let (begun, requests) = forget_after(2, &full).await;
        assert_eq!((begun.expect("goes on"), requests), (json!({"users": ["ada"]}), 3));

        let (begun, requests) = forget_after(WAITS_MAX + 1, &full).await;
        assert!(begun.expect_err("gives up").to_string().contains("run the same command again"));
        assert_eq!(requests, WAITS_MAX + 1);

        let lasting = Problem::new(ErrorCode::Overloaded, "too many have failed");
        assert!(matches!(forget_after(1, &lasting).await, (Err(CliError::Refused(_)), 1)));
    }

    #[test]
    fn what_goes_is_told_by_day_and_name() {
        let day = json!({"day": "2026-03-01", "event": "buy", "events": 12_000});
        let text = describe(
            &json!({"state": "planned", "events": 12_000, "days": [day], "stays": ["by_plan"]}),
        );
        assert!(
            text.starts_with(
                "2026-03-01        12,000  buy\n12,000 events would be deleted.\nExcept from \
                 by_plan: "
            ),
            "{text}"
        );
        let text = describe(&json!({
            "state": "done",
            "events": 3,
            "days": [],
            "stays": [],
            "keeps": "What was counted stays."
        }));
        assert_eq!(
            text,
            "Deleted 3 events and the profiles of their users. What was counted stays.\n"
        );
    }
}
