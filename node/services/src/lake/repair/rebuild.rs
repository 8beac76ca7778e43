//! Replaces lost files of windows by what the next finer grain has of them. The log has their number
//! of events, which proves whether that is everything.
//!
//! What does not fit into memory is staged through the log, a file at a time. The last entry swaps
//! all of it in, so no reader sees half a repair.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::audit::Author;
use tallymesh_cluster::meta::losses::Losses;
use tallymesh_lake::windows::rebuild::{Rebuilt, Replacing};
use tallymesh_lake::windows::write::Written;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{ENTRY_FILES_BYTES_MAX, HistoryFile, Move};
use tallymesh_protocol::log_format::FORMAT_REPAIR;
use tallymesh_protocol::time::Grain;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::lost::{Missing, Rebuilding, Remains};
use tallymesh_storage::windows::KeptFile;

use super::{
    GiveUp, Repair, RepairOutcome, Repaired, UPGRADE_FIRST, blocking, look, record, unavailable,
};
use crate::lake::unreadable_files::{check_no_backup, check_no_copy};
use crate::lake::{FeedError, Feeder, MOVE_BYTES_MAX, Unopened, name_dimensions};

/// Memory for the windows of one step, in bytes. As much again may wait to be written.
const FOUND_BYTES_MAX: usize = if cfg!(test) { 2 << 10 } else { 32 << 20 };
/// Maximum number of files that one repair stages. The manifest of each snapshot lists them all.
const STAGED_FILES_MAX: usize = 2_048;
/// Maximum wait for one file of the windows that are left.
const FILE_TIMEOUT: Duration = Duration::from_secs(600);

/// Why a rebuild has stopped.
enum Obstacle {
    /// This file of the finer grain is lost too.
    FinerLost(String),
    Failed(Problem),
}

impl From<Problem> for Obstacle {
    fn from(problem: Problem) -> Self {
        Self::Failed(problem)
    }
}

/// The rebuild of a lost file, and of those that share windows with it.
struct Rebuild<'a> {
    repair: &'a Repair<'a>,
    first: &'a HistoryFile,
    rebuilding: Rebuilding,
    feeder: Feeder,
    /// Names of the files that were put back on the way.
    put_back: BTreeSet<String>,
    unwritten: Rebuilt,
    staged: Vec<HistoryFile>,
}

impl Repair<'_> {
    /// Rebuilds a lost file, and those that share windows with it. Unless that finds all their
    /// events, they are only replaced if somebody gives them up.
    pub(super) async fn replace_lost(&self, first: &Arc<KeptFile>) -> Result<Repaired, Problem> {
        let Self { history, router, shard, .. } = *self;
        if !router.agreed().state().all_read(FORMAT_REPAIR) {
            return Ok(RepairOutcome::Lost.of(&first.file.name, UPGRADE_FIRST));
        }
        let mut rebuild = Rebuild {
            repair: self,
            first: &first.file,
            rebuilding: Rebuilding::new(first, FOUND_BYTES_MAX),
            feeder: Feeder::new(history, router, FILE_TIMEOUT),
            put_back: BTreeSet::new(),
            unwritten: Rebuilt::default(),
            staged: Vec::new(),
        };
        let repaired = match rebuild.find_windows().await {
            Ok(()) => rebuild.replace().await,
            Err(Obstacle::FinerLost(name)) => {
                let why = format!("it needs {name}, which is lost too");
                Ok(rebuild.outcome(RepairOutcome::Lost, why))
            }
            Err(Obstacle::Failed(problem)) => Err(problem),
        };
        if let Ok(Some(entry)) = look(router, shard, ShardState::dropping_staged).await {
            // If this fails, maintenance drops them.
            let _ = self.propose(entry.what, &[], |_| Ok(())).await;
        }
        repaired
    }
}

impl Rebuild<'_> {
    /// Reads the finer grain step by step, and stages what does not fit into memory.
    async fn find_windows(&mut self) -> Result<(), Obstacle> {
        let Repair { router, shard, .. } = *self.repair;
        loop {
            let rebuilding = self.rebuilding.clone();
            let remains = look(router, shard, move |state| rebuilding.remains(state)).await?;
            let Some(Remains { finer, own, missing }) = remains else { return Ok(()) };
            let (own_files, feeder) = (own.files().to_vec(), &mut self.feeder);
            let missing = async {
                let missing = feeder.fold(finer, Wants::ALL, missing, Missing::add).await?;
                feeder.fold(own, Wants::ALL, missing, Missing::subtract).await
            };
            match missing.await {
                Ok(missing) => self.unwritten.add(self.rebuilding.advance(missing)),
                Err(FeedError::Unopened(unopened)) => self.get_past(unopened, &own_files).await?,
                Err(error) => return Err(unavailable(error.to_string()).into()),
            }
            if self.unwritten.bytes() >= FOUND_BYTES_MAX {
                let files = self.write().await?;
                self.stage(files).await?;
            }
        }
    }

    /// Prepares another attempt at a step that could not open a file. The step's other files of the
    /// same grain are checked too, or each lost one would cost an attempt.
    async fn get_past(
        &mut self,
        Unopened { kept, why, .. }: Unopened,
        own_files: &[Arc<KeptFile>],
    ) -> Result<(), Obstacle> {
        let Repair { history, router, shard, .. } = *self.repair;
        if self.put_back.contains(&kept.file.name) || !history.is_lost(router, shard, &kept).await?
        {
            return Err(unavailable(why).into());
        }
        self.do_without(&kept).await?;
        for other in own_files.iter().filter(|other| other.file.name != kept.file.name) {
            if !self.feeder.has(other) && history.is_lost(router, shard, other).await? {
                self.do_without(other).await?;
            }
        }
        Ok(())
    }

    /// Puts another lost file back, or else rebuilds it along with the first.
    async fn do_without(&mut self, kept: &Arc<KeptFile>) -> Result<(), Obstacle> {
        let (repair, name) = (self.repair, &kept.file.name);
        if repair.put_back_from_cache(kept).await?
            || repair.put_back_from_backup(kept).await == Ok(true)
        {
            self.put_back.insert(name.clone());
            // It may have read ahead while the file was still lost.
            self.feeder = Feeder::new(repair.history, repair.router, FILE_TIMEOUT);
        } else if kept.file.grain != self.first.grain {
            return Err(Obstacle::FinerLost(name.clone()));
        } else if !self.rebuilding.add(kept) {
            return Err(unavailable(format!("{name} was lost during the repair: try again")).into());
        }
        Ok(())
    }

    /// Writes the windows that are in no file yet.
    async fn write(&mut self) -> Result<Vec<Written>, Problem> {
        let Repair { router, shard, .. } = *self.repair;
        let (applied_index, mut names) =
            look(router, shard, |state| (state.applied_index(), state.dimension_names())).await?;
        name_dimensions(router, shard, &mut names).await.map_err(unavailable)?;
        let (lost, bytes_max) = (self.first.clone(), ENTRY_FILES_BYTES_MAX);
        let replacing = Replacing { lost, names, shard, applied_index, bytes_max };
        let unwritten = std::mem::take(&mut self.unwritten);
        let written = blocking(move || unwritten.write(&replacing)).await?;
        written.map_err(|error| unavailable(error.to_string()))
    }

    async fn stage(&mut self, files: Vec<Written>) -> Result<(), Problem> {
        for Written { bytes, file } in files {
            if self.staged.len() == STAGED_FILES_MAX {
                return Err(unavailable(
                    "too much is lost of the same time to rebuild it: put some of the files back",
                ));
            }
            // A nearly full disk has history deleted, and soon refuses events.
            if self.repair.history.disk_budget.spare_bytes() < MOVE_BYTES_MAX {
                let why = "the disk of the shard's leader has no room for the rebuilt files";
                return Err(unavailable(why));
            }
            let what = Move::Stage { file: file.clone() };
            self.repair.propose(what, &[bytes], self.is_current()).await?;
            self.staged.push(file);
            let (shard, staged) = (self.repair.shard, self.staged.len());
            tracing::info!(%shard, lost = self.first.name, staged, "staged a rebuilt file");
        }
        Ok(())
    }

    /// Swaps the new files in for the lost ones, if they have all events or the rest is given up.
    async fn replace(&mut self) -> Result<Repaired, Problem> {
        let Repair { history, router, shard, order } = *self.repair;
        let mut files = self.write().await?;
        let rebuilt = self.staged.iter().chain(files.iter().map(|written| &written.file));
        let found: u64 = rebuilt.map(|file| file.events).sum();
        let had: u64 = self.rebuilding.files().map(|file| file.events).sum();
        let why = match self.first.grain {
            Grain::Minute => "minutes cannot be rebuilt".to_owned(),
            _ => format!("finer windows have {found} of {had} events"),
        };
        let repaired = match order.give_up {
            _ if found == had => self.outcome(RepairOutcome::Rebuilt, String::new()),
            GiveUp::Anything => self.outcome(RepairOutcome::GivenUp, why),
            _ => return Ok(self.outcome(RepairOutcome::Lost, why)),
        };
        let (content, file) = files.pop().map(|Written { bytes, file }| (bytes, file)).unzip();
        self.stage(files).await?;
        if found != had {
            let lost = Vec::from_iter(self.rebuilding.files().cloned());
            for file in &lost {
                check_no_copy(history, router, shard, file).await.map_err(unavailable)?;
                check_no_backup(order.backups, shard, file).await.map_err(unavailable)?;
            }
            // A recorded loss stays, even if the files do.
            look(router, shard, self.is_current()).await??;
            record_loss(router, order.by, shard, &lost).await?;
        }
        let staged = self.staged.iter().map(|file| file.name.clone()).collect();
        let what = Move::ReplaceLost { names: repaired.files.clone(), staged, file };
        self.repair.propose(what, content.as_slice(), self.is_current()).await?;
        repaired.files.iter().for_each(|name| history.forget_failures(name));
        let files = &repaired.files;
        tracing::warn!(%shard, ?files, had, found, "replaced lost files of windows, as requested");
        Ok(repaired)
    }

    /// Returns a check that the windows which were found are still those of the lost files.
    fn is_current(&self) -> impl FnOnce(&ShardState) -> Result<(), Problem> + Send + use<> {
        let rebuilding = self.rebuilding.clone();
        let why = "a replay, a deletion or the retention has changed the lost files: try again";
        move |state| rebuilding.is_current(state).then_some(()).ok_or_else(|| unavailable(why))
    }

    fn outcome(&self, outcome: RepairOutcome, why: String) -> Repaired {
        let files = self.rebuilding.files().map(|file| file.name.clone()).collect();
        Repaired { outcome, files, why }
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
