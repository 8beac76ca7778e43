//! A table of files by name that drops the least recently used ones to stay within a size.

use lru::LruCache;

pub struct SizedLru<V> {
    entries: LruCache<String, (V, u64)>,
    bytes: u64,
    bytes_max: u64,
}

impl<V> SizedLru<V> {
    pub fn new(bytes_max: u64) -> Self {
        Self { entries: LruCache::unbounded(), bytes: 0, bytes_max }
    }

    /// Returns an entry, which counts as a use of it.
    pub fn get(&mut self, name: &str) -> Option<&V> {
        self.entries.get(name).map(|(value, _)| value)
    }

    /// Like [`Self::get`].
    pub fn get_mut(&mut self, name: &str) -> Option<&mut V> {
        self.entries.get_mut(name).map(|(value, _)| value)
    }

    pub fn contains(&self, name: &str) -> bool {
        self.entries.contains(name)
    }

    /// The least recently used entry, with its name.
    pub fn oldest(&self) -> Option<(&str, &V)> {
        self.entries.peek_lru().map(|(name, (value, _))| (name.as_str(), value))
    }

    /// Adds or replaces an entry, even if it exceeds the size by itself. Returns the names of those
    /// that had to go.
    pub fn insert(&mut self, name: &str, value: V, bytes: u64) -> Vec<String> {
        self.remove(name);
        let mut dropped = Vec::new();
        while self.bytes + bytes > self.bytes_max
            && let Some((oldest, (_, freed))) = self.entries.pop_lru()
        {
            self.bytes -= freed;
            dropped.push(oldest);
        }
        self.entries.put(name.to_owned(), (value, bytes));
        self.bytes += bytes;
        dropped
    }

    pub fn remove(&mut self, name: &str) -> Option<V> {
        let (value, bytes) = self.entries.pop(name)?;
        self.bytes -= bytes;
        Some(value)
    }

    /// Removes the least recently used entries that are not spared, until they add up to `bytes`.
    /// Returns their names.
    pub fn shrink_by(&mut self, mut bytes: u64, is_spared: impl Fn(&str) -> bool) -> Vec<String> {
        let mut dropped = Vec::new();
        for (name, (_, size)) in self.entries.iter().rev() {
            if bytes == 0 {
                break;
            }
            if !is_spared(name) {
                bytes = bytes.saturating_sub(*size);
                dropped.push(name.clone());
            }
        }
        for name in &dropped {
            self.remove(name);
        }
        dropped
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.entries.iter().map(|(name, _)| name.as_str())
    }

    /// The number of entries, and their size in bytes.
    pub fn usage(&self) -> (u64, u64) {
        (self.entries.len() as u64, self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_entries_make_room() {
        let mut table = SizedLru::new(10);
        for name in ["a", "b", "c", "c"] {
            assert!(table.insert(name, (), 3).is_empty());
        }
        table.get("a");
        assert_eq!(table.insert("d", (), 4), ["b"]);
        assert_eq!(table.insert("huge", (), 11), ["c", "a", "d"]);
        assert_eq!(table.usage(), (1, 11));
    }
}
