//! Finds the requests that a node has missed, before `cluster recover` or `salvage` makes its
//! metadata that of the cluster. Such metadata is much like that of a backup.

use std::time::Duration;

use tallymesh_cluster::meta::{MetaState, MissedChanges};
use tallymesh_protocol::time::rfc3339;

use super::ErasureLog;
use super::repeat::{Reach, people, repeat};
use super::writer::MARGIN_MS;
use crate::backup::Backups;
use crate::backup::place::Place;
use crate::backup::probe::Opener;
use crate::backup::record::Record;
use crate::backup::vault::{Vault, time_of};
use crate::config::backup::as_path;
use crate::replay::order::erasures::Erasures;

/// How long the place may take to be opened and read. The cluster is down meanwhile.
const READ_TIME_MAX: Duration = Duration::from_secs(60);
const SPARSE: &str = "Warning: without `backup.url`, only the node that made the last backup \
                      records requests. If that was this one, none that it missed are on record.";

/// Which requests the operator does not want to be repeated.
#[derive(Clone, Copy, Debug, Default)]
pub struct Exceptions {
    pub with_forgotten_people: bool,
    pub with_revoked_keys: bool,
}

/// What a recovery repeats.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Missed {
    pub changes: MissedChanges,
    /// Number of people who are forgotten again.
    pub people: usize,
    /// All that operators need to know of it, as lines.
    pub notes: Vec<String>,
}

impl Backups {
    /// What this node has missed. `state` is the metadata that it would continue with.
    ///
    /// # Errors
    /// The place of the backups cannot be read. The message says how to continue without it.
    pub async fn missed(&self, state: MetaState, but: Exceptions) -> Result<Missed, String> {
        let now_ms = self.router.clock().wall_ms();
        Missed::find_with(&self.opener, &self.config.url, state, but, now_ms).await
    }
}

impl Missed {
    /// Like [`Backups::missed`], for a node that is stopped. `url` is its `backup.url`.
    ///
    /// # Errors
    /// The same.
    pub async fn find(
        url: &str,
        state: MetaState,
        but: Exceptions,
        now_ms: i64,
    ) -> Result<Self, String> {
        Self::find_with(&Opener::default(), url, state, but, now_ms).await
    }

    async fn find_with(
        opener: &Opener,
        url: &str,
        state: MetaState,
        but: Exceptions,
        now_ms: i64,
    ) -> Result<Self, String> {
        if but.with_forgotten_people && but.with_revoked_keys {
            return Ok(Self::unknown("As you requested, nothing is looked up"));
        }
        // The record lacks the endpoint of a bucket, and a directory may be on another machine.
        let last = Record::of(&state).last.map(|last| last.place);
        let directory = last.as_deref().filter(|last| as_path(last).is_some());
        let read = async {
            let place = match (url, directory) {
                ("", Some(directory)) => opener.open_existing(directory).await.ok(),
                ("", None) => None,
                _ => Some(opener.open_existing(url).await?),
            };
            match (place, &last) {
                (Some(place), _) => {
                    let is_sparse = url.is_empty() && state.present().count() > 1;
                    let mut missed = Self::read(&place, state, but, now_ms).await?;
                    missed.notes.extend(is_sparse.then(|| SPARSE.to_owned()));
                    Ok(missed)
                }
                (None, None) => {
                    Ok(Self::unknown("Without `backup.url`, no requests are on record"))
                }
                (None, Some(last)) => Ok(Self::unknown(&format!(
                    "Requests may be on record in {last}, but this node needs `backup.url` to read \
                     them"
                ))),
            }
        };
        let late = |_| Err(format!("it took more than {} s", READ_TIME_MAX.as_secs()));
        tokio::time::timeout(READ_TIME_MAX, read).await.unwrap_or_else(late).map_err(|why| {
            format!(
                "cannot read beside the backups who was forgotten and which keys were revoked: \
                 {why}. Try again, or pass --with-forgotten-people and --with-revoked-keys and \
                 repeat those requests yourself"
            )
        })
    }

    fn unknown(why: &str) -> Self {
        let note = format!(
            "{why}. If this node lacks any requests to forget people or to revoke keys, the people \
             return and the keys work again until you repeat them."
        );
        Self { notes: vec![note], ..Self::default() }
    }

    async fn read(
        place: &Place,
        mut state: MetaState,
        but: Exceptions,
        now_ms: i64,
    ) -> Result<Self, String> {
        let (vault, name) = (Vault::new(place, &state.cluster_id), place.name());
        let (log, backups) = (ErasureLog::of(&vault), vault.backups().await?);
        let Some((oldest, newest)) = backups.first().zip(backups.last()) else {
            return Ok(Self::unknown(&format!(
                "{name} has no backup of this cluster, so no requests are on record"
            )));
        };
        let mut missed = Self::default();
        let known = Record::of(&state).last;
        if time_of(newest) > known.and_then(|known| time_of(&known.id)) {
            missed.notes.push(format!(
                "This node does not know of the backup {newest} in {name}. Restoring that may lose \
                 less."
            ));
        }
        let seen_ms = seen_ms(&state);
        if let Some(from_ms) = time_of(oldest).map(|ms| ms - MARGIN_MS).filter(|ms| *ms > seen_ms) {
            missed.notes.push(format!(
                "Warning: {name} only has the requests since {}. If this node lacks earlier ones, \
                 repeat them from your own records.",
                rfc3339(from_ms)
            ));
        }
        if but.with_forgotten_people {
            missed.notes.push("Forgotten people may return, as you requested.".to_owned());
        } else {
            missed.forget(&log, &mut state, seen_ms, now_ms).await?;
        }
        if but.with_revoked_keys {
            missed.notes.push("Revoked keys may work again, as you requested.".to_owned());
        } else {
            missed.end_keys(&log, &mut state, now_ms).await?;
        }
        Ok(missed)
    }

    async fn forget(
        &mut self,
        log: &ErasureLog<'_>,
        state: &mut MetaState,
        seen_ms: i64,
        now_ms: i64,
    ) -> Result<(), String> {
        let later = log.since(state, seen_ms).await?;
        let (name, first_ms) = (log.place.name(), later.times().min());
        let (forgotten, commands) = repeat(state, later, Reach::UntilRequest, seen_ms, now_ms);
        self.notes.push(match forgotten.last_ms {
            Some(last_ms) => format!(
                "The cluster forgets {} again, whose requests this node lacks. The last one on \
                 record in {name} is from {}: repeat any later ones.",
                people(forgotten.queued),
                rfc3339(last_ms)
            ),
            None => {
                format!(
                "This node lacks no request to forget people that is on record in {name}. If there \
                 were others, repeat them."
            )
            }
        });
        self.notes.extend(forgotten.advice(first_ms.unwrap_or(now_ms)));
        (self.people, self.changes.commands) = (forgotten.queued, commands);
        Ok(())
    }

    async fn end_keys(
        &mut self,
        log: &ErasureLog<'_>,
        state: &mut MetaState,
        now_ms: i64,
    ) -> Result<(), String> {
        let had_admin = state.has_admin_key(None);
        let keys = log.end_keys(state, now_ms).await?;
        if keys.ended.is_empty() {
            let note =
                "No API key that it accepts is on record as revoked. If any was, revoke it again.";
            self.notes.extend(keys.has_any.then(|| note.to_owned()));
            return Ok(());
        }
        self.notes.push(format!(
            "API keys end as they did before: {}. Revoke any others again.",
            keys.listed()
        ));
        if had_admin && !keys.has_admin {
            let note = "Warning: none of its admin keys stays valid. To create one, give the node \
                        a key of your own in TALLYMESH_AUTH__ADMIN_KEY.";
            self.notes.push(note.to_owned());
        }
        self.changes.ended_keys = keys.ended;
        Ok(())
    }
}

/// A time until which the metadata has all requests, in UTC milliseconds: that of the last request
/// or backup that it knows.
fn seen_ms(state: &MetaState) -> i64 {
    let of_tenant = |tenant| {
        let Erasures { known, dropped_until_ms, .. } = Erasures::of(state, tenant);
        known.iter().rfind(|of| of.is_new()).map(|last| last.began_ms).max(dropped_until_ms)
    };
    let backup_ms = Record::of(state).last.map(|last| last.made_ms);
    state.tenants.keys().filter_map(of_tenant).chain(backup_ms).max().unwrap_or(0)
}

#[cfg(all(test, feature = "lake"))]
mod tests {
    use std::collections::BTreeSet;

    use tallymesh_protocol::time::HOUR_MS;

    use super::*;
    use crate::backup::vault::id_of;
    use crate::replay::order;
    use crate::replay::order::erasures::tests::{forget, state};

    const NOW_MS: i64 = 100 * HOUR_MS;

    async fn notes(url: &str, state: &MetaState) -> String {
        let missed = Missed::find(url, state.clone(), Exceptions::default(), NOW_MS).await;
        missed.expect("can be read").notes.join("\n")
    }

    #[tokio::test]
    async fn operators_learn_what_the_record_cannot_tell() {
        let dir = tempfile::tempdir().unwrap();
        let url = dir.path().display().to_string();
        let (place, mut away) = (Place::open(&url).unwrap(), state());
        away.cluster_id = "c".to_owned();
        forget(&mut away, "shop", 2 * HOUR_MS, &[1]);
        assert!(notes("", &away).await.starts_with("Without `backup.url`"));
        assert!(notes(&url, &away).await.contains("has no backup of this cluster"));

        let mut current = away.clone();
        forget(&mut current, "default", 9 * HOUR_MS, &[2]);
        ErasureLog::new(&place, "c").write(&current, 0, &mut BTreeSet::new()).await.unwrap();
        for (made_hour, is_whole) in [(4, false), (3, true)] {
            let name = format!("backups/c/{}.json", id_of(made_hour * HOUR_MS));
            place.write(&name, "".into()).await.unwrap();
            let notes = notes(&url, &away).await;
            assert_eq!(!notes.contains("only has the requests since"), is_whole, "{notes}");
            assert!(notes.contains(&format!("of the backup {}", id_of(4 * HOUR_MS))), "{notes}");
        }

        let missed = Missed::find(&url, away.clone(), Exceptions::default(), NOW_MS).await.unwrap();
        missed.changes.commands.into_iter().for_each(|command| away.apply(command).unwrap());
        assert_eq!((missed.people, order::running(&away).len()), (1, 1));
        assert!(order::running(&away)[0].1.reaches_ms() < 10 * HOUR_MS, "later events stay");
        assert!(notes(&url, &away).await.contains("lacks no request"), "a second recovery");
        let log = ErasureLog::new(&place, "c");
        log.write(&away, 0, &mut BTreeSet::new()).await.unwrap();
        assert_eq!(log.since(&current, 0).await, Ok(Default::default()), "a restore");
        forget(&mut current, "default", 20 * HOUR_MS, &[2]);
        log.write(&current, 0, &mut BTreeSet::new()).await.unwrap();
        assert!(notes(&url, &away).await.contains("forgets 1 person"), "the repeat ends earlier");
    }
}
