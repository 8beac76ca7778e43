//! Forms one cluster out of new nodes, exactly once.
//!
//! Each initial member is started with the peer addresses of all initial members. They create a
//! cluster as soon as all these addresses answer and none of the nodes has data of a cluster. All
//! other nodes join, as does an initial member that comes back with an empty directory.
//!
//! If one name stands for all initial members, such as a Kubernetes service, they are started with
//! their number instead ([`BootstrapConfig::expect`]). They create a cluster when exactly this many
//! nodes are there.
//!
//! # Why there is never a second cluster
//!
//! The initial member with the lowest id proposes a cluster under a [`Ballot`], naming the ids of
//! all initial members. A member persists the proposal before it accepts it, and thereby rejects
//! all lower ballots. The cluster exists once **all** of them have accepted and the proposer still
//! accepts its own proposal. The others learn of it from a member's report, if it names the ballot
//! that they accepted. Because all initial members must agree:
//!
//! - Members of a cluster accept nothing, so there is no second cluster while any of them keeps its
//!   data.
//! - A node with an emptied directory has a new id, and what it accepted before does not count.
//! - Of two proposals, the lower one cannot complete once any node has accepted the higher one.
//! - A node that is trying to join accepts no proposal, and it ignores an answer that arrives after
//!   it gave up.
//!
//! If all members lose their data before any other node has joined, nothing of the cluster is left
//! and a new one may be created. Initial members only know each other. If **all** of them lose
//! their data at once, connected nodes that joined later keep them from creating another cluster
//! ([`Input::MemberSeen`]), but only while at least one is connected. A single initial member waits
//! [`SINGLE_NODE_WAIT`] for such nodes, as the cluster may have grown from it before its disk was
//! emptied.
//!
//! This module does no I/O and reads no clock. [`driver`] runs [`Bootstrap::step`] between real
//! nodes, and the tests run it in a simulation with crashes, emptied disks and a lossy network.
//! Effects must be carried out in order, and persisted state must be durable before the next
//! effect.

pub mod driver;
pub mod join;
mod message;
pub mod store;
pub mod wait_reason;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tallymesh_peer::NodeId;

pub use message::{
    Ballot, InitialCluster, Membership, Message, NodeDescriptor, PersistentState, Proposal, Report,
};
use wait_reason::{WaitReason, differences};

/// How often the other nodes are asked for a report.
pub const ASK_INTERVAL: Duration = Duration::from_millis(200);
/// Reports older than this are ignored.
pub const REPORT_AGE_MAX: Duration = Duration::from_secs(2);
/// A proposal or join request without a result after this time is abandoned.
pub const ROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// Each node saves a proposal before it accepts it, which takes long on slow disks. So the time for
/// a proposal doubles whenever it runs out, up to this limit.
pub const PROPOSAL_TIME_MAX: Duration = Duration::from_secs(16);
/// Pause after a rejected join request. Each request adds an entry to the log of the metadata
/// group, whatever the result.
const REJECTED_PAUSE: Duration = Duration::from_millis(500);
/// How long a single initial member waits for an existing cluster to contact it. Members dial known
/// addresses at least every two seconds ([`tallymesh_peer::limits::REDIAL_WAIT_MAX`]), but on busy
/// machines connecting has taken more than four.
pub const SINGLE_NODE_WAIT: Duration = Duration::from_secs(10);
/// Maximum number of initial members.
pub const INITIAL_MEMBERS_MAX: usize = 64;

/// Events that the state machine reacts to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    Tick,
    Message {
        from: NodeId,
        message: Message,
    },
    /// A member of an existing cluster is connected.
    MemberSeen {
        member: NodeDescriptor,
        cluster_id: String,
    },
    /// A member admitted this node, in answer to this request.
    Admitted {
        request: u64,
        cluster_id: String,
    },
    /// A member rejected this node.
    Rejected {
        request: u64,
        reason: String,
    },
}

/// Recipient of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum To {
    /// The node that currently answers at this address.
    Address(String),
    /// The node with this id, not a successor with another id.
    Node(NodeId),
    /// All connected nodes.
    Everybody,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Persists the state, which must be durable before the following effects are carried out.
    Persist(PersistentState),
    Send {
        to: To,
        message: Message,
    },
    /// Asks this member for admission. Answered by `Admitted` or `Rejected`.
    Join {
        via: NodeId,
        request: u64,
    },
    /// This node is a member now. No further effects follow.
    Member(Membership),
    /// Reports why there is no cluster yet. Emitted whenever the reason changes.
    Waiting(WaitReason),
}

#[derive(Clone, Debug)]
pub struct BootstrapConfig {
    pub me: NodeDescriptor,
    /// Peer addresses of all initial members. This node is one of them if its own address is
    /// listed.
    pub initial_members: Vec<String>,
    /// Number of initial members, if `initial_members` does not list each of them. This node is
    /// then one of them.
    pub expect: Option<u16>,
    pub shared_settings: String,
}

struct Round {
    proposal: Proposal,
    accepted: BTreeSet<NodeId>,
    began: Duration,
}

/// A join request, or the pause after a rejection. During both this node accepts no proposal.
struct JoinAttempt {
    /// The number of the join request; `None` during the pause.
    request: Option<u64>,
    until: Duration,
}

pub struct Bootstrap {
    config: BootstrapConfig,
    durable: PersistentState,
    reports: BTreeMap<NodeId, (Report, Duration)>,
    round: Option<Round>,
    /// Time for the current proposal, or the next.
    proposal_time: Duration,
    join_attempt: Option<JoinAttempt>,
    requests: u64,
    asked_at: Option<Duration>,
    highest_round: u64,
    said: Option<WaitReason>,
    rejection: Option<String>,
    /// Time of the first step.
    began: Option<Duration>,
}

impl Bootstrap {
    pub fn new(mut config: BootstrapConfig, durable: PersistentState) -> Self {
        config.initial_members.sort();
        config.initial_members.dedup();
        let highest_round = durable.accepted.as_ref().map_or(0, |accepted| accepted.ballot.round);
        Self {
            config,
            durable,
            reports: BTreeMap::new(),
            round: None,
            proposal_time: ROUND_TIMEOUT,
            join_attempt: None,
            requests: 0,
            asked_at: None,
            highest_round,
            said: None,
            rejection: None,
            began: None,
        }
    }

    pub fn membership(&self) -> Option<&Membership> {
        self.durable.membership.as_ref()
    }

    pub fn report(&self) -> Report {
        Report {
            me: self.config.me.clone(),
            initial_members: self.config.initial_members.clone(),
            shared_settings: self.config.shared_settings.clone(),
            expect: self.config.expect,
            ballot: self.durable.accepted.as_ref().map(|accepted| accepted.ballot),
            membership: self.durable.membership.clone(),
        }
    }

    /// Handles one input and returns the effects to carry out. `new_id` creates a unique cluster
    /// id.
    pub fn step(
        &mut self,
        input: Input,
        now: Duration,
        new_id: impl FnOnce() -> String,
    ) -> Vec<Effect> {
        // A request from another node only produces an answer. Effects addressed to other nodes
        // would be lost here.
        let is_question =
            matches!(&input, Input::Message { message: Message::Ask | Message::Propose(_), .. });
        let mut effects = Vec::new();
        match input {
            Input::Tick => {}
            Input::Message { from, message } => self.message(from, message, now, &mut effects),
            Input::MemberSeen { member, cluster_id } => {
                // Initial members are skipped because they send reports, which contain more
                // information.
                if !self.config.initial_members.contains(&member.address) {
                    let membership = Some(Membership::Joined { cluster_id });
                    let (initial_members, shared_settings) = (Vec::new(), String::new());
                    self.reports.insert(
                        member.node,
                        (
                            Report {
                                me: member,
                                initial_members,
                                shared_settings,
                                expect: None,
                                ballot: None,
                                membership,
                            },
                            now,
                        ),
                    );
                }
            }
            Input::Admitted { request, cluster_id } => {
                if self
                    .join_attempt
                    .as_ref()
                    .is_some_and(|join_attempt| join_attempt.request == Some(request))
                    && self.membership().is_none()
                {
                    self.become_member(Membership::Joined { cluster_id }, &mut effects);
                }
            }
            Input::Rejected { request, reason } => {
                if let Some(join_attempt) = self
                    .join_attempt
                    .as_mut()
                    .filter(|join_attempt| join_attempt.request == Some(request))
                {
                    *join_attempt = JoinAttempt { request: None, until: now + REJECTED_PAUSE };
                    self.rejection = Some(reason);
                }
            }
        }
        if self.membership().is_none() && !is_question {
            self.proceed(now, new_id, &mut effects);
        }
        effects
    }

    fn message(
        &mut self,
        from: NodeId,
        message: Message,
        now: Duration,
        effects: &mut Vec<Effect>,
    ) {
        match message {
            Message::Ask => effects
                .push(Effect::Send { to: To::Node(from), message: Message::Report(self.report()) }),
            Message::Report(report) if report.me.node == from => {
                self.highest_round =
                    self.highest_round.max(report.ballot.map_or(0, |ballot| ballot.round));
                self.reports.retain(|_, (known, _)| known.me.address != report.me.address);
                self.reports.insert(from, (report, now));
            }
            Message::Report(_) => {}
            Message::Propose(proposal) => {
                self.highest_round = self.highest_round.max(proposal.ballot.round);
                let answer = match self.accept(proposal, effects) {
                    Some(ballot) => Message::Accepted(ballot),
                    None => Message::Report(self.report()),
                };
                effects.push(Effect::Send { to: To::Node(from), message: answer });
            }
            Message::Accepted(ballot) => {
                if let Some(round) = &mut self.round
                    && round.proposal.ballot == ballot
                {
                    round.accepted.insert(from);
                }
            }
        }
    }

    /// Accepts a proposal and returns its ballot, unless this node may not accept it.
    fn accept(&mut self, proposal: Proposal, effects: &mut Vec<Effect>) -> Option<Ballot> {
        let ballot = proposal.ballot;
        let names_me =
            proposal.cluster.members.iter().any(|member| member.node == self.config.me.node);
        let given = self.durable.accepted.as_ref().map(|accepted| accepted.ballot);
        if self.membership().is_some()
            || self.join_attempt.is_some()
            || !names_me
            || given > Some(ballot)
        {
            return None;
        }
        if given != Some(ballot) {
            self.durable.accepted = Some(proposal);
            effects.push(Effect::Persist(self.durable.clone()));
        }
        Some(ballot)
    }

    fn become_member(&mut self, membership: Membership, effects: &mut Vec<Effect>) {
        self.round = None;
        self.join_attempt = None;
        self.durable.membership = Some(membership.clone());
        effects.push(Effect::Persist(self.durable.clone()));
        effects.push(Effect::Member(membership));
    }

    fn proceed(
        &mut self,
        now: Duration,
        new_id: impl FnOnce() -> String,
        effects: &mut Vec<Effect>,
    ) {
        self.began.get_or_insert(now);
        if self.asked_at.is_none_or(|at| now >= at + ASK_INTERVAL) {
            self.asked_at = Some(now);
            let others = self
                .config
                .initial_members
                .iter()
                .filter(|address| **address != self.config.me.address);
            effects.extend(others.map(|address| Effect::Send {
                to: To::Address(address.clone()),
                message: Message::Ask,
            }));
            if self.config.expect.is_some() {
                effects.push(Effect::Send { to: To::Everybody, message: Message::Ask });
            }
        }
        self.reports.retain(|_, (_, at)| now < *at + REPORT_AGE_MAX);
        if self.round.as_ref().is_some_and(|round| now >= round.began + self.proposal_time) {
            self.round = None;
            self.proposal_time = PROPOSAL_TIME_MAX.min(2 * self.proposal_time);
        }
        if self.join_attempt.as_ref().is_some_and(|join_attempt| now >= join_attempt.until) {
            self.join_attempt = None;
        }
        if let Some(ours) = self.learn() {
            self.become_member(Membership::Initial(ours), effects);
            return;
        }
        if self.complete() {
            if let Some(accepted) = self.durable.accepted.clone() {
                self.become_member(Membership::Initial(accepted), effects);
            }
            return;
        }
        let waiting = self.join_or_bootstrap(now, new_id, effects);
        if waiting.is_some() && waiting != self.said && self.membership().is_none() {
            self.said = waiting.clone();
            effects.extend(waiting.map(Effect::Waiting));
        }
    }

    /// Returns the proposal that this node has accepted, if a member reports that the cluster was
    /// created from it.
    fn learn(&self) -> Option<Proposal> {
        let ours = self.durable.accepted.as_ref()?;
        let same = |report: &Report| {
            matches!(
                &report.membership, Some(Membership::Initial(theirs)) if theirs == ours
            )
        };
        self.reports.values().any(|(report, _)| same(report)).then(|| ours.clone())
    }

    /// Whether all nodes in this node's proposal have accepted it, including this node itself.
    fn complete(&self) -> bool {
        let Some(round) = &self.round else { return false };
        let all = round
            .proposal
            .cluster
            .members
            .iter()
            .all(|member| round.accepted.contains(&member.node));
        all && self.durable.accepted.as_ref() == Some(&round.proposal)
    }

    fn join_or_bootstrap(
        &mut self,
        now: Duration,
        new_id: impl FnOnce() -> String,
        effects: &mut Vec<Effect>,
    ) -> Option<WaitReason> {
        let members: Vec<&Report> = self
            .reports
            .values()
            .map(|(report, _)| report)
            .filter(|report| report.membership.is_some())
            .collect();
        if let Some(first) = members.first() {
            let id = |report: &Report| {
                report.membership.as_ref().map(|membership| membership.cluster_id().to_owned())
            };
            if let Some(other) = members.iter().find(|other| id(other) != id(first)) {
                return Some(WaitReason::TwoClusters {
                    at: vec![first.me.address.clone(), other.me.address.clone()],
                });
            }
            // Members are asked in turn, because one may be cut off, or removed without knowing it.
            let via = members[self.requests as usize % members.len()].me.node;
            self.round = None;
            if self.join_attempt.is_none() {
                self.requests += 1;
                self.join_attempt =
                    Some(JoinAttempt { request: Some(self.requests), until: now + ROUND_TIMEOUT });
                effects.push(Effect::Join { via, request: self.requests });
            }
            return self.rejection.clone().map(WaitReason::Rejected);
        }
        self.propose_cluster(now, new_id, effects)
    }

    fn propose_cluster(
        &mut self,
        now: Duration,
        new_id: impl FnOnce() -> String,
        effects: &mut Vec<Effect>,
    ) -> Option<WaitReason> {
        let me = self.report();
        let reports: Vec<&Report> =
            self.reports.values().map(|(report, _)| report).chain([&me]).collect();
        let at =
            |address: &String| reports.iter().find(|report| report.me.address == *address).copied();
        let initial_members: Vec<&Report> = if let Some(number) = self.config.expect {
            let there: Vec<&Report> =
                reports.iter().copied().filter(|report| report.expect.is_some()).collect();
            if there.len() != usize::from(number) {
                return Some(WaitReason::Expected {
                    number,
                    there: there.iter().map(|report| report.me.name.clone()).collect(),
                });
            }
            there
        } else {
            let missing: Vec<String> = self
                .config
                .initial_members
                .iter()
                .filter(|address| at(address).is_none())
                .cloned()
                .collect();
            let is_initial_member = self.config.initial_members.contains(&me.me.address);
            if !is_initial_member && reports.len() > 1 {
                // This node waits for a cluster that it can join.
                return Some(WaitReason::NotInitialMember {
                    address: me.me.address,
                    initial_members: self.config.initial_members.clone(),
                });
            }
            if !missing.is_empty() {
                return Some(WaitReason::Unreachable(missing));
            }
            self.config.initial_members.iter().filter_map(at).collect()
        };
        for member in &initial_members {
            let address = member.me.address.clone();
            if member.expect != me.expect
                || (me.expect.is_none() && member.initial_members != me.initial_members)
            {
                return Some(WaitReason::InitialMembersDiffer {
                    at: address,
                    theirs: member.initial_members.clone(),
                });
            }
            if member.shared_settings != me.shared_settings {
                return Some(WaitReason::SettingsDiffer {
                    at: address,
                    theirs: differences(&member.shared_settings, &me.shared_settings),
                });
            }
            let twin = |other: &&&Report| {
                other.me.address != address
                    && (other.me.node == member.me.node || other.me.name == member.me.name)
            };
            if let Some(twin) = initial_members.iter().find(twin) {
                return Some(WaitReason::NotDistinct {
                    at: vec![address, twin.me.address.clone()],
                });
            }
        }
        if initial_members.len() == 1
            && self.began.is_some_and(|began| now < began + SINGLE_NODE_WAIT)
        {
            return Some(WaitReason::ForExistingCluster);
        }
        let is_lowest = initial_members.iter().all(|member| me.me.node <= member.me.node);
        if is_lowest && self.round.is_none() && self.join_attempt.is_none() {
            let cluster = InitialCluster {
                cluster_id: new_id(),
                members: initial_members.iter().map(|member| member.me.clone()).collect(),
            };
            self.propose(cluster, now, effects);
        }
        Some(WaitReason::ForProposal)
    }

    fn propose(&mut self, cluster: InitialCluster, now: Duration, effects: &mut Vec<Effect>) {
        self.highest_round += 1;
        let proposal = Proposal {
            ballot: Ballot { round: self.highest_round, proposer: self.config.me.node },
            cluster,
        };
        let Some(_) = self.accept(proposal.clone(), effects) else { return };
        let me = self.config.me.node;
        let others = proposal.cluster.members.iter().filter(|member| member.node != me);
        effects.extend(others.map(|member| Effect::Send {
            to: To::Node(member.node),
            message: Message::Propose(proposal.clone()),
        }));
        self.round = Some(Round { proposal, accepted: BTreeSet::from([me]), began: now });
        if self.complete() {
            // A single initial member needs nobody's consent.
            if let Some(accepted) = self.durable.accepted.clone() {
                self.become_member(Membership::Initial(accepted), effects);
            }
        }
    }
}

#[cfg(test)]
mod tests;
