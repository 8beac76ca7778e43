//! Sends batches and queries to shards on other nodes.

use std::sync::Arc;
use std::time::Duration;

use tallymesh_peer::{Lane, PeerError, RefusalCode, RpcKind};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::ShardId;
use tokio::time::Instant;

use tallymesh_cluster::{Cluster, Route, messages};
use tallymesh_protocol::query::gap;
use tallymesh_protocol::query::request::ShardQuery;
use tallymesh_protocol::query::wire;
use tallymesh_replica::status::ShardAnswer;
use tallymesh_replica::{AppendError, AppendOutcome, SentPart};

use super::ShardRouter;

/// How often a pending call checks whether the node still leads the shards.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until `member` leads none of these shards any more, as far as this node knows. There is no
/// point in waiting for its answer then.
async fn led_elsewhere(cluster: &Cluster, member: u64, shards: &[ShardId]) {
    loop {
        tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        let moved = |shard: &ShardId| match cluster.route(*shard) {
            Route::There(other) => other != member,
            Route::Here => true,
            Route::Nowhere => false,
        };
        if shards.iter().all(moved) {
            return;
        }
    }
}

impl ShardRouter {
    /// Sends batches to the node that leads their shards.
    pub(super) async fn append_remote(
        &self,
        cluster: &Cluster,
        member: u64,
        parts: Vec<SentPart>,
        deadline: Instant,
    ) -> Vec<Result<AppendOutcome, AppendError>> {
        let shards: Vec<ShardId> = parts.iter().map(|part| part.shard).collect();
        let body = messages::encode_parts(&parts);
        let began = Instant::now();
        let answer = tokio::select! {
            biased;
            answer = cluster.call(member, RpcKind::Ingest, Lane::Normal, body, deadline) => answer.map_err(|e| (send_failure(&e, began), e.to_string())),
            () = led_elsewhere(cluster, member, &shards) => Err((
                SendFailure::Retryable, "its shards are led by another node now".to_owned()
            )),
        };
        let read = answer.and_then(|bytes| {
            messages::decode_outcomes(&shards, &bytes)
                .map_err(|e| (SendFailure::Permanent, e.to_string()))
        });
        match read {
            Ok(outcomes) => {
                for outcome in &outcomes {
                    if let Err(AppendError::NotLeader { shard, .. }) = outcome {
                        cluster.forget_leader(*shard, member);
                    }
                }
                outcomes
            }
            Err((failed, detail)) => {
                let error = |shard: ShardId| match failed {
                    SendFailure::Retryable => {
                        AppendError::Unreachable { shard, detail: detail.clone() }
                    }
                    SendFailure::Overloaded { limit_bytes } => {
                        AppendError::Overloaded { shard, limit_bytes }
                    }
                    SendFailure::TimedOut { waited_ms } => {
                        AppendError::Timeout { shard, waited_ms }
                    }
                    SendFailure::Permanent => {
                        AppendError::Refused { shard, detail: detail.clone() }
                    }
                };
                shards.into_iter().map(|shard| Err(error(shard))).collect()
            }
        }
    }

    /// Queries shards on another node.
    pub(super) async fn query_remote(
        &self,
        cluster: &Cluster,
        member: u64,
        shards: &[ShardId],
        query: &Arc<ShardQuery>,
        kind: RpcKind,
        deadline: Instant,
    ) -> Vec<(ShardId, ShardAnswer)> {
        // An older build cannot read a query that allows gaps, so they are only allowed in a second
        // query, to shards that have offered them.
        let whole = ShardQuery { allows_gaps: false, ..ShardQuery::clone(query) };
        let mut answers = self.query_once(cluster, member, shards, &whole, kind, deadline).await;
        let offering: Vec<ShardId> = answers
            .extract_if(.., |(_, answer)| {
                query.allows_gaps && answer.as_ref().is_err_and(gap::is_offered)
            })
            .map(|(shard, _)| shard)
            .collect();
        if !offering.is_empty() {
            let again = self.query_once(cluster, member, &offering, query, kind, deadline);
            answers.extend(Box::pin(again).await);
        }
        answers
    }

    async fn query_once(
        &self,
        cluster: &Cluster,
        member: u64,
        shards: &[ShardId],
        query: &ShardQuery,
        kind: RpcKind,
        deadline: Instant,
    ) -> Vec<(ShardId, ShardAnswer)> {
        let all = |problem: &Problem| {
            shards.iter().map(|shard| (*shard, Err(problem.clone()))).collect::<Vec<_>>()
        };
        let encoded = match wire::encode_query(query) {
            Ok(encoded) => encoded,
            Err(error) => return all(&Problem::new(ErrorCode::Internal, error.to_string())),
        };
        let body = messages::encode_query(shards, &encoded);
        let answer = cluster.call(member, kind, Lane::Normal, body, deadline);
        let answer = tokio::select! {
            biased;
            answer = answer => answer.map_err(|e| e.to_string()),
            () = led_elsewhere(cluster, member, shards),
            if kind == RpcKind::Query => Err("its shards are led by another node now".to_owned()),
        };
        let unavailable = |detail: String| all(&Problem::new(ErrorCode::ShardUnavailable, detail));
        match answer.map(|bytes| wire::decode_answers(&bytes)) {
            Err(detail) => {
                unavailable(format!("the node that leads the shard does not answer: {detail}"))
            }
            Ok(Err(error)) => all(&Problem::new(
                ErrorCode::Internal,
                format!("cannot decode the answer of another node: {error}"),
            )),
            Ok(Ok(answers)) => {
                let found = |shard: &ShardId| {
                    answers
                        .iter()
                        .find(|(answered, _)| answered == shard)
                        .map(|(_, answer)| answer.clone())
                };
                let fitting = |answer: ShardAnswer| match answer {
                    Ok(answer) if !answer.fits(query) => Err(Problem::new(
                        ErrorCode::Internal,
                        "the answer of another node does not fit the query",
                    )),
                    other => other,
                };
                let none = || {
                    Err(Problem::new(
                        ErrorCode::ShardUnavailable,
                        "the leader's answer does not include the shard",
                    ))
                };
                shards
                    .iter()
                    .map(|shard| (*shard, found(shard).map_or_else(none, fitting)))
                    .collect()
            }
        }
    }
}

enum SendFailure {
    Retryable,
    Overloaded { limit_bytes: usize },
    TimedOut { waited_ms: u64 },
    Permanent,
}

fn send_failure(error: &PeerError, began: Instant) -> SendFailure {
    match error {
        PeerError::Unreachable(_) | PeerError::Lost(_) => SendFailure::Retryable,
        PeerError::Overloaded { limit, .. } => SendFailure::Overloaded { limit_bytes: *limit },
        PeerError::Timeout(_) => {
            SendFailure::TimedOut { waited_ms: began.elapsed().as_millis() as u64 }
        }
        PeerError::TooLarge { .. } => SendFailure::Permanent,
        PeerError::Refused { refusal, .. } => match refusal.code {
            RefusalCode::Overloaded
            | RefusalCode::NotMember
            | RefusalCode::Removed
            | RefusalCode::Unknown => SendFailure::Retryable,
            RefusalCode::Invalid
            | RefusalCode::Stopped
            | RefusalCode::Failed
            | RefusalCode::Damaged
            | RefusalCode::NoCopy => SendFailure::Permanent,
        },
    }
}
