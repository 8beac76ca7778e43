//! What a task can do in its turn: choose files, open them, and replace them.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;

use tallymesh_actors::ShardRouter;
use tallymesh_lake::open::{OpenCache, OpenFile};
use tallymesh_lake::windows::write::Written;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{HistoryEntry, Move};
use tallymesh_replica::local::Unread;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::KeptFile;

use super::downloads::Contents;
use crate::lake::retries::Postponed;
use crate::lake::{History, apply, look};

/// Whether a task found work and did it.
pub type Outcome = Result<bool, Stopped>;

pub enum Stopped {
    /// The work needs these files, of which some have to be downloaded first.
    Needs(Vec<Arc<KeptFile>>),
    Failed(Arc<KeptFile>, Unread),
}

pub struct Turn<'a> {
    pub history: &'a History,
    pub router: &'a ShardRouter,
    pub shard: ShardId,
    pub now_ms: i64,
    /// Whether the task may ask for a download. It may not while the shard has one, nor right after
    /// its own: with new files arriving all the time, a merge would ask for ever.
    pub may_download: bool,
    pub downloaded: Arc<Contents>,
    /// The files that this task passes over.
    pub postponed: &'a Postponed,
}

impl Turn<'_> {
    /// Returns a test of whether a file is at hand or may be downloaded.
    pub fn in_reach(&self) -> impl Fn(&KeptFile) -> bool + Send + 'static {
        let (may_download, downloaded) = (self.may_download, self.downloaded.clone());
        move |kept| may_download || !kept.is_stored() || downloaded.contains_key(&kept.file.name)
    }

    /// Chooses work that can wait. `choose` is told by name which files it can have.
    pub async fn choose<T: Send + 'static>(
        &self,
        choose: impl FnOnce(&ShardState, &dyn Fn(&str) -> bool) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let (postponed, in_reach) = (self.postponed.names(self.now_ms), self.in_reach());
        let chosen = look(self.router, self.shard, move |state| {
            // Most turns ask about no file at all.
            let unavailable = std::cell::LazyCell::new(|| -> BTreeSet<&str> {
                let files = state.kept_files().filter(|kept| !kept.is_whole() || !in_reach(kept));
                files.map(|kept| kept.file.name.as_str()).collect()
            });
            choose(state, &|name| !postponed.contains(name) && !unavailable.contains(name))
        });
        chosen.await?
    }

    /// Chooses a file of a kind that has deleted or replaced rows, and passes it to `then`.
    pub async fn choose_urgent<T: Send + 'static>(
        &self,
        is_of_kind: fn(&KeptFile) -> bool,
        then: impl FnOnce(&ShardState, Arc<KeptFile>) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let (shard, now_ms, in_reach) = (self.shard, self.now_ms, self.in_reach());
        let urgent = self.history.maintenance.urgent.clone();
        let can_have = move |kept: &KeptFile| is_of_kind(kept) && in_reach(kept);
        let chosen =
            move |state: &ShardState| then(state, urgent.next(shard, state, can_have, now_ms)?);
        look(self.router, shard, chosen).await?
    }

    /// Opens a file without waiting for the store. It is verified even if it was open already.
    pub async fn open<F: OpenFile + Send + Sync + 'static>(
        &self,
        cache: &Arc<OpenCache<F>>,
        kept: &Arc<KeptFile>,
    ) -> Result<Arc<F>, Stopped> {
        if cache.get(&kept.file.name).is_some() {
            let cache = cache.clone();
            let verified =
                work_on(kept, move |kept| Ok::<_, Infallible>(cache.get_verified(&kept.file)));
            if let Some(open) = verified.await? {
                return Ok(open);
            }
        }
        let open = self.history.opener(cache, kept);
        if !kept.is_stored() {
            let opened = self.history.open_whole(self.router, kept, open).await;
            return opened.map_err(|why| Stopped::Failed(kept.clone(), why));
        }
        let content = self.downloaded.get(&kept.file.name).cloned();
        let content = content.ok_or_else(|| Stopped::Needs(vec![kept.clone()]))?;
        work_on(kept, move |kept| open(&kept.file, content)).await
    }

    /// Like [`Self::open`], for files that are needed together.
    pub async fn open_all<F: OpenFile + Send + Sync + 'static>(
        &self,
        cache: &Arc<OpenCache<F>>,
        files: &[Arc<KeptFile>],
    ) -> Result<Vec<Arc<F>>, Stopped> {
        let mut all = Vec::with_capacity(files.len());
        for kept in files {
            match self.open(cache, kept).await {
                Err(Stopped::Needs(_)) => return Err(Stopped::Needs(files.to_vec())),
                open => all.push(open?),
            }
        }
        Ok(all)
    }

    /// Proposes the history entry with this number. Returns whether it was applied.
    pub async fn apply(&self, number: u64, what: Move, contents: &[Vec<u8>]) -> bool {
        apply(self.router, self.shard, &HistoryEntry { number, what }, contents).await
    }

    /// Replaces a file by what is left of it, if anything. Returns whether that was applied.
    pub async fn replace(&self, number: u64, kept: &KeptFile, left: Option<Written>) -> bool {
        let (contents, file) = left.map(|Written { bytes, file }| (bytes, file)).unzip();
        let what = Move::Rewrite { name: kept.file.name.clone(), file };
        self.apply(number, what, contents.as_slice()).await
    }
}

/// Decodes or encodes off the async threads. An error or a panic counts against this file.
pub async fn work_on<T: Send + 'static, E: Display>(
    kept: &Arc<KeptFile>,
    work: impl FnOnce(&KeptFile) -> Result<T, E> + Send + 'static,
) -> Result<T, Stopped> {
    let own = kept.clone();
    let done = tokio::task::spawn_blocking(move || work(&own).map_err(|error| error.to_string()));
    let done = done.await.unwrap_or_else(|panic| Err(panic.to_string()));
    done.map_err(|why| Stopped::Failed(kept.clone(), format!("{}: {why}", kept.file.name).into()))
}
