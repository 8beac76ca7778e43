//! The ends of the partitions when the command starts: `--from new` begins there, and `--until-end`
//! stops there.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use rdkafka::consumer::{CommitMode, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::metadata::Metadata;
use rdkafka::{Offset, TopicPartitionList};
use regex::Regex;
use tallymesh_cli::CliError;
use tallymesh_cli::client::report;
use tokio::time::Instant;

/// Maximum wait for one answer.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);
/// How long requests are repeated. Brokers may be restarting, and a member that has crashed stays in
/// its group for 45 s.
const RETRY_TIME_MAX: Duration = Duration::from_secs(90);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Follows which partitions of one topic have been read as far as they went at the start. Waiting
/// for all to be at their current end would never end on a busy topic.
pub struct Ends {
    next_offsets: HashMap<i32, i64>,
    reached: HashSet<i32>,
}

impl Ends {
    pub async fn of<C: ConsumerContext>(
        consumer: &impl Consumer<C>,
        metadata: &Metadata,
        topic: &str,
    ) -> Result<Self, CliError> {
        let partitions = partitions_of(metadata, &|name| name == topic);
        let ends = retrying(|| ask_ends(consumer, &partitions)).await.map_err(|error| {
            CliError::Failed(format!("cannot find the end of `{topic}`: {error}"))
        })?;
        let all = ends.elements();
        let next_offsets =
            all.iter().filter_map(|it| Some((it.partition(), it.offset().to_raw()?)));
        Ok(Self { next_offsets: next_offsets.collect(), reached: HashSet::new() })
    }

    pub fn note_record(&mut self, partition: i32, offset: i64) {
        if self.next_offsets.get(&partition).is_none_or(|end| offset + 1 >= *end) {
            self.note_end(partition);
        }
    }

    /// Records that a partition had nothing more. Its last offsets may not be records.
    pub fn note_end(&mut self, partition: i32) {
        self.reached.insert(partition);
    }

    /// Whether all partitions that this member has now are done. A rebalance may have changed them.
    pub fn are_reached(&self, assigned: &[i32]) -> bool {
        !assigned.is_empty() && assigned.iter().all(|partition| self.reached.contains(partition))
    }
}

/// Moves the group to the end of each `--topic` of which it has never read anything.
///
/// Kafka's own `auto.offset.reset=latest` loses records. It also applies after a restart to
/// partitions that had none so far, to partitions and topics that are added later, and to a group
/// that has fallen behind the retention, which then skips all that Kafka still has.
pub async fn commit_ends_if_new<C: ConsumerContext>(
    consumer: &impl Consumer<C>,
    metadata: &Metadata,
    topics: &[String],
) -> Result<(), CliError> {
    let mut named = Vec::with_capacity(topics.len());
    for topic in topics {
        let pattern = topic.starts_with('^').then(|| Regex::new(topic)).transpose();
        let pattern = pattern.map_err(|error| CliError::Usage(format!("--topic: {error}")))?;
        let is_named = |name: &str| pattern.as_ref().map_or(name == topic, |it| it.is_match(name));
        let partitions = partitions_of(metadata, &is_named);
        // Without a committed offset, a later start would skip what has arrived until then.
        if partitions.count() == 0 {
            let why =
                format!("--from new: `{topic}` has nothing to skip yet; leave the option out");
            return Err(CliError::Usage(why));
        }
        named.push(partitions);
    }
    // Each attempt looks again, because another member may be starting at the same time.
    let commit = || {
        let mut new = BTreeSet::new();
        for partitions in &named {
            let committed = consumer.committed_offsets(partitions.clone(), ANSWER_TIME_MAX);
            let committed = all_answered(committed)?;
            if committed.elements().iter().all(|it| it.offset() == Offset::Invalid) {
                new.extend(partitions.elements().iter().map(|it| it.topic().to_owned()));
            }
        }
        if !new.is_empty() {
            let partitions = partitions_of(metadata, &|name| new.contains(name));
            consumer.commit(&ask_ends(consumer, &partitions)?, CommitMode::Sync)?;
        }
        Ok(new)
    };
    let new = retrying(commit).await.map_err(|error| {
        CliError::Failed(format!(
            "--from new: cannot move the group to the end: {error}\nIf other members of the group \
             are running, stop them first"
        ))
    })?;
    // Kafka also forgets a group that has not run for a week.
    for topic in new {
        report(format_args!("The group has no position in `{topic}`. Starting at its end"));
    }
    Ok(())
}

fn partitions_of(metadata: &Metadata, is_named: &dyn Fn(&str) -> bool) -> TopicPartitionList {
    let mut partitions = TopicPartitionList::new();
    for topic in metadata.topics().iter().filter(|topic| is_named(topic.name())) {
        for partition in topic.partitions() {
            partitions.add_partition(topic.name(), partition.id());
        }
    }
    partitions
}

fn ask_ends<C: ConsumerContext>(
    consumer: &impl Consumer<C>,
    partitions: &TopicPartitionList,
) -> KafkaResult<TopicPartitionList> {
    let mut ends = partitions.clone();
    ends.set_all_offsets(Offset::End)?;
    all_answered(consumer.offsets_for_times(ends, ANSWER_TIME_MAX))
}

fn all_answered(partitions: KafkaResult<TopicPartitionList>) -> KafkaResult<TopicPartitionList> {
    let partitions = partitions?;
    partitions.elements().iter().try_for_each(|partition| partition.error())?;
    Ok(partitions)
}

/// Repeats a blocking request.
async fn retrying<T>(attempt: impl Fn() -> KafkaResult<T>) -> KafkaResult<T> {
    use RDKafkaErrorCode::{GroupAuthorizationFailed, TopicAuthorizationFailed};
    let is_denied = |error: &KafkaError| {
        matches!(
            error.rdkafka_error_code(),
            Some(GroupAuthorizationFailed | TopicAuthorizationFailed)
        )
    };
    let (until, mut is_reported) = (Instant::now() + RETRY_TIME_MAX, false);
    loop {
        match tokio::task::block_in_place(&attempt) {
            Err(error) if !is_denied(&error) && Instant::now() < until => {
                if !std::mem::replace(&mut is_reported, true) {
                    report(format_args!("Kafka: {error}; retrying"));
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            outcome => return outcome,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_is_that_of_the_start_and_of_the_partitions_that_are_assigned_now() {
        let next_offsets = [(0, 5), (1, 0), (2, 9)].into();
        let mut ends = Ends { next_offsets, reached: HashSet::new() };
        ends.note_end(1);
        ends.note_record(0, 3);
        assert!(!ends.are_reached(&[0, 1]) && !ends.are_reached(&[]));
        (4..7).for_each(|offset| ends.note_record(0, offset));
        assert!(ends.are_reached(&[0, 1]), "later records do not matter");
        assert!(!ends.are_reached(&[2]), "it has taken over another partition");
    }
}
