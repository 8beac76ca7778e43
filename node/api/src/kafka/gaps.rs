//! Tracks the failed batches of idempotent producers, which have several batches in flight. If a
//! later batch were accepted before the failed one is resent, librdkafka would assume that both
//! arrived and never resend the failed one. So, like Kafka, the node refuses later batches until
//! the failed one arrives.

use std::collections::HashMap;

use super::batch::Sequence;
use crate::limits::KAFKA_GAPS_MAX;

/// Identifies a sequence: producer id, epoch, topic and partition.
type SequenceKey = (i64, i16, String, i32);

/// The first sequence number of the failed batch, for each producer and partition. This is kept per
/// connection, because after a reconnect a producer starts at the failed batch.
#[derive(Debug, Default)]
pub struct Gaps(HashMap<SequenceKey, i32>);

impl Gaps {
    fn key(sequence: &Sequence, topic: &str, partition: i32) -> SequenceKey {
        (sequence.producer, sequence.epoch, topic.to_owned(), partition)
    }

    /// Whether an earlier batch failed and was not sent again yet.
    pub fn is_behind(&self, sequence: &Sequence, topic: &str, partition: i32) -> bool {
        if self.0.is_empty() {
            return false;
        }
        let failed = self.0.get(&Self::key(sequence, topic, partition));
        // Sequence numbers wrap around to 0, so a number counts as later if it is up to half the
        // range ahead.
        failed.is_some_and(|failed| {
            (1..=i32::MAX / 2).contains(&(sequence.first.wrapping_sub(*failed) & i32::MAX))
        })
    }

    /// Records whether a batch was accepted.
    pub fn record(&mut self, sequence: &Sequence, topic: &str, partition: i32, is_accepted: bool) {
        if is_accepted && self.0.is_empty() {
            return;
        }
        let key = Self::key(sequence, topic, partition);
        if is_accepted {
            self.0.remove(&key);
        } else {
            self.0.insert(key, sequence.first);
        }
    }

    /// Whether there are more gaps than any real client would leave open.
    pub fn are_too_many(&self) -> bool {
        self.0.len() > KAFKA_GAPS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_overtakes_a_batch_that_failed() {
        let (mut gaps, at) = (Gaps::default(), |first| Sequence { producer: 1, epoch: 0, first });
        let is_behind = |gaps: &Gaps, first| gaps.is_behind(&at(first), "t", 0);
        gaps.record(&at(0), "t", 0, true);
        assert!(!is_behind(&gaps, 10));
        gaps.record(&at(10), "t", 0, false);
        assert!(
            is_behind(&gaps, 20)
                && is_behind(&gaps, 1 << 20)
                && !is_behind(&gaps, 10)
                && !is_behind(&gaps, 5)
        );
        assert!(
            !gaps.is_behind(&at(20), "t", 1)
                && !gaps.is_behind(&Sequence { epoch: 1, ..at(20) }, "t", 0),
            "another line"
        );
        gaps.record(&at(10), "t", 0, true);
        assert!(!is_behind(&gaps, 20));
        gaps.record(&at(i32::MAX - 4), "t", 0, false);
        assert!(is_behind(&gaps, 0), "they begin again");
    }
}
