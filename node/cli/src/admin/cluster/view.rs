//! The answer of `GET /v1/cluster`. Every field is optional: what a node of another version leaves
//! out is unknown, not an error.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;
use tallymesh_protocol::hash::named_shards;
pub use tallymesh_protocol::hash::shard_ranges as ranges;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Cluster {
    pub name: String,
    pub replication: u8,
    /// The leader of the metadata group, which decides where shards are.
    pub metadata_leader: Option<String>,
    /// How many nodes, in any combination, the cluster can lose. Older nodes do not report it.
    pub may_lose: Option<u64>,
    pub nodes: Vec<Node>,
    pub shards: Vec<Shard>,
    pub hot_events: Vec<HotEvent>,
    /// The bucket or shared directory for history, if one is configured.
    pub history_store: Option<Store>,
    /// The warnings of the answering node.
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Store {
    pub place: String,
    /// When the answering node last wrote a file to the store.
    pub last_stored: Option<String>,
    /// Why the store cannot be written to at the moment.
    pub failure: Option<String>,
    /// Size of the store's files that the answering node has cached.
    pub cached_bytes: u64,
}

/// Where the windows and raw events of a shard are stored.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Tiers {
    pub hot: Tier,
    pub warm: Tier,
    pub cold: Tier,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Tier {
    pub bytes: u64,
    pub windows: u64,
    pub from: Option<String>,
    pub raw: RawTier,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct RawTier {
    pub bytes: u64,
    pub events: u64,
    pub from: Option<String>,
}

/// An event name that several shards count.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct HotEvent {
    pub event: String,
    pub shards: u16,
    /// The time from which several shards count the name; `None` if they count all its events.
    pub from: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Node {
    pub name: String,
    /// Whether this is the node that answered.
    pub me: bool,
    pub http: Option<String>,
    pub version: Option<String>,
    pub ready: Option<bool>,
    pub alive: Option<bool>,
    pub since_ms: Option<u64>,
    pub draining: bool,
    pub read_only: bool,
    /// Why it accepts no writes.
    pub unready: Option<String>,
    /// Other problems inside the node.
    pub troubles: Vec<String>,
    /// Whether it is a voting member of the metadata group.
    pub votes: bool,
    /// Settings in its configuration that differ from the cluster's.
    pub config_drift: Option<Vec<String>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Shard {
    pub shard: u16,
    /// `None` during an election.
    pub leader: Option<String>,
    pub replicas: Vec<Replica>,
    /// The nodes it is assigned to; the first is the preferred leader.
    pub desired_replicas: Vec<String>,
    pub joining: Vec<Joining>,
    pub leaving: Vec<String>,
    pub may_lose: Option<u64>,
    /// Nodes whose replicas differ from the others.
    pub unequal: Vec<String>,
    /// `None`, like the following fields, if the answering node has no report from any replica.
    pub term: Option<u64>,
    pub commit: Option<u64>,
    pub lag: Option<u64>,
    pub events: Option<u64>,
    pub stopped: Option<String>,
    pub tiers: Option<Tiers>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Replica {
    pub node: String,
    /// `leader`, `follower` or `learner`.
    pub role: Option<String>,
    pub applied: Option<u64>,
    /// How many log entries it is behind the leader.
    pub lag: Option<u64>,
    pub checksum: Option<String>,
    pub stopped: Option<String>,
}

/// A replica that is being copied to a node.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Joining {
    pub node: String,
    pub done_bytes: Option<u64>,
    pub total_bytes: Option<u64>,
}

/// The state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Active,
    Draining,
    /// Alive, but not reporting that it is ready.
    NotReady,
    ReadOnly,
    Silent,
}

impl State {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Draining => "draining",
            Self::NotReady => "not ready",
            Self::ReadOnly => "read-only",
            Self::Silent => "silent",
        }
    }
}

/// The state of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// All replicas work.
    Healthy,
    /// It accepts writes, but with fewer replicas than configured.
    UnderReplicated,
    /// It is being moved to another node.
    Moving,
    NoLeader,
    /// It has a leader, but too few working replicas to accept writes.
    NoMajority,
    Stopped,
    /// Its replicas differ.
    Diverged,
}

impl Health {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "ok",
            Self::UnderReplicated => "reduced",
            Self::Moving => "moving",
            Self::NoLeader => "no leader",
            Self::NoMajority => "no majority",
            Self::Stopped => "stopped",
            Self::Diverged => "unequal",
        }
    }
}

impl Node {
    pub fn state(&self) -> State {
        match self {
            Self { alive: Some(false), .. } => State::Silent,
            Self { draining: true, .. } => State::Draining,
            Self { read_only: true, .. } => State::ReadOnly,
            Self { ready: Some(false), .. } => State::NotReady,
            _ => State::Active,
        }
    }

    pub fn since(&self) -> Option<Duration> {
        self.since_ms.map(Duration::from_millis)
    }
}

impl Shard {
    fn voters(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(|replica| replica.role.as_deref() != Some("learner"))
    }
}

impl Cluster {
    /// Sorts nodes and replicas by name.
    pub fn sorted(mut self) -> Self {
        self.nodes.sort_by(|a, b| a.name.cmp(&b.name));
        for shard in &mut self.shards {
            shard.replicas.sort_by(|a, b| a.node.cmp(&b.node));
        }
        self
    }

    /// The node that answered.
    pub fn seen_by(&self) -> Option<&str> {
        self.nodes.iter().find(|node| node.me).map(|node| node.name.as_str())
    }

    fn is_silent(&self, name: &str) -> bool {
        self.nodes.iter().any(|node| node.name == name && node.state() == State::Silent)
    }

    fn is_missing(&self, replica: &Replica) -> bool {
        replica.stopped.is_some() || self.is_silent(&replica.node)
    }

    fn working_voters(&self, shard: &Shard) -> usize {
        shard.voters().filter(|replica| !self.is_missing(replica)).count()
    }

    /// The shards in which this node votes, and which have no majority without it.
    pub fn shards_that_need(&self, name: &str) -> Vec<u16> {
        let needs = |shard: &&Shard| {
            let others = shard.voters().filter(|it| it.node != name && !self.is_missing(it));
            shard.voters().any(|it| it.node == name) && 2 * others.count() <= shard.voters().count()
        };
        self.shards.iter().filter(needs).map(|shard| shard.shard).collect()
    }

    /// Whether this node votes on the metadata, which has no majority without it.
    pub fn metadata_needs(&self, name: &str) -> bool {
        let voters: Vec<&Node> = self.nodes.iter().filter(|node| node.votes).collect();
        let others = voters.iter().filter(|it| it.name != name && it.state() != State::Silent);
        voters.iter().any(|it| it.name == name) && 2 * others.count() <= voters.len()
    }

    pub fn health(&self, shard: &Shard) -> Health {
        if shard.stopped.is_some() {
            return Health::Stopped;
        }
        if self.live_leader(shard).is_none() {
            return Health::NoLeader;
        }
        // A node may know the leader of a shard before it knows the replicas.
        let voters = shard.voters().count();
        if voters > 0 && 2 * self.working_voters(shard) <= voters {
            return Health::NoMajority;
        }
        if !shard.unequal.is_empty() {
            return Health::Diverged;
        }
        if !shard.joining.is_empty() || !shard.leaving.is_empty() {
            return Health::Moving;
        }
        if shard.replicas.iter().any(|replica| self.is_missing(replica)) {
            Health::UnderReplicated
        } else {
            Health::Healthy
        }
    }

    /// The shards in this state.
    pub fn shards_in(&self, health: Health) -> Vec<u16> {
        self.shards
            .iter()
            .filter(|shard| self.health(shard) == health)
            .map(|shard| shard.shard)
            .collect()
    }

    /// Returns how many nodes may be lost, with an explanation. If the number is 0, the explanation
    /// says why.
    pub fn resilience(&self) -> Option<(u64, String)> {
        let may_lose = self.may_lose?;
        let why = match may_lose {
            1 => "any one node may fail: writes continue, and no data is lost".to_owned(),
            2.. => format!("any {may_lose} nodes may fail: writes continue, and no data is lost"),
            0 => {
                let thin: Vec<u16> = self
                    .shards
                    .iter()
                    .filter(|shard| shard.may_lose == Some(0))
                    .map(|shard| shard.shard)
                    .collect();
                let why = match (self.replication, self.nodes.len()) {
                    (1, 1) => "there is one copy of everything; three nodes keep three".to_owned(),
                    (1, 2) => "each shard has one replica; a third node brings three".to_owned(),
                    (1, _) => "each shard has one replica; `tallymesh cluster settings \
                               replication=3` makes it three"
                        .to_owned(),
                    (2, _) => "a write needs both of the two replicas; a third node brings three"
                        .to_owned(),
                    _ if thin.is_empty() => {
                        "too few voting members of the metadata group can be reached".to_owned()
                    }
                    _ => {
                        let have = if thin.len() == 1 { "has" } else { "have" };
                        format!("{} {have} no replica to spare at the moment", named_shards(&thin))
                    }
                };
                format!("no node may fail: {why}")
            }
        };
        Some((may_lose, why))
    }

    /// The number of shards that a node leads.
    pub fn leads(&self, node: &Node) -> u64 {
        self.shards.iter().filter(|shard| self.live_leader(shard) == Some(&node.name)).count()
            as u64
    }

    /// The number of shards that a node has a replica of, including those that are leaving.
    pub fn held(&self, node: &Node) -> u64 {
        let holds = |shard: &&Shard| {
            shard.replicas.iter().any(|replica| replica.node == node.name)
                || shard.leaving.contains(&node.name)
        };
        self.shards.iter().filter(holds).count() as u64
    }

    /// Returns how many log entries the node's slowest replica is behind, or `None` if the node
    /// does not answer.
    pub fn lag(&self, node: &Node) -> Option<u64> {
        if node.state() == State::Silent {
            return None;
        }
        let replicas = self
            .shards
            .iter()
            .flat_map(|shard| &shard.replicas)
            .filter(|replica| replica.node == node.name);
        replicas.filter_map(|replica| replica.lag).max()
    }

    /// Whether a node is silent although it should be running. A node that was drained and holds no
    /// replicas may be stopped.
    fn is_unexpectedly_down(&self, node: &Node) -> bool {
        node.state() == State::Silent && !(node.draining && self.held(node) == 0)
    }

    /// What is wrong with a node, apart from the state of its shards.
    pub fn trouble(&self, node: &Node) -> Vec<String> {
        if node.state() == State::Silent {
            return if self.is_unexpectedly_down(node) {
                vec!["cannot be reached".to_owned()]
            } else {
                Vec::new()
            };
        }
        let mut trouble: Vec<String> =
            node.unready.iter().map(|why| format!("accepts no writes: {why}")).collect();
        if node.ready == Some(false) && trouble.is_empty() && !node.draining {
            trouble.push("is not ready".to_owned());
        }
        if node.read_only {
            trouble.push("has a nearly full disk and refuses writes".to_owned());
        }
        trouble.extend(node.troubles.iter().map(|what| format!("has a problem: {what}")));
        let mut stopped: BTreeMap<&str, Vec<u16>> = BTreeMap::new();
        for shard in &self.shards {
            let its = shard
                .replicas
                .iter()
                .filter(|replica| replica.node == node.name)
                .filter_map(|replica| replica.stopped.as_deref());
            its.for_each(|why| stopped.entry(why).or_default().push(shard.shard));
        }
        trouble.extend(
            stopped
                .into_iter()
                .map(|(why, shards)| format!("has stopped {}: {why}", named_shards(&shards))),
        );
        trouble
    }

    /// Everything that is wrong, for people to read; empty for a healthy cluster.
    pub fn troubles(&self) -> Vec<String> {
        let of_nodes = self.nodes.iter().flat_map(|node| {
            self.trouble(node).into_iter().map(|what| format!("{} {what}", node.name))
        });
        let mut troubles: Vec<String> = of_nodes.collect();
        let mut of_shards = |shards: Vec<u16>, says: &str| {
            if !shards.is_empty() {
                troubles.push(format!("{} {says}", named_shards(&shards)));
            }
        };
        of_shards(self.shards_in(Health::NoLeader), "without a leader: writes to them are refused");
        of_shards(
            self.shards_in(Health::NoMajority),
            "without a majority of replicas: writes to them are refused",
        );
        of_shards(self.shards_in(Health::Stopped), "stopped");
        of_shards(
            self.shards_in(Health::Diverged),
            "with replicas that differ: see /health of their nodes",
        );
        let lacks = |shard: &&Shard| self.working_voters(shard) < usize::from(self.replication);
        of_shards(
            self.shards.iter().filter(lacks).map(|shard| shard.shard).collect(),
            "with fewer replicas than configured",
        );
        if self.nodes.len() > 1
            && self.metadata_leader.as_ref().is_none_or(|leader| self.is_silent(leader))
        {
            troubles.push(
                "shards cannot be moved: a majority of the metadata group cannot be reached"
                    .to_owned(),
            );
        }
        if let Some(Store { place, failure: Some(why), .. }) = &self.history_store {
            troubles.push(format!("history cannot be written to {place}: {why}"));
        }
        let mut tiers = self.shards.iter().filter_map(|shard| shard.tiers.as_ref());
        if self.history_store.is_none() && tiers.any(|it| it.cold.bytes + it.cold.raw.bytes > 0) {
            troubles.push("history is in a store, but this node has no lake.url".to_owned());
        }
        troubles
    }

    /// Addresses of other nodes to ask if this one stops answering.
    pub fn addresses(&self) -> Vec<String> {
        self.nodes
            .iter()
            .filter(|node| node.state() != State::Silent)
            .filter_map(|node| node.http.clone())
            .filter(|http| !http.is_empty())
            .collect()
    }

    /// Returns what changed since the view `before`: first the changes of nodes, then those of
    /// shard leaders.
    pub fn changes(&self, before: &Self) -> Vec<Change> {
        let mut changes = Vec::new();
        let nodes: BTreeMap<&str, State> =
            before.nodes.iter().map(|node| (node.name.as_str(), node.state())).collect();
        for node in &self.nodes {
            match (nodes.get(node.name.as_str()), node.state()) {
                (None, _) => changes.push(Change::Joined(node.name.clone())),
                (Some(was), is) if *was != is => changes.push(Change::Node(node.name.clone(), is)),
                _ => {}
            }
        }
        for node in
            before.nodes.iter().filter(|node| !self.nodes.iter().any(|now| now.name == node.name))
        {
            changes.push(Change::Left(node.name.clone()));
        }
        let leaders: BTreeMap<u16, Option<&String>> =
            before.shards.iter().map(|shard| (shard.shard, before.live_leader(shard))).collect();
        let mut led: BTreeMap<String, Vec<u16>> = BTreeMap::new();
        let mut orphans = Vec::new();
        for shard in &self.shards {
            match (leaders.get(&shard.shard), self.live_leader(shard)) {
                (Some(Some(_)), None) => orphans.push(shard.shard),
                (Some(was), Some(is)) if *was != Some(is) => {
                    led.entry(is.clone()).or_default().push(shard.shard)
                }
                _ => {}
            }
        }
        if !orphans.is_empty() {
            changes.push(Change::NoLeader(orphans));
        }
        changes.extend(led.into_iter().map(|(node, shards)| Change::Leads(node, shards)));
        changes
    }

    fn live_leader<'a>(&self, shard: &'a Shard) -> Option<&'a String> {
        shard.leader.as_ref().filter(|leader| shard.stopped.is_none() && !self.is_silent(leader))
    }
}

/// Something that changed in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    Joined(String),
    Left(String),
    Node(String, State),
    NoLeader(Vec<u16>),
    /// A node took over shards.
    Leads(String, Vec<u16>),
}

#[cfg(test)]
pub mod tests;
