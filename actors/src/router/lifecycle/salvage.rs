//! Lets a single node continue with what is left after its files were damaged. The node is stopped
//! meanwhile.
//!
//! A new log is written beside the old one, and then takes its place. If anything is lost, the new
//! log ends with the entries of a recovery, so the node cannot start from it without knowing of the
//! loss. Nothing is deleted, and an interrupted run can be repeated.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use tallymesh_cluster::meta::audit::{Author, with_audit_entry};
use tallymesh_cluster::meta::group::META;
use tallymesh_cluster::meta::group::machine::{MetaMachine, encode};
use tallymesh_cluster::meta::losses::Loss;
use tallymesh_cluster::meta::{MetaCommand, MetaState, MissedChanges};
use tallymesh_cluster::{NodeOptions, StartError};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::rfc3339;
use tallymesh_replica::LocalOptions;
use tallymesh_replica::local::{SalvagedLog, SalvagedShard, log_dir};
use tallymesh_replica::raft::recovery::make_only_voter;
use tallymesh_replica::raft::{Blocking, Peer};
use tallymesh_storage::StorageError;
use tallymesh_storage::dir_lock::DirLock;
use tallymesh_storage::disk::unless_missing;
use tallymesh_storage::wal::{LogRemains, Wal, WalOptions, WalThread};

use super::start::cluster_file::ClusterFile;
use super::start::{NEW_LOG, UNFINISHED_LOG};

/// What can be saved of a data directory, which stays locked until this is dropped.
pub struct Salvage {
    /// All shards, by number.
    pub shards: Vec<SalvagedShard>,
    /// The metadata that is left.
    pub state: Arc<MetaState>,
    /// Whether an earlier run has moved the old log aside, but not the new one into its place.
    pub is_interrupted: bool,
    options: LocalOptions,
    remains: LogRemains,
    metadata: SalvagedLog,
    member: (u64, Peer),
    _lock: DirLock,
}

impl Salvage {
    /// Reads a data directory. `progress` gets the number of shards that were read, and of all.
    ///
    /// # Errors
    /// The directory is in use, cannot be read, has lost its metadata, or is not a single node's.
    pub fn plan(
        options: &NodeOptions,
        mut progress: impl FnMut(u16, u16),
    ) -> Result<Self, StartError> {
        let (disk, dir) = (&options.disk, &options.data_dir);
        let refused = |why: &str| StartError::Invalid(format!("{} {why}", dir.display()));
        let Some(ClusterFile { shards, .. }) = ClusterFile::read(&**disk, dir)? else {
            return Err(refused("has no cluster.json: is it a data directory?"));
        };
        let _lock = crate::router::lock(options)?;
        let options = LocalOptions { shards, ..options.local(Blocking::Threads, 0) };
        let is_interrupted = disk.exists(&dir.join(NEW_LOG)) && !disk.exists(&log_dir(dir));
        let log = if is_interrupted { dir.join(NEW_LOG) } else { log_dir(dir) };
        let remains = LogRemains::read(&**disk, &log)?;
        let (state, metadata) = MetaMachine::salvage(disk.clone(), dir, &remains, META)?;
        let member = match Vec::from_iter(state.present())[..] {
            [(number, member)] => (number, Peer { address: member.address.clone() }),
            [] => return Err(refused("has lost metadata.json: put it back, or restore a backup")),
            _ => {
                return Err(refused(
                    "belongs to a fleet, whose other nodes may have all that it has lost: see \
                     ops/damaged-files.md",
                ));
            }
        };
        let find = |shard| {
            progress(shard, shards);
            SalvagedShard::find(&options, &remains, ShardId(shard))
        };
        let shards = (0..shards).map(find).collect::<Result<_, _>>()?;
        Ok(Self { shards, options, remains, metadata, state, member, is_interrupted, _lock })
    }

    /// What is wrong with the files, for operators.
    pub fn damage(&self) -> impl Iterator<Item = &String> {
        self.remains.damage.iter().chain(self.shards.iter().flat_map(|shard| &shard.damage))
    }

    /// Whether anything is damaged or lost.
    pub fn is_needed(&self) -> bool {
        self.is_interrupted
            || !self.remains.is_intact()
            || self.damage().next().is_some()
            || !self.is_lossless()
    }

    /// Whether all changes of keys, metrics, settings and the like are known to be there.
    pub fn has_all_metadata(&self) -> bool {
        self.metadata.is_whole
    }

    /// Whether nothing at all is lost, so that no new epoch begins.
    pub fn is_lossless(&self) -> bool {
        self.has_all_metadata() && self.lacking().is_empty()
    }

    /// The shards that may lack events, as in [`Loss::shards`].
    pub fn lacking(&self) -> BTreeMap<u16, Option<i64>> {
        let lateness_ms = self.state.settings.as_ref().map_or(0, |settings| settings.lateness_ms);
        let since = |of: &SalvagedShard| Some(of.as_of_ms?.saturating_sub_unsigned(lateness_ms));
        let cut = (0..).zip(&self.shards).filter(|(_, shard)| !shard.log.is_whole);
        cut.map(|(number, shard)| (number, since(shard))).collect()
    }

    /// What is recorded as lost, if the plan is carried out at this time.
    pub fn loss(&self, at_ms: i64) -> Loss {
        let loss = Loss::new(at_ms, self.lacking());
        let dated_from_ms = self.shards.iter().filter_map(|shard| shard.dated_from_ms).min();
        Loss { late_from_ms: dated_from_ms.filter(|ms| Some(*ms) < loss.since_ms()), ..loss }
    }

    /// Carries out the plan. If something is lost, the metadata also gets `changes`. Returns the
    /// directory that has the old log and the files that the shards no longer use.
    ///
    /// # Errors
    /// A disk error. No file is lost, and it can be run again.
    pub fn run(self, changes: MissedChanges) -> BoxFuture<'static, Result<PathBuf, StartError>> {
        Box::pin(async move {
            let LocalOptions { disk, clock, data_dir: dir, .. } = &self.options;
            let [unfinished, finished] = [UNFINISHED_LOG, NEW_LOG].map(|name| dir.join(name));
            check_movable(dir, &log_dir(dir))?;
            for (shard, _) in (0..)
                .zip(&self.shards)
                .filter(|(_, of)| of.damage.is_some() || !of.unused.is_empty())
            {
                check_movable(dir, &self.options.shard_dir(ShardId(shard)))?;
            }
            if self.is_interrupted {
                rename(&self.options, &finished, &log_dir(dir))?;
            }
            // By way of the other name, so that a half-deleted log is never taken for a finished one.
            remove_dir(&unfinished)?;
            rename(&self.options, &finished, &unfinished)?;
            remove_dir(&unfinished)?;
            if let Err(error) = self.write_log(&unfinished, changes).await {
                // Best effort: the disk may be full.
                let _ = remove_dir(&unfinished);
                return Err(error);
            }
            let aside = dir.join("damaged").join(rfc3339(clock.wall_ms()).replace(':', "-"));
            disk.create_dir_all(&aside).map_err(|e| StorageError::io("create", &aside, e))?;
            for (number, shard) in (0..).zip(&self.shards) {
                let (from, to) = (
                    self.options.shard_dir(ShardId(number)),
                    aside.join(format!("shard-{number}")),
                );
                if shard.damage.is_some() {
                    // At once, because a shard that is opened without its manifest deletes the rest.
                    rename(&self.options, &from, &to)?;
                    continue;
                }
                for name in &shard.unused {
                    disk.create_dir_all(&to).map_err(|e| StorageError::io("create", &to, e))?;
                    rename(&self.options, &from.join(name), &to.join(name))?;
                }
            }
            rename(&self.options, &unfinished, &finished)?;
            rename(&self.options, &log_dir(dir), &aside.join("log"))?;
            rename(&self.options, &finished, &log_dir(dir))?;
            Ok(aside)
        })
    }

    async fn write_log(&self, dir: &Path, changes: MissedChanges) -> Result<(), StartError> {
        let LocalOptions { disk, clock, .. } = &self.options;
        let opened = Wal::open(disk.clone(), clock.clone(), dir, WalOptions::default())?;
        let (wal, _writer) = (opened.wal, WalThread::spawn(opened.writer)?);
        wal.stop_waiting();
        let recovery = self.recovery(clock.wall_ms(), changes).map_err(StartError::Invalid)?;
        let shards = (0..).zip(&self.shards).map(|(at, of)| (ShardId(at), &of.log, Vec::new()));
        for (group, log, commands) in shards.chain([(META, &self.metadata, recovery)]) {
            let (me, peer) = self.member.clone();
            log.write(&wal, group).await?;
            // This skips terms, which only a new epoch may do.
            if !self.is_lossless() {
                make_only_voter(&wal, group, me, peer, commands, self.state.epoch).await?;
            }
        }
        Ok(())
    }

    /// The commands that begin a new epoch and record the loss, followed by `others`.
    fn recovery(&self, at_ms: i64, others: MissedChanges) -> Result<Vec<Bytes>, String> {
        let MissedChanges { ended_keys, commands: others } = others;
        let (survivor, by) = (self.member.0, Author::default());
        let recover =
            MetaCommand::Recover { survivor, lost: Vec::new(), abandoned: Vec::new(), ended_keys };
        let mut commands = vec![with_audit_entry(&self.state, recover, &by, at_ms)?];
        let loss = self.loss(at_ms);
        if !loss.shards.is_empty() {
            commands.push(loss.record(self.state.epoch + 1, &by));
        }
        commands.into_iter().chain(others).map(|command| Ok(encode(command)?.0)).collect()
    }
}

/// Checks that a part of the data directory is not on a volume of its own.
fn check_movable(dir: &Path, part: &Path) -> Result<(), StartError> {
    let (Ok(whole), Ok(its)) = (dir.metadata(), part.symlink_metadata()) else { return Ok(()) };
    if its.is_dir() && its.dev() == whole.dev() {
        return Ok(());
    }
    Err(StartError::Invalid(format!(
        "nothing was changed: {} is a link or on another volume, so it cannot be moved aside; put \
         a copy of it in its place for this run",
        part.display()
    )))
}

/// Renames a file or a directory durably, if it exists.
fn rename(options: &LocalOptions, from: &Path, to: &Path) -> Result<(), StorageError> {
    let disk = &options.disk;
    if !disk.exists(from) {
        return Ok(());
    }
    let sync =
        |()| [to, from].into_iter().filter_map(Path::parent).try_for_each(|of| disk.sync_dir(of));
    disk.rename(from, to).and_then(sync).map_err(|e| StorageError::io("move", from, e))
}

fn remove_dir(dir: &Path) -> Result<(), StorageError> {
    unless_missing(std::fs::remove_dir_all(dir)).map_err(|e| StorageError::io("remove", dir, e))?;
    Ok(())
}
