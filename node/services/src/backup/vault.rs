//! Stores backups of clusters:
//!
//! ```text
//! backups/CLUSTER/2026-12-20T14-05-07Z.json   manifest; written last, when the backup is complete
//! objects/CLUSTER/4/4f1c...                   pieces of files, named by digest and stored once
//! ```
//!
//! With a key, both are encrypted ([`super::seal`]). Beside them are the [`super::erasures`].

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tallymesh_lake::digest;
use tallymesh_protocol::time::rfc3339;
use tokio::time::Instant;

use super::manifest::{Manifest, Piece};
use super::place::Place;
use super::seal::{Seal, decrypted, is_sealed, needs_key};

const BACKUPS: &str = "backups";
const OBJECTS: &str = "objects";
const ENDING: &str = ".json";
/// Pieces are stored in folders by the first digit of their name, which keeps listings short.
const FOLDERS: &str = "0123456789abcdef";
/// The fault is taken to be the store's once this many deletions in a row have failed, and have
/// taken [`FAILING_TIME_MAX`]. Held objects are refused quickly, so many of them can be passed.
const FAILED_DELETIONS_MAX: usize = 8;
const FAILING_TIME_MAX: Duration = Duration::from_secs(5);
/// By default, the lifecycle rules of S3 do not move smaller objects.
const ARCHIVED_BYTES_MIN: u64 = 128 << 10;

/// A backup in a listing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Listed {
    /// This field comes first, so that backups sort by time.
    pub id: String,
    pub cluster: String,
}

pub struct Vault<'a> {
    place: &'a Place,
    cluster: String,
    seal: Option<Seal>,
}

/// Backups of all clusters, the oldest first.
pub async fn list(place: &Place) -> Result<Vec<Listed>, String> {
    let listed = |name: &String| {
        let (cluster, id) = name.strip_prefix(BACKUPS)?.trim_start_matches('/').split_once('/')?;
        Some(Listed { id: id.strip_suffix(ENDING)?.to_owned(), cluster: cluster.to_owned() })
    };
    let mut all: Vec<Listed> = place.find_all(BACKUPS).await?.iter().filter_map(listed).collect();
    all.sort();
    Ok(all)
}

/// The id of a backup that starts at a time, in UTC milliseconds.
pub(super) fn id_of(time_ms: i64) -> String {
    rfc3339(time_ms / 1_000 * 1_000).replace(':', "-")
}

/// The inverse of [`id_of`].
pub(super) fn time_of(id: &str) -> Option<i64> {
    let (day, time) = id.split_once('T')?;
    let time: jiff::Timestamp = format!("{day}T{}", time.replace('-', ":")).parse().ok()?;
    Some(time.as_millisecond())
}

impl<'a> Vault<'a> {
    pub fn new(place: &'a Place, cluster: &str) -> Self {
        Self { place, cluster: cluster.to_owned(), seal: None }
    }

    /// Sets the key. With a key, everything that is written is encrypted.
    pub fn with_key(self, seal: Option<Seal>) -> Self {
        Self { seal, ..self }
    }

    pub fn seal(&self) -> Option<&Seal> {
        self.seal.as_ref()
    }

    /// Its place, and the id of its cluster.
    pub(super) fn location(&self) -> (&'a Place, &str) {
        (self.place, &self.cluster)
    }

    fn name_of(&self, id: &str) -> String {
        format!("{BACKUPS}/{}/{id}{ENDING}", self.cluster)
    }

    fn object(&self, digest: &str) -> String {
        format!("{OBJECTS}/{}/{}/{digest}", self.cluster, digest.get(..1).unwrap_or_default())
    }

    /// Backups of this cluster, the oldest first.
    pub async fn backups(&self) -> Result<Vec<String>, String> {
        let all =
            list(self.place).await?.into_iter().filter(|backup| backup.cluster == self.cluster);
        Ok(all.map(|backup| backup.id).collect())
    }

    /// Reads the manifest of a backup.
    ///
    /// # Errors
    /// The backup location cannot be read, or the backup is missing, damaged, or from a newer
    /// build.
    pub async fn read(&self, id: &str) -> Result<Manifest, String> {
        self.decode(id, self.fetch(id).await?)
    }

    /// The part of [`Self::read`] whose failure says nothing about the backup.
    pub(super) async fn fetch(&self, id: &str) -> Result<Option<Bytes>, String> {
        self.place.read(&self.name_of(id)).await
    }

    pub(super) fn decode(&self, id: &str, bytes: Option<Bytes>) -> Result<Manifest, String> {
        let name = format!("the backup {id} in {}", self.place.name());
        let bytes = bytes.ok_or_else(|| format!("{name} does not exist"))?;
        Manifest::decode(
            &name,
            &decrypted(self.seal.as_ref(), id, bytes).map_err(|why| format!("{name}: {why}"))?,
        )
    }

    pub async fn write(&self, manifest: &Manifest) -> Result<(), String> {
        let mut bytes = Bytes::from(manifest.encode()?);
        if let Some(seal) = &self.seal {
            bytes = seal.encrypt(&manifest.id, &bytes)?;
        }
        self.place.write(&self.name_of(&manifest.id), bytes).await
    }

    /// All stored pieces, with the times at which they were written, UTC milliseconds.
    pub async fn pieces(&self) -> Result<HashMap<String, i64>, String> {
        let mut all = HashMap::new();
        for folder in FOLDERS.chars() {
            let found = self.place.find(&format!("{OBJECTS}/{}/{folder}", self.cluster)).await?;
            for (name, written_ms) in found {
                all.extend(name.rsplit('/').next().map(|name| (name.to_owned(), written_ms)));
            }
        }
        Ok(all)
    }

    /// A warning if a backup reuses archived pieces. Only the one that a lifecycle rule would
    /// archive first is tried, going by the times in `written_ms`.
    pub async fn archive_warning(
        &self,
        manifest: &Manifest,
        written_ms: &HashMap<String, i64>,
    ) -> Option<String> {
        if !self.place.is_bucket() {
            return None;
        }
        let name = self.object(&first_to_archive(manifest.pieces(), written_ms)?.0);
        self.place.is_archived(&name).await.then(|| {
            format!(
                "backup {} reuses archived objects, such as {name}, and cannot be restored until \
                 they are brought back: back up to a place without such a lifecycle rule",
                manifest.id
            )
        })
    }

    /// Stores a piece. It is named by [`Seal::name_of`] or, without a key, by its digest.
    pub async fn put(&self, piece: &Piece, mut bytes: Bytes) -> Result<(), String> {
        if let Some(seal) = self.seal.clone() {
            let name = piece.0.clone();
            bytes = tokio::task::spawn_blocking(move || seal.encrypt(&name, &bytes))
                .await
                .map_err(|e| e.to_string())??;
        }
        self.place.write(&self.object(&piece.0), bytes).await
    }

    /// Reads a piece.
    ///
    /// # Errors
    /// The backup location cannot be read, or the piece is missing or damaged.
    pub async fn get(&self, piece: &Piece) -> Result<Bytes, String> {
        self.check(piece).await?
    }

    /// Like [`Self::get`]. The inner error means that the piece is missing or damaged.
    ///
    /// # Errors
    /// The piece cannot be read now, which says nothing about its content.
    pub async fn check(&self, piece: &Piece) -> Result<Result<Bytes, String>, String> {
        let (name, place) = (self.object(&piece.0), self.place.name());
        let Some(bytes) = self.place.read(&name).await? else {
            return Ok(Err(format!("{name} is missing in {place}: it was deleted there")));
        };
        if is_sealed(&piece.0) {
            let (seal, piece) =
                (self.seal.clone().ok_or_else(|| needs_key(&name))?, piece.0.clone());
            let plain = tokio::task::spawn_blocking(move || seal.decrypt(&piece, &bytes)).await;
            return plain.map_err(|e| e.to_string());
        }
        if bytes.len() as u64 != piece.1 || digest(&bytes) != piece.0 {
            let why = format!("{name} in {place} is damaged: its digest does not match its name");
            return Ok(Err(why));
        }
        Ok(Ok(bytes))
    }

    /// Reads pieces and concatenates them in memory, so their total size must be small.
    pub async fn get_all(&self, pieces: &[Piece]) -> Result<Bytes, String> {
        let mut all = BytesMut::new();
        for piece in pieces {
            all.extend_from_slice(&self.get(piece).await?);
        }
        Ok(all.freeze())
    }

    pub async fn remove_piece(&self, digest: &str) -> Result<(), String> {
        self.place.delete(&self.object(digest)).await
    }

    /// Checks that [`Self::prune`] would not delete the last intact backup. Pieces that all the old
    /// backups need are not read: if one of these is damaged, none of those backups is intact.
    pub(super) async fn check_survivor(
        &self,
        newest: usize,
        last: &str,
        losses: &[u32],
    ) -> Result<(), String> {
        let (old, _) = self.surplus(newest, last, losses).await?;
        if old.is_empty() {
            return Ok(());
        }
        let all = ending_with(self.backups().await?, last)?;
        // The oldest backup that stays differs least from those that go.
        let oldest = all.get(all.len().saturating_sub(newest)).map_or(last, String::as_str);
        if oldest != last && self.check_unshared(oldest, &old).await.is_ok() {
            return Ok(());
        }
        self.check_unshared(last, &old).await.map_err(|why| {
            format!("they may be the last intact ones, so run `tallymesh backup verify`: {why}")
        })
    }

    /// Reads the pieces of a backup, except those that it shares with all the `others`.
    async fn check_unshared(&self, id: &str, others: &[String]) -> Result<(), String> {
        let own: BTreeSet<Piece> = self.read(id).await?.pieces().cloned().collect();
        let mut shared = own.clone();
        for other in others {
            // It may be intact, but have another key.
            let Ok(theirs) = self.read(other).await else {
                shared.clear();
                break;
            };
            shared = theirs.pieces().filter(|piece| shared.contains(*piece)).cloned().collect();
        }
        for piece in own.difference(&shared) {
            self.get(piece).await?;
        }
        Ok(())
    }

    /// Deletes all but the newest backups, with the pieces that only they need. Returns the number
    /// of deleted backups, even if not all went well. `last` is the one that was just made. The
    /// last backup before each of the `losses` stays too. These are given by their ids, which are
    /// the epochs that they began. So does the last one with journey rows that `last` lacks.
    pub async fn prune(
        &self,
        newest: usize,
        last: &str,
        losses: &[u32],
    ) -> (usize, Result<(), String>) {
        let delete = |name: String| async move { self.place.delete(&name).await };
        self.prune_with(newest, last, losses, delete).await
    }

    /// A backup that cannot be deleted, as under a legal hold, stays whole. That is an error, but
    /// the others are deleted all the same.
    async fn prune_with<F: Future<Output = Result<(), String>>>(
        &self,
        newest: usize,
        last: &str,
        losses: &[u32],
        delete: impl Fn(String) -> F,
    ) -> (usize, Result<(), String>) {
        let (mut old, needed) = match self.surplus(newest, last, losses).await {
            Ok(found) => found,
            Err(why) => return (0, Err(why)),
        };
        let mut names: Vec<String> = old.iter().map(|id| self.name_of(id)).collect();
        let (mut deleted, _) = delete_each(names.clone(), &delete).await;
        // A lock for some time keeps the newest backups, and holds come to keep the oldest.
        names.retain(|name| !deleted.contains(name));
        names.reverse();
        let (newer, of_manifests) = delete_each(names, &delete).await;
        deleted.extend(newer);
        if deleted.is_empty() && of_manifests.is_err() {
            // Where nothing may be deleted, there are ever more manifests to read.
            return (0, of_manifests);
        }
        old.retain(|id| !deleted.contains(&self.name_of(id)));
        let of_pieces = self.delete_unused(needed, &old, &delete).await;
        (deleted.len(), of_pieces.and(of_manifests))
    }

    /// The backups that [`Self::prune`] is to delete, and the pieces that the others need.
    async fn surplus(
        &self,
        newest: usize,
        last: &str,
        losses: &[u32],
    ) -> Result<(Vec<String>, HashSet<String>), String> {
        let mut all = ending_with(self.backups().await?, last)?;
        let mut spared = Vec::new();
        for loss in losses {
            for id in all.iter().rev() {
                if self.read(id).await?.predates(*loss) {
                    spared.push(id.clone());
                    break;
                }
            }
        }
        spared.extend(self.sources_of_lost_rows(&all, last).await?);
        let surplus = ..all.len().saturating_sub(newest);
        let old: Vec<String> = all.extract_if(surplus, |id| !spared.contains(id)).collect();
        let mut needed = HashSet::new();
        // All manifests are read before anything is deleted: if one cannot be read, it is unknown
        // which pieces it needs.
        for id in &all {
            needed.extend(self.read(id).await?.pieces().map(|piece| piece.0.clone()));
        }
        Ok((old, needed))
    }

    /// The newest backups from which a repair can take the journey rows that `last` lacks.
    async fn sources_of_lost_rows(
        &self,
        all: &[String],
        last: &str,
    ) -> Result<Vec<String>, String> {
        let last = self.read(last).await?;
        let (mut wanted, mut sources) = (Vec::from_iter(last.origins_of_lost_rows()), Vec::new());
        for id in all.iter().rev() {
            if wanted.is_empty() {
                break;
            }
            // One that is damaged or has another key is of no use to a repair.
            let Ok(older) = self.decode(id, self.fetch(id).await?) else { continue };
            let before = wanted.len();
            wanted.retain(|(shard, file)| !older.has_file(*shard, file));
            sources.extend((wanted.len() < before).then(|| id.clone()));
        }
        Ok(sources)
    }

    /// Deletes the pieces that are neither `needed` nor part of the `held` backups.
    async fn delete_unused<F: Future<Output = Result<(), String>>>(
        &self,
        mut needed: HashSet<String>,
        held: &[String],
        delete: impl Fn(String) -> F,
    ) -> Result<(), String> {
        for id in held {
            let manifest = self.read(id).await.map_err(|why| {
                format!("all pieces stay while {id} can be neither deleted nor read: {why}")
            })?;
            needed.extend(manifest.pieces().map(|piece| piece.0.clone()));
        }
        let there = self.pieces().await?;
        let names = there
            .keys()
            .filter(|digest| !needed.contains(*digest))
            .map(|digest| self.object(digest))
            .collect();
        let (_, of_pieces) = delete_each(names, &delete).await;
        let folders: Vec<String> =
            FOLDERS.chars().map(|digit| format!("{OBJECTS}/{}/{digit}", self.cluster)).collect();
        if let Err(error) = self.place.delete_staged(folders).await {
            tracing::warn!(error, "cannot delete the unfinished files of interrupted backups");
        }
        of_pieces
    }
}

/// The oldest of the pieces, preferably of those that are large enough to be archived.
fn first_to_archive<'a>(
    pieces: impl Iterator<Item = &'a Piece>,
    written_ms: &HashMap<String, i64>,
) -> Option<&'a Piece> {
    let listed = pieces.filter(|piece| written_ms.contains_key(&piece.0));
    listed.min_by_key(|piece| (piece.1 < ARCHIVED_BYTES_MIN, written_ms[&piece.0]))
}

/// Deletes objects. Returns those that are gone, and the first error.
async fn delete_each<F: Future<Output = Result<(), String>>>(
    names: Vec<String>,
    delete: impl Fn(String) -> F,
) -> (HashSet<String>, Result<(), String>) {
    let (mut deleted, mut outcome, mut failures) = (HashSet::new(), Ok(()), 0);
    let mut succeeded_at = Instant::now();
    for name in names {
        if failures >= FAILED_DELETIONS_MAX && succeeded_at.elapsed() >= FAILING_TIME_MAX {
            break;
        }
        if let Err(why) = delete(name.clone()).await {
            (outcome, failures) = (outcome.and(Err(why)), failures + 1);
        } else {
            deleted.insert(name);
            (failures, succeeded_at) = (0, Instant::now());
        }
    }
    (deleted, outcome)
}

/// Puts sorted ids in the order in which they are deleted. Those after `last` come from a clock
/// that was ahead, and would otherwise outlast all backups that are really newer.
///
/// # Errors
/// `last` is missing. Others may be too, and their pieces would be taken for unused ones.
fn ending_with(mut ids: Vec<String>, last: &str) -> Result<Vec<String>, String> {
    let at = ids.iter().position(|id| id == last).ok_or_else(|| {
        format!("the store does not list {last}, so its listings are late or incomplete")
    })?;
    ids.rotate_left(at + 1);
    Ok(ids)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_large_piece_is_the_first_to_be_archived() {
        let all = [("small", 1, 0), ("new", 1 << 20, 9), ("old", 1 << 20, 5)];
        let pieces = all.map(|(name, bytes, _)| Piece(name.to_owned(), bytes));
        let written_ms = all.map(|(name, _, written_ms)| (name.to_owned(), written_ms)).into();
        assert_eq!(first_to_archive(pieces.iter(), &written_ms), pieces.last());
    }

    #[cfg(feature = "lake")]
    #[tokio::test]
    async fn backups_that_cannot_be_deleted_stay_whole_and_do_not_keep_others() {
        let dir = tempfile::tempdir().unwrap();
        let place = &Place::open(&dir.path().display().to_string()).unwrap();
        let vault = Vault::new(place, "c");
        // Each backup has one piece, with the same name as itself.
        for id in (8..=22).map(|number| format!("{number:02}")) {
            let manifest = serde_json::json!({
                "id": id, "made_ms": 0, "cluster_id": "c", "cluster": "", "node": "",
                "new_bytes": 0, "metadata": [[id, 0]], "shards": [],
            });
            vault.write(&serde_json::from_value(manifest).unwrap()).await.unwrap();
            vault.put(&Piece(id, 0), Bytes::new()).await.unwrap();
        }
        let delete = |name: String| async move {
            if name.starts_with("backups/c/1") {
                Err("held".to_owned())
            } else {
                place.delete(&name).await
            }
        };
        assert_eq!(vault.prune_with(1, "22", &[], delete).await, (4, Err("held".to_owned())));
        let left: Vec<_> = (10..20).chain([22]).map(|number| number.to_string()).collect();
        assert_eq!(vault.backups().await.unwrap(), left);
        let pieces: HashSet<_> = vault.pieces().await.unwrap().into_keys().collect();
        assert_eq!(pieces, HashSet::from_iter(left));

        // A held backup that cannot be read may need any piece.
        for id in ["10", "21"] {
            place.write(&vault.name_of(id), Bytes::new()).await.unwrap();
        }
        let (removed, outcome) = vault.prune_with(1, "22", &[], delete).await;
        assert!(outcome.unwrap_err().contains("all pieces stay while 10"));
        assert_eq!((removed, vault.pieces().await.unwrap().len()), (1, pieces.len()));
    }

    #[cfg(feature = "lake")]
    #[tokio::test]
    async fn damage_stops_pruning_only_if_an_old_backup_may_be_the_last_intact_one() {
        let dir = tempfile::tempdir().unwrap();
        let place = Place::open(&dir.path().display().to_string()).unwrap();
        let vault = Vault::new(&place, "c");
        let piece = |byte: u8| Piece(digest(&[byte]), 1);
        for (id, bytes) in [("1", "a"), ("2", "ab"), ("3", "abc"), ("4", "abd")] {
            let pieces: Vec<Piece> = bytes.bytes().map(piece).collect();
            let manifest = serde_json::json!({
                "id": id, "made_ms": 0, "cluster_id": "c", "cluster": "", "node": "",
                "new_bytes": 0, "metadata": pieces, "shards": [],
            });
            vault.write(&serde_json::from_value(manifest).unwrap()).await.unwrap();
        }
        for (damaged, may_prune) in
            [("a", true), ("b", false), ("c", true), ("d", true), ("cd", false)]
        {
            for byte in b'a'..=b'd' {
                let stored = if damaged.contains(char::from(byte)) { 0 } else { byte };
                vault.put(&piece(byte), Bytes::from(vec![stored])).await.unwrap();
            }
            assert_eq!(vault.check_survivor(2, "4", &[]).await.is_ok(), may_prune, "{damaged}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn deletions_get_past_many_quick_refusals_but_few_slow_failures() {
        for (takes_ms, deleted) in [(20, 1), (1_000, 0)] {
            let names = (0..100).map(|number| number.to_string()).collect();
            let delete = |name: String| async move {
                tokio::time::sleep(Duration::from_millis(takes_ms)).await;
                if name == "50" { Ok(()) } else { Err(name) }
            };
            assert_eq!(delete_each(names, delete).await.0.len(), deleted);
        }
    }

    #[test]
    fn a_backup_from_the_future_does_not_displace_the_last_one() {
        let ids = || ["2026", "2027", "2036"].map(str::to_owned).to_vec();
        assert_eq!(ending_with(ids(), "2027").unwrap(), ["2036", "2026", "2027"]);
        assert_eq!(ending_with(ids(), "2036"), Ok(ids()));
    }

    #[test]
    fn an_id_says_when_its_backup_started() {
        assert_eq!(id_of(1_797_775_507_999), "2026-12-20T14-05-07Z");
        assert_eq!(time_of("2026-12-20T14-05-07Z"), Some(1_797_775_507_000));
    }

    #[test]
    fn nothing_is_deleted_by_a_listing_that_lacks_the_last_backup() {
        assert!(ending_with(vec!["2026".to_owned()], "2027").is_err());
    }
}
