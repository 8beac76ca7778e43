//! Tells files that are lost from those that are only out of reach.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use tallymesh_actors::ShardRouter;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::{Grain, rfc3339};
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::KeptFile;
use tokio::time::Instant;
use utoipa::ToSchema;

use super::put_back::broken_own_files;
use super::rows::broken_row_files;
use super::{look, unavailable};
use crate::lake::store::{Failures, Store};
use crate::lake::unreadable_files::{other_replicas, own_file};
use crate::lake::{History, SHARD_TIMEOUT, StoreListing, led};

/// Number of lost files at which a page ends.
const PAGE_FILES: usize = if cfg!(test) { 2 } else { 1_000 };
/// Begins a cursor that points into a shard which the node only followed.
const FOLLOWED: char = 'f';
/// Number of files that are checked at once.
const CHECKS_AT_ONCE: usize = 4;

/// The lost files of the shards that a node leads, and those of others that it has failed to read.
#[derive(Debug, Default, Serialize, ToSchema)]
pub struct LostFiles {
    /// The shards whose search has ended with this page, and without a failure on it.
    pub shards: Vec<u16>,
    /// Up to about 1,000 files, by shard and name. It may be empty although more pages follow.
    pub data: Vec<MissingFile>,
    /// One reason for each shard of which some files could not be checked.
    pub unchecked: Vec<String>,
    /// Pass it as `cursor` for the next page. Null on the last one.
    #[schema(required)]
    pub cursor: Option<String>,
}

/// A file that is missing or damaged.
#[derive(Debug, Serialize, ToSchema)]
pub struct MissingFile {
    /// Name of the file.
    pub file: String,
    /// The shard that has the file.
    pub shard: u16,
    /// Number of its events. Null if it is not known.
    #[schema(required)]
    pub events: Option<u64>,
    /// Width of its windows. Null for raw events and journey rows.
    #[schema(required)]
    pub grain: Option<Grain>,
    /// Start of its event times. Null if it is not known.
    #[schema(required, format = DateTime)]
    pub from: Option<String>,
    /// End of its event times, exclusive.
    #[schema(required, format = DateTime)]
    pub to: Option<String>,
}

/// Reads a cursor: the shard and the name of the last file that was checked.
fn parse_cursor(cursor: &str) -> Result<(ShardId, &str), Problem> {
    let place = cursor.split_once(':');
    place.and_then(|(shard, name)| Some((ShardId(shard.parse().ok()?), name))).ok_or_else(|| {
        Problem::new(ErrorCode::BadParameter, "`cursor` must come from an earlier page")
            .field("cursor")
    })
}

/// The search for one page.
struct Search<'a> {
    history: &'a History,
    router: &'a ShardRouter,
    after: (ShardId, &'a str),
    /// When the page ends, however few files it has.
    until: Instant,
    listing: StoreListing,
    found: LostFiles,
}

impl Search<'_> {
    /// Searches a shard that this node leads. One that does not answer is left out.
    async fn led_shard(&mut self, shard: ShardId) -> Result<(), Problem> {
        let (history, router, failures) = (self.history, self.router, &Failures::default());
        let all = |state: &ShardState| state.kept_files().cloned().partition(|of| of.is_stored());
        let Ok::<(Vec<_>, Vec<_>), _>((stored, mut doubtful)) = look(router, shard, all).await
        else {
            return Ok(());
        };
        if !stored.is_empty() {
            let began = Instant::now();
            let listed =
                self.listing.take(history.configured_store()?, router, shard, &stored).await;
            // Every page lists the store, which must not take up most of a search.
            self.until += 2 * began.elapsed();
            let (listed, suspects) = (listed.map_err(unavailable)?, history.suspects.names());
            doubtful.extend(stored.into_iter().filter(|kept| {
                let name = &kept.file.name;
                suspects.contains(name)
                    || listed.has(name).map_err(|why| failures.note(why)) == Ok(false)
            }));
        }
        self.check(shard, doubtful, failures).await?;
        if self.found.cursor.is_none() {
            let own = broken_own_files(router, shard, 1).await;
            let own = own.map_err(|problem| failures.note(problem.detail)).unwrap_or_default();
            self.found.data.extend(own.iter().map(|broken| MissingFile {
                file: own_file(shard, &broken.file().name),
                shard: shard.0,
                events: None,
                grain: None,
                from: None,
                to: None,
            }));
            let rows = broken_row_files(router, shard).await;
            let rows = rows.map_err(|problem| failures.note(problem.detail)).unwrap_or_default();
            self.found.data.extend(rows.iter().map(|broken| MissingFile {
                file: own_file(shard, &broken.file().name),
                shard: shard.0,
                events: broken.damaged_rows(),
                grain: None,
                from: Some(rfc3339(broken.damaged_times().0)),
                to: Some(rfc3339(broken.damaged_times().1.saturating_add(1))),
            }));
        }
        match failures.first() {
            Some(why) if failures.is_store_away() => return Err(unavailable(why)),
            Some(why) => self.found.unchecked.push(format!("shard {shard}: {why}")),
            None => self.found.shards.extend(self.found.cursor.is_none().then_some(shard.0)),
        }
        Ok(())
    }

    /// Checks the files of another shard that this node has failed to read from the store. Its
    /// leader may never have tried, and a listing does not show damage.
    async fn followed_shard(&mut self, shard: ShardId) {
        let suspects = self.history.suspects.names();
        let is_suspect =
            |kept: &&Arc<KeptFile>| kept.is_stored() && suspects.contains(&kept.file.name);
        let doubtful = self
            .router
            .local()
            .glance(shard, |state| Vec::from_iter(state.kept_files().filter(is_suspect).cloned()));
        // It is up to the leader to report that the store or the shard fails.
        let _ = self.check(shard, doubtful.unwrap_or_default(), &Failures::default()).await;
        if let Some(cursor) = &mut self.found.cursor {
            cursor.insert(0, FOLLOWED);
        } else {
            // The leader gives up its journey rows only if this replica says that it lacks some, too.
            let _ = broken_row_files(self.router, shard).await;
        }
    }

    /// Adds the lost ones of these files, until the page ends.
    async fn check(
        &mut self,
        shard: ShardId,
        mut doubtful: Vec<Arc<KeptFile>>,
        failures: &Failures,
    ) -> Result<(), Problem> {
        let (history, router) = (self.history, self.router);
        doubtful.retain(|kept| (shard, kept.file.name.as_str()) > self.after);
        doubtful.sort_by(|one, other| one.file.name.cmp(&other.file.name));
        let checks = Vec::from_iter(doubtful.iter().map(|kept| async move {
            let is_lost = history.is_found_lost(router, shard, kept, failures).await?;
            Ok::<_, Problem>((&kept.file, is_lost))
        }));
        let mut checks = stream::iter(checks).buffered(CHECKS_AT_ONCE);
        while let Some((file, is_lost)) = checks.try_next().await? {
            self.found.data.extend(is_lost.then(|| MissingFile {
                file: file.name.clone(),
                shard: shard.0,
                events: Some(file.events),
                grain: (!file.is_raw()).then_some(file.grain),
                from: Some(rfc3339(file.from_ms)),
                to: Some(rfc3339(file.to_ms)),
            }));
            // Another page would begin the time that failing requests may take anew.
            let is_late = Instant::now() >= self.until && !failures.has_failed_request();
            if is_late || self.found.data.len() >= PAGE_FILES {
                self.found.cursor = Some(format!("{shard}:{}", file.name));
                break;
            }
        }
        Ok(())
    }
}

impl History {
    /// Searches the shards that this node leads, for about `page_time`. Files on its disk are all
    /// read. Of those in the store, only the ones that are not listed there or have failed before are.
    ///
    /// # Errors
    /// The cursor is invalid, the store does not answer, or it is the wrong store.
    pub async fn lost_files(
        &self,
        router: &ShardRouter,
        cursor: Option<&str>,
        page_time: Duration,
    ) -> Result<LostFiles, Problem> {
        let (until, led) = (Instant::now() + page_time, led(router));
        let followed = cursor.and_then(|cursor| cursor.strip_prefix(FOLLOWED));
        let after = match followed.or(cursor).map(parse_cursor).transpose()? {
            None => (ShardId(0), ""),
            // Now that the node leads the shard, it has to check more of the earlier files.
            Some((shard, _)) if followed.is_some() && led.contains(&shard) => (shard, ""),
            Some(after) => after,
        };
        let (listing, found) = (StoreListing::default(), LostFiles::default());
        let mut search = Search { history: self, router, after, until, listing, found };
        for shard in (after.0.0..router.shards()).map(ShardId) {
            if shard > after.0 && Instant::now() >= search.until {
                search.found.cursor = Some(format!("{shard}:"));
            } else if led.contains(&shard) {
                search.led_shard(shard).await?;
            } else {
                search.followed_shard(shard).await;
            }
            if search.found.cursor.is_some() {
                break;
            }
        }
        Ok(search.found)
    }

    fn configured_store(&self) -> Result<&Store, Problem> {
        let why = "the store is not configured on this node: set `lake.url` as on the others";
        self.store.as_ref().ok_or_else(|| unavailable(why))
    }

    /// Like [`Self::is_lost`], but a file that cannot be checked is left to `failures`.
    async fn is_found_lost(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        kept: &KeptFile,
        failures: &Failures,
    ) -> Result<bool, Problem> {
        if !kept.is_stored() {
            let is_lost = self.is_lost(router, shard, kept).await;
            return Ok(is_lost.map_err(|problem| failures.note(problem.detail)) == Ok(true));
        }
        let store = self.configured_store()?;
        match failures.attempt(store, store.check(&kept.file)).await {
            Some(checked) => self.is_lost_in_store(router, shard, kept, checked).await,
            None => Ok(false),
        }
    }

    /// Whether a file is missing or damaged in the store, or else in all replicas.
    ///
    /// # Errors
    /// That cannot be told now.
    pub(in crate::lake) async fn is_lost(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        kept: &KeptFile,
    ) -> Result<bool, Problem> {
        if kept.is_stored() {
            let checked = self.configured_store()?.check(&kept.file).await.map_err(unavailable)?;
            return self.is_lost_in_store(router, shard, kept, checked).await;
        }
        let Err(why) = self.whole_content(router, kept).await else {
            self.suspects.remove(&kept.file.name);
            return Ok(false);
        };
        let connected = router.cluster().map(|cluster| cluster.connected()).unwrap_or_default();
        if !other_replicas(router, shard).is_subset(&connected) {
            return Err(unavailable(format!("{why}, and a node that may have it is away")));
        }
        if kept.is_excused() && is_current(router, shard, kept).await? {
            return Err(unavailable(why));
        }
        is_current(router, shard, kept).await
    }

    /// Whether a file is lost, given what [`Store::check`] has found.
    async fn is_lost_in_store(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        kept: &KeptFile,
        checked: Result<(), String>,
    ) -> Result<bool, Problem> {
        let Err(why) = checked else {
            self.suspects.remove(&kept.file.name);
            return Ok(false);
        };
        // A directory that is not mounted lacks all files.
        if !self.sees_store(router).await.map_err(unavailable)? {
            return Err(unavailable(self.presence.failure().unwrap_or(why)));
        }
        is_current(router, shard, kept).await
    }
}

/// Whether a file was neither replaced nor uploaded meanwhile.
async fn is_current(
    router: &ShardRouter,
    shard: ShardId,
    kept: &KeptFile,
) -> Result<bool, Problem> {
    let (name, is_stored) = (kept.file.name.clone(), kept.is_stored());
    let is_current = move |state: &ShardState| {
        state.kept_files().any(|now| now.file.name == name && now.is_stored() == is_stored)
    };
    router.look_here(shard, Instant::now() + SHARD_TIMEOUT, is_current).await
}
