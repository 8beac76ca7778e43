//! Decides which files leave the cache. Those that are used again and again are protected from
//! those that pass through once, so that a replay or a long query does not make dashboards cold.
//!
//! This is a segmented LRU (Karedla, Love and Wherry, 1994). Who gets a place in the protected
//! segment is decided as in LIRS (Jiang and Zhang, 2002).

use std::time::Duration;

use tokio::time::Instant;

use crate::sized_lru::SizedLru;

/// Uses within this time count as one, because a single reader comes to a file several times.
const SAME_USE_FOR: Duration = Duration::from_secs(10);
/// A file loses its protection if it is not used for this long. Otherwise files that need more than
/// the rest of the cache would always leave before their second use, and never get the room.
const PROTECTED_FOR: Duration = Duration::from_secs(3_600);
/// The share of the cache that protected files may take. The rest is for files that have just come.
const PROTECTED_PERCENT_MAX: u64 = 50;

#[derive(Clone, Copy)]
struct Entry {
    bytes: u64,
    /// `None` until it is read: an upload is not a use.
    used_at: Option<Instant>,
}

/// The cached files by name.
pub(super) struct Segments {
    ordinary: SizedLru<Entry>,
    protected: SizedLru<Entry>,
    /// The limit of both together.
    bytes_max: u64,
}

impl Segments {
    pub fn new(bytes_max: u64) -> Self {
        Self { ordinary: SizedLru::new(u64::MAX), protected: SizedLru::new(u64::MAX), bytes_max }
    }

    /// Adds a file that is not there, after [`Self::fit`] has made room for it.
    pub fn insert(&mut self, name: &str, bytes: u64) {
        self.ordinary.insert(name, Entry { bytes, used_at: None }, bytes);
    }

    /// Returns whether the file was there.
    pub fn remove(&mut self, name: &str) -> bool {
        self.ordinary.remove(name).or_else(|| self.protected.remove(name)).is_some()
    }

    /// Lets a file stay longer, without counting that as a use. Returns whether it is there.
    pub fn touch(&mut self, name: &str) -> bool {
        self.ordinary.get(name).is_some() || self.protected.contains(name)
    }

    /// Records that a file is read. Returns whether it is there.
    pub fn note_use(&mut self, name: &str, now: Instant) -> bool {
        self.demote_while(|_, oldest| oldest.is_some_and(|at| at + PROTECTED_FOR <= now));
        if let Some(entry) = self.protected.get_mut(name) {
            entry.used_at = Some(now);
            return true;
        }
        let Some(entry) = self.ordinary.get_mut(name) else { return false };
        if entry.used_at.is_none_or(|at| at + SAME_USE_FOR <= now)
            && let Some(before) = entry.used_at.replace(now)
        {
            let entry = *entry;
            self.promote(name, entry, before);
        }
        true
    }

    /// Protects a file, but only at the cost of those that were not used since its use `before`.
    /// So a scan that comes across the files of an earlier one displaces no dashboard.
    fn promote(&mut self, name: &str, entry: Entry, before: Instant) {
        let Some(others_max) = protected_share(self.bytes_max).checked_sub(entry.bytes) else {
            return;
        };
        self.demote_while(|bytes, oldest| bytes > others_max && oldest < Some(before));
        if self.protected.usage().1 <= others_max {
            self.ordinary.remove(name);
            self.protected.insert(name, entry, entry.bytes);
        }
    }

    /// Ends the protection of the least recently used file, as long as `is_due` says so. It is
    /// given the size of all protected files, and the last use of that one.
    fn demote_while(&mut self, is_due: impl Fn(u64, Option<Instant>) -> bool) {
        while let Some((name, &entry)) = self.protected.oldest()
            && is_due(self.protected.usage().1, entry.used_at)
        {
            let name = name.to_owned();
            self.protected.remove(&name);
            self.ordinary.insert(&name, entry, entry.bytes);
        }
    }

    /// Removes files until `bytes` more are within the limit, or none is left. Spared ones go last.
    /// Returns their names.
    pub fn fit(&mut self, bytes: u64, is_spared: impl Fn(&str) -> bool) -> Vec<String> {
        let mut dropped = self.drop_oldest(self.excess_with(bytes), is_spared);
        dropped.extend(self.drop_oldest(self.excess_with(bytes), |_| false));
        dropped
    }

    fn excess_with(&self, bytes: u64) -> u64 {
        (self.usage().1 + bytes).saturating_sub(self.bytes_max)
    }

    /// Removes files that are not spared, until they add up to `bytes`. Returns their names.
    pub fn shrink_by(&mut self, bytes: u64, is_spared: impl Fn(&str) -> bool) -> Vec<String> {
        // The disk has less room than the limit allows, and new files need their share of that.
        let protected_max = protected_share(self.usage().1);
        self.demote_while(|protected, _| protected > protected_max);
        self.drop_oldest(bytes, is_spared)
    }

    fn drop_oldest(&mut self, bytes: u64, is_spared: impl Fn(&str) -> bool) -> Vec<String> {
        let before = self.ordinary.usage().1;
        let mut dropped = self.ordinary.shrink_by(bytes, &is_spared);
        let lacking = bytes.saturating_sub(before - self.ordinary.usage().1);
        dropped.extend(self.protected.shrink_by(lacking, is_spared));
        dropped
    }

    /// The last is the next to leave.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.protected.names().chain(self.ordinary.names())
    }

    /// The number of files, and their size in bytes.
    pub fn usage(&self) -> (u64, u64) {
        let (ordinary, protected) = (self.ordinary.usage(), self.protected.usage());
        (ordinary.0 + protected.0, ordinary.1 + protected.1)
    }
}

fn protected_share(bytes: u64) -> u64 {
    bytes.saturating_mul(PROTECTED_PERCENT_MAX) / 100
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has room for four files, whose names are letters.
    struct Cache(Segments, Instant);

    impl Cache {
        /// `a` and `b` are protected, and were last used at second 10.
        fn with_dashboard() -> Self {
            let mut cache = Self(Segments::new(4), Instant::now());
            assert_eq!([0, 5, 10].map(|second| cache.downloads("ab", second)), [2, 0, 0]);
            cache
        }

        /// Reads files, and returns how many of them were not cached.
        fn downloads(&mut self, names: &str, second: u64) -> usize {
            let (now, mut downloads) = (self.1 + Duration::from_secs(second), 0);
            for name in names.chars().map(String::from) {
                if !self.0.note_use(&name, now) {
                    self.0.fit(1, |_| false);
                    self.0.insert(&name, 1);
                    self.0.note_use(&name, now);
                    downloads += 1;
                }
            }
            assert!(self.0.usage().1 <= 4);
            downloads
        }
    }

    #[test]
    fn a_scan_displaces_no_dashboard_even_if_it_finds_files_of_an_earlier_one() {
        let mut cache = Cache::with_dashboard();
        for (names, second) in [("stuvwxyz", 20), ("yz", 29), ("stuvwxyz", 29)] {
            cache.downloads(names, second);
        }
        assert_eq!(cache.downloads("ab", 30), 0);
        cache.downloads("zyxwvuts", 40);
        assert_eq!(cache.downloads("ab", 50), 0);
    }

    #[test]
    fn new_files_take_the_place_of_those_that_are_no_longer_used() {
        let mut cache = Cache::with_dashboard();
        for (names, second) in [("cd", 20), ("cd", 30), ("stuvwxyz", 40)] {
            cache.downloads(names, second);
        }
        assert_eq!(cache.downloads("cd", 50), 0);
        // These do not fit beside the protected ones.
        let downloads = [60, 70, 3_650, 3_660, 3_670].map(|second| cache.downloads("efg", second));
        assert_eq!((downloads[1], downloads[4]), (3, 0));
    }

    #[test]
    fn protected_files_leave_before_spared_ones_and_share_a_small_disk() {
        let mut cache = Cache::with_dashboard();
        cache.downloads("cd", 20);
        assert_eq!(cache.0.fit(2, |name| name == "c"), ["d", "a"]);
        assert_eq!(cache.0.fit(9, |name| name == "c"), ["b", "c"]);

        let mut cache = Cache::with_dashboard();
        cache.downloads("c", 20);
        cache.0.shrink_by(1, |_| false);
        cache.downloads("d", 20);
        assert_eq!(cache.0.shrink_by(1, |_| false), ["a"], "the new file stays");
    }
}
