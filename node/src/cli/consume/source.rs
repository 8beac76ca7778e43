//! The Kafka consumer: librdkafka with the settings that this command needs, and the status that it
//! reports.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{CommitMode, Consumer, ConsumerContext, StreamConsumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::{ClientConfig, ClientContext};
use tallymesh_cli::client::report_over_bar;
use tallymesh_cli::output::grouped;
use tallymesh_cli::{CliError, unless_interrupted_again};
use tallymesh_protocol::error::nearest;
use tokio::sync::oneshot;

use super::ends::{Ends, commit_ends_if_new};
use super::statistics::{Stall, Stalls, Statistics};
use super::{Begin, ConsumeArgs};

pub type Source = StreamConsumer<Said>;

/// Maximum wait for the first answer of a broker.
const FIRST_ANSWER_MAX: Duration = Duration::from_secs(10);
/// Maximum wait for the last commit, and for leaving the group.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(10);

/// What librdkafka reports through callbacks.
#[derive(Default)]
pub struct Said {
    /// The number of events that the consumer group has yet to read, if it is known.
    lag: Mutex<Option<i64>>,
    stalls: Mutex<Stalls>,
    /// The last log message from librdkafka, which is more informative than its error codes.
    last: Mutex<String>,
    /// How often Kafka no longer had the records that were to be read next.
    resets: AtomicU64,
}

impl Said {
    pub fn lag(&self) -> String {
        let lag = self.lag.lock().map(|lag| grouped(&lag.to_string()));
        lag.map(|lag| format!(", {lag} behind")).unwrap_or_default()
    }

    /// Whether the group has given this member nothing to read for some time.
    pub fn has_no_partitions(&self) -> bool {
        self.stalls.lock().is_reported(&Stall::NoPartitions)
    }

    pub fn resets(&self) -> u64 {
        self.resets.load(Ordering::Relaxed)
    }

    pub fn said(&self, error: &KafkaError) -> String {
        let last = self.last.lock();
        if last.is_empty() { error.to_string() } else { last.clone() }
    }
}

impl ClientContext for Said {
    fn log(&self, _: RDKafkaLogLevel, facility: &str, message: &str) {
        // A log message is all that librdkafka tells of a reset.
        let reset = message.split_once(": offset reset").filter(|_| facility == "OFFSET");
        if let Some((partition, why)) = reset {
            let partition = without_thread(partition);
            if !why.contains("Offset out of range") {
                return report_over_bar(format_args!("Kafka: {partition}: offset reset{why}"));
            }
            self.resets.fetch_add(1, Ordering::Relaxed);
            report_over_bar(format_args!(
                "Kafka no longer has the next records of {partition}: they have expired unread, or \
                 the topic was replaced. Continuing with those that it has"
            ));
        } else {
            without_thread(message).clone_into(&mut self.last.lock());
        }
    }

    fn error(&self, _: KafkaError, reason: &str) {
        reason.clone_into(&mut self.last.lock());
    }

    fn stats_raw(&self, text: &[u8]) {
        let Ok(statistics) = serde_json::from_slice::<Statistics>(text) else { return };
        *self.lag.lock() = statistics.lag();
        if let [first, others @ ..] = &self.stalls.lock().step(&statistics)[..] {
            let more = if others.is_empty() { "" } else { "; other partitions are affected, too" };
            report_over_bar(format_args!("Kafka: {first}{more}"));
        }
    }
}

/// Strips the prefix with the name of librdkafka's thread.
fn without_thread(message: &str) -> &str {
    message.rsplit("]: ").next().unwrap_or(message)
}

impl ConsumerContext for Said {}

/// Connects to Kafka and checks that the topics exist. With `--until-end`, also returns the ends.
pub async fn open(args: &ConsumeArgs) -> Result<(Source, Option<Ends>), CliError> {
    let usage = |error: KafkaError| {
        let said = match error {
            // The library's own text has the value, which may be a password.
            KafkaError::ClientConfig(_, why, name, _) => format!("Kafka setting `{name}`: {why}"),
            KafkaError::Subscription(why) => format!("--topic: is each pattern valid? {why}"),
            error => error.to_string(),
        };
        let hint = if said.contains("not available at build time") {
            "\nReleases have it; `make build` builds one."
        } else {
            ""
        };
        CliError::Usage(format!("{said}{hint}"))
    };
    let mut config = ClientConfig::new();
    config
        .set("bootstrap.servers", &args.brokers)
        .set("group.id", &args.group)
        .set("client.id", "tallymesh")
        // Also with `--from new`: see `ends`.
        .set("auto.offset.reset", "earliest")
        // Offsets are stored explicitly, once the node has acknowledged the events.
        .set("enable.auto.offset.store", "false")
        .set("enable.auto.commit", "true")
        .set("auto.commit.interval.ms", "1000")
        .set("enable.partition.eof", args.until_end.to_string())
        .set("statistics.interval.ms", "1000")
        // How much is fetched ahead, for all partitions together.
        .set("queued.max.messages.kbytes", "65536")
        .set_log_level(RDKafkaLogLevel::Warning);
    let file = args.properties.as_deref().map(read).transpose()?.unwrap_or_default();
    for line in file
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .chain(args.set.iter().map(String::as_str))
    {
        let (name, value) = line
            .split_once('=')
            .ok_or_else(|| CliError::Usage("write Kafka settings as NAME=VALUE".to_owned()))?;
        config.set(name.trim(), value.trim());
    }
    if !matches!(config.get("auto.offset.reset"), Some("earliest" | "smallest" | "beginning")) {
        let why = "remove `auto.offset.reset`, which can lose records; `--from new` skips old ones";
        return Err(CliError::Usage(why.to_owned()));
    }
    for (name, needed) in [("enable.auto.offset.store", "false"), ("enable.auto.commit", "true")] {
        if config.get(name) != Some(needed) {
            return Err(CliError::Usage(format!(
                "remove `{name}`: offsets are committed once the node has the events, and anything \
                 else loses or repeats records"
            )));
        }
    }
    let source: Source = config.create_with_context(Said::default()).map_err(usage)?;
    let metadata =
        match tokio::task::block_in_place(|| source.fetch_metadata(None, FIRST_ANSWER_MAX)) {
            Ok(metadata) => metadata,
            Err(error) => {
                // The library delivers its log messages only while events are polled.
                let _ = tokio::time::timeout(Duration::from_millis(100), source.recv()).await;
                let (brokers, why) = (&args.brokers, source.context().said(&error));
                return Err(CliError::Unknown(format!(
                    "no Kafka broker answers at {brokers}: {why}\nCheck the address, and whether \
                     the broker requires TLS or a password (-X security.protocol=…)"
                )));
            }
        };
    let names: Vec<&str> = metadata.topics().iter().map(|topic| topic.name()).collect();
    if let Some(topic) =
        args.topic.iter().find(|topic| !topic.starts_with('^') && !names.contains(&topic.as_str()))
    {
        let guess = nearest(topic, names.iter().copied())
            .map(|guess| format!("; did you mean `{guess}`?"))
            .unwrap_or_default();
        return Err(CliError::Failed(format!(
            "Kafka has no topic `{topic}`, or this user may not read it{guess}"
        )));
    }
    if args.from == Begin::New {
        commit_ends_if_new(&source, &metadata, &args.topic).await?;
    }
    let mut ends = None;
    if args.until_end {
        ends = Some(Ends::of(&source, &metadata, &args.topic[0]).await?);
    }
    let topics: Vec<&str> = args.topic.iter().map(String::as_str).collect();
    source.subscribe(&topics).map_err(usage)?;
    Ok((source, ends))
}

/// Commits the last offsets and leaves the group. The library would wait for a broker that is down
/// for longer than service managers wait for this process.
///
/// # Errors
/// Why the offsets were not committed.
pub async fn close(source: Source) -> Result<(), String> {
    let (committed, mut outcome) = oneshot::channel();
    let (closed, closing) = oneshot::channel();
    // Not a task, because the runtime would wait for it at the end.
    std::thread::spawn(move || {
        let _ = committed.send(source.commit_consumer_state(CommitMode::Sync));
        drop(source);
        let _ = closed.send(());
    });
    let _ = unless_interrupted_again(tokio::time::timeout(CLOSE_TIME_MAX, closing)).await;
    match outcome.try_recv() {
        Ok(Ok(()) | Err(KafkaError::ConsumerCommit(RDKafkaErrorCode::NoOffset))) => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("Kafka did not answer in {} s", CLOSE_TIME_MAX.as_secs())),
    }
}

fn read(path: &Path) -> Result<String, CliError> {
    std::fs::read_to_string(path)
        .map_err(|e| CliError::Usage(format!("--properties {}: {e}", path.display())))
}
