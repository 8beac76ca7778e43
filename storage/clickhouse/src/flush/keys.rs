//! Identifies the changed keys of an hour. While the hour waits to be written, the shard may remove
//! a key and give its id to another one.

use tallymesh_protocol::key::KeyView;

use super::Wanted;
use crate::rows::row_key;

/// The id of a key in its shard, and a fingerprint of the key that had this id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChangedKey {
    pub(super) id: u32,
    /// Short, because millions of keys may wait. After a collision, a comparison finds the change.
    pub(super) fingerprint: u32,
}

impl ChangedKey {
    pub fn new(id: u32, key: &KeyView<'_>) -> Self {
        Self { id, fingerprint: row_key(key) as u32 }
    }
}

impl Wanted {
    /// Returns the ids to read, or `None` for all keys of the metric. Only the latter finds the
    /// windows of a key that has lost its id. `key_of` returns the key that has an id now.
    pub fn key_ids<'a>(&self, key_of: impl Fn(u32) -> Option<KeyView<'a>>) -> Option<Vec<u32>> {
        let valid_id = |changed: &ChangedKey| {
            let current = ChangedKey::new(changed.id, &key_of(changed.id)?);
            (current == *changed).then_some(changed.id)
        };
        self.keys.as_ref()?.iter().map(valid_id).collect()
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::key::{MetricKind, encode_key};

    use super::*;
    use crate::flush::MetricHour;

    #[test]
    fn all_keys_are_read_only_if_a_changed_key_has_lost_its_id() {
        let encoded = ["GB", "US", "DE"].map(|country| {
            let mut bytes = Vec::new();
            encode_key(&mut bytes, MetricKind::Default, "default", "buy", [Some(country)]);
            bytes
        });
        let [gb, us, de] = encoded.each_ref().map(|bytes| KeyView::parse(bytes).expect("a key"));
        let keys = Some([ChangedKey::new(0, &gb), ChangedKey::new(1, &us)].into());
        let wanted = Wanted { hour: MetricHour { metric: 0, hour_ms: 0 }, keys };
        for (second, ids) in [(Some(us), Some(vec![0, 1])), (None, None), (Some(de), None)] {
            assert_eq!(wanted.key_ids(|id| if id == 0 { Some(gb) } else { second }), ids);
        }
    }
}
