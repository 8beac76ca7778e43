//! Deletes events from ClickHouse after a shard has deleted them, and checks that they stay gone.
//! An insert by an earlier leader, or one that timed out, may arrive after the deletion. So
//! ClickHouse is checked again at growing intervals, as long as the shard knows which events were
//! deleted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tallymesh_clickhouse::server::{Failure, Replicas};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::replay::deleted::Numbers;

/// When to check again after a deletion. The shard remembers deleted events for at least three
/// days.
const RECHECK_AFTER: [Duration; 5] = [
    Duration::from_secs(60),
    Duration::from_secs(10 * 60),
    Duration::from_secs(3_600),
    Duration::from_secs(8 * 3_600),
    Duration::from_secs(64 * 3_600),
];

struct Deletion {
    numbers: Arc<Numbers>,
    /// Time of the deletion, by the monotonic clock in milliseconds.
    at_ms: i64,
    /// Number of checks since then.
    checks: usize,
}

/// The deletions that this node knows of, by shard. After a leader change, the new leader repeats
/// them.
#[derive(Default)]
pub struct DeletionLog(BTreeMap<ShardId, Deletion>);

/// What to do about the deleted events of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    Delete,
    Recheck,
}

impl DeletionLog {
    pub fn keep_only(&mut self, led: &[ShardId]) {
        self.0.retain(|shard, _| led.contains(shard));
    }

    pub fn due(&self, shard: ShardId, taken: &Arc<Numbers>, now_ms: i64) -> Option<Due> {
        if taken.is_empty() {
            return None;
        }
        let Some(known) = self.0.get(&shard).filter(|known| known.numbers == *taken) else {
            return Some(Due::Delete);
        };
        let after = RECHECK_AFTER.get(known.checks)?;
        (now_ms - known.at_ms >= after.as_millis() as i64).then_some(Due::Recheck)
    }

    /// Deletes the events from ClickHouse, or checks that they are still gone. After `Ok`,
    /// ClickHouse has none of these events at this moment.
    ///
    /// # Errors
    /// ClickHouse did not accept the command.
    pub async fn carry_out(
        &mut self,
        due: Due,
        replicas: &Replicas,
        shard: ShardId,
        taken: Arc<Numbers>,
        now_ms: i64,
    ) -> Result<(), Failure> {
        for place in 0..replicas.shards() {
            let server = replicas.of(place);
            if due == Due::Recheck {
                if !server.has_events(shard.0, taken.stretches()).await? {
                    continue;
                }
                tracing::warn!(
                    %shard,
                    "a late insert restored deleted events in ClickHouse; deleting them again"
                );
            }
            server.delete_events(shard.0, taken.stretches()).await?;
        }
        match self.0.get_mut(&shard).filter(|_| due == Due::Recheck) {
            Some(known) => known.checks += 1,
            None => {
                drop(self.0.insert(shard, Deletion { numbers: taken, at_ms: now_ms, checks: 0 }))
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rechecks_become_less_frequent_and_new_deletions_repeat_all() {
        let (shard, some) = (ShardId(3), Arc::new(Numbers::of(vec![1, 2])));
        let mut deleted = DeletionLog::default();
        assert_eq!(deleted.due(shard, &Arc::default(), 0), None);
        assert_eq!(deleted.due(shard, &some, 0), Some(Due::Delete));
        let mut looked = Vec::new();
        deleted.0.insert(shard, Deletion { numbers: some.clone(), at_ms: 5, checks: 0 });
        for minute in 0..4 * 24 * 60 {
            if deleted.due(shard, &some, 5 + minute * 60_000) == Some(Due::Recheck) {
                looked.push(minute);
                deleted.0.entry(shard).and_modify(|known| known.checks += 1);
            }
        }
        assert_eq!(looked, [1, 10, 60, 480, 3_840]);
        assert_eq!(deleted.due(shard, &Arc::new(Numbers::of(vec![1, 2, 9])), 6), Some(Due::Delete));
        deleted.keep_only(&[]);
        assert_eq!(
            deleted.due(shard, &some, i64::MAX),
            Some(Due::Delete),
            "somebody else may have led it"
        );
    }
}
