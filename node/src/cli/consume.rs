//! `tallymesh consume`: reads events from Kafka topics and sends them to a node.
//!
//! An offset is committed only after the node has acknowledged all events before it, so none is
//! lost, however this process ends. Events that are read again are not counted twice, because each
//! has an id; if it has none of its own, one is derived from its position in the topic.

mod ends;
mod source;
mod statistics;

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use rdkafka::consumer::Consumer;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{Headers, Message};
use rdkafka::{Offset, TopicPartitionList};
use tallymesh_cli::CliError;
use tallymesh_cli::client::sender::{Batch, Sender, Totals};
use tallymesh_cli::client::{Client, ServerArgs};
use tallymesh_cli::interrupted;
use tallymesh_cli::output::progress::{Progress, Unit};
use tallymesh_cli::output::{grouped, print_line};
use tokio::time::Instant;

use self::ends::Ends;
use self::source::{Source, close, open};
use crate::kafka::event::{Origin, Position, append_line, is_of_interest};

/// A batch is sent after this time, or when it has this many bytes.
const LINGER: Duration = Duration::from_millis(200);
const BATCH_BYTES: usize = 4 << 20;
/// How often a consumer without records checks that it has partitions.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum wait for the node's last answer on shutdown.
const LAST_ANSWER_MAX: Duration = Duration::from_secs(10);
/// Minimum time between two messages about temporary errors, or about rejected events.
const TELL_EVERY: Duration = Duration::from_secs(10);

/// Send events from Kafka topics to a node.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tallymesh consume --brokers kafka1:9092,kafka2:9092 --topic orders
  tallymesh consume --brokers kafka:9092 --topic '^shop[.].*' --group tallymesh-shop --url \
                        http://10.0.0.7:7070
  tallymesh consume --brokers kafka:9093 --topic orders --properties kafka.properties      # with \
                        TLS and a password

Runs until Ctrl-C or SIGTERM, and resumes where it left off the next time. Several processes with \
                        the same --group share the partitions.

Missing event fields are filled in from Kafka: the name from the topic, the time from the record, \
                        and the id from the topic, partition, offset, time and value. As a result, events \
                        that are read again within `dedup.horizon` (24 hours by default) are not \
                        counted twice. Records without a value are skipped.")]
pub struct ConsumeArgs {
    #[command(flatten)]
    server: ServerArgs,
    /// Addresses of the Kafka bootstrap brokers
    #[arg(long, value_name = "HOST:PORT,...", env = "TALLYMESH_KAFKA_BROKERS")]
    brokers: String,
    /// Topic to read; repeatable. A name starting with ^ is treated as a regular expression
    #[arg(long, value_name = "NAME", required = true)]
    topic: Vec<String>,
    /// Consumer group, which stores the committed offsets
    #[arg(long, value_name = "NAME", default_value = "tallymesh")]
    group: String,
    /// Where the group starts in a --topic that it has never read: at the oldest events, or with
    /// new events only
    #[arg(long, value_enum, default_value = "oldest")]
    from: Begin,
    /// Exit once all that the topic has now is read; with code 1 if events were rejected, if
    /// Kafka had deleted unread records, if offsets cannot be committed, or if it is stopped before
    #[arg(long)]
    until_end: bool,
    /// A librdkafka setting, as with `kcat -X`, for example security.protocol=SASL_SSL; repeatable
    #[arg(short = 'X', value_name = "NAME=VALUE")]
    set: Vec<String>,
    /// File with librdkafka settings, one per line. Use it for passwords, since command lines are
    /// visible to all users on this machine
    #[arg(long, value_name = "FILE")]
    properties: Option<PathBuf>,
    /// Events per request
    #[arg(
        long,
        value_name = "N",
        default_value_t = 5_000,
        value_parser = clap::value_parser!(u64).range(1..=10_000)
    )]
    batch: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Begin {
    Oldest,
    New,
}

pub async fn run(args: ConsumeArgs) -> Result<(), CliError> {
    if args.until_end && (args.topic.len() > 1 || args.topic[0].starts_with('^')) {
        return Err(CliError::Usage("--until-end works with a single topic only".to_owned()));
    }
    let client = Client::new(&args.server)?;
    client
        .request(reqwest::Method::GET, "/ready")
        .send()
        .await
        .map_err(|e| client.transport_error(&e))?;
    // No limit on retries: the node may be down for hours, and Kafka usually keeps the events for
    // days.
    let sender = Sender::new(client, Duration::MAX);
    let (source, ends) = open(&args).await?;
    let stopped = interrupted();
    tokio::pin!(stopped);

    let (mut progress, mut totals, mut skipped) =
        (Progress::new("Consuming", None, Unit::Events), Totals::default(), 0);
    let (mut reading, mut rejections) =
        (Reading { ends, errors: Throttle::default() }, Throttle::default());
    let mut is_at_end = false;
    let outcome = loop {
        let mut batch = NextBatch::default();
        tokio::select! {
            biased;
            _ = &mut stopped => break Ok(()),
            filled = reading.fill(&source, &args, &mut batch) => if let Err(error) = filled {
                break Err(error)
            },
        }
        skipped += batch.skipped;
        let mut is_stopped = false;
        if batch.events > 0 {
            let lines = Batch::new(batch.lines, batch.events);
            let sending = sender.send(&lines);
            tokio::pin!(sending);
            let sent = tokio::select! {
                sent = &mut sending => Some(sent),
                _ = &mut stopped => {
                    is_stopped = true;
                    // Wait for the answer a little longer: if the node accepts the batch, it need
                    // not be read again.
                    tokio::time::timeout(LAST_ANSWER_MAX, sending).await.ok()
                }
            };
            match sent {
                Some(Ok(sent)) => {
                    // A service may run for months before it prints its report.
                    if let Some(reason) = sent.reasons.first().filter(|_| rejections.allows()) {
                        progress.say(&format!(
                            "{} rejected (see `tallymesh dead-letters`), such as {reason}",
                            grouped(&sent.rejected.to_string())
                        ));
                    }
                    totals.add(sent);
                }
                Some(Err(error)) => break Err(error),
                None => break Ok(()),
            }
        }
        keep(&source, &batch.read);
        let mut more = source.context().lag();
        if totals.rejected > 0 {
            more.push_str(&format!(", {} rejected", grouped(&totals.rejected.to_string())));
        }
        progress.update_with(totals.sent, totals.sent, &more);
        is_at_end = reading.is_at_end(&source);
        if is_stopped || is_at_end {
            break Ok(());
        }
    };
    let took = progress.finish();
    let resets = source.context().resets();
    let closed = close(source).await;
    report(&totals, skipped, resets, took)?;
    outcome?;
    if let Err(why) = closed {
        let why = format!("the last offsets were not committed, and will be read again: {why}");
        if args.until_end {
            return Err(CliError::Failed(why));
        }
        // That is normal while several members stop at once.
        tallymesh_cli::client::report(why);
    }
    if args.until_end && !is_at_end {
        return Err(CliError::Failed("stopped before the end of the topic".to_owned()));
    }
    if args.until_end && resets > 0 {
        return Err(CliError::Failed("Kafka had deleted records before they were read".to_owned()));
    }
    if args.until_end && totals.rejected > 0 {
        let rejected = grouped(&totals.rejected.to_string());
        return Err(CliError::Failed(format!("{rejected} events were not counted")));
    }
    Ok(())
}

/// Lets one message through in [`TELL_EVERY`].
#[derive(Default)]
struct Throttle(Option<Instant>);

impl Throttle {
    fn allows(&mut self) -> bool {
        let is_due = self.0.is_none_or(|last| last.elapsed() >= TELL_EVERY);
        if is_due {
            self.0 = Some(Instant::now());
        }
        is_due
    }
}

/// A batch that is being filled.
#[derive(Default)]
struct NextBatch {
    lines: Vec<u8>,
    events: u64,
    /// Records without a value.
    skipped: u64,
    /// The next offset to read, by topic and partition.
    read: HashMap<(String, i32), i64>,
}

struct Reading {
    /// Only with `--until-end`.
    ends: Option<Ends>,
    errors: Throttle,
}

impl Reading {
    /// Reads until the batch is full, or until [`LINGER`] after its first event.
    async fn fill(
        &mut self,
        source: &Source,
        args: &ConsumeArgs,
        batch: &mut NextBatch,
    ) -> Result<(), CliError> {
        let mut until = None;
        while batch.events < args.batch && batch.lines.len() < BATCH_BYTES {
            let waited = until.unwrap_or_else(|| Instant::now() + IDLE_CHECK_INTERVAL);
            let next = match tokio::time::timeout_at(waited, source.recv()).await {
                Ok(next) => next,
                Err(_) if until.is_some() => break,
                Err(_) if args.until_end && source.context().has_no_partitions() => {
                    let why = "nothing to read: stop the other members, or use another --group";
                    return Err(CliError::Failed(why.to_owned()));
                }
                Err(_) => continue,
            };
            match next {
                Ok(message) => {
                    if let Some(ends) = &mut self.ends {
                        ends.note_record(message.partition(), message.offset());
                    }
                    batch.add(&message);
                }
                Err(KafkaError::PartitionEOF(partition)) => {
                    if let Some(ends) = &mut self.ends {
                        ends.note_end(partition);
                    }
                }
                Err(error) => self.report_error(source, error)?,
            }
            until.get_or_insert_with(|| Instant::now() + LINGER);
        }
        Ok(())
    }

    fn is_at_end(&self, source: &Source) -> bool {
        self.ends.as_ref().is_some_and(|ends| {
            let assigned = source.assignment().unwrap_or_default();
            ends.are_reached(&Vec::from_iter(assigned.elements().iter().map(|it| it.partition())))
        })
    }

    /// Returns an error only if it is permanent. Most errors are temporary, and librdkafka retries
    /// by itself.
    fn report_error(&mut self, source: &Source, error: KafkaError) -> Result<(), CliError> {
        use RDKafkaErrorCode::{
            Authentication, Fatal, GroupAuthorizationFailed, TopicAuthorizationFailed,
        };
        let why = source.context().said(&error);
        let is_final = matches!(error, KafkaError::MessageConsumptionFatal(_))
            || matches!(
                error.rdkafka_error_code(),
                Some(Authentication | Fatal | GroupAuthorizationFailed | TopicAuthorizationFailed)
            );
        if is_final {
            return Err(CliError::Failed(format!("Kafka refused the request: {why}")));
        }
        if self.errors.allows() {
            tallymesh_cli::client::report(format_args!("Kafka: {why}; retrying"));
        }
        Ok(())
    }
}

impl NextBatch {
    fn add(&mut self, message: &impl Message) {
        let (topic, partition, offset) = (message.topic(), message.partition(), message.offset());
        match message.payload() {
            None => self.skipped += 1,
            value => {
                let all = message.headers().into_iter().flat_map(Headers::iter);
                let headers: Vec<(&str, &[u8])> = all
                    .filter(|header| is_of_interest(header.key))
                    .map(|header| (header.key, header.value.unwrap_or_default()))
                    .collect();
                let time_ms = message.timestamp().to_millis().filter(|ms| *ms > 0);
                let origin = Origin {
                    topic,
                    partition,
                    position: Position::Offset(offset),
                    time_ms,
                    headers: &headers,
                };
                append_line(value, &origin, &mut self.lines);
                self.events += 1;
            }
        }
        match self.read.iter_mut().find(|((known, of), _)| known == topic && *of == partition) {
            Some((_, next)) => *next = offset + 1,
            None => drop(self.read.insert((topic.to_owned(), partition), offset + 1)),
        }
    }
}

/// Marks offsets as processed. librdkafka commits them every second, and on shutdown.
fn keep(source: &Source, read: &HashMap<(String, i32), i64>) {
    for ((topic, partition), next) in read {
        let mut offsets = TopicPartitionList::new();
        let noted = offsets
            .add_partition_offset(topic, *partition, Offset::Offset(*next))
            .and_then(|()| source.store_offsets(&offsets));
        // This fails if the partition has moved to another member of the group. That member reads
        // these events again, but they are not counted twice.
        drop(noted);
    }
}

fn report(totals: &Totals, skipped: u64, resets: u64, took: Duration) -> Result<(), CliError> {
    let number = |n: u64| grouped(&n.to_string());
    let mut text = format!(
        "{} events in {:.1} s: {} accepted, {} duplicates, {} rejected",
        number(totals.sent),
        took.as_secs_f64(),
        number(totals.accepted),
        number(totals.duplicates),
        number(totals.rejected)
    );
    if skipped > 0 {
        text.push_str(&format!(", {} records without a value", number(skipped)));
    }
    if resets > 0 {
        text.push_str("\n  Records may be missing: Kafka had deleted some before they were read");
    }
    if totals.beyond_horizon > 0 {
        text.push_str(&format!(
            "\n  {} are older than `dedup.horizon`: any that were read before may count twice",
            number(totals.beyond_horizon)
        ));
    }
    for reason in &totals.reasons {
        text.push_str(&format!("\n  {reason}"));
    }
    print_line(text)
}
