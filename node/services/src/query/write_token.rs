//! Checks whether an answer includes an earlier write. The client names that write with the token
//! from its acknowledgement.

use tallymesh_actors::ShardRouter;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::query::request::Partial;
use tallymesh_protocol::query::token::{WriteToken, bad_token, cluster_mark};
use tallymesh_replica::status::ShardAnswer;

/// `Retry-After` if the write is not visible yet.
const TOKEN_RETRY_AFTER_MS: u64 = 1_000;

/// Checks that the token was issued by this cluster.
///
/// # Errors
/// 422 if it was not.
pub fn check_origin(router: &ShardRouter, token: &WriteToken) -> Result<(), Problem> {
    if token.cluster != cluster_mark(router.cluster_id()) {
        return Err(bad_token("the token is from another cluster, which has its write"));
    }
    match token.positions().iter().find(|(shard, _)| shard.0 >= router.shards()) {
        Some((shard, _)) => Err(bad_token(format!(
            "the token names shard {shard}, and there are {} shards",
            router.shards()
        ))),
        None => Ok(()),
    }
}

/// A shard that has not applied the write of a token.
pub struct UnappliedWrite {
    shard: ShardId,
    index: u64,
    /// Log index that the shard has applied; `None` if it did not answer.
    applied: Option<u64>,
    pub may_come: bool,
}

impl UnappliedWrite {
    pub fn of(
        token: &WriteToken,
        answers: &[(ShardId, ShardAnswer)],
        partial: Partial,
    ) -> Option<Self> {
        token.positions().iter().find_map(|&(shard, index)| {
            match answers.iter().find(|(answered, _)| *answered == shard).map(|(_, answer)| answer)
            {
                Some(Ok(answer)) if answer.applied_index >= index => None,
                Some(Ok(answer)) => {
                    Some(Self { shard, index, applied: Some(answer.applied_index), may_come: true })
                }
                // Unless partial answers are allowed, the client gets the shard's own problem.
                Some(Err(_)) | None if partial == Partial::Fail => None,
                Some(Err(_)) | None => Some(Self { shard, index, applied: None, may_come: false }),
            }
        })
    }

    pub fn problem(&self) -> Problem {
        let Self { shard, index, applied, .. } = self;
        let why = match applied {
            Some(applied) => format!(
                "shard {shard} has applied its log up to {applied}, and the token's write is at \
                 {index}"
            ),
            None => format!("shard {shard}, which has the token's write, did not answer"),
        };
        Problem::new(ErrorCode::WriteNotVisible, why)
            .field("token")
            .retry_after_ms(TOKEN_RETRY_AFTER_MS)
    }
}
