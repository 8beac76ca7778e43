//! Sends requests to the leaders of shards, and retries while a shard has no leader.

use std::collections::BTreeMap;

use tallymesh_cluster::{Cluster, Route};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::backoff::Backoff;
use tallymesh_replica::local::unavailable;
use tokio::time::Instant;

use super::ShardRouter;

/// Where a shard's leader is.
pub(super) enum Leader<'a> {
    Here,
    There(&'a Cluster, u64),
}

impl ShardRouter {
    /// Finds the leader of a shard.
    ///
    /// # Errors
    /// [`ErrorCode::ShardUnavailable`] if this node reaches no leader.
    pub(super) fn leader(&self, shard: ShardId) -> Result<Leader<'_>, Problem> {
        match (self.cluster(), self.route(shard)) {
            (None, _) | (Some(_), Route::Here) => Ok(Leader::Here),
            (Some(cluster), Route::There(member)) => Ok(Leader::There(cluster, member)),
            (Some(_), Route::Nowhere) => Err(no_leader(shard)),
        }
    }
}

/// Requests to many shards that are sent in rounds. Each round sends those that still need an
/// answer to the current leaders of their shards, so one message to a node can hold many requests.
/// `R` identifies a request, and `A` is an answer.
pub(super) struct Rounds<R, A> {
    /// The requests that still need an answer, with their shard and its leader in the last round.
    waiting: Vec<(R, ShardId, Route)>,
    /// The latest answer to each request. The caller that sends a round adds the answers that it
    /// receives.
    pub answers: BTreeMap<R, A>,
    has_begun: bool,
    backoff: Backoff,
    /// No round begins after this time, unless all of its requests have found new leaders.
    give_up: Instant,
    /// No round begins after this time.
    deadline: Instant,
}

/// The requests of one round, grouped by the leader of their shard.
pub(super) struct Round<R> {
    pub here: Vec<R>,
    /// Requests for other nodes, by the member number of the leader.
    pub there: BTreeMap<u64, Vec<R>>,
    pub nowhere: Vec<R>,
}

impl<R: Copy + Ord, A> Rounds<R, A> {
    pub fn new(
        requests: impl IntoIterator<Item = (R, ShardId)>,
        backoff: Backoff,
        give_up: Instant,
        deadline: Instant,
    ) -> Self {
        let waiting = requests.into_iter().map(|(request, shard)| (request, shard, Route::Nowhere));
        Self {
            waiting: waiting.collect(),
            answers: BTreeMap::new(),
            has_begun: false,
            backoff,
            give_up,
            deadline,
        }
    }

    /// Waits until the next round may begin, and returns its requests. The first round has all
    /// requests; later rounds have those that are unanswered or whose answer `is_temporary`.
    /// Returns `None` if no requests remain or time has run out.
    pub async fn next_round(
        &mut self,
        route: impl Fn(ShardId) -> Route,
        is_temporary: impl Fn(&A) -> bool,
    ) -> Option<Round<R>> {
        let answers = &self.answers;
        self.waiting.retain(|(request, ..)| answers.get(request).is_none_or(&is_temporary));
        if self.waiting.is_empty() {
            return None;
        }
        if self.has_begun {
            let until = if self.have_new_leaders(&route) { self.deadline } else { self.give_up };
            if !self.backoff.wait(until).await {
                return None;
            }
        }
        self.has_begun = true;
        let mut round = Round { here: Vec::new(), there: BTreeMap::new(), nowhere: Vec::new() };
        for (request, shard, leader) in &mut self.waiting {
            *leader = route(*shard);
            match *leader {
                Route::Here => round.here.push(*request),
                Route::There(member) => round.there.entry(member).or_default().push(*request),
                Route::Nowhere => round.nowhere.push(*request),
            }
        }
        Some(round)
    }

    /// Leaves these shards out of further rounds. Their answers stay as they are.
    pub fn abandon(&mut self, is_hopeless: impl Fn(ShardId) -> bool) {
        self.waiting.retain(|(_, shard, _)| !is_hopeless(*shard));
    }

    /// Whether each waiting shard got a new leader while its old leader was being asked. That
    /// request may have outlasted the usual wait for a leader, but the new leader can answer at
    /// once.
    fn have_new_leaders(&self, route: &impl Fn(ShardId) -> Route) -> bool {
        self.waiting.iter().all(|(_, shard, before)| {
            let now = route(*shard);
            *before != Route::Nowhere && now != Route::Nowhere && now != *before
        })
    }
}

pub(super) fn no_leader(shard: ShardId) -> Problem {
    unavailable(format!("shard {shard} has no leader that this node reaches"))
}

/// Whether a shard may answer a moment later, perhaps on another node.
pub(super) fn is_unavailable<T>(answer: &Result<T, Problem>) -> bool {
    answer
        .as_ref()
        .is_err_and(|problem| problem.code == ErrorCode::ShardUnavailable && !problem.is_archived())
}

/// Calls `ask` until the shard has a leader that answers, or `give_up` is reached. Unlike
/// [`Rounds`], this is for requests that name a single shard, which is then asked again without
/// waiting for the answers of others.
///
/// # Errors
/// The error of the last attempt.
pub(super) async fn retry_until_led<T, F: Future<Output = Result<T, Problem>>>(
    give_up: Instant,
    ask: impl Fn() -> F,
) -> Result<T, Problem> {
    let mut backoff = Backoff::query();
    loop {
        let answer = ask().await;
        if !is_unavailable(&answer) || !backoff.wait(give_up).await {
            return answer;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const LED: ShardId = ShardId(0);
    const MOVED: ShardId = ShardId(1);

    /// Returns the round that follows the usual wait for a leader. The first round asked member 7
    /// for both shards, and only [`LED`] was answered.
    async fn second_round(leader_of_moved: Route) -> Option<Round<ShardId>> {
        let (give_up, deadline) =
            (Instant::now() + Duration::from_secs(1), Instant::now() + Duration::from_secs(9));
        let requests = [(LED, LED), (MOVED, MOVED)];
        let mut rounds =
            Rounds::<ShardId, bool>::new(requests, Backoff::query(), give_up, deadline);
        let first = rounds.next_round(|_| Route::There(7), |is_final| !is_final).await;
        assert_eq!(first.map(|round| round.there), Some(BTreeMap::from([(7, vec![LED, MOVED])])));
        rounds.answers.extend([(LED, true), (MOVED, false)]);
        tokio::time::sleep(Duration::from_secs(2)).await;
        rounds.next_round(|_| leader_of_moved, |is_final| !is_final).await
    }

    #[tokio::test(start_paused = true)]
    async fn an_archived_file_is_not_waited_for() {
        for (why, waits) in
            [("no leader", true), ("a was archived: bring it back with `aws`", false)]
        {
            let began = Instant::now();
            let ask = || std::future::ready(Err::<(), _>(unavailable(why)));
            assert!(retry_until_led(began + Duration::from_secs(5), ask).await.is_err());
            assert_eq!(Instant::now() > began, waits, "{why}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_shard_is_not_asked_again() {
        let (requests, later) =
            ([(LED, LED), (MOVED, MOVED)], Instant::now() + Duration::from_secs(9));
        let mut rounds = Rounds::<ShardId, ()>::new(requests, Backoff::query(), later, later);
        assert!(rounds.next_round(|_| Route::Here, |()| true).await.is_some());
        rounds.abandon(|shard| shard == MOVED);
        let second = rounds.next_round(|_| Route::Here, |()| true).await;
        assert_eq!(second.map(|round| round.here), Some(vec![LED]));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_new_leader_is_asked_after_the_usual_wait() {
        assert!(second_round(Route::There(7)).await.is_none());
        assert!(second_round(Route::Nowhere).await.is_none());
        let round = second_round(Route::Here).await.expect("there is a new leader");
        assert_eq!((round.here, round.there.len()), (vec![MOVED], 0));
    }
}
