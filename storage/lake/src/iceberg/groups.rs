//! Divides a table's files among manifests, so that a change to a few files leaves most manifests
//! as they are. Shards share them, because a bucket charges for each object that is written, and a
//! reader makes a request for each manifest that overlaps its time.

use super::DataFile;
use crate::copies::is_copy;

/// Maximum number of files in a manifest. Each takes about 200 bytes.
pub(super) const MANIFEST_FILES_MAX: usize = 1_000;
/// A table with at most this many files has one manifest, which is cheap enough to write each time.
const TOGETHER_FILES_MAX: usize = 100;

/// Returns the files of each manifest. None of the groups is empty.
pub(super) fn groups(files: Vec<&DataFile>) -> Vec<Vec<&DataFile>> {
    let is_large = files.len() > TOGETHER_FILES_MAX;
    // Copies change with nearly every publication.
    let is_apart = |file: &&DataFile| is_large && is_copy(&file.path);
    let (copies, lasting): (Vec<_>, Vec<_>) = files.into_iter().partition(is_apart);
    let mut groups = Vec::new();
    for mut files in [lasting, copies] {
        files.sort_by_key(|file| file.from_ms);
        split(&files, &mut groups);
    }
    groups
}

/// Splits files that are sorted by time at the roundest binary number between their times. Unlike
/// the middle, that boundary stays where it is when files come and go.
fn split<'a>(files: &[&'a DataFile], groups: &mut Vec<Vec<&'a DataFile>>) {
    let (Some(first), Some(last)) = (files.first(), files.last()) else { return };
    match (first.from_ms ^ last.from_ms).cast_unsigned().checked_ilog2() {
        Some(bit) if files.len() > MANIFEST_FILES_MAX => {
            let earlier = files.partition_point(|file| file.from_ms >> bit == first.from_ms >> bit);
            split(&files[..earlier], groups);
            split(&files[earlier..], groups);
        }
        _ => groups.extend(files.chunks(MANIFEST_FILES_MAX).map(<[_]>::to_vec)),
    }
}
