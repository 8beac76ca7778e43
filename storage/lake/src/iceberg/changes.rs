//! Describes a shard's part of a table by how it differs from an earlier list of files, so that
//! nodes need not send each other all files every time.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{DataFile, ShardPart};

/// A [`ShardPart`] without the files that an earlier list has.
#[derive(Debug, Serialize, Deserialize)]
pub struct PartChanges {
    /// The part, with only the files that the list lacks.
    added: ShardPart,
    /// Positions in the list of the files that the part lacks, ascending.
    removed: Vec<usize>,
}

impl PartChanges {
    pub fn between(list: &[DataFile], part: &ShardPart) -> Self {
        let mut added: BTreeMap<&str, &DataFile> =
            part.files.iter().map(|file| (file.path.as_str(), file)).collect();
        let mut removed = Vec::new();
        for (position, file) in list.iter().enumerate() {
            if added.get(file.path.as_str()) == Some(&file) {
                added.remove(file.path.as_str());
            } else {
                removed.push(position);
            }
        }
        let files = added.into_values().cloned().collect();
        Self { added: ShardPart { files, ..*part }, removed }
    }

    /// Number of files that were added or removed.
    pub fn files(&self) -> usize {
        self.added.files.len() + self.removed.len()
    }

    /// Restores the part from the same list, with its files sorted by path.
    pub fn apply(self, list: &[DataFile]) -> ShardPart {
        let Self { added: mut part, removed } = self;
        let kept = list.iter().enumerate().filter(|(at, _)| removed.binary_search(at).is_err());
        part.files.extend(kept.map(|(_, file)| file.clone()));
        part.files.sort_by(|one, other| one.path.cmp(&other.path));
        part
    }
}
