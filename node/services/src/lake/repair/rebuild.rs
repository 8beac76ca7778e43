//! Replaces lost files of windows by what the next finer grain has of them. The log has their number
//! of events, which proves whether that is everything.

use std::sync::Arc;
use std::time::Duration;

use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::audit::Author;
use tallymesh_cluster::meta::losses::Losses;
use tallymesh_lake::windows::rebuild::Rebuilt;
use tallymesh_lake::windows::write::Written;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{ENTRY_FILES_BYTES_MAX, HistoryEntry, HistoryFile, Move};
use tallymesh_protocol::log_format::FORMAT_REPAIR;
use tallymesh_protocol::time::Grain;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::lost::{Missing, Remains};

use super::{RepairOutcome, Repaired, blocking, look, record, unavailable};
use crate::lake::unreadable_files::check_no_copy;
use crate::lake::{FeedError, Feeder, History, apply, name_dimensions};

/// Maximum size of the lost files that are rebuilt together, in bytes. Parts of the same windows
/// shrink when they become one file, which has to fit into a log entry.
const LOST_BYTES_MAX: u64 = 2 * ENTRY_FILES_BYTES_MAX as u64;
const TOO_LARGE: &str = "too much is lost of the same time to rebuild it, although finer windows \
                         may have it all: put some of the files back from a backup, and try again";
/// Maximum wait for one file of the windows that are left.
const FILE_TIMEOUT: Duration = Duration::from_secs(600);

/// Why windows were not rebuilt.
enum Obstacle {
    /// Another file that is needed is lost too.
    Lost(HistoryFile),
    Permanent(&'static str),
    Transient(Problem),
}

impl From<Problem> for Obstacle {
    fn from(problem: Problem) -> Self {
        Self::Transient(problem)
    }
}

impl History {
    /// Rebuilds a lost file, and those that share windows with it. Unless that finds all their
    /// events, they are only replaced if somebody gives them up.
    pub(super) async fn replace_lost(
        self: &Arc<Self>,
        router: &ShardRouter,
        shard: ShardId,
        first: &HistoryFile,
        given_up_by: Option<&Author>,
    ) -> Result<Repaired, Problem> {
        if !router.agreed().state().all_read(FORMAT_REPAIR) {
            let why = "some nodes are of an older version: upgrade them first";
            return Ok(RepairOutcome::Lost.of(&first.name, why));
        }
        let swapped_index = look(router, shard, ShardState::swapped_index).await?;
        let mut lost = vec![first.clone()];
        let mut feeder = Feeder::new(self, router, FILE_TIMEOUT);
        let (written, obstacle) = loop {
            match self.rebuild(router, &mut feeder, shard, &lost).await {
                Ok(written) => break (written, None),
                Err(Obstacle::Permanent(why)) => break (None, Some(why)),
                Err(Obstacle::Lost(other)) if other.grain == first.grain => lost.push(other),
                Err(Obstacle::Lost(_)) => {
                    let why = "a file of its finer windows is lost too";
                    return Ok(RepairOutcome::Lost.of(&first.name, why));
                }
                Err(Obstacle::Transient(problem)) => return Err(problem),
            }
        };
        drop(feeder);
        let (content, file) = written.map(|Written { bytes, file }| (bytes, file)).unzip();
        let files = Vec::from_iter(lost.iter().map(|file| file.name.clone()));
        let found = file.as_ref().map_or(0, |file| file.events);
        let had: u64 = lost.iter().map(|file| file.events).sum();
        let (outcome, why) = if found == had {
            (RepairOutcome::Rebuilt, String::new())
        } else {
            let counted = || format!("finer windows have {found} of {had} events");
            let why = obstacle.map_or_else(counted, str::to_owned);
            let Some(by) = given_up_by else {
                return Ok(Repaired { outcome: RepairOutcome::Lost, files, why });
            };
            for file in &lost {
                check_no_copy(self, router, shard, file).await.map_err(unavailable)?;
            }
            record_loss(router, by, shard, &lost).await?;
            (RepairOutcome::GivenUp, why)
        };
        let _moves = self.lock_moves(shard).await;
        let (number, swapped_now) =
            look(router, shard, |state| (state.moves(), state.swapped_index())).await?;
        let entry = HistoryEntry { number, what: Move::ReplaceLost { names: files.clone(), file } };
        // A replay may have replaced some of the windows that were read.
        if swapped_now != swapped_index || !apply(router, shard, &entry, content.as_slice()).await {
            return Err(unavailable(format!("shard {shard} has not confirmed it: try again")));
        }
        files.iter().for_each(|name| self.forget_failures(name));
        tracing::warn!(%shard, ?files, had, found, "replaced lost files of windows, as requested");
        Ok(Repaired { outcome, files, why })
    }

    /// Writes what the finer grain has of some files, which is read an hour or a day at a time.
    async fn rebuild(
        &self,
        router: &ShardRouter,
        feeder: &mut Feeder,
        shard: ShardId,
        lost: &[HistoryFile],
    ) -> Result<Option<Written>, Obstacle> {
        let first = lost[0].clone();
        if first.grain == Grain::Minute {
            return Err(Obstacle::Permanent("minutes cannot be rebuilt"));
        }
        if lost.iter().map(|file| file.bytes).sum::<u64>() > LOST_BYTES_MAX {
            return Err(Obstacle::Permanent(TOO_LARGE));
        }
        let from_ms = lost.iter().map(|file| file.from_ms).fold(i64::MAX, i64::min);
        let to_ms = lost.iter().map(|file| file.to_ms).fold(i64::MIN, i64::max);
        let mut rebuilt = Rebuilt::default();
        for start_ms in (from_ms..to_ms).step_by(first.grain.ms() as usize) {
            let files = lost.to_vec();
            let remains = look(router, shard, move |state| state.remains(&files, start_ms)).await?;
            let Some(Remains { finer, own, missing }) = remains else { continue };
            let missing = async {
                let missing = feeder.fold(finer, Wants::ALL, missing, Missing::add).await?;
                feeder.fold(own, Wants::ALL, missing, Missing::subtract).await
            };
            match missing.await {
                Ok(missing) => rebuilt.add(start_ms, missing.into_windows()),
                Err(FeedError::Unopened(of)) if self.is_lost(router, shard, &of.kept).await? => {
                    return Err(Obstacle::Lost(of.kept.file.clone()));
                }
                Err(error) => return Err(unavailable(error.to_string()).into()),
            }
        }
        let (index, mut names) =
            look(router, shard, |state| (state.applied_index(), state.dimension_names())).await?;
        name_dimensions(router, shard, &mut names).await.map_err(unavailable)?;
        let written = blocking(move || rebuilt.write(&first, &names, shard, index)).await?;
        match written.map_err(|error| unavailable(error.to_string()))? {
            Some(written) if written.bytes.len() > ENTRY_FILES_BYTES_MAX => {
                Err(Obstacle::Permanent(TOO_LARGE))
            }
            written => Ok(written),
        }
    }
}

/// Has receipts name the times of these files. This comes before the shard drops them.
async fn record_loss(
    router: &ShardRouter,
    by: &Author,
    shard: ShardId,
    lost: &[HistoryFile],
) -> Result<(), Problem> {
    record(router, by, shard, &lost[0].name).await?;
    let now_ms = router.clock().wall_ms();
    let adding = Losses::adding_windows(router.agreed().state(), lost, now_ms);
    if let Some(command) = adding {
        router.decide(command).await.map_err(unavailable)?;
        router.has_heard(|state| Losses::adding_windows(state, lost, now_ms).is_none()).await;
    }
    Ok(())
}
