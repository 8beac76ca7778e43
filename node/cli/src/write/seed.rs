//! `tallymesh seed`: sends generated events, or events from a file, and reports what happened to
//! them.

pub(super) mod file;
mod generated_events;
mod line;
mod read_ahead;
mod resent_lines;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use jiff::tz::TimeZone;
use rand::Rng;
use rand::rngs::SmallRng;
use serde_json::json;
use tallymesh_protocol::time::time_zones;
use tallymesh_storage::clock::{Clock, SystemClock};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

use self::file::{Batches, LineCounts};
use self::generated_events::GeneratedEvents;
use self::line::Fields;
use self::resent_lines::ResentLines;
use crate::client::sender::{Batch, Sender, Totals};
use crate::client::{CliError, Client, ServerArgs};
use crate::output::progress::{Progress, Unit};
use crate::output::{Format, OutputArgs, grouped, print_json, print_text, printable};

const COUNT_DEFAULT: u64 = 50_000;
const CONCURRENCY_DEFAULT: usize = 4;
/// Maximum number of batches queued between the reader and the senders.
const BATCHES_WAITING_MAX: usize = 4;
/// With a rate limit, batches are small enough that this many are sent per second.
const BATCHES_PER_SECOND: f64 = 5.0;

/// Send generated events, or events from a file.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tallymesh seed --count 50000 --source web
  tallymesh seed --file \
                        events.ndjson.gz --url http://10.0.0.7:7070
  tallymesh seed --file orders.ndjson --time-field created --time-zone Europe/Berlin --id-field \
                        order_id
  zstdcat day.ndjson.zst | tallymesh seed --file -

An event's time is read from `timestamp`, `@timestamp`, `event_time`, `event_timestamp` or \
                        `occurred_at`; use --time-field to choose a different field.

You can resend a file within `dedup.horizon` (24 hours by default) without any line being counted \
                        twice, even if lines were appended or removed from the beginning. A line \
                        without an id is identified by its text, so an edited line is counted as a \
                        new event in addition to its old version. The report shows how many lines \
                        had already been counted and where the new ones are. With --id-field, \
                        lines are identified by a stable field instead, and only the first version \
                        of each is counted. A version with another event name, source, device or \
                        country is a different event and counts, too: to correct those, delete the \
                        import first.")]
pub struct SeedArgs {
    #[command(flatten)]
    server: ServerArgs,
    /// Number of events [default: 50000, or the whole file]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// NDJSON file to send instead of generated events; gzip and zstd are detected automatically.
    /// Use - for standard input
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Field with the time of each event, for example `date` or `properties.created`; lines without
    /// it are not sent
    #[arg(long, value_name = "FIELD", requires = "file")]
    time_field: Option<String>,
    /// Time zone for timestamps without an offset, for example `UTC` or `Europe/Berlin` [default:
    /// such events are rejected]
    #[arg(long, value_name = "ZONE", requires = "file", value_parser = zone)]
    time_zone: Option<TimeZone>,
    /// Field with the id of each event [default: event_id; without one, the id is derived from the
    /// line]
    #[arg(long, value_name = "FIELD", requires = "file")]
    id_field: Option<String>,
    /// Field with the user of each event, for example `userId` or `properties.distinct_id`
    /// [default: user_id]
    #[arg(long, value_name = "FIELD", requires = "file")]
    user_field: Option<String>,
    /// Use the current time for events without a timestamp, even if another field looks like one
    #[arg(long, requires = "file", conflicts_with = "time_field")]
    as_of_now: bool,
    /// Spread generated events over the last N days
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u16).range(1..=365),
        conflicts_with = "file"
    )]
    days: u16,
    /// The `source` of all generated events
    #[arg(long, value_name = "NAME", conflicts_with = "file")]
    source: Option<String>,
    /// Random seed, for generating the same events again
    #[arg(long, value_name = "N", conflicts_with = "file")]
    seed: Option<u64>,
    /// Label these events so that you can delete them later with
    /// `tallymesh events delete --import NAME`
    #[arg(long, value_name = "NAME")]
    import: Option<String>,
    /// Maximum rate in events per second [default: as fast as the node accepts them]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    rate: Option<u64>,
    /// Events per request
    #[arg(
        long,
        value_name = "N",
        default_value_t = 5_000,
        value_parser = clap::value_parser!(u64).range(1..=10_000)
    )]
    batch: u64,
    /// Number of parallel requests [default: 4, or 1 with --id-field, so that the first version of
    /// a line arrives first]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    concurrency: Option<u16>,
    /// How long to retry while the node is unreachable or busy, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    retry_for: u64,
    #[command(flatten)]
    output: OutputArgs,
}

fn zone(name: &str) -> Result<TimeZone, String> {
    time_zones()
        .get(name)
        .map_err(|_| "no such time zone: use a name such as `UTC` or `Europe/Berlin`".to_owned())
}

pub async fn run(args: SeedArgs) -> Result<(), CliError> {
    let client = Client::new(&args.server)?;
    let sender = Sender::new(client.clone(), Duration::from_secs(args.retry_for))
        .labelled(args.import.clone());
    let mut source = Source::open(&args)?;
    // Fail at once if no node is there, instead of after a minute of retries. Any answer will do.
    client
        .request(reqwest::Method::GET, "/ready")
        .send()
        .await
        .map_err(|e| client.transport_error(&e))?;

    let mut progress = Progress::new("Sending", source.total, source.unit);
    let (mut totals, mut again) = (Totals::default(), ResentLines::default());
    let (position, counts) = (source.position.clone(), source.counts.clone());
    let unit = source.unit;
    let rate = args.rate;
    let started = tokio::time::Instant::now();
    let (batches, receiver) = mpsc::channel(BATCHES_WAITING_MAX);
    let (ended, reader) = oneshot::channel();
    // Not a task, because the runtime would wait at the end for a pipe that stays open.
    std::thread::spawn(move || {
        let mut read = || {
            while let Some(batch) = (source.next)()?
                && batches.blocking_send(batch).is_ok()
            {}
            Ok(())
        };
        let _ = ended.send(read());
    });
    let paced = ReceiverStream::new(receiver).scan(0u64, move |given, batch: Batch| {
        let due = started + Duration::from_secs_f64(rate.map_or(0.0, |r| *given as f64 / r as f64));
        *given += batch.events;
        async move {
            tokio::time::sleep_until(due).await;
            Some(batch)
        }
    });
    let usual_concurrency = if args.id_field.is_some() { 1 } else { CONCURRENCY_DEFAULT };
    let mut answers = paced
        .map(|batch| {
            let sender = sender.clone();
            async move { sender.send(&batch).await.map(|part| (batch.span(), part)) }
        })
        .buffer_unordered(args.concurrency.map_or(usual_concurrency, usize::from))
        .boxed();
    let mut failed = None;
    let mut interrupted = std::pin::pin!(crate::signals::interrupted().fuse());
    loop {
        let answer = tokio::select! {
            answer = answers.next() => answer,
            Ok(()) = &mut interrupted => Some(Err(interruption(args.file.is_some()))),
        };
        let Some(answer) = answer else { break };
        match answer {
            Ok((lines, part)) => {
                if let Some(lines) = lines {
                    again.note(lines, &part);
                }
                totals.add(part);
            }
            Err(error) => {
                failed = Some(error);
                break;
            }
        }
        let at = if unit == Unit::Events { totals.sent } else { position.load(Ordering::Relaxed) };
        progress.update(at, totals.sent);
    }
    // This closes the channel, which also stops the reader.
    drop(answers);
    let read = match failed {
        Some(_) => Ok(()),
        None => reader.await.unwrap_or_else(|_| Err(CliError::Failed("the reader stopped".into()))),
    };
    let took = progress.finish();
    if totals.sent > 0 || read.is_ok() {
        report(&totals, &again, took, &counts, args.output.format)?;
    }
    if let Some(error) = failed {
        return Err(error);
    }
    read?;
    let by_text = counts.by_text.load(Ordering::Relaxed);
    if let Some(field) = args.id_field.as_ref().filter(|_| by_text > 0) {
        crate::client::report(format_args!(
            "{} lines have no `{field}`, and are identified by their text",
            grouped(&by_text.to_string())
        ));
    }
    let has_no_user = totals.sent > 0 && counts.with_user_field.load(Ordering::Relaxed) == 0;
    if let Some(field) = args.user_field.as_ref().filter(|field| has_no_user && *field != "user_id")
    {
        crate::client::report(format_args!(
            "no line has `{field}`. If the name is wrong, take the events back with `tallymesh \
             events delete` before you send them again: they would be taken for duplicates"
        ));
    }
    let relabelled = counts.with_other_label.load(Ordering::Relaxed);
    if let Some(name) = args.import.as_ref().filter(|_| relabelled > 0) {
        crate::client::report(format_args!(
            "{} lines keep an `import_label` of their own: `--import {name}` does not delete them",
            grouped(&relabelled.to_string())
        ));
    }
    let not_counted = totals.rejected
        + counts.too_long.load(Ordering::Relaxed)
        + counts.without_time.load(Ordering::Relaxed);
    if not_counted > 0 {
        return Err(CliError::Failed(format!(
            "{} events were not counted",
            grouped(&not_counted.to_string())
        )));
    }
    Ok(())
}

/// The error for Ctrl-C.
fn interruption(is_of_file: bool) -> CliError {
    let again = if is_of_file { "; run the command again to send the rest" } else { "" };
    CliError::Failed(format!("interrupted: requests that were under way may count, too{again}"))
}

/// A source of batches, with its progress.
struct Source {
    next: Box<dyn FnMut() -> Result<Option<Batch>, CliError> + Send>,
    total: Option<u64>,
    unit: Unit,
    position: Arc<AtomicU64>,
    counts: Arc<LineCounts>,
}

impl Source {
    fn open(args: &SeedArgs) -> Result<Self, CliError> {
        let events_max = args
            .rate
            .map_or(args.batch, |r| args.batch.min((r as f64 / BATCHES_PER_SECOND).ceil() as u64));
        let Some(path) = &args.file else {
            let count = args.count.unwrap_or(COUNT_DEFAULT);
            let seed = args.seed.unwrap_or_else(|| rand::make_rng::<SmallRng>().next_u64());
            let mut made_up = GeneratedEvents::new(
                seed,
                SystemClock::new().wall_ms(),
                args.days,
                count,
                args.source.clone(),
                events_max,
            );
            return Ok(Self {
                next: Box::new(move || Ok(made_up.next())),
                total: Some(count),
                unit: Unit::Events,
                position: Arc::default(),
                counts: Arc::default(),
            });
        };
        let file = file::open(path)?;
        let fields = Fields {
            time: args.time_field.clone(),
            id: args.id_field.clone(),
            user: args.user_field.clone(),
            import: args.import.clone(),
            zone: args.time_zone.clone(),
            as_of_now: args.as_of_now,
        };
        let mut batches = Batches::new(file.text, events_max, args.count, fields)
            .beginning_small()
            .piped(file.size_bytes.is_none());
        let counts = batches.counts.clone();
        let (total, unit) = match args.count {
            Some(count) => (Some(count), Unit::Events),
            None => (file.size_bytes, Unit::Bytes),
        };
        Ok(Self {
            next: Box::new(move || batches.next_batch()),
            total,
            unit,
            position: file.read,
            counts,
        })
    }
}

fn report(
    totals: &Totals,
    again: &ResentLines,
    took: Duration,
    counts: &LineCounts,
    format: Format,
) -> Result<(), CliError> {
    let seconds = took.as_secs_f64();
    let per_second = totals.sent as f64 / seconds.max(0.001);
    let (too_long, without_field) =
        (counts.too_long.load(Ordering::Relaxed), counts.without_time.load(Ordering::Relaxed));
    // Explicit ids may repeat even in a file that is sent for the first time, so duplicates are
    // only meaningful if lines are identified by their text.
    let by_text = counts.by_text.load(Ordering::Relaxed);
    let is_by_text = by_text > 0 && by_text + totals.rejected >= totals.sent;
    if format == Format::Table {
        let number = |n: u64| grouped(&n.to_string());
        let mut text = format!(
            "{} events in {seconds:.1} s ({}/s): {} accepted, {} duplicates, {} rejected",
            number(totals.sent),
            grouped(&format!("{per_second:.0}")),
            number(totals.accepted),
            number(totals.duplicates),
            number(totals.rejected)
        );
        let more = [
            (totals.not_kept, "left out by sampling or as bots"),
            (too_long, "lines too long to send"),
            (without_field, "lines without the time field"),
            (totals.generated_ids, "ids generated by the node"),
            (totals.retries, "retried requests"),
        ];
        for (n, what) in more.into_iter().filter(|(n, _)| *n > 0) {
            text.push_str(&format!(", {} {what}", number(n)));
        }
        text.push('\n');
        if let Some(said) = again.summary(totals).filter(|_| is_by_text) {
            text.push_str(&format!("  {said}\n"));
        }
        if totals.without_time > 0 {
            let detail = "had no time and were counted as of now; if you send them again after \
                          `dedup.horizon`, they count again";
            text.push_str(&format!("  {} {detail}\n", number(totals.without_time)));
        }
        if totals.beyond_horizon > 0 {
            let detail = "are older than `dedup.horizon`, for which the node remembers ids: if \
                          they had been sent before, they may now count twice";
            text.push_str(&format!("  {} {detail}\n", number(totals.beyond_horizon)));
        }
        if totals.reasons.iter().any(|reason| reason.contains("no offset from UTC")) {
            text.push_str("  use `--time-zone` to set the zone of times without an offset\n");
        }
        for reason in &totals.reasons {
            text.push_str(&format!("  rejected {}\n", printable(reason)));
        }
        for repair in &totals.repaired {
            text.push_str(&format!("  counted in part: {}\n", printable(repair)));
        }
        return print_text(&text);
    }
    let fields = [
        ("sent", json!(totals.sent)),
        ("accepted", json!(totals.accepted)),
        ("duplicates", json!(totals.duplicates)),
        ("rejected", json!(totals.rejected)),
        ("not_kept", json!(totals.not_kept)),
        ("left_out", json!(too_long + without_field)),
        ("generated_ids", json!(totals.generated_ids)),
        ("without_time", json!(totals.without_time)),
        ("beyond_horizon", json!(totals.beyond_horizon)),
        ("retries", json!(totals.retries)),
        ("seconds", json!(seconds)),
        ("events_per_second", json!(per_second.round())),
    ];
    if format == Format::Csv {
        let mut table = crate::output::Table::new(fields.iter().map(|(name, _)| *name));
        table.row(fields.into_iter().map(|(_, value)| value).collect());
        for repair in &totals.repaired {
            crate::client::report(format_args!("counted in part: {}", printable(repair)));
        }
        return table.print(format);
    }
    let mut object: serde_json::Map<_, _> =
        fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
    object.insert("reasons".to_owned(), json!(totals.reasons));
    object.insert("repaired".to_owned(), json!(totals.repaired));
    if is_by_text && totals.duplicates > 0 {
        object.insert("new_in_lines".to_owned(), json!(again.places()));
    }
    print_json(&object)
}
