//! The keys in a history file. They are stored as text, because the shard may have removed them and
//! reused their ids.

use std::collections::BTreeMap;

use tallymesh_protocol::key::{KeyView, MetricKind};

/// The keys of one tenant, without duplicates, sorted by metric, kind and encoding. Windows refer
/// to them by position.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileKeys {
    bytes: Vec<u8>,
    ends: Vec<u32>,
    /// For each key, the position of its metric among those of the file.
    metrics: Vec<u32>,
    /// The dimension names of defined metrics at the time the file was written.
    dimensions: BTreeMap<String, Vec<String>>,
}

/// Returns the tuple by which keys are sorted.
pub fn order_of(key: &[u8]) -> Option<(&str, MetricKind, &[u8])> {
    KeyView::parse(key).map(|view| (view.metric, view.kind, key))
}

impl FileKeys {
    /// Creates the list. `None` if the keys are invalid, not sorted, or of several tenants.
    pub fn new<'a>(
        keys: impl IntoIterator<Item = &'a [u8]>,
        dimensions: BTreeMap<String, Vec<String>>,
    ) -> Option<Self> {
        let mut made = Self { dimensions, ..Self::default() };
        let mut last: Option<(KeyView<'_>, &[u8])> = None;
        for key in keys {
            let view = KeyView::parse(key)?;
            let mut metric = 0;
            if let (Some((before, bytes)), Some(&number)) = (last, made.metrics.last()) {
                if (before.metric, before.kind, bytes) >= (view.metric, view.kind, key)
                    || before.tenant != view.tenant
                {
                    return None;
                }
                metric =
                    number + u32::from((before.metric, before.kind) != (view.metric, view.kind));
            }
            made.bytes.extend_from_slice(key);
            made.ends.push(u32::try_from(made.bytes.len()).ok()?);
            made.metrics.push(metric);
            last = Some((view, key));
        }
        Some(made)
    }

    pub fn len(&self) -> usize {
        self.ends.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Memory in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.bytes.len() + 8 * self.ends.len()
    }

    /// The encoded key at a position.
    pub fn bytes(&self, place: u32) -> Option<&[u8]> {
        let place = place as usize;
        let end = *self.ends.get(place)? as usize;
        let start = if place == 0 { 0 } else { self.ends[place - 1] as usize };
        self.bytes.get(start..end)
    }

    pub fn get(&self, place: u32) -> Option<KeyView<'_>> {
        KeyView::parse(self.bytes(place)?)
    }

    /// Position of a key's metric. Windows are sorted by metric, then by time, then by key.
    pub fn metric(&self, place: u32) -> Option<u32> {
        self.metrics.get(place as usize).copied()
    }

    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.len() as u32).filter_map(|place| self.bytes(place))
    }

    pub fn dimensions(&self) -> &BTreeMap<String, Vec<String>> {
        &self.dimensions
    }

    /// Encodes the list, little-endian: the number of keys and the length of the dimension names'
    /// JSON (`u32` each), the JSON, the end offset of each key, and the keys.
    pub fn encode(&self) -> Vec<u8> {
        let names = serde_json::to_vec(&self.dimensions).unwrap_or_default();
        let mut out = Vec::with_capacity(8 + names.len() + 4 * self.ends.len() + self.bytes.len());
        out.extend_from_slice(&(self.ends.len() as u32).to_le_bytes());
        out.extend_from_slice(&(names.len() as u32).to_le_bytes());
        out.extend_from_slice(&names);
        self.ends.iter().for_each(|end| out.extend_from_slice(&end.to_le_bytes()));
        out.extend_from_slice(&self.bytes);
        out
    }

    /// Decodes the output of [`Self::encode`]. `None` if it is invalid.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (count, rest) = bytes.split_first_chunk::<4>()?;
        let (names, rest) = rest.split_first_chunk::<4>()?;
        let (names, rest) = rest.split_at_checked(u32::from_le_bytes(*names) as usize)?;
        let (ends, keys) =
            rest.split_at_checked((u32::from_le_bytes(*count) as usize).checked_mul(4)?)?;
        let mut start = 0;
        let mut each = Vec::with_capacity(ends.len() / 4);
        for end in ends.as_chunks::<4>().0 {
            let end = u32::from_le_bytes(*end) as usize;
            each.push(keys.get(start..end)?);
            start = end;
        }
        if start != keys.len() {
            return None;
        }
        Self::new(each, serde_json::from_slice(names).ok()?)
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::key::encode_key;

    use super::*;

    fn key(tenant: &str, kind: MetricKind, metric: &str, value: Option<&str>) -> Vec<u8> {
        let mut out = Vec::new();
        encode_key(&mut out, kind, tenant, metric, [value]);
        out
    }

    #[test]
    fn keys_are_decoded_in_order_with_the_names_of_their_dimensions() {
        let keys = [
            key("t", MetricKind::Default, "a", None),
            key("t", MetricKind::Default, "a", Some("x")),
            key("t", MetricKind::Defined, "a", None),
            key("t", MetricKind::Default, "b", None),
        ];
        let names = BTreeMap::from([("a".to_owned(), vec!["carrier".to_owned()])]);
        let made = FileKeys::new(keys.iter().map(Vec::as_slice), names).expect("in order");
        assert_eq!((0..4).filter_map(|place| made.metric(place)).collect::<Vec<_>>(), [0, 0, 1, 2]);
        assert!(made.iter().eq(keys.iter().map(Vec::as_slice)));
        let encoded = made.encode();
        assert_eq!(FileKeys::decode(&encoded).as_ref(), Some(&made));
        for cut in 0..encoded.len() {
            assert_eq!(FileKeys::decode(&encoded[..cut]), None, "cut at {cut}");
        }
        let of = |keys: &[&Vec<u8>]| {
            FileKeys::new(keys.iter().map(|key| key.as_slice()), BTreeMap::new())
        };
        assert_eq!(of(&[&keys[1], &keys[0]]), None, "out of order");
        assert_eq!(of(&[&keys[0], &keys[0]]), None, "twice");
        assert_eq!(
            of(&[&keys[0], &key("u", MetricKind::Default, "c", None)]),
            None,
            "of two tenants"
        );
    }
}
