//! The cluster metadata: members, placement of shards, metric definitions, cluster-wide settings,
//! tenants, API keys, documents and the state of alerts. One Raft group over the nodes replicates
//! it ([`group::machine`]); every node has a copy, and a single node is a group of one. To make the
//! cluster remember something new, add a field to [`MetaState`] and a [`MetaCommand`] that changes
//! it. Pure: the same commands in the same order give the same state on every node.

pub mod alerts;
mod apply;
pub mod audit;
pub mod clickhouse;
pub mod documents;
pub mod group;
pub mod hot;
pub mod keys;
pub mod losses;
pub mod metrics;
mod restore;
pub mod settings;
pub mod tenants;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_peer::NodeId;
use tallymesh_peer::names::NodeName;
use tallymesh_protocol::completeness::{DeletedFrom, WholeSince};
use tallymesh_protocol::definition::MetricDefinition;
use tallymesh_protocol::hot::HotEvents;
use tallymesh_protocol::log_format::{FORMAT_EARLIEST, FORMAT_LAST_BY_VALUE, FORMAT_OUTAGES};
use tallymesh_protocol::retention::OwnWhole;
use tallymesh_protocol::schema::{Schema, Version};
use tallymesh_protocol::shard_settings::{IdAging, ShardSettings};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::Grain;

use crate::bootstrap::NodeDescriptor;
use alerts::{Alerts, AlertsChange};
use audit::AuditLog;
use clickhouse::{Spread, Spreads};
use documents::{DocumentChange, Documents};
use keys::{KeyRecord, Keys};
use metrics::dimension_history::DimensionHistory;
use metrics::earlier::EarlierDefinitions;
use metrics::uncounted::{Narrowing, UncountedTimes};
use settings::{Copies, IntakeSettings, SettingsChange};
use tenants::{TenantLimits, TenantRecord};

/// The membership state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    Active,
    /// The node's shards are being moved to other nodes.
    Draining,
    /// The node was removed or replaced by another one, and cannot come back under this id.
    #[serde(rename = "gone")]
    Removed,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub node: NodeId,
    pub name: String,
    /// The address at which peers connect to the member.
    pub address: String,
    pub state: MemberState,
    /// The newest log format that its build reads; 0 until it has reported one.
    #[serde(default)]
    pub reads: u16,
}

/// The desired replicas of a shard. The members of its Raft group may not match them yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// Member numbers; the first is the preferred leader.
    pub replicas: Vec<u64>,
    /// Starts at 0 and grows by one with every change.
    pub generation: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaState {
    /// Empty until the cluster is bootstrapped.
    pub cluster_id: String,
    /// [`MetaState::copies`] as of the last command, for older builds, which read only this.
    pub replication: u8,
    /// The configured number of copies. Missing in states written by older builds; the default then
    /// derives the number from the members.
    #[serde(default)]
    pub asked_copies: Copies,
    pub settings: Option<ShardSettings>,
    #[serde(default)]
    pub intake: IntakeSettings,
    /// Incremented whenever the number of copies, `settings` or `intake` changes. Definitions have
    /// a version of their own.
    #[serde(default)]
    pub settings_version: u64,
    /// The times since which data is complete, given what a shorter retention has dropped. This is
    /// the cluster's view when the settings changed; each shard records the exact times itself.
    #[serde(default)]
    pub whole_since: WholeSince,
    /// Windows from before these times were evicted because disks filled up, or will be as soon as
    /// the shard leaders see this value. `whole_since` takes these times into account.
    #[serde(default, rename = "given_up")]
    pub evicted: WholeSince,
    /// The times since which data with a custom retention is complete.
    #[serde(default, skip_serializing_if = "OwnWhole::is_none")]
    pub own_whole: OwnWhole,
    /// Raw events that arrived before this time were evicted. UTC milliseconds.
    #[serde(default, rename = "given_up_raw_ms", skip_serializing_if = "Option::is_none")]
    pub evicted_raw_ms: Option<i64>,
    /// Hot events: events whose counting is spread over several shards.
    #[serde(default, skip_serializing_if = "hot::is_none")]
    pub hot: Arc<HotEvents>,
    /// Until this time, in UTC milliseconds, events may carry later timestamps than `intake` now
    /// allows, because the tolerance used to be larger.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub future_until_ms: Option<i64>,
    #[serde(default)]
    pub tenants: BTreeMap<Tenant, TenantRecord>,
    #[serde(default, skip_serializing_if = "DimensionHistory::is_empty")]
    pub counted: DimensionHistory,
    /// `None` until the first audited change after all members know it; use [`Self::past_of`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier: Option<Arc<EarlierDefinitions>>,
    #[serde(default, skip_serializing_if = "UncountedTimes::is_none")]
    pub uncounted: UncountedTimes,
    #[serde(default)]
    pub keys: Keys,
    #[serde(default, skip_serializing_if = "Documents::is_empty")]
    pub documents: Documents,
    #[serde(default, skip_serializing_if = "Alerts::is_empty")]
    pub alerts: Alerts,
    #[serde(default)]
    pub audit: AuditLog,
    /// Incremented by every recovery, after which shard logs may reuse indexes. Code that stores
    /// data outside the cluster identifies a position by epoch and index.
    #[serde(default)]
    pub epoch: u32,
    /// How rollups are spread over ClickHouse shards, keyed by ClickHouse cluster and database.
    #[serde(default)]
    pub clickhouse: BTreeMap<String, Spreads>,
    /// The members, keyed by member number (their id in Raft groups).
    pub members: BTreeMap<u64, Member>,
    /// The placement of each shard, indexed by shard number.
    pub placement: Vec<Placement>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MetaCommand {
    /// The first command of a cluster. Repeating it changes nothing.
    #[serde(rename = "found")]
    Bootstrap {
        cluster_id: String,
        shards: u16,
        replication: u8,
        /// Whether `replication` was configured or follows from the number of initial members.
        #[serde(default)]
        asked_copies: Copies,
        settings: ShardSettings,
        #[serde(default)]
        intake: IntakeSettings,
        #[serde(default)]
        tenants: BTreeMap<Tenant, TenantRecord>,
        members: Vec<NodeDescriptor>,
    },
    /// A node asks to join; `dead` lists members known to be down.
    #[serde(rename = "let_in")]
    Admit {
        #[serde(rename = "asker")]
        joining: NodeDescriptor,
        dead: Vec<NodeId>,
    },
    /// Updates a member's name and address, and the log format that its build reads.
    #[serde(rename = "describe")]
    UpdateMember {
        member: NodeDescriptor,
    },
    #[serde(rename = "set_state")]
    SetMemberState {
        member: u64,
        state: MemberState,
    },
    /// Changes the placement of a shard. Refused unless the placement is still at the generation
    /// that the change was planned on.
    Place {
        shard: u16,
        from_generation: u64,
        replicas: Vec<u64>,
    },
    /// Replaces the metric definitions. Refused unless they are still at the version that the
    /// change is based on.
    Define {
        from_version: u64,
        definitions: Vec<MetricDefinition>,
    },
    /// Lets a single node that has not counted anything yet adopt the metrics of its configuration.
    /// The definitions version does not change.
    #[serde(rename = "define_anew")]
    ReplaceDefinitions {
        definitions: Vec<MetricDefinition>,
    },
    /// Adds a tenant. An existing tenant keeps its record.
    AddTenant {
        tenant: Tenant,
        record: TenantRecord,
    },
    /// Records how many ClickHouse shards the rollups are spread over. Proposed by nodes that write
    /// to a ClickHouse cluster. A leader with an older build refuses it, and the nodes retry until
    /// the leader is upgraded.
    Spread {
        place: String,
        spread: Spread,
    },
    /// Changes cluster-wide settings. Proposed only when every member's build supports it
    /// ([`FORMAT_SETTINGS`](tallymesh_protocol::log_format::FORMAT_SETTINGS)).
    Set(SettingsChange),
    /// Drops the windows of a grain from before a given time, although their retention has not
    /// expired. Proposed only when every member's build supports this command.
    #[serde(rename = "give_up")]
    EvictWindows {
        grain: Grain,
        before_ms: i64,
    },
    /// Drops raw events that arrived before a given time, although their retention has not expired.
    /// Proposed only when every member's build supports this command.
    #[serde(rename = "give_up_raw")]
    EvictRawEvents {
        before_ms: i64,
    },
    /// Adds an API key. This and the next three commands are proposed only when every member's
    /// build supports API keys ([`FORMAT_KEYS`](tallymesh_protocol::log_format::FORMAT_KEYS)).
    AddKey {
        id: String,
        record: KeyRecord,
        /// The proposer's clock, UTC milliseconds.
        at_ms: i64,
        /// The key that this one replaces, and the time at which the old key expires, in UTC
        /// milliseconds.
        #[serde(default)]
        ends: Option<(String, i64)>,
    },
    RemoveKey {
        id: String,
        /// Whether to check [`MetaState::may_lose_key`]. Set only when every member's build
        /// does so ([`FORMAT_LAST_ADMIN`](tallymesh_protocol::log_format::FORMAT_LAST_ADMIN)).
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        spares_last_admin: bool,
    },
    LimitTenant {
        tenant: Tenant,
        limits: TenantLimits,
    },
    /// [`Self::Define`] for a tenant other than the default one.
    DefineFor {
        tenant: Tenant,
        from_version: u64,
        definitions: Vec<MetricDefinition>,
    },
    /// Replaces all schemas of an event, the newest of which is `from`. Proposed only when every
    /// member's build knows it
    /// ([`FORMAT_INTAKE`](tallymesh_protocol::log_format::FORMAT_INTAKE)).
    SetSchemas {
        tenant: Tenant,
        event: String,
        from: Option<Version>,
        schemas: Vec<Schema>,
    },
    /// Plans to count events with these names on several shards. The change starts once all shards
    /// have agreed. Proposed only when every member's build supports this command
    /// ([`FORMAT_HOT`](tallymesh_protocol::log_format::FORMAT_HOT)).
    Widen {
        /// The command is refused unless the settings are still at this version, because the times
        /// below were derived from them.
        settings_version: u64,
        shards: BTreeMap<String, u16>,
        from_ms: i64,
        agree_by_ms: i64,
    },
    /// The outcome of the plan made at this version of the definitions. `agreed_ms` is the time by
    /// which all shards had agreed, or `None` if they did not.
    Widened {
        definitions_version: u64,
        agreed_ms: Option<i64>,
    },
    /// Changes a document. Proposed only when every member's build supports documents
    /// ([`FORMAT_DOCUMENTS`](tallymesh_protocol::log_format::FORMAT_DOCUMENTS)).
    Document(DocumentChange),
    /// Results of evaluating alert rules and sending notifications. Proposed only when every
    /// member's build knows documents.
    Alerts(AlertsChange),
    /// Narrows the times that a metric has not counted. There are none until every member's build
    /// knows this command ([`FORMAT_UNCOUNTED`](tallymesh_protocol::log_format::FORMAT_UNCOUNTED)).
    NarrowUncounted(Narrowing),
    /// What the shards had deleted when they had the settings of this version. Proposed only when
    /// every member's build knows this command ([`FORMAT_EARLIEST`]).
    ConfirmGaps {
        settings_version: u64,
        deleted: DeletedFrom,
    },
    /// A command that a client asked for, with its entry for the audit log.
    #[serde(rename = "recorded")]
    Audited {
        entry: String,
        command: Box<MetaCommand>,
    },
    /// These members are lost for good, and with them the majority of some groups; `survivor`
    /// continues with the data it has.
    Recover {
        survivor: u64,
        lost: Vec<u64>,
        /// Shards without any copy left: they start empty on the survivor.
        #[serde(rename = "given_up")]
        abandoned: Vec<u16>,
        /// See [`MissedChanges::ended_keys`]. Older builds ignore this.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        ended_keys: BTreeMap<String, i64>,
    },
}

/// Changes that were lost with the end of the metadata's log, but are known from elsewhere. They
/// are written together with their recovery, which cannot be run again once it has succeeded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MissedChanges {
    /// The ids of API keys, and when they expire in UTC milliseconds. They are not removed, because
    /// a cluster without any would let everybody in.
    pub ended_keys: BTreeMap<String, i64>,
    pub commands: Vec<MetaCommand>,
}

/// The message for a node that comes back with the data of a removed member.
pub const REPLACED: &str = "this node was replaced or removed while it was away; to make it join \
                            as a new one, start it with an empty directory";

impl MetaState {
    pub fn is_bootstrapped(&self) -> bool {
        !self.cluster_id.is_empty()
    }

    /// Members that have not been removed.
    pub fn present(&self) -> impl Iterator<Item = (u64, &Member)> {
        self.members
            .iter()
            .filter(|(_, member)| member.state != MemberState::Removed)
            .map(|(number, member)| (*number, member))
    }

    /// Why a removed member may not come back; `None` for current members and unknown nodes.
    pub fn removal_notice(&self, member: u64) -> Option<String> {
        let former =
            self.members.get(&member).filter(|member| member.state == MemberState::Removed)?;
        let successor = self
            .present()
            .find(|(_, other)| other.name == former.name)
            .map(|(_, other)| other.address.as_str());
        Some(successor.map_or_else(
            || REPLACED.to_owned(),
            |at| format!("{REPLACED} ({} is the node at {at} now)", former.name),
        ))
    }

    pub fn name_of(&self, member: u64) -> String {
        self.members
            .get(&member)
            .map_or_else(|| NodeName(member).to_string(), |member| member.name.clone())
    }

    /// Like [`Self::name_of`], but marks a removed member, whose successor may have the same name.
    pub fn label_of(&self, member: u64) -> String {
        match self.members.get(&member) {
            Some(former) if former.state == MemberState::Removed => {
                format!("{} (removed)", former.name)
            }
            _ => self.name_of(member),
        }
    }

    pub fn is_active(&self, member: u64) -> bool {
        self.members.get(&member).is_some_and(|member| member.state == MemberState::Active)
    }

    pub fn definitions_version(&self) -> u64 {
        self.settings.as_ref().map_or(0, |settings| settings.definitions_version)
    }

    /// The newest log format that every member reads, which stays the old one during a rolling
    /// upgrade. 0 until all members have reported theirs.
    pub fn format(&self) -> u16 {
        self.present().map(|(_, member)| member.reads).min().unwrap_or(0)
    }

    /// Whether every member reads a log format. True without members: a node alone reads what it
    /// writes.
    pub fn all_read(&self, format: u16) -> bool {
        self.present().all(|(_, member)| member.reads >= format)
    }

    /// The settings to propose to shards: the agreed ones, and what all members support by now.
    pub fn settings_for_shards(&self) -> Option<ShardSettings> {
        let last_by_value = self.all_read(FORMAT_LAST_BY_VALUE);
        let id_aging =
            if self.all_read(FORMAT_OUTAGES) { IdAging::WhileRunning } else { IdAging::Always };
        let records_earliest = self.all_read(FORMAT_EARLIEST);
        Some(ShardSettings { last_by_value, id_aging, records_earliest, ..self.settings.clone()? })
    }

    /// Shards with a replica placed on this member.
    pub fn shards_of(&self, member: u64) -> impl Iterator<Item = u16> {
        let placed = self.placement.iter().enumerate();
        placed
            .filter(move |(_, placement)| placement.replicas.contains(&member))
            .map(|(shard, _)| shard as u16)
    }
}

impl From<NodeDescriptor> for Member {
    fn from(descriptor: NodeDescriptor) -> Self {
        Self {
            node: descriptor.node,
            name: descriptor.name,
            address: descriptor.address,
            state: MemberState::Active,
            reads: descriptor.reads,
        }
    }
}

impl From<&Member> for NodeDescriptor {
    fn from(member: &Member) -> Self {
        Self {
            node: member.node,
            name: member.name.clone(),
            address: member.address.clone(),
            reads: member.reads,
        }
    }
}

#[cfg(test)]
mod tests;
