//! The hashes for routing, deduplication and distinct counts. They are stored on disk and compared
//! between nodes, so they must never change: XXH3 is specified and stable, and a test below checks
//! fixed values.

mod identity;

pub use identity::{IdentityKeys, SECRET_BYTES};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3, xxh3_64, xxh3_128};

/// Name of the tenant that is used until API keys exist.
pub const DEFAULT_TENANT: &str = "default";

/// Number of a shard, in `0..shards`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ShardId(pub u16);

impl std::fmt::Display for ShardId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// Formats sorted shard numbers as ranges: `0-3, 7`.
pub fn shard_ranges(shards: &[u16]) -> String {
    let mut parts: Vec<(u16, u16)> = Vec::new();
    for &shard in shards {
        match parts.last_mut() {
            Some((_, last)) if shard == last.saturating_add(1) => *last = shard,
            _ => parts.push((shard, shard)),
        }
    }
    let part = |(first, last): (u16, u16)| {
        if first == last { first.to_string() } else { format!("{first}-{last}") }
    };
    parts.into_iter().map(part).collect::<Vec<_>>().join(", ")
}

/// Formats sorted shard numbers as ranges, with a noun: `shard 7`, `shards 0-3, 7`.
pub fn named_shards(shards: &[u16]) -> String {
    format!("{} {}", if shards.len() == 1 { "shard" } else { "shards" }, shard_ranges(shards))
}

/// 128-bit hash of an encoded metric key (see [`crate::key`]). The hash of an event's default
/// metric key (its home key) is used for routing.
pub fn key_hash(key: &[u8]) -> u128 {
    xxh3_128(key)
}

/// The part of a home key's hash that determines the shard. Its lowest bits are the number of the
/// shard. Every event id contains these bits, so that a shard can be split later.
pub fn routing_bits(home: u128) -> u16 {
    (home >> 64) as u16
}

/// The shard for a home key. It depends only on the event's own content. `shards` must be a power
/// of two.
pub fn shard_of(home: u128, shards: u16) -> ShardId {
    debug_assert!(shards.is_power_of_two(), "{shards} shards");
    ShardId(routing_bits(home) & (shards.max(1) - 1))
}

/// Returns the shard for data that belongs to a user and not to an event, such as their profile. It
/// depends only on the user's hash, which is keyed with the tenant's secret ([`IdentityKeys`]). As
/// with [`routing_bits`], this allows a shard to be split later. Stored user data is sorted by that
/// hash, so the hash is mixed again before it selects the shard.
pub fn shard_of_person(person: u64, shards: u16) -> ShardId {
    debug_assert!(shards.is_power_of_two(), "{shards} shards");
    ShardId((person.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as u16 & (shards.max(1) - 1))
}

/// Shifts the routing bits of an id, so that the event is counted `shards_further` shards after the
/// shard of its home key.
pub fn shifted(id: u128, shards_further: u16) -> u128 {
    id & !u128::from(u16::MAX) | u128::from((id as u16).wrapping_add(shards_further))
}

/// The shard that counts an event with this id. `shards` must be a power of two.
pub fn shard_of_event(id: u128, shards: u16) -> ShardId {
    debug_assert!(shards.is_power_of_two(), "{shards} shards");
    ShardId(id as u16 & (shards.max(1) - 1))
}

/// Hashes an event's id together with its home key, for deduplication. The lowest 16 bits are
/// replaced by the [`routing_bits`] of the key; the highest bits are not used for this, because id
/// tables are sorted by them.
pub fn event_hash(home: u128, event_id: &[u8]) -> u128 {
    id_hash(home, event_id) & !u128::from(u16::MAX) | u128::from(routing_bits(home))
}

#[inline]
fn id_hash(home: u128, event_id: &[u8]) -> u128 {
    /// Length of a UUID as text. Most ids are UUIDs.
    const UUID: usize = 36;
    if let Some(uuid) = event_id.first_chunk::<UUID>()
        && event_id.len() == UUID
    {
        // With a known length, the compiler copies without a function call.
        let mut buffer = [0u8; 16 + UUID];
        buffer[..16].copy_from_slice(&home.to_le_bytes());
        buffer[16..].copy_from_slice(uuid);
        return xxh3_128(&buffer);
    }
    const USUAL: usize = 48;
    if event_id.len() <= USUAL {
        // Use a small buffer, because it has to be zeroed.
        let mut buffer = [0u8; 16 + USUAL];
        buffer[..16].copy_from_slice(&home.to_le_bytes());
        buffer[16..16 + event_id.len()].copy_from_slice(event_id);
        return xxh3_128(&buffer[..16 + event_id.len()]);
    }
    let mut buffer = [0u8; 16 + crate::limits::EVENT_ID_BYTES_MAX];
    if event_id.len() <= crate::limits::EVENT_ID_BYTES_MAX {
        buffer[..16].copy_from_slice(&home.to_le_bytes());
        buffer[16..16 + event_id.len()].copy_from_slice(event_id);
        return xxh3_128(&buffer[..16 + event_id.len()]);
    }
    let mut hasher = Xxh3::new();
    hasher.update(&home.to_le_bytes());
    hasher.update(event_id);
    hasher.digest128()
}

/// Hash of a text for lookup tables, such as values of dimensions. Never 0. For users use
/// [`IdentityKeys`].
pub fn text_hash(id: &[u8]) -> u64 {
    xxh3_64(id).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_printed_as_ranges() {
        assert_eq!(named_shards(&[3]), "shard 3");
        assert_eq!(named_shards(&[0, 1, 2, 7, 9, 10]), "shards 0-2, 7, 9-10");
    }

    #[test]
    fn hashes_on_disk_never_change() {
        // Computed with the reference implementation (the Python package `xxhash`).
        assert_eq!(key_hash(b"tallymesh"), 0xc7ef_be31_58be_4e5c_88e4_1854_45bb_cde9);
        assert_eq!(text_hash(b"u_1"), 0xa48b_6d99_5478_1803);
    }

    #[test]
    fn the_low_bits_of_an_event_hash_give_its_shard() {
        let ids: Vec<(u128, u128)> =
            (0..200u8).map(|n| (key_hash(&[n]), event_hash(key_hash(&[n]), b"id"))).collect();
        for shards in (0..=10).map(|bits| 1u16 << bits) {
            assert!(
                ids.iter().all(|(home, id)| *id as u16 & (shards - 1) == shard_of(*home, shards).0)
            );
            // If the number of shards doubles, each event stays in its shard or moves to the new
            // one with the same lower bits.
            let moved = |(home, _): &(u128, u128)| {
                shard_of(*home, 2 * shards).0 - shard_of(*home, shards).0
            };
            assert!(ids.iter().all(|id| [0, shards].contains(&moved(id))));
        }
        // A hot key is spread over neighbouring shards, wrapping around from the last shard to the
        // first.
        for (home, id) in &ids {
            let next = |further| shard_of_event(shifted(*id, further), 16).0;
            assert_eq!(
                [next(0), next(1), next(16)],
                [shard_of(*home, 16).0, (shard_of(*home, 16).0 + 1) % 16, shard_of(*home, 16).0]
            );
            assert_eq!(shifted(*id, 7) >> 16, id >> 16);
        }
        let of_one_key: std::collections::BTreeSet<u128> =
            (0..100u8).map(|n| event_hash(7, &[n])).collect();
        assert_eq!(of_one_key.len(), 100);
    }

    /// A user's shard must never change, because another shard would not have the profile.
    #[test]
    fn users_are_spread_over_shards_and_never_move() {
        assert_eq!(
            [1, 7, u64::MAX].map(|person| shard_of_person(person, 1_024).0),
            [567, 900, 456]
        );
        let mut people = [0; 16];
        (0..16_000u64).for_each(|person| {
            people[usize::from(shard_of_person(key_hash(&person.to_le_bytes()) as u64, 16).0)] += 1
        });
        assert!(people.iter().all(|count| (850..1_150).contains(count)), "{people:?}");
        let halves = |person| shard_of_person(person, 32).0 & 15 == shard_of_person(person, 16).0;
        assert!((0..100).all(halves));
    }

    #[test]
    fn long_ids_are_hashed_like_short_ones() {
        let home = key_hash(b"home");
        let id = [b'x'; 300];
        let mut whole = home.to_le_bytes().to_vec();
        whole.extend_from_slice(&id);
        assert_eq!(id_hash(home, &id), xxh3_128(&whole));
        for length in [0, 1, 36, 47, 48, 49, 199, 200, 201] {
            assert_eq!(
                id_hash(home, &id[..length]),
                xxh3_128(&[&home.to_le_bytes()[..], &id[..length]].concat()),
                "{length}"
            );
        }
    }
}
