//! Repairs files of journey rows. Only their own replica has them, so one is put back from what is
//! still open or from a backup that this replica made. Otherwise its damaged blocks are rebuilt
//! from raw events (`rebuild`), or given up as far as those are gone.

mod rebuild;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tallymesh_actors::ShardRouter;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::rfc3339;
use tallymesh_storage::StorageError;
use tallymesh_storage::files::{FileRef, ShardFiles};
use tallymesh_storage::journeys::{LostRows, RebuiltRows, RowFile};
use tallymesh_storage::shard::ShardState;
use tokio::time::timeout;

use super::put_back::save;
use super::{GiveUp, Repair, RepairOutcome, Repaired, blocking, look, record, unavailable};
use crate::lake::SHARD_TIMEOUT;
use crate::lake::unreadable_files::{Wanted, other_replicas, own_file};
use rebuild::NotRebuilt;

const NO_EVENTS: &str = "the raw events of these journey rows are gone";
const REWRITTEN: &str = "the journey rows were rewritten meanwhile: try again";
const EVERYWHERE: &str = "no replica has all journey rows; if these are given up, the others \
                          are rebuilt from this one, even if they lack different ones";

fn directory(router: &ShardRouter, shard: ShardId) -> Result<ShardFiles, Problem> {
    let dir = router.local().shard(shard).map(|running| running.parts.snapshots.files().clone());
    dir.ok_or_else(|| unavailable(format!("shard {shard} has moved away")))
}

fn failed(error: StorageError) -> Problem {
    unavailable(error.to_string())
}

/// Reads all files of rows of the replica on this node, and returns the broken ones.
pub(super) async fn broken_row_files(
    router: &ShardRouter,
    shard: ShardId,
) -> Result<Vec<RowFile>, Problem> {
    let dir = directory(router, shard)?;
    let files = router.local().glance(shard, ShardState::row_files).unwrap_or_default();
    let broken = move |file: RowFile| Ok(file.is_broken(&dir)?.then_some(file));
    let all = move || files.into_iter().map(broken).filter_map(Result::transpose).collect();
    blocking::<Result<_, _>>(all).await?.map_err(failed)
}

/// Says why some of the lost rows cannot be rebuilt. `None` if all are.
fn shortfall(rebuilt: &RebuiltRows) -> Option<String> {
    let until = rfc3339(rebuilt.missing_until_ms()?);
    Some(match rebuilt.rows() {
        0 => NO_EVENTS.to_owned(),
        rows => format!(
            "raw events may lack some of these journey rows up to {until}; giving them up keeps \
             the {rows} that can be rebuilt"
        ),
    })
}

/// What the search for a copy of a file has come to.
enum Search {
    PutBack,
    /// With the reason if backups could not be searched.
    NoCopy(Option<String>),
}

impl Repair<'_> {
    /// Repairs a file of a shard that this node leads.
    pub(super) async fn row_file(&self, file: RowFile) -> Result<Repaired, Problem> {
        let Self { router, shard, order, .. } = *self;
        let (name, own) = (self.name_of(&file), (file.clone(), directory(router, shard)?));
        if !blocking(move || own.0.is_broken(&own.1)).await?.map_err(failed)? {
            return Ok(RepairOutcome::Intact.of(&name, ""));
        }
        let Search::NoCopy(mut doubt) = self.put_back_copy(&file).await? else {
            return Ok(RepairOutcome::PutBack.of(&name, ""));
        };
        // These would be rebuilt or given up along with it, so their copies come first, too.
        let mut searched = BTreeSet::from([file.file().clone()]);
        for other in self.lost_around(&file).await?.files() {
            if doubt.is_none()
                && searched.insert(other.file().clone())
                && let Search::NoCopy(why) = self.put_back_copy(&other).await?
            {
                doubt = why;
            }
        }
        let (lost_before, rebuilt) = (self.placeholders().await?, self.rebuild_rows(&file).await);
        let why = match &rebuilt {
            Ok(rebuilt) if let Some(why) = shortfall(rebuilt) => why,
            Ok(rebuilt) => {
                self.swap_in(rebuilt).await?;
                let rows = rebuilt.rows();
                tracing::warn!(file = name, rows, "journey rows were rebuilt from raw events");
                return Ok(self.outcome_of(RepairOutcome::Rebuilt, &name, Some(rebuilt), ""));
            }
            Err(NotRebuilt::Never(why)) => format!("these journey rows are not rebuilt: {why}"),
            Err(NotRebuilt::Busy(why) | NotRebuilt::Failed(why)) => format!(
                "these journey rows cannot be rebuilt now: {why}. To do without them, use \
                 `--give-up --no-rebuild`"
            ),
        };
        let lost =
            |why: &str| self.outcome_of(RepairOutcome::Lost, &name, rebuilt.as_ref().ok(), why);
        if let Some(cluster) = router.cluster()
            && let [node, ..] = &cluster.may_have_all_rows(shard).await[..]
        {
            return Ok(lost(&format!(
                "another replica may have these journey rows: this one is rebuilt once {node} is \
                 up and intact"
            )));
        }
        if let Err(NotRebuilt::Busy(_) | NotRebuilt::Failed(_)) = rebuilt {
            return Ok(RepairOutcome::Failed.of(&name, &why));
        }
        let is_alone = other_replicas(router, shard).is_empty();
        let why = if is_alone { why } else { format!("{why}; {EVERYWHERE}") };
        if order.give_up != GiveUp::Anything || doubt.is_some() {
            return Ok(lost(&why).doubting(doubt));
        }
        let mut files = rebuilt.iter().flat_map(|rebuilt| rebuilt.lost().files());
        if files.any(|file| !searched.contains(file.file())) {
            return Err(unavailable("more journey rows were found damaged: try again"));
        }
        record(router, order.by, shard, &name).await?;
        if let Ok(rebuilt) = &rebuilt {
            self.swap_in(rebuilt).await?;
        } else {
            file.give_up();
            self.save_rows(&lost_before).await?;
        }
        tracing::warn!(file = name, "damaged journey rows were given up");
        Ok(self.outcome_of(RepairOutcome::GivenUp, &name, rebuilt.as_ref().ok(), &why))
    }

    fn name_of(&self, file: &RowFile) -> String {
        own_file(self.shard, &file.file().name)
    }

    async fn row_files(&self) -> Result<Vec<RowFile>, Problem> {
        look(self.router, self.shard, ShardState::row_files).await
    }

    async fn lost_around(&self, file: &RowFile) -> Result<LostRows, Problem> {
        let (file, all) = (file.clone(), self.row_files().await?);
        blocking(move || LostRows::around(&file, &all)).await
    }

    /// The same outcome for the file that was asked for, and all that were rebuilt with it.
    fn outcome_of(
        &self,
        outcome: RepairOutcome,
        name: &str,
        rebuilt: Option<&Arc<RebuiltRows>>,
        why: &str,
    ) -> Repaired {
        let others =
            rebuilt.iter().flat_map(|all| all.lost().files()).map(|file| self.name_of(&file));
        let mut repaired = outcome.of(name, why);
        repaired.files.extend(others.filter(|other| other != name));
        repaired
    }

    /// Replaces damaged files, and gives up the rows that are still missing.
    async fn swap_in(&self, rebuilt: &Arc<RebuiltRows>) -> Result<(), Problem> {
        let (local, lost_before) = (self.router.local(), self.placeholders().await?);
        if !local.has_room_for(rebuilt.bytes()) {
            return Err(unavailable("the disk has no room for the journey rows"));
        }
        let staged = rebuilt.clone();
        if !look(self.router, self.shard, move |state| state.stage_rebuilt_rows(&staged)).await? {
            return Err(unavailable(REWRITTEN));
        }
        self.save_rows(&lost_before).await?;
        let now = self.row_files().await?;
        let is_left = |old: RowFile| now.iter().any(|file| file.file() == old.file());
        if rebuilt.lost().files().any(is_left) { Err(unavailable(REWRITTEN)) } else { Ok(()) }
    }

    /// Puts a broken file back if there is a copy of it, or of the file that it stands for.
    async fn put_back_copy(&self, file: &RowFile) -> Result<Search, Problem> {
        let (name, dir) = (self.name_of(file), directory(self.router, self.shard)?);
        let (own, lost_before) = ((file.clone(), dir.clone()), self.placeholders().await?);
        let in_backups =
            |wanted: &FileRef| self.order.backups.copy_of(self.shard, Wanted::Rows(wanted.clone()));
        let copy = match file.origin() {
            Some(origin) => in_backups(origin).await,
            None if file.is_lost() => Ok(None),
            None => match blocking(move || own.0.copy_here(&own.1)).await? {
                Some(copy) => Ok(Some(copy)),
                None => in_backups(file.file()).await,
            },
        };
        let Ok(Some(copy)) = copy else { return Ok(Search::NoCopy(copy.err())) };
        if file.is_lost() {
            let placeholder = file.clone();
            let rows = blocking(move || RebuiltRows::from_copy(&placeholder, &copy)).await?;
            let Some(rows) = rows else { return Ok(Search::NoCopy(None)) };
            self.swap_in(&Arc::new(rows)).await?;
        } else {
            self.put_back_rows(&name, file.clone(), dir, copy).await?;
            self.save_rows(&lost_before).await?;
        }
        tracing::warn!(file = name, "a damaged or missing file of journey rows was put back");
        Ok(Search::PutBack)
    }

    async fn put_back_rows(
        &self,
        name: &str,
        file: RowFile,
        dir: ShardFiles,
        copy: Bytes,
    ) -> Result<(), Problem> {
        let local = self.router.local();
        let refused = |why: &str| unavailable(format!("{name} cannot be put back: {why}"));
        if !local.has_room_for(copy.len() as u64) {
            return Err(refused("the disk has no room for it"));
        }
        // A damaged replica of a fleet is rebuilt from another one.
        let lock = timeout(SHARD_TIMEOUT, local.lock_directory(self.shard)).await.ok().flatten();
        let is_current = directory(self.router, self.shard)?.is_same(&dir);
        let lock = lock.filter(|_| is_current);
        let lock = lock.ok_or_else(|| refused("its replica is being replaced; try again"))?;
        let (put, _) = blocking(move || (file.put_back(&dir, &copy), lock)).await?;
        let is_back = put.map_err(|error| refused(&error.to_string()))?;
        is_back.then_some(()).ok_or_else(|| unavailable(REWRITTEN))
    }

    /// The placeholders of rows that are lost, and that nobody has given up.
    async fn placeholders(&self) -> Result<BTreeSet<FileRef>, Problem> {
        let lost = self.row_files().await?.into_iter().filter(RowFile::is_lost);
        Ok(lost.map(|file| file.file().clone()).collect())
    }

    /// Completes a repair with a snapshot. It fails if an earlier one has dropped rows meanwhile.
    async fn save_rows(&self, lost_before: &BTreeSet<FileRef>) -> Result<(), Problem> {
        let running = self.router.local().shard(self.shard);
        let running = running.ok_or_else(|| unavailable("the shard has moved away"))?;
        save(&running).await.map_err(unavailable)?;
        let lost = self.placeholders().await?;
        lost.is_subset(lost_before).then_some(()).ok_or_else(|| unavailable(REWRITTEN))
    }
}
