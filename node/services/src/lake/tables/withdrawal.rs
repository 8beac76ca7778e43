//! Withdraws tables that cannot be updated for hours. Otherwise, programs that read them by path
//! would take old numbers for current ones, and find people who have been forgotten since.

use tallymesh_lake::copies::shard_of_copy;

use super::shared::place_of_part;
use super::sweep::{Sweeper, UNNEEDED_MS};
use super::{PublisherState, Tables};
use crate::config::tables::TableName;
use crate::lake::led;

/// A table is withdrawn once its updates have failed for this long, so queries that began before
/// have as much time as with any old snapshot. Failed updates make copies too, so it is repeated at
/// the same interval.
pub(super) const WITHDRAW_AFTER_MS: i64 = UNNEEDED_MS;

impl Tables {
    /// Withdraws the tables that are due. `now_ms` is from the monotonic clock.
    pub(super) async fn withdraw_stalled(&self, work: &mut PublisherState, now_ms: i64) {
        let (mut due, next_ms) = (Vec::new(), now_ms.saturating_add(WITHDRAW_AFTER_MS));
        for (name, known) in self.known.lock().iter_mut() {
            if known.failure.is_some() && *known.withdrawal_ms.get_or_insert(next_ms) <= now_ms {
                due.push(name.clone());
            }
        }
        for name in due {
            match self.withdraw(work, &name).await {
                Ok(false) => continue,
                Ok(true) => tracing::warn!(table = %name, "withdrew an outdated open table"),
                // This waits as long, or the next attempt might come just when the store is back
                // and the table is about to be published.
                Err(error) => {
                    tracing::warn!(table = %name, %error, "cannot withdraw an open table")
                }
            }
            if let Some(known) = self.known.lock().get_mut(&name) {
                known.withdrawal_ms = Some(next_ms);
            }
        }
    }

    /// Returns false if the next sweep has to continue. Fails if the store cannot be read.
    async fn withdraw(&self, work: &mut PublisherState, name: &TableName) -> Result<bool, String> {
        let (folder, is_shared) = (name.folder(), self.is_shared());
        // Listed first, so that no version is deleted that is published after the check below.
        let mut files = self.place.find(&format!("{folder}/metadata")).await?;
        // ClickHouse reads the highest version whatever the hint says, so all of them have to go.
        files.retain(|(file, _)| file.starts_with(&format!("{folder}/metadata/v")));
        let mut files: Vec<String> = files.into_iter().map(|(file, _)| file).collect();
        // The oldest go first, so that none of them ever becomes the highest.
        files.sort_unstable();
        let led = led(&self.router);
        if is_shared {
            // The other nodes may be publishing the table without this one.
            let since_ms = self.router.clock().wall_ms().saturating_sub(WITHDRAW_AFTER_MS);
            if self.announced(name).await?.is_some_and(|table| table.checked_ms > since_ms) {
                return Ok(false);
            }
            files.extend(led.iter().map(|shard| place_of_part(name, *shard)));
        }
        // Each node deletes only its own copies, because the others will name theirs again.
        let is_own = |file: &String| {
            !is_shared || shard_of_copy(file).is_some_and(|shard| led.contains(&shard))
        };
        let copies = self.place.find(&format!("{folder}/recent")).await?;
        files.extend(copies.into_iter().map(|(file, _)| file).filter(is_own));
        if self.is_here() {
            let links = self.place.find(&format!("{folder}/data")).await?;
            files.extend(links.into_iter().map(|(file, _)| file));
        }
        self.rebuild(work, name);
        let deleted = Sweeper::default().delete(&files, 0, |file| self.place.delete(file)).await;
        if let Err(error) = &deleted {
            tracing::warn!(table = %name, %error, "cannot delete the files of an outdated table");
        }
        Ok(deleted == Ok(true))
    }
}
