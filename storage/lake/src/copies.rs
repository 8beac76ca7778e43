//! Copies the data of a shard that is in no history file yet into Parquet files, so that the tables
//! that other programs read are complete. Decides which data has to be copied, and which copies are
//! still valid.
//!
//! Most of that data is in immutable pieces: a block of windows, or a fixed range of raw events.
//! One copy holds several pieces, and is valid as long as the shard has all of them. When one is
//! gone, the others are copied again, together with the copies that are no larger. This keeps the
//! number of files small, and each byte is written only a few times. The newest data is in no piece
//! yet, and has a copy of its own.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use parquet::errors::ParquetError;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_storage::shard::held::{Copying, HeldShard};
use tallymesh_storage::windows::Piece;

use crate::Packing;
use crate::events;
use crate::events::columns::Typing;
use crate::windows::write::{self, Written};

/// Maximum size of the data that is copied together, in bytes. Sorting it takes up to five times as
/// much memory.
const TOGETHER_BYTES_MAX: u64 = 8 << 20;

/// The pieces of a shard's data, by id, that should be written into one copy.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Due {
    pub pieces: BTreeSet<u64>,
    bytes: u64,
}

struct Copy {
    of: Due,
    files: Vec<HistoryFile>,
}

/// The copies for one shard and table.
#[derive(Default)]
pub struct Copies {
    copies: Vec<Copy>,
    /// The copy of the data that belongs to no piece, with a fingerprint of that data.
    rest: Option<(u64, Vec<HistoryFile>)>,
}

impl Copies {
    /// Returns the copies that need to be written, given the pieces of data that the shard has now.
    pub fn due(&mut self, pieces: &[Piece]) -> Vec<Due> {
        let here: BTreeSet<u64> = pieces.iter().map(|piece| piece.id).collect();
        self.copies.retain(|copy| copy.of.pieces.is_subset(&here));
        let copied: BTreeSet<u64> =
            self.copies.iter().flat_map(|copy| &copy.of.pieces).copied().collect();
        let mut due: BTreeSet<u64> = here.difference(&copied).copied().collect();
        if due.is_empty() {
            return Vec::new();
        }
        let mut bytes: u64 =
            pieces.iter().filter(|piece| due.contains(&piece.id)).map(|piece| piece.bytes).sum();
        self.copies.sort_by_key(|copy| Reverse(copy.of.bytes));
        while let Some(smallest) =
            self.copies.pop_if(|copy| copy.of.bytes <= bytes.min(TOGETHER_BYTES_MAX / 2))
        {
            bytes += smallest.of.bytes;
            due.extend(smallest.of.pieces);
        }
        let (mut all, mut next) = (Vec::new(), Due::default());
        for piece in pieces.iter().filter(|piece| due.contains(&piece.id)) {
            if next.bytes > 0 && next.bytes + piece.bytes > TOGETHER_BYTES_MAX {
                all.push(std::mem::take(&mut next));
            }
            next.bytes += piece.bytes;
            next.pieces.insert(piece.id);
        }
        all.push(next);
        all
    }

    pub fn add(&mut self, of: Due, files: Vec<HistoryFile>) {
        self.copies.push(Copy { of, files });
    }

    /// Whether the data that belongs to no piece has to be copied. `mark` is its current
    /// fingerprint.
    pub fn is_rest_due(&self, mark: u64) -> bool {
        self.rest.as_ref().is_none_or(|(copied, _)| *copied != mark)
    }

    pub fn set_rest(&mut self, mark: u64, files: Vec<HistoryFile>) {
        self.rest = Some((mark, files));
    }

    /// All valid copies.
    pub fn files(&self) -> impl Iterator<Item = &HistoryFile> {
        self.copies
            .iter()
            .flat_map(|copy| &copy.files)
            .chain(self.rest.iter().flat_map(|(_, files)| files))
    }
}

/// Writes a copy of some pieces of one tenant, or of the data that is in no piece: one file for
/// each month. `typing` is for raw events, as in [`events::write_events`].
///
/// # Errors
/// The data of the shard cannot be read, or is damaged. Writing into memory cannot fail otherwise.
pub fn write_copy(
    held: &HeldShard,
    shard: ShardId,
    tenant: &str,
    pieces: Option<&BTreeSet<u64>>,
    typing: &mut Typing,
    packing: Packing,
) -> Result<Vec<Written>, ParquetError> {
    let is_wanted = |of: &str| of == tenant;
    let written = match held.copy(pieces) {
        Copying::Windows(leaving) => {
            let written = write::write_some(&leaving, shard, packing, is_wanted);
            write::verify_sources(&leaving).and(written)
        }
        Copying::Events(raw, pieces) => {
            let about = events::About { shard, applied_index: held.applied_index, packing };
            events::write_some(about, typing, is_wanted, |each| raw.read(pieces, each))
        }
    };
    let renamed = |Written { bytes, file }: Written| Written {
        bytes,
        file: HistoryFile { name: name_of_copy(&file.name), ..file },
    };
    Ok(written?.into_iter().map(renamed).collect())
}

/// Copies are in a folder of their own, so that they are never mistaken for history files.
const FOLDER: &str = "/recent/";

/// Whether a file of a table is a copy, and not a history file.
pub fn is_copy(name: &str) -> bool {
    name.contains(FOLDER)
}

/// The shard whose data a copy has. `None` if the file is not a copy.
pub fn shard_of_copy(name: &str) -> Option<ShardId> {
    let file = name.rsplit_once('/').filter(|_| is_copy(name))?.1;
    file.strip_prefix("recent-")?.split_once('-')?.0.parse().ok().map(ShardId)
}

fn name_of_copy(name: &str) -> String {
    let (folder, file) = name.rsplit_once('/').unwrap_or_default();
    let (table, month) = folder.rsplit_once("/data/").unwrap_or((folder, ""));
    format!("{table}{FOLDER}{month}/recent-{file}")
}
