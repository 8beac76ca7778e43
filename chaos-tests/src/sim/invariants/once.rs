//! An event counts once: in one log entry of one shard, however often it was sent.

use std::collections::HashMap;

use tallymesh_protocol::hash::ShardId;

#[derive(Default)]
pub struct Once(HashMap<u128, ShardId>);

impl Once {
    /// Checks that no event in `counted` was counted before. `counted` holds the events that an
    /// entry counts, without duplicates within the shard's log.
    pub fn check(&mut self, shard: ShardId, counted: &[u128]) -> Result<(), String> {
        for hash in counted {
            if let Some(before) = self.0.insert(*hash, shard) {
                return Err(format!("event {hash:032x} counts in s{before} and in s{shard}"));
            }
        }
        Ok(())
    }
}
