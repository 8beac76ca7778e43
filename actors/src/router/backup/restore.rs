//! Creates a data directory from a backup. The directory belongs to a new single-node cluster,
//! which continues where the backup ends. Other nodes can join it as usual.
//!
//! Until the directory is complete, it contains a marker file that keeps a node from starting. A
//! retry continues with the files that are already there.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};
use tallymesh_cluster::ONLY_NODE;
use tallymesh_cluster::bootstrap::NodeDescriptor;
use tallymesh_cluster::meta::MetaState;
use tallymesh_cluster::meta::group::machine::MetaMachine;
use tallymesh_peer::load_or_make;
use tallymesh_protocol::command::encode_tick;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::log_format::FORMAT;
use tallymesh_replica::LocalOptions;
use tallymesh_replica::raft::{Blocking, Membership, Peer, SnapshotPosition, first_log_id};
use tallymesh_storage::StorageError;
use tallymesh_storage::dir_lock::DirLock;
use tallymesh_storage::disk::{replace_file, unless_missing};
use tallymesh_storage::files::ShardFiles;
use tallymesh_storage::shard::ShardOptions;

use crate::router::lifecycle::start;
use crate::router::lifecycle::start::cluster_file::ClusterFile;
use crate::router::{NodeOptions, ShardRouter, StartError};

const NOTE: &str = "restoring.json";
const VERSION: u32 = 1;
/// Entries that a directory may contain and still count as empty: the lock file, and what file
/// systems create themselves.
const IGNORED_NAMES: [&str; 2] = ["LOCK", "lost+found"];
/// Files from the last steps of an earlier attempt. They are written again.
const LAST_FILES: [&str; 2] = ["cluster.json", "metadata.json"];

#[derive(Serialize, Deserialize)]
struct Note {
    format_version: u32,
    backup: String,
    cluster_id: String,
}

/// A restore in progress; see the module documentation.
pub struct Restoring {
    options: NodeOptions,
    note: Note,
    me: NodeDescriptor,
    lock: DirLock,
}

fn invalid(text: String) -> StartError {
    StartError::Invalid(text)
}

fn read_note(options: &NodeOptions) -> Result<Option<Note>, StorageError> {
    let path = options.data_dir.join(NOTE);
    if !options.disk.exists(&path) {
        return Ok(None);
    }
    let bytes = options.disk.read(&path).map_err(|e| StorageError::io("read", &path, e))?;
    let note: Note = serde_json::from_slice(&bytes)
        .map_err(|e| StorageError::damaged(&path, e.column() as u64, e.to_string()))?;
    if note.format_version == VERSION {
        Ok(Some(note))
    } else {
        Err(StorageError::Version { path, found: note.format_version, known: VERSION })
    }
}

/// Checks that the directory is not the result of an incomplete restore.
///
/// # Errors
/// The restore has to be completed first.
pub(in crate::router) fn check_whole(options: &NodeOptions) -> Result<(), StartError> {
    let Some(note) = read_note(options)? else { return Ok(()) };
    let dir = options.data_dir.display();
    Err(invalid(format!(
        "{dir} has a part of the backup {}: run `tallymesh restore` again, which goes on with it, \
         or empty the directory",
        note.backup
    )))
}

/// Returns the name of an entry in the directory that is not in `IGNORED_NAMES`, or `None` if there
/// is no such entry.
fn occupant(dir: &Path) -> std::io::Result<Option<String>> {
    let Some(entries) = unless_missing(std::fs::read_dir(dir))? else { return Ok(None) };
    for entry in entries {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !IGNORED_NAMES.contains(&name.as_str()) {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

fn previous_attempt(options: &NodeOptions, backup: &str) -> Result<Option<Note>, StartError> {
    let (before, dir) = (read_note(options)?, &options.data_dir);
    match &before {
        Some(other) if other.backup != backup => {
            let why = format!(
                "{} has a part of another backup, {}: empty it, or restore that one",
                dir.display(),
                other.backup
            );
            return Err(invalid(why));
        }
        Some(_) => {}
        None => {
            if let Some(name) = occupant(dir).map_err(|e| StorageError::io("look into", dir, e))? {
                return Err(invalid(format!(
                    "{} is not empty, there is {name}: a backup is restored into an empty \
                     directory; choose another one with --data-dir, or move what is there away",
                    dir.display()
                )));
            }
        }
    }
    Ok(before)
}

impl Restoring {
    /// Checks that the directory is empty, or only has files of an earlier attempt with the same
    /// backup.
    /// Returns the id of the new cluster if an earlier attempt has chosen it.
    ///
    /// # Errors
    /// Fails if the directory contains anything else, or on a disk error.
    pub fn check(options: &NodeOptions, backup: &str) -> Result<Option<String>, StartError> {
        Ok(previous_attempt(options, backup)?.map(|note| note.cluster_id))
    }

    /// Locks the directory and prepares it for the files of the backup.
    ///
    /// # Errors
    /// See [`Self::check`].
    pub fn begin(options: NodeOptions, backup: &str) -> Result<Self, StartError> {
        let (disk, dir) = (options.disk.clone(), options.data_dir.clone());
        let before = previous_attempt(&options, backup)?;
        let lock = DirLock::acquire(&dir)?;
        disk.create_dir_all(&dir).map_err(|e| StorageError::io("create", &dir, e))?;
        let note = match before {
            Some(note) => {
                for name in LAST_FILES.into_iter().filter(|name| disk.exists(&dir.join(name))) {
                    disk.remove(&dir.join(name))
                        .map_err(|e| StorageError::io("remove", dir.join(name), e))?;
                }
                unless_missing(std::fs::remove_dir_all(dir.join("log")))
                    .map_err(|e| StorageError::io("empty", dir.join("log"), e))?;
                note
            }
            None => {
                let note = Note {
                    format_version: VERSION,
                    backup: backup.to_owned(),
                    cluster_id: ClusterFile::new(options.shards).cluster_id,
                };
                let json =
                    serde_json::to_vec(&note).map_err(|e| StorageError::Invalid(e.to_string()))?;
                replace_file(&*disk, &dir.join(NOTE), &json)
                    .map_err(|e| StorageError::io("write", dir.join(NOTE), e))?;
                note
            }
        };
        let node = load_or_make(&*disk, &dir, Some(ONLY_NODE), &mut rand::make_rng::<StdRng>())?;
        let me = NodeDescriptor {
            node,
            name: options.name.clone(),
            address: String::new(),
            reads: FORMAT,
        };
        Ok(Self { options, note, me, lock })
    }

    fn local_options(&self) -> LocalOptions {
        self.options.local(Blocking::Threads, 0)
    }

    /// Id of the new cluster.
    pub fn cluster_id(&self) -> &str {
        &self.note.cluster_id
    }

    /// Returns the files of a shard, which are the destination for its data from the backup.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn files(&self, shard: ShardId) -> Result<ShardFiles, StorageError> {
        ShardFiles::open(self.options.disk.clone(), self.local_options().shard_dir(shard))
    }

    pub fn shard_options(&self) -> ShardOptions {
        self.local_options().shard_options()
    }

    /// Encodes the Raft metadata for a snapshot that ends at `applied_index`. It describes a group
    /// with this node as its only member, before the first election.
    ///
    /// # Errors
    /// Fails if the metadata cannot be serialised as JSON.
    pub fn log_meta(&self, applied_index: u64) -> Result<Bytes, StorageError> {
        self.position(applied_index).encode()
    }

    fn position(&self, index: u64) -> SnapshotPosition {
        let (number, last) = (self.me.node.member(), Some(first_log_id(index)));
        let alone = openraft::Membership::from(BTreeMap::from([(number, Peer::default())]));
        SnapshotPosition { last_log_id: last, membership: Membership::new(last, alone) }
    }

    /// Starts the node after all shards have been copied. The directory is complete once the caller
    /// has shut the node down.
    ///
    /// # Errors
    /// Fails if the restored data cannot be opened, or if the backup has no settings.
    pub async fn finish(self, state: MetaState, at_ms: i64) -> Result<ShardRouter, StartError> {
        let state =
            state.restored(&self.note.cluster_id, self.me.clone(), &self.note.backup, at_ms);
        let Some(settings) = state.settings.clone() else {
            return Err(invalid("the backup has no settings".to_owned()));
        };
        // The settings come from the backup, not from the configuration file.
        let options = NodeOptions {
            settings,
            intake: state.intake.clone(),
            // A backup may have any age, and it outlives what a wrong clock does to this copy.
            downtime_ms_max: None,
            ..self.options.clone()
        };
        MetaMachine::install(&*options.disk, &options.data_dir, self.position(1), state)?;
        let (disk, note) = (options.disk.clone(), options.data_dir.join(NOTE));
        let router = start::start(options, Blocking::Threads, Some(self.lock)).await?;
        for shard in router.local().running() {
            // Without this entry, the next start takes the age of the backup for a downtime, and
            // at worst asks for a confirmation.
            let _ = shard.parts.propose(encode_tick).await;
        }
        let removed = disk
            .remove(&note)
            .and_then(|()| disk.sync_dir(note.parent().unwrap_or(Path::new("."))));
        if let Err(error) = removed {
            router.shutdown().await;
            return Err(StorageError::io("remove", &note, error).into());
        }
        Ok(router)
    }
}
