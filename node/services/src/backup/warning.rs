//! What `/health` says about backups.

use std::time::Duration;

use tallymesh_protocol::time::rfc3339;

use super::Backups;
use super::record::Record;

/// How long after a node's start the cluster's first scheduled backup must have begun.
const FIRST_WITHIN: Duration = Duration::from_secs(600);
/// The likely remedy when a scheduled backup is not even attempted.
const SCHEDULE_HINT: &str = "check that every node has the same `[backup]` settings";

impl Backups {
    /// A message for operators in `/health`, if something is wrong.
    pub fn warning(&self) -> Option<String> {
        let (record, now_ms) =
            (Record::of(self.router.agreed().state()), self.router.clock().wall_ms());
        if let Some(failure) = &record.failure {
            return Some(format!(
                "the backup of {} failed: {}",
                rfc3339(failure.at_ms),
                failure.why
            ));
        }
        if let Some(why) = &*self.unusable.lock() {
            return Some(format!("this node cannot use `backup.url`: {why}"));
        }
        let every_ms = self.config.every.as_ms() as i64;
        let last_ms = record.configured_ms();
        let uptime = self.router.clock().monotonic().saturating_sub(self.started);
        if every_ms > 0 && last_ms.is_none() && record.running.is_none() && uptime > FIRST_WITHIN {
            return Some(format!("backups are scheduled, but none has been made: {SCHEDULE_HINT}"));
        }
        let is_late =
            every_ms > 0 && last_ms.is_some_and(|last_ms| now_ms - last_ms > 2 * every_ms);
        if is_late {
            return Some(format!(
                "the last backup is from {}, but one is due every {}: {SCHEDULE_HINT}",
                rfc3339(last_ms.unwrap_or_default()),
                self.config.every
            ));
        }
        // Any other place may have been moved away on purpose.
        if let Some(why) = self.erasures_failure.lock().as_ref().filter(|_| !self.url().is_empty())
        {
            return Some(format!(
                "a restore may bring back forgotten people or revoked keys, because this node \
                 cannot record them at `backup.url`: {why}"
            ));
        }
        if let Some(made_ms) = self.lacking(&record) {
            return Some(format!(
                "`backup.url` lacks the backup of {}, so forgotten people and revoked keys may go \
                 unrecorded: make a backup if the setting is new, or else check that the place is \
                 mounted, and that all nodes share it",
                rfc3339(made_ms)
            ));
        }
        let last = record.last?;
        if last.missing_files > 0 {
            let files = last.missing_files;
            return Some(format!(
                "the last backup lacks {files} history files that are lost or archived"
            ));
        }
        let advice = "run `tallymesh lake repair`, and make another one";
        last.lacks_rows.then(|| format!("the last backup lacks damaged journey rows: {advice}"))
    }
}
