//! Appends batches to shards. Each batch goes to its shard's leader, on this node or another one,
//! and is retried through elections until it is durable or the deadline passes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use tallymesh_cluster::Cluster;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::limits::ENTRY_BYTES_MAX;
use tallymesh_protocol::log_format::FORMAT_NUMBERED;
use tallymesh_replica::append::OVERLOAD_WAIT_MAX;
use tallymesh_replica::backoff::Backoff;
use tallymesh_replica::{AppendError, AppendOutcome, SentPart};
use tokio::time::Instant;

use super::ShardRouter;
use super::scatter::{Round, Rounds};

type Outcome = Result<AppendOutcome, AppendError>;

/// Identifies a request over all attempts to append its batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestNumber(u64);

fn number(request: u64, parts: Vec<(ShardId, Bytes)>) -> Vec<SentPart> {
    parts.into_iter().map(|(shard, batch)| SentPart { shard, request, batch }).collect()
}

/// Generates request numbers that are unique with high probability, even across nodes and restarts.
/// A shard does not rely on the number alone to recognise a request.
pub(super) struct RequestNumbers {
    key: u64,
    next: AtomicU64,
}

impl RequestNumbers {
    pub(super) fn new() -> Self {
        Self { key: rand::make_rng::<StdRng>().random(), next: AtomicU64::new(1) }
    }

    fn next(&self) -> u64 {
        // A bijection of the counter (the finaliser of SplitMix64), so that a process never repeats
        // a number.
        let mut z = self.key.wrapping_add(
            self.next.fetch_add(1, Ordering::Relaxed).wrapping_mul(0x9e37_79b9_7f4a_7c15),
        );
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)).max(1)
    }
}

impl ShardRouter {
    /// Appends each part (an encoded [`tallymesh_protocol::event::batch::ShardBatch`]) to its
    /// shard, and waits until all are durable and applied, or have failed. The results have the
    /// order of `parts`. Nothing is sent unless every working shard that this node leads has space
    /// for its part. A part fails at once if its shard has already been down for `timeout`, and
    /// soon if this node is stopping and the shard has lost its majority.
    pub async fn append(&self, parts: Vec<(ShardId, Bytes)>, timeout: Duration) -> Vec<Outcome> {
        self.append_as(self.request_number(), parts, timeout).await
    }

    /// Returns a new request number for [`ShardRouter::append_as`].
    pub fn request_number(&self) -> RequestNumber {
        // If an answer is lost and the batch is sent again, shards can only recognise the retry by
        // its request number. Request numbers need the newer entry format.
        let is_told_apart =
            self.cluster().is_some_and(|cluster| cluster.state().format() >= FORMAT_NUMBERED);
        RequestNumber(if is_told_apart { self.inner.requests.next() } else { 0 })
    }

    /// Like [`ShardRouter::append`], for a request that may have to encode and append stale batches
    /// again. If an earlier attempt succeeded after all, a part with the same events gets the
    /// result of that attempt.
    pub async fn append_as(
        &self,
        request: RequestNumber,
        parts: Vec<(ShardId, Bytes)>,
        timeout: Duration,
    ) -> Vec<Outcome> {
        let parts = number(request.0, parts);
        match self.cluster() {
            None => self.local().append(self, parts, timeout).await,
            Some(cluster) => self.append_to_leaders(cluster, parts, timeout).await,
        }
    }

    /// Appends each part on the leader of its shard. Parts that fail are sent again to the current
    /// leader.
    async fn append_to_leaders(
        &self,
        cluster: &Cluster,
        parts: Vec<SentPart>,
        timeout: Duration,
    ) -> Vec<Outcome> {
        let (began, deadline) = (Instant::now(), Instant::now() + timeout);
        let not_led = |at: usize| -> Outcome {
            Err(AppendError::NotLeader { shard: parts[at].shard, leader: None })
        };
        // A part is identified by its position, because several may be for one shard.
        let requests = parts.iter().map(|part| part.shard).enumerate();
        // A request keeps its memory while it waits. If each one waited for a shard that is down,
        // none would be left for requests to the other shards.
        let (down, requests): (Vec<_>, Vec<_>) =
            requests.partition(|(_, shard)| cluster.has_been_down_for(*shard, timeout));
        let mut rounds =
            Rounds::<usize, Outcome>::new(requests, Backoff::append(), deadline, deadline);
        for (at, shard) in down {
            let detail = "it has no leader with a majority".to_owned();
            rounds.answers.insert(at, Err(AppendError::Unreachable { shard, detail }));
        }
        let mut is_first = true;
        while let Some(Round { here, there, nowhere }) = rounds
            .next_round(|shard| cluster.route(shard), |outcome| is_temporary(outcome, began))
            .await
        {
            rounds.answers.extend(nowhere.into_iter().map(|at| (at, not_led(at))));
            let there = in_messages(there, |at| parts[at].batch.len());
            let pick = |of: &[usize]| of.iter().map(|at| parts[*at].clone()).collect::<Vec<_>>();
            let mine = pick(&here);
            let reservations = match is_first {
                true => self.local().reserve_or_wait(self, &mine, deadline).await,
                false => self.local().reserve_all(self, &mine),
            };
            let reservations = match reservations {
                Ok(reservations) => reservations,
                // Nothing was sent yet, so the whole request can be refused.
                Err(error) if is_first => {
                    return parts.iter().map(|_| Err(error.clone())).collect();
                }
                Err(error) => mine.iter().map(|_| Err(error.clone())).collect(),
            };
            is_first = false;
            let left = deadline.saturating_duration_since(Instant::now());
            let theirs = there
                .iter()
                .map(|(member, of)| self.append_remote(cluster, *member, pick(of), deadline));
            let (mine, theirs) =
                tokio::join!(self.local().send(self, mine, reservations, left), join_all(theirs));
            rounds.answers.extend(here.into_iter().zip(mine).chain(
                there.into_iter().zip(theirs).flat_map(|((_, of), got)| of.into_iter().zip(got)),
            ));
            rounds.abandon(|shard| cluster.is_given_up(shard));
        }
        let mut outcomes = rounds.answers;
        (0..parts.len()).map(|at| outcomes.remove(&at).unwrap_or_else(|| not_led(at))).collect()
    }
}

/// Whether the same part may succeed a moment later.
fn is_temporary(outcome: &Outcome, began: Instant) -> bool {
    outcome.as_ref().is_err_and(|error| {
        error.is_retryable() || (error.is_overload() && began.elapsed() < OVERLOAD_WAIT_MAX)
    })
}

/// Groups parts (by position) into messages for each member, none larger than a node accepts.
/// Splitting is needed because one member may lead all shards of a large request.
fn in_messages(
    there: BTreeMap<u64, Vec<usize>>,
    bytes_of: impl Fn(usize) -> usize,
) -> Vec<(u64, Vec<usize>)> {
    let mut messages: Vec<(u64, Vec<usize>)> = Vec::with_capacity(there.len());
    for (member, of) in there {
        let mut bytes = 0;
        for at in of {
            let more = bytes_of(at);
            match messages
                .last_mut()
                .filter(|(to, _)| *to == member && bytes + more <= ENTRY_BYTES_MAX)
            {
                Some((_, message)) => {
                    message.push(at);
                    bytes += more;
                }
                None => {
                    messages.push((member, vec![at]));
                    bytes = more;
                }
            }
        }
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_for_one_node_are_split_into_messages_that_it_accepts() {
        let third = ENTRY_BYTES_MAX / 3;
        let bytes = [third, third, third, third, 2 * ENTRY_BYTES_MAX, 1, 1];
        let there = BTreeMap::from([(7, vec![0, 1, 2, 3, 4, 5]), (9, vec![6])]);
        let messages = in_messages(there, |at| bytes[at]);
        assert_eq!(
            messages,
            [(7, vec![0, 1, 2]), (7, vec![3]), (7, vec![4]), (7, vec![5]), (9, vec![6])]
        );
    }
}
