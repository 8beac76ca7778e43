//! The marker of the newest segment: an empty file with its number in the name. Without it, a log
//! that has lost its last segments would look complete.
//!
//! The marker is only a lower bound. It is made after the segment is durable and needs no sync of
//! its own, and older builds leave it where it is. Its name sorts before the segments, and `rm *`
//! spares it.

use std::io;
use std::path::{Path, PathBuf};

use crate::disk::Disk;

const PREFIX: &str = ".newest-";

fn marked(name: &str) -> Option<u64> {
    name.strip_prefix(PREFIX)?.parse().ok()
}

/// Moves the marker to a segment.
pub(super) fn mark(disk: &dyn Disk, dir: &Path, segment: u64) -> io::Result<()> {
    let path = dir.join(format!("{PREFIX}{segment}"));
    let names = disk.list(dir)?;
    match names.iter().find(|name| marked(name).is_some()) {
        _ if names.iter().any(|name| path.ends_with(name)) => Ok(()),
        Some(older) => disk.rename(&dir.join(older), &path),
        None => disk.create(&path).map(drop),
    }
}

/// Makes a marker if there is none. One that exists is left to the writer.
pub(in crate::wal) fn mark_unless_marked(
    disk: &dyn Disk,
    dir: &Path,
    segment: u64,
) -> io::Result<()> {
    let is_marked = disk.list(dir)?.iter().any(|name| marked(name).is_some());
    if is_marked { Ok(()) } else { disk.create(&dir.join(format!("{PREFIX}{segment}"))).map(drop) }
}

/// The path of the newest segment, if the `names` in a directory show that it is missing.
pub(in crate::wal) fn missing(dir: &Path, names: &[String]) -> Option<PathBuf> {
    let newest = names.iter().filter_map(|name| marked(name)).max()?;
    (super::numbers(names).last() < Some(&newest)).then(|| super::path(dir, newest))
}
