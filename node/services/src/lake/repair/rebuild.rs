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
use tallymesh_storage::shard::history::lost::{Missing, Rebuilding, Remains};
use tallymesh_storage::windows::KeptFile;
use tokio::time::{Instant, sleep};

use super::{
    GiveUp, Repair, RepairOutcome, RepairProgress, Repaired, UPGRADE_FIRST, blocking, look, record,
    unavailable,
};
use crate::lake::unreadable_files::{Wanted, check_no_backup, check_no_copy};
use crate::lake::{FeedError, Feeder, MOVE_BYTES_MAX, Unopened, led, name_dimensions};

/// Memory for the windows of one step, in bytes. As much again may wait to be written.
const FOUND_BYTES_MAX: usize = if cfg!(test) { 2 << 10 } else { 32 << 20 };
/// Maximum number of files that one repair stages. The manifest of each snapshot lists them all.
const STAGED_FILES_MAX: usize = 2_048;
/// Maximum wait for one file of the windows that are left.
const FILE_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum wait for a step that keeps failing, and minimum number of attempts at it.
const FAILING_TIME_MAX: Duration = Duration::from_secs(600);
const ATTEMPTS_MIN: u32 = 3;
/// Limits of the pause between these attempts, which doubles.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(15);

/// Why a step of a rebuild has stopped.
enum Obstacle {
    /// This file of the finer grain is lost too.
    FinerLost(String),
    /// The store or the shard has not answered. The step can be repeated.
    Unread(Problem),
    Failed(Problem),
}

/// Decides whether to repeat a step. A rebuild waits for as long as it has worked, because that is
/// what beginning again would cost.
struct Patience {
    began: Instant,
    worked: Duration,
    /// Since when the current step fails, and how often it has.
    failing: Option<(Instant, u32)>,
}

impl Patience {
    fn new(now: Instant) -> Self {
        Self { began: now, worked: Duration::ZERO, failing: None }
    }

    fn succeeded(&mut self, now: Instant) {
        (self.worked, self.failing) = (now - self.began, None);
    }

    /// Returns the pause before the next attempt, if there is to be one.
    fn failed(&mut self, now: Instant) -> Option<Duration> {
        let (since, failures) = self.failing.get_or_insert((now, 0));
        let pause = PAUSE_MIN.saturating_mul(2_u32.saturating_pow(*failures)).min(PAUSE_MAX);
        *failures += 1;
        let is_worth_it = now - *since < self.worked.min(FAILING_TIME_MAX);
        (*failures < ATTEMPTS_MIN || is_worth_it).then_some(pause)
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
    /// Number of events in the windows that were found.
    found: u64,
}

impl Repair<'_> {
    /// Rebuilds a lost file, and those that share windows with it. Unless that finds all their
    /// events, they are only replaced if somebody gives them up.
    pub(super) async fn replace_lost(&self, first: &Arc<KeptFile>) -> Repaired {
        let Self { history, router, .. } = *self;
        if !router.agreed().state().all_read(FORMAT_REPAIR) {
            return RepairOutcome::Lost.of(&first.file.name, UPGRADE_FIRST);
        }
        // Those of an interrupted repair would take the room that this one needs.
        self.drop_staged().await;
        let mut rebuild = Rebuild {
            repair: self,
            first: &first.file,
            rebuilding: Rebuilding::new(first, FOUND_BYTES_MAX),
            feeder: Feeder::new(history, router, FILE_TIMEOUT),
            put_back: BTreeSet::new(),
            unwritten: Rebuilt::default(),
            staged: Vec::new(),
            found: 0,
        };
        let replaced = match rebuild.find_windows().await {
            Ok(()) => rebuild.replace().await,
            Err(Obstacle::FinerLost(name)) => {
                let why = format!("it needs {name}, which is lost too");
                Ok(rebuild.outcome(RepairOutcome::Lost, why))
            }
            Err(Obstacle::Unread(problem) | Obstacle::Failed(problem)) => Err(problem),
        };
        self.drop_staged().await;
        // The outcome names all files of the rebuild, or it would be tried again for each of them.
        replaced.unwrap_or_else(|problem| rebuild.outcome(RepairOutcome::Failed, problem.detail))
    }

    /// Drops the staged files. If this fails, maintenance does it.
    async fn drop_staged(&self) {
        if let Ok(Some(entry)) = look(self.router, self.shard, ShardState::dropping_staged).await {
            let _ = self.propose(entry.what, &[], |_| Ok(())).await;
        }
    }
}

impl Rebuild<'_> {
    /// Reads the finer grain step by step, and stages what does not fit into memory.
    async fn find_windows(&mut self) -> Result<(), Obstacle> {
        let Repair { router, shard, .. } = *self.repair;
        let mut patience = Patience::new(Instant::now());
        loop {
            match self.step().await {
                Ok(false) => return Ok(()),
                Ok(true) => {
                    patience.succeeded(Instant::now());
                    self.report(None);
                }
                Err(Obstacle::Unread(problem)) if led(router).contains(&shard) => {
                    let pause = patience.failed(Instant::now());
                    let pause = pause.ok_or_else(|| Obstacle::Unread(problem.clone()))?;
                    self.report(Some(problem.detail));
                    sleep(pause).await;
                }
                Err(obstacle) => return Err(obstacle),
            }
            if self.unwritten.bytes() >= FOUND_BYTES_MAX {
                let files = self.write().await.map_err(Obstacle::Failed)?;
                self.stage(files).await.map_err(Obstacle::Failed)?;
            }
        }
    }

    /// Finds the windows of a step, or learns of another lost file. Returns `false` at the end.
    async fn step(&mut self) -> Result<bool, Obstacle> {
        let Repair { router, shard, .. } = *self.repair;
        let rebuilding = self.rebuilding.clone();
        let remains = look(router, shard, move |state| rebuilding.remains(state)).await;
        let Some(Remains { finer, own, missing }) = remains.map_err(Obstacle::Unread)? else {
            return Ok(false);
        };
        let (own_files, feeder) = (own.files().to_vec(), &mut self.feeder);
        let missing = async {
            let missing = feeder.fold(finer, Wants::ALL, missing, Missing::add).await?;
            feeder.fold(own, Wants::ALL, missing, Missing::subtract).await
        };
        match missing.await {
            Ok(missing) => {
                let found = self.rebuilding.advance(missing);
                self.found += found.windows.values().map(|values| values.count).sum::<u64>();
                self.unwritten.add(found);
            }
            Err(FeedError::Unopened(unopened)) => self.get_past(unopened, &own_files).await?,
            Err(error) => return Err(Obstacle::Failed(unavailable(error.to_string()))),
        }
        Ok(true)
    }

    fn report(&self, waits_because: Option<String>) {
        *self.repair.order.progress.lock() = RepairProgress { rebuilt: self.found, waits_because };
    }

    /// Prepares another attempt at a step that could not open a file. The step's other files of the
    /// same grain are checked too, or each lost one would cost an attempt.
    async fn get_past(
        &mut self,
        Unopened { kept, why, .. }: Unopened,
        own_files: &[Arc<KeptFile>],
    ) -> Result<(), Obstacle> {
        if self.put_back.contains(&kept.file.name) || !self.is_lost(&kept).await? {
            return Err(Obstacle::Unread(unavailable(why)));
        }
        self.do_without(&kept).await?;
        for other in own_files.iter().filter(|other| other.file.name != kept.file.name) {
            if !self.feeder.has(other) && self.is_lost(other).await? {
                self.do_without(other).await?;
            }
        }
        Ok(())
    }

    async fn is_lost(&mut self, kept: &KeptFile) -> Result<bool, Obstacle> {
        let Repair { history, router, shard, .. } = *self.repair;
        history.is_lost(router, shard, kept).await.map_err(Obstacle::Unread)
    }

    /// Puts another lost file back, or else rebuilds it along with the first.
    async fn do_without(&mut self, kept: &Arc<KeptFile>) -> Result<(), Obstacle> {
        let (repair, name) = (self.repair, &kept.file.name);
        if repair.put_back_from_cache(kept).await == Ok(true)
            || repair.put_back_from_backup(kept).await == Ok(true)
        {
            self.put_back.insert(name.clone());
            // It may have read ahead while the file was still lost.
            self.feeder = Feeder::new(repair.history, repair.router, FILE_TIMEOUT);
        } else if kept.file.grain != self.first.grain {
            return Err(Obstacle::FinerLost(name.clone()));
        } else if !self.rebuilding.add(kept) {
            let why = format!("{name} was lost during the repair: try again");
            return Err(Obstacle::Failed(unavailable(why)));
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
                check_no_backup(order.backups, shard, Wanted::History(file.clone()))
                    .await
                    .map_err(unavailable)?;
            }
            // Somebody may have put a file back into the store since the rebuild began.
            for kept in Vec::from_iter(self.rebuilding.lost().cloned()) {
                if !history.is_lost(router, shard, &kept).await? {
                    let why =
                        format!("{} is back, or has been replaced: try again", kept.file.name);
                    return Err(unavailable(why));
                }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rebuild_waits_for_as_long_as_it_has_worked_within_limits() {
        for (worked, waited) in [(0, 3), (100, 105), (100_000, 600)] {
            let mut patience = Patience::new(Instant::now());
            let since = patience.began + Duration::from_secs(worked);
            patience.failed(patience.began);
            patience.succeeded(since);
            let mut now = since;
            while let Some(pause) = patience.failed(now) {
                now += pause;
            }
            assert_eq!((now - since).as_secs(), waited);
        }
    }
}
