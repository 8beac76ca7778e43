//! The record of backups: a document in the metadata that all nodes see. A node notes in it that it
//! is making a backup, so that only one is made at a time.

use serde::{Deserialize, Serialize};
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::documents::{CONFLICT, DocumentChange};
use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_protocol::log_format::FORMAT_DOCUMENTS;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::rfc3339;

pub const KIND: &str = "backups";
pub const NAME: &str = "record";
/// Maximum number of attempts at a change, since other nodes may change the document concurrently.
const ATTEMPTS_MAX: usize = 8;

/// A complete backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Made {
    pub id: String,
    /// When the backup started, in UTC milliseconds.
    pub made_ms: i64,
    pub took_ms: u64,
    pub place: String,
    pub node: String,
    pub events: u64,
    pub bytes: u64,
    pub new_bytes: u64,
    /// Whether a key is needed to read it.
    #[serde(default)]
    pub is_encrypted: bool,
    /// Number of history files that it lacks, because they were lost or archived.
    #[serde(default)]
    pub missing_files: u64,
    /// Whether it lacks journey rows that were damaged, and that nobody has given up.
    #[serde(default)]
    pub lacks_rows: bool,
    /// Whether its place is another than `backup.url`. Then it does not replace a scheduled one.
    #[serde(default)]
    pub is_elsewhere: bool,
    /// Why old backups were not deleted afterwards, what would delay a restore, or that the one
    /// before it is gone.
    #[serde(default, rename = "prune_warning")]
    pub warning: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Running {
    pub node: String,
    pub began_ms: i64,
    /// Whether all shards have been saved. Until then, journey rows are held.
    #[serde(default)]
    pub has_snapshots: bool,
    /// Whether everything has been copied and the backup is about to become valid.
    #[serde(default)]
    pub ends: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub at_ms: i64,
    pub why: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    pub running: Option<Running>,
    /// The newest complete backup.
    pub last: Option<Made>,
    /// The failure of an attempt made after the newest complete backup, if any.
    pub failure: Option<Failure>,
    /// How many backups the last scheduled one was to keep. Older builds drop this when they write
    /// the record.
    pub keep: Option<u32>,
    /// When the newest backup at `backup.url` before `last` started, in UTC milliseconds.
    pub earlier_ms: Option<i64>,
}

impl Record {
    /// Returns the record and the version of its document.
    fn at(state: &MetaState) -> (u64, Self) {
        let document = state.documents.get(Tenant::default().as_str(), KIND, NAME);
        document.map_or_else(Default::default, |document| {
            (
                document.newest.version,
                serde_json::from_str(&document.newest.body).unwrap_or_default(),
            )
        })
    }

    pub fn of(state: &MetaState) -> Self {
        Self::at(state).1
    }

    /// When the newest backup at `backup.url` started, in UTC milliseconds. That is the setting
    /// which its node had then, so this node may not find it.
    pub(super) fn configured_ms(&self) -> Option<i64> {
        let last = self.last.as_ref().filter(|last| !last.is_elsewhere);
        last.map(|last| last.made_ms).or(self.earlier_ms)
    }

    /// The backup that a reachable member other than `node` is making.
    pub(super) fn running_elsewhere(&self, router: &ShardRouter, node: &str) -> Option<&Running> {
        let cluster = router.cluster()?;
        let is_there = |name: &String| {
            cluster.member_names().contains(name) && !cluster.unreached().contains(name)
        };
        self.running.as_ref().filter(|other| other.node != node && is_there(&other.node))
    }

    /// The running backup, which must be the one that `node` began at that time.
    fn own(&mut self, node: &str, began_ms: i64) -> Result<&mut Running, String> {
        let own = self.running.as_mut().filter(|own| own.node == node && own.began_ms == began_ms);
        own.ok_or_else(|| "another node has started a backup meanwhile".to_owned())
    }
}

/// Updates the record. When this returns, this node has applied all cluster decisions up to and
/// including the update.
async fn change(
    router: &ShardRouter,
    change: impl Fn(Record) -> Result<Record, String>,
) -> Result<(), String> {
    let mut last = String::new();
    for _ in 0..ATTEMPTS_MAX {
        let agreed = router.agreed();
        if let Some((_, older)) =
            agreed.state().present().find(|(_, member)| member.reads < FORMAT_DOCUMENTS)
        {
            return Err(format!(
                "node {} runs a version without backups: upgrade it first",
                older.name
            ));
        }
        let (from, record) = Record::at(agreed.state());
        let body = serde_json::to_string(&change(record)?).map_err(|e| e.to_string())?;
        let (tenant, kind, name) = (Tenant::default(), KIND.to_owned(), NAME.to_owned());
        let document = DocumentChange {
            tenant,
            kind,
            name,
            from,
            body: Some(body.into()),
            by: None,
            at_ms: router.clock().wall_ms(),
        };
        let decided = router.decide(MetaCommand::Document(document)).await;
        router.has_heard(|state| Record::at(state).0 > from).await;
        match decided {
            Ok(()) if Record::at(router.agreed().state()).0 > from => return Ok(()),
            Ok(()) => {
                return Err("this node is cut off from the cluster: use another one".to_owned());
            }
            Err(why) if why.contains(CONFLICT) => last = why,
            Err(why) => return Err(why),
        }
    }
    Err(last)
}

/// Records that this node is making a backup.
///
/// # Errors
/// Another reachable node is making one, or the metadata group has no majority.
pub async fn begin(router: &ShardRouter, node: &str, began_ms: i64) -> Result<(), String> {
    change(router, |record| match record.running_elsewhere(router, node) {
        Some(other) => Err(format!(
            "node {} has been making a backup since {}: wait for it, or cancel it there",
            other.node,
            rfc3339(other.began_ms)
        )),
        None => Ok(Record {
            running: Some(Running {
                node: node.to_owned(),
                began_ms,
                has_snapshots: false,
                ends: false,
            }),
            ..record
        }),
    })
    .await
}

/// Records whether all shards have been saved. Afterwards, this node's metadata is at least as new
/// as any of the snapshots.
///
/// # Errors
/// As for [`confirm`].
pub async fn note_snapshots(
    router: &ShardRouter,
    node: &str,
    began_ms: i64,
    has_snapshots: bool,
) -> Result<(), String> {
    change(router, |mut record| {
        record.own(node, began_ms)?.has_snapshots = has_snapshots;
        Ok(record)
    })
    .await
}

/// Confirms that the backup is still the current one. A scheduled backup also records its `keep`.
///
/// # Errors
/// This node was unreachable for so long that another one started a backup.
pub async fn confirm(
    router: &ShardRouter,
    node: &str,
    began_ms: i64,
    keep: Option<u32>,
) -> Result<(), String> {
    change(router, |mut record| {
        record.own(node, began_ms)?.ends = true;
        record.keep = keep.or(record.keep);
        Ok(record)
    })
    .await
}

/// Records the result of a backup.
pub async fn end(
    router: &ShardRouter,
    node: &str,
    at_ms: i64,
    made: Result<&Made, &str>,
) -> Result<(), String> {
    change(router, |record| {
        if record.running.as_ref().is_some_and(|running| running.node != node) {
            // Another node has taken over, and will record its own result.
            return Ok(record);
        }
        Ok(match made {
            Ok(made) => Record {
                last: Some(made.clone()),
                keep: record.keep,
                earlier_ms: record.configured_ms(),
                ..Record::default()
            },
            Err(why) => Record {
                running: None,
                failure: Some(Failure { at_ms, why: why.to_owned() }),
                ..record
            },
        })
    })
    .await
}
