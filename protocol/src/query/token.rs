//! Read-your-writes tokens. The acknowledgement of a write says where its events are in the logs of
//! the shards. A query with this token is only answered from a state that includes these entries.
//!
//! Layout, little-endian, written as base64url without padding: version `u8`; cluster `u64`; for
//! each shard, the difference to the previous shard number and the log index, both as LEB128; then
//! the lower half of the XXH3 hash of all that, `u32`.
//!
//! An acknowledged entry keeps its index when the leader changes, so no Raft term is needed. The
//! hash detects damage. A token grants no rights, so it is not signed.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use xxhash_rust::xxh3::xxh3_64;

use crate::error::{ErrorCode, Problem};
use crate::hash::ShardId;
use crate::limits::SHARDS_MAX;
use crate::varint;

/// Version 1 had neither cluster nor checksum.
const VERSION: u8 = 2;
const CLUSTER_BYTES: usize = 8;
const CHECKSUM_BYTES: usize = 4;
/// Maximum length of a 64-bit number in LEB128, in bytes.
const NUMBER_BYTES_MAX: usize = 10;
/// Numbers from this value upwards need a second byte.
const ONE_BYTE_END: usize = 0x80;
/// Maximum length of a token in characters: all possible shards, each with the largest index. Shard
/// numbers are stored as differences, so hardly any takes two bytes.
pub const TOKEN_CHARS_MAX: usize = (1
    + CLUSTER_BYTES
    + SHARDS_MAX * (1 + NUMBER_BYTES_MAX)
    + SHARDS_MAX / ONE_BYTE_END
    + CHECKSUM_BYTES)
    .div_ceil(3)
    * 4;

/// The number that represents a cluster in tokens.
pub fn cluster_mark(cluster_id: &str) -> u64 {
    xxh3_64(cluster_id.as_bytes())
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteToken {
    /// The [`cluster_mark`] of the cluster that acknowledged the write.
    pub cluster: u64,
    /// For each shard, in ascending order, the log index of the write's last entry.
    positions: Vec<(ShardId, u64)>,
}

impl WriteToken {
    /// Creates a token. If a shard occurs several times, its highest index is used.
    pub fn new(cluster: u64, mut positions: Vec<(ShardId, u64)>) -> Self {
        positions.sort_unstable_by_key(|&(shard, index)| (shard, std::cmp::Reverse(index)));
        positions.dedup_by_key(|(shard, _)| *shard);
        Self { cluster, positions }
    }

    pub fn positions(&self) -> &[(ShardId, u64)] {
        &self.positions
    }

    pub fn encode(&self) -> String {
        let mut bytes = vec![VERSION];
        bytes.extend_from_slice(&self.cluster.to_le_bytes());
        let mut before = 0;
        for (shard, index) in &self.positions {
            varint::put(&mut bytes, u64::from(shard.0 - before));
            varint::put(&mut bytes, *index);
            before = shard.0;
        }
        bytes.extend_from_slice(&checksum(&bytes));
        BASE64_URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Decodes a token.
    ///
    /// # Errors
    /// 422 for anything that [`Self::encode`] did not create.
    pub fn decode(text: &str) -> Result<Self, Problem> {
        read(text).ok_or_else(|| {
            bad_token("the token is not valid: send it as the ack had it, or leave it out")
        })
    }
}

/// The error for a token that cannot be used here.
pub fn bad_token(detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail).field("token")
}

fn read(text: &str) -> Option<WriteToken> {
    if text.len() > TOKEN_CHARS_MAX {
        return None;
    }
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
    let (bytes, sum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
    let (&version, rest) = bytes.split_first()?;
    if version != VERSION || *sum != checksum(bytes) {
        return None;
    }
    let (cluster, mut rest) = rest.split_first_chunk::<CLUSTER_BYTES>()?;
    let mut positions: Vec<(ShardId, u64)> = Vec::new();
    while !rest.is_empty() {
        let before = positions.last().map_or(0, |(shard, _)| u64::from(shard.0));
        let gap = varint::take(&mut rest)?;
        let shard = u16::try_from(before.checked_add(gap)?).ok()?;
        if !positions.is_empty() && gap == 0 {
            return None;
        }
        positions.push((ShardId(shard), varint::take(&mut rest)?));
    }
    Some(WriteToken { cluster: u64::from_le_bytes(*cluster), positions })
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    (xxh3_64(bytes) as u32).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token(positions: &[(u16, u64)]) -> WriteToken {
        WriteToken::new(
            cluster_mark("a"),
            positions.iter().map(|&(shard, index)| (ShardId(shard), index)).collect(),
        )
    }

    #[test]
    fn the_encoding_of_tokens_is_stable() {
        let made = token(&[(3, 7), (3, 900), (1, 2)]);
        assert_eq!(made.positions(), [(ShardId(1), 2), (ShardId(3), 900)]);
        // Never edit this: tokens must survive an upgrade.
        assert_eq!(made.encode(), "Ah9Olh62MsbmAQIChAcqmLJQ");
        assert_eq!(WriteToken::decode("Ah9Olh62MsbmAQIChAcqmLJQ"), Ok(made));
    }

    #[test]
    fn the_token_of_a_typical_cluster_is_short() {
        let positions: Vec<(u16, u64)> =
            (0..16).map(|shard| (shard, 1_000_000 + u64::from(shard))).collect();
        assert!(token(&positions).encode().len() <= 104);
    }

    #[test]
    fn the_longest_possible_token_is_accepted() {
        let positions: Vec<(u16, u64)> =
            (0..SHARDS_MAX as u16).map(|shard| (shard, u64::MAX)).collect();
        let made = token(&positions);
        assert_eq!(WriteToken::decode(&made.encode()), Ok(made));
    }

    #[test]
    fn invalid_tokens_are_refused() {
        let good = token(&[(1, 2), (3, 900)]).encode();
        let mut bytes = BASE64_URL_SAFE_NO_PAD.decode(&good).expect("base64");
        for at in 0..bytes.len() {
            bytes[at] ^= 0x10;
            assert!(
                WriteToken::decode(&BASE64_URL_SAFE_NO_PAD.encode(&bytes)).is_err(),
                "byte {at}"
            );
            bytes[at] ^= 0x10;
        }
        let of_first_version = "AQMACQAAAAAAAAABAAIAAAAAAAAA";
        let long = "A".repeat(TOKEN_CHARS_MAX + 1);
        for bad in [
            "",
            "AQ",
            "%%%",
            of_first_version,
            &good[..good.len() - 2],
            &format!("{good}AA"),
            &long,
        ] {
            let problem = WriteToken::decode(bad).expect_err("refused");
            assert_eq!(
                (problem.status, problem.field.as_deref()),
                (422, Some("token")),
                "{bad:.20}"
            );
        }
    }

    proptest! {
        #[test]
        fn every_write_is_decoded_as_encoded(
            cluster: u64, positions in proptest::collection::vec((0..1_024u16, any::<u64>()), 0..40)
        ) {
            let made = WriteToken::new(
                cluster,
                positions.into_iter().map(|(shard, index)| (ShardId(shard), index)).collect()
            );
            prop_assert_eq!(WriteToken::decode(&made.encode()), Ok(made));
        }

        #[test]
        fn arbitrary_texts_are_decoded_or_refused(text in "[A-Za-z0-9_-]{0,80}") {
            let _ = WriteToken::decode(&text);
        }
    }
}
