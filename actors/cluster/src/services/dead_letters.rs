//! Lets other nodes read and remove this node's dead letters. Each node keeps the events that it
//! has rejected, but a client behind a load balancer has to see all of them.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::StorageError;
use tallymesh_storage::dead_letters::{DeadLetter, DeadLetters, TenantLetters};
use tokio::sync::oneshot;

use super::NodeServices;

/// Maximum number of ids in [`LetterRequest::Get`]. That many of the largest letters fit into one
/// message.
pub const LETTER_IDS_MAX: usize = 24;
/// A list ends once its events have this many bytes.
const LIST_BYTES_MAX: usize = 8 << 20;
/// How long the store of any node may take to answer.
pub(crate) const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);

/// A request about one tenant's letters on one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LetterRequest {
    /// The newest letters, or those before an id.
    List {
        before: Option<u64>,
        limit: usize,
    },
    Get {
        ids: Vec<u64>,
    },
    /// Answered by an empty page.
    Remove {
        ids: Vec<u64>,
    },
}

/// The answer to a [`LetterRequest`]. Only that to a list has more than `letters`.
#[derive(Debug, Default)]
pub struct LetterPage {
    pub letters: Vec<DeadLetter>,
    pub has_more: bool,
    pub totals: TenantLetters,
}

impl LetterPage {
    fn list(
        store: &DeadLetters,
        tenant: &Tenant,
        before: Option<u64>,
        limit: usize,
    ) -> Result<Self, StorageError> {
        // One more shows whether there is another page.
        let mut letters = store.list(tenant, before, limit.saturating_add(1))?;
        let mut bytes = 0;
        let fits = |dead: &&DeadLetter| {
            let has_room = bytes < LIST_BYTES_MAX;
            bytes += dead.letter.raw.len();
            has_room
        };
        let count = letters.iter().take(limit).take_while(fits).count();
        let has_more = count < letters.len();
        letters.truncate(count);
        Ok(Self { letters, has_more, totals: store.totals(tenant)? })
    }
}

impl NodeServices {
    /// Makes this node's store available to [`Self::dead_letters`].
    pub fn serve_dead_letters(&self, store: DeadLetters) {
        *self.letter_store.lock() = Some(store);
    }

    /// Answers a request from this node's store.
    ///
    /// # Errors
    /// The store fails, is slow, or is not open yet.
    pub async fn dead_letters(
        &self,
        tenant: Tenant,
        asked: LetterRequest,
    ) -> Result<LetterPage, String> {
        let store = self.letter_store.lock().clone().ok_or("the node is starting")?;
        let (sender, answer) = oneshot::channel();
        // The request may have timed out by then.
        let reply = move |page| drop(sender.send(page));
        tokio::task::spawn_blocking(move || match asked {
            LetterRequest::List { before, limit } => {
                reply(LetterPage::list(&store, &tenant, before, limit));
            }
            LetterRequest::Get { ids } => {
                let found = store.get(&tenant, &ids);
                reply(found.map(|letters| LetterPage { letters, ..LetterPage::default() }));
            }
            LetterRequest::Remove { ids } => {
                let done = move |count: Result<u64, _>| reply(count.map(|_| LetterPage::default()));
                store.remove(tenant, ids, Box::new(done));
            }
        });
        match tokio::time::timeout(ANSWER_TIME_MAX, answer).await {
            Ok(Ok(page)) => page.map_err(|error| error.to_string()),
            Ok(Err(_)) => Err("the dead-letter store ended without an answer".to_owned()),
            Err(_) => Err(format!("the dead-letter store did not answer in {ANSWER_TIME_MAX:?}")),
        }
    }
}
