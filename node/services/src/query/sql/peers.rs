//! SQL requests between nodes. Requests for files are passed on to [`crate::lake::current`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tallymesh_cluster::services::TableRequest;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::sql::SqlStatement;
use tallymesh_protocol::tenant::Tenant;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Sql;

/// Maximum wait for another node. It answers each request at once, or replies that there is more to
/// come.
const PEER_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerRequest {
    /// The response is the result of [`Sql::kept_times`], in JSON.
    KeptTimes { tenant: String, shard: u16 },
    /// The response is the result of [`Sql::local_event_cutoffs`], in JSON.
    EventCutoffs { tenant: String, names: Vec<String> },
    /// The response is the result of [`Sql::local_first_arrival_ms`], in JSON.
    FirstArrival,
    /// Starts a fragment over the files that were made available to the sender under the numbers in
    /// `loans`. The response is the number of the fragment, in JSON.
    StartFragment { tenant: String, loans: Vec<u64>, asked: Box<SqlStatement> },
    /// The response is the same as for [`tallymesh_protocol::sql::Fetch`].
    FetchFragment { number: u64 },
    /// The response is empty.
    CancelFragment { number: u64 },
}

fn unavailable(why: impl ToString) -> Problem {
    Problem::new(ErrorCode::ShardUnavailable, why.to_string())
}

fn json(value: impl Serialize) -> Bytes {
    serde_json::to_vec(&value).unwrap_or_default().into()
}

impl Sql {
    /// Answers requests from other nodes until the future is dropped. Each peer limits its own
    /// concurrent requests.
    pub(super) async fn serve_peers(self: &Arc<Self>) {
        let (mut requests, mut running) = (self.router.services().table_requests(), JoinSet::new());
        while let Some(TableRequest { asked, mut reply }) = requests.recv().await {
            while running.try_join_next().is_some() {}
            let sql = self.clone();
            running.spawn(async move {
                tokio::select! {
                    answer = sql.answer_peer(&asked) => drop(reply.send(answer)),
                    () = reply.closed() => {}
                }
            });
        }
    }

    async fn answer_peer(self: &Arc<Self>, request: &str) -> Result<Bytes, String> {
        match serde_json::from_str(request) {
            Ok(PeerRequest::KeptTimes { tenant, shard }) => {
                let until = Instant::now() + PEER_TIME_MAX;
                let times = self.kept_times(&Tenant::new(&tenant), ShardId(shard), until).await;
                times.map(json).map_err(|problem| problem.detail)
            }
            Ok(PeerRequest::EventCutoffs { tenant, names }) => {
                Ok(json(self.local_event_cutoffs(&tenant, &names)))
            }
            Ok(PeerRequest::FirstArrival) => Ok(json(self.local_first_arrival_ms())),
            Ok(PeerRequest::StartFragment { tenant, loans, asked }) => {
                self.start_fragment(&Tenant::new(&tenant), &loans, *asked).await.map(json)
            }
            Ok(PeerRequest::FetchFragment { number }) => self.fragments.fetch(number).await,
            Ok(PeerRequest::CancelFragment { number }) => {
                self.fragments.remove(number);
                Ok(Bytes::new())
            }
            Err(_) => self.current.answer(request).await,
        }
    }

    /// # Errors
    /// The reason why the other node did not answer.
    pub(super) async fn ask_peer(
        &self,
        member: u64,
        request: &PeerRequest,
        until: Instant,
    ) -> Result<Bytes, Problem> {
        let wait = until.saturating_duration_since(Instant::now()).min(PEER_TIME_MAX);
        let request = serde_json::to_string(request).unwrap_or_default();
        self.router.ask_for_tables(member, request, wait).await.map_err(unavailable)
    }

    /// Like [`Self::ask_peer`], but parses the response as JSON.
    pub(super) async fn ask_peer_for<T: DeserializeOwned>(
        &self,
        member: u64,
        request: &PeerRequest,
        until: Instant,
    ) -> Result<T, Problem> {
        serde_json::from_slice(&self.ask_peer(member, request, until).await?).map_err(unavailable)
    }
}
