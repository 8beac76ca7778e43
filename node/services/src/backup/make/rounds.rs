//! Makes the shards and the metadata of a backup fit together.
//!
//! A shard that loses a file during the copy is saved again. It may then have seen definitions,
//! deletions and journey rows that the rest of the backup has not. So another round saves
//! everything again. That one is shorter, because it copies only what has changed.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::MetaState;

use super::hold;
use super::writer::{BackupWriter, Taken, take_all};
use crate::backup::manifest::SavedShard;
use crate::backup::record;
use crate::replay::order;

/// Maximum number of rounds.
const ROUNDS_MAX: u32 = 8;
/// Number of rounds that let journey rows move during the copy. A busy cluster may lose a file in
/// every round, so later ones hold the rows, and can then use a shard that was saved again.
const UNHELD_ROUNDS: u32 = 2;

/// All shards, and the metadata that goes with them.
pub struct Round<Shard> {
    pub shards: Vec<Shard>,
    /// It must be newer than all shards, or they could use definitions that it lacks. But it must
    /// not be much newer, or it would tell of replays that the shards have not seen.
    pub state: Arc<MetaState>,
    /// Orders that had ended before the shards were saved, and that a restore must not repeat.
    pub ended_orders: Vec<u64>,
}

/// The rounds of the backup that the record names.
pub struct Rounds<'a> {
    pub router: &'a ShardRouter,
    pub node: &'a str,
    pub began_ms: i64,
}

impl Rounds<'_> {
    /// Saves all shards for the first time.
    pub async fn first(&self) -> Result<Round<Taken>, String> {
        self.save(false).await
    }

    /// Copies the first round, and as many more as it takes.
    pub async fn copy(
        &self,
        writer: &BackupWriter<'_>,
        first: Round<Taken>,
    ) -> Result<Round<SavedShard>, String> {
        self.copy_with(first, |taken| copy_all(writer, taken)).await
    }

    /// Like [`Self::copy`], with a function in the place of `copy_all`.
    pub(in crate::backup) async fn copy_with<F>(
        &self,
        mut round: Round<Taken>,
        copy: impl Fn(Vec<Taken>) -> F,
    ) -> Result<Round<SavedShard>, String>
    where
        F: Future<Output = Result<(Vec<SavedShard>, bool), String>>,
    {
        let (mut number, mut keeps_hold) = (1, false);
        loop {
            let Round { shards: taken, mut state, ended_orders } = round;
            let mut copying = pin!(copy(taken));
            let (shards, mut has_moved_on) = loop {
                match tokio::time::timeout(hold::RENEW_EVERY, &mut copying).await {
                    Ok(copied) => break copied?,
                    Err(_) if keeps_hold => hold::set(self.router, self.node).await,
                    Err(_) => {}
                }
            };
            if keeps_hold {
                let newer = self.release().await?;
                if counts_alike(&state, &newer) {
                    (state, has_moved_on) = (newer, false);
                }
            }
            if !has_moved_on {
                return Ok(Round { shards, state, ended_orders });
            }
            if number == ROUNDS_MAX {
                return Err(format!(
                    "files disappeared in each of {ROUNDS_MAX} attempts, while metrics or settings \
                     were changed or events deleted: try again when that is over"
                ));
            }
            tracing::info!("a shard is newer than the rest of the backup; saving all again");
            number += 1;
            keeps_hold = number > UNHELD_ROUNDS;
            record::note_snapshots(self.router, self.node, self.began_ms, false).await?;
            round = self.save(keeps_hold).await?;
        }
    }

    async fn save(&self, keeps_hold: bool) -> Result<Round<Taken>, String> {
        hold::set(self.router, self.node).await;
        let ended_orders = order::ended_lately(self.router.agreed().state(), self.began_ms);
        let shards = take_all(self.router).await?;
        let state = if keeps_hold {
            self.router.catch_up().await?;
            self.router.agreed().state().clone()
        } else {
            self.release().await?
        };
        Ok(Round { shards, state, ended_orders })
    }

    /// Lets journey rows move again. Returns metadata that is newer than all snapshots so far.
    async fn release(&self) -> Result<Arc<MetaState>, String> {
        record::note_snapshots(self.router, self.node, self.began_ms, true).await?;
        let state = self.router.agreed().state().clone();
        hold::release(self.router, self.node).await;
        Ok(state)
    }
}

/// Copies the shards of a round. Also returns whether one was saved again at a later log index.
async fn copy_all(
    writer: &BackupWriter<'_>,
    taken: Vec<Taken>,
) -> Result<(Vec<SavedShard>, bool), String> {
    writer.begin_round(&taken);
    let (mut shards, mut has_moved_on) = (Vec::with_capacity(taken.len()), false);
    for shard in taken {
        let index = shard.1.applied_index;
        let saved = writer.copy(shard).await?;
        has_moved_on |= saved.applied_index != index;
        shards.push(saved);
    }
    Ok((shards, has_moved_on))
}

/// Whether definitions and settings are the same, and no replay or deletion has ended.
fn counts_alike(older: &MetaState, newer: &MetaState) -> bool {
    let orders = |state: &MetaState| -> BTreeMap<u64, bool> {
        let all = state.tenants.keys().flat_map(|tenant| order::all(state, tenant));
        all.map(|order| (order.number, order.is_running())).collect()
    };
    older.settings == newer.settings
        && older.tenants == newer.tenants
        && !has_any_ended(&orders(older), &orders(newer))
}

/// Both maps say of each order whether it runs. New orders do no harm: a restore starts them again.
fn has_any_ended(older: &BTreeMap<u64, bool>, newer: &BTreeMap<u64, bool>) -> bool {
    older.iter().any(|(number, runs)| *runs && newer.get(number) != Some(&true))
        || newer.iter().any(|(number, runs)| !runs && !older.contains_key(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_orders_that_end_call_for_another_round() {
        let older = BTreeMap::from([(1, false), (2, true)]);
        assert!(!has_any_ended(&older, &[(2, true), (3, true)].into()), "one pruned, one new");
        assert!(has_any_ended(&older, &[(2, false)].into()));
        assert!(has_any_ended(&older, &[(1, false)].into()), "ended and pruned");
        assert!(has_any_ended(&older, &[(2, true), (3, false)].into()), "begun and ended");
    }
}
