//! Encodes rows of the rollup tables in ClickHouse's RowBinary format.

use tallymesh_protocol::aggregate::Accumulator;
use tallymesh_protocol::hash::{ShardId, key_hash};
use tallymesh_protocol::key::{DEFAULT_DIMENSIONS, KeyView, encode_key};
use tallymesh_protocol::varint;

use crate::states::{put_distinct, put_quantiles};

/// The columns, in the order in which they are written.
pub const COLUMNS: &str = "tenant, metric, kind, time, key, shard, source, device_type, \
                           country_code, dims, events, count, value_count, value_sum, value_min, \
                           value_max, users, sessions, value, version, gone";

/// Number of low bits of a version that hold the log index. The higher bits hold the epoch.
const INDEX_BITS: u32 = 40;

/// The version of data that was read at a log index. A new epoch begins when a cluster is restored
/// or recovered, because its log indexes may then start from a lower number.
pub fn version(epoch: u32, index: u64) -> u64 {
    u64::from(epoch) << INDEX_BITS | index & ((1 << INDEX_BITS) - 1)
}

/// The log index of a version.
pub fn index_of(version: u64) -> u64 {
    version & ((1 << INDEX_BITS) - 1)
}

/// The epoch of a version.
pub fn epoch_of(version: u64) -> u32 {
    (version >> INDEX_BITS) as u32
}

/// Hash of a metric key. It represents the key in the sorting key of ClickHouse's tables, which
/// cannot contain a map.
pub fn row_key(key: &KeyView<'_>) -> u64 {
    let mut bytes = Vec::with_capacity(128);
    encode_key(&mut bytes, key.kind, key.tenant, key.metric, key.dimensions());
    key_hash(&bytes) as u64
}

/// Seconds since 1970 for ClickHouse's `DateTime`. `None` before 1970 and from 2106 on.
pub fn date_time(time_ms: i64) -> Option<u32> {
    u32::try_from(time_ms.div_euclid(1_000)).ok()
}

/// One window of one key.
#[derive(Clone, Copy, Debug)]
pub struct Row<'a> {
    pub key: KeyView<'a>,
    /// Names of the dimensions, in the order of their values.
    pub dimensions: &'a [String],
    pub time: u32,
    pub shard: ShardId,
    pub version: u64,
}

pub(crate) fn put_text(out: &mut Vec<u8>, text: &str) {
    varint::put(out, text.len() as u64);
    out.extend_from_slice(text.as_bytes());
}

pub(crate) fn put_nullable(out: &mut Vec<u8>, text: Option<&str>) {
    out.push(u8::from(text.is_none()));
    text.into_iter().for_each(|text| put_text(out, text));
}

impl Row<'_> {
    /// Appends the row with its aggregates, and returns its [`row_key`].
    pub fn put(&self, out: &mut Vec<u8>, values: &Accumulator) -> u64 {
        let key = row_key(&self.key);
        put_text(out, self.key.tenant);
        put_text(out, self.key.metric);
        out.push(self.key.kind as u8);
        out.extend_from_slice(&self.time.to_le_bytes());
        out.extend_from_slice(&key.to_le_bytes());
        out.extend_from_slice(&self.shard.0.to_le_bytes());
        let mut own: Vec<(&str, &str)> = Vec::new();
        let mut usual = [None; DEFAULT_DIMENSIONS.len()];
        for (name, value) in self.dimensions.iter().zip(self.key.dimensions()) {
            match DEFAULT_DIMENSIONS.iter().position(|usual| usual == name) {
                Some(at) => usual[at] = value,
                None => own.extend(value.map(|value| (name.as_str(), value))),
            }
        }
        usual.into_iter().for_each(|value| put_nullable(out, value));
        varint::put(out, own.len() as u64);
        own.into_iter()
            .flat_map(|(name, value)| [name, value])
            .for_each(|text| put_text(out, text));
        out.extend_from_slice(&values.count.to_le_bytes());
        for number in [values.weight(), values.value_weight(), values.sum, values.min, values.max] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        put_distinct(out, &values.users);
        put_distinct(out, &values.sessions);
        put_quantiles(out, &values.quantiles);
        out.extend_from_slice(&self.version.to_le_bytes());
        // Column `gone`: rows are never written as deleted here.
        out.push(0);
        key
    }
}
