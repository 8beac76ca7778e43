//! Chooses the files of a table that the node should fetch before a scan gets to them. DataFusion
//! opens one file per core, and would wait for the bucket each time.
//!
//! A scan may end early or skip files, so it is never further ahead than it has already read.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use tallymesh_protocol::sql::File;

/// Limits of the files that were requested and are not being read yet.
const AHEAD_FILES_MAX: usize = 24;
const AHEAD_BYTES_MAX: u64 = 32 << 20;
/// A requested file counts as skipped once this many others have been read instead.
const SKIPPED_AFTER_FILES: usize = 2 * AHEAD_FILES_MAX;

/// The place of a file in a scan. The newest come first: they are the most likely to be on the
/// node, and may suffice for `limit` or `max(time)`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    from_ms: Reverse<i64>,
    name: String,
}

impl Position {
    pub fn of(file: &File) -> Self {
        Self { from_ms: Reverse(file.from_ms), name: file.name.clone() }
    }
}

#[derive(Debug, Default)]
pub struct ReadAhead {
    /// Sizes of the files that were neither read nor requested, in bytes.
    untouched: BTreeMap<Position, u64>,
    /// Sizes of the files that were requested, but not read; and `files_read` at the time.
    ahead: HashMap<Position, (u64, usize)>,
    files_read: usize,
}

impl ReadAhead {
    /// Adds a file that a scan may read.
    pub fn add(&mut self, file: Position, bytes: u64) {
        self.untouched.insert(file, bytes);
    }

    /// Notes that a part of a file is read. Returns the names of the files to request now.
    pub fn read(&mut self, file: &Position) -> Vec<String> {
        let mut names = Vec::new();
        if self.untouched.remove(file).is_none() && self.ahead.remove(file).is_none() {
            return names;
        }
        self.ahead.retain(|_, (_, since)| self.files_read - *since < SKIPPED_AFTER_FILES);
        while self.ahead.len() < self.files_read.min(AHEAD_FILES_MAX)
            && let Some((next, bytes)) = self.next_to(file)
            && self.ahead.values().map(|(bytes, _)| bytes).sum::<u64>() + bytes <= AHEAD_BYTES_MAX
        {
            names.push(next.name.clone());
            self.untouched.remove(&next);
            self.ahead.insert(next, (bytes, self.files_read));
        }
        self.files_read += 1;
        names
    }

    /// The untouched file after this one, or else the one before: `order by time` reverses a scan.
    fn next_to(&self, file: &Position) -> Option<(Position, u64)> {
        let after = self.untouched.range(file..).next();
        let (next, bytes) = after.or_else(|| self.untouched.last_key_value())?;
        Some((next.clone(), *bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads some of 100 files, each in two parts. Returns those that were requested.
    fn requested(bytes: u64, read: impl Iterator<Item = i64>) -> Vec<i64> {
        let position = |nth: i64| Position { from_ms: Reverse(-nth), name: nth.to_string() };
        let mut ahead = ReadAhead::default();
        (0..100).for_each(|nth| ahead.add(position(nth), bytes));
        let names = read.flat_map(|nth| [nth; 2]).flat_map(|nth| ahead.read(&position(nth)));
        names.map(|name| name.parse().expect("a number")).collect()
    }

    #[test]
    fn a_whole_scan_requests_each_file_once_in_its_direction() {
        assert_eq!(requested(1, 0..100), Vec::from_iter(2..100));
        assert_eq!(requested(1, (0..100).rev()), Vec::from_iter((0..98).rev()));
    }

    #[test]
    fn skipped_files_do_not_block_for_ever() {
        assert!(requested(10 << 20, (0..10).chain(20..100)).contains(&99));
    }

    #[test]
    fn a_scan_that_ends_early_wastes_little() {
        for (bytes, read, wasted) in [(1, 1, 0), (1, 5, 4), (1, 50, 24), (10 << 20, 50, 3)] {
            let beyond = requested(bytes, 0..read).into_iter().filter(|nth| *nth >= read);
            assert_eq!(beyond.count(), wasted, "{read} files of {bytes} bytes");
        }
    }
}
