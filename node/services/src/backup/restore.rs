//! Restores a backup into a data directory, as a new cluster that does not interfere with the old
//! one. The new cluster stores its history in a different place. It has a new id, so it cannot
//! export to the ClickHouse database of the old cluster, and needs one of its own. By default, its
//! alerts are silenced.

mod limits;
mod retention;

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};
use tallymesh_actors::Restoring;
use tallymesh_cluster::meta::alerts::{AlertsChange, Judged, STANDING_BYTES_MAX};
use tallymesh_cluster::meta::documents::DocumentChange;
use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_lake::digest;
use tallymesh_protocol::alert::Silence;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::retention::OwnRetention;
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{DAY_MS, rfc3339};
use tallymesh_storage::files::{FileRef, ShardFiles};
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::backup::{Destination, Lists, SnapshotContents, rewrite_manifest};

use super::erasures::ErasureLog;
pub use super::erasures::keys::RestoredKeys;
pub use super::erasures::repeat::Forgotten;
use super::erasures::repeat::{Reach, repeat};
use super::make::writer::Progress;
use super::manifest::{Manifest, SavedFile, SavedShard};
use super::record;
use super::vault::Vault;
use crate::alerts::{RULES, SILENCES, standing};
use crate::config::backup::as_path;
use crate::config::units::ByteSize;
use crate::config::{Config, Lake, Retention};
use crate::documents::doubts::Doubts;
use crate::lake::store::Store;
use crate::lake::unshared_bytes;
use crate::node::machine::{Machine, node_options};
use crate::replay::order;

/// Number of shards to restore at once.
const SHARDS_AT_ONCE: usize = 4;
/// Number of concurrent downloads per file.
const PIECES_AT_ONCE: usize = 4;
/// Additional disk space that a node needs to start, in bytes.
const SPARE_BYTES: u64 = 64 << 20;
/// Maximum deduplication horizon.
const HORIZON_MS_MAX: i64 = 366 * DAY_MS;
/// The pattern that matches every rule. `SILENCE` is the name that the dashboard would give such a
/// silence.
const EVERY: &str = "*";
const SILENCE: &str = "* {}";

/// What the operator has requested for a restore.
#[derive(Clone, Debug, Default)]
pub struct Choices {
    /// Whether alerts are sent right away.
    pub with_alerts: bool,
    /// Whether people who were forgotten since the backup come back.
    pub with_forgotten_people: bool,
    /// Whether API keys that were revoked or rotated since the backup are valid again.
    pub with_revoked_keys: bool,
    /// Longer retentions, by the name of their setting. Those of the configuration never apply:
    /// they may be defaults or out of date, and a short retention may be a legal duty.
    pub retention: BTreeMap<String, String>,
}

/// What a restored cluster would not keep, as lines for operators.
#[derive(Clone, Debug)]
pub struct Forecast {
    /// What has passed its retention. The restore itself deletes it.
    pub expired: Vec<String>,
    /// Disk limits that are exceeded. The node enforces them once it is started.
    pub exceeded: Vec<String>,
    /// `None` if forgotten people come back.
    pub forgotten: Option<Forgotten>,
    pub keys: RestoredKeys,
}

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    pub cluster_id: String,
    pub events: u64,
    /// Whether there are alert rules, which are now silenced.
    pub is_silent: bool,
    /// Set if the deduplication horizon had to be extended.
    pub horizon: Option<Horizon>,
    /// `None` if forgotten people are back.
    pub forgotten: Option<Forgotten>,
    pub keys: RestoredKeys,
}

/// A deduplication horizon that was extended, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Horizon {
    pub before_ms: u64,
    pub after_ms: u64,
    /// Whether it reaches back to the backup.
    pub is_enough: bool,
}

/// The deduplication horizon that is needed to recognize events which are sent again after the
/// restore.
fn horizon(before_ms: u64, log_time_ms: i64, now_ms: i64) -> u64 {
    let age_ms = now_ms.saturating_sub(log_time_ms).max(0);
    let needed_ms = i64::try_from(before_ms).unwrap_or(i64::MAX).saturating_add(age_ms);
    // For a recent backup, the usual horizon is enough.
    if age_ms.unsigned_abs() < before_ms / 2 {
        before_ms
    } else {
        before_ms.max(needed_ms.min(HORIZON_MS_MAX).unsigned_abs())
    }
}

/// Checks the configuration and the disk space.
///
/// # Errors
/// A check fails. The message tells operators what to do.
pub fn check(config: &Config, machine: &Machine, manifest: &Manifest) -> Result<(), String> {
    let (shards, wanted) = (manifest.shards.len(), usize::from(config.cluster.shards));
    if shards != wanted {
        return Err(format!(
            "the backup has {shards} shards, but the configuration says {wanted}: their number \
             cannot change; set cluster.shards = {shards}, here and where the node starts (--set \
             cluster.shards={shards})"
        ));
    }
    let (local, stored) = bytes_to_write(config, machine, manifest)?;
    let (dir, url) = (Path::new(&config.node.data_dir), config.lake.url.as_str());
    let all = local.saturating_add(stored).saturating_add(SPARE_BYTES);
    if url.is_empty() {
        let advice =
            if manifest.stored_bytes() > 0 { ", or set lake.url for its history" } else { "" };
        return check_room(machine, dir, all).map_err(|why| why + advice);
    }
    // History that was in a store goes straight to the new one.
    match as_path(url) {
        Some(store) if disk_of(machine, store) == disk_of(machine, dir) => {
            return check_room(machine, dir, all);
        }
        Some(store) => check_room(machine, store, stored)?,
        None => {}
    }
    check_room(machine, dir, all.saturating_sub(stored))
}

/// The bytes that have yet to be written to the data directory, and to the store. An interrupted
/// restore has written some already. Fails if the directory has anything else.
fn bytes_to_write(
    config: &Config,
    machine: &Machine,
    manifest: &Manifest,
) -> Result<(u64, u64), String> {
    let stored = if config.lake.url.is_empty() { 0 } else { manifest.stored_bytes() };
    let local = manifest.bytes().saturating_sub(stored);
    let begun = Restoring::check(&node_options(config, machine), &manifest.id);
    let Some(cluster) = begun.map_err(|e| e.to_string())? else { return Ok((local, stored)) };
    let here = unshared_bytes(Path::new(&config.node.data_dir).join("shards"));
    let there = as_path(&config.lake.url).map_or(0, |store| unshared_bytes(store.join(cluster)));
    Ok((local.saturating_sub(here), stored.saturating_sub(there)))
}

/// The directory or, if it does not exist yet, its nearest parent that does.
fn existing(dir: &Path) -> &Path {
    dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."))
}

/// Tells disks apart by device and size. With quotas, folders of one device have different sizes.
fn disk_of(machine: &Machine, dir: &Path) -> (Option<u64>, Option<u64>) {
    let dir = existing(dir);
    let device = std::fs::metadata(dir).ok().map(|about| about.dev());
    (device, machine.disk.space(dir).ok().map(|space| space.total_bytes))
}

fn check_room(machine: &Machine, dir: &Path, needed_bytes: u64) -> Result<(), String> {
    match machine.disk.space(existing(dir)) {
        Ok(space) if space.free_bytes < needed_bytes => Err(format!(
            "the backup needs {needed_bytes} bytes, and {} are free at {}: choose another disk",
            space.free_bytes,
            dir.display()
        )),
        _ => Ok(()),
    }
}

/// Works out what a restored cluster would not keep. Writes nothing.
///
/// # Errors
/// The backup cannot be read, or the requested retention is refused.
pub fn forecast<'a>(
    config: &'a Config,
    machine: &'a Machine,
    vault: &'a Vault<'a>,
    manifest: &'a Manifest,
    choices: &'a Choices,
) -> BoxFuture<'a, Result<Forecast, String>> {
    Box::pin(async move {
        let mut state = metadata(vault, manifest, choices).await?;
        let (kept, now_ms) = (Retention::of_cluster(&state), machine.clock.wall_ms());
        let mut shards = Vec::new();
        for (shard, saved) in manifest.shards.iter().enumerate() {
            let snapshot = vault.get_all(&saved.manifest).await?;
            let lists = lists_of(vault, saved, &snapshot).await;
            let lists = lists.map_err(|why| format!("shard {shard}: {why}"))?;
            let contents = SnapshotContents::of(&snapshot, &lists);
            shards.push(contents.map_err(|e| format!("shard {shard}: {e}"))?.extent);
        }
        Ok(Forecast {
            expired: retention::expired(&kept, &shards, now_ms),
            exceeded: limits::exceeded(config, machine, manifest, &shards)?,
            forgotten: resume_orders(&mut state, vault, manifest, choices, now_ms).await?,
            keys: end_keys(&mut state, vault, choices, now_ms).await?,
        })
    })
}

/// The cluster metadata of a backup, with the requested retention.
async fn metadata(
    vault: &Vault<'_>,
    manifest: &Manifest,
    choices: &Choices,
) -> Result<MetaState, String> {
    let json = vault.get_all(&manifest.metadata).await?;
    let mut state: MetaState = serde_json::from_slice(&json)
        .map_err(|e| format!("the cluster metadata in the backup cannot be read: {e}"))?;
    // Data went on expiring until the last shard was saved.
    let saved_ms = manifest.shards.iter().map(|shard| shard.log_time_ms);
    retention::lengthen(&mut state, &choices.retention, saved_ms.fold(manifest.made_ms, i64::max))?;
    Ok(state)
}

/// Has the restored cluster finish the replays and deletions that were under way, and repeat the
/// later requests to forget people.
async fn resume_orders(
    state: &mut MetaState,
    vault: &Vault<'_>,
    manifest: &Manifest,
    choices: &Choices,
    now_ms: i64,
) -> Result<Option<Forgotten>, String> {
    order::resume(state, manifest.made_ms, &manifest.ended_orders, now_ms)?;
    if choices.with_forgotten_people {
        return Ok(None);
    }
    let later = ErasureLog::of(vault).since(state, manifest.made_ms).await.map_err(|why| {
        format!(
            "cannot read who was forgotten since the backup: {why}. Try again, or restore with \
             --with-forgotten-people and repeat those requests yourself"
        )
    })?;
    Ok(Some(repeat(state, later, Reach::All, manifest.made_ms, now_ms).0))
}

/// Ends the API keys that were revoked or rotated since the backup.
async fn end_keys(
    state: &mut MetaState,
    vault: &Vault<'_>,
    choices: &Choices,
    now_ms: i64,
) -> Result<RestoredKeys, String> {
    if choices.with_revoked_keys {
        return Ok(RestoredKeys::unchanged(state));
    }
    ErasureLog::of(vault).end_keys(state, now_ms).await.map_err(|why| {
        format!(
            "cannot read which API keys were revoked since the backup: {why}. Try again, or \
             restore with --with-revoked-keys and revoke them yourself"
        )
    })
}

/// Fetches the files that are needed to read the manifest of a shard's snapshot.
async fn lists_of(vault: &Vault<'_>, saved: &SavedShard, snapshot: &[u8]) -> Result<Lists, String> {
    let mut lists = Lists::new();
    for list in SnapshotContents::lists(snapshot).map_err(|e| e.to_string())? {
        let file = saved.files.iter().find(|file| file.file == list);
        let file = file.ok_or_else(|| format!("the backup does not have {}", list.name))?;
        lists.insert(list, vault.get_all(&file.pieces).await?);
    }
    Ok(lists)
}

/// Restores a backup into the configured data directory, and opens it once to verify it.
///
/// # Errors
/// The restore fails. The message tells operators what to do. In most cases, running the restore
/// again continues where it stopped.
pub fn restore<'a>(
    config: &'a Config,
    machine: &'a Machine,
    vault: &'a Vault<'a>,
    manifest: &'a Manifest,
    choices: &'a Choices,
    progress: &'a Progress,
) -> BoxFuture<'a, Result<Restored, String>> {
    Box::pin(async move {
        check(config, machine, manifest)?;
        progress.total.store(manifest.bytes().max(1), Ordering::Relaxed);
        let mut state = metadata(vault, manifest, choices).await?;
        let now_ms = machine.clock.wall_ms();
        let extended = extend_dedup_horizon(&mut state, manifest, now_ms);
        let is_silent = !choices.with_alerts && silence(&mut state, manifest, now_ms)?;
        forget_backups(&mut state, now_ms)?;
        doubt_arrivals(&mut state, manifest, now_ms);
        let restoring = Restoring::begin(node_options(config, machine), &manifest.id)
            .map_err(|e| e.to_string())?;
        let data_dir = Path::new(&config.node.data_dir);
        // Uploads would fill the cache, for which there may be no room. This way it holds only the last
        // file, which fits into `SPARE_BYTES`.
        let lake = Lake { warm: ByteSize(0), ..config.lake.clone() };
        let store = Store::open(&lake, data_dir, machine.disk.clone(), restoring.cluster_id())?;
        let horizon = state.settings.as_ref().map_or(0, |settings| settings.dedup_horizon_ms);
        let lengthened = state.settings.as_ref().filter(|_| !choices.retention.is_empty());
        let retention = lengthened.map(|settings| (settings.clone(), state.own_retention()));
        let restorer = ShardRestorer {
            vault,
            restoring: &restoring,
            store: store.as_ref(),
            horizon,
            retention,
            progress,
        };
        let bringing: Vec<_> = (0..)
            .zip(&manifest.shards)
            .map(|(shard, saved)| restorer.shard(ShardId(shard), saved))
            .collect();
        futures::stream::iter(bringing).buffered(SHARDS_AT_ONCE).try_collect::<Vec<()>>().await?;
        // Only now, because the old cluster may have had more requests while shards were copied.
        let copied_ms = machine.clock.wall_ms();
        let forgotten = resume_orders(&mut state, vault, manifest, choices, copied_ms).await?;
        let keys = end_keys(&mut state, vault, choices, copied_ms).await?;
        let cluster_id = restoring.cluster_id().to_owned();
        let router = restoring.finish(state, now_ms).await.map_err(|e| e.to_string())?;
        let status = router.status();
        router.shutdown().await;
        if let Some((shard, why)) =
            status.iter().find_map(|shard| Some((shard.shard, shard.stopped.as_ref()?)))
        {
            return Err(format!("shard {shard} cannot be opened: {why}"));
        }
        let events = status.iter().map(|shard| shard.events).sum();
        if events != manifest.events() {
            return Err(format!(
                "there are {events} events in {}, and {} in the backup",
                data_dir.display(),
                manifest.events()
            ));
        }
        Ok(Restored { cluster_id, events, is_silent, horizon: extended, forgotten, keys })
    })
}

/// Extends the deduplication horizon by the age of the backup. Returns it if it changed.
fn extend_dedup_horizon(
    state: &mut MetaState,
    manifest: &Manifest,
    now_ms: i64,
) -> Option<Horizon> {
    let settings = state.settings.as_mut()?;
    // An empty shard has no ids, and in older builds its time stood still.
    let with_events = manifest.shards.iter().filter(|shard| shard.events > 0);
    let oldest_ms = with_events.map(|shard| shard.log_time_ms).min()?;
    let needed_ms = horizon(settings.dedup_horizon_ms, oldest_ms, now_ms);
    let before_ms = std::mem::replace(&mut settings.dedup_horizon_ms, needed_ms);
    let is_enough = now_ms.saturating_sub_unsigned(needed_ms) < oldest_ms;
    (needed_ms > before_ms).then_some(Horizon { before_ms, after_ms: needed_ms, is_enough })
}

fn write(
    state: &mut MetaState,
    tenant: Tenant,
    (kind, name): (&str, &str),
    body: Option<String>,
    at_ms: i64,
) -> Result<(), String> {
    let from = state
        .documents
        .get(tenant.as_str(), kind, name)
        .map_or(0, |document| document.newest.version);
    let (kind, name) = (kind.to_owned(), name.to_owned());
    state.apply(MetaCommand::Document(DocumentChange {
        tenant,
        kind,
        name,
        from,
        body: body.map(Into::into),
        by: None,
        at_ms,
    }))
}

/// Silences all alerts, because the old cluster may still report the same incidents. Returns
/// whether there are any rules.
fn silence(state: &mut MetaState, manifest: &Manifest, at_ms: i64) -> Result<bool, String> {
    let mut tenants: Vec<Tenant> =
        state.documents.everywhere(RULES).map(|(tenant, ..)| tenant.clone()).collect();
    tenants.dedup();
    let why = format!(
        "restored from the backup of {}: remove this silence once the old cluster no longer \
         reports the same incidents",
        rfc3339(manifest.made_ms)
    );
    let silence = Silence { rule: EVERY.to_owned(), why, ..Silence::default() };
    let body = serde_json::to_string(&silence).map_err(|e| e.to_string())?;
    for tenant in &tenants {
        write(state, tenant.clone(), (SILENCES, SILENCE), Some(body.clone()), at_ms)?;
    }
    leave_incidents(state)?;
    Ok(!tenants.is_empty())
}

/// Forgets which channels were notified of open incidents. Otherwise those channels would be told
/// that the incidents are over, although they may continue in the old cluster.
fn leave_incidents(state: &mut MetaState) -> Result<(), String> {
    let known = &*state;
    let left = known.alerts.standings().filter_map(|(tenant, rule, written)| {
        let (from, mut standing) = standing(known, tenant.as_str(), rule);
        standing.told_elsewhere();
        let (tenant, rule, rule_version) = (tenant.clone(), rule.clone(), written.rule_version);
        let body = Some(standing.written(STANDING_BYTES_MAX)?.into());
        Some(Judged { tenant, rule, from, rule_version, body, messages: BTreeMap::new() })
    });
    let left: Vec<Judged> = left.collect();
    state.apply(MetaCommand::Alerts(AlertsChange::Judged(left)))
}

/// Removes the record of backups, because it describes those of the old cluster.
fn forget_backups(state: &mut MetaState, at_ms: i64) -> Result<(), String> {
    write(state, Tenant::default(), (record::KIND, record::NAME), None, at_ms)
}

/// Records that the events since the backup are missing, or will arrive later. Full metadata
/// must not prevent a restore.
fn doubt_arrivals(state: &mut MetaState, manifest: &Manifest, at_ms: i64) {
    let change = |doubts: &mut Doubts| doubts.add_arrivals(manifest.made_ms..at_ms);
    if let Some(command) = Doubts::changing(state, &Tenant::default(), at_ms, change)
        && let Err(error) = state.apply(command)
    {
        tracing::warn!(error, "cannot record the time since the backup: `as_of` will miss it");
    }
}

struct ShardRestorer<'a> {
    vault: &'a Vault<'a>,
    restoring: &'a Restoring,
    store: Option<&'a Store>,
    horizon: u64,
    retention: Option<(ShardSettings, OwnRetention)>,
    progress: &'a Progress,
}

impl ShardRestorer<'_> {
    async fn shard(&self, shard: ShardId, saved: &SavedShard) -> Result<(), String> {
        let text = |e: tallymesh_storage::StorageError| format!("shard {shard}: {e}");
        let manifest = self.vault.get_all(&saved.manifest).await?;
        let by_file: BTreeMap<&FileRef, &SavedFile> =
            saved.files.iter().map(|saved| (&saved.file, saved)).collect();
        let find = |file: &FileRef| {
            let saved = by_file.get(file).copied();
            saved.ok_or_else(|| format!("shard {shard}: the backup does not have {}", file.name))
        };
        let lists = lists_of(self.vault, saved, &manifest).await;
        let lists = lists.map_err(|why| format!("shard {shard}: {why}"))?;
        self.progress.done.fetch_add(lists.keys().map(|list| list.bytes).sum(), Ordering::Relaxed);
        let contents = SnapshotContents::of(&manifest, &lists).map_err(text)?;
        let stored: BTreeMap<_, _> =
            contents.stored.iter().map(|stored| (&stored.name, stored)).collect();
        let files = self.restoring.files(shard).map_err(text)?;
        let mut beside = BTreeMap::new();
        for file in &saved.files {
            let Some(name) = &file.stored else { continue };
            match self.store.zip(stored.get(name).copied()) {
                Some((store, stored)) => {
                    let content = self.vault.get_all(&file.pieces).await?;
                    if digest(&content) != stored.sha256 {
                        return Err(format!("shard {shard}: {name} is damaged in the backup"));
                    }
                    store.put(stored, content, None).await?;
                    self.progress.done.fetch_add(file.file.bytes, Ordering::Relaxed);
                }
                None => drop(beside.insert(name.clone(), file.file.clone())),
            }
        }
        let log_meta = self.restoring.log_meta(contents.applied_index).map_err(text)?;
        let to = Destination {
            files: &files,
            log_meta: &log_meta,
            beside: &beside,
            dedup_horizon_ms: self.horizon,
            retention: self.retention.as_ref().map(|(settings, own)| (settings, own)),
        };
        let manifest = rewrite_manifest(&manifest, &lists, &to).map_err(text)?;
        let needed = ShardState::files_of(&files, &manifest).map_err(text)?;
        let missing = files.expect(needed).map_err(text)?;
        for file in missing {
            let saved = find(&file)?;
            self.file(&files, file, saved).await.map_err(|why| format!("shard {shard}: {why}"))?;
        }
        let options = self.restoring.shard_options();
        let installed = tokio::task::spawn_blocking(move || {
            ShardState::install(&files, &manifest, options)
                .map(|(state, _)| state.counters().events)
        });
        let events = installed.await.map_err(|e| e.to_string())?.map_err(text)?;
        if events == saved.events {
            Ok(())
        } else {
            Err(format!("shard {shard} has {events} events, and the backup says {}", saved.events))
        }
    }

    async fn file(
        &self,
        files: &ShardFiles,
        file: FileRef,
        saved: &SavedFile,
    ) -> Result<(), String> {
        let mut arriving = files.arrive(file).map_err(|e| e.to_string())?;
        let getting: Vec<_> = saved.pieces.iter().map(|piece| self.vault.get(piece)).collect();
        let mut pieces = futures::stream::iter(getting).buffered(PIECES_AT_ONCE);
        while let Some(bytes) = pieces.try_next().await? {
            arriving
                .append(&bytes)
                .map_err(|e| format!("{} cannot be written: {e}", saved.file.name))?;
            self.progress.done.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        }
        arriving.finish().map_err(|e| e.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dedup_horizon_is_extended_by_the_age_of_the_backup() {
        let day_ms = DAY_MS as u64;
        assert_eq!(horizon(day_ms, 0, DAY_MS / 4), day_ms, "an ordinary backup");
        assert_eq!(horizon(day_ms, 0, 3 * DAY_MS), 4 * day_ms);
        assert_eq!(horizon(day_ms, 0, 4_000 * DAY_MS), 366 * day_ms);
        assert_eq!(horizon(day_ms, 5, 0), day_ms, "a clock that is behind");
    }
}
