//! Lists of history files: immutable files of a snapshot, each with the entries of some hundred
//! consecutive history files. The manifest only names the lists, so it stays small, and a snapshot
//! writes only those in which something has changed.
//!
//! Layout: magic `TMHL`, version `u8`, JSON. It relies on the length and CRC in the manifest.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Entries, HistoryManifest, HistoryRef};
use crate::StorageError;
use crate::files::{FileRef, ImmutableFiles};
use crate::windows::history::{Content, History, KeptFile, SavedList};

const MAGIC: &[u8] = b"TMHL";
const VERSION: u8 = 1;
/// Up to this many files are listed in the manifest itself, with about 390 bytes each.
const IN_MANIFEST_FILES_MAX: usize = if cfg!(test) { 8 } else { 1_024 };
/// Average and maximum number of files in a list.
const LIST_FILES: u32 = if cfg!(test) { 8 } else { 256 };
const LIST_FILES_MAX: usize = 8 * LIST_FILES as usize;

/// A list in the manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListRef {
    pub file: FileRef,
    /// Number of history files in it.
    pub entries: usize,
}

/// Returns the content of a list, checked against its length and CRC.
pub type ReadList<'a> = &'a dyn Fn(&FileRef) -> Result<Bytes, StorageError>;

impl ListRef {
    fn read(&self, read: ReadList<'_>) -> Result<Entries, StorageError> {
        let (name, bytes) = (&self.file.name, read(&self.file)?);
        let damaged = |detail: &str| StorageError::damaged(name, 0, detail);
        let (&version, json) = bytes
            .strip_prefix(MAGIC)
            .and_then(<[u8]>::split_first)
            .ok_or_else(|| damaged("not a list of history files"))?;
        if version != VERSION {
            let (found, known) = (version.into(), VERSION.into());
            return Err(StorageError::Version { path: name.into(), found, known });
        }
        let entries: Entries = serde_json::from_slice(json).map_err(|e| damaged(&e.to_string()))?;
        if entries.files.len() != self.entries {
            return Err(damaged("it lists another number of files than the manifest says"));
        }
        Ok(entries)
    }
}

fn write_list(entries: &Entries, files: &mut dyn ImmutableFiles) -> Result<FileRef, StorageError> {
    let mut bytes = [MAGIC, &[VERSION]].concat();
    serde_json::to_writer(&mut bytes, entries)
        .map_err(|e| StorageError::Invalid(format!("writing a list of history files: {e}")))?;
    files.write("list", &bytes)
}

/// Divides files into lists. A file's name decides whether it ends one, so that adding or removing
/// a file does not move the borders of the other lists.
fn divide(files: &[Arc<KeptFile>]) -> impl Iterator<Item = &[Arc<KeptFile>]> {
    files
        .split_inclusive(|kept| {
            crc32fast::hash(kept.file.name.as_bytes()).is_multiple_of(LIST_FILES)
        })
        .flat_map(|run| run.chunks(LIST_FILES_MAX))
}

impl History {
    /// Writes the lists that the last snapshot does not have. Returns all lists, both for the
    /// manifest and for the next snapshot; none if they are not allowed or not needed.
    pub(in crate::windows::save) fn write_lists(
        &self,
        is_allowed: bool,
        left: &BTreeMap<String, Content>,
        files: &mut dyn ImmutableFiles,
    ) -> Result<(Vec<ListRef>, Vec<Arc<SavedList>>), StorageError> {
        if !is_allowed || self.files.len() + self.raw.len() <= IN_MANIFEST_FILES_MAX {
            return Ok(Default::default());
        }
        let known: BTreeMap<_, _> =
            self.saved_lists.iter().map(|list| (list.first(), list)).collect();
        let (mut refs, mut lists) = (Vec::new(), Vec::new());
        for kept in divide(&self.files).chain(divide(&self.raw)) {
            // A file that was only in memory has just got a place, which no earlier list can name.
            let is_placed = |kept: &Arc<KeptFile>| !matches!(kept.content, Content::New(_));
            let same = known
                .get(&kept.first().map(Arc::as_ptr))
                .filter(|list| list.is_of(kept) && kept.iter().all(is_placed));
            let list = match same {
                Some(&list) => list.clone(),
                None => {
                    let file = write_list(&Entries::of(kept.iter(), left), files)?;
                    Arc::new(SavedList::new(file, kept))
                }
            };
            refs.push(ListRef { file: list.file.clone(), entries: kept.len() });
            lists.push(list);
        }
        Ok((refs, lists))
    }
}

impl HistoryManifest {
    /// Reads the lists into [`Self::files`]. Such a manifest must not be encoded again.
    ///
    /// # Errors
    /// Errors of `read`, damage, or a version that this build does not know.
    pub fn read_lists(&mut self, read: ReadList<'_>) -> Result<(), StorageError> {
        for list in &self.lists {
            let Entries { mut files, superseded } = list.read(read)?;
            let before = self.superseded.len() as u32;
            for place in files.iter_mut().flat_map(|kept| &mut kept.superseded) {
                *place = place.saturating_add(before);
            }
            self.files.extend(files);
            self.superseded.extend(superseded);
        }
        Ok(())
    }

    /// Changes the entry of each history file. The lists are written anew to `files`.
    ///
    /// # Errors
    /// As [`Self::read_lists`], and I/O errors.
    pub fn change_entries(
        &mut self,
        read: ReadList<'_>,
        files: &mut dyn ImmutableFiles,
        change: impl Fn(&mut HistoryRef),
    ) -> Result<(), StorageError> {
        self.files.iter_mut().for_each(&change);
        for list in &mut self.lists {
            let mut entries = list.read(read)?;
            entries.files.iter_mut().for_each(&change);
            list.file = write_list(&entries, files)?;
        }
        Ok(())
    }

    /// Finds the entries of each list among `all`, which were made of [`Self::files`].
    pub(super) fn saved_lists(
        &self,
        mut all: &[Arc<KeptFile>],
    ) -> Result<Vec<Arc<SavedList>>, StorageError> {
        let saved = |ListRef { file, entries }: &ListRef| {
            let listed = all.split_off(..*entries).ok_or_else(|| {
                StorageError::Invalid(format!("the list {} has not been read", file.name))
            })?;
            Ok(Arc::new(SavedList::new(file.clone(), listed)))
        };
        self.lists.iter().map(saved).collect()
    }
}
