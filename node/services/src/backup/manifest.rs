//! The manifest of a backup. It consists of two lines of JSON. The first one has the format version
//! and the digest of the second, which has everything else.

use serde::{Deserialize, Serialize};
use tallymesh_lake::digest;
use tallymesh_protocol::log_format::FORMAT;
use tallymesh_protocol::time::rfc3339;
use tallymesh_storage::files::FileRef;
use tallymesh_storage::shard::backup::RowsGap;

use super::seal::is_sealed;

const VERSION: u32 = 1;

/// Digest and length of a piece, which is one chunk of a backed-up file. The digest is also the
/// piece's name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Piece(pub String, pub u64);

/// A file of a shard, split into pieces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedFile {
    /// The file as the shard's snapshot refers to it.
    pub file: FileRef,
    pub pieces: Vec<Piece>,
    /// Its name in the history store, if it came from there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedShard {
    pub applied_index: u64,
    /// Newest timestamp in its log, UTC milliseconds.
    #[serde(rename = "stamp_ms")]
    pub log_time_ms: i64,
    pub events: u64,
    /// Manifest of the shard's snapshot.
    pub manifest: Vec<Piece>,
    pub files: Vec<SavedFile>,
    /// Names of files that the history store had lost. The snapshot still refers to them, so a
    /// restored cluster refuses the queries that need them, and never answers with too little.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
    /// The journey rows that the replica had lost, and that nobody had given up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_rows: Vec<RowsGap>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The backup's start time, as in `2026-12-20T14-05-07Z`.
    pub id: String,
    /// UTC milliseconds.
    pub made_ms: i64,
    pub cluster_id: String,
    pub cluster: String,
    /// Name of the node that made it.
    pub node: String,
    /// Number of bytes that were not already stored by earlier backups.
    pub new_bytes: u64,
    /// The cluster's metadata.
    pub metadata: Vec<Piece>,
    /// The shards, ordered by shard number.
    pub shards: Vec<SavedShard>,
    /// Numbers of the replays and deletions that had ended shortly before the shards were saved.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ended_orders: Vec<u64>,
    /// The cluster's epoch when all shards had been copied. Older builds did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u32>,
}

#[derive(Serialize, Deserialize)]
struct Header {
    tallymesh_backup: u32,
    /// Newest log entry format known to the build that made the backup. An older build could not
    /// read all the entries.
    format: u16,
    build: String,
    sha256: String,
}

impl Manifest {
    pub fn events(&self) -> u64 {
        self.shards.iter().map(|shard| shard.events).sum()
    }

    /// Whether it was made before the recovery that began an epoch.
    pub fn predates(&self, epoch: u32) -> bool {
        self.epoch.unwrap_or(0) < epoch
    }

    pub fn pieces(&self) -> impl Iterator<Item = &Piece> {
        let of_shards = self.shards.iter().flat_map(|shard| {
            shard.manifest.iter().chain(shard.files.iter().flat_map(|file| &file.pieces))
        });
        self.metadata.iter().chain(of_shards)
    }

    /// Whether the backup is encrypted. Either all pieces are, or none.
    pub fn is_sealed(&self) -> bool {
        self.metadata.first().is_some_and(|piece| is_sealed(&piece.0))
    }

    pub fn bytes(&self) -> u64 {
        self.pieces().map(|piece| piece.1).sum()
    }

    /// The part of [`Self::bytes`] that came from the history store.
    pub fn stored_bytes(&self) -> u64 {
        let files = self.shards.iter().flat_map(|shard| &shard.files);
        files.filter(|file| file.stored.is_some()).map(|file| file.file.bytes).sum()
    }

    /// Names of the history files that the backup lacks.
    pub fn missing(&self) -> impl Iterator<Item = &String> {
        self.shards.iter().flat_map(|shard| &shard.missing)
    }

    /// The first and the last event time of the journey rows that it lacks, UTC milliseconds.
    pub fn lost_row_times(&self) -> Option<(i64, i64)> {
        let gaps = || self.shards.iter().flat_map(|shard| &shard.lost_rows);
        gaps().map(|gap| gap.from_ms).min().zip(gaps().map(|gap| gap.to_ms).max())
    }

    /// The files from whose copies a repair can take those rows, each with its shard.
    pub fn origins_of_lost_rows(&self) -> impl Iterator<Item = (usize, &FileRef)> {
        self.shards.iter().enumerate().flat_map(|(shard, saved)| {
            saved.lost_rows.iter().filter_map(move |gap| Some((shard, gap.origin.as_ref()?)))
        })
    }

    /// Whether a shard has a file with this content.
    pub fn has_file(&self, shard: usize, file: &FileRef) -> bool {
        let mut files = self.shards.get(shard).into_iter().flat_map(|saved| &saved.files);
        files.any(|own| (own.file.bytes, own.file.crc32) == (file.bytes, file.crc32))
    }

    /// Tells operators what the backup lacks, if anything.
    pub fn gap(&self) -> Option<String> {
        let files = self.missing().next().map(|first| {
            format!(
                "It lacks {} history files that were lost or archived, such as {first}. Queries \
                 that need them fail in a restored cluster, too.",
                self.missing().count()
            )
        });
        let rows = self.lost_row_times().map(|(from_ms, to_ms)| {
            format!(
                "It lacks journey rows between {} and {}, which were damaged. An earlier backup \
                 may have them.",
                rfc3339(from_ms),
                rfc3339(to_ms)
            )
        });
        files.into_iter().chain(rows).reduce(|files, rows| format!("{files} {rows}"))
    }

    pub fn encode(&self) -> Result<Vec<u8>, String> {
        let body = serde_json::to_vec(self).map_err(|e| e.to_string())?;
        let build = env!("CARGO_PKG_VERSION").to_owned();
        let header =
            Header { tallymesh_backup: VERSION, format: FORMAT, build, sha256: digest(&body) };
        let mut out = serde_json::to_vec(&header).map_err(|e| e.to_string())?;
        out.push(b'\n');
        out.extend_from_slice(&body);
        Ok(out)
    }

    /// Parses a manifest. `name` is used in error messages.
    ///
    /// # Errors
    /// The manifest is damaged, or a newer build wrote it.
    pub fn decode(name: &str, bytes: &[u8]) -> Result<Self, String> {
        let none = || format!("{name} is not a backup of Tallymesh, or is damaged");
        let end = bytes.iter().position(|byte| *byte == b'\n').ok_or_else(none)?;
        let header: Header = serde_json::from_slice(&bytes[..end]).map_err(|_| none())?;
        if header.tallymesh_backup > VERSION || header.format > FORMAT {
            let (build, own) = (header.build, env!("CARGO_PKG_VERSION"));
            return Err(format!(
                "{name} was made by a newer build, {build}, and this is {own}: restore it with \
                 that one, or a later one"
            ));
        }
        let body = &bytes[end + 1..];
        if digest(body) != header.sha256 {
            return Err(format!(
                "{name} is damaged: its digest does not match; use another backup (tallymesh \
                 backup list)"
            ));
        }
        serde_json::from_slice(body).map_err(|e| format!("{name} cannot be read: {e}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A manifest written by the first build. All later builds must be able to read it.
    const FIRST: &str = r#"{"tallymesh_backup":1,"format":12,"build":"0.1.0","sha256":"HASH"}
{"id":"2026-12-20T14-05-07Z","made_ms":1797775507000,"cluster_id":"c1","cluster":"tallymesh","node":"n1","new_bytes":5,"metadata":[["ab",2]],"shards":[{"applied_index":7,"stamp_ms":9,"events":3,"manifest":[["cd",1]],"files":[{"file":{"name":"blocks-0000000000000001","bytes":2,"crc32":5},"pieces":[["ef",2]]},{"file":{"name":"rollups-00000000000000ab","bytes":4,"crc32":6},"pieces":[["01",4]],"stored":"default/1d/0-1.parquet"}]}]}"#;

    fn first() -> String {
        FIRST.replace("HASH", &digest(FIRST.split_once('\n').expect("two lines").1.as_bytes()))
    }

    #[test]
    fn manifests_of_the_first_build_can_be_read() {
        let manifest = Manifest::decode("it", first().as_bytes()).expect("reads");
        assert_eq!((manifest.events(), manifest.bytes(), manifest.pieces().count()), (3, 9, 4));
        assert_eq!((manifest.stored_bytes(), manifest.gap()), (4, None));
        assert_eq!(manifest.shards[0].files[1].stored.as_deref(), Some("default/1d/0-1.parquet"));
        assert_eq!(
            Manifest::decode("it", &manifest.encode().expect("writes")).expect("reads"),
            manifest
        );
    }

    #[test]
    fn damaged_and_newer_manifests_are_refused_with_a_reason() {
        let refused = |text: &str| Manifest::decode("it", text.as_bytes()).expect_err(text);
        assert!(refused(&first().replace("\"events\":3", "\"events\":4")).contains("damaged"));
        assert!(
            refused(&first().replace("backup\":1", "backup\":2")).contains("newer build, 0.1.0")
        );
        assert!(refused(&first().replace("format\":12", "format\":9999")).contains("newer build"));
        assert!(refused("[]").contains("not a backup"));
        assert!(refused(&first()[..200]).contains("damaged"));
    }
}
