//! Maps each shard of this cluster to the ClickHouse shard that receives its rollups (the exported
//! windows). All versions of a window must end up on the same ClickHouse shard, no matter which
//! node writes them or how many shards are added later. So the cluster agrees on the mapping, by
//! the month of the window.

use serde::{Deserialize, Serialize};

use super::MetaState;

/// The number of ClickHouse shards that rollups are spread over, starting with a given month.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spread {
    /// The start of the month, UTC milliseconds; `i64::MIN` for all earlier data.
    pub from_ms: i64,
    pub over: u16,
}

/// The history of `Spread` values for one ClickHouse cluster and database, in order of time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Spreads(Vec<Spread>);

impl Spreads {
    /// Returns the index of the ClickHouse shard that stores those windows of `shard` that start at
    /// `start_ms`.
    pub fn place_of(&self, shard: u16, start_ms: i64) -> usize {
        let spread = self.0.iter().rev().find(|spread| spread.from_ms <= start_ms);
        spread.map_or(0, |spread| usize::from(shard % spread.over.max(1)))
    }

    /// The number of ClickHouse shards that new windows are spread over.
    pub fn over(&self) -> Option<u16> {
        self.0.last().map(|spread| spread.over)
    }

    /// The start of the newest spread, which may be in the future.
    pub fn newest_from_ms(&self) -> Option<i64> {
        self.0.last().map(|spread| spread.from_ms)
    }

    /// Appends `next` to the history, unless the number of ClickHouse shards is unchanged.
    ///
    /// # Errors
    /// Fails if versions of one window would end up on two ClickHouse shards.
    fn add(&mut self, next: Spread) -> Result<(), String> {
        match self.0.last() {
            // Several nodes may propose the same spread.
            Some(last) if last.over == next.over => return Ok(()),
            Some(last) if last.over > next.over => {
                return Err(format!(
                    "rollups are spread over {} ClickHouse shards, and only {} are configured",
                    last.over, next.over
                ));
            }
            Some(last) if last.from_ms >= next.from_ms => {
                return Err(
                    "the spread of rollups from that month on was changed already".to_owned()
                );
            }
            _ => self.0.push(next),
        }
        Ok(())
    }
}

impl MetaState {
    pub(super) fn spread(&mut self, place: String, spread: Spread) -> Result<(), String> {
        if !self.is_bootstrapped() {
            return Err("there is no cluster yet".to_owned());
        }
        self.clickhouse.entry(place).or_default().add(spread)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_keeps_its_clickhouse_shard_when_shards_are_added() {
        let mut spreads = Spreads::default();
        assert_eq!((spreads.place_of(5, 0), spreads.over()), (0, None));
        spreads.add(Spread { from_ms: i64::MIN, over: 2 }).expect("the first");
        spreads.add(Spread { from_ms: 100, over: 3 }).expect("one more");
        spreads.add(Spread { from_ms: 200, over: 3 }).expect("somebody else says so too");
        assert_eq!([-1, 99, 100, 300].map(|start_ms| spreads.place_of(5, start_ms)), [1, 1, 2, 2]);
        assert_eq!(
            (0..6).map(|shard| spreads.place_of(shard, 100)).collect::<Vec<_>>(),
            [0, 1, 2, 0, 1, 2]
        );
        for refused in [Spread { from_ms: 300, over: 2 }, Spread { from_ms: 100, over: 4 }] {
            spreads.add(refused).expect_err("windows would be in two places");
        }
        assert_eq!(spreads.over(), Some(3));
    }
}
