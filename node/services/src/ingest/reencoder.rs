//! Re-encodes the batches of a request if metric definitions change while it is being processed. A
//! shard that already has the new definitions refuses batches encoded with the old ones. For a
//! small body (see [`BODY_KEPT_BYTES_MAX`](crate::limits::BODY_KEPT_BYTES_MAX)) the refused batches
//! are encoded again within the request's time limit. Event ids, including generated ones, and the
//! request number stay the same, so nothing is counted twice. Senders of larger bodies are asked to
//! retry, which is equally safe.

use std::time::Duration;

use rkyv::util::AlignedVec;
use tallymesh_actors::admission::Permit;
use tallymesh_protocol::encode::GeneratedIds;
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::{AppendError, AppendOutcome};
use tallymesh_storage::dead_letters::NewLetter;

use super::collect::RetainedBody;
use super::read::{Batch, DecodeContext};
use super::rules::Rules;
use super::{Ingest, IngestRequest, decode_body};

/// Maximum wait for definitions that a shard already has. They normally arrive within milliseconds;
/// if not, this node is cut off from the metadata group, and the client should retry at another
/// node.
const DEFINITIONS_WAIT_MAX: Duration = Duration::from_secs(1);

/// Everything needed to encode the batches of a request again.
pub struct Reencoder<'r> {
    pub ingest: &'r Ingest,
    pub request: &'r IngestRequest,
    pub ids: GeneratedIds,
    pub rules: Rules,
    pub body: RetainedBody,
    /// Events that were rejected when the body was first read.
    pub letters: &'r [NewLetter],
    pub permit: &'r mut Permit,
    /// Version of the definitions that the current batches were encoded with.
    pub version: u64,
}

impl Reencoder<'_> {
    /// Encodes the batches of `shards` with newer definitions. Returns `None` if no newer ones
    /// arrive in time, if memory is short, or if any event would change between accepted and
    /// rejected: it may have been counted already.
    pub async fn reencode(
        &mut self,
        shards: &[ShardId],
        left: Duration,
    ) -> Option<Vec<(ShardId, AlignedVec<16>)>> {
        let shared = &self.ingest.shared;
        let definitions = shared
            .router
            .definitions_after(
                &self.request.caller.tenant,
                self.version,
                left.min(DEFINITIONS_WAIT_MAX),
            )
            .await?;
        self.version = definitions.version();
        // The agreed settings that came with these definitions, or newer ones.
        let rules = self.rules.refreshed(&shared.router.agreed());
        // Live tails and schema samples already have these events.
        let context =
            self.ingest.decode_context(self.request, self.ids.clone(), definitions, rules);
        let context = DecodeContext { is_watched: false, is_sampled: false, ..context };
        let outcome = decode_body(&shared.readers, context, self.body.pieces.clone()).await.ok()?;
        let batch = shared.with_profiles(&self.request.caller.tenant, outcome).await.ok()?;
        if batch.encoded.is_undecided || !judged(&batch.letters).eq(judged(self.letters)) {
            return None;
        }
        // The permit must not shrink: rejected events and live-tail copies from the first pass are
        // still held.
        let bytes = (batch.memory_bytes() + self.body.bytes).max(self.permit.bytes());
        self.permit.resize(bytes).await.ok()?;
        shared.metrics.reencoded.add(1);
        let Batch { encoded, .. } = batch;
        Some(encoded.parts.into_iter().filter(|(shard, _)| shards.contains(shard)).collect())
    }
}

fn judged(
    letters: &[NewLetter],
) -> impl Iterator<Item = (u32, &tallymesh_protocol::event::Rejection)> {
    letters.iter().map(|letter| (letter.index, &letter.rejection))
}

/// Returns the shards whose batches should be sent again, but only if that would complete the
/// request: each of these shards refused all its batches as outdated, and all other batches were
/// appended. Otherwise returns `None`.
pub fn stale_shards(
    outcomes: &[(ShardId, Result<AppendOutcome, AppendError>)],
) -> Option<Vec<ShardId>> {
    let is_stale = |outcome: &Result<AppendOutcome, AppendError>| {
        matches!(outcome, Err(AppendError::Stale { .. }))
    };
    let of = |wanted: bool| outcomes.iter().filter(move |(_, outcome)| is_stale(outcome) == wanted);
    let mut stale: Vec<ShardId> = of(true).map(|(shard, _)| *shard).collect();
    stale.sort_unstable();
    stale.dedup();
    let are_others_done =
        of(false).all(|(shard, outcome)| outcome.is_ok() && !stale.contains(shard));
    (are_others_done && !stale.is_empty()).then_some(stale)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_encoded_again_only_if_that_can_complete_the_request() {
        let ok = || Ok(AppendOutcome::default());
        let stale = |shard| Err(AppendError::Stale { shard: ShardId(shard) });
        let lost = |shard| Err(AppendError::NotLeader { shard: ShardId(shard), leader: None });
        for (outcomes, made_again) in [
            (vec![(1, ok()), (2, ok())], None),
            (vec![(1, ok()), (2, stale(2))], Some(vec![2])),
            (vec![(3, stale(3)), (1, stale(1)), (3, stale(3)), (2, ok())], Some(vec![1, 3])),
            (vec![(1, ok()), (2, stale(2)), (1, stale(1))], None),
            (vec![(1, lost(1)), (2, stale(2))], None),
            (vec![(1, lost(1))], None),
        ] {
            let outcomes: Vec<_> =
                outcomes.into_iter().map(|(shard, o)| (ShardId(shard), o)).collect();
            let made_again =
                made_again.map(|shards| shards.into_iter().map(ShardId).collect::<Vec<_>>());
            assert_eq!(stale_shards(&outcomes), made_again, "{outcomes:?}");
        }
    }
}
