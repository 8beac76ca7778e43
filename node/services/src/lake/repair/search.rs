//! Tells files that are lost from those that are only out of reach.

use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use tallymesh_actors::ShardRouter;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::{Grain, rfc3339};
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::KeptFile;
use utoipa::ToSchema;

use super::{look, unavailable};
use crate::lake::store::{Failures, Store};
use crate::lake::unreadable_files::{damaged_own_file, other_replicas};
use crate::lake::{History, StoreListing, led};

/// Number of lost files at which a page ends.
const PAGE_FILES: usize = if cfg!(test) { 2 } else { 1_000 };
/// Number of files that are checked at once.
const CHECKS_AT_ONCE: usize = 4;

/// The lost files of the shards that a node leads.
#[derive(Debug, Default, Serialize, ToSchema)]
pub struct LostFiles {
    /// The shards whose search has ended with this page, and without a failure.
    pub shards: Vec<u16>,
    /// Up to about 1,000 files, by shard and name.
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
    /// Width of its windows. Null for raw events.
    #[schema(required)]
    pub grain: Option<Grain>,
    /// Start of its event times. Null if it is not known.
    #[schema(required, format = DateTime)]
    pub from: Option<String>,
    /// End of its event times, exclusive.
    #[schema(required, format = DateTime)]
    pub to: Option<String>,
}

/// Reads a cursor: the shard and the name of the last file that was listed.
fn parse_cursor(cursor: &str) -> Result<(ShardId, &str), Problem> {
    let place = cursor.split_once(':');
    place.and_then(|(shard, name)| Some((ShardId(shard.parse().ok()?), name))).ok_or_else(|| {
        Problem::new(ErrorCode::BadParameter, "`cursor` must come from an earlier page")
            .field("cursor")
    })
}

impl History {
    /// Searches the shards that this node leads. Files on its disk are all read. Of those in the
    /// store, only the ones that are not listed there or have failed before are.
    ///
    /// # Errors
    /// The cursor is invalid, a shard or the store does not answer, or it is the wrong store.
    pub async fn lost_files(
        &self,
        router: &ShardRouter,
        cursor: Option<&str>,
    ) -> Result<LostFiles, Problem> {
        let after = cursor.map(parse_cursor).transpose()?.unwrap_or((ShardId(0), ""));
        let (mut found, mut listing) = (LostFiles::default(), StoreListing::default());
        for shard in led(router).into_iter().filter(|shard| *shard >= after.0) {
            let all =
                |state: &ShardState| state.kept_files().cloned().partition(|of| of.is_stored());
            let (stored, mut doubtful): (Vec<_>, Vec<_>) = look(router, shard, all).await?;
            let failures = &Failures::default();
            if !stored.is_empty() {
                let listed = listing.take(self.configured_store()?, router, shard, &stored).await;
                let (listed, suspects) = (listed.map_err(unavailable)?, self.suspects.names());
                doubtful.extend(stored.into_iter().filter(|kept| {
                    let name = &kept.file.name;
                    suspects.contains(name)
                        || listed.has(name).map_err(|why| failures.note(why)) == Ok(false)
                }));
            }
            doubtful.retain(|kept| (shard, kept.file.name.as_str()) > after);
            doubtful.sort_by(|one, other| one.file.name.cmp(&other.file.name));
            let checks = Vec::from_iter(doubtful.iter().map(|kept| async move {
                let file = &kept.file;
                let is_lost = self.is_found_lost(router, shard, kept, failures).await?;
                Ok::<_, Problem>(is_lost.then(|| MissingFile {
                    file: file.name.clone(),
                    grain: (!file.is_raw()).then_some(file.grain),
                    from: Some(rfc3339(file.from_ms)),
                    to: Some(rfc3339(file.to_ms)),
                }))
            }));
            let mut checks = stream::iter(checks).buffered(CHECKS_AT_ONCE);
            while found.cursor.is_none()
                && let Some(checked) = checks.try_next().await?
            {
                let Some(missing) = checked else { continue };
                let is_full = found.data.len() + 1 >= PAGE_FILES;
                found.cursor = is_full.then(|| format!("{shard}:{}", missing.file));
                found.data.push(missing);
            }
            if found.cursor.is_none() {
                let own = damaged_own_file(router, shard).await.map_err(unavailable)?;
                let own = own.map(|file| MissingFile { file, grain: None, from: None, to: None });
                found.data.extend(own);
            }
            match failures.first() {
                Some(why) if failures.is_store_away() => return Err(unavailable(why)),
                Some(why) => found.unchecked.push(format!("shard {shard}: {why}")),
                None => found.shards.extend(found.cursor.is_none().then_some(shard.0)),
            }
            if found.cursor.is_some() {
                break;
            }
        }
        Ok(found)
    }

    fn configured_store(&self) -> Result<&Store, Problem> {
        let why = "the store is not configured on this node: set `lake.url` as on the others";
        self.store.as_ref().ok_or_else(|| unavailable(why))
    }

    /// Like [`Self::is_lost`], but a file about which the store does not say is left to `failures`.
    async fn is_found_lost(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        kept: &KeptFile,
        failures: &Failures,
    ) -> Result<bool, Problem> {
        if !kept.is_stored() {
            return self.is_lost(router, shard, kept).await;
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
    look(router, shard, move |state| {
        state.kept_files().any(|now| now.file.name == name && now.is_stored() == is_stored)
    })
    .await
}
