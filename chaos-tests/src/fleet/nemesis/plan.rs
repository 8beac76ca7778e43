//! The schedule of a run: which faults happen, to which nodes and for how long. It is a pure
//! function of the seed.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use serde::Serialize;

use crate::fleet::store::fault_proxy::Trouble;

/// A kind of fault, as `--faults` names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// SIGKILL of the node that leads some shard.
    KillLeader,
    /// SIGKILL of any node.
    Kill,
    /// SIGKILL of all nodes at once.
    KillAll,
    /// SIGKILL of a majority: nothing may be acked until they are back, and the cluster must then
    /// recover without an operator.
    KillMajority,
    /// SIGSTOP for a while.
    Pause,
    /// One node is partitioned from all others.
    Isolate,
    /// Messages in one direction are lost: those that a node sends, or those sent to it.
    OneWay,
    /// Two nodes cannot reach each other, but both reach all others.
    NonTransitive,
    /// All messages are delayed, and some are lost.
    Slow,
    /// SIGTERM and restart.
    Restart,
    /// SIGTERM and restart, one node after the other.
    Rolling,
    /// A node loses its disk and returns under the same name.
    Wipe,
    /// An operator drains a node, so that it leads no shards, and later undoes the drain.
    Drain,
    /// SIGKILL of as many nodes at once as the cluster tolerates.
    KillMinority,
    /// As many nodes as the cluster tolerates are partitioned from the others, but not from each
    /// other.
    IsolateMinority,
    /// An operator assigns the leadership of a shard to a node without a replica of it, so that a
    /// replica moves there.
    Move,
    /// SIGKILL of a node whose disk is then rolled back by some seconds, as by a restored virtual
    /// machine snapshot or a write cache that lost data.
    SetBack,
    /// Like `SetBack`, but all nodes are killed while the disk of one is rolled back.
    SetBackAll,
    /// SIGKILL of a node; one bit is then flipped in each of its history files, and sometimes in its
    /// files of journey rows.
    Damage,
    /// The object store answers many requests with 500, 503, 409 or 412. This fault and the
    /// following ones may overlap with others.
    StoreErrors,
    /// The object store answers slowly.
    StoreSlow,
    /// The object store executes requests, but the answers are lost.
    StoreLostAnswers,
    /// The object store refuses the nodes' keys as invalid or expired.
    StoreDenied,
    /// The object store is unreachable.
    StoreAway,
    /// Something else fills the disk of a node to the last byte.
    DiskFull,
    /// SIGTERM of a node that runs an older build, and a start of this one. Other faults hit the
    /// fleet while it has both builds, each of which reads the files that the other writes.
    Upgrade,
    /// SIGKILL of a node; the manifest of each of its snapshots is then overwritten.
    DamageSnapshots,
    /// A node runs out of file descriptors again and again, for a moment each time.
    OutOfFiles,
    /// The object store refuses the keys of the node that leads some shard, and serves the others.
    StoreCutOff,
    /// The data directories of all nodes are emptied while they run. Some seconds later all nodes
    /// get SIGTERM, and have to start from what they have written again.
    DeleteFiles,
}

impl Kind {
    pub const ALL: [Self; 30] = [
        Self::KillLeader,
        Self::Kill,
        Self::KillAll,
        Self::KillMajority,
        Self::Pause,
        Self::Isolate,
        Self::OneWay,
        Self::NonTransitive,
        Self::Slow,
        Self::Restart,
        Self::Rolling,
        Self::Wipe,
        Self::Drain,
        Self::KillMinority,
        Self::IsolateMinority,
        Self::Move,
        Self::SetBack,
        Self::SetBackAll,
        Self::Damage,
        Self::StoreErrors,
        Self::StoreSlow,
        Self::StoreLostAnswers,
        Self::StoreDenied,
        Self::StoreAway,
        Self::DiskFull,
        Self::Upgrade,
        Self::DamageSnapshots,
        Self::OutOfFiles,
        Self::StoreCutOff,
        Self::DeleteFiles,
    ];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::KillLeader => "kill-leader",
            Self::Kill => "kill",
            Self::KillAll => "kill-all",
            Self::KillMajority => "kill-majority",
            Self::Pause => "pause",
            Self::Isolate => "isolate",
            Self::OneWay => "one-way",
            Self::NonTransitive => "non-transitive",
            Self::Slow => "slow",
            Self::Restart => "restart",
            Self::Rolling => "rolling",
            Self::Wipe => "wipe",
            Self::Drain => "drain",
            Self::KillMinority => "kill-minority",
            Self::IsolateMinority => "isolate-minority",
            Self::Move => "move",
            Self::SetBack => "set-back",
            Self::SetBackAll => "set-back-all",
            Self::Damage => "damage",
            Self::StoreErrors => "store-errors",
            Self::StoreSlow => "store-slow",
            Self::StoreLostAnswers => "store-lost-answers",
            Self::StoreDenied => "store-denied",
            Self::StoreAway => "store-away",
            Self::DiskFull => "disk-full",
            Self::Upgrade => "upgrade",
            Self::DamageSnapshots => "damage-snapshots",
            Self::OutOfFiles => "out-of-files",
            Self::StoreCutOff => "store-cut-off",
            Self::DeleteFiles => "delete-files",
        }
    }

    /// Returns the fault of the object store for all nodes that this kind stands for, if any.
    pub const fn trouble(self) -> Option<Trouble> {
        Some(match self {
            Self::StoreErrors => Trouble::Errors,
            Self::StoreSlow => Trouble::Slow,
            Self::StoreLostAnswers => Trouble::LostAnswers,
            Self::StoreDenied => Trouble::Denied,
            Self::StoreAway => Trouble::Away,
            _ => return None,
        })
    }

    /// Whether this fault applies only to a fleet whose nodes keep history in an object store.
    pub const fn needs_store(self) -> bool {
        // Without a store, a full disk costs the oldest history, as it is meant to.
        self.trouble().is_some()
            || matches!(self, Self::Damage | Self::DiskFull | Self::StoreCutOff)
    }

    /// The smallest number of nodes for which this fault makes sense and differs from other kinds,
    /// given the number of replicas per shard.
    pub const fn nodes_min(self, copies: usize) -> usize {
        match self {
            Self::KillMinority | Self::IsolateMinority => 5,
            Self::Move => copies + 1,
            Self::DiskFull | Self::Upgrade | Self::StoreCutOff => 3,
            // Without a second replica, the lost data would be gone for good.
            Self::SetBack | Self::SetBackAll | Self::Damage | Self::DamageSnapshots
                if copies < 2 =>
            {
                usize::MAX
            }
            Self::SetBack | Self::SetBackAll | Self::Damage | Self::DamageSnapshots => 2,
            _ => 1,
        }
    }

    /// Whether this is a graceful operation, which must not make any request fail.
    pub const fn is_graceful(self) -> bool {
        matches!(
            self,
            Self::Restart
                | Self::Rolling
                | Self::Upgrade
                | Self::Drain
                | Self::Move
                | Self::StoreCutOff
        ) || self.trouble().is_some()
    }

    /// Whether this fault takes down a majority, so that no node can accept writes while it lasts.
    pub const fn takes_majority(self) -> bool {
        matches!(self, Self::KillAll | Self::KillMajority | Self::SetBackAll | Self::DeleteFiles)
    }

    /// Returns the minimum and maximum duration of the fault, in seconds.
    const fn lasts(self) -> (f64, f64) {
        match self {
            Self::KillLeader | Self::Kill => (0.5, 4.0),
            Self::KillAll => (0.1, 1.0),
            Self::KillMajority | Self::KillMinority => (2.0, 5.0),
            Self::Pause => (1.0, 60.0),
            Self::Isolate | Self::OneWay | Self::NonTransitive | Self::IsolateMinority => {
                (2.0, 20.0)
            }
            Self::Slow => (3.0, 10.0),
            Self::Restart | Self::Rolling | Self::Upgrade => (0.0, 0.5),
            Self::Wipe | Self::DamageSnapshots => (0.5, 3.0),
            Self::Drain => (0.5, 3.0),
            Self::Move => (0.0, 0.0),
            Self::SetBack | Self::SetBackAll => (1.0, 8.0),
            Self::DeleteFiles => (0.0, 8.0),
            Self::Damage => (0.0, 0.5),
            Self::DiskFull | Self::OutOfFiles => (4.0, 60.0),
            // The node hands its shards over after about 30 s.
            Self::StoreCutOff => (45.0, 60.0),
            Self::StoreErrors
            | Self::StoreSlow
            | Self::StoreLostAnswers
            | Self::StoreDenied
            | Self::StoreAway => (8.0, 60.0),
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for Kind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == text).ok_or_else(|| {
            let all: Vec<&str> = Self::ALL.iter().map(|kind| kind.as_str()).collect();
            format!("there is no fault `{text}`; there are {}", all.join(", "))
        })
    }
}

/// One fault. Nodes and shards are given by number.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Step {
    pub kind: Kind,
    /// For faults that hit a leader, and for [`Kind::Move`], this is the shard, whichever node
    /// leads it at the time. Otherwise it is the affected node, or the first of several.
    pub target: usize,
    /// A second node, if the fault needs one. For [`Kind::OneWay`], an even value drops what the
    /// node sends, and an odd value drops what it receives. For [`Kind::Move`], it selects one of
    /// the possible nodes.
    pub other: usize,
    #[serde(serialize_with = "seconds")]
    pub lasts: Duration,
    /// Quiet time after recovery.
    #[serde(serialize_with = "seconds")]
    pub then: Duration,
    /// For partitions: whether open connections are closed when the partition ends, instead of
    /// resuming.
    pub break_off: bool,
}

fn seconds<S: serde::Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(time.as_secs_f64())
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (n, other, lasts) = (self.target + 1, self.other + 1, self.lasts.as_secs_f64());
        let after = if self.break_off { ", streams broken off" } else { "" };
        match self.kind {
            Kind::KillLeader => {
                write!(f, "kill the leader of shard {}, start it after {lasts:.1} s", self.target)
            }
            Kind::Kill => write!(f, "kill n{n}, start it after {lasts:.1} s"),
            Kind::KillAll => write!(f, "kill all nodes, start them after {lasts:.1} s"),
            Kind::KillMajority => {
                write!(f, "kill a majority from n{n} on, start it after {lasts:.1} s")
            }
            Kind::Pause => write!(f, "pause the leader of shard {} for {lasts:.1} s", self.target),
            Kind::Isolate => write!(f, "isolate n{n} for {lasts:.1} s{after}"),
            Kind::OneWay if self.other.is_multiple_of(2) => {
                write!(f, "lose what n{n} sends for {lasts:.1} s{after}")
            }
            Kind::OneWay => write!(f, "lose what n{n} is sent for {lasts:.1} s{after}"),
            Kind::NonTransitive => {
                write!(f, "cut n{n} from n{other} only, for {lasts:.1} s{after}")
            }
            Kind::Slow => write!(f, "slow, lossy network for {lasts:.1} s"),
            Kind::Restart => write!(f, "terminate n{n}, start it after {lasts:.1} s"),
            Kind::Rolling => write!(f, "terminate and start one node after the other"),
            Kind::Wipe => write!(f, "kill n{n}, wipe it, start it after {lasts:.1} s"),
            Kind::Drain => write!(f, "drain n{n}, take it back {lasts:.1} s after it led nothing"),
            Kind::KillMinority => {
                write!(f, "kill a minority from n{n} on, start it after {lasts:.1} s")
            }
            Kind::IsolateMinority => {
                write!(f, "isolate a minority from n{n} on for {lasts:.1} s{after}")
            }
            Kind::SetBack => {
                write!(f, "kill n{n}, start it with its disk as it was {lasts:.1} s ago")
            }
            Kind::SetBackAll => write!(
                f,
                "kill all nodes, start them, n{n} with its disk as it was {lasts:.1} s ago"
            ),
            Kind::Move => write!(f, "move shard {} to a node that has no copy of it", self.target),
            Kind::Damage => {
                write!(f, "kill n{n}, start it with flipped bits in its files")
            }
            Kind::DamageSnapshots => write!(f, "kill n{n}, start it with damaged snapshots"),
            Kind::DeleteFiles => {
                write!(f, "delete the files of all nodes, restart them after {lasts:.1} s")
            }
            Kind::StoreErrors => write!(f, "errors of the store, for {lasts:.1} s from now"),
            Kind::StoreSlow => write!(f, "a slow store, for {lasts:.1} s from now"),
            Kind::StoreLostAnswers => {
                write!(f, "answers of the store are lost, for {lasts:.1} s from now")
            }
            Kind::StoreDenied => write!(f, "the store refuses all keys, for {lasts:.1} s from now"),
            Kind::StoreAway => write!(f, "the store is away, for {lasts:.1} s from now"),
            Kind::StoreCutOff => {
                write!(f, "the store refuses the leader of shard {} for {lasts:.1} s", self.target)
            }
            Kind::DiskFull => write!(f, "fill the disk of n{n} for {lasts:.1} s"),
            Kind::OutOfFiles => write!(f, "let n{n} run out of files, on and off for {lasts:.1} s"),
            Kind::Upgrade => write!(f, "upgrade the next node with the old build, from n{n} on"),
        }
    }
}

/// Parameters of a schedule.
#[derive(Clone, Debug)]
pub struct Outlines {
    pub nodes: usize,
    pub shards: u16,
    pub kinds: Vec<Kind>,
    pub steps: usize,
    /// Upper limit for the duration of a fault.
    pub lasts_max: Duration,
}

/// Draws a schedule in which every kind occurs once, in random order, before any kind occurs again.
pub fn plan(seed: u64, outlines: &Outlines) -> Vec<Step> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut steps = Vec::with_capacity(outlines.steps);
    let mut deck: Vec<Kind> = Vec::new();
    while steps.len() < outlines.steps && !outlines.kinds.is_empty() {
        if deck.is_empty() {
            deck = outlines.kinds.clone();
            deck.shuffle(&mut random);
        }
        let Some(kind) = deck.pop() else { break };
        steps.push(step(kind, outlines, &mut random));
    }
    steps
}

fn step(kind: Kind, outlines: &Outlines, random: &mut StdRng) -> Step {
    let nodes: Vec<usize> = (0..outlines.nodes).collect();
    let pair: Vec<usize> = nodes.sample(random, 2).copied().collect();
    let target = match kind {
        Kind::KillLeader | Kind::Pause | Kind::Move | Kind::StoreCutOff => {
            usize::from(random.random_range(0..outlines.shards))
        }
        _ => pair[0],
    };
    let other = if kind == Kind::OneWay {
        random.random_range(0..2)
    } else {
        pair.get(1).copied().unwrap_or_default()
    };
    let (least, most) = kind.lasts();
    // Long faults are rarer: the duration follows the square of a uniform number.
    let lasts = least + (most - least) * random.random_range(0.0..1.0f64).powi(2);
    Step {
        kind,
        target,
        other,
        lasts: Duration::from_secs_f64(lasts).min(outlines.lasts_max),
        then: Duration::from_secs_f64(random.random_range(0.5..2.0)),
        break_off: random.random_bool(0.5),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outlines() -> Outlines {
        Outlines {
            nodes: 5,
            shards: 16,
            kinds: Kind::ALL.to_vec(),
            steps: 5 * Kind::ALL.len(),
            lasts_max: Duration::from_secs(60),
        }
    }

    #[test]
    fn the_same_seed_gives_the_same_schedule_and_another_one_does_not() {
        assert_eq!(plan(7, &outlines()), plan(7, &outlines()));
        assert_ne!(plan(7, &outlines()), plan(8, &outlines()));
    }

    #[test]
    fn every_kind_comes_up_and_no_node_is_cut_from_itself() {
        let steps = plan(1, &outlines());
        for kind in Kind::ALL {
            assert_eq!(steps.iter().filter(|step| step.kind == kind).count(), 5, "{kind}");
        }
        assert!(
            steps.iter().all(|step| step.kind != Kind::NonTransitive || step.target != step.other)
        );
    }

    #[test]
    fn a_leader_loses_the_store_for_long_enough_to_hand_over() {
        let steps = plan(1, &Outlines { kinds: vec![Kind::StoreCutOff], shards: 1, ..outlines() });
        assert!(steps.iter().all(|step| step.target == 0 && step.lasts.as_secs() >= 40));
    }

    #[test]
    fn names_are_read_back() {
        for kind in Kind::ALL {
            assert_eq!(kind.as_str().parse(), Ok(kind));
        }
        assert!("earthquake".parse::<Kind>().is_err_and(|error| error.contains("kill-leader")));
    }
}
