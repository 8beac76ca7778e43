//! Asks a leader for its shards, and followers if it is slow or cannot read a file of history.
//! A follower first applies all that its leader has committed, so it misses no acknowledged write.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures::FutureExt;
use futures::future::join_all;
use tallymesh_cluster::Cluster;
use tallymesh_peer::RpcKind;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::query::request::ShardQuery;
use tallymesh_replica::local::lacks_file;
use tallymesh_replica::status::ShardAnswer;
use tokio::time::Instant;

use super::{HEDGE_AFTER, wait_for_followers};
use crate::router::ShardRouter;

type Answers = Vec<(ShardId, ShardAnswer)>;

/// One round of a query.
pub(super) struct Attempt<'a> {
    pub router: &'a ShardRouter,
    pub cluster: &'a Cluster,
    pub query: &'a Arc<ShardQuery>,
    /// The answers of the rounds before.
    pub earlier: &'a BTreeMap<ShardId, ShardAnswer>,
    pub answered: &'a Arc<AtomicU32>,
    /// Nothing that has failed is asked again after this time.
    pub give_up: Instant,
    pub deadline: Instant,
}

impl Attempt<'_> {
    /// Queries shards of one leader, which may be this node, and counts those that answer.
    pub async fn run(&self, leader: u64, shards: &[ShardId]) -> Answers {
        let (counted, answers) = if self.is_hedged(leader, shards) {
            (0, self.query_hedged(leader, shards).await)
        } else {
            let answers = self.query_here(shards, false, self.answered.clone()).await;
            (successes(&answers), self.repeat_unread(leader, answers).await)
        };
        self.answered.fetch_add((successes(&answers) - counted) as u32, Ordering::Relaxed);
        answers
    }

    /// If this node is slow, the query is usually large, and a follower would be no faster. That is
    /// different if its store may hang.
    fn is_hedged(&self, leader: u64, shards: &[ShardId]) -> bool {
        let cluster = self.cluster;
        let has_follower = |shard: &ShardId| cluster.follower_with_store(*shard, leader).is_some();
        leader != cluster.me()
            || (cluster.store_fails_on(leader) && shards.iter().all(has_follower))
    }

    /// Queries the leader and, if it is slow, also followers.
    async fn query_hedged(&self, leader: u64, shards: &[ShardId]) -> Answers {
        let mut first = self.query_on(leader, shards, RpcKind::Query).boxed();
        if let Ok(answers) = tokio::time::timeout(HEDGE_AFTER, &mut first).await {
            return self.repeat_unread(leader, answers).await;
        }
        let mut second = self.query_followers(leader, shards).boxed();
        tokio::select! {
            answers = &mut first => {
                if self.repeatable(leader, &answers).is_empty() {
                    answers
                } else {
                    mended(answers, wait_for_followers(self.deadline, second).await)
                }
            }
            others = &mut second => {
                let is_whole = successes(&others) == others.len();
                if is_whole { others } else { mended(first.await, others) }
            }
        }
    }

    /// Asks followers for the shards whose leader lacks a file. That takes the place of another
    /// round, so it does not delay the error if they fail in the same way.
    async fn repeat_unread(&self, leader: u64, answers: Answers) -> Answers {
        let shards = self.repeatable(leader, &answers);
        if shards.is_empty() || Instant::now() >= self.give_up {
            return answers;
        }
        let others = self.query_followers(leader, &shards);
        mended(answers, wait_for_followers(self.deadline, others).await)
    }

    /// The shards that lack a file for the first time, and have a follower that may get it.
    fn repeatable(&self, leader: u64, answers: &[(ShardId, ShardAnswer)]) -> Vec<ShardId> {
        answers
            .iter()
            .filter(|(_, answer)| lacks_file(answer))
            .map(|(shard, _)| *shard)
            .filter(|shard| !self.earlier.get(shard).is_some_and(lacks_file))
            .filter(|shard| self.cluster.follower_with_store(*shard, leader).is_some())
            .collect()
    }

    async fn query_followers(&self, leader: u64, shards: &[ShardId]) -> Answers {
        let mut by_member: BTreeMap<u64, Vec<ShardId>> = BTreeMap::new();
        for shard in shards {
            let member = self.cluster.follower(*shard, leader).unwrap_or(leader);
            by_member.entry(member).or_default().push(*shard);
        }
        let asked = by_member
            .iter()
            .map(|(member, shards)| self.query_on(*member, shards, RpcKind::FollowerQuery));
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// These answers do not count towards the query's progress yet, because those of another
    /// replica may be used instead.
    async fn query_on(&self, member: u64, shards: &[ShardId], kind: RpcKind) -> Answers {
        if member == self.cluster.me() {
            return self.query_here(shards, kind == RpcKind::FollowerQuery, Arc::default()).await;
        }
        self.router
            .query_remote(self.cluster, member, shards, self.query, kind, self.deadline)
            .await
    }

    async fn query_here(
        &self,
        shards: &[ShardId],
        as_follower: bool,
        answered: Arc<AtomicU32>,
    ) -> Answers {
        let (router, query) = (self.router, self.query.clone());
        let left = self.deadline.saturating_duration_since(Instant::now());
        router.local().query(router, shards, query, left, as_follower, answered).await.answers
    }
}

fn successes(answers: &[(ShardId, ShardAnswer)]) -> usize {
    answers.iter().filter(|(_, answer)| answer.is_ok()).count()
}

/// Replaces a leader's errors with the answers of followers. Where both failed, its error stays.
fn mended(mut answers: Answers, of_followers: Answers) -> Answers {
    let mut others: BTreeMap<ShardId, ShardAnswer> = of_followers.into_iter().collect();
    for (shard, answer) in answers.iter_mut().filter(|(_, answer)| answer.is_err()) {
        if let Some(Ok(other)) = others.remove(&*shard) {
            *answer = Ok(other);
        }
    }
    answers
}
